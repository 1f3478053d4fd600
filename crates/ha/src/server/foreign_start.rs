//! Stops a server that another program has started with other configuration files. The usual rules then start it with the agent's.
//!
//! Such a server ignores all settings that the agent writes. A primary commits without its synchronous standbys, and may refuse their
//! logins. A leader keeps the lock during the restart, because no other member may have those commits.

use primacy_model::Cluster;

use crate::decision::{Job, LogLevel, Step, StopMode, StopReason};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

pub(crate) fn decide(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    // When an agent takes a server over for the first time, the operator chooses the time of the restart.
    let start = (s.server.foreign_start.as_ref()).filter(|it| it.was_managed)?;
    let is_other_system = (cluster.initialize.system_identifier())
        .zip(s.server.system_identifier.as_ref())
        .is_some_and(|(wanted, found)| wanted != found);
    // A primary without the lock first acquires it, or is demoted.
    if s.global.pause || is_other_system || s.is_primary() && !cluster.is_led_by(s.me()) {
        return None;
    }
    why.record_and_log(
        Rule::StartForeign,
        LogLevel::Error,
        format!(
            "another program has started PostgreSQL with {}: restarting it with the agent's files. Disable the distribution's service",
            start.config_file.display()
        ),
    );
    why.summary("stopping PostgreSQL, which runs with other configuration files");
    Some(Step::StartJob(Job::Stop {
        mode: StopMode::Fast,
        checkpoint: false,
        timeout: Some(s.global.ttl),
        reason: StopReason::ForeignStart,
    }))
}
