//! Requests that other tasks send to the HA loop.

use std::sync::Arc;
use std::time::Duration;

use primacy_ha::{Answer, FailsafeAnswer, FailsafeLeader, SealReport, SealRequest};
use primacy_model::{Notified, Observation, ScheduledRestart, Verdict};
use tokio::sync::oneshot;

use crate::diagnosis::Diagnosis;

#[derive(Debug)]
pub enum Request {
    /// Run a pass now, because this member has changed the store.
    WakeUp,
    /// Another task has read the store successfully.
    StoreRead,
    /// Publish these problems from now on.
    Diagnosed(Arc<Diagnosis>),
    /// Publish this verdict from now on.
    Judged(Option<Arc<Verdict>>),
    /// Publish this record of the notifications from now on.
    Notified(Option<Notified>),
    /// Write the member key again, and reply when the store has responded. A refusal becomes a problem.
    TestWrite {
        deadline: tokio::time::Instant,
        reply: oneshot::Sender<()>,
    },
    /// Observe PostgreSQL and reply with the result. Requests that arrive during an observation share the next one.
    Observe {
        reply: oneshot::Sender<Arc<Observation>>,
    },
    /// Restart PostgreSQL, and reply when the restart has ended.
    Restart {
        filters: RestartFilters,
        /// How long the start may take; `primary_start_timeout` when absent.
        timeout: Option<Duration>,
        reply: oneshot::Sender<Answer>,
    },
    /// Schedule a restart. The reply is `NotMet` if one is scheduled already. It fails if PostgreSQL does not respond: without its start
    /// time, the agent could not detect an intervening restart.
    ScheduleRestart {
        /// The HA loop fills in `postmaster_start_time`.
        restart: ScheduledRestart,
        reply: oneshot::Sender<Answer>,
    },
    /// Cancel the scheduled restart, and reply `Done` if there was one.
    DeleteScheduledRestart { reply: oneshot::Sender<Answer> },
    /// Replace the data directory with a new copy, and reply when the job has started.
    Reinitialize {
        /// Cancel the running job first.
        force: bool,
        /// Copy from the leader only.
        from_leader: bool,
        reply: oneshot::Sender<Answer>,
    },
    /// Re-read the local configuration, as SIGHUP does.
    Reload,
    /// Kill PostgreSQL for a drill. The machine then observes a crash.
    Kill,
    /// A primary that cannot reach the store requests a failsafe promise.
    Failsafe {
        leader: FailsafeLeader,
        reply: oneshot::Sender<FailsafeAnswer>,
    },
    /// Another synchronous standby asks this one to refuse the leader's WAL.
    Seal {
        request: SealRequest,
        /// The seal, or why there is none.
        reply: oneshot::Sender<Result<SealReport, String>>,
    },
}

/// Conditions of a restart.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RestartFilters {
    /// Only in this role.
    pub role: Option<String>,
    /// Only if the running version is below this one, as `server_version_num`.
    pub below_version: Option<u32>,
    /// Only if a restart is pending.
    pub pending: bool,
}
