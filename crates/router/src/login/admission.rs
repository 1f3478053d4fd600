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
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Row, Statement};

use super::Failure;
use super::hba::Rule;
use super::refusal::Refusal;
use super::secret::Verifier;
use crate::routes::Server;

/// Maximum time between a write of `pg_hba.conf` and its reload for which logins wait. Agents reload at once, and the file's time is
/// rounded down by up to a second.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(3);

/// Names are bytes, because PostgreSQL compares those of the startup packet without conversion. `pg_has_role` is no substitute for the
/// recursion: unlike `pg_hba.conf`, it counts a superuser as a member of every role.
const ROLE: &str = "WITH RECURSIVE own AS (\
        SELECT oid, rolpassword, rolvaliduntil FROM pg_catalog.pg_authid \
        WHERE rolname = pg_catalog.convert_from($1, 'SQL_ASCII')::pg_catalog.name), \
    roles(oid) AS (SELECT oid FROM own UNION SELECT roleid FROM pg_catalog.pg_auth_members JOIN roles ON member = roles.oid) \
    SELECT pg_catalog.pg_conf_load_time(), \
        (SELECT rolpassword FROM own WHERE rolvaliduntil IS NULL OR rolvaliduntil >= pg_catalog.now()), \
        ARRAY(SELECT pg_catalog.convert_to(pg_catalog.pg_get_userbyid(oid)::text, 'SQL_ASCII') FROM roles)";

const SETTINGS: &str = "SELECT pg_catalog.pg_conf_load_time(), pg_catalog.current_setting('ssl')::bool, \
    COALESCE(pg_catalog.current_setting('db_user_namespace', true)::bool, false)";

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
    /// The latest lookup of each role, for as long as a login waits for one.
    lookups: Mutex<HashMap<Vec<u8>, Weak<Lookup>>>,
    /// Orders the beginnings of logins and lookups.
    sequence: AtomicU64,
}

type Lookup = tokio::sync::Mutex<Option<(u64, Arc<Role>)>>;

#[derive(Default)]
struct State {
    accepted: Option<Accepted>,
    has_tls: Option<bool>,
    problem: Option<String>,
    /// [`ROLE`], prepared on this control connection.
    statement: Option<(Weak<Client>, Statement)>,
}

#[derive(Clone)]
struct Accepted {
    load_time: SystemTime,
    rules: Arc<[Rule]>,
    files: Arc<[String]>,
}

pub(super) struct Role {
    /// `None` if the role does not exist, has no password, or its password has expired.
    pub(super) verifier: Option<Verifier>,
    pub(super) roles: Vec<Vec<u8>>,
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

fn control(server: &Server) -> Result<Arc<Client>, Failure> {
    server
        .control()
        .ok_or_else(|| Failure::Retry("the control connection is not open".into()))
}

impl Admission {
    /// Returns why the router admits no client to this server.
    pub(crate) fn problem(&self) -> Option<String> {
        self.state.lock().problem.clone()
    }

    /// Returns the setting `ssl`, once it has been read.
    pub(super) fn has_tls(&self) -> Option<bool> {
        self.state.lock().has_tls
    }

    /// Looks for a reload. Call it about once a second: the rules can only be read until the file is edited again.
    pub(crate) async fn refresh(&self, server: &Server) {
        let Ok(control) = control(server) else { return };
        let Ok(accepted) = self.read(server, &control).await else {
            return;
        };
        let is_edited = file_time(&control, &accepted.files)
            .await
            .is_ok_and(|(loaded, changed, _)| changed > loaded);
        if is_edited
            && control
                .query_typed(HIDES_RELOADS, &[])
                .await
                .is_ok_and(|errors| !errors.is_empty())
        {
            self.state.lock().accepted = None;
        }
    }

    /// Returns a role and the rules, as they were at some time after this call began.
    pub(super) async fn look_up(
        &self,
        server: &Server,
        user: &[u8],
    ) -> Result<(Arc<Role>, Arc<[Rule]>), Failure> {
        let control = control(server)?;
        let role = self.role(&control, user).await?;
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
    async fn role(&self, control: &Arc<Client>, user: &[u8]) -> Result<Arc<Role>, Failure> {
        let arrival = self.sequence.fetch_add(1, Ordering::SeqCst);
        let lookup = {
            let mut lookups = self.lookups.lock();
            lookups.retain(|_, lookup| lookup.strong_count() > 0);
            let lookup = lookups
                .get(user)
                .and_then(Weak::upgrade)
                .unwrap_or_default();
            lookups.insert(user.to_vec(), Arc::downgrade(&lookup));
            lookup
        };
        let mut latest = lookup.lock().await;
        if let Some((_, role)) = latest.as_ref().filter(|(began, _)| *began > arrival) {
            return Ok(Arc::clone(role));
        }
        let statement = self.statement(control).await?;
        let began = self.sequence.fetch_add(1, Ordering::SeqCst);
        let row = match control.query_one(&statement, &[&user]).await {
            // The name is invalid in the database's encoding, so the role counts as unknown. No role has an empty name.
            Err(error) if error.code().is_some_and(|code| code.code() == "22021") => {
                control.query_one(&statement, &[&b"".as_slice()]).await?
            }
            row => row?,
        };
        let role = Arc::new(Role {
            load_time: row.try_get(0)?,
            verifier: row.try_get::<_, Option<&str>>(1)?.and_then(Verifier::parse),
            roles: row.try_get(2)?,
        });
        *latest = Some((began, Arc::clone(&role)));
        Ok(role)
    }

    async fn statement(&self, control: &Arc<Client>) -> Result<Statement, Failure> {
        if let Some((owner, statement)) = &self.state.lock().statement
            && owner.as_ptr() == Arc::as_ptr(control)
        {
            return Ok(statement.clone());
        }
        let statement = control.prepare_typed(ROLE, &[Type::BYTEA]).await?;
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
            state.accepted = Some(accepted.clone());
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
        // The times are read last, so that they cover a change during the read of the view.
        let (loaded, changed, now) = file_time(control, &files).await?;
        if loaded != load_time {
            return Err(Failure::Retry(unknown("PostgreSQL is reloading it")));
        }
        if changed > loaded {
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
                rules,
                files: files.into(),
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
