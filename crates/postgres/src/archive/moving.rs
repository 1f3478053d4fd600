//! Moves waiting WAL files out of `pg_wal` if their copies do not fit, as after an outage of the archive that has filled the disk.
//!
//! A hard link would not do, because PostgreSQL recycles files, and pg_rewind overwrites them. Recovery needs the WAL since the last
//! checkpoint, and a rewind that since the last checkpoint before the fork. Those files stay. They are not the only copy, because the
//! promoted standby needed them as well.

use std::fs::File;
use std::io;
use std::path::Path;

use primacy_model::Lsn;
use tokio::time::Instant;

use super::keep::{KEEPING, copy_history, directories, free, prepare, sync};
use super::status::{status, waiting};
use super::timelines::{ClusterHistory, history_before, segment_start};
use crate::wal::history::end_of;
use crate::{Error, Server};

impl Server {
    /// Moves the waiting files of a former primary that has too little room to follow the leader, whose history this is.
    pub(super) async fn relieve_disk(
        &self,
        leader: &ClusterHistory,
        deadline: Instant,
    ) -> Result<(), Error> {
        let _keeping = KEEPING.lock().await;
        let control = self.control_file(deadline).await?.data;
        let fork = (control.checkpoint_timeline).and_then(|it| end_of(&leader.lines, it));
        let Some(fork) = fork.filter(|_| !self.memory(|memory| memory.rewinding)) else {
            return Ok(());
        };
        let (size, leader) = (self.segment_size(deadline).await?, leader.clone());
        let list = move |data_dir: &Path| {
            let wal = data_dir.join("pg_wal");
            let mut files = waiting(&wal)?;
            let is_short = free(&wal).is_ok_and(|it| it / 2 < files.len() as u64 * size);
            files.retain(|it| {
                is_short
                    && leader.includes(it, history_before(&wal, it).as_deref(), size) == Some(true)
            });
            Ok(files)
        };
        let files = self
            .in_data_dir("reading archive_status", deadline, list)
            .await?;
        if files.is_empty()
            || self.value_after_start("archive_mode", deadline).await? != "on"
            || (self.value_after_start("archive_library", deadline).await)
                .is_ok_and(|it| !it.is_empty())
        {
            return Ok(());
        }
        self.move_unneeded(files, control.checkpoint_lsn < fork, deadline)
            .await
            .map(drop)
    }

    /// Moves those of `files` that the server does not need, and returns the others. The caller holds [`KEEPING`].
    pub(super) async fn move_unneeded(
        &self,
        mut files: Vec<String>,
        is_checkpoint_before_fork: bool,
        deadline: Instant,
    ) -> Result<Vec<String>, Error> {
        let control = self.control_file(deadline).await?;
        let Some((redo, size)) = control.redo_and_segment_size() else {
            return Ok(files);
        };
        let (system, timeline) = (
            control.data.system_identifier,
            control.data.checkpoint_timeline,
        );
        // The WAL that a later leader has taken over includes the last checkpoint before the fork.
        let inherited = self.memory(|memory| memory.archived_by_leader.clone());
        let inherited =
            inherited.filter(|it| !is_checkpoint_before_fork && Some(it.timeline) > timeline);
        let needed = inherited.map_or(redo, |it| it.since.min(redo));
        self.in_data_dir("moving WAL that waits for the archive", deadline, move |data_dir| {
            let wal = data_dir.join("pg_wal");
            let is_unneeded = |file: &String| segment_start(file, size).is_some_and(|start| Lsn(start + size) <= needed);
            for kept in directories(data_dir, system.as_ref()) {
                if !files.iter().any(is_unneeded) || prepare(&kept).is_err() {
                    continue;
                }
                let moved = files.extract_if(.., |it| is_unneeded(it) && move_file(&wal, &kept, it).is_ok()).count();
                if moved > 0 {
                    tracing::info!("{moved} WAL files wait for the archive: the agent archives them from {}", kept.display());
                }
            }
            Ok(files)
        })
        .await
    }
}

/// Fails if the directories are on different file systems.
fn move_file(wal: &Path, kept: &Path, file: &str) -> io::Result<()> {
    // The disk may not have room even for this. The history only helps to recognize a timeline number that was used twice.
    let _ = copy_history(wal, kept, file);
    // The mark comes first, because a kept file without one would be deleted.
    let mark = status(kept, file, "ready");
    File::create(&mark)?;
    sync(&kept.join("archive_status"))?;
    if let Err(error) = std::fs::rename(wal.join(file), kept.join(file))
        && !kept.join(file).exists()
    {
        std::fs::remove_file(mark)?;
        return Err(error);
    }
    sync(kept)?;
    std::fs::remove_file(status(wal, file, "ready"))
}
