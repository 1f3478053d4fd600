//! The response to `GET /patroni`, of an agent or of Patroni.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use primacy_model::api::{StatusDocument, Word};
use primacy_model::{Lsn, Member, PendingRestart, Problem, Role, State, Timeline};

use crate::Remote;

/// Maximum time for the status of a member. A leader race would not wait longer for it either.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// What a member reports now. A field that it omits has its default, which is 0 for a WAL position.
#[derive(Clone, Debug, Default)]
pub struct Status {
    pub state: Option<Word<State>>,
    /// The server runs, and has reported its position and its start.
    pub is_running: bool,
    /// The server is not in recovery, whatever the role of its agent.
    pub is_primary: bool,
    /// The agent holds the leader lock, and knows that the cluster is a standby cluster.
    pub is_standby_leader: bool,
    pub system_identifier: Option<String>,
    pub timeline: Option<Timeline>,
    /// The end of the WAL that the server has written, received, or replayed.
    pub position: Lsn,
    /// On a primary, the same as `position`.
    pub replayed: Lsn,
    pub streams: bool,
    /// The server's own WAL may extend beyond `position`.
    pub is_replaying_local_wal: bool,
    pub is_replay_paused: bool,
    /// `recovery_min_apply_delay` is set. After a change of the leader, the server streams only when that time has passed.
    pub is_replay_delayed: bool,
    /// The start of the postmaster, on the member's clock.
    pub started_at: Timestamp,
    /// The time by which the member's clock is ahead of this host's. Only [`Status::read`] knows it.
    pub clock_offset: SignedDuration,
    pub has_pending_restart: bool,
    pub pending: PendingRestart,
    pub problems: Vec<Problem>,
}

impl Status {
    pub async fn read(remote: &Remote, member: &Member) -> Result<Self, String> {
        let sent = Timestamp::now();
        let answer = remote.get(member, "", STATUS_TIMEOUT).await?;
        let offset = answer
            .date
            .map(|it| clock_offset(it, sent, Timestamp::now()));
        Ok(Status {
            clock_offset: offset.unwrap_or_default(),
            ..Self::of(&StatusDocument::parse(&answer.body).unwrap_or_default())
        })
    }

    pub fn of(document: &StatusDocument) -> Self {
        let wal = document.xlog.clone().unwrap_or_default();
        let (replayed, started_at) = (
            wal.location.or(wal.replayed_location),
            document.started_at(),
        );
        Status {
            state: document.state.clone(),
            is_running: document.is_running() && replayed.is_some() && started_at.is_some(),
            is_primary: wal.location.is_some(),
            is_standby_leader: document.has_role(Role::StandbyLeader),
            system_identifier: document.database_system_identifier.clone(),
            timeline: document.timeline,
            position: replayed.max(wal.received_location).unwrap_or_default(),
            replayed: replayed.unwrap_or_default(),
            streams: document.streams(),
            is_replaying_local_wal: wal.replaying_local_wal,
            is_replay_paused: wal.paused,
            is_replay_delayed: wal.replay_delayed,
            started_at: started_at.unwrap_or_default(),
            clock_offset: SignedDuration::ZERO,
            has_pending_restart: document.pending_restart,
            pending: document.pending_restart_reason.clone().unwrap_or_default(),
            problems: document.problems.clone(),
        }
    }

    /// Returns the timeline if the server is a primary.
    pub fn primary_timeline(&self) -> Option<Timeline> {
        self.timeline.filter(|_| self.is_primary)
    }
}

/// Returns the smallest offset of a member's clock that explains the `Date` of its response, which has whole seconds.
fn clock_offset(date: Timestamp, sent: Timestamp, received: Timestamp) -> SignedDuration {
    let least = date.duration_since(received);
    let most = date.duration_since(sent) + SignedDuration::from_secs(1);
    SignedDuration::ZERO.max(least).min(most)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_count_as_equal_unless_the_date_contradicts_it() {
        let at = |millis| Timestamp::from_millisecond(millis).unwrap();
        for (date, expected) in [(100_000, 0), (160_000, 59_300), (40_000, -59_600)] {
            let offset = clock_offset(at(date), at(100_600), at(100_700));
            assert_eq!(offset.as_millis(), expected);
        }
    }
}
