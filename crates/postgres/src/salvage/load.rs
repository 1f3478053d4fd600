//! Writes `load.sql`, which loads the saved rows into a new schema of each database.
//!
//! A superuser runs the script, so the columns get only PostgreSQL's own types. They get them after the load, because a value may name an
//! object that the leader lacks. The tables are unlogged, which keeps them out of a publication `FOR ALL TABLES`. psql ends a backslash
//! command at a line break, so those commands contain no name of the application as it is.

use std::collections::BTreeSet;

use itertools::Itertools;

use super::report::Report;
use super::rows::FORMAT_SETTINGS;
use crate::sql::connection::{identifier, literal};
use crate::{Conninfo, Settings};

/// Maximum length of the part of a name that comes from the table. PostgreSQL allows 63 bytes.
const MAX_STEM: usize = 45;

impl Settings {
    /// Returns the command that loads the rows into this server, with the agent's login. psql asks for a password if it needs one.
    pub fn load_command(&self, host: &str, port: u16) -> String {
        let mut login = Conninfo::new(host, port, &self.database);
        login.set(
            "user",
            self.superuser.username.as_deref().unwrap_or_default(),
        );
        for keyword in ["sslmode", "sslcert", "sslkey", "sslrootcert"] {
            login.set(
                keyword,
                self.superuser.options.get(keyword).map_or("", |it| it),
            );
        }
        format!(
            "psql {} -f load.sql",
            shell_words::quote(&login.to_string())
        )
    }
}

pub(super) fn script(report: &Report) -> String {
    let schema = format!(
        "salvage_{}_{}",
        report.timeline,
        report.lsn.replace('/', "_")
    )
    .to_lowercase();
    let mut script = format!(
        "-- Loads the rows of lost commits into the new schema {schema}, and changes no other table.\n\
         -- Run it in this directory, with the command that `primacy check` prints.\n"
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
                    "CREATE UNLOGGED TABLE {name} ({});\nCOMMENT ON TABLE {name} IS {};\n\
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
        .split(|it: char| !it.is_alphanumeric())
        .filter(|it| !it.is_empty());
    let mut stem = words.join("_");
    while stem.len() > MAX_STEM {
        stem.pop();
    }
    match stem.starts_with(char::is_alphabetic) {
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
