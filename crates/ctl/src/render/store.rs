use primacy_dcs::{StoreMember, StoreMemberState};
use primacy_raft::Overview;
use serde_json::{Value, json};

use super::format::{Column, Format, write_rows};

/// The members of the store. Ends with a newline.
pub fn store_members(kind: &str, overview: &Overview, format: Format) -> String {
    let state = |state| match state {
        StoreMemberState::Leader => "leader",
        StoreMemberState::Follower => "follower",
        StoreMemberState::Responds => "role unknown",
        StoreMemberState::CatchingUp => "catching up",
        StoreMemberState::Silent => "no response",
    };
    let shows_releases = overview.majority.is_embedded;
    let mut columns = vec![Column::left("Member"), Column::left("State")];
    columns.extend(shows_releases.then_some(Column::left("Release")));
    let row = |member: &StoreMember| {
        let release = overview.releases.get(&member.address);
        let mut row = vec![json!(member.address), json!(state(member.state))];
        row.extend(shows_releases.then(|| json!(release.map_or("", String::as_str))));
        row
    };
    let rows: Vec<Vec<Value>> = overview.majority.members.iter().map(row).collect();
    write_rows(
        &columns,
        &rows,
        format,
        Some(&format!("Store: {kind}")),
        true,
    )
}
