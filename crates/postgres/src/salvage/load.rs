//! Writes `load.sql`, which loads the saved rows into a new schema of each database.
//!
//! The columns are loaded as text, and get their types afterwards: the leader may lack a type or a value of an enum. psql ends a backslash
//! command at a line break, so those commands contain no name of the application as it is.

use std::collections::BTreeSet;

use itertools::Itertools;

use super::report::Report;
use super::rows::FORMAT_SETTINGS;
use crate::connection::{identifier, literal};

/// Maximum length of the part of a name that comes from the table. PostgreSQL allows 63 bytes.
const MAX_STEM: usize = 45;

pub(super) fn script(report: &Report) -> String {
    let schema = format!(
        "salvage_{}_{}",
        report.timeline,
        report.lsn.replace('/', "_")
    )
    .to_lowercase();
    let mut script = format!(
        "-- Loads the rows of lost commits into the new schema {schema}, and changes no other table.\n\
         -- Run it in this directory: psql -h LEADER -f load.sql\n"
    );
    for (database, tables) in &report.tables.iter().chunk_by(|it| &it.name.database) {
        let (mut loads, mut types, mut stems) = (String::new(), String::new(), BTreeSet::new());
        for table in tables {
            let mut stem = stem(&table.name.name);
            while !stems.insert(stem.clone()) {
                stem += &format!("_{}", table.number);
            }
            let sides = [("new", &table.new), ("old", &table.old)];
            for (side, content) in sides.into_iter().filter(|it| !it.1.rows.is_empty()) {
                let name = format!("{schema}.{stem}_{side}");
                let columns = || {
                    content
                        .columns
                        .iter()
                        .map(|(name, kind)| (identifier(name), kind))
                };
                loads += &format!(
                    "CREATE TABLE {name} ({});\nCOMMENT ON TABLE {name} IS {};\n\
                     \\copy {name} FROM '{}.{side}.csv' (FORMAT csv, HEADER, ENCODING {})\n",
                    columns().map(|(name, _)| format!("{name} text")).join(", "),
                    literal(&table.name.name),
                    table.number,
                    literal(&table.encoding),
                );
                let mut changes = columns()
                    .map(|(name, kind)| format!("ALTER {name} TYPE {kind} USING {name}::{kind}"));
                types += &format!("ALTER TABLE {name} {};\n", changes.join(", "));
            }
        }
        if !loads.is_empty() {
            script += &format!(
                "\n\\set ON_ERROR_STOP on\n\\connect -reuse-previous=on {}\n\\encoding UTF8\n\
                 SET standard_conforming_strings = on; SET statement_timeout = 0;\n{FORMAT_SETTINGS}\n\
                 BEGIN;\nCREATE SCHEMA {schema};\n{loads}COMMIT;\n\
                 -- After an error below, the columns of that table stay text.\n\\set ON_ERROR_STOP off\n{types}",
                connection(database)
            );
        }
    }
    script
}

/// Returns a name for the table that needs no quotes.
fn stem(name: &str) -> String {
    let name = name
        .strip_prefix("public.")
        .unwrap_or(name)
        .to_ascii_lowercase();
    let mut words = name
        .split(|it: char| !it.is_ascii_alphanumeric())
        .filter(|it| !it.is_empty());
    let mut stem = words.join("_");
    stem.truncate(MAX_STEM);
    match stem.starts_with(|it: char| it.is_ascii_alphabetic()) {
        true => stem,
        false => format!("table_{stem}"),
    }
}

/// Returns the argument of `\connect`, with octal escapes for all characters that could have a meaning.
fn connection(database: &str) -> String {
    // The name is a value in a connection string, which psql reads as an identifier.
    let quoted = database
        .replace('\\', "\\\\")
        .replace('\'', "\\'")
        .replace('"', "\"\"");
    let byte = |it: u8| match it.is_ascii_alphanumeric() || it == b'_' {
        true => char::from(it).to_string(),
        false => format!("\\{it:03o}"),
    };
    format!("'\"dbname=''{}''\"'", quoted.bytes().map(byte).join(""))
}
