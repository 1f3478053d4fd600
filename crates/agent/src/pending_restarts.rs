//! Finds the parameters that wait for a restart of PostgreSQL.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use primacy_config::scalar;
use primacy_ha::Event;
use primacy_model::{PendingRestart, PendingRestartReasons, State};
use primacy_postgres::{Error, Server, SettingRow, is_recovery_guc};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::published::StatusSnapshot;

/// Maximum time between two checks, each of which makes PostgreSQL parse its files. An operator may edit any of them, but the observation
/// shows only an `ALTER SYSTEM`.
const INTERVAL: Duration = Duration::from_secs(60);
/// Maximum time for one check, in which PostgreSQL computes the value of each changed parameter.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The reason for a restart if a later release of PostgreSQL is installed.
const SERVER_VERSION: &str = "server_version";

/// Returns the parameters that a restart changes, with their current and next values.
pub(crate) async fn reasons(
    server: &Server,
    deadline: Instant,
) -> Result<PendingRestartReasons, Error> {
    let mut reasons = PendingRestartReasons::new();
    for row in server.pg_settings(deadline).await? {
        if !row.pending_restart || is_changed_by_agent(&row.name) {
            continue;
        }
        let next = server.value_after_start(&row.name, deadline).await.ok();
        // The agent's command line takes precedence over the files.
        if next.is_some() && (next == row.setting || next == row.display) {
            continue;
        }
        let next = next.map_or("?".into(), |value| readable(&value, &row));
        let old = row.display.or(row.setting).unwrap_or_default();
        reasons.insert(row.name, (old, next));
    }
    reasons.extend(
        server
            .pending_update()
            .map(|releases| (SERVER_VERSION.into(), releases)),
    );
    Ok(reasons)
}

fn is_changed_by_agent(name: &str) -> bool {
    name == "hot_standby" || is_recovery_guc(name)
}

/// Reports changes in the files of a running server, even without a reload.
pub(crate) async fn watch(
    server: Server,
    mut published: watch::Receiver<Arc<StatusSnapshot>>,
    events: mpsc::UnboundedSender<Event>,
) {
    let mut known = BTreeSet::new();
    let mut postmaster = None;
    let (mut checked, mut due) = (None, Instant::now());
    while published.changed().await.is_ok() {
        let status = Arc::clone(&published.borrow_and_update());
        let observed = &status.observation;
        let causes = Some((
            observed.process,
            observed.altered_at,
            server.pending_update(),
        ));
        let is_due = checked != causes || Instant::now() >= due;
        if !is_due || status.state != State::Running || status.job.is_some() {
            continue;
        }
        if postmaster != status.observation.process.postmaster() {
            postmaster = status.observation.process.postmaster();
            known.clear();
        }
        let deadline = Instant::now() + TIMEOUT;
        let Ok(mut names) = server.changed_in_files(deadline).await else {
            continue;
        };
        names.retain(|name| !is_changed_by_agent(name));
        names.extend(server.pending_update().map(|_| SERVER_VERSION.into()));
        let done = (causes, Instant::now() + INTERVAL);
        if names == known {
            (checked, due) = done;
            continue;
        }
        let Ok(found) = reasons(&server, deadline).await else {
            continue;
        };
        (checked, due) = done;
        // Other reasons are known from the start of the server.
        let pending = status.pending_restart.clone().unwrap_or_default();
        let mut reasons = pending.reasons;
        reasons.retain(|name, _| !known.contains(name));
        reasons.extend(found);
        known = names;
        let pending = (!reasons.is_empty()).then_some(PendingRestart { reasons });
        let event = Event::PendingRestart {
            postmaster,
            pending,
        };
        if events.send(event).is_err() {
            return;
        }
    }
}

/// A value in the parameter's base unit, as `SHOW` would print it.
fn readable(value: &str, row: &SettingRow) -> String {
    let unit = row.unit.as_deref().unwrap_or_default();
    let (integer, real) = (value.parse().ok(), value.parse().ok());
    match (row.vartype.as_str(), integer, real) {
        ("integer", Some(number), _) => scalar::format_integer(number, unit),
        ("real", _, Some(number)) => scalar::format_real(number, unit),
        _ => value.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_shown_in_readable_units() {
        let row = |vartype: &str, unit: Option<&str>| SettingRow {
            name: "x".into(),
            setting: None,
            unit: unit.map(str::to_owned),
            vartype: vartype.into(),
            context: "postmaster".into(),
            pending_restart: true,
            display: None,
            source_file: None,
        };
        for (value, vartype, unit, expected) in [
            ("3072", "integer", Some("8kB"), "24MB"),
            ("300", "integer", None, "300"),
            ("0", "integer", Some("ms"), "0"),
            ("0.5", "real", Some("ms"), "500us"),
            ("on", "bool", None, "on"),
            ("a,b", "string", None, "a,b"),
        ] {
            assert_eq!(readable(value, &row(vartype, unit)), expected);
        }
    }
}
