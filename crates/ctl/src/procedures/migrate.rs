//! `store migrate`: moves a cluster to another store while its primary runs. It leads the operator through the restarts of
//! the agents, and can be interrupted and run again at any time.

use std::collections::BTreeMap;
use std::time::Duration;

use itertools::Itertools;
use primacy_client::long_operation::Kind::StoreMigration;
use primacy_client::operations::pause::{require_resumable, unaware};
use primacy_client::operations::{Status, claim};
use primacy_client::{Remote, Target, global_config, store_deadline};
use primacy_dcs::{ClusterStore, Migration, Obstacle, Progress};
use primacy_model::{Cluster, Initialize, MemberName};
use tokio::time::{Instant, sleep};

use super::claim::{host, require_free};
use super::pause;
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;

/// Time between two reads of the stores while agents are restarted.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

struct Move {
    target: Target,
    /// The agents' new configuration file.
    file: String,
    old: Remote,
    new: Remote,
}

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let file = context.options.text("to").map(str::to_owned);
    let file = file.ok_or_else(|| {
        Failure::refused("name a configuration file with the section of the new store: --to FILE")
    })?;
    let target = context.target()?;
    if context.configured_group().is_some() {
        refuse!("clusters with Citus cannot be moved to another store yet");
    }
    let (new, scope) = context.connect_with(&file)?;
    if scope.as_ref() != Some(&target.scope) {
        refuse!(
            "{file} is not for the cluster {}: its scope differs",
            target.scope
        );
    }
    let old = context.connect()?;
    if new.store.kind() == "kubernetes" {
        refuse!(
            "clusters can be moved from Kubernetes to another store, but not to Kubernetes yet"
        );
    }
    let migration = Move {
        target,
        file,
        old,
        new,
    };
    migration.run(context).await
}

impl Move {
    async fn run(&self, context: &mut Context) -> Result<(), Failure> {
        let new = self.new.read(&self.target).await.map_err(|error| {
            let hint = match self.new.store.kind() {
                "raft" => {
                    ". The embedded store runs within the agents. Until they use it, run `primacy witness FILE` with the new \
                     configuration file on each of their hosts"
                }
                _ => "",
            };
            Failure::refused(format!("the new store cannot be used: {error}{hint}"))
        })?;
        let old = match self.old.read(&self.target).await {
            Ok(old) => old,
            // The embedded store has no majority once most agents have left it.
            Err(error)
                if new
                    .leader
                    .as_ref()
                    .is_some_and(|leader| leader.session.is_some()) =>
            {
                context.warn(format!("the old store cannot be read: {error}"));
                return self.finish(context).await;
            }
            Err(error) => return Err(error.into()),
        };
        // A leader key without a lease closes the store.
        let is_closed = old.leader.as_ref().is_some_and(|it| it.session.is_none());
        let reserved = format!("moving-from-{}", self.old.store.kind());
        let is_begun = is_closed || new.leader_name().is_some_and(|it| **it == *reserved);
        let is_paused = is_closed || global_config(&old).pause;
        require_free(if is_closed { &new } else { &old }, StoreMigration)?;
        context.show_members(&self.target, &old)?;
        if !is_begun {
            self.check(&old, &new).await?;
        }
        if context.options.is_set("dry-run") {
            return context.print(match is_begun {
                true => "The move has begun. The command would continue it. Nothing was changed.".into(),
                false => format!(
                    "The cluster can be moved from {} to {}. The command would {}copy its keys, and wait until you have \
                     restarted the agents with the new configuration. Nothing was changed.",
                    self.old.store.kind(),
                    self.new.store.kind(),
                    if is_paused { "" } else { "pause the cluster, " }
                ),
            });
        }
        if !is_paused {
            let question = "While agents are restarted, the cluster must be paused: PostgreSQL keeps running, and there is no \
                automatic failover. Pause it now?";
            if !context.confirmed(question).await? {
                return Err(Failure::Aborted);
            }
        }
        if !is_closed {
            claim::take(&self.old, &self.target, StoreMigration, &host()).await?;
            self.wait_paused(&old).await?;
        }
        self.move_leader(context).await?;
        self.finish(context).await
    }

    /// Checks the preconditions, before anything is changed.
    async fn check(&self, old: &Cluster, new: &Cluster) -> Result<(), Failure> {
        let leader = old.leader.as_ref();
        let Some(leader) = leader.filter(|leader| leader.session.is_some()) else {
            return Err(refusal(&Obstacle::NoLeader, &self.target));
        };
        let other = new.leader.as_ref().filter(|it| it.session.is_some());
        if let Some(other) = other {
            return Err(refusal(
                &Obstacle::LedAlready(other.name.clone()),
                &self.target,
            ));
        }
        if !matches!(new.initialize, Initialize::Absent) && new.initialize != old.initialize {
            return Err(refusal(&Obstacle::OtherCluster, &self.target));
        }
        if self.old.store.kind() != "raft" {
            return Ok(());
        }
        let members = self.old.store.members(store_deadline()).await?;
        let responsive = members
            .iter()
            .filter(|member| member.state != primacy_dcs::StoreMemberState::Silent)
            .count();
        // Restarting the primary's agent also removes its member from the embedded store.
        if responsive.saturating_sub(1) <= members.len() / 2 {
            refuse!(
                "without the agent of {}, the embedded store has no majority: {responsive} of its {} members respond. Start the \
                 others, or add a witness",
                leader.name,
                members.len()
            );
        }
        Ok(())
    }

    /// Waits until every agent knows that the cluster is paused. Others would stop PostgreSQL when they are stopped.
    async fn wait_paused(&self, before: &Cluster) -> Result<(), Failure> {
        let deadline =
            Instant::now() + 3 * global_config(before).loop_wait + Duration::from_secs(5);
        loop {
            let now = self.old.read(&self.target).await?;
            let late = unaware(&now).join(", ");
            if late.is_empty() {
                return Ok(());
            }
            if Instant::now() > deadline {
                refuse!(
                    "{late} did not notice that the cluster is paused. Check the agent there, and run this command again"
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Keeps the copy in the new store current until the agent of the primary uses it, and then opens that store.
    async fn move_leader(&self, context: &mut Context) -> Result<(), Failure> {
        let (old, new) = self.clusters();
        let mut migration = Migration::new(old, new);
        let (mut requested, mut reported) = (None, String::new());
        loop {
            match migration.advance(store_deadline()).await {
                Ok(Progress::Moved) => break,
                Ok(Progress::Refused(obstacle)) => return Err(refusal(&obstacle, &self.target)),
                Ok(Progress::Copied(primary)) => {
                    if requested.as_ref() != Some(&primary) {
                        context.print(format!(
                            "The keys were copied to {}.\nNow restart the agent of {primary}, the primary, with the new \
                             configuration, as in {}. Waiting for it.",
                            self.new.store.kind(),
                            self.file
                        ))?;
                        requested = Some(primary);
                    }
                }
                // The embedded store has no leader for a moment when its member is restarted with the agent.
                Err(error) => {
                    let error = error.to_string();
                    if error != reported {
                        context.warn(format!("{error}. Trying again"));
                        reported = error;
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        context.print("The leader lock is in the new store now. The old store is closed: an agent that still uses it cannot become the leader.")
    }

    /// Waits for the other agents, and ends the pause.
    async fn finish(&self, context: &mut Context) -> Result<(), Failure> {
        let (old, new) = self.clusters();
        let mut waiting: Option<BTreeMap<MemberName, Instant>> = None;
        loop {
            let now = self.new.read(&self.target).await?;
            let timeout = 2 * global_config(&now).ttl;
            let copies = now.members.iter().filter(|member| member.session.is_none());
            let copies = copies.filter(|member| !member.data.extra.contains_key("stands_for"));
            let left: Vec<MemberName> = copies.map(|member| member.name.clone()).collect();
            match &mut waiting {
                None if left.is_empty() => break,
                None => {
                    let names = left.iter().join(", ");
                    context.print(format!(
                        "Now restart the other agents in the same way: {names}. Waiting for them."
                    ))?;
                    let seen = left.into_iter().map(|name| (name, Instant::now()));
                    waiting = Some(seen.collect());
                }
                Some(waiting) => {
                    let moved = waiting.extract_if(.., |name, _| !left.contains(name));
                    for (name, _) in moved {
                        context.print(format!("{name} uses the new store."))?;
                    }
                    let there = self.old.read(&self.target).await.ok();
                    for (name, seen) in waiting.iter_mut() {
                        let member = there.as_ref().map(|there| there.member(name));
                        if member.is_none_or(|it| it.is_some_and(|it| it.session.is_some())) {
                            *seen = Instant::now();
                        }
                    }
                    let lost = waiting.extract_if(.., |_, seen| seen.elapsed() > timeout);
                    for (name, _) in lost {
                        context.warn(format!(
                            "{name} uses neither store, and is left out. Start its agent with the new configuration only"
                        ));
                    }
                    if waiting.is_empty() {
                        break;
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        new.remove_copies(store_deadline()).await?;
        if let Err(error) = old.retire(store_deadline()).await {
            context.warn(format!(
                "the old store can no longer be changed: {error}. Remove the old configuration files, so that no agent is started \
                 with them"
            ));
        }
        let now = self.new.read(&self.target).await?;
        context.show_members(&self.target, &now)?;
        if !global_config(&now).pause {
            return Ok(());
        }
        // Every agent that still runs uses the new store, so the pause is a plain one from here on.
        claim::release(&self.new, &self.target, |it| it.kind == StoreMigration).await?;
        let leader = now.leader.as_ref().map(|leader| &leader.name);
        if leader.and_then(|leader| now.member(leader)).is_none() {
            refuse!(
                "no member leads in the new store, so the cluster stays paused. Start the agent of the primary there. If its \
                 server is lost, run `resume` with the new configuration"
            );
        }
        if !context
            .confirmed("All members use the new store. Resume the cluster?")
            .await?
        {
            return context
                .print("The cluster is still paused. Run `resume` with the new configuration.");
        }
        let now = self.new.read(&self.target).await?;
        require_free(&now, StoreMigration)?;
        require_resumable(&self.new, &now)
            .await
            .map_err(Failure::Refused)?;
        match pause::set(context, &self.new, &self.target, &now, false, false).await? {
            Status::Done => Ok(()),
            _ => refuse!(
                "the cluster uses the new store, but no member has confirmed the end of its pause. Run `resume` with the new configuration"
            ),
        }
    }

    fn clusters(&self) -> (ClusterStore, ClusterStore) {
        (
            self.old.cluster(&self.target),
            self.new.cluster(&self.target),
        )
    }
}

fn refusal(obstacle: &Obstacle, target: &Target) -> Failure {
    Failure::refused(match obstacle {
        Obstacle::NoLeader => {
            "the cluster has no leader. Start its agents with the old configuration, and run this command again when one leads".into()
        }
        Obstacle::MovedElsewhere => {
            "the cluster has left the old store already, but not for this new one. Check the configuration files".into()
        }
        Obstacle::NotPaused => {
            "the cluster was resumed. Restart no agent with the new configuration before you run this command again".into()
        }
        Obstacle::LedAlready(leader) => format!(
            "{leader} leads in the new store already. Either both configurations name the same store, or an agent was started with the \
             new one too early: start it with the old one, and remove the keys of {} from the new store",
            target.scope
        ),
        Obstacle::OtherCluster => format!(
            "the new store holds another cluster with the name {}",
            target.scope
        ),
    })
}
