//! Provides the WAL that a copied logical slot needs.
//!
//! A new standby has only the WAL since its base backup, and a slow consumer needs older segments. The primary's slot retains them. They are
//! downloaded beside `pg_wal`'s files, and moved there together with the slot: without it, the next restartpoint would remove them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use primacy_model::Lsn;
use tokio::time::Instant;

use crate::config::files;
use crate::sql::conninfo::Conninfo;
use crate::wal::segment_name;
use crate::{Error, Server};

/// Maximum size of a download. The standby cannot take part in a failover meanwhile.
const DOWNLOAD_MAX: u64 = 256 << 20;
/// Maximum time for a download. The largest one needs 10 MB/s.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(25);
/// Maximum time for one request. It limits how long the loss of the primary goes unnoticed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes per request. Each segment size is a multiple of it.
const CHUNK_SIZE: u64 = 1 << 20;
/// The directory for downloads. It is in `pg_wal`, which may be a file system of its own.
const DOWNLOADS: &str = "pg_wal/primacy_download";

/// The segments that a server lacks between a position and the end of its WAL.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MissingWal {
    /// File names without the timeline. The list ends as soon as it is too long for a download.
    segments: Vec<String>,
    segment_size: u64,
}

impl MissingWal {
    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    pub fn can_be_downloaded(&self) -> bool {
        self.segments.len() as u64 * self.segment_size <= DOWNLOAD_MAX
    }
}

impl Server {
    /// Returns what this server lacks of the WAL from `lsn` on.
    pub async fn missing_wal(&self, lsn: Lsn, deadline: Instant) -> Result<MissingWal, Error> {
        let sql = "SELECT CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_replay_lsn() \
                   ELSE pg_catalog.pg_current_wal_lsn() END, setting FROM pg_catalog.pg_settings WHERE name = 'wal_segment_size'";
        let rows = self.query(sql, deadline).await?;
        let (end, segment_size): (Lsn, u64) = rows
            .first()
            .and_then(|row| Some((row.get(0)?.parse().ok()?, row.get(1)?.parse().ok()?)))
            .ok_or_else(|| {
                Error::NotPossible("PostgreSQL did not report its WAL position".into())
            })?;
        self.in_data_dir("listing the WAL", deadline, move |data_dir| {
            let wal = data_dir.join("pg_wal");
            let present: BTreeSet<String> = fs::read_dir(&wal)
                .and_then(Iterator::collect::<io::Result<Vec<_>>>)
                .map_err(Error::file("read", &wal))?
                .iter()
                .filter_map(|entry| Some(entry.file_name().to_str()?.get(8..)?.to_owned()))
                .collect();
            let segments = (lsn.0 / segment_size..end.0 / segment_size)
                .map(|number| segment_name(Lsn(number * segment_size), segment_size))
                .filter(|segment| !present.contains(segment))
                .take((DOWNLOAD_MAX / segment_size) as usize + 1)
                .collect();
            Ok(MissingWal {
                segments,
                segment_size,
            })
        })
        .await
    }

    /// Returns the logical slots whose WAL is incomplete here. Their consumers get an error, and they can never advance.
    pub async fn slots_without_wal(&self, deadline: Instant) -> Result<Vec<String>, Error> {
        let sql = "SELECT slot_name, restart_lsn FROM pg_catalog.pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary";
        let mut found = Vec::new();
        for row in self.query(sql, deadline).await? {
            let lsn = row.get(1).and_then(|text| text.parse().ok());
            if let Some((name, lsn)) = row.get(0).zip(lsn)
                && !self.missing_wal(lsn, deadline).await?.is_empty()
            {
                found.push(name.to_owned());
            }
        }
        Ok(found)
    }

    /// Downloads segments from a primary as the rewind user. [`Server::write_slot_files`] puts them in place.
    pub async fn download_wal(&self, primary: &Conninfo, wal: &MissingWal) -> Result<(), Error> {
        let end = Instant::now() + DOWNLOAD_TIMEOUT;
        let soon = || end.min(Instant::now() + REQUEST_TIMEOUT);
        let (_, connection) = self.find_primary(primary, soon()).await?;
        let list = "SELECT name FROM pg_catalog.pg_ls_dir('pg_wal', true, false) name WHERE name ~ '^[0-9A-F]{24}$'";
        let rows = connection.query(list, soon()).await?;
        let removed = |segment: &str| {
            Error::NotPossible(format!(
                "{} has removed the WAL segment {segment}",
                primary.address()
            ))
        };
        let mut names = Vec::new();
        for segment in &wal.segments {
            // A segment in which the timeline changes exists once for each timeline.
            let all = rows.iter().filter_map(|row| row.get(0));
            let files: Vec<&str> = all.filter(|name| name.ends_with(segment)).collect();
            if files.is_empty() {
                return Err(removed(segment));
            }
            names.extend(files);
        }
        self.in_data_dir("preparing a download", soon(), |data_dir| {
            let directory = data_dir.join(DOWNLOADS);
            let _ = fs::remove_dir_all(&directory);
            fs::create_dir(&directory).map_err(Error::file("create", &directory))
        })
        .await?;
        let download = async {
            for name in names {
                let mut content = Vec::new();
                for offset in (0..wal.segment_size).step_by(CHUNK_SIZE as usize) {
                    let sql = format!(
                        "SELECT pg_catalog.pg_read_binary_file('pg_wal/{name}', {offset}, {CHUNK_SIZE}, false)"
                    );
                    content.extend(connection.bytes(&sql, soon()).await?);
                }
                if content.len() as u64 != wal.segment_size {
                    return Err(removed(name));
                }
                let name = name.to_owned();
                self.in_data_dir("writing downloaded WAL", end, move |data_dir| {
                    let path = data_dir.join(DOWNLOADS).join(name);
                    write(&path, &content, files::data_file_mode(data_dir))
                        .map_err(Error::file("write", &path))
                })
                .await?;
            }
            Ok(())
        };
        let downloaded = download.await;
        if downloaded.is_err() {
            let deadline = Instant::now() + REQUEST_TIMEOUT;
            self.in_data_dir("removing downloaded WAL", deadline, |data_dir| {
                let directory = data_dir.join(DOWNLOADS);
                fs::remove_dir_all(&directory).map_err(Error::file("remove", &directory))
            })
            .await?;
        }
        downloaded
    }
}

/// Writes a file that has its name only when it is complete.
fn write(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let partial = path.with_extension("partial");
    let mut options = File::options();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&partial)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(partial, path)
}

/// Moves the downloaded segments into the `pg_wal` of a stopped server.
pub(super) fn install(data_dir: &Path, mode: u32) -> io::Result<()> {
    let (downloads, wal) = (data_dir.join(DOWNLOADS), data_dir.join("pg_wal"));
    if !downloads.exists() {
        return Ok(());
    }
    for entry in fs::read_dir(&downloads)? {
        let entry = entry?;
        let place = wal.join(entry.file_name());
        if place.extension().is_none() && !place.exists() {
            // Without this status, the segment would be archived a second time after a promotion.
            let status = wal.join("archive_status").join(entry.file_name());
            let mut options = File::options();
            options
                .append(true)
                .create(true)
                .mode(mode)
                .open(status.with_extension("done"))?;
            fs::rename(entry.path(), place)?;
        }
    }
    fs::remove_dir_all(downloads)?;
    File::open(wal.join("archive_status"))?.sync_all()?;
    File::open(wal)?.sync_all()
}
