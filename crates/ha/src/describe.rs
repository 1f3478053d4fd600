//! Describes steps for the journal and the log.

use std::fmt;

use crate::decision::{BackgroundStep, LocalStep, Step, StoreStep};
use crate::slots;

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Wait | Step::WaitUntil(_) => f.write_str("wait"),
            Step::AskPeers(_) => f.write_str("ask the members"),
            Step::AskServers(..) => f.write_str("ask the last primary"),
            Step::AskPulses(_) => f.write_str("ask the members about the leader"),
            Step::AskSeals { .. } => f.write_str("ask the synchronous standbys to refuse WAL"),
            Step::Local(LocalStep::CopyWal { source, end }) => {
                write!(f, "copy WAL up to {end} from {source}")
            }
            Step::Local(LocalStep::Seal(_)) => f.write_str("refuse WAL until /sync changes"),
            Step::Store(StoreStep::TouchSync(_)) => f.write_str("write /sync again"),
            Step::Store(StoreStep::TakeOver(takeover)) => {
                write!(f, "take over from {}", takeover.deposed)
            }
            Step::AdoptLease => f.write_str("take over the lease of the leader key"),
            Step::Store(StoreStep::AcquireLeader { .. }) => f.write_str("acquire the leader key"),
            Step::Store(StoreStep::ReleaseLeader { optime: None }) => {
                f.write_str("release the leader key")
            }
            Step::Store(StoreStep::ReleaseLeader { optime: Some(lsn) }) => {
                write!(f, "release the leader key, the WAL ends at {lsn}")
            }
            Step::Store(StoreStep::ClaimInitialize) => f.write_str("claim the bootstrap"),
            Step::Store(StoreStep::WriteInitialize { identifier, .. }) => {
                write!(f, "write /initialize {identifier}")
            }
            Step::Store(StoreStep::CancelBootstrap) => f.write_str("abandon the bootstrap"),
            Step::Local(LocalStep::AbandonBootstrap) => {
                f.write_str("move the unfinished data directory aside")
            }
            Step::Local(LocalStep::ForgetBootstrap) => {
                f.write_str("remove the marker of the bootstrap")
            }
            Step::Store(StoreStep::WriteConfig(_)) => f.write_str("write /config"),
            Step::Store(StoreStep::ClearFailover(_)) => f.write_str("clear /failover"),
            Step::Store(StoreStep::WriteFailover(..)) => {
                f.write_str("name the next leader in /failover")
            }
            Step::Store(StoreStep::WriteSync(sync)) => write!(f, "write /sync {}", sync.to_json()),
            Step::Store(StoreStep::DeleteSync(_)) => f.write_str("delete /sync"),
            Step::Local(LocalStep::SetSynchronousStandbyNames(Some(names))) => {
                write!(f, "set synchronous_standby_names to {names:?}")
            }
            Step::Local(LocalStep::SetSynchronousStandbyNames(None)) => {
                f.write_str("set synchronous_standby_names to the configured value")
            }
            Step::Local(LocalStep::WriteHistory(timeline)) => {
                write!(f, "write /history up to timeline {timeline}")
            }
            Step::Local(LocalStep::ChangeSlots(changes)) => {
                write!(f, "change slots: {}", slots::describe(changes))
            }
            Step::Background(BackgroundStep::ChangeLogicalSlots { database, changes }) => write!(
                f,
                "change logical slots of database {database}: {}",
                slots::describe_logical(changes)
            ),
            Step::Background(BackgroundStep::CompareLogicalSlots { source, .. }) => {
                write!(
                    f,
                    "ask the {source} which rows it retains for logical slots"
                )
            }
            Step::Local(LocalStep::Follow(upstream)) => write!(f, "follow {upstream}"),
            Step::Local(LocalStep::Reconnect) => f.write_str("connect to the upstream again"),
            Step::Local(LocalStep::HastenStop(_)) => f.write_str("request a fast shutdown"),
            Step::Local(LocalStep::LeaveReadOnly) => f.write_str("leave standby.signal"),
            Step::Local(LocalStep::RepairFiles(_)) => f.write_str("repair changed files"),
            Step::Local(LocalStep::ResumeReplay) => f.write_str("resume the replay"),
            Step::Local(LocalStep::ActivateWatchdog { timeout }) => {
                write!(f, "activate the watchdog with {} s", timeout.as_secs())
            }
            Step::Background(BackgroundStep::Checkpoint) => f.write_str("make a checkpoint"),
            Step::Background(BackgroundStep::Upgrade(task)) => f.write_str(task.name()),
            Step::Store(StoreStep::WriteUpgrade { record, .. }) => {
                write!(f, "write /upgrade with the phase {}", record.phase.as_str())
            }
            Step::Store(StoreStep::SwitchKeys(_)) => {
                f.write_str("write /history, /config, and /initialize")
            }
            Step::WithdrawFromSync => f.write_str("ask to leave synchronous replication"),
            Step::StartJob(job) => write!(f, "start: {}", job.name()),
            Step::CancelJob => f.write_str("cancel the running job"),
            Step::WithdrawStop => f.write_str("withdraw the stop"),
            Step::Exit(exit) => write!(f, "end the agent with code {}", exit.code),
        }
    }
}
