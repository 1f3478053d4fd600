//! The state of a small cluster.

use crate::config::{Config, Mistake};

/// A set of members, with one bit for each.
pub type Set = u8;

pub(crate) fn bit(member: u8) -> Set {
    1 << member
}

pub(crate) fn has(set: Set, member: u8) -> bool {
    set >> member & 1 == 1
}

pub(crate) fn size(set: Set) -> u8 {
    set.count_ones() as u8
}

pub(crate) const NOBODY: u8 = 7;
/// `position`: the names are not in effect in all processes yet.
pub(crate) const UNSETTLED: u8 = 15;
/// `old_names`: no process uses previous names.
pub(crate) const NONE: Set = 0xff;

/// Leader key and `/sync`, as they are in the store or as a member has read them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Keys {
    pub(crate) leader: u8,
    /// `/sync`: the primary, the voters, and the number of votes that a candidate needs besides its own.
    pub(crate) primary: u8,
    pub(crate) voters: Set,
    pub(crate) quorum: u8,
    pub(crate) version: u8,
    /// The version at which `/sync` began to name this primary.
    pub(crate) epoch: u8,
    /// The lowest timeline that may share its number with another one, or 0. It is `promoted_from` plus one.
    pub(crate) ambiguous: u8,
}

/// The view of a member that has read nothing, or nothing that still matters.
const UNREAD: Keys = Keys {
    leader: NOBODY,
    primary: NOBODY,
    voters: 0,
    quorum: 0,
    version: 0,
    epoch: 0,
    ambiguous: 0,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Role {
    #[default]
    Down,
    Standby,
    Primary,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Member<const N: usize> {
    pub(crate) role: Role,
    /// The agent assumes that it holds a lease.
    pub(crate) lease: bool,
    /// The agent has read the store since it started.
    pub(crate) read: bool,
    pub(crate) view: Keys,
    /// The version of `/sync` that the member sealed, plus one.
    pub(crate) sealed: u8,
    pub(crate) upstream: u8,
    /// The upstream was a sealed member when the stream began.
    pub(crate) is_copying: bool,
    /// The number of commits that were copied during this seal. A report of the seal may lack them.
    pub(crate) copied: u8,
    /// Commits, four bits each, the first one lowest.
    pub(crate) log: u16,
    pub(crate) length: u8,
    /// The epoch of the primary that wrote the end of the log.
    pub(crate) epoch: u8,
    /// That primary, and the number of its timeline. They change only if there are leader races.
    pub(crate) writer: u8,
    pub(crate) timeline: u8,
    /// The server has restarted since it last streamed. The agent knows neither the end of the log nor its writer.
    pub(crate) fresh: bool,
    // As a primary.
    pub(crate) count: u8,
    pub(crate) names: Set,
    pub(crate) old_count: u8,
    pub(crate) old_names: Set,
    /// The length of the log when the names took effect.
    pub(crate) position: u8,
    /// The length that each standby has confirmed. The confirmation may still be on its way.
    pub(crate) confirmed: [u8; N],
    // As a candidate.
    /// A takeover that may arrive at the store: the version of `/sync`, plus one, and the leader that it deposes.
    pub(crate) takeover: u8,
    pub(crate) deposes: u8,
    /// The version of `/sync`, plus one, under which the member won the race for a free lock.
    pub(crate) raced: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct State<const N: usize> {
    pub(crate) keys: Keys,
    pub(crate) members: [Member<N>; N],
    /// The number of commits that have begun.
    pub(crate) commits: u8,
    /// The acknowledged commits, one bit each.
    pub(crate) acknowledged: u16,
    /// The member that was promoted by the newest `/sync`, and that version.
    pub(crate) newest: u8,
    pub(crate) newest_epoch: u8,
    /// That member has acknowledged a commit.
    pub(crate) newest_serves: bool,
    /// The remainder of [`Config::faults`].
    pub(crate) faults: u8,
    /// The remainder of [`Config::changes`].
    pub(crate) changes: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    Read(u8),
    ReadLeaderOnly(u8),
    ReadSyncOnly(u8),
    Receive(u8),
    Commit(u8),
    Acknowledge(u8, u8),
    SetNames(u8, u8, Set),
    Settle(u8),
    WriteSync(u8, u8, Set),
    Seal(u8),
    Cut(u8),
    StartCopy(u8, u8),
    Copy(u8),
    RestartAgent(u8),
    SendTakeover(u8),
    Claim(u8),
    ApplyTakeover(u8),
    Touch(u8),
    GiveUpWaiting(u8),
    Promote(u8),
    StepDown(u8),
    Release(u8),
    CreateKeyAgain(u8),
    Crash(u8),
    KilledByFence(u8),
    Start(u8),
    StartAsPrimary(u8),
    LeaseEnds(u8),
    WinRace(u8),
    Publish(u8),
}

impl Event {
    /// Returns whether the event is a failure or a suspicion. A recovery must not depend on one.
    pub(crate) fn is_fault(self) -> bool {
        matches!(
            self,
            Event::Crash(_) | Event::Seal(_) | Event::Release(_) | Event::RestartAgent(_)
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Violation {
    /// The newest primary lacks an acknowledged commit.
    Lost,
    /// Two members were promoted by the same `/sync`.
    TwoLeaders,
    /// The old primary acknowledged a commit after the new one did.
    LateAnswer,
}

impl<const N: usize> State<N> {
    pub(crate) fn initial(config: &Config) -> Self {
        let others = (1..(N as u8)).fold(0, |set, member| set | bit(member));
        let names = match config.quorum_mode {
            true => others,
            false => (1..=config.copies).fold(0, |set, member| set | bit(member)),
        };
        let count = size(names).min(config.copies);
        let keys = Keys {
            leader: 0,
            primary: 0,
            voters: names,
            quorum: size(names) - count,
            version: 0,
            epoch: 0,
            ambiguous: 0,
        };
        let standby = Member {
            role: Role::Standby,
            lease: false,
            read: true,
            view: keys,
            sealed: 0,
            upstream: 0,
            is_copying: false,
            copied: 0,
            // Without races, a name here would only keep symmetric states apart.
            writer: if config.lease_race { 0 } else { NOBODY },
            timeline: 0,
            log: 0,
            length: 0,
            epoch: 0,
            fresh: false,
            count: 0,
            names: 0,
            old_count: 0,
            old_names: NONE,
            position: 0,
            confirmed: [0; N],
            takeover: 0,
            deposes: NOBODY,
            raced: 0,
        };
        let mut state = State {
            keys,
            members: [standby; N],
            commits: 0,
            acknowledged: 0,
            newest: 0,
            newest_epoch: 0,
            newest_serves: false,
            faults: config.faults,
            changes: config.changes,
        };
        let first = &mut state.members[0];
        first.role = Role::Primary;
        first.lease = true;
        first.upstream = NOBODY;
        (first.count, first.names) = (count, names);
        state
    }

    /// Returns whether the leader can acknowledge its next commit.
    pub(crate) fn serves(&self) -> bool {
        let leader = self.keys.leader;
        if leader == NOBODY || self.keys.primary != leader {
            return false;
        }
        let this = &self.members[leader as usize];
        let stream = (0..(N as u8)).filter(|s| {
            let other = &self.members[*s as usize];
            has(this.names, *s) && other.role == Role::Standby && other.upstream == leader
        });
        this.role == Role::Primary && this.lease && stream.count() >= this.count as usize
    }

    pub(crate) fn violation(&self) -> Option<Violation> {
        let newest = &self.members[self.newest as usize];
        let entries =
            (0..newest.length).fold(0u16, |set, i| set | 1 << (newest.log >> (4 * i) & 15));
        (self.acknowledged & !entries != 0).then_some(Violation::Lost)
    }
    /// Resets the fields that can have no effect any more, so that fewer states differ.
    pub(crate) fn normalized(mut self, config: &Config) -> Self {
        let keys = self.keys;
        let old_views_matter = config.torn_views
            || config.wrong(Mistake::TakeoverIgnoresSync)
            || config.wrong(Mistake::SealTimesOut);
        for (me, this) in self.members.iter_mut().enumerate() {
            // A seal or a takeover of an old version is void. With an old view, a standby can only go on receiving, or not.
            let old = this.view.version < keys.version && usize::from(this.view.leader) != me;
            if this.role == Role::Standby && old && !old_views_matter {
                (this.view, this.sealed, this.lease) = (UNREAD, 0, false);
            }
            if this.sealed == 0 {
                this.copied = 0;
            }
            this.is_copying &= this.upstream != NOBODY;
            // The seal of a member without WAL of the current primary does not count anyway, but its vote may.
            this.fresh &= this.epoch == keys.epoch
                || config.lease_race && config.quorum_mode && usize::from(this.writer) != me;
            let void =
                this.takeover != keys.version + 1 && !config.wrong(Mistake::TakeoverIgnoresSync);
            if void && !(config.two_writes && this.takeover == 0 && this.deposes == keys.leader) {
                (this.takeover, this.deposes) = (0, NOBODY);
            }
            if this.raced != keys.version + 1 {
                this.raced = 0;
            }
        }
        self
    }
}

impl<const N: usize> Member<N> {
    /// Makes the server a primary, whose commits wait for the members of `/sync`.
    pub(crate) fn lead(&mut self, me: u8, alone: bool) {
        self.role = Role::Primary;
        self.upstream = NOBODY;
        let others = self.view.voters & !bit(me);
        (self.count, self.names) = if alone {
            (0, 0)
        } else {
            (size(others) - self.view.quorum.min(size(others)), others)
        };
        (self.old_count, self.old_names, self.position) = (0, NONE, UNSETTLED);
        self.confirmed = [0; N];
        (self.sealed, self.raced, self.fresh) = (0, 0, false);
    }

    /// Ends the agent and the server. Only the log remains.
    pub(crate) fn stop(&mut self) {
        (self.role, self.view) = (Role::Down, UNREAD);
        (self.lease, self.read, self.sealed, self.upstream) = (false, false, 0, NOBODY);
        self.fresh = false;
        if self.takeover == 0 {
            self.deposes = NOBODY;
        }
        (
            self.count,
            self.names,
            self.old_count,
            self.old_names,
            self.position,
        ) = (0, 0, 0, NONE, 0);
        self.confirmed = [0; N];
        self.raced = 0;
    }
}

impl Keys {
    fn packed(&self) -> u64 {
        pack(&[
            (self.leader, 3),
            (self.primary, 3),
            (self.voters, 5),
            (self.quorum, 3),
            (self.version, 4),
            (self.epoch, 4),
            (self.ambiguous, 4),
        ])
    }
}

impl<const N: usize> Member<N> {
    fn flags(&self) -> u8 {
        self.role as u8
            | u8::from(self.lease) << 2
            | u8::from(self.read) << 3
            | u8::from(self.fresh) << 4
    }

    /// Packs the fields that contain no name of a member.
    pub(crate) fn nameless(&self) -> u64 {
        let place = [
            (self.flags(), 5),
            (self.view.version, 4),
            (self.sealed, 4),
            (self.length, 3),
            (self.epoch, 4),
        ];
        let rest = [
            (self.count, 3),
            (self.old_count, 3),
            (self.position, 4),
            (self.takeover, 4),
            (self.raced, 4),
        ];
        (pack(&place) << 18 | pack(&rest)) << 16 | u64::from(self.log)
    }

    /// Packs all fields.
    pub(crate) fn packed(&self) -> [u64; 2] {
        let place = [
            (self.sealed, 4),
            (self.upstream, 3),
            (self.length, 3),
            (self.epoch, 4),
            (self.flags(), 5),
        ];
        let old_names = if self.old_names == NONE {
            0x20
        } else {
            self.old_names
        };
        let primary = [
            (self.count, 3),
            (self.names, 5),
            (self.old_count, 3),
            (old_names, 6),
            (self.position, 4),
        ];
        let candidate = [(self.takeover, 4), (self.deposes, 3), (self.raced, 4)];
        let source = [
            (u8::from(self.is_copying), 1),
            (self.copied, 3),
            (self.writer, 3),
            (self.timeline, 4),
        ];
        let confirmed = self
            .confirmed
            .iter()
            .fold(0, |word, length| word << 3 | u64::from(*length));
        let first = self.view.packed() << 35 | pack(&place) << 16 | u64::from(self.log);
        [
            first,
            ((pack(&source) << 20 | pack(&primary)) << 11 | pack(&candidate)) << 15 | confirmed,
        ]
    }
}

impl<const N: usize> State<N> {
    /// Packs all fields except the members.
    pub(crate) fn packed(&self) -> u64 {
        let rest = [
            (self.commits, 3),
            (self.newest, 3),
            (self.newest_epoch, 4),
            (u8::from(self.newest_serves), 1),
            (self.faults, 3),
            (self.changes, 3),
        ];
        (self.keys.packed() << 17 | pack(&rest)) << 16 | u64::from(self.acknowledged)
    }
}

/// Packs pairs of a value and its width in bits.
fn pack(fields: &[(u8, u32)]) -> u64 {
    fields.iter().fold(0, |word, (value, bits)| {
        debug_assert!(u32::from(*value) < 1 << bits, "{value} in {bits} bits");
        word << bits | u64::from(*value)
    })
}
