//! Gives an election as much time as the disks need.
//!
//! A candidate saves its vote, a voter saves it too, and the winner writes twice more before it sends its first message. openraft begins a new
//! election whenever its election timeout has passed, so on slow disks each election would end the previous one. A member therefore postpones
//! its next candidacy in proportion to the delays that it has observed, which are negligible on fast disks. It still votes meanwhile, and the
//! time of a candidacy has no effect on Raft's safety.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::rt::{Instant as _, WatchReceiver};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use crate::types::{LogId, Raft, Vote, VoteResponse};

/// Maximum time that a candidate waits for a vote, and that it postpones an election. A store whose writes need a third of this time
/// cannot renew leases anyway.
pub(crate) const VOTE_TIMEOUT: Duration = Duration::from_secs(10);

/// How many times an observed delay a member waits: two writes of the winner, and one as a margin.
const PATIENCE: u32 = 3;

/// Minimum time for which a leader continues without responses from a majority. openraft's `quorum_loss_probe_interval` would silence it
/// after less than a second, which a busy voter or a slow link can exceed.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(4);

/// Decides whether openraft may begin an election on this member.
#[derive(Default)]
pub(crate) struct Elections {
    raft: OnceLock<Raft>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// False while a member whose file was lost or old catches up.
    may_stand: bool,
    /// Whether the vote that was saved last is that of an elected leader.
    has_leader: bool,
    postponed_until: Option<Instant>,
    /// When a voter first reported a longer log. The next leader clears it.
    behind_since: Option<Instant>,
}

impl Elections {
    pub(crate) fn attach(&self, raft: &Raft) {
        self.raft.get_or_init(|| raft.clone());
    }

    /// Permits this member to stand for election.
    pub(crate) fn allow(&self) {
        self.state.lock().may_stand = true;
        self.apply();
    }

    /// Takes a vote that this member has begun to save at `began`. Call it before openraft continues, because its timer has kept running.
    pub(crate) fn saved(self: &Arc<Self>, vote: &Vote, began: Instant) {
        let mut state = self.state.lock();
        // The delays of an earlier election no longer count.
        state.postponed_until = None;
        state.has_leader = vote.is_committed();
        if state.has_leader {
            state.behind_since = None;
        }
        drop(state);
        self.postpone(began);
    }

    /// Takes the response to a request for a vote, which this member has sent at `began` with `own_log` as its last entry.
    pub(crate) fn answered(
        self: &Arc<Self>,
        response: &VoteResponse,
        own_log: Option<LogId>,
        began: Instant,
    ) {
        if self.state.lock().has_leader {
            // A late response must not delay the next election.
            return;
        }
        if response.vote_granted {
            self.postpone(began);
        } else if response.last_log_id > own_log {
            // The voter with the longer log needs several writes to overtake this member's term, so each further rejection gives it more time.
            let since = *self.state.lock().behind_since.get_or_insert(began);
            self.postpone(since);
        }
    }

    /// Takes a write to the log that this member has begun at `began`. The leader's heartbeats have waited behind it, while the election timer
    /// has kept running, so they need time to arrive.
    pub(crate) fn was_busy(self: &Arc<Self>, began: Instant) {
        if let Some(raft) = self.raft.get() {
            let timeout = Duration::from_millis(raft.config().election_timeout_max);
            self.postpone_by(timeout.min(began.elapsed()));
        }
    }

    /// Returns whether this leader has lost its majority, and must send nothing for now. A voter that still hears from it refuses its vote
    /// to the others, which may need it. Silence and sending alternate, because the others may need this member instead.
    pub(crate) fn gives_way(&self) -> bool {
        let Some(raft) = self.raft.get() else {
            return false;
        };
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let has_other_voters = metrics.membership_config.voter_ids().nth(1).is_some();
        let timeout = Duration::from_millis(raft.config().election_timeout_max);
        let confirmed = metrics.last_quorum_acked.filter(|_| has_other_voters);
        confirmed.is_some_and(|at| is_silent_after(at.into_inner().elapsed(), timeout))
    }

    /// Postpones the next candidacy in proportion to the time since `began`.
    fn postpone(self: &Arc<Self>, began: Instant) {
        self.postpone_by(VOTE_TIMEOUT.min(began.elapsed() * PATIENCE));
    }

    fn postpone_by(self: &Arc<Self>, delay: Duration) {
        let until = Instant::now() + delay;
        let mut state = self.state.lock();
        state.postponed_until = state.postponed_until.max(Some(until));
        drop(state);
        self.apply();
        let elections = Arc::downgrade(self);
        tokio::spawn(async move {
            sleep_until(until).await;
            if let Some(elections) = elections.upgrade() {
                elections.apply();
            }
        });
    }

    fn apply(&self) {
        let state = self.state.lock();
        let is_due = state.postponed_until <= Some(Instant::now());
        if let Some(raft) = self.raft.get() {
            raft.runtime_config().elect(state.may_stand && is_due);
        }
    }
}

/// Returns whether a leader is silent when no majority has responded for `age`. A voter needs at most twice `election_timeout` to stand.
fn is_silent_after(age: Duration, election_timeout: Duration) -> bool {
    let silence = 4 * election_timeout;
    let sending = QUORUM_TIMEOUT.max(silence);
    age.as_millis() % (sending + silence).as_millis() >= sending.as_millis()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_without_a_majority_is_silent_in_turns() {
        let is_silent =
            |millis| is_silent_after(Duration::from_millis(millis), Duration::from_millis(700));
        let expected = [false, false, true, true, false, true];
        assert_eq!([0, 3999, 4000, 6799, 6800, 10_800].map(is_silent), expected);
    }
}
