//! `restore --replace`: returns the whole cluster to an earlier time, under its own name.
//!
//! 1. The copy is replayed while production runs. It is not promoted there, because the archive would not learn of its timeline.
//! 2. In a pause, it takes the place of the data directory. The agent starts it, and it pauses at its target.
//! 3. A failover promotes it. **This is the point of no return.**
//! 4. The standbys rewind. The pause lasts until one has, because a failover would elect a standby with the discarded data.

use itertools::Itertools;
use jiff::Timestamp;
use primacy_client::long_operation::{Kind, pause_advice};
use primacy_client::operations::claim;
use primacy_client::{global_config, operations};
use primacy_model::{Cluster, Member, MemberName, Timeline, readable_size};
use primacy_net::Method;
use primacy_postgres::backup::{
    Directories, Places, Presence, RestorePlan, RestoredCopy, tablespaces,
};
use serde_json::json;

use super::marker::{FORMAT, Marker};
use super::plan::{self, AbortStep, Obstacle, Step};
use super::preparation::Preparation;
use super::standbys::Standbys;
use super::wanted::{Wanted, last_timeline, mark};
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::host::{AGENT_TIMEOUT, LocalMember, value};
use crate::procedures::backup::results;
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
    let cluster = member.refresh().await?;
    let places = Places::of(member.data_dir())?;
    let marker = match Marker::read(&places.marker)? {
        Some(marker) if marker.is_superseded(&cluster) => return Err(superseded(&marker)),
        Some(marker) if marker.wanted == wanted => {
            let is_halted = global_config(&cluster).pause && !member.pg_ctl(&["status"]).await?;
            if plan::is_outdated(&wanted.target, places.observe()?, is_halted) {
                // The copy stays, and its replay continues.
                resume(member, &marker).await?;
                places.forget()?;
                prepare(context, member, &cluster, &places, wanted.clone()).await?
            } else {
                marker
            }
        }
        Some(marker) => refuse!(
            "a restore with `{}` was interrupted. Repeat that one, or run `primacy restore --abort`",
            marker.wanted
        ),
        None => prepare(context, member, &cluster, &places, wanted.clone()).await?,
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
        wanted.target
    ))?;
    for site in global_config(&cluster).links.others.values() {
        context.print(format!(
            "The site {0} must discard the later commits too. Run `primacy check` there. If its members cannot be rewound, run \
             `primacy reinit {0}` there with their names.",
            site.name
        ))?;
    }
    let before = places.before.display();
    context.print(match places.unarchived() {
        Ok(0) => format!("The former data is in {before}. Delete it when you no longer need it."),
        Ok(count) => format!(
            "The former data is in {before}. Only it has its last commits, because the archive lacks {count} of its WAL files.\n\
             Repair the archive. Before you delete that data or return to it, run as its owner: cd {} && ls archive_status \
             | sed -n 's/[.]ready$//p' | xargs -I @FILE {} \"$PWD/@FILE\"",
            shell_words::quote(&places.before.join("pg_wal").to_string_lossy()),
            member.repository().shell_line(&["--no-archive-async", "archive-push"])
        ),
        Err(error) => format!("The former data is in {before}. It may have commits that the archive lacks: {error}"),
    })?;
    if places.is_inside {
        context.print("That is inside the data directory, so a rewind or a new copy of this member deletes it. To keep it, move it to another disk.")?;
    }
    if let Some(point) = marker.way_back {
        context.print(format!(
            "To return to it, move that directory away, and run: primacy restore --replace {point}"
        ))?;
    }
    // Only the marker has the way back, so a repetition must find it until it is printed.
    places.forget()?;
    places.release();
    Ok(())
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
    claim::require_free(cluster, Kind::Restore, &member.config.name)?;
    require_replaceable(member, cluster, places)?;
    let plan = wanted.plan_in(member, cluster, &progress).await?;
    require_same_system(cluster, &plan)?;
    let discarded = last_timeline(cluster).unwrap_or(plan.timeline);
    let preparation = Preparation {
        repository: member.repository(),
        programs: member.programs(Some(plan.backup.major)).await?,
        plan,
        copy: RestoredCopy {
            directory: places.copy.directory.clone(),
        },
        damage: Default::default(),
    };
    preparation.make_room().await?;
    progress.step(format!("All commits after {} will be lost, and logical consumers need a new copy of the data.\nStop the applications first. Routers close their sessions.", wanted.target));
    for warning in site_warnings(cluster) {
        progress.step(warning);
    }
    if !context.options.is_set("force")
        && context
            .console
            .prompt("Type the name of the cluster to continue", None)
            .await?
            != *scope
    {
        refuse!("the cluster's name is {scope}. Nothing was changed");
    }
    places.provide()?;
    let replayed = preparation.guard(context, async {
        preparation.replay(&progress, "shutdown", Some(&places.data)).await?;
        if !tablespaces(&places.copy.data()).is_empty() {
            refuse!("the cluster had tablespaces at that time. Use --beside, or `primacy init --restore` on new hosts");
        }
        Ok(places.copy.alter(|it| it == "restore_command", &[("restore_command", preparation.repository.restore_command(&[]))])?)
    }).await;
    results::record_damage(member, &preparation, &progress).await;
    replayed?;
    // An operator may have paused or resumed the cluster during the replay.
    let present = member.read().await;
    let marker = Marker {
        format: FORMAT,
        wanted,
        was_paused: global_config(present.as_ref().unwrap_or(cluster)).pause,
        discarded,
        way_back: None,
        is_final: false,
        restored_at: None,
    };
    marker.write(&places.marker)?;
    Ok(marker)
}

pub(super) fn site_warnings(cluster: &Cluster) -> impl Iterator<Item = String> {
    let sites = global_config(cluster).links.others.into_values();
    sites.map(|site| {
        format!(
            "The site {} loses those commits too, and may need a new copy.",
            site.name
        )
    })
}

pub(super) fn require_same_system(cluster: &Cluster, plan: &RestorePlan) -> Result<(), Failure> {
    if cluster
        .initialize
        .system_identifier()
        .is_some_and(|it| it.as_str() != plan.backup.system)
    {
        refuse!(
            "that time is before a major upgrade, or the backup is of another cluster. Use --beside, or `primacy init --restore` on new hosts"
        );
    }
    Ok(())
}

pub(super) fn require_lead(member: &LocalMember, cluster: &Cluster) -> Result<(), Failure> {
    let name = &member.key(cluster)?.name;
    plan::require_lead(cluster, name).map_err(|it| refusal(member, it))
}

pub(super) fn superseded(marker: &Marker) -> Failure {
    Failure::refused(format!(
        "this host's restore with `{}` was interrupted, and another member has begun a restore since then. \
         Wait until `primacy list` shows this member as streaming or as the leader, for which maintenance mode must be off. \
         Then clean up with `primacy restore --abort`",
        marker.wanted
    ))
}

fn refusal(member: &LocalMember, obstacle: Obstacle) -> Failure {
    Failure::refused(match obstacle {
        Obstacle::OtherLeader(leader) => format!(
            "{leader} is the leader. Run the command on its host, or switch over to {}",
            member.config.name
        ),
        Obstacle::Upgrade(reason) => reason,
        Obstacle::LacksCopy => {
            "the copy was deleted or moved. Abort this restore, and begin another one".into()
        }
        Obstacle::Occupied => format!(
            "{} has new content, which this restore does not overwrite. Abort this restore, and begin another one",
            member.data_dir().display()
        ),
    })
}

pub(super) fn require_replaceable(
    member: &LocalMember,
    cluster: &Cluster,
    places: &Places,
) -> Result<(), Failure> {
    if let Some(former) = places.former_data()? {
        refuse!(
            "{} has the data from before an earlier restore. Delete it, or move it away",
            former.display()
        );
    }
    places.require_exchangeable()?;
    if let Some(name) = plan::incapable(cluster) {
        refuse!(
            "--replace is not possible while {name} runs Patroni, or a release of Primacy that cannot take part. Upgrade or stop that member, or use --beside"
        );
    }
    let obstacles = [
        (!tablespaces(&places.data).is_empty(), "with tablespaces"),
        (member.config.citus.is_some(), "with Citus"),
        (
            global_config(cluster).standby_cluster.is_some(),
            "in a standby cluster",
        ),
        (
            !member.repository().is_archive,
            "unless archive_command runs pgBackRest",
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
    fn save(&self) -> Result<(), Failure> {
        self.marker.write(&self.places.marker)
    }

    async fn complete(&mut self) -> Result<(), Failure> {
        let member = self.member;
        loop {
            let cluster = member.read().await?;
            let found = self.places.observe()?;
            let step = plan::next_step(self.marker.is_final, found, &cluster, &member.config.name);
            match step.map_err(|it| refusal(member, it))? {
                Step::Exchange { sets_aside } => self.exchange(found, sets_aside).await?,
                Step::Promote => self.promote().await?,
                Step::Follow => break self.start_after_reboot(found, &cluster).await?,
            }
        }
        let (leader, timeline) = self.new_timeline().await?;
        self.progress.step(format!(
            "{leader} leads on timeline {timeline}. Waiting for the standbys to follow."
        ));
        self.wait_for_standbys(timeline).await?;
        self.end_pause().await?;
        remove_copy(member, &self.places).await
    }

    /// Pauses the cluster, and returns it once all agents that respond know that.
    async fn pause(&self) -> Result<Cluster, Failure> {
        let member = self.member;
        require_lead(member, &member.read().await?)?;
        claim::take(
            &member.remote,
            &member.target,
            Kind::Restore,
            &member.config.name,
        )
        .await?;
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

    async fn exchange(&mut self, found: Directories, sets_aside: bool) -> Result<(), Failure> {
        if sets_aside {
            self.require_space()?;
        }
        // A repetition sets another time, and may be killed before the marker has that time.
        self.marker.restored_at = None;
        // An earlier release must not continue from here, and the marker has the present format after this write.
        self.save()?;
        self.progress
            .step("Pausing the cluster, and stopping PostgreSQL.");
        let (member, cluster) = (self.member, self.pause().await?);
        // Until the pause, the agent may have changed the data directory.
        if self.places.observe()? != found {
            return Ok(());
        }
        if sets_aside {
            // A broken primary is a reason for a restore, and must not prevent it.
            self.marker.way_back = self
                .last_point(&cluster)
                .await
                .ok()
                .or(self.marker.way_back.take());
            let known = [
                last_timeline(&cluster),
                self.marker.way_back.as_ref().and_then(|it| it.timeline),
            ];
            self.marker.discarded = known
                .into_iter()
                .flatten()
                .fold(self.marker.discarded, Ord::max);
            self.save()?;
            self.stop().await?;
            self.places.carry_over()?;
            self.progress.step("Moving the former data aside.");
            self.places.set_aside()?;
        }
        let restored_at = Timestamp::now().as_second();
        member.patch_config(json!({"backup": {"restored_at": restored_at, "discarded_timeline": self.marker.discarded}})).await?;
        self.marker.restored_at = Some(restored_at);
        self.save()?;
        // A restarted agent must not find the settings of the backup, which lack the pause.
        if self.places.observe()?.copy == Presence::Whole {
            let settings = json!(member.read().await?.config.map(|it| it.value));
            let path = self.places.copy.data().join("patroni.dynamic.json");
            member.owner()?.write(&path, &settings.to_string(), 0o600)?;
        }
        Ok(self.places.put_in_place()?)
    }

    /// Fails if the WAL would not fit on the disk to which it moves.
    fn require_space(&self) -> Result<(), Failure> {
        for (directory, needed) in self.places.needed_space()? {
            let disk = rustix::fs::statvfs(&directory).map_err(std::io::Error::from);
            let disk = disk.map_err(Failure::file("read", &directory))?;
            let free = disk.f_bavail * disk.f_frsize;
            if free < needed {
                refuse!(
                    "the disk of {} needs {} for WAL, and {} are free. Enlarge it, or delete other files there",
                    directory.display(),
                    readable_size(needed),
                    readable_size(free)
                );
            }
        }
        Ok(())
    }

    /// Locks the clients out, and returns the point after their last commit. The shutdown archives it, unless the archive fails.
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

    /// Makes the paused agent start the data directory.
    async fn start(&self, own: &Member) -> Result<(), Failure> {
        let member = self.member;
        self.progress.step("Starting the restored data.");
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
            .await
    }

    /// Waits until replay has reached the target.
    async fn wait_for_target(&self, own: &Member) -> Result<(), Failure> {
        let member = self.member;
        self.progress
            .wait(None, async || {
                let status = member.status(own).await;
                let runs = member.pg_ctl(&["status"]).await.unwrap_or(false);
                match (status.is_replay_paused || status.is_primary, runs) {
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

    /// Starts the promoted data if it has stopped while this restore still pauses the cluster, because the agent then does not.
    async fn start_after_reboot(
        &self,
        found: Directories,
        cluster: &Cluster,
    ) -> Result<(), Failure> {
        let member = self.member;
        if plan::may_start_promoted(self.marker.is_final, found, cluster, &member.config.name)
            && !member.pg_ctl(&["status"]).await?
        {
            self.start(member.key(cluster)?).await?;
        }
        Ok(())
    }

    async fn promote(&mut self) -> Result<(), Failure> {
        let (member, cluster) = (self.member, self.pause().await?);
        let own = member.key(&cluster)?;
        self.start(own).await?;
        self.wait_for_target(own).await?;
        self.marker.is_final = true;
        self.save()?;
        self.progress
            .step("Promoting it. This is the point of no return.");
        let mut is_requested = false;
        self.progress
            .wait(Some(AGENT_TIMEOUT), async || {
                let cluster = member.read().await?;
                require_lead(member, &cluster)?;
                if !plan::awaits_promotion(self.places.observe()?) {
                    return Ok(Probe::Ready(()));
                }
                if !is_requested {
                    let body = json!({"candidate": own.name});
                    if let Err(error) = member.request(own, Method::POST, "failover", body).await {
                        return Ok(Probe::Waiting(error.to_string()));
                    }
                    is_requested = true;
                }
                Ok(Probe::Waiting("PostgreSQL is still in recovery".into()))
            })
            .await
    }

    /// Returns the leader and its timeline, if that timeline descends from the restore.
    async fn new_timeline(&mut self) -> Result<(MemberName, Timeline), Failure> {
        let (leader, timeline) = self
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
            return Ok((leader, timeline));
        }
        self.marker.is_final = false;
        self.save()?;
        refuse!(
            "the cluster was resumed, and has continued with its former data. Abort this restore, and begin another one"
        )
    }

    async fn primary_timeline(&self) -> Result<Option<(MemberName, Timeline)>, Failure> {
        let cluster = self.member.read().await?;
        let Some(leader) = cluster.leader_member() else {
            return Ok(None);
        };
        let timeline = self.member.status(leader).await.primary_timeline();
        Ok(timeline.map(|it| (leader.name.clone(), it)))
    }

    /// Waits for every standby whose agent runs. The pause ends as soon as one of them follows.
    async fn wait_for_standbys(&self, timeline: Timeline) -> Result<(), Failure> {
        let mut standbys = Standbys::new(self.member, timeline);
        let mut is_paused = true;
        self.progress
            .wait(None, async || {
                let round = standbys.advance(&self.progress).await?;
                if round.has_follower && std::mem::take(&mut is_paused) {
                    resume(self.member, &self.marker).await?;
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

    async fn end_pause(&self) -> Result<(), Failure> {
        resume(self.member, &self.marker).await?;
        let cluster = self.member.read().await?;
        if global_config(&cluster).pause {
            let advice = pause_advice(&cluster);
            self.progress
                .step(format!("The cluster is paused, as before. {advice}."));
        }
        Ok(())
    }
}

async fn resume(member: &LocalMember, marker: &Marker) -> Result<(), Failure> {
    let LocalMember {
        remote,
        target,
        config,
        ..
    } = member;
    Ok(claim::end_restore(remote, target, &config.name, marker.was_paused).await?)
}

async fn remove_copy(member: &LocalMember, places: &Places) -> Result<(), Failure> {
    places.copy.remove(&member.programs(None).await?).await?;
    places.release();
    Ok(())
}

async fn has_rejoined(member: &LocalMember, cluster: &Cluster) -> Result<bool, Failure> {
    let own = member.key(cluster)?;
    Ok(cluster.leader_name() == Some(&own.name) || member.status(own).await.streams)
}

pub(super) async fn abort(context: &mut Context, member: &LocalMember) -> Result<(), Failure> {
    let places = Places::of(member.data_dir())?;
    let Some(marker) = Marker::read(&places.marker)? else {
        remove_copy(member, &places).await?;
        return context.print("No restore is in progress on this host.");
    };
    let replacement = Replacement {
        member,
        places,
        marker,
        progress: Progress::of(context),
    };
    let Replacement { places, marker, .. } = &replacement;
    let cluster = member.read().await.unwrap_or_default();
    let is_superseded = marker.is_superseded(&cluster);
    // Until then, the later restore can be undone, and this host's promoted data can still become the cluster's.
    if is_superseded && marker.is_final && !has_rejoined(member, &cluster).await? {
        return Err(superseded(marker));
    }
    let is_undone = loop {
        match plan::next_abort_step(marker.is_final && !is_superseded, places.observe()?) {
            AbortStep::Refuse => refuse!(
                "the restore has passed its point of no return. Finish it: `primacy restore --replace {}`",
                marker.wanted
            ),
            AbortStep::LacksFormerData => refuse!(
                "{} is missing. Move it back, or finish the restore: `primacy restore --replace {}`",
                places.before.display(),
                marker.wanted
            ),
            AbortStep::PutBack { stops } => {
                replacement.save()?;
                if stops {
                    replacement.pause().await?;
                    replacement.stop().await?;
                }
                // The agent may have made the copy a standby before the pause began.
                let found = places.observe()?;
                if plan::next_abort_step(false, found) == (AbortStep::PutBack { stops }) {
                    places.put_back()?;
                }
            }
            AbortStep::End { is_undone } => break is_undone,
        }
    };
    replacement.end_pause().await?;
    // In this order: with a marker, a copy that is half deleted would count as ready.
    places.forget()?;
    remove_copy(member, places).await?;
    match places.former_data()?.filter(|_| !is_undone) {
        Some(former) => context.print(format!(
            "The cluster was resumed meanwhile, and keeps the data that it has now. {} stays.",
            former.display()
        )),
        None if is_superseded
            || cluster
                .leader_name()
                .is_some_and(|it| *it != member.config.name) =>
        {
            context.print("The restore is cleaned up. The cluster keeps the data that it has now.")
        }
        None => {
            context.print("The restore is undone. This host has its data from before the restore.")
        }
    }
}
