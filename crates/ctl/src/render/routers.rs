//! Routers as lines of text.

use itertools::Itertools;
use primacy_model::routing::RouterStatus;

use crate::escape;

/// Returns each router once, ordered by address. Every agent reports the routers that poll it.
pub(crate) fn distinct_routers<'a>(
    reports: impl Iterator<Item = &'a RouterStatus>,
) -> Vec<RouterStatus> {
    let routers = reports.unique_by(|it| &it.address);
    routers.sorted_by_key(|it| &it.address).cloned().collect()
}

/// Returns the router's address, its sessions, and those that cannot move.
pub(crate) fn router_line(router: &RouterStatus) -> String {
    let by_state = router.sessions.open.values().flat_map(|it| it.values());
    let open = by_state.copied().fold(0, u64::saturating_add);
    let unmovable = router.sessions.unmovable.iter();
    let reasons = unmovable
        .filter(|(_, count)| **count > 0)
        .map(|(reason, count)| format!("{count} ({reason})"))
        .join(", ");
    let sessions = match open {
        1 => "1 session".to_owned(),
        _ => format!("{open} sessions"),
    };
    let closed = match reasons.is_empty() {
        true => "none",
        false => &reasons,
    };
    escape::line(&format!(
        "{}: {sessions}; a switchover would close {closed}",
        router.address
    ))
}
