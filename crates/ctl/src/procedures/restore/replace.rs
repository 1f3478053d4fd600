//! `restore --replace`: returns the whole cluster to an earlier time, under its own name.
//!
//! 1. The copy is replayed while production runs. It is not promoted there, because the archive would not learn of its timeline.
//! 2. In a pause, it takes the place of the data directory. The agent starts it, and it pauses at its target.
//! 3. A failover promotes it. **This is the point of no return.**
//! 4. The standbys rewind. The pause lasts until one has, because a failover would elect a standby with the discarded data.

use std::os::unix::fs::MetadataExt;

use itertools::Itertools;
use jiff::Timestamp;
use primacy_client::{global_config, operations};
use primacy_model::{Cluster, Member, Timeline};
use primacy_net::Method;
use primacy_postgres::backup::{tablespaces, utc};
use primacy_postgres::rename_durably;
use serde_json::json;

use super::marker::{FORMAT, Marker, Places};
use super::plan::{self, AbortStep, Obstacle, Step};
use super::preparation::{Preparation, Wanted, last_timeline, mark};
use super::standbys::Standbys;
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::host::{AGENT_TIMEOUT, LocalMember, value};
use crate::procedures::steps::{Probe, Progress};

const END_SESSIONS: &str = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
    WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";

struct Replacement<'a> {
    member: &'a LocalMember,
    places: Places,
    marker: Marker,
    progress: Progress,
}

pub(super) async fn run(
    context: &mut Context,
    member: &mut LocalMember,
    wanted: Wanted,
) -> Result<(), Failure> {
    let (cluster, places) = (member.refresh().await?, Places::of(member.data_dir()));
    let marker = match places.read()? {
        Some(marker) if marker.wanted == wanted => marker,
        Some(marker) => refuse!(
            "a restore with `{}` was interrupted. Repeat that one, or run `primacy restore --abort`",
            marker.wanted
        ),
        None => prepare(context, member, &cluster, &places, wanted).await?,
    };
    let mut replacement = Replacement {
        member,
        places,
        marker,
        progress: Progress::of(context),
    };
    if let Err(error) = replacement.complete().await {
        let undo = if replacement.marker.is_final {
            ""
        } else {
            ", or undo it with `primacy restore --abort`"
        };
        refuse!(
            "{error}\nThe restore is not complete. Continue it with `primacy restore --replace {wanted}`{undo}"
        );
    }
    let Replacement { places, marker, .. } = replacement;
    context.print(format!(
        "The cluster has the data of {}. Start the applications.",
        wanted.time.map(utc).unwrap_or_default()
    ))?;
    context.print(format!(
        "The former data is in {}. Delete it when you no longer need it.",
        places.before.display()
    ))?;
    marker.way_back.map_or(Ok(()), |it| {
        context.print(format!(
            "To return to it, move that directory away, and run: primacy restore --replace {it}"
        ))
    })
}

/// Runs the checks and step 1.
async fn prepare(
    context: &mut Context,
    member: &LocalMember,
    cluster: &Cluster,
    places: &Places,
    wanted: Wanted,
) -> Result<Marker, Failure> {
    let (progress, scope) = (Progress::of(context), &member.config.scope);
    require_lead(member, cluster)?;
    require_replaceable(member, cluster, places)?;
    let plan = wanted.plan_in(member, cluster, &progress).await?;
    if cluster
        .initialize
        .system_identifier()
        .is_some_and(|it| it.as_str() != plan.backup.system)
    {
        refuse!(
            "that time is before a major upgrade, or the backup is of another cluster. Use --beside, or `primacy init --restore` on new hosts"
        );
    }
    let discarded = last_timeline(cluster).unwrap_or(plan.timeline);
    let preparation = Preparation {
        repository: member.repository(),
        programs: member.programs(Some(plan.backup.major)).await?,
        plan,
        copy: Places::of(&places.data).copy,
    };
    preparation.make_room().await?;
    progress.step(format!("All commits after {} will be lost, and logical consumers need a new copy of the data.\nStop the applications first. Routers close their sessions.", wanted.time.map(utc).unwrap_or_default()));
    if !context.options.is_set("force")
        && context
            .console
            .prompt("Type the name of the cluster to continue", None)
            .await?
            != *scope
    {
        refuse!("the cluster's name is {scope}. Nothing was changed");
    }
    preparation.guard(context, async {
        preparation.replay(&progress, "shutdown", Some(&places.data)).await?;
        if !tablespaces(&places.copy.data()).is_empty() {
            refuse!("the cluster had tablespaces at that time. Use --beside, or `primacy init --restore` on new hosts");
        }
        Ok(places.copy.alter(|it| it == "restore_command", &[("restore_command", preparation.repository.restore_command(&[]))])?)
    }).await?;
    let marker = Marker {
        format: FORMAT,
        wanted,
        was_paused: global_config(cluster).pause,
        discarded,
        way_back: None,
        is_final: false,
    };
    places.write(&marker)?;
    Ok(marker)
}

fn require_lead(member: &LocalMember, cluster: &Cluster) -> Result<(), Failure> {
    let name = &member.key(cluster)?.name;
    plan::require_lead(cluster, name).map_err(|it| refusal(member, it))
}

fn refusal(member: &LocalMember, obstacle: Obstacle) -> Failure {
    Failure::refused(match obstacle {
        Obstacle::OtherLeader(leader) => format!(
            "{leader} is the leader. Run the command on its host, or switch over to {}",
            member.config.name
        ),
        Obstacle::Upgrade(reason) => reason,
    })
}

fn require_replaceable(
    member: &LocalMember,
    cluster: &Cluster,
    places: &Places,
) -> Result<(), Failure> {
    if places.before.exists() {
        refuse!(
            "{} has the data from before an earlier restore. Delete it, or move it away",
            places.before.display()
        );
    }
    let device = member
        .parent()
        .metadata()
        .map_err(Failure::file("read", member.parent()))?
        .dev();
    let is_apart = |path: &std::path::Path| {
        path.symlink_metadata()
            .is_ok_and(|it| it.is_symlink() || it.dev() != device)
    };
    let obstacles = [
        (!tablespaces(&places.data).is_empty(), "with tablespaces"),
        (
            is_apart(&places.data),
            "if the data directory is a mount point or a link",
        ),
        (
            is_apart(&places.data.join("pg_wal")),
            "with a separate WAL directory",
        ),
        (member.config.citus.is_some(), "with Citus"),
        (
            global_config(cluster).standby_cluster.is_some(),
            "in a standby cluster",
        ),
        (
            !member.repository().is_archive,
            "unless archive_command runs pgBackRest",
        ),
        (
            cluster.members.iter().any(|it| {
                it.data
                    .release
                    .as_deref()
                    .is_none_or(|it| ["0.1.0", "0.2.0"].contains(&it))
            }),
            "while a member runs Patroni, or a release before 0.3.0",
        ),
    ];
    match obstacles.iter().find(|it| it.0) {
        Some((_, obstacle)) => refuse!(
            "--replace is not possible {obstacle}. Use --beside, or `primacy init --restore` on new hosts"
        ),
        None => Ok(()),
    }
}

impl Replacement<'_> {
    async fn complete(&mut self) -> Result<(), Failure> {
        let member = self.member;
        loop {
            let cluster = member.read().await?;
            let step = plan::next_step(self.places.observe(), &cluster, &member.config.name);
            match step.map_err(|it| refusal(member, it))? {
                Step::Exchange { sets_aside } => self.exchange(sets_aside).await?,
                Step::Promote => self.promote().await?,
                Step::Follow => break,
            }
        }
        let timeline = self.new_timeline().await?;
        self.progress.step(format!(
            "{} leads on timeline {timeline}. Waiting for the standbys to follow.",
            self.member.config.name
        ));
        self.wait_for_standbys(timeline).await?;
        self.end().await
    }

    /// Pauses the cluster, and returns it once all agents that respond know that.
    async fn pause(&self) -> Result<Cluster, Failure> {
        let member = self.member;
        require_lead(member, &member.read().await?)?;
        member.patch_config(json!({"pause": true})).await?;
        self.progress
            .wait(Some(AGENT_TIMEOUT), async || {
                let cluster = member.read().await?;
                require_lead(member, &cluster)?;
                let late = operations::pause::unaware(&cluster)
                    .next()
                    .map(|it| format!("{it} has not noticed the pause"));
                Ok(late.map_or(Probe::Ready(cluster), Probe::Waiting))
            })
            .await
    }

    async fn exchange(&mut self, sets_aside: bool) -> Result<(), Failure> {
        self.progress
            .step("Pausing the cluster, and stopping PostgreSQL.");
        let (member, cluster) = (self.member, self.pause().await?);
        if sets_aside {
            // A broken primary is a reason for a restore, and must not prevent it.
            self.marker.way_back = self
                .last_point(&cluster)
                .await
                .ok()
                .or(self.marker.way_back);
            let known = [
                last_timeline(&cluster),
                self.marker.way_back.and_then(|it| it.timeline),
            ];
            self.marker.discarded = known
                .into_iter()
                .flatten()
                .fold(self.marker.discarded, Ord::max);
            self.places.write(&self.marker)?;
            self.stop().await?;
            member.owner()?.provide(&self.places.data)?;
            rename_durably(&self.places.data, &self.places.before)?;
        }
        member.patch_config(json!({"backup": {"restored_at": Timestamp::now().as_second(), "discarded_timeline": self.marker.discarded}})).await?;
        // A restarted agent must not find the settings of the backup, which lack the pause.
        let (copy, settings) = (
            self.places.copy.data(),
            json!(member.read().await?.config.map(|it| it.value)),
        );
        member.owner()?.write(
            &copy.join("patroni.dynamic.json"),
            &settings.to_string(),
            0o600,
        )?;
        Ok(rename_durably(&copy, &self.places.data)?)
    }

    /// Locks the clients out, and returns the point after their last commit. The shutdown archives it.
    async fn last_point(&self, cluster: &Cluster) -> Result<Wanted, Failure> {
        let session = self.member.session(self.member.key(cluster)?).await?;
        self.member
            .pg_ctl(&["stop", "--mode=smart", "--no-wait"])
            .await?;
        self.progress
            .wait(Some(AGENT_TIMEOUT), async || {
                let count = value(&session, END_SESSIONS).await?;
                Ok(Probe::ready_if(
                    count == "0",
                    format!("{count} sessions do not end"),
                ))
            })
            .await?;
        Ok(mark(&session).await?.0)
    }

    async fn stop(&self) -> Result<(), Failure> {
        // The signal fails if the server has just ended.
        let stopped = async || {
            let obstacle =
                "PostgreSQL is writing its checkpoint, or waits for a standby or the archive";
            Ok(
                match self
                    .member
                    .pg_ctl(&["stop", "--mode=fast", "--no-wait"])
                    .await
                {
                    Ok(runs) => Probe::ready_if(!runs, obstacle),
                    Err(error) => Probe::Waiting(error.to_string()),
                },
            )
        };
        self.progress.wait(None, stopped).await
    }

    /// Makes the paused agent start the data directory, and waits until replay has reached the target.
    async fn start(&self, own: &Member) -> Result<(), Failure> {
        let member = self.member;
        let runs = async || member.pg_ctl(&["status"]).await.unwrap_or(false);
        self.progress
            .wait(Some(AGENT_TIMEOUT), async || {
                Ok(match runs().await {
                    true => Probe::Ready(()),
                    false => match member
                        .request(own, Method::POST, "restart", json!({}))
                        .await
                    {
                        Err(error) if !runs().await => Probe::Waiting(error.to_string()),
                        _ => Probe::Ready(()),
                    },
                })
            })
            .await?;
        self.progress
            .wait(None, async || {
                let status = member.status(own).await;
                match (status.is_replay_paused || status.is_primary, runs().await) {
                    (true, _) => Ok(Probe::Ready(())),
                    (_, true) => Ok(Probe::Waiting(
                        status
                            .problems
                            .first()
                            .map_or("PostgreSQL is replaying WAL".into(), |it| it.text.clone()),
                    )),
                    (_, false) => {
                        refuse!("PostgreSQL has stopped. The log of the agent has the reason")
                    }
                }
            })
            .await
    }

    async fn promote(&mut self) -> Result<(), Failure> {
        let (member, cluster) = (self.member, self.pause().await?);
        let own = member.key(&cluster)?;
        self.progress.step("Starting the restored data.");
        self.start(own).await?;
        self.marker.is_final = true;
        self.places.write(&self.marker)?;
        self.progress
            .step("Promoting it. This is the point of no return.");
        self.progress
            .wait(Some(AGENT_TIMEOUT), async || {
                let cluster = member.read().await?;
                require_lead(member, &cluster)?;
                if !self.places.observe().awaits_promotion() {
                    return Ok(Probe::Ready(()));
                }
                Ok(member
                    .request(
                        own,
                        Method::POST,
                        "failover",
                        json!({"candidate": own.name}),
                    )
                    .await
                    .into())
            })
            .await
    }

    /// Returns the leader's timeline, if it descends from the restore.
    async fn new_timeline(&mut self) -> Result<Timeline, Failure> {
        let timeline = self
            .progress
            .wait(Some(AGENT_TIMEOUT), async || {
                Ok(self
                    .primary_timeline()
                    .await?
                    .ok_or("the cluster has no primary")
                    .into())
            })
            .await?;
        if self
            .member
            .lineage(timeline)
            .await?
            .is_restored_after(self.marker.discarded)
        {
            return Ok(timeline);
        }
        self.marker.is_final = false;
        self.places.write(&self.marker)?;
        refuse!(
            "the cluster was resumed, and has continued with its former data. Abort this restore, and begin another one"
        )
    }

    async fn primary_timeline(&self) -> Result<Option<Timeline>, Failure> {
        let cluster = self.member.read().await?;
        let Some(leader) = cluster.leader_member() else {
            return Ok(None);
        };
        Ok(self.member.status(leader).await.primary_timeline())
    }

    /// Waits for every standby whose agent runs. The pause ends as soon as one of them follows.
    async fn wait_for_standbys(&self, timeline: Timeline) -> Result<(), Failure> {
        let mut standbys = Standbys::new(self.member, timeline);
        let mut is_paused = true;
        self.progress
            .wait(None, async || {
                let round = standbys.advance(&self.progress).await?;
                if round.has_follower && std::mem::take(&mut is_paused) {
                    self.resume().await?;
                }
                if let Some(failure) = round.failure {
                    refuse!("{failure}");
                }
                let late = round.late.iter();
                let late = late
                    .map(|(name, state)| format!("{name} is {state}"))
                    .join(", ");
                Ok(Probe::ready_if(late.is_empty(), late))
            })
            .await
    }

    async fn resume(&self) -> Result<(), Failure> {
        self.member.patch_config(json!({"pause": self.marker.was_paused.then_some(true), "backup": {"discarded_timeline": null}})).await
    }

    async fn end(&self) -> Result<(), Failure> {
        self.resume().await?;
        if self.marker.was_paused {
            self.progress
                .step("The cluster is paused, as before. Run `primacy resume`.");
        }
        self.places.forget()?;
        Ok(self
            .places
            .copy
            .remove(&self.member.programs(None).await?)
            .await?)
    }
}

pub(super) async fn abort(context: &mut Context, member: &LocalMember) -> Result<(), Failure> {
    let places = Places::of(member.data_dir());
    let Some(marker) = places.read()? else {
        places.copy.remove(&member.programs(None).await?).await?;
        return context.print("No restore is in progress on this host.");
    };
    let replacement = Replacement {
        member,
        places,
        marker,
        progress: Progress::of(context),
    };
    let places = &replacement.places;
    let is_undone = loop {
        match plan::next_abort_step(replacement.marker.is_final, places.observe()) {
            AbortStep::Refuse => refuse!(
                "the restore has passed its point of no return. Finish it: `primacy restore --replace {}`",
                replacement.marker.wanted
            ),
            AbortStep::TakeBack => {
                replacement.pause().await?;
                replacement.stop().await?;
                rename_durably(&places.data, &places.copy.data())?;
            }
            AbortStep::PutBack => rename_durably(&places.before, &places.data)?,
            AbortStep::End { is_undone } => break is_undone,
        }
    };
    replacement.end().await?;
    if !is_undone {
        return context.print(format!(
            "The cluster was resumed meanwhile, and keeps the data that it has now. {} stays.",
            places.before.display()
        ));
    }
    context.print("The restore is undone. The agents continue with the former data.")
}
