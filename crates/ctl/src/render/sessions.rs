//! The routers' sessions as a table.

use itertools::Itertools;
use primacy_model::routing::ListedSession;
use serde_json::json;

use super::format::{Column, Format, write_rows};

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
