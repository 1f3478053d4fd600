//! Maps the changed files to tables, and selects each table's new and old rows.
//!
//! A new row is visible on the private server, and has a lost `xmin`. An old row is visible on the leader at a place that a lost transaction
//! changed, and is older than the fork: the leader reuses places, transaction ids, and the numbers of files.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use tokio::time::Instant;

use super::directory::Directory;
use super::places::{Changes, MAX_CHANGES, Operation, Place, Places, TableFile};
use super::private::PrivateServer;
use super::report::{Missing, Name, Prepared, Report, Table};
use super::rows::{Output, Reader, Selection, at_places};
use super::{Diverged, halfway};
use crate::sql::connection::Connection;
use crate::{Conninfo, Error, OperationLimit, Server};

/// The OIDs of two catalogs, and the first OID of an application's objects.
const PG_CLASS: u32 = 1259;
const PG_LARGEOBJECT: u32 = 2613;
pub(super) const FIRST_USER_OID: u32 = 16384;
/// The smallest size of a row with its pointer, and the size of a block's header.
const MIN_ROW_BYTES: u32 = 28;
const BLOCK_HEADER: u32 = 24;
/// The name of the relation `c`. A database without an encoding may have names that are no UTF-8.
const NAME: &str = "CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN encode(convert_to(c.oid::regclass::text, 'SQL_ASCII'), 'escape') \
    ELSE c.oid::regclass::text END";

/// A table that lost transactions have changed.
#[derive(Default)]
struct Source<'a> {
    name: String,
    /// Its file on the private server, and that on the leader, with the changes in them.
    new: Option<(u32, &'a Changes)>,
    old: Option<(u32, &'a Changes)>,
    is_altered: bool,
    /// The file to scan, because the WAL does not have the places of its rows.
    scanned: Option<u32>,
}

struct Export<'a> {
    server: &'a Server,
    private: &'a PrivateServer,
    leader: &'a Conninfo,
    diverged: &'a Diverged,
    places: &'a Places,
    rows_per_block: u16,
    directory: &'a mut Directory,
    report: &'a mut Report,
    deadline: Instant,
}

impl Server {
    /// Writes the files of all tables. An error that concerns only one database or table becomes an entry of the report.
    pub(super) async fn save_rows(
        &self,
        diverged: &Diverged,
        leader: &Conninfo,
        directory: &mut Directory,
        report: &mut Report,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let (commits, deadline) = (&diverged.commits, until.deadline);
        let places = self.find_places(&diverged.segments, diverged.fork.lsn, commits, until);
        let places = places.await?;
        if !places.is_complete {
            let text = "PostgreSQL has removed the WAL in which a lost transaction may have begun";
            report.note::<()>(Missing::Rows, None, Err(Error::NotPossible(text.into())));
        }
        if places.changes >= MAX_CHANGES {
            let text = format!("the lost transactions have changed more than {MAX_CHANGES} rows");
            report.note::<()>(Missing::Rows, None, Err(Error::NotPossible(text)));
        }
        let control = self.control_file(deadline).await?;
        let block = control.fields.get("Database block size");
        let block: u32 = block.and_then(|it| it.parse().ok()).unwrap_or(8192);
        let mut private = self.start_private_server(until).await?;
        let export = async {
            let session = private.replay(commits.last, deadline).await?;
            let export = Export {
                server: self,
                private: &private,
                leader,
                diverged,
                places: &places,
                rows_per_block: (block.saturating_sub(BLOCK_HEADER) / MIN_ROW_BYTES) as u16,
                directory,
                report,
                deadline,
            };
            export.all_databases(session).await
        };
        let exported = until.cancel.run_until_cancelled(export).await;
        private.stop().await?;
        exported.unwrap_or(Ok(()))
    }
}

impl<'a> Export<'a> {
    async fn all_databases(mut self, session: Connection) -> Result<(), Error> {
        let sql = "SELECT oid FROM pg_database WHERE datname = current_database()";
        let first = number(&session.value(sql, self.deadline).await?.unwrap_or_default());
        // Shared catalogs can be read in any database.
        let files = self.places.files.keys().copied();
        let databases =
            files.into_group_map_by(|it| if it.database == 0 { first } else { it.database });
        for (oid, files) in databases.into_iter().sorted() {
            let mut name = format!("the database with the OID {oid}");
            let exported = async {
                let sql = format!("SELECT datname FROM pg_database WHERE oid = {oid}");
                let Some([found]) = session.texts(&sql, self.deadline).await?.pop() else {
                    return Err(Error::NotPossible("a lost commit has dropped it".into()));
                };
                name = found;
                self.database(oid, &name, &files).await
            };
            let exported = exported.await;
            self.report.note(Missing::Rows, Some(&name), exported);
        }
        if !self.diverged.commits.prepared.is_empty() {
            let named = self.name_prepared().await;
            self.report
                .note(Missing::OldRows, Some("pg_prepared_xacts"), named);
        }
        Ok(())
    }

    async fn database(
        &mut self,
        oid: u32,
        database: &str,
        files: &[TableFile],
    ) -> Result<(), Error> {
        let (places, deadline) = (self.places, self.deadline);
        let name = |name: &str| Name {
            database: database.to_owned(),
            name: name.to_owned(),
        };
        let session = self.private.connect(database, deadline).await?;
        let private = Reader::new(session, oid, deadline).await?;
        let mut sources = BTreeMap::<u32, Source<'a>>::new();
        for (file, table, found) in tables_of(&private, files, deadline).await? {
            let source = sources.entry(table).or_default();
            (source.name, source.new) = (found, Some((file.number, &places.files[&file])));
        }
        let sql = format!(
            "SELECT oid, xmin, relkind, relfilenode, {NAME} FROM pg_class c WHERE {} AND relkind IN ('r', 'p', 'm') \
             AND relpersistence = 'p' AND oid >= {FIRST_USER_OID}",
            self.may_be_lost()
        );
        for [table, xmin, kind, file, found] in private.query(&sql, deadline).await? {
            if !self.diverged.commits.by_xid.contains_key(&number(&xmin)) {
                continue;
            }
            self.report.changed_tables.insert(name(&found));
            if kind == "r" {
                let (source, file) = (sources.entry(number(&table)).or_default(), number(&file));
                let is_rewritten = places.created.contains_key(&(oid, file)) || !places.is_complete;
                (source.name, source.is_altered) = (found, true);
                source.scanned = is_rewritten.then_some(file);
            }
        }
        let leader = self.on_leader(oid, database, files, &mut sources).await;
        let mut leader = self
            .report
            .note(Missing::OldRows, Some(database), leader)
            .flatten();
        // A scan may take all the time that is left.
        for (table, source) in sources.iter().sorted_by_key(|(_, it)| it.scanned.is_some()) {
            if *table >= FIRST_USER_OID || *table == PG_LARGEOBJECT {
                self.table(*table, name(&source.name), source, &private, &mut leader)
                    .await;
            } else {
                self.report.catalogs.insert(name(&source.name));
            }
        }
        Ok(())
    }

    /// Finds the leader's tables that have old rows, and names those that lost commits have dropped. Returns no session if none is needed.
    async fn on_leader(
        &mut self,
        oid: u32,
        database: &str,
        files: &[TableFile],
        sources: &mut BTreeMap<u32, Source<'a>>,
    ) -> Result<Option<Reader>, Error> {
        let (places, deadline) = (self.places, halfway(self.deadline));
        let is_shared = |it: &TableFile| {
            let created = places.created.get(&(it.database, it.number));
            created.is_none_or(|at| *at < self.diverged.fork.lsn)
        };
        let files = files
            .iter()
            .filter(|it| !places.files[it].old.is_empty() && is_shared(it));
        let files = Vec::from_iter(files.copied());
        if files.is_empty() {
            return Ok(None);
        }
        let leader = Reader::new(self.connect_leader(database).await?, oid, deadline).await?;
        for (file, table, name) in tables_of(&leader, &files, deadline).await? {
            let source = sources.entry(table).or_insert(Source {
                name,
                ..Source::default()
            });
            source.old = Some((file.number, &places.files[&file]));
        }
        if let Some((_, changes)) = sources.get(&PG_CLASS).and_then(|it| it.old) {
            let deleted = changes
                .old
                .iter()
                .filter(|(_, it)| it.0 == Operation::Delete);
            let sql = format!(
                "SELECT {NAME} FROM pg_class c WHERE {} AND {} AND relkind IN ('r', 'p', 'm') AND relpersistence = 'p'",
                at_places(&Vec::from_iter(deleted.map(|it| *it.0))),
                self.is_before_fork("xmin")
            );
            for [name] in leader.query(&sql, deadline).await? {
                let database = database.to_owned();
                self.report.dropped_tables.insert(Name { database, name });
            }
        }
        Ok(Some(leader))
    }

    async fn table(
        &mut self,
        oid: u32,
        name: Name,
        source: &Source<'a>,
        private: &Reader,
        leader: &mut Option<Reader>,
    ) {
        let (by_xid, label) = (
            &self.diverged.commits.by_xid,
            format!("{}.{}", name.database, name.name),
        );
        let mut table = Table {
            number: self.report.tables.len() + 1,
            name,
            encoding: private.encoding.clone(),
            ..Table::default()
        };
        // The places at which the leader has the old row. Without its answer, no conflict is known.
        let (mut found, mut is_compared) = (BTreeSet::<Place>::new(), leader.is_some());
        if let (Some(reader), Some((file, changes))) = (&*leader, source.old) {
            let selection = Selection {
                table: oid,
                file,
                places: Some(changes.old.keys().copied().collect()),
                condition: self.is_before_fork("xmin"),
            };
            let describe = |place, _| {
                let (operation, xid) = changes.old.get(&place)?;
                found.insert(place);
                Some((*operation, *by_xid.get(xid)?))
            };
            let output = Output {
                server: self.server,
                directory: self.directory,
                name: format!("{}.old.csv", table.number),
                content: &mut table.old,
            };
            // A leader that hangs must leave time for the new rows.
            let copied = reader
                .copy(&selection, describe, output, halfway(self.deadline))
                .await;
            if let Err(Error::NoAnswer { .. } | Error::Unreachable { .. }) = copied {
                *leader = None;
            }
            is_compared = self
                .report
                .note(Missing::OldRows, Some(&label), copied)
                .is_some();
        }
        let files = source.old.iter().chain(&source.new).unique_by(|it| it.0);
        let replaced = files
            .flat_map(|it| it.1.old.values())
            .counts_by(|it| it.0 as u8);
        for operation in [Operation::Update, Operation::Delete] {
            let saved = table.old.rows.get(&operation).copied().unwrap_or(0);
            let all = replaced.get(&(operation as u8)).map_or(0, |it| *it as u64);
            if all > saved {
                table.missing_old_rows.insert(operation, all - saved);
            }
        }

        if let Some(file) = source.scanned.or(source.new.map(|it| it.0)) {
            let changes = source.new.map(|it| it.1);
            let places = changes.filter(|_| source.scanned.is_none()).map(|it| {
                let rows = it
                    .blocks
                    .iter()
                    .copied()
                    .cartesian_product(1..=self.rows_per_block);
                it.new.keys().copied().merge(rows).dedup().collect()
            });
            let selection = Selection {
                table: oid,
                file,
                places,
                condition: self.may_be_lost(),
            };
            let describe = |place, xmin| {
                let operation = match changes.and_then(|it| *it.new.get(&place)?) {
                    _ if source.is_altered => Operation::Written,
                    None => Operation::Insert,
                    Some(origin) if is_compared && !found.contains(&origin) => Operation::Conflict,
                    Some(_) => Operation::Update,
                };
                Some((operation, *by_xid.get(&xmin)?))
            };
            let output = Output {
                server: self.server,
                directory: self.directory,
                name: format!("{}.new.csv", table.number),
                content: &mut table.new,
            };
            let copied = private
                .copy(&selection, describe, output, self.deadline)
                .await;
            self.report.note(Missing::NewRows, Some(&label), copied);
        }
        let counts = [&table.new.rows, &table.old.rows, &table.missing_old_rows];
        if counts.iter().any(|it| !it.is_empty()) {
            self.report.tables.push(table);
        }
    }

    /// Names the lost prepared transactions that the leader can still commit.
    async fn name_prepared(&mut self) -> Result<(), Error> {
        let session = self
            .connect_leader(&self.server.settings().database)
            .await?;
        let sql = format!(
            "SELECT database, gid, transaction FROM pg_prepared_xacts WHERE transaction = ANY ('{{{}}}'::xid[]) AND {}",
            self.diverged.commits.prepared.iter().join(","),
            self.is_before_fork("transaction")
        );
        for [database, gid, xid] in session.texts(&sql, self.deadline).await? {
            let xid = number(&xid);
            self.report.prepared.push(Prepared { database, gid, xid });
        }
        Ok(())
    }

    async fn connect_leader(&self, database: &str) -> Result<Connection, Error> {
        let (target, settings) = (
            self.leader.clone().with("dbname", database),
            self.server.settings(),
        );
        let (options, deadline) = (self.private.options(), halfway(self.deadline));
        Connection::open_with(&target, &settings.superuser, "Primacy", options, deadline).await
    }

    /// Returns a condition that the rows of lost transactions fulfill, and few others.
    fn may_be_lost(&self) -> String {
        let (first, last) = self.diverged.commits.xids.unwrap_or_default();
        format!("age(xmin) BETWEEN age('{last}'::xid) AND age('{first}'::xid)")
    }

    /// Returns the condition that the leader has not assigned an id itself. The id of a frozen row may have any age.
    fn is_before_fork(&self, column: &str) -> String {
        match self.places.first_new_xid {
            Some(xid) => format!("age({column}) NOT BETWEEN 0 AND age('{xid}'::xid)"),
            None => "false".into(),
        }
    }
}

/// Returns the OID and the name of the table to which each file belongs. TOAST tables are read with their owners.
async fn tables_of(
    reader: &Reader,
    files: &[TableFile],
    deadline: Instant,
) -> Result<Vec<(TableFile, u32, String)>, Error> {
    let values = files.iter().enumerate();
    let mut values =
        values.map(|(index, it)| format!("({index}, {}::oid, {}::oid)", it.tablespace, it.number));
    let sql = format!(
        "SELECT i, c.oid, {NAME} FROM (VALUES {}) f (i, space, file) JOIN pg_class c ON c.oid = pg_filenode_relation(space, file) \
         WHERE relkind = 'r'",
        values.join(", ")
    );
    let rows = reader.query(&sql, deadline).await?.into_iter();
    let table = |[index, oid, name]: [String; 3]| {
        Some((*files.get(number(&index) as usize)?, number(&oid), name))
    };
    Ok(rows.filter_map(table).collect())
}

fn number(text: &str) -> u32 {
    text.parse().unwrap_or_default()
}
