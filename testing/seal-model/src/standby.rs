//! The steps of a standby: streaming, the seal, the copy between sealed members, the takeover, and the promotion.

use crate::config::{Config, Mistake};
use crate::state::{Event, Keys, Member, NOBODY, Role, State, Violation, has};
use crate::steps::Sink;

impl<const N: usize> State<N> {
    pub(crate) fn standby(&self, me: u8, config: &Config, add: &mut impl Sink<N>) {
        let at = me as usize;
        let this = &self.members[at];
        let view = this.view;
        let mut edit = |event: Event, change: &dyn Fn(&mut Self)| self.edit(event, change, add);
        if this.upstream != NOBODY {
            let source = self.members[this.upstream as usize];
            if source.role == Role::Primary && source.epoch >= this.epoch {
                // This step includes a rewind.
                edit(Event::Receive(me), &|state| {
                    let this = &mut state.members[at];
                    this.take_log(&source);
                    (this.fresh, this.copied) = (false, 0);
                    let upstream = this.upstream as usize;
                    state.members[upstream].confirmed[at] = source.length;
                });
            }
        }
        // Any member may suspect the leader at any time.
        let open = view.leader != NOBODY && view.leader == view.primary && view.leader != me;
        if this.sealed == 0 && open && config.seals && (has(view.voters, me) || config.copying) {
            edit(Event::Seal(me), &|state| {
                let this = &mut state.members[at];
                this.sealed = view.version + 1;
                if !config.wrong(Mistake::SealBeforeCut) {
                    this.upstream = NOBODY;
                }
            });
        }
        if this.sealed > 0 && this.upstream != NOBODY {
            edit(Event::Cut(me), &|state| state.members[at].upstream = NOBODY);
        }
        // Only the agent restarts. A voter would be sealed again, as after a crash. Any other member forgets its seal.
        let is_hidden = this.is_copying && config.wrong(Mistake::CopyHidesSeal);
        if this.sealed > 0 && (!has(self.keys.voters, me) || is_hidden) && config.copying {
            edit(Event::RestartAgent(me), &|state| {
                (state.members[at].sealed, state.members[at].fresh) = (0, true);
                state.read(me, state.keys, config);
            });
        }
        if this.is_copying {
            self.copy(me, add);
        }
        if this.sealed > 0 && view.version + 1 == this.sealed {
            if config.copying {
                self.start_copy(me, add);
            }
            self.candidate(me, config, add);
        }
        self.elected(me, config, add);
    }

    /// Starts a stream from a member with the same seal that has followed the same leader.
    fn start_copy(&self, me: u8, add: &mut impl Sink<N>) {
        let this = &self.members[me as usize];
        let has_followed = |member: &Member<N>| !member.fresh && member.epoch == this.view.epoch;
        for giver in (0..N as u8).filter(|giver| *giver != me) {
            let theirs = &self.members[giver as usize];
            if theirs.sealed == this.sealed && has_followed(theirs) && has_followed(this) {
                self.edit(
                    Event::StartCopy(me, giver),
                    &|state| {
                        let this = &mut state.members[me as usize];
                        (this.upstream, this.is_copying) = (giver, true);
                    },
                    add,
                );
            }
        }
    }

    /// Receives WAL from a standby, whatever that standby has done since its seal. The stream lasts until the agent replaces it, and
    /// confirms nothing to a primary.
    fn copy(&self, me: u8, add: &mut impl Sink<N>) {
        let this = &self.members[me as usize];
        let giver = self.members[this.upstream as usize];
        let prefix = u32::from(giver.log) & ((1 << (4 * this.length)) - 1);
        let continues = giver.epoch >= this.epoch
            && giver.length >= this.length
            && prefix == u32::from(this.log);
        if giver.role == Role::Standby && continues {
            self.edit(
                Event::Copy(me),
                &|state| {
                    let this = &mut state.members[me as usize];
                    // The agent learns the writer of a new timeline only by streaming from the leader.
                    this.fresh |= this.epoch != giver.epoch;
                    this.copied += giver.length - this.length;
                    this.take_log(&giver);
                },
                add,
            );
        }
    }

    fn candidate(&self, me: u8, config: &Config, add: &mut impl Sink<N>) {
        let at = me as usize;
        let this = &self.members[at];
        let view = this.view;
        let mut edit = |event: Event, change: &dyn Fn(&mut Self)| self.edit(event, change, add);
        // Any report may be missing, so a member that is ahead does not stop the candidate. The oldest position of a member that
        // copies is the most favorable one.
        let counts = |other: &u8| {
            let seal = &self.members[*other as usize];
            let known = !seal.fresh || config.wrong(Mistake::HalfReplayed);
            let comparable = seal.epoch == view.epoch || config.wrong(Mistake::StrangersCompared);
            let behind = seal.length - seal.copied <= this.length
                || seal.fresh
                || config.wrong(Mistake::NotTheFurthest);
            let sealed = seal.sealed == this.sealed && seal.role == Role::Standby;
            let is_voter = has(view.voters, *other) || config.wrong(Mistake::NonVoterCounts);
            is_voter && sealed && known && comparable && behind
        };
        let seals = (0..N as u8).filter(counts).count() as u8;
        let needed = if config.wrong(Mistake::OneSeal) {
            1
        } else {
            view.quorum + 1
        };
        let open = view.leader != NOBODY && view.leader == view.primary && view.leader != me;
        if open && counts(&me) && seals >= needed {
            edit(Event::SendTakeover(me), &|state| {
                let this = &mut state.members[at];
                (this.takeover, this.deposes) = (this.sealed, view.leader);
            });
        }
        if self.keys.version == view.version
            && self.keys.version < config.versions
            && !config.wrong(Mistake::SealNeverEnds)
        {
            // The member ends all seals by writing the same `/sync` again.
            edit(Event::Touch(me), &|state| {
                state.keys.version += 1;
                state.read(
                    me,
                    Keys {
                        leader: view.leader,
                        ..state.keys
                    },
                    config,
                );
            });
        }
        if config.wrong(Mistake::SealTimesOut) {
            edit(Event::GiveUpWaiting(me), &|state| {
                state.members[at].sealed = 0;
                state.read(me, view, config);
            });
        }
    }

    /// Adds the steps from the election to the promotion.
    fn elected(&self, me: u8, config: &Config, add: &mut impl Sink<N>) {
        let at = me as usize;
        let this = &self.members[at];
        let view = this.view;
        if config.two_writes
            && view.primary == me
            && this.takeover == 0
            && this.deposes != NOBODY
            && this.deposes == self.keys.leader
        {
            // The second write replaces only the leader that was deposed.
            let mut state = *self;
            state.keys.leader = me;
            let this = &mut state.members[at];
            (this.view.leader, this.lease, this.deposes) = (me, true, NOBODY);
            add(Event::Claim(me), state, None);
        }
        if view.leader == me && this.lease {
            if view.primary == me && this.sealed != view.version + 1 {
                let mut state = *self;
                let this = &mut state.members[at];
                this.epoch = view.epoch;
                if config.lease_race {
                    // Another member may have used this number, or may use it later.
                    (this.writer, this.timeline) =
                        (me, (this.timeline + 1).min(config.versions + 1));
                }
                this.lead(me, config.wrong(Mistake::PromotedWithoutNames));
                let twice = self.newest_epoch == view.epoch && self.newest != me;
                if view.epoch > self.newest_epoch {
                    (state.newest, state.newest_epoch, state.newest_serves) =
                        (me, view.epoch, false);
                }
                add(
                    Event::Promote(me),
                    state,
                    twice.then_some(Violation::TwoLeaders),
                );
            } else if config.wrong(Mistake::TakeoverLeavesSync)
                && this.raced == 0
                && view.primary != me
            {
                // The member was elected under this version, and names itself in `/sync` before its promotion.
                if self.keys.version == view.version && view.version < config.versions {
                    let mut state = *self;
                    state.publish(me, config);
                    add(Event::Publish(me), state, None);
                }
            } else if this.raced == self.keys.version + 1
                && self.keys.version < config.versions
                && view.primary != me
            {
                let mut state = *self;
                state.publish(me, config);
                add(Event::Publish(me), state, None);
            }
        }
        if config.lease_race {
            self.race(me, config, add);
        }
    }
}

impl<const N: usize> Member<N> {
    fn take_log(&mut self, source: &Self) {
        (self.log, self.length, self.epoch) = (source.log, source.length, source.epoch);
        (self.writer, self.timeline) = (source.writer, source.timeline);
    }
}
