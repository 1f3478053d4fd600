//! Whether a drill may start, and what it will do.

use primacy_client::check::{Failover, judge};
use primacy_client::http::REQUEST_TIMEOUT;
use primacy_client::observe::facts::{Depth, collect};
use primacy_client::operations::overrides::Setting;
use primacy_client::{Remote, Target, global_config};
use primacy_config::SynchronousMode;
use primacy_config::scalar::parse_bool;
use primacy_model::{Cluster, Member, MemberName};

use super::database::TABLE;
use super::options::DrillOptions;
use super::report::Report;
use super::state;
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;

pub(super) struct Plan {
    /// The cluster before the drill.
    pub(super) cluster: Cluster,
    pub(super) leader: Member,
    /// The target of the switchover. After a kill, another member may win.
    pub(super) candidate: MemberName,
    check_text: String,
}

impl Plan {
    /// Tests all conditions, and records the result of `check` in the report.
    pub(super) async fn new(
        remote: &Remote,
        target: &Target,
        options: &DrillOptions,
        report: &mut Report,
    ) -> Result<Self, Failure> {
        Self::for_candidate(remote, target, options, options.candidate.as_ref(), report).await
    }

    /// Tests that the confirmed plan is still valid after a wait.
    pub(super) async fn check_again(
        &self,
        remote: &Remote,
        target: &Target,
        options: &DrillOptions,
        report: &mut Report,
    ) -> Result<(), Failure> {
        let candidate = (!options.kill).then_some(&self.candidate);
        let current = Self::for_candidate(remote, target, options, candidate, report).await?;
        if current.leader.name != self.leader.name {
            return Err(Failure::Refused(format!(
                "the leader has changed from {} to {} since the drill was planned",
                self.leader.name, current.leader.name
            )));
        }
        Ok(())
    }

    async fn for_candidate(
        remote: &Remote,
        target: &Target,
        options: &DrillOptions,
        candidate: Option<&MemberName>,
        report: &mut Report,
    ) -> Result<Self, Failure> {
        let cluster = remote.read(target).await?;
        if let Some(name) = candidate
            && (cluster.member(name).is_none() || cluster.is_led_by(name))
        {
            return Err(Failure::Refused(format!(
                "{name} is not a standby of cluster {}",
                target.scope
            )));
        }
        let facts = collect(remote, target, &cluster, Depth::Thorough).await;
        let check = judge(&facts, candidate).settled();
        (report.check, report.check_text) = (check.json(), check.text());
        let (best, is_lossless) = match &check.failover {
            Failover::Works {
                candidate,
                is_lossless,
                ..
            } => (candidate, *is_lossless),
            Failover::Fails(reason) if check.doubt.is_some() => refuse!("{reason}"),
            Failover::Fails(reason) => {
                return Err(Failure::Refused(format!("a failover would fail: {reason}")));
            }
        };
        if check.status() > 1 {
            refuse!("`primacy check` reports a critical problem");
        }
        let leader = suitable_leader(&cluster, options).map_err(Failure::Refused)?;
        let successors = facts.successors(None);
        let best = candidate
            .or(successors.first().filter(|_| !options.kill))
            .unwrap_or(best);
        let downtime = match options.kill {
            true => check.require_downtime(options.max_downtime),
            false => judge(&facts, Some(best)).require_downtime(options.max_downtime),
        };
        downtime.map_err(Failure::Refused)?;
        if options.kill && !is_lossless && !options.allow_data_loss {
            if !check.exceptions.is_empty() {
                let list = check.exceptions.join(", ");
                refuse!("--kill can lose commits {list}. Change that, or add --allow-data-loss");
            }
            refuse!(
                "replication is asynchronous, so --kill can lose commits of your applications. \
                 Turn on synchronous_mode and synchronous_commit, or add --allow-data-loss"
            );
        }
        if options.kill && !supports_kill(remote, leader).await? {
            return Err(Failure::Refused(format!(
                "the agent of {} does not support --kill: it is Patroni, or an older Primacy",
                leader.name
            )));
        }
        Ok(Plan {
            leader: leader.clone(),
            candidate: best.clone(),
            check_text: check.text(),
            cluster,
        })
    }

    /// Returns the text that the operator confirms.
    pub(super) fn describe(&self, context: &Context, options: &DrillOptions) -> String {
        let (leader, candidate) = (&self.leader.name, &self.candidate);
        let global = global_config(&self.cluster);
        let mut steps = vec![format!(
            "write to a new table {TABLE}, and drop it at the end"
        )];
        if !options.kill {
            steps.push(format!("switch over from {leader} to {candidate}"));
        } else {
            if needs_immediate_failover(&self.cluster) {
                steps.push("set primary_start_timeout to 0 until another member leads".into());
            }
            steps.push(format!(
                "KILL PostgreSQL on {leader}; {candidate} is expected to take over"
            ));
        }
        if options.returns {
            if global.synchronous_mode == SynchronousMode::On {
                steps.push(format!(
                    "raise synchronous_node_count for the return, if {leader} is not synchronous"
                ));
            }
            steps.push(format!("switch back to {leader}"));
        }
        let mut text = format!(
            "{}\nThe drill will:\n- {}\nEach change of the leader closes all sessions on the primary, and empties unlogged tables.\n",
            self.check_text,
            steps.join("\n- ")
        );
        if options.allow_data_loss {
            text.push_str("The last commits of your applications MAY BE LOST.\n");
        }
        if options.kill && !self.uses_pg_rewind(context) {
            text.push_str(&format!(
                "use_pg_rewind is off, so {leader} may need `primacy reinit` afterwards.\n"
            ));
        }
        text + "\n"
    }

    fn uses_pg_rewind(&self, context: &Context) -> bool {
        let dynamic = self.cluster.config.as_ref();
        let dynamic = dynamic.and_then(|config| config.value.get("postgresql"));
        let mut sections = [context.section("postgresql"), dynamic]
            .into_iter()
            .flatten();
        sections.find_map(|section| parse_bool(&section["use_pg_rewind"])) == Some(true)
    }
}

/// Returns whether `--kill` must set `primary_start_timeout` to 0. With any other value, the agent would restart PostgreSQL and keep the
/// leader lock. The 0 of a drill that was killed is set again, so that this drill restores the original.
pub(super) fn needs_immediate_failover(cluster: &Cluster) -> bool {
    !global_config(cluster).primary_start_timeout.is_zero()
        || Setting::PrimaryStartTimeout.is_temporary(cluster)
}

fn suitable_leader<'a>(cluster: &'a Cluster, options: &DrillOptions) -> Result<&'a Member, String> {
    let global = global_config(cluster);
    if global.standby_cluster.is_some() {
        return Err("a standby cluster accepts no writes that a drill could measure. Use `primacy switchover`".into());
    }
    if global.pause {
        return Err("the cluster is paused".into());
    }
    if cluster.failover.is_some() {
        return Err("a switchover is pending, and the drill would replace it".into());
    }
    state::complete(cluster, &cluster.members)?;
    let leader = state::primary(cluster)?;
    let (tags, is_synchronous) = (
        &leader.data.tags,
        global.synchronous_mode != SynchronousMode::Off,
    );
    if options.returns && (tags.nofailover() || (is_synchronous && tags.nosync())) {
        return Err(format!(
            "{} could not lead again because of its tag nofailover or nosync. Add --no-return",
            leader.name
        ));
    }
    Ok(leader)
}

/// Looks for the route in the agent's description of its API.
async fn supports_kill(remote: &Remote, leader: &Member) -> Result<bool, Failure> {
    let response = remote.get(leader, "openapi.json", REQUEST_TIMEOUT);
    Ok(response
        .await
        .map_err(Failure::Refused)?
        .body
        .contains("\"/kill\""))
}
