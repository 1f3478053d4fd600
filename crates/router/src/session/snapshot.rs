//! The state that only the server knows: the probe that reads it, and the requests that restore it.

use std::collections::{BTreeMap, BTreeSet};

use super::cursor::Cursor;
use super::lexer;
use super::obstacle::Obstacle;
use super::script::{Reply, Row, Script};
use super::statements::has_literal;
use crate::lineage::Durability;

// The client's `search_path` is in effect, so every name and operator has its schema.
const SETTINGS: &str = "SELECT name, setting FROM pg_catalog.pg_settings WHERE source OPERATOR(pg_catalog.=) 'session'";
/// A backend needs more time to plan this query, so only sessions with custom settings use it.
const SETTINGS_WITH_CUSTOM: &str = "WITH listed AS (SELECT name, setting, source FROM pg_catalog.pg_settings)
    SELECT name, setting FROM listed WHERE source OPERATOR(pg_catalog.=) 'session'
    UNION ALL SELECT custom, pg_catalog.current_setting(custom, true) FROM pg_catalog.unnest($1::pg_catalog.text[]) AS custom
    WHERE NOT EXISTS (SELECT FROM listed WHERE pg_catalog.lower(name) OPERATOR(pg_catalog.=) custom)
        AND pg_catalog.current_setting(custom, true) IS NOT NULL";
const STATEMENTS: &str = "SELECT name, CASE WHEN from_sql THEN statement END FROM pg_catalog.pg_prepared_statements ORDER BY prepare_time";
const OBSTACLES: &str = "SELECT EXISTS (SELECT FROM pg_catalog.pg_locks
        WHERE locktype OPERATOR(pg_catalog.=) 'advisory' AND pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid()),
    EXISTS (SELECT FROM pg_catalog.pg_listening_channels()),
    EXISTS (SELECT FROM pg_catalog.pg_depend WHERE refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_namespace'::pg_catalog.regclass
        AND refobjid OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema())
        OR EXISTS (SELECT FROM pg_catalog.pg_get_replication_slots() WHERE active_pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid()),
    EXISTS (SELECT FROM pg_catalog.pg_cursors WHERE is_holdable)";
/// The first that applies counts. A lock comes first, because it also concerns other sessions.
const OBSTACLE_COLUMNS: [Obstacle; 4] = [
    Obstacle::AdvisoryLock,
    Obstacle::Listen,
    Obstacle::TemporaryObject,
    Obstacle::Cursor,
];
/// Without the condition, the rollback would bring back a role that `DISCARD ALL` has ended, in minor versions before November 2024.
const LEAVE_ROLE: &str = "SELECT pg_catalog.set_config('role', 'none', true)
    WHERE pg_catalog.current_setting('role') OPERATOR(pg_catalog.<>) 'none'";
/// NULL resets a setting. `RESET ALL` would also empty the custom settings whose names the router does not know.
const RESET_SETTINGS: &str = "SELECT pg_catalog.set_config(name, NULL, false) FROM pg_catalog.pg_settings
    WHERE source OPERATOR(pg_catalog.=) 'session'
        AND name OPERATOR(pg_catalog.<>) ALL ('{transaction_isolation,transaction_read_only,transaction_deferrable}')";
/// Settings that the probe itself changes.
const OWN_SETTINGS: [&[u8]; 4] = [
    b"statement_timeout",
    b"transaction_isolation",
    b"transaction_read_only",
    b"transaction_deferrable",
];
/// Settings that drivers and pools usually change. They need no privilege, and no object that must exist.
const PLAIN_SETTINGS: &str = "application_name bytea_output client_encoding client_min_messages DateStyle default_transaction_isolation \
    default_transaction_read_only extra_float_digits idle_in_transaction_session_timeout IntervalStyle jit lock_timeout search_path \
    standard_conforming_strings synchronous_commit TimeZone work_mem";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum ProbeError {
    Failed(String),
    /// Some minor versions forget `SET ROLE` when they roll back `SET SESSION AUTHORIZATION`. The session must not continue.
    RoleLost,
}

#[derive(Debug, Default)]
pub(super) struct Snapshot {
    /// In the order in which they are restored.
    settings: Vec<(Vec<u8>, Vec<u8>)>,
    /// It is restored last, because it could cancel the other requests.
    statement_timeout: Option<Vec<u8>>,
    /// The names and texts of `PREPARE` commands.
    prepares: Vec<(Vec<u8>, Vec<u8>)>,
    pub(super) obstacle: Option<Obstacle>,
}

impl Snapshot {
    /// Returns the probe. `is_other_user` says that `SET SESSION AUTHORIZATION` is in effect.
    pub(super) fn probe(names: &[&str], is_other_user: bool) -> Script {
        let mut script = Script::new();
        script.begin();
        for sql in [
            "SHOW statement_timeout",
            "SET LOCAL statement_timeout TO DEFAULT",
            "SHOW statement_timeout",
            "SET LOCAL statement_timeout = 0",
            "SELECT pg_catalog.current_setting('session_authorization'), pg_catalog.current_setting('role'), current_user",
            // `pg_settings` hides some settings from a role without privileges.
            if is_other_user {
                "SET LOCAL SESSION AUTHORIZATION DEFAULT"
            } else {
                LEAVE_ROLE
            },
        ] {
            script.run(sql, &[]);
        }
        match names {
            [] => script.run(SETTINGS, &[]),
            _ => script.run(
                SETTINGS_WITH_CUSTOM,
                &[format!("{{{}}}", names.join(",")).as_bytes()],
            ),
        }
        script.run(STATEMENTS, &[]);
        script.run(OBSTACLES, &[]);
        script.roll_back();
        if is_other_user {
            script.run("SELECT current_user", &[]);
            script.sync();
        }
        script
    }

    /// Reads the replies to the probe. Also returns the names of the statements that were prepared with `Parse`.
    pub(super) fn read(replies: Vec<Reply>) -> Result<(Self, BTreeSet<Vec<u8>>), ProbeError> {
        let mut replies = replies.into_iter();
        let reply = replies.next().unwrap_or_default();
        let user_before = reply.results.get(5).and_then(|rows| rows.first()?.last());
        if let (Some(before), Some(after)) = (user_before, replies.nth(1))
            && after.results.first().map(|rows| value(rows)).as_ref() != Some(before)
        {
            return Err(ProbeError::RoleLost);
        }
        let results = reply.into_results().map_err(ProbeError::Failed)?;
        let [
            _,
            timeout,
            _,
            default_timeout,
            _,
            roles,
            _,
            settings,
            statements,
            obstacles,
        ] = &results[..]
        else {
            return Err(ProbeError::Failed(
                "the server's reply is incomplete".into(),
            ));
        };
        let mut settings: BTreeMap<_, _> = pairs(settings)
            .filter(|(name, _)| !OWN_SETTINGS.contains(&&name[..]))
            .collect();
        let encoding = settings.remove_entry(&b"client_encoding"[..]);
        let roles = [b"session_authorization".to_vec(), b"role".to_vec()]
            .into_iter()
            .zip(roles.concat());
        let (parsed, prepared): (Vec<_>, Vec<_>) =
            pairs(statements).partition(|(_, text)| text.is_empty());
        let prepares: Option<Vec<_>> = prepared
            .into_iter()
            .map(|(name, request)| prepare_command(&name, &request).map(|text| (name, text)))
            .collect();
        let has_other_text = prepares.is_none();
        let found = OBSTACLE_COLUMNS
            .into_iter()
            .zip(obstacles.concat())
            .find(|(_, value)| value != b"f");
        let snapshot = Self {
            settings: encoding.into_iter().chain(settings).chain(roles).collect(),
            statement_timeout: (timeout != default_timeout).then(|| value(timeout)),
            prepares: prepares.unwrap_or_default(),
            obstacle: found
                .map(|(obstacle, _)| obstacle)
                .or(has_other_text.then_some(Obstacle::Statement)),
        };
        Ok((snapshot, parsed.into_iter().map(|(name, _)| name).collect()))
    }

    /// Adds a request without a reply of its own, which must precede [`Self::restore`]. The client may have reset what the trigger sets.
    pub(super) fn undo_login_trigger(&self, script: &mut Script) {
        // Before the first probe, the trigger's values are the session's state.
        if !self.settings.is_empty() {
            script.run(RESET_SETTINGS, &[]);
        }
    }

    /// Adds requests with one reply for the settings, and one for each `PREPARE`.
    pub(super) fn restore(&self, script: &mut Script) {
        for (name, value) in &self.settings {
            set(script, name, value);
        }
        script.sync();
        for (_, text) in &self.prepares {
            script.run(text, &[]);
            script.sync();
        }
    }

    /// Reads the replies to the `PREPARE` commands. Forgets those that have failed, and returns their names.
    pub(super) fn take_failed_prepares(&mut self, replies: &[Reply]) -> Vec<Vec<u8>> {
        let mut replies = replies.iter();
        let failed = self.prepares.extract_if(.., |_| {
            replies.next().is_some_and(|reply| reply.error.is_some())
        });
        failed.map(|(name, _)| name).collect()
    }

    /// Returns whether [`Self::restore`] surely succeeds after a login of `user`.
    pub(super) fn is_plain(&self, user: &[u8], extension_settings: &[String]) -> bool {
        self.prepares.is_empty()
            && self.settings.iter().all(|(name, value)| match &name[..] {
                b"session_authorization" => value == user,
                b"role" => value == b"none",
                _ if name.contains(&b'.') => !extension_settings
                    .iter()
                    .any(|it| it.as_bytes().eq_ignore_ascii_case(name)),
                _ => PLAIN_SETTINGS.split(' ').any(|it| it.as_bytes() == name),
            })
    }

    pub(super) fn durability(&self) -> Durability {
        let setting = (self.settings.iter()).find(|(name, _)| Durability::is_setting(name));
        setting.map_or_else(Durability::default, |(_, value)| Durability::of(value))
    }

    pub(super) fn has_prepares(&self) -> bool {
        !self.prepares.is_empty()
    }

    pub(super) fn has_prepared_literal(&self) -> bool {
        self.prepares.iter().any(|(_, text)| has_literal(text))
    }

    /// Adds requests with one reply, which must follow the client's statements.
    pub(super) fn restore_timeout(&self, script: &mut Script) {
        if let Some(timeout) = &self.statement_timeout {
            set(script, b"statement_timeout", timeout);
        }
        script.sync();
    }
}

/// Finds a `PREPARE` in the whole request that contained it.
fn prepare_command(name: &[u8], request: &[u8]) -> Option<Vec<u8>> {
    // If an unclear text has several statements, `Parse` refuses it later.
    let mut texts = lexer::statements(request)
        .map_or(vec![request], |all| all.iter().map(|it| it.text).collect());
    texts.retain(|text| {
        let mut cursor = Cursor::new(text);
        cursor.keyword("prepare") && cursor.identifier() == name
    });
    (texts.len() == 1).then(|| texts.concat())
}

fn set(script: &mut Script, name: &[u8], value: &[u8]) {
    // The probe cannot tell whether a custom setting comes from the server's file. If it does, later reloads must still reach the session.
    let condition = if name.contains(&b'.') {
        "(pg_catalog.current_setting($1, true) OPERATOR(pg_catalog.=) $2) IS NOT TRUE"
    } else {
        "true"
    };
    script.run(
        format!("SELECT pg_catalog.set_config($1, $2, false) WHERE {condition}"),
        &[name, value],
    );
}

fn value(rows: &[Row]) -> Vec<u8> {
    rows.concat().concat()
}

fn pairs(rows: &[Row]) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    rows.iter()
        .filter_map(|row| Some((row.first()?.clone(), row.get(1)?.clone())))
}
