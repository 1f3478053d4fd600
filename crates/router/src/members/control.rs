//! The control connection to a member's PostgreSQL. It shows the server's role and position, and whether the server is silent or gone.
//!
//! The end of this connection does not prove that the server is gone: an operator may have terminated its backend. A new login decides,
//! unless the agent has announced the stop.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use primacy_config::local::Credentials;
use primacy_model::{ConnUrl, chain};
use primacy_net::{Session, SessionError, SessionTls};
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Config, Error, Statement};

use super::{POLL_INTERVAL, URGENT_POLL_INTERVAL, outcome, pause, trials, writes};
use crate::Router;
use crate::lineage::{Durability, Reading};
use crate::routes::{Order, Port, Routes, Server, State};
use crate::session::Sessions;
use crate::topology::Observation;

/// Maximum time for a login and the first queries. It allows for an overloaded server.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time for which a host may acknowledge no packet before its server counts as gone. It outlasts a live migration.
const HOST_TIMEOUT: Duration = Duration::from_secs(30);

/// Time between two observations. The lag of a replica is known to twice this time. After a commit, the next observation follows
/// within [`SILENCE_TIMEOUT`], because a session survives an asynchronous failover only if one has followed its last commit.
const OBSERVATION_INTERVAL: Duration = Duration::from_millis(200);

/// The same while the router has no clients. A reading stays current for twice this time.
const UNUSED_INTERVAL: Duration = Duration::from_millis(900);

/// Time without a session after which the router has no clients. Some applications connect for each request.
const UNUSED_DELAY: Duration = Duration::from_secs(30);

/// Time between two observations during a promotion, and between two looks for the end of a silence. Both add to an outage.
const URGENT_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum time for frequent attempts. Each refused login writes a line to the server's log, and crash recovery can take hours.
const URGENCY_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum silence before the router sends `Sync`, and again before it holds. Requests sent in this time to a lost host fail.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(25);

/// Maximum time for a response before the router tries another connection. Only the backend may be stuck, or the member may have moved.
const STUCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Time between two checks for a reload of `pg_hba.conf`. The router must read the file before it is edited again.
const HBA_INTERVAL: Duration = Duration::from_secs(1);

/// These options override the settings of the role and the database.
const OPTIONS: &str = "-c search_path=pg_catalog,pg_temp -c role=none -c statement_timeout=0 -c lock_timeout=0 \
    -c idle_in_transaction_session_timeout=0 -c default_transaction_isolation=read\\ committed -c client_min_messages=error";

/// Also turns off the settings that not every version has.
const FACTS: &str = "SELECT current_setting('server_version_num')::int4, pg_postmaster_start_time(), inet_client_addr(), \
    (SELECT system_identifier FROM pg_control_system()), \
    (SELECT count(set_config(name, '0', false)) FROM pg_settings WHERE name IN ('idle_session_timeout', 'transaction_timeout', 'jit')), \
    ARRAY(SELECT lower(name) FROM pg_settings WHERE name LIKE '%.%'), \
    CASE current_setting('is_superuser') WHEN 'off' THEN convert_to(session_user::text, 'SQL_ASCII') END";

const ROLE_WITHOUT_STATISTICS: &str = "SELECT CASE WHEN NOT pg_has_role('pg_read_all_stats', 'USAGE') THEN quote_ident(current_user) END";

/// The subquery reads the state of recovery once, because it can end between two calls.
const OBSERVATION: &str = "SELECT \
    CASE WHEN NOT standby THEN ('x' || left(pg_walfile_name(pg_current_wal_flush_lsn()), 8))::bit(32)::int8 END, \
    (CASE WHEN standby THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END - '0/0')::float8, \
    (CASE WHEN standby THEN greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) ELSE pg_current_wal_insert_lsn() END - '0/0')::float8, \
    (CASE WHEN NOT standby THEN pg_last_wal_replay_lsn() END - '0/0')::float8, \
    CASE WHEN standby THEN (SELECT received_tli FROM pg_stat_wal_receiver) END, \
    current_setting('synchronous_standby_names'), current_setting('synchronous_commit') \
    FROM (SELECT pg_is_in_recovery() OFFSET 0) AS recovery (standby)";

/// What identifies one run of a server, and does not change during it.
pub(crate) struct Facts {
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) version_num: u32,
    pub(crate) local_address: Option<IpAddr>,
    pub(crate) extension_settings: Vec<String>,
    /// The router's role, unless it is a superuser, which clients may use too.
    pub(crate) own_role: Option<Vec<u8>>,
    started: SystemTime,
    system_identifier: i64,
}

impl Facts {
    fn is_same_run(&self, other: &Facts) -> bool {
        (&self.host, self.port, self.started) == (&other.host, other.port, other.started)
    }
}

struct Control {
    client: Arc<Client>,
    /// Drives the connection, and returns when it has ended.
    connection: BoxFuture<'static, Result<(), Error>>,
    observation: Statement,
    first: Reading,
}

/// Why a login failed.
pub(super) struct Failure {
    pub(super) text: String,
    /// The server refused the login for another reason than a start or a shutdown.
    pub(super) is_running: bool,
}

impl Failure {
    fn of(text: &str) -> Self {
        let text = text.to_owned();
        Failure {
            text,
            is_running: false,
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let is_running = error.code().is_some_and(|code| {
            ![
                SqlState::CANNOT_CONNECT_NOW,
                SqlState::ADMIN_SHUTDOWN,
                SqlState::CRASH_SHUTDOWN,
            ]
            .contains(code)
        });
        let text = error
            .as_db_error()
            .map_or_else(|| chain(&error), |it| it.message().to_owned());
        Failure { text, is_running }
    }
}

/// Logs in with the router's own role.
pub(crate) struct Connector(RwLock<(Credentials, SessionTls)>);

impl Connector {
    pub(crate) fn new(role: Credentials, tls: SessionTls) -> Self {
        Connector(RwLock::new((role, tls)))
    }

    pub(crate) fn reload(&self, role: Credentials, tls: SessionTls) {
        *self.0.write() = (role, tls);
    }

    pub(crate) fn requires_tls(&self) -> bool {
        self.0.read().1.is_required()
    }

    /// Returns whether the server accepts a login, or refuses it for a reason that only a running server has.
    pub(crate) async fn is_running(&self, host: &str, port: u16) -> bool {
        let attempt = async {
            let (client, connection) = self.log_in(host, port).await?;
            // Without its client, the connection sends `Terminate` and ends.
            drop(client);
            let _ = connection.await;
            Ok::<_, Failure>(())
        };
        let result = timeout(CONNECT_TIMEOUT, attempt).await;
        result.is_ok_and(|result| result.err().is_none_or(|failure| failure.is_running))
    }

    pub(super) async fn log_in(&self, host: &str, port: u16) -> Result<Session, Failure> {
        let (role, tls) = self.0.read().clone();
        let mut config = Config::new();
        config
            .host(host)
            .port(port)
            .dbname("postgres")
            .user(role.username.as_deref().unwrap_or_default())
            .application_name(primacy_model::routing::APPLICATION_NAME)
            .options(OPTIONS)
            .keepalives_idle(HOST_TIMEOUT / 3)
            .keepalives_interval(HOST_TIMEOUT / 3)
            .tcp_user_timeout(HOST_TIMEOUT);
        if let Some(password) = &role.password {
            config.password(password.expose());
        }
        tls.connect(&config).await.map_err(|error| match error {
            SessionError::Driver(error) => {
                // A file that the server cannot open has the same code.
                let is_denied = error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE);
                let mut failure = Failure::from(error);
                if is_denied && failure.text.contains("postgres") {
                    let role = postgres_protocol::escape::escape_identifier(
                        config.get_user().unwrap_or_default(),
                    );
                    failure.text += &format!(
                        ". Run `GRANT CONNECT ON DATABASE postgres TO {role}` on the primary"
                    );
                }
                failure
            }
            SessionError::Tls(error) => Failure::of(&chain(&error)),
        })
    }

    async fn open(&self, address: ConnUrl) -> Result<(Facts, Control), Failure> {
        let (client, connection) = self.log_in(&address.host, address.port).await?;
        let mut connection = connection.boxed();
        let queries = async {
            let row = client.query_one(FACTS, &[]).await?;
            let facts = Facts {
                host: address.host,
                port: address.port,
                version_num: row.try_get::<_, i32>(0)?.unsigned_abs(),
                started: row.try_get(1)?,
                local_address: row.try_get(2)?,
                system_identifier: row.try_get(3)?,
                extension_settings: row.try_get(5)?,
                own_role: row.try_get(6)?,
            };
            let observation = client.prepare(OBSERVATION).await?;
            let first = observe(&client, &observation, &facts).await?;
            Ok::<_, Error>((facts, observation, first))
        };
        let (facts, observation, first) = tokio::select! {
            results = queries => results?,
            ended = &mut connection => return Err(ended.err().map_or_else(|| Failure::of("the connection was closed"), Failure::from)),
        };
        let client = Arc::new(client);
        Ok((
            facts,
            Control {
                client,
                connection,
                observation,
                first,
            },
        ))
    }
}

async fn observe(client: &Client, statement: &Statement, facts: &Facts) -> Result<Reading, Error> {
    let at = std::time::Instant::now();
    let row = client.query_one(statement, &[]).await?;
    let position = |column: usize| {
        let value = row.try_get::<_, Option<f64>>(column);
        value.map(|value| value.map(|it| it as u64))
    };
    Ok(Reading {
        observation: Observation {
            at,
            timeline: row.try_get::<_, Option<i64>>(0)?.map(|it| it as u32),
            position: position(1)?.unwrap_or(0),
        },
        system_identifier: facts.system_identifier,
        major_version: facts.version_num / 10_000,
        end: position(2)?.unwrap_or(0),
        recovered: position(3)?,
        received_timeline: row.try_get::<_, Option<i32>>(4)?.map(i32::cast_unsigned),
        standby_names: row.try_get(5)?,
        durability: Durability::of(row.try_get::<_, &str>(6)?.as_bytes()),
    })
}

/// Keeps a control connection to a member, and creates a [`Server`] for each run of its PostgreSQL. It never returns.
pub(super) async fn follow(router: &Router, connector: &Arc<Connector>, name: &str) {
    let routes = &router.routes;
    let member = Member {
        keeps_sightings: router.config.commit_outcome,
        routes,
        sessions: &router.sessions,
        connector,
        name,
    };
    let mut run: Option<(Facts, Arc<Server>)> = None;
    let mut replacement = None;
    let mut urgent_until = None;
    loop {
        let attempted = std::time::Instant::now();
        let opened = match replacement.take() {
            Some(opened) => Ok(opened),
            // PostgreSQL would refuse the login, and log that as `FATAL`.
            None if routes.read(|state| state.topology.is_stopping(name)) => {
                Err(Failure::of("its agent is stopping it"))
            }
            None => member.open().await,
        };
        let continues = run.as_ref().is_some_and(|(known, server)| {
            server.order(Port::Primary) != Order::Gone
                && opened.as_ref().map_or_else(
                    |failure| failure.is_running,
                    |(facts, _)| facts.is_same_run(known),
                )
        });
        if !continues && run.take().is_some() {
            routes.update(|state, _| state.topology.end_run(name));
        }
        match opened {
            Ok((facts, control)) => {
                urgent_until = None;
                let server = match &run {
                    Some((_, server)) => server.clone(),
                    None => Arc::new(Server::new(name, &facts, connector.clone())),
                };
                server.set_control(Some(control.client.clone()));
                let first = control.first.observation;
                server.set_timeline(first.timeline);
                server.commits.set_durability(control.first.durability);
                routes.update(|state, now| {
                    state.lineage.observe(name, control.first.clone());
                    if run.is_none() {
                        state
                            .topology
                            .start_run(name, facts.system_identifier, first);
                        state.servers.insert(name.to_owned(), server.clone());
                    }
                    state.topology.set_silent(name, false, now);
                    member.record(state, None);
                });
                replacement = member.watch(&server, &facts, control).await;
                server.set_control(None);
                routes.update(|state, now| state.topology.set_silent(name, true, now));
                run = Some((facts, server));
                // A server that ends each connection at once must not cause a storm of logins.
                tokio::time::sleep_until(Instant::from_std(attempted) + URGENT_POLL_INTERVAL).await;
            }
            Err(failure) => {
                routes.update(|state, now| {
                    state.topology.set_silent(name, false, now);
                    state.topology.note_alive(name, attempted);
                    member.record(state, Some(failure.text));
                });
                let is_awaited = |state: &State| state.topology.is_promoting(name);
                urgent_until = routes
                    .read(is_awaited)
                    .then(|| urgent_until.unwrap_or(Instant::now() + URGENCY_TIMEOUT));
                let is_urgent =
                    !failure.is_running && urgent_until.is_none_or(|until| Instant::now() < until);
                pause(routes, URGENT_POLL_INTERVAL, POLL_INTERVAL, |state| {
                    is_urgent && is_awaited(state)
                })
                .await;
            }
        }
    }
}

struct Member<'a> {
    keeps_sightings: bool,
    routes: &'a Routes,
    sessions: &'a Sessions,
    connector: &'a Connector,
    name: &'a str,
}

impl Member<'_> {
    async fn open(&self) -> Result<(Facts, Control), Failure> {
        let address = self
            .routes
            .read(|state| state.directory.members.get(self.name)?.conn_url.clone());
        let address = address.ok_or_else(|| Failure::of("it has published no conn_url"))?;
        let place = format!("{}:{}", address.host, address.port);
        let opened = timeout(CONNECT_TIMEOUT, self.connector.open(address)).await;
        let opened = opened.unwrap_or_else(|_| Err(Failure::of("timed out")));
        opened.map_err(|failure| Failure {
            text: format!("the login at {place} failed: {}", failure.text),
            ..failure
        })
    }

    fn record(&self, state: &mut State, error: Option<String>) {
        let foreign = "its system identifier differs from that of the cluster";
        let error = error.or_else(|| {
            state
                .topology
                .is_foreign(self.name)
                .then(|| foreign.to_owned())
        });
        if let Some(entry) = state.directory.members.get_mut(self.name) {
            entry
                .postgresql
                .record(format_args!("PostgreSQL on {}", self.name), error);
        }
    }

    /// Uses a connection until it ends, or the server is deposed. If the connection is stuck, returns another one that works.
    async fn watch(
        &self,
        server: &Server,
        facts: &Facts,
        control: Control,
    ) -> Option<(Facts, Control)> {
        let Control {
            client,
            connection,
            observation,
            ..
        } = control;
        let refresh = async {
            loop {
                server.admission.refresh(server).await;
                if server.timeline() > 0
                    && let Ok(row) = client.query_typed_one(ROLE_WITHOUT_STATISTICS, &[]).await
                {
                    self.routes.update(|state, _| {
                        state.directory.setup.role_without_statistics = row.try_get(0).ok()
                    });
                }
                sleep(HBA_INTERVAL).await;
            }
        };
        tokio::select! {
            // After a stall of the router, the responses that have arrived must count before the timers.
            biased;
            _ = connection => None,
            () = self.routes.wait_until(|_| server.order(Port::Primary) == Order::Gone) => None,
            replacement = self.poll(server, facts, &client, &observation) => replacement,
            never = refresh => never,
            never = trials::repeat(self.routes, server) => never,
            never = writes::judge(server, &client) => never,
            never = self.sessions.protect_writers(self.routes, server, &client) => never,
        }
    }

    /// Observes the server regularly. In between, it sends `Sync` if the server has sessions and sends nothing to them.
    async fn poll(
        &self,
        server: &Server,
        facts: &Facts,
        client: &Client,
        statement: &Statement,
    ) -> Option<(Facts, Control)> {
        let mut observed = Instant::now();
        let mut round_trip = Duration::ZERO;
        let mut urgent_until = None;
        loop {
            let is_promoting = |state: &State| state.topology.is_promoting(self.name);
            urgent_until = self
                .routes
                .read(is_promoting)
                .then(|| urgent_until.unwrap_or(observed + URGENCY_TIMEOUT));
            let is_urgent = |state: &State| {
                is_promoting(state) && urgent_until.is_none_or(|until| observed < until)
            };
            let delay = match server.has_sessions() {
                true => SILENCE_TIMEOUT,
                false => OBSERVATION_INTERVAL,
            };
            server.take_contact();
            let is_unused = || self.sessions.is_unused_for(UNUSED_DELAY);
            let interval = match is_unused() {
                true => UNUSED_INTERVAL,
                false => OBSERVATION_INTERVAL,
            };
            let delay = delay.min(interval.saturating_sub(observed.elapsed()));
            tokio::select! {
                () = pause(self.routes, URGENT_INTERVAL, delay, is_urgent) => {}
                () = server.commits.hurry.notified() => {}
            }
            let sent = Instant::now();
            let is_due = sent >= observed + interval
                || !server.commits.are_read()
                || self.routes.read(is_urgent);
            if (server.take_contact() || is_unused()) && !is_due {
                continue;
            }
            let request = async {
                match is_due {
                    true => {
                        server.commits.begin_reading();
                        let reading = observe(client, statement, facts).await?;
                        let observation = reading.observation;
                        server.set_timeline(observation.timeline);
                        server.commits.set_durability(reading.durability);
                        // During a promotion, the further queries would add to the outage.
                        if self.keeps_sightings
                            && observation.timeline.is_none()
                            && urgent_until.is_none()
                        {
                            server.note_contact();
                            // Without a sighting, outcomes only stay unknown.
                            let _ = outcome::sight(server, client).await;
                        }
                        Ok(Some(reading))
                    }
                    false => client.check_connection().await.map(|()| None),
                }
            };
            let mut is_silent = false;
            let response = tokio::select! {
                biased;
                response = request => response,
                never = self.watch_silence(server, SILENCE_TIMEOUT + 2 * round_trip, &mut is_silent) => never,
                replacement = self.replace_stuck() => return Some(replacement),
            };
            // The minimum ignores the time in which the server was busy. It grows slowly, in case the network has changed.
            round_trip = match round_trip.is_zero() {
                true => sent.elapsed(),
                false => sent.elapsed().min(round_trip + round_trip / 8),
            };
            let reading = response.ok()?;
            if reading.is_some() || is_silent {
                self.routes.update(|state, now| {
                    state.topology.set_silent(self.name, false, now);
                    if let Some(reading) = reading {
                        observed = sent;
                        state.topology.observe(self.name, reading.observation);
                        state.lineage.observe(self.name, reading);
                        server.commits.end_reading();
                    }
                    self.record(state, None);
                });
            }
        }
    }

    /// Marks the server as silent whenever it has sent nothing on any connection for `limit`. It never returns.
    async fn watch_silence<T>(&self, server: &Server, limit: Duration, is_silent: &mut bool) -> T {
        loop {
            sleep(if *is_silent { URGENT_INTERVAL } else { limit }).await;
            if server.take_contact() == *is_silent {
                *is_silent = !*is_silent;
                self.routes
                    .update(|state, now| state.topology.set_silent(self.name, *is_silent, now));
            }
        }
    }

    /// Returns a new connection as soon as one can be opened after [`STUCK_TIMEOUT`].
    async fn replace_stuck(&self) -> (Facts, Control) {
        loop {
            sleep(STUCK_TIMEOUT).await;
            match self.open().await {
                Ok(opened) => return opened,
                Err(failure) => self
                    .routes
                    .update(|state, _| self.record(state, Some(failure.text))),
            }
        }
    }
}
