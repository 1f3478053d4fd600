//! The steps of a primary.

use crate::config::{Config, Mistake, UNLIMITED};
use crate::state::{
    Event, Keys, Member, NOBODY, NONE, Role, Set, State, UNSETTLED, Violation, bit, has, size,
};
use crate::steps::Sink;

/// Returns whether every set of `quorum + 1` voters intersects every set of `count` names. Such voters have every commit, and can
/// prevent the next one.
fn meet(count: u8, names: Set, voters: Set, quorum: u8) -> bool {
    let (needed, electing) = (i32::from(count), i32::from(quorum) + 1);
    let both = i32::from(size(names & voters));
    let only_names = i32::from(size(names & !voters));
    let only_voters = i32::from(size(voters & !names));
    if electing > both + only_voters || needed > both + only_names {
        return true;
    }
    (needed - only_names).max(0) + (electing - only_voters).max(0) > both
}

impl<const N: usize> State<N> {
    fn is_confirmed(this: &Member<N>, count: u8, names: Set, length: u8) -> bool {
        let reached =
            (0..N as u8).filter(|s| has(names, *s) && this.confirmed[*s as usize] >= length);
        reached.count() >= count as usize
    }

    pub(crate) fn primary(&self, me: u8, config: &Config, add: &mut impl Sink<N>) {
        let at = me as usize;
        let this = &self.members[at];
        if self.commits < config.commits {
            let mut state = *self;
            let id = u16::from(state.commits);
            let this = &mut state.members[at];
            this.log |= id << (4 * this.length);
            this.length += 1;
            state.commits += 1;
            add(Event::Commit(me), state, None);
        }
        for index in 0..this.length {
            let id = this.log >> (4 * index) & 15;
            let length = index + 1;
            let done = Self::is_confirmed(this, this.count, this.names, length)
                || this.old_names != NONE
                    && Self::is_confirmed(this, this.old_count, this.old_names, length);
            if self.acknowledged >> id & 1 == 0 && done {
                let mut state = *self;
                state.acknowledged |= 1 << id;
                let newest = self.newest == me;
                state.newest_serves |= newest;
                let late = config.no_late_answers && !newest && self.newest_serves;
                add(
                    Event::Acknowledge(me, id as u8),
                    state,
                    late.then_some(Violation::LateAnswer),
                );
            }
        }
        let mut edit = |event: Event, change: &dyn Fn(&mut Self)| self.edit(event, change, add);
        if self.keys.leader != me {
            edit(Event::KilledByFence(me), &|state| state.members[at].stop());
        }
        if this.view.leader != me {
            edit(Event::StepDown(me), &|state| {
                let view = state.members[at].view;
                let this = &mut state.members[at];
                this.stop();
                (this.role, this.read) = (Role::Standby, true);
                state.read(me, view, config);
            });
        }
        if self.faults > 0 && self.keys.leader == me {
            // The leader stops its server, and then deletes the leader key.
            edit(Event::Release(me), &|state| {
                state.faults -= 1;
                state.keys.leader = NOBODY;
                let keys = state.keys;
                let this = &mut state.members[at];
                this.stop();
                (this.role, this.read, this.view) = (Role::Standby, true, keys);
            });
        }
        if self.keys.leader == NOBODY
            && this.lease
            && (self.keys.primary == me || config.wrong(Mistake::KeyCreatedBlindly))
        {
            edit(Event::CreateKeyAgain(me), &|state| {
                state.keys.leader = me;
                state.members[at].view = state.keys;
            });
        }
        if this.old_names != NONE || this.position == UNSETTLED {
            edit(Event::Settle(me), &|state| {
                let this = &mut state.members[at];
                (this.old_names, this.old_count) = (NONE, 0);
                this.position = this.length;
            });
        }
        if this.view.leader == me {
            self.policy(me, config, add);
        }
    }

    /// Adds every change of the names or of `/sync` that keeps each quorum of voters intersecting each set of confirming standbys.
    fn policy(&self, me: u8, config: &Config, add: &mut impl Sink<N>) {
        let at = me as usize;
        let this = &self.members[at];
        let view = &this.view;
        let everybody: Set = (1 << (N as u8)) - 1;
        let others = everybody & !bit(me);
        let streams = |s: u8| {
            let other = &self.members[s as usize];
            other.role == Role::Standby && other.upstream == me
        };
        let connected = (0..(N as u8))
            .filter(|s| *s != me && streams(*s))
            .fold(0, |set, s| set | bit(s));
        // A primary that `/sync` does not name has been deposed. It changes neither `/sync` nor its names.
        let overwrites =
            config.wrong(Mistake::KeyCreatedBlindly) || config.wrong(Mistake::DeposedWrites);
        if self.changes == 0 || view.primary != me && !overwrites {
            return;
        }
        let fewer = self.changes - u8::from(self.changes < UNLIMITED);
        if this.old_names == NONE {
            for names in 0..=everybody {
                if names & !others != 0 || !config.quorum_mode && size(names) > config.copies + 1 {
                    continue;
                }
                if names & !(connected | this.names) != 0 {
                    continue;
                }
                let count = match config.quorum_mode {
                    true => size(names).min(config.copies),
                    false => size(names),
                };
                if (count, names) == (this.count, this.names) {
                    continue;
                }
                if !meet(count, names, view.voters, view.quorum)
                    && !config.wrong(Mistake::NamesFirst)
                {
                    continue;
                }
                let mut state = *self;
                state.changes = fewer;
                let this = &mut state.members[at];
                (this.old_count, this.old_names) = (this.count, this.names);
                (this.count, this.names, this.position) = (count, names, UNSETTLED);
                if config.wrong(Mistake::Unsettled) {
                    this.position = this.length;
                }
                add(Event::SetNames(me, count, names), state, None);
            }
        }
        if self.keys.version != view.version || view.version >= config.versions {
            return;
        }
        let settled = this.old_names == NONE && this.position != UNSETTLED;
        for voters in 0..=everybody {
            if voters & !others != 0 || voters & !(this.names | view.voters) != 0 {
                continue;
            }
            let confirmed = (0..(N as u8))
                .filter(|s| has(voters, *s) && this.confirmed[*s as usize] >= this.position)
                .count() as u8;
            let allowed = |quorum: &u8| {
                let now = meet(this.count, this.names, voters, *quorum);
                let before = this.old_names == NONE
                    || config.wrong(Mistake::Unsettled)
                    || meet(this.old_count, this.old_names, voters, *quorum);
                let settled = settled || config.wrong(Mistake::Unsettled);
                let no_wider =
                    *quorum >= view.quorum + size(voters & !view.voters) && view.voters != 0;
                let known = settled && confirmed + *quorum >= size(voters);
                now && before
                    && (no_wider || known || config.wrong(Mistake::Unconfirmed) || voters == 0)
            };
            let most = if config.quorum_mode {
                size(voters).max(1)
            } else {
                1
            };
            let Some(quorum) = (0..most).find(allowed) else {
                continue;
            };
            if (voters, quorum) == (view.voters, view.quorum) && view.primary == me {
                continue;
            }
            let mut state = *self;
            state.changes = fewer;
            let keys = &mut state.keys;
            keys.version += 1;
            if keys.primary != me {
                keys.epoch = keys.version;
            }
            (keys.primary, keys.voters, keys.quorum) = (me, voters, quorum);
            let streams = |s: u8| has(connected, s) && self.members[s as usize].epoch == this.epoch;
            if (0..N as u8).all(|s| !has(voters, s) || streams(s)) {
                keys.ambiguous = 0;
            }
            // The response does not contain the leader key.
            state.members[at].view = Keys {
                leader: view.leader,
                ..state.keys
            };
            add(Event::WriteSync(me, quorum, voters), state, None);
        }
    }
}
