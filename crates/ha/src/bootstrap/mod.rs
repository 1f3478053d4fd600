//! Bootstraps a new cluster or a new member.

pub(crate) mod state;
#[cfg(test)]
mod tests;

use primacy_config::GlobalConfig;
use primacy_model::{Cluster, DataDirectory, Initialize, Member, State};

use crate::bootstrap::state::BootstrapPhase;
use crate::decision::{InitializePrecondition, Job, LocalStep, Source, Step, StoreStep};
use crate::leader::repair;
use crate::race::new_store;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;
use crate::standby_cluster::remote;

/// Handles an empty data directory on a member that is neither paused nor the leader.
pub(crate) fn empty_data_directory(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Step {
    if cluster.is_unlocked() && cluster.initialize == Initialize::Absent {
        if s.local.tags.nofailover() {
            why.record(
                Rule::BootstrapNotAllowed,
                "tagged nofailover: does not start a new cluster",
            );
        } else if let Some(name) = new_store::standby_with_data(s, cluster) {
            why.record(
                Rule::BootstrapExistingCluster,
                format!("{name} has the data of an existing cluster: not creating a new one"),
            );
        } else if s.local.may_bootstrap {
            why.record(
                Rule::BootstrapNew,
                "no leader, and the cluster was never initialized: claiming the bootstrap",
            );
            why.summary("trying to bootstrap a new cluster");
            return Step::Store(StoreStep::ClaimInitialize);
        } else {
            why.record(
                Rule::BootstrapNotAllowed,
                "no bootstrap section: does not start a new cluster",
            );
        }
    }
    if let Some(source) = clone_source(s, cluster) {
        why.record(Rule::BootstrapCopy, format!("copying {}", source.name));
        why.summary(format!("trying to bootstrap from {source}"));
        return Step::StartJob(Job::CreateReplica {
            source: Some(source),
            reinitialize: false,
            basebackup_only: false,
        });
    }
    if remote::has_method_without_source(s) && cluster.initialize != Initialize::Running {
        why.record(
            Rule::BootstrapWithoutSource,
            "a replica method needs no source",
        );
        why.summary("trying to bootstrap without leader");
        return Step::StartJob(Job::CreateReplica {
            source: None,
            reinitialize: false,
            basebackup_only: false,
        });
    }
    why.record(
        Rule::BootstrapWait,
        match &cluster.initialize {
            Initialize::Absent => "/initialize is absent, and there is no member to copy".into(),
            Initialize::Running => {
                "/initialize is claimed, and there is no member to copy yet".into()
            }
            Initialize::Done(identifier) => {
                format!(
                    "/initialize is {identifier}, and there is no member to copy now. If the data of all members was deleted on \
                     purpose, `primacy remove` deletes the keys of the old cluster"
                )
            }
            Initialize::Invalid(text) => {
                format!("/initialize is not a system identifier: {text:?}")
            }
        },
    );
    why.summary(if cluster.is_unlocked() {
        "waiting for leader to bootstrap"
    } else {
        "waiting for the leader to be reachable"
    });
    Step::Wait
}

/// Starts a new copy after an interrupted deletion or copy. Never bootstraps a new cluster, because this member was part of one.
pub(crate) fn incomplete_data_directory(
    s: &Situation<'_>,
    cluster: &Cluster,
    text: &str,
    why: &mut Reasons,
) -> Step {
    if cluster.is_led_by(s.me()) {
        why.summary(format!("released leader key voluntarily: {text}"));
        return Step::Store(StoreStep::ReleaseLeader { optime: None });
    }
    let source = clone_source(s, cluster).filter(|_| !s.global.pause);
    let Some(source) = source else {
        why.summary(format!("waiting for a leader to copy: {text}"));
        return Step::Wait;
    };
    why.record(
        Rule::BootstrapCopy,
        format!("{text}: copying {}", source.name),
    );
    why.summary(format!("trying to bootstrap from {source}"));
    Step::StartJob(Job::CreateReplica {
        source: Some(source),
        reinitialize: false,
        basebackup_only: false,
    })
}

/// Handles a bootstrap during which the previous agent died, as a marker beside the data directory shows. The directory looks like a
/// cluster but may lack its roles or more. Unless the cluster was published, nothing depends on it.
pub(crate) fn unfinished(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    if !s.server.unfinished_bootstrap || s.memory.bootstrapping.is_some() {
        return None;
    }
    if let Some(step) = published(s, cluster, why) {
        return Some(step);
    }
    if s.server.data_directory == DataDirectory::Empty && !s.server.process.is_alive() {
        why.record(
            Rule::BootstrapInterrupted,
            "the data directory of an unfinished bootstrap is empty",
        );
        why.summary("nothing is left of an unfinished bootstrap");
        return Some(Step::Local(LocalStep::ForgetBootstrap));
    }
    if s.global.pause {
        return None;
    }
    why.record(
        Rule::BootstrapInterrupted,
        "an earlier bootstrap of this member did not complete, and was never published",
    );
    why.summary("moving the data directory of an unfinished bootstrap aside");
    Some(Step::Local(LocalStep::AbandonBootstrap))
}

/// Keeps the new cluster if `/initialize` has its system identifier, because no other member can bootstrap after that. The agent may have
/// lost the response to that write, and then the store.
fn published(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let published = cluster.initialize.system_identifier()?;
    if s.server.system_identifier.as_ref() != Some(published) {
        return None;
    }
    why.record(
        Rule::BootstrapInterrupted,
        format!("/initialize is {published}, which matches the data directory"),
    );
    why.summary("the bootstrap is finished");
    Some(Step::Local(LocalStep::ForgetBootstrap))
}

/// Returns the job that creates the cluster after this member has claimed `/initialize`.
pub(crate) fn first_job(global: &GlobalConfig) -> Job {
    if global.standby_cluster.is_none() {
        return Job::Bootstrap;
    }
    Job::BootstrapStandbyLeader {
        upstream: remote::upstream(global, true),
    }
}

/// Returns the member to copy: a running member tagged `clonefrom`, or else the leader. A source in this member's site goes first.
/// This member's name selects among several.
pub(crate) fn clone_source(s: &Situation<'_>, cluster: &Cluster) -> Option<Source> {
    if let Some(other_site) = crate::link::copy_source(s, cluster) {
        return Some(other_site);
    }
    let leader = cluster.leader_member()?;
    let mut willing: Vec<&Member> = s
        .others(cluster)
        .filter(|member| {
            member.name != leader.name
                && member.data.tags.clonefrom()
                && member.data.state == Some(State::Running)
                && member.data.connection().is_some()
        })
        .collect();
    let is_near = |member: &&Member| s.local.site.is_some() && member.data.site == s.local.site;
    if is_near(&leader) || willing.iter().any(is_near) {
        willing.retain(is_near);
    }
    if willing.is_empty() {
        return member_source(leader, true);
    }
    let spread: usize = s.me().bytes().map(usize::from).sum();
    member_source(willing[spread % willing.len()], false)
}

/// Returns a member as the source of a copy or comparison, or `None` if it publishes no address.
pub(crate) fn member_source(member: &Member, leads: bool) -> Option<Source> {
    let role = if leads { "leader" } else { "replica" };
    Some(Source {
        name: format!("{role} '{}'", member.name),
        connection: member.data.connection()?.into(),
    })
}

/// Returns whether another member leads while this one creates a cluster. The new server would be a second primary.
pub(crate) fn is_overtaken(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> bool {
    let Some(leader) = cluster.leader_name().filter(|it| *it != s.me()) else {
        return false;
    };
    why.record(Rule::BootstrapOvertaken, format!("{leader} leads already"));
    why.summary("giving up the bootstrap");
    true
}

/// Continues the bootstrap after the first start of the new cluster.
pub(crate) fn after_first_start(
    s: &Situation<'_>,
    cluster: &Cluster,
    phase: BootstrapPhase,
    why: &mut Reasons,
) -> Step {
    if !s.server.process.is_alive() || phase == BootstrapPhase::Failed {
        if let Some(step) = published(s, cluster, why) {
            return step;
        }
        why.record(Rule::BootstrapFailed, "the new cluster did not come up");
        why.summary("failed to bootstrap cluster");
        return Step::Store(StoreStep::CancelBootstrap);
    }
    if is_overtaken(s, cluster, why) {
        return Step::Store(StoreStep::CancelBootstrap);
    }
    if phase == BootstrapPhase::Succeeded {
        return publish_new_cluster(s, cluster, why);
    }
    if !s.is_primary() {
        why.summary("waiting for end of recovery after bootstrap");
        return Step::Wait;
    }
    why.record(
        Rule::BootstrapRoles,
        "the new cluster accepts writes: creating its roles",
    );
    why.summary("running post_bootstrap");
    Step::StartJob(Job::PostBootstrap)
}

/// Writes one key per step. The leader key comes last, so a member that sees it also finds all other keys.
fn publish_new_cluster(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Step {
    let Some(mine) = &s.server.system_identifier else {
        why.summary("the system ID of the new cluster cannot be read");
        return Step::Wait;
    };
    why.record(
        Rule::BootstrapPublish,
        "post_bootstrap succeeded: publishing the new cluster key by key",
    );
    why.summary("initialized a new cluster");
    match &cluster.initialize {
        Initialize::Done(theirs) if theirs == mine => {}
        Initialize::Done(_) => {
            why.record(
                Rule::BootstrapOvertaken,
                "another member initialized the cluster meanwhile",
            );
            return Step::Store(StoreStep::CancelBootstrap);
        }
        // If the claim has expired, another member may hold it now.
        initialize => {
            let over = match initialize {
                Initialize::Running => InitializePrecondition::OwnClaim,
                other => repair::initialize_precondition(other),
            };
            return Step::Store(StoreStep::WriteInitialize {
                identifier: mine.clone(),
                over,
            });
        }
    }
    if cluster.config.is_none() {
        return repair::write_config(cluster);
    }
    match cluster.leader_name() {
        None => Step::Store(StoreStep::AcquireLeader { failover: None }),
        // The response to the acquisition was lost.
        Some(_) => Step::Local(LocalStep::ForgetBootstrap),
    }
}
