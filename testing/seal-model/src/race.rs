//! The leader race for a free lock. As in the agent, members compare the numbers of their timelines, and do not know the epochs.

use crate::config::{Config, Mistake};
use crate::state::{Event, NOBODY, Role, State, bit, has};
use crate::steps::Sink;

impl<const N: usize> State<N> {
    /// Lets a member of `/sync` take the lock if it has enough votes. Any report may be missing, so a member that is ahead does not stop it.
    pub(crate) fn race(&self, me: u8, config: &Config, add: &mut impl Sink<N>) {
        let (this, keys) = (&self.members[me as usize], self.keys);
        let electors = keys.voters | bit(keys.primary);
        if keys.leader != NOBODY || this.view != keys || !has(electors, me) {
            return;
        }
        let votes = (0..N as u8).filter(|voter| {
            *voter != me && has(electors, *voter) && self.votes_for(*voter, me, config)
        });
        if votes.count() < usize::from(keys.quorum) && keys.primary != me {
            return;
        }
        let mut state = *self;
        state.keys.leader = me;
        let this = &mut state.members[me as usize];
        (this.view, this.lease, this.raced) = (state.keys, true, keys.version + 1);
        add(Event::WinRace(me), state, None);
    }

    fn votes_for(&self, voter: u8, candidate: u8, config: &Config) -> bool {
        let (theirs, mine) = (
            &self.members[voter as usize],
            &self.members[candidate as usize],
        );
        if theirs.role != Role::Standby {
            return false;
        }
        let is_same_number = theirs.timeline == mine.timeline;
        if (theirs.timeline, theirs.length) > (mine.timeline, mine.length) {
            return is_same_number
                && self.is_superseded(voter)
                && config.wrong(Mistake::FormerPrimaryAlwaysVotes);
        }
        let is_same_writer = self
            .known_writer(voter)
            .zip(self.known_writer(candidate))
            .map(|(theirs, mine)| theirs == mine);
        let is_ambiguous = (1..=theirs.timeline).contains(&self.keys.ambiguous);
        if is_ambiguous && !config.trusts_numbers() {
            return is_same_number && is_same_writer == Some(true);
        }
        if self.is_superseded(candidate) {
            return is_same_number && is_same_writer == Some(true)
                || config.wrong(Mistake::FormerPrimaryTrustsNumbers);
        }
        !is_same_number
            || is_same_writer.unwrap_or(!self.is_superseded(voter))
            || config.wrong(Mistake::StrangersVote)
    }

    /// Returns whether the member is a former primary, and `/sync` names another one.
    fn is_superseded(&self, member: u8) -> bool {
        self.members[member as usize].writer == member && self.keys.primary != member
    }

    fn known_writer(&self, member: u8) -> Option<u8> {
        let this = &self.members[member as usize];
        (!this.fresh || this.writer == member).then_some(this.writer)
    }
}
