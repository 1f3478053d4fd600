//! Names the standbys for which a clean shutdown must wait.

use primacy_config::{GlobalConfig, SynchronousMode};
use primacy_model::{Cluster, Member, MemberName};

use crate::decision::{DemotionMode, Job, StopReason};
use crate::situation::Memory;

/// Returns the members of which one needs all WAL of the server that this job stops. `None` unless the job hands the leader lock over.
pub fn successors(
    job: &Job,
    me: &MemberName,
    cluster: &Cluster,
    global: &GlobalConfig,
    memory: &Memory,
) -> Option<Vec<MemberName>> {
    let candidate = cluster
        .failover
        .as_ref()
        .and_then(|it| it.candidate.as_ref());
    match job {
        _ if !cluster.is_led_by(me) => return None,
        Job::Stop {
            reason: StopReason::Demotion(DemotionMode::Graceful),
            ..
        } => {
            if let Some(name) = candidate.or(memory.handover.as_ref().map(|it| &it.successor)) {
                return Some(vec![name.clone()]);
            }
        }
        // The candidate of a pending request may win the race without a comparison, so every standby needs all WAL.
        Job::Stop {
            reason: StopReason::Shutdown,
            ..
        } if candidate.is_none() => {}
        _ => return None,
    }
    let needs_sync = global.synchronous_mode != SynchronousMode::Off && cluster.sync.is_active();
    let may_lead = |it: &&Member| {
        it.name != *me
            && !it.data.tags.nofailover()
            && it.data.withdrawn.is_none()
            && (!needs_sync || cluster.sync.has_standby(&it.name))
    };
    let names = Vec::from_iter(
        cluster
            .members
            .iter()
            .filter(may_lead)
            .map(|it| it.name.clone()),
    );
    (!names.is_empty()).then_some(names)
}
