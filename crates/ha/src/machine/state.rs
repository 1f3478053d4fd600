//! The parts of the machine that no rule reads.

use std::time::Duration;

use primacy_model::{
    FailoverRequest, MemberData, MemberName, Role, State, Status, SyncState, Timeline,
};

use super::action::FenceOrder;
use super::rate_limiter::RateLimiter;
use crate::decision::LogLevel;
use crate::lease::short::ShortLease;
use crate::race::state::Peers;
use crate::seal::SealAnswers;
use crate::time::Moment;

/// The renewal of the lease, and the timers that follow it.
#[derive(Debug, Default)]
pub(crate) struct Heartbeat {
    /// A renewal awaits its response.
    pub(crate) renewing: bool,
    /// The `ttl` in the pending request. The configuration may change meanwhile.
    pub(crate) requested_ttl: Duration,
    pub(crate) short: ShortLease,
    /// When the next renewal is due.
    pub(crate) next_renewal: Moment,
    /// When the store confirmed the lock again in failsafe mode.
    pub(crate) regained_at: Option<Moment>,
    /// A lock request had no response, and the store has not been read since.
    pub(crate) acquisition_unverified: bool,
    /// The last order for the fence. Before the first one, it may hold the deadline of a previous agent.
    pub(crate) fence: Option<FenceOrder>,
    /// The end of the lease for which the watchdog was last pinged.
    pub(crate) watched_until: Option<Moment>,
}

/// The last or pending read of the store.
#[derive(Debug, Default)]
pub(crate) struct StoreRead {
    /// The response is outstanding. There is one read at a time, so that the age of each view is known.
    pub(crate) is_pending: bool,
    /// When the read was requested.
    pub(crate) sent_at: Moment,
    /// When the last view arrived.
    pub(crate) received_at: Moment,
    /// The leader key has changed since the request.
    pub(crate) leader_changed: bool,
    /// The view comes from the watch. It suffices only to find that there is nothing to do.
    pub(crate) is_cached: bool,
    /// The view contains a write of `/sync` that was not read back. It suffices only to change `synchronous_standby_names`.
    pub(crate) is_amended: bool,
    /// The last write of `/sync`, until a read that began after it has succeeded.
    pub(crate) written_sync: Option<SyncState>,
}

/// The timing of the HA loop, and what the current pass has collected.
#[derive(Debug, Default)]
pub(crate) struct Passes {
    /// Something has happened that the current pass may have missed.
    pub(crate) rerun_requested: bool,
    /// When the next pass is due.
    pub(crate) next: Moment,
    /// When the next `loop_wait` begins.
    pub(crate) next_regular: Moment,
    /// Steps since the last regular pass.
    pub(crate) steps_in_a_row: u32,
    /// When the pass requested its observation. Earlier observations are ignored.
    pub(crate) observing_since: Moment,
    /// A job has ended since then, so the observation may be outdated.
    pub(crate) job_ended: bool,
    /// When the last step began that may have changed the store.
    pub(crate) acting_since: Moment,
    /// The reports of the other members, if they were asked.
    pub(crate) peers: Option<Peers>,
    /// Their responses about a silent leader.
    pub(crate) answers: SealAnswers,
}

/// What this member last wrote about itself.
#[derive(Debug, Default)]
pub(crate) struct Publication {
    /// The member key.
    pub(crate) member: Option<MemberData>,
    /// When the member key was written.
    pub(crate) at: Moment,
    /// `/status`.
    pub(crate) status: Option<Status>,
}

/// What was logged and recorded last, so that it is not repeated.
#[derive(Debug, Default)]
pub(crate) struct LogState {
    /// The one log line of this `loop_wait` has not been written.
    pub(crate) line_due: bool,
    /// The summary of the last pass.
    pub(crate) outcome: String,
    /// The last logged summary of a pass without a step.
    pub(crate) logged: String,
    /// The other log lines of the last pass.
    pub(crate) lines: Vec<(LogLevel, String)>,
    /// The rate limit of the journal.
    pub(crate) limiter: RateLimiter,
    /// The state that the journal has last recorded.
    pub(crate) recorded: LastRecorded,
    /// The leader when the agent started.
    pub(crate) first_leader: Option<MemberName>,
    /// The last warnings about the names of slots.
    pub(crate) slot_problems: Vec<String>,
    /// The last logged failure of a step, and its time.
    pub(crate) last_failure: Option<(String, Moment)>,
}

/// The state that was last recorded.
#[derive(Debug, Default)]
pub(crate) struct LastRecorded {
    /// `None` until the cluster was read.
    pub(super) leader: Option<Option<MemberName>>,
    /// The end of the last lease that this member has held.
    pub(super) lease_until: Option<Moment>,
    pub(super) store_away: bool,
    pub(super) store_read: Moment,
    /// `None` unless the server is a primary.
    pub(super) commits_wait: Option<bool>,
    /// When the agent last ended a connection for which commits waited. The next observation may come seconds later, if the same fault
    /// delays the store.
    pub(super) commits_waited_at: Option<Moment>,
    pub(super) server: Option<(Role, State, Option<Timeline>)>,
    pub(super) process: Option<i32>,

    /// The upstream, if the server is streaming.
    pub(super) streams: Option<String>,
    pub(super) paused: bool,
    pub(super) request: Option<FailoverRequest>,
}
