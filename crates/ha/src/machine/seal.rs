//! What the machine remembers for the rules in `seal`, and its responses to other members.

use jiff::Timestamp;
use primacy_model::{Cluster, JournalKind, TakeoverMethod};

use super::sight::comes_from;
use super::{Action, Machine, Pass};
use crate::decision::Step;
use crate::seal::{Seal, SealRequest, Silence, rules};
use crate::time::Moment;

impl Machine {
    pub(super) fn leader_silent(
        &mut self,
        silence: Silence,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        if silence.is_suspicious {
            let seconds = now.since(silence.since).as_secs_f64();
            let text = format!("{} has not responded for {seconds:.2} s", silence.leader);
            self.tell(JournalKind::Event, text, now, wall, actions);
        }
        // A slow store is read while the second half of the timeout passes.
        self.again = true;
        self.memory.seal.silence = Some(silence);
    }

    pub(super) fn leader_responds(&mut self) {
        self.memory.seal.silence = None;
        self.again |= self.memory.seal.seal.is_some();
    }

    /// Another member asks this one to refuse the leader's WAL. The response comes with a later decision.
    pub(super) fn asked_to_seal(&mut self, id: u64, request: SealRequest) {
        self.memory.seal.requested = Some(request.clone());
        self.seal_requests.push((id, request));
        self.again = true;
    }

    /// Updates what depends on the state of the store.
    pub(super) fn follow_seal(&mut self, cluster: &Cluster, now: Moment) {
        let memory = &mut self.memory.seal;
        memory.may_claim_sync &= !cluster.sync.has_leader(&self.local.name);
        if memory.current(cluster).is_none()
            && let Some(seal) = memory.seal.take()
        {
            let is_unchanged = seal.leader.as_ref() == cluster.leader_name();
            memory.counts.without_takeover += u64::from(is_unchanged);
            self.memory.following = None;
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
    pub(super) fn restore_seal(&mut self, now: Moment) {
        let Some(cluster) = self
            .view
            .as_ref()
            .filter(|_| !self.memory.seal.checked_at_start)
        else {
            return;
        };
        self.memory.seal.checked_at_start = true;
        let wal = self.server.wal.as_ref();
        let receives = wal.is_some_and(|wal| wal.receiver.is_some() || wal.is_primary());
        if self.local.takeover_method != TakeoverMethod::Unsupported
            && !receives
            && cluster.sync.has_standby(&self.local.name)
            && let Some(version) = cluster.sync.version
        {
            self.memory.seal.seal = Some(Seal {
                version,
                since: now,
                leader: cluster.leader_name().cloned(),
                is_effective: false,
            });
        }
    }

    /// Remembers the leader that this server streams from.
    pub(super) fn note_followed_leader(&mut self) {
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
    pub(super) fn answer_seal_requests(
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
    pub(super) fn begin_seal(&mut self, step: &Step, now: Moment) {
        let Step::Seal(version) = step else { return };
        let leader = self.known_leader();
        let memory = &mut self.memory.seal;
        memory.counts.seals += u64::from(memory.seal.is_none());
        memory.seal = Some(Seal {
            version: *version,
            since: memory.seal.as_ref().map_or(now, |seal| seal.since),
            leader,
            is_effective: false,
        });
        self.memory.following = None;
    }

    /// Whether the responses of other members may still be used.
    pub(super) fn answers_are_current(&self, now: Moment) -> bool {
        let stale = now.since(self.view_at) > super::RACE_VIEW_LIMIT;
        self.pass == Pass::Asking && !(self.leader_changed || stale || self.job_ended)
    }
}
