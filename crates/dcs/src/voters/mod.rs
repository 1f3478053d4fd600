//! Chooses the voters of the embedded store in a cluster of `primacy init`. This module does no I/O.
//!
//! - Their number is odd: with two voters, the loss of either host would stop the primary.
//! - They spread over the sites, so that the store survives the loss of one.
//! - A sole vote is on the leader's host, so that the loss of a standby stops nothing.
//! - No vote moves for another reason. A silent voter keeps its vote, because it may only be rebooting.
//! - A stop never reduces their number. The last host would be needed for the next start, and a snapshot of it would be a majority.
//!
//! A move adds one voter, and then removes another. [`Seats::goal`] is recorded before that, so the even number that an interruption leaves
//! differs from the recorded one. An even number that an operator has chosen equals it.

#[cfg(test)]
mod tests;

use primacy_model::{Cluster, State};

use crate::{Host, Majority, Roster, StoreMemberState};

/// The number of voters, unless an operator has added more, or there are fewer hosts.
const VOTES: usize = 3;

/// A host that has a vote, or could get one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seat {
    pub host: Host,
    /// `None` if the host is not a member of the store.
    pub state: Option<StoreMemberState>,
    pub responds: bool,
    /// Its member holds the leader lock.
    pub leads: bool,
    /// It has a member whose PostgreSQL is neither stopping nor stopped.
    pub serves: bool,
    /// The host stops, or is being removed.
    pub leaves: bool,
}

impl Seat {
    fn is_catching_up(&self) -> bool {
        self.state == Some(StoreMemberState::CatchingUp)
    }
}

/// A change of the voters, with the host's address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VoteChange {
    Add(String),
    /// Completes an addition that may have been interrupted.
    Complete(String),
    Remove(String),
}

/// All hosts of a store at one time.
#[derive(Clone, Debug, Default)]
pub struct Seats {
    pub all: Vec<Seat>,
    /// [`Roster::wanted_voters`].
    pub recorded: Option<usize>,
}

/// The reasons against giving a host the next vote, the weightiest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Objections {
    votes_of_site: usize,
    has_no_vote: bool,
    is_silent: bool,
    is_catching_up: bool,
    was_removed: bool,
    /// Removing the leader of the store would cause an election.
    follows_in_store: bool,
    lacks_leader_lock: bool,
}

impl Seats {
    /// The caller decides which hosts without a vote respond.
    pub fn new(
        roster: &Roster,
        store: &Majority,
        cluster: &Cluster,
        responds: impl Fn(&Host) -> bool,
    ) -> Self {
        let hosts = &roster.hosts;
        let unregistered = (store.members.iter())
            .filter(|it| hosts.iter().all(|host| host.address != it.address))
            .map(|it| Host {
                address: it.address.clone(),
                ..Host::default()
            });
        let seat = |mut host: Host| {
            let voter = store.members.iter().find(|it| it.address == host.address);
            let name = host.name.as_deref().filter(|_| !host.is_witness);
            let member = name.and_then(|it| cluster.member(it));
            host.site = host.site.or_else(|| voter?.site.clone());
            Seat {
                state: voter.map(|it| it.state),
                responds: voter.map_or_else(
                    || responds(&host),
                    |it| it.state != StoreMemberState::Silent,
                ),
                leads: member.is_some_and(|it| cluster.is_led_by(&it.name)),
                serves: member.is_some_and(|it| {
                    !matches!(it.data.state, Some(State::Stopping | State::Stopped))
                }),
                leaves: false,
                host,
            }
        };
        Seats {
            recorded: roster.wanted_voters,
            all: hosts
                .iter()
                .cloned()
                .chain(unregistered)
                .map(seat)
                .collect(),
        }
    }

    /// Returns the present members of the store.
    pub fn voters(&self) -> impl Iterator<Item = &Seat> {
        self.all.iter().filter(|it| it.state.is_some())
    }

    /// A store without a record keeps its number.
    fn wanted(&self) -> usize {
        self.recorded.unwrap_or_else(|| self.voters().count())
    }

    /// Returns the number of voters that the store gets if it has enough hosts. It is odd.
    pub fn goal(&self) -> usize {
        (self.wanted().max(VOTES) - 1) / 2 * 2 + 1
    }

    /// Returns the hosts that should vote. A majority of them responds. Among equal hosts, the first is chosen.
    pub fn choose(&self) -> Vec<&Seat> {
        let is_eligible = |it: &&Seat| !it.leaves && (it.responds || it.state.is_some());
        let eligible = || self.all.iter().filter(is_eligible);
        let responding = || eligible().filter(|it| it.responds);
        let limit = self
            .goal()
            .min(eligible().count())
            .min(2 * responding().count());
        if limit < VOTES {
            let rank = |it: &&Seat| {
                (
                    it.is_catching_up(),
                    !it.leads,
                    it.host.is_witness,
                    it.state.is_none(),
                )
            };
            return Vec::from_iter(responding().min_by_key(rank));
        }
        let minority = (limit - 1) / 2;
        let mut chosen: Vec<&Seat> = Vec::new();
        for _ in 0..=2 * minority {
            let admits_silent = chosen.iter().filter(|it| !it.responds).count() < minority;
            let others =
                eligible().filter(|it| !chosen.contains(it) && (it.responds || admits_silent));
            let next = others.min_by_key(|seat| {
                // An unknown site is no reason to take a vote, or to give one.
                let votes_of_site = match (&seat.host.site, seat.state) {
                    (None, Some(_)) => 0,
                    (None, None) => usize::MAX,
                    (site, _) => chosen.iter().filter(|it| it.host.site == *site).count(),
                };
                Objections {
                    votes_of_site,
                    has_no_vote: seat.state.is_none(),
                    is_silent: !seat.responds,
                    is_catching_up: seat.is_catching_up(),
                    was_removed: seat.host.was_removed,
                    follows_in_store: seat.state != Some(StoreMemberState::Leader),
                    lacks_leader_lock: !seat.leads,
                }
            });
            chosen.extend(next);
        }
        chosen
    }

    /// Returns the steps to the chosen voters, in an order that keeps the quorum: working voters are removed last.
    pub fn changes(&self) -> Vec<VoteChange> {
        let chosen = self.choose();
        if chosen.is_empty() {
            return Vec::new();
        }
        let removals = |works: bool| {
            let surplus = self.voters().filter(|it| !chosen.contains(it));
            surplus
                .filter(move |it| works == (it.responds && !it.is_catching_up()))
                .map(|it| VoteChange::Remove(it.host.address.clone()))
        };
        let additions = chosen.iter().filter_map(|it| match it.state {
            None => Some(VoteChange::Add(it.host.address.clone())),
            _ => it
                .is_catching_up()
                .then(|| VoteChange::Complete(it.host.address.clone())),
        });
        removals(false)
            .chain(additions)
            .chain(removals(true))
            .collect()
    }

    /// Returns the hosts among which the agents may choose, or `None` if they must keep an even number that an operator has chosen.
    fn left_to_agents(&self) -> Option<Seats> {
        let mut seats = self.clone();
        seats
            .all
            .retain(|it| it.state.is_some() || !it.host.was_removed);
        let present = self.voters().count();
        (present != self.wanted() || seats.choose().len() >= present).then_some(seats)
    }

    /// Returns the changes that need no operator. They undo no `store members` command, and wait while a voter is silent.
    pub fn unattended_changes(&self) -> Vec<VoteChange> {
        let is_complete = self
            .voters()
            .all(|it| it.responds && it.host.name.is_some());
        let seats = self.left_to_agents().filter(|_| is_complete);
        seats.map_or_else(Vec::new, |it| it.changes())
    }

    fn quorum_needs(&self, address: &str) -> bool {
        let others = self.voters().filter(|it| it.host.address != address);
        2 * others
            .filter(|it| it.responds && !it.is_catching_up())
            .count()
            <= self.voters().count()
    }

    /// Returns whether the stop of the host at `address` leaves other voters without a quorum, because no host can take its vote.
    pub fn stop_ends_quorum(&self, address: &str) -> bool {
        self.voters().count() >= VOTES
            && self.quorum_needs(address)
            && self.handover(address).is_empty()
    }

    /// Returns the changes that move the vote of the stopping host at `address` to another host, or that complete such a move.
    ///
    /// There are none if the quorum remains, or if no other member needs the store. There are none either if a voter has not registered,
    /// because it would not get its vote back.
    pub fn handover(&self, address: &str) -> Vec<VoteChange> {
        let mut after = self.clone();
        for seat in &mut after.all {
            // Automation may stop several hosts at once. Each stops its PostgreSQL first.
            let is_no_heir = seat.state.is_none() && !seat.serves && !seat.host.is_witness;
            seat.leaves = seat.host.address == address || is_no_heir;
        }
        let stays = |seat: &&Seat| seat.responds && !seat.leaves;
        let present = self.voters().count();
        let is_needed = after.all.iter().filter(stays).any(|it| it.serves);
        let are_registered = self.voters().all(|it| it.host.name.is_some());
        let settled = self
            .left_to_agents()
            .map_or(present, |it| it.choose().len());
        let keeps_number = after.choose().len() >= present.min(settled);
        if self.quorum_needs(address) && is_needed && are_registered && keeps_number {
            after.changes()
        } else {
            Vec::new()
        }
    }
}
