//! Routers as text.

use itertools::Itertools;
use primacy_model::routing::RouterStatus;

use crate::escape;

/// Returns each router once, ordered by address. Every agent reports the routers that poll it.
pub fn distinct_routers<'a>(reports: impl Iterator<Item = &'a RouterStatus>) -> Vec<RouterStatus> {
    let routers = reports.unique_by(|it| &it.address);
    routers.sorted_by_key(|it| &it.address).cloned().collect()
}

pub fn router_sessions(router: &RouterStatus) -> String {
    let by_state = router.sessions.open.values().flat_map(|it| it.values());
    let open = by_state.copied().fold(0, u64::saturating_add);
    match open {
        1 => "1 session".to_owned(),
        _ => format!("{open} sessions"),
    }
}

/// Returns the router's address, its sessions, and those that cannot move.
pub fn router_line(router: &RouterStatus) -> String {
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
        lines += "  No address in its router.members leads to this cluster: list the present members there, and send it SIGUSR2.\n";
    }
    if let Some(role) = setup.role_without_statistics.as_deref().map(escape::line) {
        lines += &format!(
            "  It cannot see whether a commit waits for a standby. Run: GRANT pg_read_all_stats TO {role};\n"
        );
    }
    for rule in &setup.blocked_rules {
        lines += &format!("  {}\n", escape::line(rule));
    }
    lines
}
