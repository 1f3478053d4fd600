//! What the machine remembers for the rules in `seal`, and its responses to other members.

use jiff::Timestamp;
use primacy_model::{Cluster, JournalEvent, JournalKind, TakeoverMethod, Version, WalReceiver};

use super::{Seal, SealRequest, Silence, rules};
use crate::machine::observation::comes_from;
use crate::machine::{Action, Machine, Pass, RACE_VIEW_LIMIT};
use crate::time::Moment;

impl Machine {
    pub(crate) fn leader_silent(
        &mut self,
        silence: Silence,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        if silence.is_suspicious {
            let seconds = now.since(silence.since).as_secs_f64();
            let text = format!("{} has not responded for {seconds:.2} s", silence.leader);
            let event = JournalEvent::LeaderSilent {
                leader: silence.leader.clone(),
                silence: now.since(silence.since).try_into().unwrap_or_default(),
            };
            self.record_event(JournalKind::Event, (text, Some(event)), now, wall, actions);
        }
        // A slow store is read while the second half of the timeout passes.
        self.passes.rerun_requested = true;
        self.memory.seal.silence = Some(silence);
    }

    pub(crate) fn leader_responds(
        &mut self,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        if let Some(silence) = self.memory.seal.silence.take() {
            self.prolong_false_alarm(now.since(silence.since), wall);
            // The agent also ends a silence if it can no longer watch that leader.
            if silence.is_suspicious
                && !self.global.pause
                && self.known_leader().as_ref() == Some(&silence.leader)
            {
                let text = format!("{} responds again", silence.leader);
                self.record_event(
                    JournalKind::Event,
                    (text, Some(JournalEvent::LeaderResponds)),
                    now,
                    wall,
                    actions,
                );
            }
        }
        self.passes.rerun_requested |= self.memory.seal.promise.is_some();
    }

    /// Another member asks this one to refuse the leader's WAL. The response comes with a later decision, unless this member is waiting for
    /// responses itself. Two candidates would then wait for each other until their requests time out, and the one with less WAL could
    /// take over. The waiting pass decides on the same view and observation, so the earlier response is as safe.
    pub(crate) fn asked_to_seal(
        &mut self,
        id: u64,
        request: SealRequest,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        self.memory.seal.requested = Some(request.clone());
        self.seal_requests.push((id, request));
        self.passes.rerun_requested = true;
        if self.answers_are_current(now) {
            self.answer_seal_requests(now, wall, actions);
        }
    }

    /// Updates what depends on the state of the store.
    pub(crate) fn follow_seal(&mut self, cluster: &Cluster, now: Moment) {
        let memory = &mut self.memory.seal;
        memory.may_claim_sync &= !cluster.sync.has_leader(&self.local.name);
        if memory.current(cluster).is_none()
            && let Some(seal) = memory.promise.take()
        {
            let is_unchanged = seal.leader.as_ref() == cluster.leader_name();
            memory.counts.without_takeover += u64::from(is_unchanged);
            self.memory.follow.configured = None;
        }
        let memory = &mut self.memory.seal;
        if let Some(leader) = cluster.leader_name()
            && memory
                .leader_since
                .as_ref()
                .is_none_or(|(name, _)| name != leader)
        {
            memory.leader_since = Some((leader.clone(), now));
        }
    }

    /// Before the first decision: the agent before this one may have sealed this member.
    pub(crate) fn restore_seal(&mut self, now: Moment) {
        let Some(cluster) = self
            .view
            .as_ref()
            .filter(|_| !self.memory.seal.checked_at_start)
        else {
            return;
        };
        self.memory.seal.checked_at_start = true;
        let wal = self.server.wal.as_ref();
        // A sealed member may have been copying WAL from another standby.
        let is_from_leader = |receiver: &WalReceiver| {
            let leader = cluster
                .leader_member()
                .filter(|it| it.data.connection().is_some());
            receiver.sender_host.is_some() && leader.is_some_and(|it| comes_from(receiver, it))
        };
        let receives = wal.is_some_and(|wal| {
            wal.receiver.as_ref().is_some_and(is_from_leader) || wal.is_primary()
        });
        if self.local.takeover_method != TakeoverMethod::Unsupported
            && !receives
            && cluster.sync.has_standby(&self.local.name)
            && let Some(version) = cluster.sync.version
        {
            self.memory.seal.promise = Some(Seal {
                version,
                since: now,
                leader: cluster.leader_name().cloned(),
                is_effective: false,
                has_copied: false,
            });
        }
    }

    /// A leader on a new timeline is a new leader. It may have the name of the last one, if this member has missed another in between.
    pub(crate) fn note_leader_timeline(&mut self, now: Moment) {
        let memory = &mut self.memory.seal;
        if let Some(leader) = self.view.as_ref().and_then(Cluster::leader_member)
            && let Some(timeline) = leader.data.timeline
            && memory
                .leader_timeline
                .replace(timeline)
                .is_some_and(|last| last != timeline)
        {
            memory.leader_since = Some((leader.name.clone(), now));
        }
    }

    /// Remembers the leader that this server streams from.
    pub(crate) fn note_followed_leader(&mut self) {
        let receiver = self
            .server
            .wal
            .as_ref()
            .and_then(|wal| wal.receiver.as_ref());
        if let (Some(receiver), Some(view)) = (receiver, &self.view)
            && let Some(leader) = view.leader_member()
            && let Some(followed) = rules::followed_leader(
                view,
                receiver,
                self.server.process,
                comes_from(receiver, leader),
            )
        {
            self.memory.seal.followed = Some(followed);
        }
    }

    /// Responds to the members that have asked for a seal, as far as the response is known.
    pub(crate) fn answer_seal_requests(
        &mut self,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        for (id, request) in std::mem::take(&mut self.seal_requests) {
            let situation = self.situation(None, now, wall);
            let report = self.view.as_ref().and_then(|cluster| {
                let seal = self.memory.seal.current(cluster)?;
                rules::report(&situation, cluster, seal)
                    .filter(|report| report.version == request.version)
            });
            let answer = match report {
                Some(report) => Ok(report),
                None => match rules::refusal(&situation, &request) {
                    Some(reason) => Err(reason),
                    None => {
                        self.seal_requests.push((id, request));
                        continue;
                    }
                },
            };
            actions.push(Action::AnswerSeal { id, answer });
        }
        if self.seal_requests.is_empty() {
            self.memory.seal.requested = None;
        }
    }

    /// The promise holds from the moment of the decision, also if the server cannot end its stream.
    pub(crate) fn begin_seal(&mut self, version: Version, now: Moment) {
        let leader = self.known_leader();
        let memory = &mut self.memory.seal;
        memory.counts.seals += u64::from(memory.promise.is_none());
        memory.promise = Some(Seal {
            version,
            since: memory.promise.as_ref().map_or(now, |seal| seal.since),
            leader,
            is_effective: false,
            has_copied: memory.promise.as_ref().is_some_and(|seal| seal.has_copied),
        });
        self.memory.follow.configured = None;
    }

    /// Whether the responses of other members may still be used.
    pub(crate) fn answers_are_current(&self, now: Moment) -> bool {
        // The observation of a hung server alone takes longer than the limit. No other member can have led while the lease holds.
        let limit = match self.lease.is_held(now) {
            true => RACE_VIEW_LIMIT + self.observation_budget(),
            false => RACE_VIEW_LIMIT,
        };
        let stale = now.since(self.read.received_at) > limit;
        self.pass == Pass::Asking && !(self.read.leader_changed || stale || self.passes.job_ended)
    }
}
