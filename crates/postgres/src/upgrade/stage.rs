//! Builds a standby's new data directory from the leader's catalogs and its own table files.
//!
//! The table files fit the catalogs only if they are exactly as of the old primary's shutdown checkpoint. A standby that lacks one change has
//! files of the same sizes, passes every consistency check, and returns wrong rows. Only the control file reveals it.

use std::time::Duration;

use primacy_model::{ControlData, Lsn};
use tokio::io::{AsyncRead, AsyncWriteExt};

use super::layout::{sync_all, tablespace_part};
use super::marker::START_OVER;
use super::package::{self, Manifest, PACKAGE};
use super::undo::remove_new_directories;
use super::{UpgradeConversion, UpgradeMarker, UpgradePlan, UpgradeStep, limited};
use crate::data::directories::{create_directory, exists, remove_tree};
use crate::{Error, OperationLimit, Server};

/// Time between checks of the replay position. No member accepts writes meanwhile.
const REPLAY_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum bytes from the start of a checkpoint record to its end, including a page header.
const CHECKPOINT_RECORD_SIZE: u64 = 168;

impl Server {
    /// Stages the package that `source` yields, while the old server serves reads.
    pub async fn stage_upgrade(
        &self,
        plan: &UpgradePlan,
        converted: &UpgradeConversion,
        mut source: impl AsyncRead + Unpin + Send,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let (target, _) = self
            .with_programs(&plan.target, plan.to, until.deadline)
            .await?;
        let (mut marker, control) = self.begin_upgrade(plan, until).await?;
        match marker.step {
            UpgradeStep::Staged
                if marker
                    .converted
                    .as_ref()
                    .is_some_and(|it| it.manifest_sha256 == converted.manifest_sha256) =>
            {
                return Ok(());
            }
            UpgradeStep::Preparing | UpgradeStep::Prepared | UpgradeStep::Building
                if marker.source.is_none() => {}
            _ => return Err(marker.refuse("stage the upgrade")),
        }
        let begin = self.upgrade_files("beginning to stage", until, move |layout, _| {
            marker.save(layout, UpgradeStep::Building)?;
            remove_new_directories(layout, &marker)?;
            create_directory(&layout.new, &layout.data)?;
            let path = layout.new.join(PACKAGE);
            let file = package::create_file(&path, 0o600).map_err(Error::file("create", path))?;
            Ok((marker, layout.new.clone(), tokio::fs::File::from(file)))
        });
        let (mut marker, new, mut file) = begin.await?;
        let download = async {
            let copy = async {
                tokio::io::copy(&mut source, &mut file).await?;
                file.flush().await
            };
            copy.await
                .map_err(Error::file("download the new catalogs to", &new))
        };
        let replay = self.reach_checkpoint(&marker, converted.checkpoint, until);
        limited("staging", until, async {
            tokio::try_join!(download, replay)
        })
        .await?;

        let old_part = tablespace_part(marker.from, &control)?;
        let (own_slot, expected) = (plan.own_slot.clone(), converted.manifest_sha256.clone());
        let build = self.upgrade_files("staging", until, move |layout, cancellation| {
            let path = layout.new.join(PACKAGE);
            let bad = |problem: String| {
                Error::NotPossible(format!(
                    "the new catalogs from the leader are unusable: {problem}"
                ))
            };
            if package::digest(&path)? != expected {
                return Err(bad(
                    "the download is damaged or incomplete, because its SHA-256 differs".into(),
                ));
            }
            let mut stream = package::open(&path)?;
            let mut manifest = Manifest::read(&mut stream, &old_part, marker.to).map_err(bad)?;
            marker.claim_tablespaces(layout, &old_part, &manifest.new_part)?;
            // A slot that nothing advances would retain WAL without limit. So a standby gets only the logical slots that it had.
            let (physical, slots) = (
                manifest.physical_slots.clone(),
                layout.data.join("pg_replslot"),
            );
            manifest.omit_slots(|slot| {
                let is_kept = physical.iter().any(|it| it == slot)
                    || exists(&slots.join(slot)).unwrap_or(false);
                slot == own_slot || !is_kept
            });
            let mut created = manifest.unpack(&mut stream, layout, cancellation)?;
            remove_tree(&path)?;
            created.push(layout.parent.clone());
            sync_all(&created, cancellation)?;
            Ok(marker)
        });
        let mut marker = build.await?;

        // These programs will run the new server, so they must be able to read its control file.
        let staged = target.control_file_in(&new, until.deadline).await?.data;
        if staged.system_identifier.as_ref() != Some(&converted.new_identifier) {
            return Err(Error::NotPossible(
                "the new catalogs from the leader belong to another cluster".into(),
            ));
        }
        let control = self.control_file(until.deadline).await?;
        require_checkpoint(&marker, &control.data, converted.checkpoint)?;
        marker.converted = Some(converted.clone());
        self.upgrade_files("staging", until, move |layout, _| {
            marker.save(layout, UpgradeStep::Staged)
        })
        .await
    }

    /// Waits until the WAL up to the checkpoint is replayed and written to the table files.
    async fn reach_checkpoint(
        &self,
        marker: &UpgradeMarker,
        checkpoint: Lsn,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let sql = "SELECT pg_last_wal_replay_lsn(), pg_is_wal_replay_paused()";
        let mut last = None;
        loop {
            let control = self.control_file(until.deadline).await?.data;
            if control.checkpoint_lsn >= checkpoint {
                return require_checkpoint(marker, &control, checkpoint);
            }
            let rows = match self.query(sql, until.deadline).await {
                Ok(rows) => rows,
                // 55000 means that the server is not in recovery. After any other error, it may be starting.
                Err(Error::Refused { code, problem, .. }) if code == "55000" => {
                    return Err(Error::NotPossible(problem));
                }
                Err(_) => Vec::new(),
            };
            let column = |index: usize| rows.first().and_then(|row| row.get(index));
            match column(0).and_then(|text| text.parse::<Lsn>().ok()) {
                Some(replayed) if replayed.0 > checkpoint.0 + CHECKPOINT_RECORD_SIZE => {
                    return Err(Error::NotPossible(format!(
                        "this standby has replayed WAL up to {replayed}, beyond the primary's last checkpoint at {checkpoint}"
                    )));
                }
                Some(replayed) if replayed > checkpoint => self.checkpoint(until.deadline).await?,
                Some(replayed) if column(1) == Some("t") => {
                    return Err(Error::NotPossible(format!(
                        "replay is paused at {replayed}, before the primary's last checkpoint at {checkpoint}; \
                         run pg_wal_replay_resume(), and upgrade again"
                    )));
                }
                // The restart into the new version would end these sessions a moment later.
                Some(replayed) if last.replace(replayed) == Some(replayed) => {
                    self.end_replay_blockers("the major upgrade", until.deadline)
                        .await?;
                }
                _ => {}
            }
            tokio::time::sleep(REPLAY_INTERVAL).await;
        }
    }
}

/// Fails unless a standby's table files have all changes up to the checkpoint, and no later one.
pub(super) fn require_checkpoint(
    marker: &UpgradeMarker,
    control: &ControlData,
    checkpoint: Lsn,
) -> Result<(), Error> {
    if control.system_identifier.as_ref() == Some(&marker.old_identifier)
        && control.checkpoint_lsn == checkpoint
        && control.min_recovery_lsn.0 <= checkpoint.0 + CHECKPOINT_RECORD_SIZE
    {
        return Ok(());
    }
    Err(Error::NotPossible(format!(
        "the data of this standby does not fit the new catalogs: its last checkpoint is at {}, its changes reach {}, \
         and the primary stopped at {checkpoint}. {START_OVER}",
        control.checkpoint_lsn, control.min_recovery_lsn
    )))
}
