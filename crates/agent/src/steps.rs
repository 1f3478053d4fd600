//! Performs the short steps that need the local server or host.

use std::time::Duration;

use primacy_config::local::Watchdog;
use primacy_dcs::{ClusterStore, Outcome};
use primacy_ha::{LocalStep, SlotChange, StepOutcome, Upstream, merge_history};
use primacy_model::{MemberName, Timeline, chain};
use primacy_postgres::{FollowChange, Server, StopMode, StopRequest};
use tokio::time::Instant;

use crate::slots;
use crate::upstream::{RecoveryContext, recovery_target};
use crate::watchdog::WatchdogThread;

/// Maximum time to copy WAL before a takeover. Commits wait meanwhile, and a WAL file takes a tenth of it.
const COPY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct StepContext {
    pub(crate) store: ClusterStore,
    pub(crate) server: Server,
    pub(crate) name: MemberName,
    pub(crate) loop_wait: Duration,
    pub(crate) retry_timeout: Duration,
    pub(crate) recovery: RecoveryContext,
    pub(crate) keep_timelines: usize,
    pub(crate) in_recovery: bool,
    pub(crate) watchdog: WatchdogThread,
    pub(crate) watchdog_config: Watchdog,
}

pub(crate) async fn perform(
    step: LocalStep,
    context: &StepContext,
    deadline: Instant,
) -> StepOutcome {
    match step {
        LocalStep::SetSynchronousStandbyNames(value) => set_names(context, value, deadline).await,
        LocalStep::WriteHistory(timeline) => write_history(context, timeline, deadline).await,
        LocalStep::ChangeSlots(changes) => change_slots(context, changes, deadline).await,
        LocalStep::Follow(upstream) => follow(context, &upstream, deadline).await,
        LocalStep::Seal(_) => refuse_wal(context, deadline).await,
        LocalStep::CopyWal { source, end } => {
            let mut target = recovery_target(&source, &context.recovery);
            // A member that may not lead has no slots for the others.
            target.slot = None;
            let limit = Instant::now() + COPY_TIMEOUT;
            if let Err(error) = context.server.stream_until(&target, end, limit).await {
                tracing::warn!(
                    "cannot copy the last WAL from {source}, which will need a rewind: {}",
                    chain(&error)
                );
            }
            refuse_wal(context, deadline).await
        }
        LocalStep::ForgetBootstrap => {
            from_server(context.server.mark_bootstrap_finished(deadline).await)
        }
        LocalStep::Reconnect => from_server(
            context
                .server
                .reconnect(context.retry_timeout, deadline)
                .await,
        ),
        LocalStep::HastenStop(server) => from_server(context.server.hasten_stop(server)),
        LocalStep::LeaveReadOnly => from_server(context.server.leave_read_only(deadline).await),
        LocalStep::RepairFiles(paths) => {
            from_server(context.server.repair_files(paths, deadline).await)
        }
        LocalStep::ResumeReplay => from_server(context.server.resume_replay(deadline).await),
        LocalStep::AbandonBootstrap => from_server(abandon(&context.server, deadline).await),
        LocalStep::ActivateWatchdog { timeout } => {
            let config = context.watchdog_config.clone();
            context
                .watchdog
                .activate(config, timeout, context.loop_wait, deadline)
                .await
        }
    }
}

async fn refuse_wal(context: &StepContext, deadline: Instant) -> StepOutcome {
    let target = recovery_target(&Upstream::Nobody, &context.recovery);
    from_server(context.server.refuse_wal(&target, deadline).await)
}

/// Stops the server of a failed bootstrap, and moves its data aside so that it is never taken for a cluster.
pub(crate) async fn abandon(
    server: &Server,
    deadline: Instant,
) -> Result<(), primacy_postgres::Error> {
    let timeout = Some(deadline.saturating_duration_since(Instant::now()));
    let mode = StopMode::Immediate;
    server
        .stop(StopRequest {
            mode,
            checkpoint: false,
            timeout,
            events: None,
        })
        .await?;
    // The stop may have used all the time.
    let deadline = deadline + Duration::from_secs(2);
    server.move_data_directory_aside(deadline).await?;
    server.mark_bootstrap_finished(deadline).await
}

async fn set_names(context: &StepContext, value: Option<String>, deadline: Instant) -> StepOutcome {
    let (server, value) = (&context.server, value.as_deref());
    match context.in_recovery {
        true => from_server(
            server
                .prepare_synchronous_standby_names(value, deadline)
                .await,
        ),
        false => from_server(server.set_synchronous_standby_names(value, deadline).await),
    }
}

async fn write_history(
    context: &StepContext,
    timeline: Timeline,
    deadline: Instant,
) -> StepOutcome {
    let local = match context.server.local_history(timeline, deadline).await {
        Ok(local) => local,
        Err(error) => return StepOutcome::Failed(chain(&error)),
    };
    let (lines, promoted_at) = match local {
        Some(local) => local,
        // Timeline 1 has no history, so any stored history belongs to another cluster.
        None if timeline == Timeline(1) => (Vec::new(), jiff::Timestamp::UNIX_EPOCH),
        None => {
            return StepOutcome::Failed(format!(
                "there is no history file of timeline {timeline} in pg_wal: /history stays as it is"
            ));
        }
    };
    let lines: Vec<_> = lines
        .into_iter()
        .map(|line| (line.timeline, line.switch_lsn, line.reason))
        .collect();
    let promoted_at = promoted_at
        .to_zoned_datetime(jiff::tz::TimeZone::system())
        .strftime("%Y-%m-%dT%H:%M:%S%.6f%:z")
        .to_string();
    let result = async {
        let stored = context.store.read(deadline).await?.history;
        let history = merge_history(
            &lines,
            &promoted_at,
            &context.name,
            stored.as_ref(),
            context.keep_timelines,
        );
        context
            .store
            .write_history(&context.name, &history, deadline)
            .await
    };
    match result.await {
        Ok(Outcome::ConditionFailed) => StepOutcome::Refused,
        Ok(_) => StepOutcome::Done,
        Err(error) => StepOutcome::Failed(chain(&error)),
    }
}

/// Attempts all changes and reports the first failure. The next pass observes the results.
async fn change_slots(
    context: &StepContext,
    changes: Vec<SlotChange>,
    deadline: Instant,
) -> StepOutcome {
    let server = &context.server;
    let mut failed = None;
    for change in changes {
        let result = match &change {
            SlotChange::CreatePhysical { name } => {
                match server.create_physical_slot(name, deadline).await {
                    Ok(true) => Ok(()),
                    Ok(false) => Err(slots::exists(name)),
                    Err(error) => Err(error),
                }
            }
            SlotChange::Adopt { name } => server.adopt_slot(name, deadline).await,
            SlotChange::Drop { name } => server.drop_slot(name, deadline).await.map(drop),
            SlotChange::Advance { name, to } => {
                server.advance_slot(name, *to, deadline).await.map(drop)
            }
        };
        if let Err(error) = result {
            let (SlotChange::CreatePhysical { name }
            | SlotChange::Adopt { name }
            | SlotChange::Drop { name }
            | SlotChange::Advance { name, .. }) = &change;
            failed.get_or_insert(format!("slot {name}: {}", chain(&error)));
        }
    }
    failed.map_or(StepOutcome::Done, StepOutcome::Failed)
}

async fn follow(context: &StepContext, upstream: &Upstream, deadline: Instant) -> StepOutcome {
    let target = recovery_target(upstream, &context.recovery);
    match context.server.compare_follow(&target, deadline).await {
        Ok(FollowChange::NoChange) => StepOutcome::Done,
        Ok(FollowChange::ReloadNeeded(changed)) => {
            tracing::info!("following {upstream}: changing {}", changed.join(", "));
            from_server(context.server.apply_follow_reload(&target, deadline).await)
        }
        Ok(FollowChange::RestartNeeded(changed)) => {
            tracing::info!(
                "following {upstream} takes a restart: {}",
                changed.join(", ")
            );
            StepOutcome::NeedsRestart
        }
        Err(error) => StepOutcome::Failed(chain(&error)),
    }
}

fn from_server<T>(result: Result<T, primacy_postgres::Error>) -> StepOutcome {
    match result {
        Ok(_) => StepOutcome::Done,
        Err(error) => StepOutcome::Failed(chain(&error)),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use primacy_dcs::MemoryStore;
    use primacy_model::History;
    use primacy_postgres::Settings;

    const SOON: Duration = Duration::from_secs(5);

    /// Timeline 1 has no history file, so the stored history belongs to another cluster.
    #[tokio::test]
    async fn history_write_empties_the_history_of_another_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let store = ClusterStore::new(MemoryStore::new(), "service", "demo");

        let soon = || Instant::now() + SOON;
        let lease = store.grant_lease(SOON, soon()).await.unwrap();
        store
            .acquire_leader(&"pg1".into(), &lease, soon())
            .await
            .unwrap();
        let name = MemberName::from("pg1");
        let stale = History::from_json(r#"[[4,9,"r","t","pg9"]]"#).unwrap();
        store.write_history(&name, &stale, soon()).await.unwrap();
        let context = StepContext {
            store: store.clone(),
            server: Server::new(Settings::new("pg1", "demo", directory.path())),
            name,
            loop_wait: SOON,
            retry_timeout: SOON,
            recovery: RecoveryContext {
                member: "pg1".into(),
                use_slots: true,
                standby_cluster: None,
            },
            keep_timelines: 0,
            in_recovery: false,
            watchdog: WatchdogThread::start().unwrap(),
            watchdog_config: Watchdog::default(),
        };
        let stored = async || {
            store
                .read(soon())
                .await
                .unwrap()
                .history
                .unwrap_or_default()
        };

        let outcome = perform(LocalStep::WriteHistory(Timeline(5)), &context, soon()).await;
        assert_matches!(outcome, StepOutcome::Failed(_));
        assert_eq!(stored().await, stale);
        let outcome = perform(LocalStep::WriteHistory(Timeline(1)), &context, soon()).await;
        assert_eq!(outcome, StepOutcome::Done);
        assert_eq!(stored().await, History::default());
    }
}
