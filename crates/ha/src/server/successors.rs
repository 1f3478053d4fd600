//! Names the standbys for which a clean shutdown must wait.

use primacy_config::{GlobalConfig, SynchronousMode};
use primacy_model::{Cluster, Member, MemberName};

use crate::decision::{DemotionMode, Job, StopReason};

/// Returns the members of which one needs all WAL of the server that this job stops. `None` unless the job hands the leader lock over.
pub fn successors(
    job: &Job,
    me: &MemberName,
    cluster: &Cluster,
    global: &GlobalConfig,
) -> Option<Vec<MemberName>> {
    let request = match job {
        _ if !cluster.is_led_by(me) => return None,
        Job::Stop {
            reason: StopReason::Demotion(DemotionMode::Graceful),
            ..
        } => cluster.failover.as_ref(),
        // The candidate of a pending request may win the race without a comparison, so every standby needs all WAL.
        Job::Stop {
            reason: StopReason::Shutdown,
            ..
        } if cluster
            .failover
            .as_ref()
            .is_none_or(|it| it.candidate.is_none()) =>
        {
            None
        }
        _ => return None,
    };
    if let Some(candidate) = request.and_then(|it| it.candidate.clone()) {
        return Some(vec![candidate]);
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
