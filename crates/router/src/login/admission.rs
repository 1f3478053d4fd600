//! Reads roles and the rules of `pg_hba.conf` on a server's control connection.
//!
//! `pg_hba_file_rules` shows the file, not what the server has loaded. So the router reads the view after each reload, and accepts it only
//! if no file has changed since then. It compares the time of the last status change, which `mv` and `cp -p` cannot set back.
//!
//! That time is in whole seconds, and a file is usually written in the second of its reload. A change in the rest of that second passes as
//! loaded, unless the router has already read the view.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Row, Statement};

use super::Failure;
use super::hba::{self, Applicant, Rule};
use super::origin::Origin;
use super::passage::Passage;
use super::refusal::Refusal;
use super::secret::Verifier;
use crate::routes::Server;
use crate::session::Limits;

/// Maximum time between a write of `pg_hba.conf` and its reload for which logins wait. Agents reload at once, and the file's time is
/// rounded down by up to a second.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// Time before a refused login is reported. libpq tries again at once with the other kind of encryption, which may succeed.
const REFUSAL_DELAY: Duration = Duration::from_secs(1);
/// Maximum time for which a refused login is reported. Applications repeat theirs sooner, and a single mistake should not warn for long.
const REFUSAL_MAX_AGE: Duration = Duration::from_secs(300);

/// Names are bytes, because PostgreSQL compares those of the startup packet without conversion. `pg_has_role` is no substitute for the
/// recursion: unlike `pg_hba.conf`, it counts a superuser as a member of every role.
const ROLE: &str = "WITH RECURSIVE own AS (\
        SELECT oid, rolpassword, rolvaliduntil FROM pg_catalog.pg_authid \
        WHERE rolname = pg_catalog.convert_from($1, 'SQL_ASCII')::pg_catalog.name), \
    roles(oid) AS (SELECT oid FROM own UNION SELECT roleid FROM pg_catalog.pg_auth_members JOIN roles ON member = roles.oid), \
    base AS (SELECT * FROM pg_catalog.pg_database WHERE replace(datname::text, chr(92), repeat(chr(92), 2))::bytea = $2) \
    SELECT pg_catalog.pg_conf_load_time(), \
        (SELECT rolpassword FROM own WHERE rolvaliduntil IS NULL OR rolvaliduntil >= pg_catalog.now()), \
        ARRAY(SELECT pg_catalog.convert_to(pg_catalog.pg_get_userbyid(oid)::text, 'SQL_ASCII') FROM roles), \
        (SELECT oid FROM own), (SELECT oid FROM base), \
        ARRAY(SELECT replace(setting, chr(92), repeat(chr(92), 2))::bytea FROM pg_catalog.pg_db_role_setting, unnest(setconfig) setting \
            WHERE setrole IN (0, (SELECT oid FROM own)) AND setdatabase IN (0, (SELECT oid FROM base)) ORDER BY setrole, setdatabase), \
        EXISTS (SELECT FROM base WHERE {has_login_trigger}), \
        current_setting('max_connections')::int, (SELECT NULLIF(datconnlimit, -1) FROM base), \
            (SELECT NULLIF(rolconnlimit, -1) FROM pg_catalog.pg_roles JOIN own USING (oid))";

const SETTINGS: &str = "SELECT pg_catalog.pg_conf_load_time(), pg_catalog.current_setting('ssl')::bool, \
    COALESCE(pg_catalog.current_setting('db_user_namespace', true)::bool, false), \
    pg_catalog.current_setting('ssl_min_protocol_version') = 'TLSv1.3'";

/// `{file}` stands for the column that came with the include directives of PostgreSQL 16.
const RULES: &str = "SELECT {file}, line_number, type, \
        ARRAY(SELECT pg_catalog.convert_to(name, 'SQL_ASCII') FROM pg_catalog.unnest(database) name), \
        ARRAY(SELECT pg_catalog.convert_to(name, 'SQL_ASCII') FROM pg_catalog.unnest(user_name) name), \
        address, netmask, auth_method, \
        EXISTS (SELECT FROM pg_catalog.unnest(options) option WHERE option LIKE 'clientcert=%') \
    FROM pg_catalog.pg_hba_file_rules";

const FILE_TIME: &str = "SELECT pg_catalog.pg_conf_load_time(), pg_catalog.max((pg_catalog.pg_stat_file(file)).change), pg_catalog.now() \
    FROM (SELECT pg_catalog.unnest($1) UNION SELECT pg_catalog.current_setting('hba_file')) files(file)";

/// With such an error, a reload loads `pg_hba.conf` but leaves `pg_conf_load_time()` unchanged.
const HIDES_RELOADS: &str = "SELECT FROM pg_catalog.pg_file_settings \
    WHERE error IS NOT NULL AND (name IS NULL OR error LIKE 'unrecognized%') LIMIT 1";

/// What logins know about one server.
#[derive(Default)]
pub(crate) struct Admission {
    state: Mutex<State>,
    /// Held while the rules are read, so that an older result cannot replace a newer one.
    reading: tokio::sync::Mutex<()>,
    /// The latest lookup of each role and database, for as long as a login waits for one.
    lookups: Mutex<HashMap<[Vec<u8>; 2], Weak<Lookup>>>,
    /// Orders the beginnings of logins and lookups.
    sequence: AtomicU64,
}

type Lookup = tokio::sync::Mutex<Option<(u64, Arc<Role>)>>;

#[derive(Default)]
struct State {
    accepted: Option<Accepted>,
    has_tls: Option<bool>,
    needs_tls13: bool,
    problem: Option<String>,
    /// Why the server would refuse each client of this router under the accepted rules.
    exclusion: Option<String>,
    blocked_rules: Vec<String>,
    refused: Option<RefusedLogin>,
    /// [`ROLE`], prepared on this control connection.
    statement: Option<(Weak<Client>, Statement)>,
}

/// The last login that the server has refused because of the router's address.
struct RefusedLogin {
    user: Vec<u8>,
    database: Option<Vec<u8>>,
    remedy: String,
    first_at: Instant,
    last_at: Instant,
}

#[derive(Clone)]
struct Accepted {
    load_time: SystemTime,
    /// Each version of the rules that the server may have loaded. A client must pass all.
    rules: Vec<Arc<[Rule]>>,
}

pub(super) struct Role {
    /// `None` if the role does not exist, has no password, or its password has expired.
    pub(super) verifier: Option<Verifier>,
    pub(super) roles: Vec<Vec<u8>>,
    pub(super) origin: Arc<Origin>,
    pub(super) has_login_trigger: bool,
    pub(super) limits: Limits,
    load_time: SystemTime,
}

impl From<tokio_postgres::Error> for Failure {
    fn from(error: tokio_postgres::Error) -> Self {
        Failure::Retry(match error.as_db_error() {
            Some(error) if error.code().code() == "42501" => format!(
                "the router's role lacks a privilege: {}. If pg_hba.conf is outside the data directory, grant it pg_read_server_files",
                error.message()
            ),
            Some(error) => format!(
                "the router cannot read roles and pg_hba.conf: {}",
                error.message()
            ),
            None => format!("the control connection failed: {error}"),
        })
    }
}

pub(super) fn control(server: &Server) -> Result<Arc<Client>, Failure> {
    server
        .control()
        .ok_or_else(|| Failure::Retry("the control connection is not open".into()))
}

impl Admission {
    /// Returns why the router admits no client to this server.
    pub(crate) fn problem(&self) -> Option<String> {
        let state = self.state.lock();
        state.problem.clone().or(state.exclusion.clone())
    }

    pub(crate) fn admits(&self) -> bool {
        let state = self.state.lock();
        state.accepted.is_some() && state.exclusion.is_none()
    }

    pub(crate) fn blocked_rules(&self) -> Vec<String> {
        self.state.lock().blocked_rules.clone()
    }

    /// Returns the remedy if the server has recently refused a client because of the router's address.
    pub(crate) fn refused_login(&self) -> Option<String> {
        let state = self.state.lock();
        let refused = state.refused.as_ref()?;
        (refused.first_at.elapsed() >= REFUSAL_DELAY && refused.last_at.elapsed() < REFUSAL_MAX_AGE)
            .then(|| refused.remedy.clone())
    }

    /// Records that the server has refused a client that the router has admitted.
    pub(super) fn note_refusal(&self, server: &Server, client: &Applicant<'_>, refusal: &Refusal) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        if let Some(rules) = state.accepted.as_ref().and_then(|it| it.rules.last())
            && let Some(remedy) =
                passage(server, &state).and_then(|it| it.explain(rules, client, &refusal.message))
        {
            state.refused = Some(RefusedLogin {
                user: client.user.into(),
                database: client.database.map(Vec::from),
                remedy,
                first_at: state.refused.as_ref().map_or(now, |it| it.first_at),
                last_at: now,
            });
        }
    }

    pub(super) fn note_login(&self, client: &Applicant<'_>) {
        let mut state = self.state.lock();
        state
            .refused
            .take_if(|it| it.user == client.user && it.database.as_deref() == client.database);
    }

    /// Returns the setting `ssl`, once it has been read.
    pub(super) fn has_tls(&self) -> Option<bool> {
        self.state.lock().has_tls
    }

    pub(super) fn needs_tls13(&self) -> bool {
        self.state.lock().needs_tls13
    }

    /// Looks for a reload. Call it about once a second: the rules can only be read until the file is edited again.
    pub(crate) async fn refresh(&self, server: &Server) {
        let Ok(control) = control(server) else { return };
        let Ok(accepted) = self.read(server, &control).await else {
            return;
        };
        // While reloads are hidden, the server may load the present rules at any time.
        if control
            .query_typed(HIDES_RELOADS, &[])
            .await
            .is_ok_and(|errors| !errors.is_empty())
            && let Ok((rules, _)) = read_view(server, &control).await
            && !(rules.is_empty()
                || rules.iter().any(|rule| rule.kind.is_empty())
                || accepted.rules.contains(&rules))
            && let Some(latest) = self
                .state
                .lock()
                .accepted
                .as_mut()
                .filter(|it| it.load_time == accepted.load_time)
        {
            latest.rules.push(rules);
        }
    }

    /// Returns a role and the rules, as they were at some time after this call began.
    pub(super) async fn look_up(
        &self,
        server: &Server,
        user: &[u8],
        database: &[u8],
    ) -> Result<(Arc<Role>, Vec<Arc<[Rule]>>), Failure> {
        let control = control(server)?;
        let role = self.role(server, &control, user, database).await?;
        // A long queue of lookups must not make the server seem silent.
        server.note_contact();
        let accepted = self.state.lock().accepted.clone();
        let accepted = match accepted {
            Some(accepted) if accepted.load_time == role.load_time && server.is_hba_readable() => {
                accepted
            }
            _ => self.read(server, &control).await?,
        };
        Ok((role, accepted.rules))
    }

    /// Looks up a role. Logins that arrive during a lookup share the next one: the running one may have missed a change of the password.
    async fn role(
        &self,
        server: &Server,
        control: &Arc<Client>,
        user: &[u8],
        database: &[u8],
    ) -> Result<Arc<Role>, Failure> {
        let arrival = self.sequence.fetch_add(1, Ordering::SeqCst);
        let lookup = {
            let key = [user.to_vec(), database.to_vec()];
            let mut lookups = self.lookups.lock();
            lookups.retain(|_, lookup| lookup.strong_count() > 0);
            let lookup = lookups
                .get(&key)
                .and_then(Weak::upgrade)
                .unwrap_or_default();
            lookups.insert(key, Arc::downgrade(&lookup));
            lookup
        };
        let mut latest = lookup.lock().await;
        if let Some((_, role)) = latest.as_ref().filter(|(began, _)| *began > arrival) {
            return Ok(Arc::clone(role));
        }
        let statement = self.statement(server, control).await?;
        let began = self.sequence.fetch_add(1, Ordering::SeqCst);
        let row = match control.query_one(&statement, &[&user, &database]).await {
            // The name is invalid in the database's encoding, so the role counts as unknown. No role has an empty name.
            Err(error) if error.code().is_some_and(|code| code.code() == "22021") => {
                control
                    .query_one(&statement, &[&b"".as_slice(), &database])
                    .await?
            }
            row => row?,
        };
        let role = Arc::new(Role {
            load_time: row.try_get(0)?,
            verifier: row.try_get::<_, Option<&str>>(1)?.and_then(Verifier::parse),
            roles: row.try_get(2)?,
            origin: Arc::new(Origin::new(
                row.try_get(3)?,
                row.try_get(4)?,
                server.version_num,
                &row.try_get::<_, Vec<_>>(5)?,
            )),
            has_login_trigger: row.try_get(6)?,
            limits: Limits {
                server: row.try_get(7)?,
                database: row.try_get(8)?,
                role: row.try_get(9)?,
            },
        });
        *latest = Some((began, Arc::clone(&role)));
        Ok(role)
    }

    async fn statement(
        &self,
        server: &Server,
        control: &Arc<Client>,
    ) -> Result<Statement, Failure> {
        if let Some((owner, statement)) = &self.state.lock().statement
            && owner.as_ptr() == Arc::as_ptr(control)
        {
            return Ok(statement.clone());
        }
        let column = if server.version_num >= 170_000 {
            "dathasloginevt"
        } else {
            "false"
        };
        let statement = control
            .prepare_typed(
                &ROLE.replace("{has_login_trigger}", column),
                &[Type::BYTEA, Type::BYTEA],
            )
            .await?;
        self.state.lock().statement = Some((Arc::downgrade(control), statement.clone()));
        Ok(statement)
    }

    /// Returns the rules that the server has loaded, and records a failure as the problem.
    async fn read(&self, server: &Server, control: &Client) -> Result<Accepted, Failure> {
        let _reading = self.reading.lock().await;
        let result = self.loaded_rules(server, control).await;
        let mut state = self.state.lock();
        state.problem = result.as_ref().err().map(Failure::to_string);
        if let Ok(accepted) = &result {
            if state
                .accepted
                .as_ref()
                .is_none_or(|it| it.rules != accepted.rules)
                && let Some((passage, rules)) = passage(server, &state).zip(accepted.rules.last())
            {
                (state.blocked_rules, state.refused) = (passage.blocked_rules(rules), None);
            }
            state.accepted = Some(accepted.clone());
            state.exclusion = exclusion(server, accepted);
        }
        result
    }

    async fn loaded_rules(&self, server: &Server, control: &Client) -> Result<Accepted, Failure> {
        // The earlier rules are forgotten too, because the server may have replaced them.
        let unknown = |why: &str| {
            self.state.lock().accepted = None;
            format!(
                "the router cannot check logins against pg_hba.conf of {}: {why}",
                server.name
            )
        };
        let refuse = |why: &str| Failure::Refused(Refusal::unsupported(unknown(why)));

        let settings = control.query_typed_one(SETTINGS, &[]).await?;
        let load_time: SystemTime = settings.try_get(0)?;
        self.state.lock().has_tls = Some(settings.try_get(1)?);
        self.state.lock().needs_tls13 = settings.try_get(3)?;
        if settings.try_get(2)? {
            return Err(refuse("db_user_namespace is on. Turn it off"));
        }
        if !server.is_hba_readable() {
            return Err(refuse(
                "the file has a keyword in quotes, such as \"all\". Remove the quotes or the name, and reload PostgreSQL",
            ));
        }
        let earlier = self.state.lock().accepted.clone();
        if let Some(earlier) = earlier
            .as_ref()
            .filter(|earlier| earlier.load_time == load_time)
        {
            return Ok(earlier.clone());
        }

        let (rules, files) = read_view(server, control).await?;
        // The times are read last, so that they cover a change during the read of the view.
        let (loaded, changed, now) = file_time(control, &files).await?;
        if loaded != load_time {
            return Err(Failure::Retry(unknown("PostgreSQL is reloading it")));
        }
        let seconds = |time: SystemTime| {
            time.duration_since(SystemTime::UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs()
        };
        if changed > loaded
            && !server
                .report
                .lock()
                .hba_history
                .is_unchanged(seconds(loaded), seconds(changed))
        {
            let why = "the file has changed since the last successful reload. Reload PostgreSQL, and check its log for errors";
            return Err(match now.duration_since(changed) {
                Ok(age) if age < RELOAD_TIMEOUT => Failure::Retry(unknown(why)),
                _ => refuse(why),
            });
        }
        // The server keeps its earlier rules if the file is empty or has an invalid line.
        let broken = rules.iter().find(|rule| rule.kind.is_empty());
        match (broken, earlier) {
            (None, _) if !rules.is_empty() => Ok(Accepted {
                load_time,
                rules: vec![rules],
            }),
            (_, Some(earlier)) => Ok(Accepted {
                load_time,
                ..earlier
            }),
            (Some(rule), None) => Err(refuse(&format!(
                "{} is invalid. Correct it, and reload PostgreSQL",
                rule.place
            ))),
            (None, None) => Err(refuse(
                "the file has no rules. Add them, and reload PostgreSQL",
            )),
        }
    }
}

fn passage<'a>(server: &'a Server, state: &State) -> Option<Passage<'a>> {
    Some(Passage {
        address: server.local_address()?.to_canonical(),
        own_role: server.own_role.as_deref(),
        has_tls: state.has_tls?,
        requires_tls: server.connector.requires_tls(),
    })
}

/// Tests the address from which the server sees the router. With two networks, two address families, or NAT, it is not the clients' one.
fn exclusion(server: &Server, accepted: &Accepted) -> Option<String> {
    let address = server.local_address()?.to_canonical();
    let own_role = server.own_role.as_deref();
    let admits = |rules: &Arc<[Rule]>| hba::may_admit_clients(rules, address, own_role);
    (!accepted.rules.iter().any(admits)).then(|| {
        format!(
            "pg_hba.conf of {} admits no client's password from {address}, the address from which the router connects. \
             Add a line such as `{} all all {} scram-sha-256` to postgresql.pg_hba",
            server.name,
if server.connector.requires_tls() { "hostssl" } else { "host" },
            ipnet::IpNet::from(address)
        )
    })
}

/// Returns the rules that the files have now, and the files.
async fn read_view(
    server: &Server,
    control: &Client,
) -> Result<(Arc<[Rule]>, Vec<String>), Failure> {
    let file = match server.version_num {
        160_000.. => "file_name",
        _ => "pg_catalog.current_setting('hba_file')",
    };
    let rows = control
        .query_typed(&RULES.replace("{file}", file), &[])
        .await?;
    let mut files = rows
        .iter()
        .map(|row| text(row, 0))
        .collect::<Result<Vec<_>, _>>()?;
    files.retain(|file| !file.is_empty());
    files.dedup();
    let rules = rows.iter().map(rule).collect::<Result<Arc<[_]>, _>>()?;
    Ok((rules, files))
}

/// Returns the times of the last reload, of the last change of `pg_hba.conf` or one of `files`, and of the query.
async fn file_time(
    control: &Client,
    files: &[String],
) -> Result<(SystemTime, SystemTime, SystemTime), Failure> {
    let row = control
        .query_typed_one(FILE_TIME, &[(&files, Type::TEXT_ARRAY)])
        .await?;
    Ok((row.try_get(0)?, row.try_get(1)?, row.try_get(2)?))
}

fn text(row: &Row, column: usize) -> Result<String, tokio_postgres::Error> {
    row.try_get(column).map(Option::unwrap_or_default)
}

fn rule(row: &Row) -> Result<Rule, tokio_postgres::Error> {
    let (path, line) = (text(row, 0)?, row.try_get::<_, Option<i32>>(1)?);
    let file = path.rsplit('/').next().unwrap_or_default();
    Ok(Rule {
        place: format!("line {} of {file}", line.unwrap_or_default()),
        kind: text(row, 2)?,
        databases: row.try_get(3)?,
        users: row.try_get(4)?,
        address: text(row, 5)?,
        netmask: text(row, 6)?,
        method: text(row, 7)?,
        needs_certificate: row.try_get(8)?,
    })
}
