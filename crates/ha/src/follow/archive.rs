//! Withholds `restore_command` from a standby during a failover from a silent leader.
//!
//! PostgreSQL calls the command several times when its stream ends, when it is promoted, and before it connects to another server. It
//! reads no settings during a call, and a call cannot be ended without ending PostgreSQL. The archive may be slow, or lost with the
//! leader. It may also receive the last WAL file of the deposed primary, with which a standby would diverge. So the command is
//! withheld before the stream ends, and until the standby streams the new timeline.
//!
//! No acknowledged commit depends on the archive: the member that takes over has streamed all of them.

use std::time::Duration;

use primacy_model::{Cluster, Lsn, Role};

use super::primary_timeline;
use crate::machine::Machine;
use crate::time::Moment;

/// Maximum time without the archive for a standby that neither streams nor replays WAL, after the failover. It may need WAL that the
/// leader has removed. A standby that can stream needs a tenth of this time.
const STREAM_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of a standby that must not call `restore_command`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArchiveHold {
    /// The replay position at the last pass.
    replayed: Lsn,
    /// Since when neither a failover nor replay has been in progress.
    idle_since: Option<Moment>,
}

impl Machine {
    /// Begins or ends the time without the archive.
    pub(crate) fn hold_archive(&mut self, now: Moment) {
        self.memory.follow.archive_hold = self.next_archive_hold(now);
    }

    fn next_archive_hold(&self, now: Moment) -> Option<ArchiveHold> {
        let (view, wal) = (self.view.as_ref(), self.server.wal.as_ref());
        // In a leader race, the archive may have WAL that no member has. pg_rewind needs it too.
        if view.is_some_and(Cluster::is_unlocked)
            || self.memory.divergence.has_diverged()
            || !self.server.process.is_alive()
            || wal.is_some_and(|wal| wal.is_primary())
            || self.global.pause
            || self.global.standby_cluster.is_some()
        {
            return None;
        }
        let (seal, hold) = (&self.memory.seal, self.memory.follow.archive_hold);
        let replayed = wal.map(|wal| wal.replay_lsn);
        let replayed = replayed.or(hold.map(|hold| hold.replayed))?;
        let busy = Some(ArchiveHold {
            replayed,
            idle_since: None,
        });
        let leader = view.and_then(Cluster::leader_name);
        let silence = seal.silence.as_ref();
        let silence = silence.filter(|silence| Some(&silence.leader) == leader);
        // A voter is also sealed for a moment when its agent starts, and may then need the archive at once.
        let is_sealed = seal
            .promise
            .as_ref()
            .is_some_and(|seal| seal.is_effective || silence.is_some());
        // A silence that no failover follows may last, and the archive is then the only source of WAL.
        let timeout = self.global.primary_silence_timeout + STREAM_TIMEOUT;
        if is_sealed || silence.is_some_and(|silence| now.since(silence.since) < timeout) {
            return busy;
        }
        let hold = hold?;
        let is_promoted = |view: &Cluster| {
            let leader = view.leader_member();
            leader.is_some_and(|leader| leader.data.role == Some(Role::Primary))
        };
        if view.is_some_and(|view| !is_promoted(view)) {
            return busy;
        }
        let receiver = wal.and_then(|wal| wal.receiver.as_ref());
        let streamed = receiver
            .filter(|receiver| receiver.status == "streaming")
            .and_then(|receiver| receiver.timeline);
        if silence.is_none() && streamed.is_some() && streamed == view.and_then(primary_timeline) {
            return None;
        }
        if replayed != hold.replayed {
            return busy;
        }
        let idle_since = hold.idle_since.unwrap_or(now);
        (now.since(idle_since) < STREAM_TIMEOUT).then_some(ArchiveHold {
            replayed,
            idle_since: Some(idle_since),
        })
    }
}

#[cfg(test)]
mod tests {
    use primacy_model::Timeline;

    use super::*;
    use crate::rewind::state::RewindState;
    use crate::seal::{Seal, Silence};
    use crate::tests::driver::Driver;
    use crate::tests::world::World;

    type Change = fn(&mut Machine);

    fn leader(machine: &mut Machine, role: Role, timeline: u32) {
        let view = machine.view.as_mut().unwrap();
        view.leader.as_mut().unwrap().name = "pg3".into();
        view.members[2].data.role = Some(role);
        view.members[2].data.timeline = Some(Timeline(timeline));
    }

    fn seal(machine: &mut Machine) {
        machine.memory.seal.promise = Some(Seal {
            version: primacy_model::Version(1),
            since: crate::tests::world::NOW,
            leader: Some("pg1".into()),
            is_effective: true,
            has_copied: false,
        });
    }

    #[test]
    fn the_archive_is_withheld_from_the_silence_until_the_standby_streams() {
        // Whether the archive is withheld soon after the change, and a minute later.
        let rows: [(&str, Change, [bool; 2]); 9] = [
            ("the silence lasts without a seal", |_| {}, [true, false]),
            ("false alarm", |m| m.memory.seal.silence = None, [false; 2]),
            ("sealed", seal, [true; 2]),
            ("takeover", |m| leader(m, Role::Replica, 1), [true; 2]),
            (
                "the standby does not get the new timeline",
                |m| leader(m, Role::Primary, 2),
                [true, false],
            ),
            (
                "the standby streams the new timeline",
                |m| {
                    leader(m, Role::Primary, 2);
                    let receiver = &mut m.server.wal.as_mut().unwrap().receiver;
                    receiver.as_mut().unwrap().timeline = Some(Timeline(2));
                },
                [false; 2],
            ),
            (
                "promoted",
                |m| m.server.wal = Some(crate::tests::world::primary_wal()),
                [false; 2],
            ),
            (
                "leader race",
                |m| {
                    seal(m);
                    m.view.as_mut().unwrap().leader = None;
                },
                [false; 2],
            ),
            (
                "diverged",
                |m| m.memory.divergence.set(RewindState::Needed),
                [false; 2],
            ),
        ];
        for (name, change, expected) in rows {
            let mut driver = Driver::starting(World::of("pg2"));
            driver.rest();
            let (machine, now) = (&mut driver.machine, driver.now);
            assert_eq!(machine.memory.follow.archive_hold, None);
            machine.global.primary_silence_timeout = Duration::from_secs(1);
            machine.memory.seal.silence = Some(Silence {
                was_renewed: false,
                leader: "pg1".into(),
                since: now,
                is_suspicious: false,
            });
            machine.hold_archive(now + Duration::from_millis(500));
            assert!(machine.memory.follow.archive_hold.is_some());
            change(machine);
            let found = [7, 60].map(|seconds| {
                machine.hold_archive(now + Duration::from_secs(seconds));
                machine.memory.follow.archive_hold.is_some()
            });
            assert_eq!(found, expected, "{name}");
        }
    }
}
