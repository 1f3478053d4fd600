//! The cells of the table of incidents.

use std::fmt;
use std::time::Duration;

use super::event::Event;
use super::hardship::Hardship;

const CONDITIONS: [Hardship; 17] = [
    Hardship::None,
    Hardship::CrashRecovery,
    Hardship::FullDisk,
    Hardship::Hang,
    Hardship::HungChildren,
    Hardship::SmartShutdown,
    Hardship::NewLeader,
    Hardship::BulkLoad,
    Hardship::DistantArchiver,
    Hardship::LostReplica,
    Hardship::ReplayLag,
    Hardship::LostStoreServer,
    Hardship::StandbyWithoutStore,
    Hardship::Maintenance,
    Hardship::DeletedPasswords,
    Hardship::EmptiedConninfo,
    Hardship::LostControlFile,
];

const SWITCHOVER: Event = Event::Switchover { is_named: false };
const ACTIONS: [Event; 9] = [
    Event::None,
    SWITCHOVER,
    Event::Switchover { is_named: true },
    Event::Failover,
    Event::Restart,
    Event::StopAgent,
    Event::RestartAgent,
    Event::LoseLeader,
    Event::LoseStandby,
];

/// Further cells, under pgbench. The flag selects synchronous mode.
const BUSY: [(bool, Hardship, Event); 14] = [
    (false, Hardship::None, SWITCHOVER),
    (false, Hardship::BlockedReplay, SWITCHOVER),
    (false, Hardship::DelayedReplay, SWITCHOVER),
    (false, Hardship::GrowingBacklog, SWITCHOVER),
    (
        true,
        Hardship::Subscription,
        Event::Cut(Duration::from_secs(8)),
    ),
    (
        true,
        Hardship::ReplayLag,
        Event::Cut(Duration::from_secs(5)),
    ),
    (true, Hardship::ReplayLag, SWITCHOVER),
    (true, Hardship::LostReplica, SWITCHOVER),
    (true, Hardship::Overload, Event::None),
    (true, Hardship::SlowCopy, Event::KillCopyingAgent),
    (true, Hardship::SlowPrimaryDisk, SWITCHOVER),
    (true, Hardship::SlowStandbyDisk, SWITCHOVER),
    (true, Hardship::SlowLink, SWITCHOVER),
    (true, Hardship::PacketLoss, SWITCHOVER),
];

#[derive(Clone, Copy, PartialEq)]
pub(super) struct Cell {
    pub(super) is_busy: bool,
    pub(super) is_synchronous: bool,
    pub(super) hardship: Hardship,
    pub(super) event: Event,
}

impl Cell {
    pub(super) fn all() -> Vec<Cell> {
        let pairs = CONDITIONS.map(|hardship| ACTIONS.map(|event| (hardship, event)));
        let quiet = (pairs.into_iter().flatten())
            .filter(|(hardship, event)| has_meaning(*hardship, *event))
            .flat_map(|(hardship, event)| [false, true].map(|it| (it, hardship, event)));
        let cell = |is_busy| {
            move |(is_synchronous, hardship, event)| Cell {
                is_busy,
                is_synchronous,
                hardship,
                event,
            }
        };
        quiet.map(cell(false)).chain(BUSY.map(cell(true))).collect()
    }

    /// Returns whether the primary may end without having sent all its WAL. Only then may a member need pg_rewind.
    pub(super) fn may_diverge(self) -> bool {
        self.is_busy
            || self.hardship.affects_primary()
            || matches!(self.event, Event::Failover | Event::LoseLeader)
    }
}

fn has_meaning(hardship: Hardship, event: Event) -> bool {
    match (hardship, event) {
        (Hardship::None, Event::None) => false,
        // In maintenance mode, both products choose no leader.
        (Hardship::Maintenance, Event::None | Event::LoseLeader | SWITCHOVER) => false,
        // The loss of the host ends these conditions.
        (Hardship::FullDisk | Hardship::Hang, Event::LoseLeader) => false,
        // The leader gives up its lock, so an action would meet another leader.
        (Hardship::LostControlFile, _) => event == Event::None,
        (Hardship::HungChildren | Hardship::SmartShutdown, _) => event == Event::None,
        (Hardship::NewLeader, _) => event == Event::LoseLeader,
        (_, Event::LoseStandby) => !hardship.affects_primary(),
        _ => true,
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let load = if self.is_busy { "busy" } else { "quiet" };
        let mode = if self.is_synchronous { "sync" } else { "async" };
        write!(f, "{load} {mode}, {}, {}", self.hardship.name(), self.event)
    }
}
