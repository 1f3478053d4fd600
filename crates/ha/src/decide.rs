//! The order of the rules. The first rule that returns a step decides.

use primacy_model::Process;

use crate::decision::{Decision, DemotionMode, Exit, Step};
use crate::leader::{demotion, repair};
use crate::lease::state::Lease;
use crate::lease::{deposed, lost_lease, promotion_without_lock, unreachable_store};
use crate::operation::shutdown;
use crate::race::new_store;
use crate::reasons::{NeedsPeerReports, Reasons, RuleResult};
use crate::rules::Rule;
use crate::seal::{rules as seal, two_writes};
use crate::server::data::{data_directory, system_identifier};
use crate::server::{
    changed_files, failed_start, foreign_start, foreign_stop, hang, in_flight, process_absent,
    read_only, starting,
};
use crate::situation::{Situation, StoreView};
use crate::switchover::machine::resume_stop;
use crate::{
    bootstrap, failsafe, follow, leader, link, lost_wal, operation, promotion, race,
    standby_cluster, upgrade,
};

/// Returns the next step and its reasons.
pub fn decide(situation: &Situation<'_>) -> Decision {
    let mut why = Reasons::default();
    let step = match first_step(situation, &mut why) {
        Ok(step) => seal::without_upstream(situation, step),
        Err(NeedsPeerReports(members)) => Step::AskPeers(members),
    };
    Decision {
        step,
        reasons: why.reasons,
        summary: why.summary,
        log_lines: why.log_lines,
    }
}

fn first_step(s: &Situation<'_>, why: &mut Reasons) -> RuleResult<Step> {
    if let Some(shutdown) = &s.memory.shutdown {
        return Ok(match shutdown::decide(s, shutdown, why)? {
            // After a failure, the agent may not manage this cluster at all.
            exit @ Step::Exit(Exit { code: 0, .. }) => {
                read_only::before_exit(s, why).unwrap_or(exit)
            }
            step => step,
        });
    }
    let cluster = match s.store {
        StoreView::Seen(cluster) => cluster,
        StoreView::Unreachable => {
            let step = unreachable_store(s, why);
            if matches!(step, Step::Wait | Step::WaitUntil(_))
                && let Some(step) = link::stop_superseded(s, DemotionMode::Offline, why)
            {
                return Ok(step);
            }
            // Nothing may delay the demotion of a primary.
            let is_idle = matches!(step, Step::Wait | Step::WaitUntil(_))
                && s.job.is_none()
                && !s.is_primary();
            let repair = is_idle.then(|| changed_files::repair(s, true, why));
            return Ok(repair.flatten().unwrap_or(step));
        }
    };
    if let Some(step) = lost_lease(s, why) {
        return Ok(step);
    }
    if let Some(step) = failsafe::lock_expired(s, cluster, why) {
        return Ok(step);
    }
    let owner = cluster.is_led_by(s.me());
    // During a demotion, a stale cluster view must not make this member take the lock back.
    if owner && s.lease == Lease::None && s.memory.demotion.is_none() {
        if let Some(step) = failsafe::unwanted_lock(s, why) {
            return Ok(step);
        }
        if let Some(step) = race::recheck_unconfirmed_lock(s, cluster, why) {
            return Ok(step);
        }
        why.record(
            Rule::LeaseAdopt,
            "the leader key names me, and I hold no lease on it",
        );
        why.summary(format!(
            "the leader key is mine ({}), taking its lease over",
            s.me()
        ));
        return Ok(Step::AdoptLease);
    }
    if owner && let Some(step) = repair::decide(s, cluster, why) {
        return Ok(step);
    }
    if let Some(job) = s.job {
        if let Some(step) = upgrade::during_job(s, cluster, job, why) {
            return Ok(step);
        }
        return in_flight::decide(s, cluster, job, why);
    }
    if let Some(demotion) = &s.memory.demotion
        && let Some(step) = demotion::decide(s, cluster, demotion, why)?
    {
        return Ok(step);
    }
    if owner && let Some(step) = two_writes::give_up(s, cluster, why) {
        return Ok(step);
    }
    if !owner && let Some(step) = promotion_without_lock(s, cluster, why) {
        return Ok(step);
    }
    if !owner && let Some(step) = deposed(s, cluster, why) {
        return Ok(step);
    }
    // A standby leader needs WAL too, and no promotion ends its seal.
    if (!owner || s.global.standby_cluster.is_some())
        && let Some(step) = seal::release(s, cluster, why)
    {
        return Ok(step);
    }
    if let Process::Dying(_) = s.server.process {
        return Ok(hang::dying(s, cluster, why));
    }
    if owner && let Some(step) = lost_wal::give_way(s, why) {
        return Ok(step);
    }
    if let Some(step) = upgrade::decide(s, cluster, why)? {
        return Ok(step);
    }
    if let Some(step) = bootstrap::unfinished(s, cluster, why) {
        return Ok(step);
    }
    if let Some(step) = resume_stop(s, why).or_else(|| foreign_stop::decide(s, why)) {
        return Ok(step);
    }
    if let Some(step) = foreign_start::decide(s, cluster, why) {
        return Ok(step);
    }
    if owner && let Some(step) = standby_cluster::give_up(s, cluster, why)? {
        return Ok(step);
    }
    if let Some(step) = starting::decide(s, cluster, why)? {
        return Ok(step);
    }
    if let Some(phase) = s.memory.bootstrapping {
        return Ok(bootstrap::after_first_start(s, cluster, phase, why));
    }
    if let Some(step) = failed_start(s, cluster, why) {
        return Ok(step);
    }
    if let Some(step) = hang::decide(s, cluster, why)? {
        return Ok(step);
    }
    if let Some(operation) = &s.memory.operation
        && operation::replaces_data(s, operation)
    {
        return Ok(operation::decide(s, cluster, operation, why));
    }
    if let Some(step) = data_directory(s, cluster, why) {
        return Ok(step);
    }
    if let Some(step) = system_identifier(s, cluster, why) {
        return Ok(step);
    }
    if let Some(operation) = &s.memory.operation {
        return Ok(operation::decide(s, cluster, operation, why));
    }
    if !owner
        && !s.is_primary()
        && !new_store::has_invalid_records(s, cluster)
        && let Some(step) = seal::decide(s, cluster, why)
    {
        return Ok(step);
    }
    if owner && let Some(step) = promotion::give_up(s, cluster, why)? {
        return Ok(step);
    }
    let step = if !s.server.process.is_alive() {
        process_absent(s, cluster, why)?
    } else if cluster.is_unlocked() {
        race::decide(s, cluster, why)?
    } else if owner {
        leader::decide(s, cluster, why)?
    } else {
        follow::decide(s, cluster, why)?
    };
    if matches!(step, Step::Wait | Step::WaitUntil(_))
        && let Some(step) = new_store::publish_configuration(s, cluster, why)
            .or_else(|| changed_files::repair(s, !cluster.is_unlocked(), why))
    {
        return Ok(step);
    }
    Ok(step)
}
