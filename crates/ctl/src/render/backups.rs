use primacy_model::readable_size;
use primacy_postgres::backup::{Backup, utc};
use serde_json::json;

use super::format::{Column, Format, write_rows};

const COLUMNS: [Column; 8] = [
    Column::left("Backup"),
    Column::left("Type"),
    Column::left("Ended"),
    Column::right("Version"),
    Column::right("TL"),
    Column::right("Data"),
    Column::right("Stored"),
    Column::left("Errors"),
];

/// Returns a row for each backup. Ends with a newline.
pub(crate) fn backup_table(backups: &[Backup], format: Format) -> String {
    let size = |bytes| {
        if format == Format::Pretty {
            json!(readable_size(bytes))
        } else {
            json!(bytes)
        }
    };
    let row = |it: &Backup| {
        vec![
            json!(it.label),
            json!(it.kind),
            json!(utc(it.end)),
            json!(it.major),
            json!(it.timeline),
            size(it.database_bytes),
            size(it.stored_bytes),
            json!(match (it.is_broken, it.is_damaged) {
                (true, _) => "missing or damaged files",
                (_, true) => "damaged pages",
                _ => "",
            }),
        ]
    };
    write_rows(
        &COLUMNS,
        &Vec::from_iter(backups.iter().map(row)),
        format,
        None,
        true,
    )
}
