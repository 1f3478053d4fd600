//! Keeps the WAL of a demoted cluster apart from that of the cluster which it follows now.
//!
//! Each member may have the commits of a test or a split brain, on a timeline whose number the other cluster uses too. So each member is
//! treated like a former primary until its WAL has matched that of the remote primary, or of a standby leader that has passed this test.
//! A member that has not passed it publishes `may_have_diverged`, and no other member follows it.

use primacy_model::{Cluster, DataDirectory, Member, MemberName, ReplicationState, Role, State};

use super::state::{Demotion, RewindState};
use crate::bootstrap;
use crate::decision::{Job, Source, Upstream};
use crate::machine::{Action, Machine};
use crate::situation::Situation;
use crate::standby_cluster::remote;

/// Returns the leader, unless that is this member.
fn other_leader<'a>(cluster: &'a Cluster, me: &MemberName) -> Option<&'a Member> {
    cluster.leader_member().filter(|it| it.name != *me)
}

/// Returns whether the WAL of this member of a standby cluster is known to be the other cluster's.
fn is_verified(member: &Member) -> bool {
    matches!(member.data.role, Some(Role::StandbyLeader | Role::Replica))
        && !member.data.may_have_diverged
}

/// Returns whether this member must not follow its standby leader, which may have WAL that the remote primary lacks. A new copy needs
/// its source to become consistent, and is compared afterwards.
pub(crate) fn awaits_leader(s: &Situation<'_>, cluster: &Cluster) -> bool {
    let is_apart = matches!(s.memory.follow.configured, Some((Upstream::Nobody, _)));
    // The leader's key shows a demotion at the latest when it shows the new role.
    let may_differ = |leader: &Member| {
        leader.data.may_have_diverged || is_apart && leader.data.role != Some(Role::StandbyLeader)
    };
    s.global.standby_cluster.is_some()
        && s.memory.divergence.demotion != Demotion::Deferred
        && other_leader(cluster, s.me()).is_some_and(may_differ)
}

/// Returns the standby leader, if it can confirm the local WAL in place of the remote primary. That primary may be lost, may admit
/// only the standby leader, or may have removed the WAL of a member that was down.
pub(super) fn witness(s: &Situation<'_>, cluster: &Cluster) -> Option<Source> {
    let leader = other_leader(cluster, s.me()).filter(|it| {
        it.data.role == Some(Role::StandbyLeader)
            && it.data.state == Some(State::Running)
            && is_verified(it)
    })?;
    let known = &s.memory.divergence;
    // A leader that does not stream may have missed the same test as this member.
    let streams = leader.data.replication_state == Some(ReplicationState::Streaming);
    let needs_match = known.has_own_history() || streams && !known.has_matched_remote;
    (s.global.standby_cluster.is_some() && needs_match)
        .then(|| bootstrap::member_source(leader, true))?
}

/// Returns whether an unverified member must leave the free lock to another one. Otherwise it may lead, because the remote primary may be
/// lost. While `/sync` exists, as in a switch of sites, an unverified member may be the only one with all commits.
pub(super) fn has_verified_candidate(cluster: &Cluster, me: &MemberName) -> bool {
    let may_lead =
        |it: &Member| it.data.state == Some(State::Running) && !it.data.tags.nofailover();
    let mut others = cluster.members.iter().filter(|it| it.name != *me);
    !cluster.sync.is_active() && others.any(|it| is_verified(it) && may_lead(it))
}

impl Machine {
    /// Follows the demotion of the cluster, and keeps its marker current.
    pub(crate) fn note_cluster_demotion(&mut self, actions: &mut Vec<Action>) {
        let Some(view) = &self.view else { return };
        // In maintenance mode, the primary keeps running, and its commits may wait for this member.
        let has_own_primary = self.global.standby_cluster.is_some()
            && other_leader(view, &self.local.name)
                .is_some_and(|it| it.data.role == Some(Role::Primary));
        let has_data = !matches!(
            self.server.data_directory,
            DataDirectory::Empty | DataDirectory::Incomplete(_)
        );
        let known = &mut self.memory.divergence;
        let is_open = match known.demotion {
            Demotion::NotSeen => self.server.demoted_cluster,
            Demotion::Settled => false,
            Demotion::Deferred | Demotion::Unverified => true,
        };
        if !has_data && is_open {
            known.demotion = Demotion::Settled;
        } else if has_data && (has_own_primary || is_open && self.server.backup_label) {
            known.demotion = Demotion::Deferred;
        } else if is_open && known.demotion != Demotion::Unverified {
            known.demotion = Demotion::Unverified;
            // An earlier result concerned another server.
            if matches!(
                known.state,
                RewindState::NotNeeded | RewindState::AwaitingReplay
            ) {
                known.state = RewindState::Initial;
            }
        }
        // A job may replace the data directory.
        if self.server.data_directory != DataDirectory::Valid
            || (self.job.as_ref())
                .is_some_and(|it| matches!(it.job, Job::CreateReplica { .. } | Job::Rewind { .. }))
        {
            return;
        }
        match (known.demotion, self.server.demoted_cluster) {
            (Demotion::Deferred | Demotion::Unverified, false) => {
                actions.push(Action::RememberDemotedCluster)
            }
            (Demotion::Settled, true) => actions.push(Action::ForgetDemotedCluster),
            _ => {}
        }
    }

    /// Returns whether this job has copied or matched WAL that may be the demoted cluster's own. It may have begun before the demotion.
    pub(crate) fn has_unverified_source(&self, job: &Job) -> bool {
        let (Job::CheckDivergence { source }
        | Job::Rewind { source, .. }
        | Job::CreateReplica {
            source: Some(source),
            ..
        }) = job
        else {
            return false;
        };
        let leader = (self.view.as_ref()).and_then(|it| other_leader(it, &self.local.name));
        self.global.standby_cluster.is_some()
            && remote::source(&self.global).is_some_and(|it| it.connection != source.connection)
            && leader.is_some_and(|it| !is_verified(it))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use primacy_model::{DynamicConfig, Version};
    use serde_json::json;

    use super::*;
    use crate::tests::driver::{Driver, step_of};
    use crate::tests::world::World;
    use crate::{Comparison, LocalStep, Step};

    const MINUTE: Duration = Duration::from_secs(60);

    /// Returns pg2, whose agent starts in a standby cluster that pg1 leads. `was_primary_cluster` is what its data directory has cached.
    fn member(was_primary_cluster: bool, is_paused: bool) -> Driver {
        let mut driver = Driver::starting(World::of("pg2"));
        let config = json!({"standby_cluster": {"host": "remote"}, "pause": is_paused});
        driver.cluster.config = Some(DynamicConfig {
            value: serde_json::from_value(config).unwrap(),
            version: Version(7),
        });
        driver.cluster.members[0].data.role = Some(Role::StandbyLeader);
        driver.server.wal.as_mut().unwrap().receiver = None;
        driver.comparison = Comparison::Undecided;
        if !was_primary_cluster {
            driver.machine.global.standby_cluster = Some(Default::default());
        }
        driver
    }

    fn follows(driver: &Driver) -> bool {
        let configured = &driver.machine.memory.follow.configured;
        matches!(configured, Some((Upstream::Member { .. }, _)))
    }

    fn is_apart(driver: &Driver) -> bool {
        let known = &driver.machine.memory.divergence;
        assert_eq!(known.withholds_archive(), known.suspicion().is_some());
        known.withholds_archive()
    }

    fn compared_with(driver: &Driver, host: &str) -> bool {
        driver.saw(|it| {
            matches!(it, Action::StartJob(Job::CheckDivergence { source }) if source.connection.host == host)
        })
    }

    #[test]
    fn divergence_compare_precedes_the_stream_of_each_member_of_a_demoted_cluster() {
        for (was_primary_cluster, has_marker, is_paused) in [
            (true, false, false),
            (true, false, true),
            (false, true, false),
        ] {
            let mut driver = member(was_primary_cluster, is_paused);
            driver.server.demoted_cluster = has_marker;
            driver.pass_time(MINUTE, |_| false);
            assert!(is_apart(&driver) && !follows(&driver));
            assert!(compared_with(&driver, "remote") && compared_with(&driver, "pg1"));
            assert_eq!(
                driver.saw(|it| *it == Action::RememberDemotedCluster),
                !has_marker
            );
            driver.server.demoted_cluster = true;
            driver.comparison = Comparison::Same;
            driver.pass_time(MINUTE, |_| false);
            assert!(!is_apart(&driver) && follows(&driver));
            assert!(driver.saw(|it| *it == Action::ForgetDemotedCluster));
        }
        let mut driver = member(false, false);
        driver.pass_time(MINUTE, |_| false);
        assert!(
            !is_apart(&driver) && follows(&driver),
            "it has only followed"
        );
    }

    #[test]
    fn divergence_compare_finds_a_replica_whose_agent_has_missed_a_test() {
        for streams in [true, false] {
            let mut driver = member(false, false);
            driver.cluster.members[0].data.replication_state = Some(ReplicationState::Streaming);
            if streams {
                driver.server.wal = World::of("pg2").server.wal;
            }
            driver.pass_time(MINUTE, |_| false);
            assert!(compared_with(&driver, "remote") && compared_with(&driver, "pg1"));
            assert!(!is_apart(&driver), "neither server may respond");
            driver.comparison = Comparison::Contradicted;
            driver.pass_time(MINUTE, |_| false);
            assert!(is_apart(&driver) && !follows(&driver));
            driver.comparison = Comparison::Same;
            driver.pass_time(MINUTE, |_| false);
            assert!(!is_apart(&driver) && follows(&driver));
        }
    }

    #[test]
    fn divergence_compare_of_a_demoted_cluster_waits_until_its_own_primary_has_stopped() {
        let mut driver = member(true, true);
        driver.cluster.members[0].data.role = Some(Role::Primary);
        driver.comparison = Comparison::Same;
        driver.pass_time(MINUTE, |_| false);
        let disconnects =
            |it: &Action| step_of(it) == Some(Step::Local(LocalStep::Follow(Upstream::Nobody)));
        assert!(!is_apart(&driver) && !driver.saw(disconnects));
        driver.cluster.members[0].data.role = Some(Role::StandbyLeader);
        driver.comparison = Comparison::Undecided;
        driver.pass_time(MINUTE, |_| false);
        assert!(is_apart(&driver) && !follows(&driver));
    }

    #[test]
    fn follow_upstream_is_no_standby_leader_that_may_have_diverged() {
        for was_primary_cluster in [false, true] {
            let mut driver = member(was_primary_cluster, false);
            driver.cluster.members[0].data.may_have_diverged = true;
            driver.comparison = Comparison::Same;
            driver.pass_time(MINUTE, |_| false);
            assert!(!follows(&driver) && !compared_with(&driver, "pg1"));
            driver.cluster.members[0].data.may_have_diverged = false;
            driver.pass_time(MINUTE, |_| false);
            assert!(follows(&driver));
        }
    }

    #[test]
    fn follow_upstream_of_a_replica_that_is_rewound_before_its_leader_is_the_remote_primary() {
        let mut driver = member(false, false);
        driver.cluster.members[0].data.may_have_diverged = true;
        driver.rest();
        driver.die();
        driver.machine.memory.divergence.rewound();
        driver.pass_time(MINUTE, |_| false);
        assert!(driver.saw(|it| matches!(
            it,
            Action::StartJob(Job::Start {
                upstream: Upstream::Remote(_)
            })
        )));
    }

    #[test]
    fn race_replaced_primary_lets_a_demoted_cluster_elect_an_unverified_member_only_if_all_are() {
        for are_all_unverified in [false, true] {
            let mut driver = member(true, false);
            driver.cluster.leader = None;
            driver.cluster.members.remove(0);
            driver.cluster.members[1].data.may_have_diverged = are_all_unverified;
            driver.pass_time(2 * MINUTE, |_| false);
            assert_eq!(driver.cluster.is_led_by("pg2"), are_all_unverified);
        }
    }
}
