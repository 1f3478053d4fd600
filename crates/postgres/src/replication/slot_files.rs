//! Copies logical slots from a primary to a standby as files. PostgreSQL cannot synchronize them itself before version 17.
//!
//! PostgreSQL refuses to start if it finds more slots than `max_replication_slots`, or a logical slot while `wal_level` is too low. Both
//! conditions are checked before anything is written.

mod foreign;
mod wal;

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use itertools::Itertools;
use primacy_model::Lsn;
use tokio::time::Instant;

use crate::config::files;
use crate::sql::connection::literal;
use crate::sql::conninfo::Conninfo;
use crate::{Error, Server};

/// A slot's state is a few hundred bytes.
const STATE_MAX: usize = 1_000_000;

/// A logical slot with the content of its state file on the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotFile {
    pub name: String,
    /// Database that it decodes.
    pub database: String,
    /// Output plugin.
    pub plugin: String,
    /// The oldest WAL that it needs.
    pub restart_lsn: Lsn,
    /// PostgreSQL 17 and later can synchronize the slot.
    pub failover: bool,
    state: Vec<u8>,
}

/// What a slot on the primary retains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotXmin {
    pub name: String,
    pub logical: bool,
    pub catalog_xmin: Option<u64>,
    pub restart_lsn: Option<Lsn>,
    /// PostgreSQL 17 and later can synchronize the slot.
    pub failover: bool,
}

impl Server {
    /// Reads logical slots from a primary as the rewind user. Omits missing slots.
    pub async fn read_slot_files(
        &self,
        primary: &Conninfo,
        names: &[String],
        deadline: Instant,
    ) -> Result<Vec<SlotFile>, Error> {
        let (_, connection) = self.find_primary(primary, deadline).await?;
        let sql = format!(
            "SELECT slot_name, database, plugin, restart_lsn, pg_catalog.encode(pg_catalog.pg_read_binary_file(\
             'pg_replslot/' || slot_name || '/state', 0, {STATE_MAX}, true), 'hex'), \
             pg_catalog.to_jsonb(s) ->> 'failover' FROM pg_catalog.pg_replication_slots s \
             WHERE slot_type = 'logical' AND NOT temporary AND NOT pg_catalog.pg_is_in_recovery() \
             AND slot_name IN ({})",
            list(names)
        );
        let rows = connection.query(&sql, deadline).await?;
        Ok(rows
            .iter()
            .filter_map(|row| {
                Some(SlotFile {
                    name: row.get(0)?.to_owned(),
                    database: row.get(1)?.to_owned(),
                    plugin: row.get(2)?.to_owned(),
                    restart_lsn: row.get(3)?.parse().ok()?,
                    failover: row.get(5) == Some("true"),
                    state: from_hex(row.get(4)?).filter(|state| !state.is_empty())?,
                })
            })
            .collect())
    }

    /// Reads these slots and all failover slots on a primary as the rewind user. Omits missing slots.
    pub async fn slot_xmins(
        &self,
        primary: &Conninfo,
        names: &[String],
        deadline: Instant,
    ) -> Result<Vec<SlotXmin>, Error> {
        let (_, connection) = self.find_primary(primary, deadline).await?;
        let sql = format!(
            "SELECT slot_name, slot_type, catalog_xmin, restart_lsn, is_failover FROM pg_catalog.pg_replication_slots s, \
             LATERAL (SELECT pg_catalog.to_jsonb(s) ->> 'failover' = 'true') f (is_failover) \
             WHERE NOT pg_catalog.pg_is_in_recovery() AND (is_failover OR slot_name IN ({}))",
            list(names)
        );
        let rows = connection.query(&sql, deadline).await?;
        let xmin = |row: &tokio_postgres::SimpleQueryRow| {
            Some(SlotXmin {
                name: row.get(0)?.to_owned(),
                logical: row.get(1)? == "logical",
                catalog_xmin: row.get(2).and_then(|text| text.parse().ok()),
                restart_lsn: row.get(3).and_then(|text| text.parse().ok()),
                failover: row.get(4) == Some("t"),
            })
        };
        let slots: Vec<SlotXmin> = rows.iter().filter_map(xmin).collect();
        let failover = slots.iter().filter(|slot| slot.failover);
        let failover = failover.map(|slot| slot.name.clone()).collect();
        self.memory(|memory| memory.primary_failover_slots = failover);
        Ok(slots)
    }

    /// Returns the failover slots that [`Server::slot_xmins`] has last seen.
    pub fn primary_failover_slots(&self) -> Vec<String> {
        self.memory(|memory| memory.primary_failover_slots.clone())
    }

    /// Returns whether this standby has the settings with which PostgreSQL synchronizes failover slots.
    pub async fn synchronizes_slots(&self, deadline: Instant) -> Result<bool, Error> {
        let sql = "SELECT WHERE pg_catalog.current_setting('sync_replication_slots', true) = 'on' \
                   AND pg_catalog.current_setting('hot_standby_feedback') = 'on' AND pg_catalog.current_setting('primary_slot_name') <> ''";
        Ok(!self.query(sql, deadline).await?.is_empty())
    }

    /// Fails with the reason if the server would not start with these slots.
    pub async fn has_room_for_slots(
        &self,
        slots: &[SlotFile],
        deadline: Instant,
    ) -> Result<(), Error> {
        let settings = self.settings();
        let given = |name: &str| {
            let mut arguments = settings.command_line.iter();
            arguments
                .find(|(argument, _)| argument == name)
                .map(|(_, value)| value.clone())
        };
        let wal_level = given("wal_level").unwrap_or_default();
        // From version 19 on, the first logical slot raises the level.
        if wal_level != "logical" && self.data_version(deadline).await? < Some(19) {
            return Err(Error::NotPossible(format!(
                "logical slots cannot be copied: wal_level is {wal_level}; set it to logical in the dynamic configuration"
            )));
        }
        let allowed: usize = given("max_replication_slots")
            .and_then(|text| text.parse().ok())
            .unwrap_or_default();
        let directory = settings.data_dir.join("pg_replslot");
        let names: Vec<String> = slots.iter().map(|slot| slot.name.clone()).collect();
        let others = self
            .disk("counting replication slots", deadline, move || {
                count_others(&directory, &names).map_err(Error::file("read", &directory))
            })
            .await?;
        if others + slots.len() > allowed {
            return Err(Error::NotPossible(format!(
                "logical slots cannot be copied: there are {others} others, and max_replication_slots is {allowed}; \
                 raise it in the dynamic configuration"
            )));
        }
        Ok(())
    }

    /// Writes slots and their downloaded WAL durably into the data directory of a stopped server, replacing slots of the same name.
    pub async fn write_slot_files(
        &self,
        slots: Vec<SlotFile>,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.in_data_dir("writing replication slots", deadline, move |data_dir| {
            let directory = data_dir.join("pg_replslot");
            let mode = files::data_file_mode(data_dir);
            wal::install(data_dir, mode).map_err(Error::file("write", data_dir.join("pg_wal")))?;
            for slot in &slots {
                write_slot(&directory, slot, mode)
                    .map_err(Error::file("write", directory.join(&slot.name)))?;
            }
            File::open(&directory)
                .and_then(|directory| directory.sync_all())
                .map_err(Error::file("write", &directory))
        })
        .await
    }
}

fn list(names: &[String]) -> String {
    names.iter().map(|name| literal(name)).join(", ")
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digits = text.as_bytes().chunks(2);
    digits
        .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok())
        .collect()
}

fn count_others(directory: &Path, names: &[String]) -> io::Result<usize> {
    let mut count = 0;
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        // PostgreSQL removes these when it starts.
        let leftover = name.ends_with(".tmp");
        count += usize::from(!leftover && !names.contains(&name));
    }
    Ok(count)
}

/// Writes the slot under a temporary name, which PostgreSQL cleans up after a crash, and then renames it.
fn write_slot(directory: &Path, slot: &SlotFile, mode: u32) -> io::Result<()> {
    let place = directory.join(&slot.name);
    let aside = directory.join(format!("{}.tmp", slot.name));
    for old in [&aside, &place] {
        match fs::remove_dir_all(old) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    let directory_mode = if mode == 0o640 { 0o750 } else { 0o700 };
    DirBuilder::new().mode(directory_mode).create(&aside)?;
    let mut state = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(aside.join("state"))?;
    state.write_all(&slot.state)?;
    state.sync_all()?;
    File::open(&aside)?.sync_all()?;
    fs::rename(&aside, &place)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::segment_name;

    #[test]
    fn hexadecimal() {
        assert_eq!(from_hex("a01c1f05"), Some(vec![0xa0, 0x1c, 0x1f, 0x05]));
        assert_eq!(from_hex(""), Some(vec![]));
        assert_eq!(from_hex("0"), Some(vec![0]));
        assert_eq!(from_hex("xy"), None);
    }

    #[test]
    fn segments_by_name() {
        for (lsn, size, name) in [
            (0x0000_0000_0500_0000, 16 << 20, "0000000000000005"),
            (0x0000_0001_ff00_0028, 16 << 20, "00000001000000FF"),
            (0x0000_0001_ff00_0028, 1 << 30, "0000000100000003"),
        ] {
            assert_eq!(segment_name(Lsn(lsn), size), name);
        }
    }

    #[test]
    fn a_slot_is_replaced_as_a_whole() {
        let directory = tempfile::tempdir().unwrap();
        let slot = |state: &[u8]| SlotFile {
            name: "logical".into(),
            database: "postgres".into(),
            plugin: "pgoutput".into(),
            restart_lsn: Lsn(1),
            failover: false,
            state: state.into(),
        };
        fs::create_dir(directory.path().join("logical.tmp")).unwrap();
        fs::create_dir(directory.path().join("other")).unwrap();
        for state in [b"one", b"two"] {
            write_slot(directory.path(), &slot(state), 0o600).unwrap();
            let written = fs::read(directory.path().join("logical/state")).unwrap();
            assert_eq!(written, state);
        }
        assert!(!directory.path().join("logical.tmp").exists());
        let count = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            count_others(directory.path(), &names).unwrap()
        };
        assert_eq!((count(&[]), count(&["logical"])), (2, 1));
    }
}
