//! Routers and their sessions as text.

use itertools::Itertools;
use primacy_model::routing::{ListedSession, RouterStatus};
use serde_json::json;

use super::format::{Column, Format, write_rows};
use crate::escape;

const COLUMNS: [Column; 9] = [
    Column::left("Router"),
    Column::left("Client"),
    Column::left("Role"),
    Column::left("Database"),
    Column::left("Member"),
    Column::right("PID"),
    Column::left("State"),
    Column::right("Transaction (s)"),
    Column::left("Obstacle"),
];

/// Returns each router once, ordered by address. Every agent reports the routers that poll it.
pub(crate) fn distinct_routers<'a>(
    reports: impl Iterator<Item = &'a RouterStatus>,
) -> Vec<RouterStatus> {
    let routers = reports.unique_by(|it| &it.address);
    routers.sorted_by_key(|it| &it.address).cloned().collect()
}

pub(crate) fn router_sessions(router: &RouterStatus) -> String {
    let by_state = router.sessions.open.values().flat_map(|it| it.values());
    let open = by_state.copied().fold(0, u64::saturating_add);
    match open {
        1 => "1 session".to_owned(),
        _ => format!("{open} sessions"),
    }
}

/// Returns the router's address, its sessions, and those that cannot move.
pub(crate) fn router_line(router: &RouterStatus) -> String {
    let unmovable = router.sessions.unmovable.iter();
    let reasons = unmovable
        .filter(|(_, count)| **count > 0)
        .map(|(reason, count)| format!("{count} ({reason})"))
        .join(", ");
    let sessions = router_sessions(router);
    let closed = match reasons.is_empty() {
        true => "none",
        false => &reasons,
    };
    let long = match router.sessions.long_transactions {
        0 => String::new(),
        1 => ", and wait for 1 long transaction (`primacy sessions`)".to_owned(),
        count => format!(", and wait for {count} long transactions (`primacy sessions`)"),
    };
    escape::line(&format!(
        "{}: {sessions}; a switchover would close {closed}{long}",
        router.address
    ))
}

/// Returns a line for each mistake in the set-up of a router that works.
pub(crate) fn router_advice(RouterStatus { setup, .. }: &RouterStatus) -> String {
    let mut lines = String::new();
    if setup.names_no_member {
        lines += "  No address in its router.members leads to this cluster: list the present members there.\n";
    }
    if let Some(role) = setup.role_without_statistics.as_deref().map(escape::line) {
        lines += &format!(
            "  It cannot see whether a commit waits for a standby. Run: GRANT pg_read_all_stats TO {role};\n"
        );
    }
    lines
}

/// Returns a row for each session, which comes with its router's address. Ends with a newline.
pub(crate) fn session_table(sessions: &[(&str, &ListedSession)], format: Format) -> String {
    let row = |(router, it): &(&str, &ListedSession)| {
        vec![
            json!(router),
            json!(it.client),
            json!(it.role),
            json!(it.database),
            json!(it.member.as_deref().unwrap_or_default()),
            it.pid.map_or(json!(""), |pid| json!(pid)),
            json!(it.state),
            it.transaction_ms.map_or(json!(""), |ms| json!(ms / 1000)),
            json!(it.reason.iter().chain(&it.detail).join(": ")),
        ]
    };
    write_rows(
        &COLUMNS,
        &sessions.iter().map(row).collect_vec(),
        format,
        None,
        false,
    )
}
