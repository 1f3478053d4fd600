//! Copies rows of one table from a server to a CSV file.
//!
//! The files have the database's encoding, because not every text can be converted. PostgreSQL sends each row as one message, so a file
//! never ends within a row.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use itertools::Itertools;
use tokio::time::Instant;

use super::directory::Directory;
use super::places::{Operation, Place};
use super::records::{Commit, Xid};
use super::report::Rows;
use super::tables::FIRST_USER_OID;
use crate::sql::connection::{Connection, identifier, literal};
use crate::{Error, Server};

/// Maximum places in one statement.
const PLACES_PER_STATEMENT: usize = 20_000;
/// Bytes that are collected before they are written.
const BUFFER_BYTES: usize = 1 << 20;

/// The output does not depend on the settings of the server, the role, or the database. `load.sql` has the same settings. GMT is the only
/// time zone that needs no file.
pub(super) const FORMAT_SETTINGS: &str = "SET search_path = pg_catalog; SET DateStyle = ISO; SET IntervalStyle = postgres; \
    SET extra_float_digits = 3; SET TimeZone = 'GMT'; SET bytea_output = hex; SET lc_monetary = 'C'; SET xmloption = content;";

/// A session in one database that only reads.
pub(super) struct Reader {
    connection: Connection,
    pub(super) encoding: String,
}

/// The rows to read.
pub(super) struct Selection {
    pub(super) table: u32,
    /// The number of the table's file. Places mean nothing after a rewrite.
    pub(super) file: u32,
    /// `None` scans the table.
    pub(super) places: Option<Vec<Place>>,
    /// A condition for `xmin`.
    pub(super) condition: String,
}

/// The file that receives them.
pub(super) struct Output<'a> {
    pub(super) server: &'a Server,
    pub(super) directory: &'a mut Directory,
    pub(super) name: String,
    pub(super) content: &'a mut Rows,
}

impl Reader {
    /// Fails if the session's database has another OID.
    pub(super) async fn new(
        connection: Connection,
        database: u32,
        deadline: Instant,
    ) -> Result<Self, Error> {
        let timeout = deadline
            .saturating_duration_since(Instant::now())
            .as_millis()
            + 1;
        let sql = format!(
            "{FORMAT_SETTINGS} SET statement_timeout = {timeout}; SET lock_timeout = '2s'; SET default_transaction_read_only = on; \
             SET row_security = off; SET jit = off; SET enable_seqscan = off; SET enable_tidscan = on; SET max_parallel_workers_per_gather = 0; \
             SELECT getdatabaseencoding() FROM pg_database WHERE datname = current_database() AND oid = {database}"
        );
        let encoding = connection.value(&sql, deadline).await?;
        let encoding = encoding
            .ok_or_else(|| Error::NotPossible("another database has this name now".into()))?;
        Ok(Reader {
            connection,
            encoding,
        })
    }

    pub(super) async fn query<const N: usize>(
        &self,
        sql: &str,
        deadline: Instant,
    ) -> Result<Vec<[String; N]>, Error> {
        self.connection.texts(sql, deadline).await
    }

    /// Writes the selected rows for which `describe` has an operation and a commit. It gets each row's place and `xmin`.
    pub(super) async fn copy(
        &self,
        selection: &Selection,
        mut describe: impl FnMut(Place, Xid) -> Option<(Operation, Commit)>,
        mut output: Output<'_>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let Selection {
            table,
            file,
            condition,
            ..
        } = selection;
        // A virtual column would run an expression of the application. So could a conversion to any type but PostgreSQL's own.
        let sql = format!(
            "SELECT attname, coalesce((WITH RECURSIVE base (id, modifier) AS (SELECT atttypid, atttypmod \
                UNION ALL SELECT typbasetype, typtypmod FROM base JOIN pg_type ON oid = id AND typtype = 'd') \
                SELECT format_type(id, modifier) FROM base JOIN pg_type ON oid = id AND typtype <> 'd' AND id < {FIRST_USER_OID}), 'text'), \
             attrelid::regclass, attnum FROM pg_attribute \
             WHERE attrelid = {table} AND (attnum > 0 OR attname = 'xmin') AND NOT attisdropped AND attgenerated <> 'v' ORDER BY attnum"
        );
        let mut columns = self.query::<3>(&sql, deadline).await?.into_iter();
        let Some([_, _, name]) = columns.next() else {
            return Err(Error::NotPossible("the table was dropped meanwhile".into()));
        };
        let columns = Vec::from_iter(columns.map(|[name, kind, _]| (name, kind)));
        let list = columns
            .iter()
            .map(|it| format!(", {}", identifier(&it.0)))
            .join("");
        let mut prefix = "salvage_".to_owned();
        while columns.iter().any(|it| it.0.starts_with(&prefix)) {
            prefix.insert(0, '_');
        }
        let own = [
            ("operation", "text"),
            ("xid", "bigint"),
            ("time", "timestamptz"),
        ];
        let own = own.map(|(name, kind)| (format!("{prefix}{name}"), kind.to_owned()));
        let mut buffer = own.iter().map(|it| &it.0).join(",").into_bytes();
        output.content.columns = own.into_iter().chain(columns).collect();

        let parts = match &selection.places {
            Some(places) => places.chunks(PLACES_PER_STATEMENT).map(at_places).collect(),
            None => vec!["true".to_owned()],
        };
        let mut counts = BTreeMap::new();
        for (index, part) in parts.iter().enumerate() {
            let sql = format!(
                "COPY (SELECT ctid, xmin{list} FROM ONLY {name} WHERE {part} AND {condition} AND tableoid = {table} \
                 AND (SELECT pg_relation_filenode({table})) = {file}) TO STDOUT (FORMAT csv, HEADER {}, ENCODING {})",
                index == 0,
                literal(&self.encoding)
            );
            let mut lines = self.connection.copy_out(&sql, deadline).await?;
            if index == 0
                && let Some(header) = lines.next(deadline).await?
            {
                buffer.extend(header.strip_prefix(b"ctid,xmin").unwrap_or(b"\n"));
            }
            while let Some(line) = lines.next(deadline).await? {
                let (place, xmin, values) = split(&line).ok_or_else(|| {
                    Error::NotPossible("COPY printed a row without its place".into())
                })?;
                let Some((operation, commit)) = describe(place, xmin) else {
                    continue;
                };
                let _ = write!(buffer, "{},{},{}", operation.name(), commit.xid, commit.at);
                append(&mut buffer, values);
                *counts.entry(operation).or_default() += 1;
                if buffer.len() >= BUFFER_BYTES {
                    output.write(&mut buffer, &mut counts, deadline).await?;
                }
            }
        }
        output.write(&mut buffer, &mut counts, deadline).await
    }
}

impl Output<'_> {
    /// Moves the rows to the file, durably, and their counts to the report. Without rows, no file is created.
    async fn write(
        &mut self,
        buffer: &mut Vec<u8>,
        counts: &mut BTreeMap<Operation, u64>,
        deadline: Instant,
    ) -> Result<(), Error> {
        if counts.is_empty() {
            return Ok(());
        }
        self.directory.reserve(buffer.len() as u64)?;
        let (path, bytes): (PathBuf, _) =
            (self.directory.path.join(&self.name), std::mem::take(buffer));
        let write = move || {
            let mut file = OpenOptions::new()
                .create(true)
                .append(true)
                .mode(0o600)
                .open(&path)?;
            let length = file.metadata()?.len();
            let written = file.write_all(&bytes).and_then(|()| file.sync_all());
            written.inspect_err(|_| _ = file.set_len(length))
        };
        let error = Error::file("write", self.directory.path.join(&self.name));
        self.server
            .disk("writing rows", deadline, move || write().map_err(error))
            .await?;
        for (operation, count) in std::mem::take(counts) {
            *self.content.rows.entry(operation).or_default() += count;
        }
        Ok(())
    }
}

impl Operation {
    fn name(self) -> &'static str {
        match self {
            Operation::Insert => "insert",
            Operation::Update => "update",
            Operation::Delete => "delete",
            Operation::Conflict => "conflict",
            Operation::Written => "written",
        }
    }
}

/// Returns the condition for the rows at these places.
pub(super) fn at_places(places: &[Place]) -> String {
    let places = places
        .iter()
        .map(|(block, row)| format!("\"({block},{row})\""));
    format!("ctid = ANY ('{{{}}}'::tid[])", { places }.join(","))
}

/// Splits `"(0,1)",735,a,b`. The values begin with their comma.
fn split(line: &[u8]) -> Option<(Place, Xid, &[u8])> {
    let mut parts = line.splitn(4, |it| matches!(it, b',' | b'\n'));
    let mut next = || std::str::from_utf8(parts.next()?).ok();
    let (block, row, xmin) = (next()?, next()?, next()?);
    let place = (
        block.strip_prefix("\"(")?.parse().ok()?,
        row.strip_suffix(")\"")?.parse().ok()?,
    );
    let values = line.get(block.len() + row.len() + xmin.len() + 2..)?;
    Some((place, xmin.parse().ok()?, values))
}

/// Appends a row's values. Before version 18, psql and PostgreSQL end their input at a line `\.`, even within quotes. Such a line becomes
/// `\"."`, which has the same value for PostgreSQL.
fn append(buffer: &mut Vec<u8>, values: &[u8]) {
    for line in values.split_inclusive(|it| matches!(it, b'\n' | b'\r')) {
        match line {
            [b'\\', b'.', end @ (b'\n' | b'\r')] => buffer.extend([b'\\', b'"', b'.', b'"', *end]),
            line => buffer.extend_from_slice(line),
        }
    }
}
