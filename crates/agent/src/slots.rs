//! Slow operations on logical replication slots, which run outside the HA loop.

use std::time::Duration;

use primacy_ha::{Event, LogicalSlot, LogicalSlotChange, PrimarySlots, Source};
use primacy_model::chain;
use primacy_postgres::{Error, Server, SlotError, SlotFile};
use tokio::time::Instant;

use crate::upstream::conninfo;

/// Maximum time for one slot operation. Creation waits for open transactions, and advancing reads all WAL in between. Closing the session
/// ends an operation earlier; this limit only keeps operations from piling up.
const SLOT_OPERATION_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Creates, changes, and advances the logical slots of a database, in order. Continues after an error.
pub(crate) async fn change(
    server: &Server,
    database: String,
    changes: Vec<LogicalSlotChange>,
    connect_by: Instant,
) -> Event {
    let mut failed = None;
    let mut stuck = Vec::new();
    match server.logical_slot_session(&database, connect_by).await {
        Err(error) => failed = Some(chain(&error)),
        Ok(session) => {
            for change in changes {
                let deadline = Instant::now() + SLOT_OPERATION_TIMEOUT;
                let result = match &change {
                    LogicalSlotChange::Create {
                        name,
                        plugin,
                        failover,
                    } => match session.create(name, plugin, *failover, deadline).await {
                        Ok(true) => {
                            tracing::info!("created logical replication slot {name}");
                            Ok(())
                        }
                        Ok(false) => Err(exists(name)),
                        Err(error) => Err(error),
                    },
                    LogicalSlotChange::SetFailover { name, failover } => {
                        let changed = server.set_failover_option(name, *failover, deadline).await;
                        changed.inspect(|()| {
                            tracing::info!("set the option failover of logical replication slot {name} to {failover}");
                        })
                    }
                    LogicalSlotChange::Advance { name, to } => {
                        let moved = session.advance(name, *to, deadline).await;
                        if let Err(SlotError::WithoutWal { .. }) = moved {
                            stuck.push(name.clone());
                        }
                        moved
                    }
                };
                if let Err(error) = result {
                    failed.get_or_insert(chain(&error));
                }
            }
        }
    }
    Event::LogicalSlotsChanged {
        database,
        failed,
        stuck,
    }
}

/// Returns the error for an unexpected name conflict. The other slot must be temporary, because the slot list omits only those.
pub(crate) fn exists(name: &str) -> SlotError {
    SlotError::Other(Error::NotPossible(format!(
        "a temporary replication slot of the name {name} exists; its session must end"
    )))
}

/// Compares this standby's logical slots with the primary's.
pub(crate) async fn compare(
    server: &Server,
    source: &Source,
    physical: String,
    logical: Vec<String>,
    deadline: Instant,
) -> Event {
    let compared = async {
        let mut slots = PrimarySlots::default();
        let findings = &mut slots.findings;
        let without_wal = server.slots_without_wal(deadline).await?;
        findings.without_wal.extend(without_wal.iter().cloned());
        findings.synchronizes = server.synchronizes_slots(deadline).await?;
        let names = [vec![physical.clone()], logical, without_wal].concat();
        let primary = conninfo(&source.connection);
        for slot in server.slot_xmins(&primary, &names, deadline).await? {
            if slot.failover {
                findings.failover.insert(slot.name.clone());
            }
            if findings.without_wal.contains(&slot.name)
                && let Some(lsn) = slot.restart_lsn
                && !server.missing_wal(lsn, deadline).await?.can_be_downloaded()
            {
                findings.far_behind.insert(slot.name.clone());
            }
            if slot.logical {
                slots.logical.insert(slot.name, slot.catalog_xmin);
            } else if slot.name == physical {
                slots.physical = slot.catalog_xmin;
            }
        }
        Ok::<_, Error>(slots)
    };
    Event::LogicalSlotsCompared(compared.await.map_err(|error| chain(&error)))
}

/// Fetches slot files from the primary, and the WAL that they need. Skips slots with another database or plugin. A slot whose WAL cannot be
/// fetched is still copied for the first time: from then on it retains WAL here, so a later copy needs less.
pub(crate) async fn fetch(
    server: &Server,
    source: &Source,
    slots: &[LogicalSlot],
    deadline: Instant,
) -> Result<Vec<SlotFile>, Error> {
    let names: Vec<String> = slots.iter().map(|slot| slot.name.clone()).collect();
    let primary = conninfo(&source.connection);
    let mut files = server.read_slot_files(&primary, &names, deadline).await?;
    let wanted = |file: &SlotFile| {
        slots.iter().find(|slot| {
            slot.name == file.name && slot.database == file.database && slot.plugin == file.plugin
        })
    };
    files.retain(|file| {
        wanted(file).is_some_and(|slot| !(file.failover && slot.skips_failover_slot))
    });
    server.has_room_for_slots(&files, deadline).await?;
    files.sort_by_key(|file| file.restart_lsn);
    let mut gaps = Vec::new();
    for file in &files {
        gaps.push(server.missing_wal(file.restart_lsn, deadline).await?);
    }
    // The WAL of one slot includes that of all later ones.
    let largest = gaps.iter().find(|gap| gap.can_be_downloaded());
    let mut is_downloaded = false;
    if let Some(gap) = largest.filter(|gap| !gap.is_empty()) {
        match server.download_wal(&primary, gap).await {
            Ok(()) => is_downloaded = true,
            Err(error) => tracing::warn!("cannot copy the WAL of logical slots: {}", chain(&error)),
        }
    }
    let files: Vec<SlotFile> = files
        .into_iter()
        .zip(gaps)
        .filter(|(file, gap)| {
            let has_wal = gap.is_empty() || is_downloaded && gap.can_be_downloaded();
            has_wal || wanted(file).is_some_and(|slot| !slot.stuck)
        })
        .map(|(file, _)| file)
        .collect();
    if files.is_empty() {
        return Err(Error::NotPossible(format!(
            "none of these logical slots can be copied: {}; the {source} does not have them, or they need older WAL than \
             there is here until their consumers have read it",
            names.join(", ")
        )));
    }
    Ok(files)
}
