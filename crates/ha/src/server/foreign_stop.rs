//! Completes a shutdown that another program has begun. The usual rules then start the server again, or fail over.
//!
//! A plain `kill` begins a smart shutdown. It refuses all logins, and lasts for as long as one session stays open, such as the agent's.

use primacy_model::Process;

use crate::decision::{LocalStep, Step};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

pub(crate) fn decide(s: &Situation<'_>, why: &mut Reasons) -> Option<Step> {
    let Process::Running(server) = s.server.process else {
        return None;
    };
    if !s.server.is_stopping || s.global.pause || s.memory.start.hastened == Some(server) {
        return None;
    }
    why.record(
        Rule::StartForeignStop,
        "another program has begun to stop PostgreSQL, and it refuses new sessions",
    );
    why.summary("completing the shutdown of PostgreSQL");
    Some(Step::Local(LocalStep::HastenStop(server)))
}
