//! The steps of the store, and those that a member takes in any role.

use crate::config::{Config, Mistake};
use crate::state::{Event, Keys, NOBODY, Role, State, Violation, bit, has};

/// Receives a step, the state after it, and a violation that the state alone does not show.
pub(crate) trait Sink<const N: usize>: FnMut(Event, State<N>, Option<Violation>) {}

impl<const N: usize, F: FnMut(Event, State<N>, Option<Violation>)> Sink<N> for F {}

impl<const N: usize> State<N> {
    /// Lists every possible next step, with the state after it.
    pub(crate) fn next(&self, config: &Config, found: &mut Vec<(Event, Self, Option<Violation>)>) {
        found.clear();
        let mut add = |event: Event, state: Self, violation: Option<Violation>| {
            let violation = violation.or_else(|| state.violation());
            found.push((event, state.normalized(config), violation));
        };
        for member in 0..(N as u8) {
            self.member(member, config, &mut add);
        }
        self.store(config, &mut add);
    }

    /// Adds a step, unless it changes nothing.
    pub(crate) fn edit(&self, event: Event, change: &dyn Fn(&mut Self), add: &mut impl Sink<N>) {
        let mut state = *self;
        change(&mut state);
        if state != *self {
            add(event, state, None);
        }
    }

    fn member(&self, me: u8, config: &Config, add: &mut impl Sink<N>) {
        let at = me as usize;
        let this = &self.members[at];
        let mut edit = |event: Event, change: &dyn Fn(&mut Self)| self.edit(event, change, add);
        if this.role == Role::Down {
            // The agent cannot know whether it has sealed, so a voter starts sealed.
            edit(Event::Start(me), &|state| {
                let keys = state.keys;
                let voter =
                    config.seals && has(keys.voters, me) && !config.wrong(Mistake::SealForgotten);
                let this = &mut state.members[at];
                this.role = Role::Standby;
                this.sealed = if voter { keys.version + 1 } else { 0 };
                this.read = true;
                this.lease = keys.leader == me;
                this.fresh = true;
                state.read(me, keys, config);
            });
            if !this.read {
                edit(Event::Read(me), &|state| {
                    let keys = state.keys;
                    let this = &mut state.members[at];
                    (this.read, this.view, this.lease) = (true, keys, keys.leader == me);
                });
            } else if this.lease
                && this.view.leader == me
                && this.view.primary == me
                && this.epoch == this.view.epoch
            {
                edit(Event::StartAsPrimary(me), &|state| {
                    let this = &mut state.members[at];
                    this.lead(me, false);
                });
            }
            return;
        }
        if this.view != self.keys {
            edit(Event::Read(me), &|state| state.read(me, state.keys, config));
            if config.torn_views {
                let (view, keys) = (this.view, self.keys);
                edit(Event::ReadLeaderOnly(me), &|state| {
                    state.read(
                        me,
                        Keys {
                            leader: keys.leader,
                            ..view
                        },
                        config,
                    );
                });
                edit(Event::ReadSyncOnly(me), &|state| {
                    state.read(
                        me,
                        Keys {
                            leader: view.leader,
                            ..keys
                        },
                        config,
                    );
                });
            }
        }
        if self.faults > 0 {
            edit(Event::Crash(me), &|state| {
                state.faults -= 1;
                state.members[at].stop();
            });
        }
        match this.role {
            Role::Primary => self.primary(me, config, add),
            _ => self.standby(me, config, add),
        }
    }

    /// Applies a view that the agent has read. A later `/sync` ends its seal.
    pub(crate) fn read(&mut self, me: u8, view: Keys, config: &Config) {
        let this = &mut self.members[me as usize];
        this.view = view;
        if this.sealed > 0 && this.sealed != view.version + 1 {
            this.sealed = 0;
        }
        let named = view.primary == view.leader || config.wrong(Mistake::TornViewTrusted);
        if this.role == Role::Standby
            && this.sealed == 0
            && view.leader != NOBODY
            && view.leader != me
            && named
        {
            (this.upstream, this.is_copying) = (view.leader, false);
        }
        if view.leader == me && view == self.keys {
            this.lease = true;
        }
    }

    /// Applies or rejects the takeovers that are on their way, and lets the lease expire.
    fn store(&self, config: &Config, add: &mut impl Sink<N>) {
        for member in 0..(N as u8) {
            let this = &self.members[member as usize];
            if this.takeover > 0 {
                let mut state = *self;
                let mut half_done = false;
                let version = this.takeover == self.keys.version + 1
                    || config.wrong(Mistake::TakeoverIgnoresSync);
                let leader = this.deposes == self.keys.leader
                    || config.wrong(Mistake::TakeoverIgnoresLeader);
                if version && leader && self.keys.version < config.versions {
                    if config.two_writes {
                        half_done = this.role == Role::Standby;
                    } else {
                        state.keys.leader = member;
                    }
                    if !config.wrong(Mistake::TakeoverLeavesSync) {
                        let view = state.members[member as usize].view;
                        state.publish(member, config);
                        // The candidate has no response yet.
                        state.members[member as usize].view = view;
                    }
                }
                let this = &mut state.members[member as usize];
                this.takeover = 0;
                if !half_done {
                    this.deposes = NOBODY;
                }
                add(Event::ApplyTakeover(member), state, None);
            }
        }
        let leader = self.keys.leader;
        if config.lease_race
            && leader != NOBODY
            && self.members[leader as usize].role != Role::Primary
        {
            let mut state = *self;
            state.keys.leader = NOBODY;
            state.members[leader as usize].lease = false;
            add(Event::LeaseEnds(leader), state, None);
        }
    }

    /// Names this member as the primary in `/sync`, and keeps all other members there.
    pub(crate) fn publish(&mut self, me: u8, config: &Config) {
        let keys = &mut self.keys;
        let next = self.members[me as usize].timeline + 1;
        if config.lease_race && config.quorum_mode && !(1..next).contains(&keys.ambiguous) {
            keys.ambiguous = next;
        }
        keys.voters = (keys.voters | bit(keys.primary)) & !bit(me);
        keys.primary = me;
        keys.version += 1;
        keys.epoch = keys.version;
        self.members[me as usize].view = *keys;
    }
}
