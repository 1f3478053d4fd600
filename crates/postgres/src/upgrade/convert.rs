//! Builds the leader's new data directory with pg_upgrade, and offers its new files to the standbys.

use std::path::Path;

use primacy_model::ControlState;
use tokio::sync::watch;
use tokio::time::Instant;

use super::layout::{Layout, joined, sync_all, tablespace_part};
use super::package::{Manifest, PACKAGE};
use super::prepare::{MIGRATES_LOGICAL_REPLICATION, Source};
use super::scratch::{Cluster, Sandbox, current_configuration, future_configuration};
use super::{UpgradeConversion, UpgradeMarker, UpgradePlan, UpgradeStep, carry, reports};
use crate::config::files;
use crate::data::directories::{entries, exists, name, remove_tree, sync, sync_parent};
use crate::data::read_only;
use crate::sql::connection::{Connection, literal};
use crate::{Error, OperationLimit, Server};

/// The first major version with logical slots that PostgreSQL itself copies to the standbys.
const FAILOVER_SLOTS: u32 = 17;
/// Maximum receivers of WAL that the record names. The check names all.
const RECEIVERS_MAX: usize = 20;

impl Server {
    /// Converts the data of the cleanly stopped primary. An interrupted conversion can only be undone.
    pub async fn convert_upgrade(
        &self,
        plan: &UpgradePlan,
        progress: &watch::Sender<String>,
        until: &OperationLimit,
    ) -> Result<UpgradeConversion, Error> {
        let id = plan.id.clone();
        let read = self.upgrade_files(
            "reading the marker of the upgrade",
            until,
            move |layout, _| Ok((layout.clone(), UpgradeMarker::require(layout, &id)?)),
        );
        let (layout, mut marker) = read.await?;
        let source = match (marker.step, &marker.source, &marker.converted) {
            (UpgradeStep::Staged, Some(_), Some(converted)) => return Ok(converted.clone()),
            (UpgradeStep::Prepared, Some(source), _) => source.clone(),
            _ => return Err(marker.refuse("run pg_upgrade")),
        };
        let (target, _) = self
            .with_programs(&plan.target, plan.to, until.deadline)
            .await?;
        // pg_upgrade starts the old server, which writes later checkpoints that no standby receives.
        let control = self.control_file(until.deadline).await?;
        if control.data.state != ControlState::ShutDown
            || control.data.system_identifier.as_ref() != Some(&marker.old_identifier)
            || self.process(until.deadline).await?.is_alive()
        {
            return Err(Error::NotPossible(
                "cannot run pg_upgrade: the primary was not shut down cleanly".into(),
            ));
        }
        let empty = target.control_file_in(&layout.new, until.deadline).await?;
        let old_part = tablespace_part(marker.from, &control)?;
        let new_part = tablespace_part(marker.to, &empty)?;
        let (archives, parts) = (source.archives, (old_part.clone(), new_part.clone()));
        let claim = self.upgrade_files("beginning the conversion", until, move |layout, _| {
            if archives {
                require_archived(&layout.data)?;
            }
            marker.claim_tablespaces(layout, &parts.0, &parts.1)?;
            if read_only::is_left(&layout.data) {
                files::remove(&layout.data.join("standby.signal"))?;
            }
            Ok(marker)
        });
        let mut marker = claim.await?;

        let sandbox = Sandbox::new(&layout.new, &source.install_user)?;
        let old = Cluster {
            programs: self.clone(),
            major: marker.from,
            directory: layout.data.clone(),
            configuration: current_configuration(&self.settings()),
            is_original: true,
        };
        let new = Cluster {
            programs: target,
            major: marker.to,
            directory: layout.new.clone(),
            configuration: future_configuration(&plan.target),
            is_original: false,
        };
        progress.send_replace("pg_upgrade converts the catalogs".into());
        let began = Instant::now();
        let carried = match source.needs_carrying {
            true => carry::read(&sandbox, &old, until).await?,
            false => Vec::new(),
        };
        let warnings = sandbox.pg_upgrade(&old, &new, until).await?;
        tracing::info!("pg_upgrade took {:.1} s", began.elapsed().as_secs_f64());

        progress.send_replace("creating the replication slots".into());
        // In binary upgrade mode, nothing writes to the files that the old cluster shares. This start also records the settings that
        // standbys compare in the control file.
        let server = sandbox.start(&new, &["-b"], until).await?;
        let connection = sandbox.connect("template1", until).await?;
        let private_slots =
            create_slots(&sandbox, &connection, plan, &source, marker.from, until).await?;
        let collations = source
            .dependents
            .collations(&connection, until.deadline)
            .await?;
        for statement in &carried {
            connection.query(statement, until.deadline).await?;
        }
        drop(connection);
        server.stop().await?;
        let receivers = source.dependents.receivers.into_iter().take(RECEIVERS_MAX);
        let consequences = warnings
            .consequence()
            .into_iter()
            .chain(collations)
            .chain(receivers);
        let work = consequences
            .map(|it| format!("{}: {}", it.text, it.remedy))
            .collect();
        let converted = new
            .programs
            .control_file_in(&layout.new, until.deadline)
            .await?
            .data;
        let is_clean = converted.state == ControlState::ShutDown;
        let new_identifier = converted
            .system_identifier
            .filter(|_| is_clean)
            .ok_or_else(|| Error::NotPossible("the new server was not shut down cleanly".into()))?;

        progress.send_replace("packing the new catalogs".into());
        let (physical_slots, own_slot) = (plan.physical_slots.clone(), plan.own_slot.clone());
        self.upgrade_files(
            "packing the new catalogs",
            until,
            move |layout, cancellation| {
                // It has the arguments of the scratch server.
                files::remove(&layout.new.join("postmaster.opts"))?;
                remove_tree(&layout.new.join(reports::DIRECTORY))?;
                let mut manifest = Manifest::scan(layout, old_part, new_part, physical_slots)?;
                let mut created = manifest.created(&layout.new);
                created.extend([layout.parent.clone(), layout.data.join("global")]);
                manifest.omit_slots(|slot| private_slots.iter().any(|private| private == slot));
                let (digest, flushed) = std::thread::scope(|scope| {
                    let flush = scope.spawn(|| sync_all(&created, cancellation));
                    (manifest.pack(&layout.new, cancellation), joined(flush))
                });
                flushed?;
                // The standbys keep a slot for this member. Here nothing would advance it.
                let slots = entries(&layout.new.join("pg_replslot"))?;
                slots
                    .iter()
                    .filter(|slot| name(slot) == own_slot)
                    .try_for_each(|slot| remove_tree(slot))?;
                marker
                    .new_tablespaces
                    .iter()
                    .try_for_each(|part| sync_parent(part))?;
                sync(&layout.new)?;
                let converted = UpgradeConversion {
                    checkpoint: control.data.checkpoint_lsn,
                    new_identifier,
                    manifest_sha256: digest?,
                    old_timeline: control.data.checkpoint_timeline,
                    work,
                };
                marker.converted = Some(converted.clone());
                marker.save(layout, UpgradeStep::Staged)?;
                Ok(converted)
            },
        )
        .await
    }

    /// Opens the file that the standbys download, and returns its length. It contains the password hashes of all roles.
    pub async fn open_upgrade_files(
        &self,
        id: &str,
        deadline: Instant,
    ) -> Result<(tokio::fs::File, u64), Error> {
        let id = id.to_owned();
        self.in_data_dir("opening the new catalogs", deadline, move |data_dir| {
            let layout = Layout::of(data_dir)?;
            let marker = UpgradeMarker::require(&layout, &id)?;
            if marker.step != UpgradeStep::Staged {
                return Err(marker.refuse("send the new catalogs"));
            }
            let path = layout.new.join(PACKAGE);
            let file = std::fs::File::open(&path).map_err(Error::file("read", &path))?;
            let length = file.metadata().map_err(Error::file("read", &path))?.len();
            Ok((file.into(), length))
        })
        .await
    }
}

/// Fails if the shutdown gave up on the archive. The new version would never archive the old WAL.
fn require_archived(data_dir: &Path) -> Result<(), Error> {
    let wal = data_dir.join("pg_wal");
    for status in entries(&wal.join("archive_status"))? {
        if let Some(file) = name(&status).strip_suffix(".ready")
            && exists(&wal.join(file))?
        {
            return Err(Error::NotPossible(format!(
                "the WAL file {file} was not archived before the shutdown; repair the archive, and upgrade again"
            )));
        }
    }
    Ok(())
}

/// Creates the slots before the first write, so that they retain all new WAL. Returns the slots that standbys must not get:
/// PostgreSQL does not synchronize a slot whose name is taken.
async fn create_slots(
    sandbox: &Sandbox,
    connection: &Connection,
    plan: &UpgradePlan,
    source: &Source,
    from: u32,
    until: &OperationLimit,
) -> Result<Vec<String>, Error> {
    for slot in &plan.physical_slots {
        let sql = format!(
            "SELECT pg_create_physical_replication_slot({0}, true) \
             WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = {0})",
            literal(slot)
        );
        connection.query(&sql, until.deadline).await?;
    }
    let lost = source
        .logical_slots
        .iter()
        .filter(|_| from < MIGRATES_LOGICAL_REPLICATION);
    for slot in lost.filter(|slot| plan.recreate_slots.contains(&slot.slot_name)) {
        let sql = format!(
            "SELECT pg_create_logical_replication_slot({}, {}, false, {})",
            literal(&slot.slot_name),
            literal(&slot.plugin),
            slot.two_phase
        );
        let connection = sandbox.connect(&slot.database, until).await?;
        connection.query(&sql, until.deadline).await?;
    }
    let mut private = Vec::new();
    if plan.to >= FAILOVER_SLOTS {
        let sql = "SELECT slot_name FROM pg_replication_slots WHERE failover";
        let rows = connection.query(sql, until.deadline).await?;
        private.extend(rows.iter().filter_map(|row| row.get(0)).map(str::to_owned));
    }
    Ok(private)
}
