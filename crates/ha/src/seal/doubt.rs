//! Decides whether a leader must doubt that it still leads.
//!
//! A takeover ignores the lease, so a leader that is cut off can be deposed without noticing. It acknowledges no synchronous commit then,
//! but it would serve stale reads, and acknowledge commits that wait for no standby. So the leader keeps a deadline before which no takeover
//! is expected. From the deadline on, it fails the health checks of a leader, releases its addresses, and suspends its server. Two things move the deadline:
//!
//! - Contact with the members. A takeover needs the silence of q+1 voters, and of more than half of the other members (`rules.rs`).
//! - A read of the store that shows no successor.
//!
//! After half of the silence timeout without either, the leader asks the store and the members. A prompt response therefore arrives
//! before the deadline.
//!
//! A host that was frozen finds old pulses and confirmations in its sockets. So after the deadline, only responses count, each from the
//! time at which its request was sent.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_config::{GlobalConfig, SynchronousMode};
use primacy_model::{Cluster, Member, MemberName, Role, SyncState};

use super::Pulse;
use crate::time::Moment;

/// The state of a member from which its [`Doubt`] follows.
#[derive(Clone, Copy, Debug)]
pub struct Leadership<'a> {
    pub name: &'a MemberName,
    pub role: Role,
    pub has_lease: bool,
    /// `None` after a read that failed.
    pub view: Option<&'a Cluster>,
    /// What this member has written to `/sync` since it read the view. Its standbys may already act on that.
    pub written_sync: Option<&'a SyncState>,
    pub global: &'a GlobalConfig,
    /// Minimum silence after which standbys take over.
    pub silence_timeout: Duration,
    /// All members have promised not to take over before this time.
    pub promised_until: Option<Moment>,
}

/// What a leader knows about the possibility of a takeover.
#[derive(Clone, Debug, Default)]
pub struct Doubt {
    /// `None` while no takeover is possible.
    rivals: Option<Rivals>,
    /// The last contact with each of them.
    contacts: BTreeMap<MemberName, Moment>,
    deadline: Moment,
    /// When the last requests were sent.
    asked_at: Moment,
    /// When the first requests were sent that have not moved the deadline into the future.
    unanswered_since: Option<Moment>,
    has_released: bool,
    /// The leader is a primary, or is being promoted. Before that, it has nothing to release or to suspend.
    accepts_writes: bool,
}

/// The members that can depose this leader, as it last read them.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Rivals {
    /// All other members, with the addresses of their agents.
    members: BTreeMap<MemberName, Option<String>>,
    voters: Vec<MemberName>,
    quorum: usize,
    timeout: Duration,
}

impl Rivals {
    fn of(state: &Leadership<'_>, cluster: &Cluster) -> Option<Rivals> {
        let written = state.written_sync.filter(|it| !it.standbys.is_empty());
        let sync = written.unwrap_or(&cluster.sync);
        let others = || cluster.members.iter().filter(|it| it.name != *state.name);
        let address = |it: &Member| (it.name.clone(), it.data.api_url.clone());
        let mut voters: Vec<MemberName> = others().map(|it| it.name.clone()).collect();
        voters.retain(|name| sync.has_standby(name));
        let quorum = sync.quorum as usize;
        // Another agent can begin to seal while this leader is cut off, for example when its server with `synchronous_commit = off` stops.
        let may_seal =
            |it: &Member| it.data.seals || it.name != *state.name && it.data.release.is_some();
        let is_possible = voters.len() > quorum
            && sync.has_leader(state.name)
            && state.global.synchronous_mode != SynchronousMode::Off
            && state.global.standby_cluster.is_none()
            && !state.global.pause
            && !state.silence_timeout.is_zero()
            && cluster.members.iter().all(may_seal);
        is_possible.then(|| Rivals {
            members: others().map(address).collect(),
            voters,
            quorum,
            timeout: state.silence_timeout,
        })
    }
}

impl Doubt {
    /// Returns whether the leader key or `/sync` names another leader.
    pub fn has_successor(me: &MemberName, cluster: &Cluster) -> bool {
        cluster.leader_name().is_some_and(|name| name != me)
            || cluster.sync.leader.is_some() && !cluster.sync.has_leader(me)
    }

    /// Applies the current state of this member. Returns whether [`Doubt::wake_at`] may have changed.
    pub fn follow(&mut self, state: &Leadership<'_>, now: Moment) -> bool {
        let before = (self.rivals.clone(), self.deadline, self.accepts_writes);
        self.accepts_writes = state.role.accepts_writes();
        match state.view {
            _ if !state.has_lease => self.rivals = None,
            Some(view) if !Doubt::has_successor(state.name, view) => {
                self.rivals = Rivals::of(state, view);
            }
            _ => {}
        }
        if let Some(rivals) = &self.rivals {
            self.contacts
                .retain(|name, _| rivals.members.contains_key(name));
            // Promises count only while the leader relies on them: a member that has joined since has made none.
            let promised_until = state.promised_until.unwrap_or_default();
            let latest = now + rivals.timeout;
            self.deadline = self.deadline.min(latest.max(promised_until));
            if before.0.is_none() {
                self.extend(latest, now);
            }
            self.extend(promised_until, now);
        }
        before.0 != self.rivals || before.1 != self.deadline || before.2 != self.accepts_writes
    }

    /// Returns whether another member may lead by now.
    pub fn is_doubted(&self, now: Moment) -> bool {
        self.rivals.is_some() && now >= self.deadline
    }

    /// Returns whether the leader has released its addresses.
    pub fn has_released(&self) -> bool {
        self.has_released
    }

    /// Returns whether the deadline has not passed, but is near.
    pub fn is_near(&self, now: Moment) -> bool {
        self.lacks_contact(now) && !self.is_doubted(now)
    }

    /// Records a pulse from a member, or its confirmation of new WAL.
    pub fn record_contact(&mut self, sender: &str, now: Moment) {
        let mut names = self.rivals.iter().flat_map(|it| it.members.keys());
        if let Some(name) = names.find(|name| name.matches_application_name(sender))
            && !self.is_doubted(now)
        {
            self.note(name.clone(), now, now);
        }
    }

    /// Records how a standby sees the leader. A standby that cannot read the store knows no leader, sends no pulses, and cannot take over.
    /// But after the deadline, it may have taken over, and have lost the store and its role since.
    pub fn record_response(
        &mut self,
        me: &MemberName,
        standby: MemberName,
        pulse: &Pulse,
        sent: Moment,
        now: Moment,
    ) {
        match &pulse.leader {
            None if !self.is_doubted(now) => self.note(standby, sent, now),
            Some(leader) if leader == me => self.note(standby, sent - pulse.silence, now),
            _ => {}
        }
    }

    /// Records a read of the store that showed no successor.
    pub fn record_read(&mut self, sent: Moment, now: Moment) {
        if let Some(rivals) = &self.rivals {
            self.extend(sent + rivals.timeout, now);
        }
    }

    /// If requests are due, returns the agents to ask besides the store, and the time after which a response is useless.
    pub fn ask(&mut self, now: Moment) -> Option<(BTreeMap<MemberName, String>, Duration)> {
        let rivals = self.rivals.as_ref()?;
        if now < self.next_request()? {
            return None;
        }
        self.asked_at = now;
        self.unanswered_since.get_or_insert(now);
        let members = rivals.members.iter();
        let urls = members.filter_map(|(name, url)| Some((name.clone(), url.clone()?)));
        Some((urls.collect(), rivals.timeout))
    }

    /// Returns `Some(true)` if the leader must release its addresses now, and `Some(false)` if that has ended. A response that leaves less
    /// than half of the timeout does not end it, so that a slow store does not move the addresses with every read.
    pub fn change(&mut self, now: Moment) -> Option<bool> {
        let releases = match self.has_released {
            true => self.lacks_contact(now),
            false => self.release_at().is_some_and(|at| now >= at),
        };
        (std::mem::replace(&mut self.has_released, releases) != releases).then_some(releases)
    }

    /// Returns the latest time for the next calls of [`Doubt::ask`] and [`Doubt::change`].
    pub fn wake_at(&self) -> Option<Moment> {
        let release = self.release_at().filter(|_| !self.has_released);
        self.next_request().into_iter().chain(release).min()
    }

    fn margin(&self) -> Option<Duration> {
        Some(self.rivals.as_ref()?.timeout / 2)
    }

    fn lacks_contact(&self, now: Moment) -> bool {
        self.margin().is_some_and(|it| now + it >= self.deadline)
    }

    fn next_request(&self) -> Option<Moment> {
        let margin = self.margin()?;
        Some((self.deadline - margin).max(self.asked_at + margin))
    }

    /// An agent that wakes after the deadline gives the store the usual time to respond.
    fn release_at(&self) -> Option<Moment> {
        let at = self.deadline.max(self.unanswered_since? + self.margin()?);
        self.accepts_writes.then_some(at)
    }

    fn note(&mut self, member: MemberName, contact: Moment, now: Moment) {
        let Some(rivals) = &self.rivals else { return };
        let last = self.contacts.entry(member).or_default();
        *last = contact.max(*last);
        let nth_oldest = |names: Vec<&MemberName>, index: usize| {
            let last = |name| self.contacts.get(name).copied().unwrap_or_default();
            let mut contacts: Vec<Moment> = names.into_iter().map(last).collect();
            contacts.sort();
            contacts[index]
        };
        let (voters, members) = (rivals.voters.iter(), rivals.members.keys());
        let silent_since = match self.is_doubted(now) {
            // Any voter may have been promoted meanwhile.
            true => nth_oldest(voters.collect(), 0),
            false => nth_oldest(voters.collect(), rivals.quorum)
                .max(nth_oldest(members.collect(), rivals.members.len() / 2)),
        };
        self.extend(silent_since + rivals.timeout, now);
    }

    fn extend(&mut self, deadline: Moment, now: Moment) {
        if deadline > self.deadline.max(now) {
            self.deadline = deadline;
            self.unanswered_since = None;
        }
    }
}

mod machine;
#[cfg(test)]
mod tests;
