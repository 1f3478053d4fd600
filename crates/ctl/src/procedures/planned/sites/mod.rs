//! `switchover-site`: exchanges the roles of a cluster and its standby cluster. [`plan`] explains why there are never two primaries.
//!
//! A signal ends only waits. A write that was cancelled would leave its outcome unknown.

mod claims;
mod plan;
#[cfg(test)]
mod tests;

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all, pending};
use itertools::Itertools;
use primacy_client::Target;
use primacy_model::{Member, chain};
use primacy_net::Method;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use self::plan::{Marker, Remedy, Side, Stage};
use super::{CHECK_TIMEOUT, Site, Snapshot, WRITE_ATTEMPTS, report, require, upstreams, wait_for};
use crate::Failure;
use crate::console::ErrorStream;
use crate::context::Context;
use crate::error::refuse;
use crate::procedures::setup::pass;
use crate::signals::termination;

/// Maximum time from the demotion to the promotion, unless `--timeout` is given.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for a site to take its new role. A shutdown waits 60 s for a standby that has gone silent.
const ROLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time for the checkpoint before the demotion. The agent has the same limit.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);
/// Time between two reads of the leader during that checkpoint.
const LEADER_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time to read the target before the source is promoted again. Clients wait meanwhile.
const LAST_READ_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let timeout = context.options.seconds("timeout")?;
    let (source, target, _keys) = connect(context).await?;
    let mut switch = Switch {
        source: &source,
        target: &target,
        timeout: timeout.unwrap_or(DEFAULT_TIMEOUT),
        progress: ErrorStream::of(&context.console),
        signal: pending().boxed(),
        slot: None,
        own_ids: Vec::new(),
        demoted_at: None,
        may_be_demoted_later: false,
    };
    let unchanged = |reason| Failure::refused(format!("{reason}. Nothing was changed"));
    let (stage, description) = switch.check().await.map_err(unchanged)?;
    claims::require_free([&source, &target], stage).await?;
    context.print(description.join("\n"))?;
    if context.options.is_set("dry-run") {
        return context.print("Nothing was changed.");
    }
    if stage != Stage::Finish {
        context
            .confirm("Continue?", "Aborted site switchover")
            .await?;
    }

    switch.signal = termination()?.boxed();
    context.console.set_terminal_in_use(true);
    let work = Box::pin(complete(&mut switch, stage));
    let summary = claims::during(context, [&source, &target], stage, work).await?;
    context.print(summary)
}

/// Performs the remaining steps, and returns the summary.
async fn complete(switch: &mut Switch<'_>, stage: Stage) -> Result<String, Failure> {
    let target = switch.target;
    if let Err(reason) = switch.exchange(stage).await {
        report(&switch.progress, format!("stopped: {reason}"));
        let state = switch.undo().await.unwrap_or_else(|state| state);
        refuse!("{reason}\nState: {state}");
    }
    match switch.finish().await {
        Ok(summary) => Ok(summary),
        Err(reason) => {
            let remedy = switch.remedy().await;
            let remedy = remedy
                .as_deref()
                .unwrap_or("Run the same command again to finish");
            refuse!(
                "{reason}\n{} is configured as the primary site. {remedy}",
                target.name
            )
        }
    }
}

/// Also returns the directory of temporary keys, which the target needs.
async fn connect(context: &mut Context) -> Result<(Site, Site, Option<TempDir>), Failure> {
    let options = &context.options;
    let Some(file) = &options.text("to").map(String::from) else {
        return Err(options.invalid("Missing option '--to'."));
    };
    if file == "-" && !options.is_set("force") && !options.is_set("dry-run") {
        return Err(
            options.invalid("With '--to -', the command cannot ask. Add '--dry-run' or '--force'.")
        );
    }
    if context.configured_group().is_some() {
        refuse!("switchover-site does not support Citus. Use demote-cluster and promote-cluster");
    }
    let own = context.target()?;
    let (remote, scope, keys) = match pass::open(context, file).await? {
        Some(visit) => (visit.remote, visit.scope, Some(visit.keys)),
        None => match context.connect_with(file)? {
            (remote, Some(scope)) => (remote, scope, None),
            _ => refuse!(
                "{file} has no scope. Use the configuration file of an agent of the other site"
            ),
        },
    };
    let (from, to) = match own.scope == scope {
        true => ("the source site".into(), "the target site".into()),
        false => (own.scope.clone(), scope.clone()),
    };
    let source = Site {
        name: from,
        remote: context.connect()?,
        target: own,
    };
    let target = Site {
        name: to,
        remote,
        target: Target { scope, group: None },
    };
    Ok((source, target, keys))
}

struct Switch<'a> {
    source: &'a Site,
    target: &'a Site,
    timeout: Duration,
    progress: ErrorStream,
    signal: BoxFuture<'static, ()>,
    /// The slot that this run may have added to the target.
    slot: Option<String>,
    /// The markers with which this run may promote the source again.
    own_ids: Vec<String>,
    demoted_at: Option<Instant>,
    /// The write of the demotion has an unknown outcome.
    may_be_demoted_later: bool,
}

impl Switch<'_> {
    /// Tests both sites, and returns the stage with the lines that describe the remaining steps.
    async fn check(&mut self) -> Result<(Stage, Vec<String>), String> {
        let (from, to) = (&self.source.name, &self.target.name);
        let stage = self.wait(Duration::ZERO, plan::stage).await?.0;
        let mut lines = vec![format!("Switchover from {from} to {to}:")];
        match stage {
            Stage::Finish => lines.push(format!("  {to} is already the primary site")),
            Stage::Promote => lines.extend([
                "  Both sites are read-only, because a switchover has not ended".into(),
                format!("  Promote {to}, if it has all WAL of {from}"),
            ]),
            Stage::Demote => {
                let ((), source, target) = self.wait(CHECK_TIMEOUT, plan::require_ready).await?;
                let mut warnings = plan::warnings(&source, &target);
                warnings.extend(self.test_logins(&source, &target).await?);
                let slot = plan::slot_for(&source, &target);
                let steps = slot.map(|it| format!("add the slot {it} to {to}")).into_iter().chain([
                    format!("demote {} in {from}. Writes stop for a few seconds", source.leader()?.0.name),
                    format!(
                        "promote {} in {to} when it has all WAL. If that takes more than {} s, {from} accepts writes again",
                        target.leader()?.0.name,
                        self.timeout.as_secs_f64()
                    ),
                    format!("let {from} follow {to}"),
                ]);
                lines.extend(
                    (1..)
                        .zip(steps)
                        .map(|(number, step)| format!("  {number}. {step}")),
                );
                lines.extend(warnings.iter().map(|it| format!("Warning: {it}.")));
            }
        }
        Ok((stage, lines))
    }

    /// Tests whether the source could follow the target. Returns a warning if some agents cannot test it.
    async fn test_logins(
        &self,
        source: &Snapshot,
        target: &Snapshot,
    ) -> Result<Option<String>, String> {
        let (members, addresses) = (&source.cluster.members, plan::addresses(target)?);
        let test = |member| upstreams::test(&self.source.remote, member, &addresses);
        let mut untested = Vec::new();
        for (Member { name, data, .. }, result) in
            members.iter().zip(join_all(members.iter().map(test)).await)
        {
            let result =
                result.map_err(|error| format!("{name} did not test its logins: {error}"))?;
            untested.extend(result.is_none().then_some(name));
            // Only a leader streams from the other site.
            let may_lead = !data.tags.nofailover() || source.cluster.is_led_by(name);
            for upstream in result.iter().flatten().filter(|_| may_lead) {
                if let Some(error) = &upstream.error {
                    return Err(format!(
                        "{name} could not follow {}: {error}. Check postgresql.pg_hba of {}, the password, and the firewall",
                        upstream.address, target.name
                    ));
                }
            }
        }
        Ok((!untested.is_empty()).then(|| {
            format!(
                "{} (Patroni, or an older release) cannot test the login to {}",
                untested.iter().join(", "),
                target.name
            )
        }))
    }

    /// Reads both sites until `condition` succeeds, `limit` has passed, or a signal arrives.
    async fn wait<T>(
        &mut self,
        limit: Duration,
        condition: impl Fn(&Snapshot, &Snapshot) -> Result<T, String>,
    ) -> Result<(T, Snapshot, Snapshot), String> {
        let (source, target) = (self.source, self.target);
        let progress = self.progress.clone();
        self.unless_interrupted(wait_for(&progress, limit, async || {
            let (source, target) =
                tokio::try_join!(Snapshot::read(source), Snapshot::read(target))?;
            Ok((condition(&source, &target)?, source, target))
        }))
        .await
    }

    async fn unless_interrupted<T>(
        &mut self,
        work: impl Future<Output = Result<T, String>>,
    ) -> Result<T, String> {
        tokio::select! {
            biased;
            () = &mut self.signal => {}
            result = work => return result,
        }
        self.signal = termination().map_or_else(|_| pending().boxed(), FutureExt::boxed);
        Err("interrupted".into())
    }

    /// Continues at `stage` until the target's configuration is that of a primary site.
    async fn exchange(&mut self, stage: Stage) -> Result<(), String> {
        if stage == Stage::Demote {
            self.prepare().await?;
            self.demote().await?;
        }
        self.promote().await
    }

    async fn prepare(&mut self) -> Result<(), String> {
        let ((), source, target) = self.wait(CHECK_TIMEOUT, plan::require_ready).await?;
        // A switchover in the other direction may have been killed before its last step.
        clean_up(self.target, &target).await?;
        if let Some(slot) = plan::slot_for(&source, &target) {
            report(
                &self.progress,
                format!("adding the slot {slot} to {}", target.name),
            );
            self.slot = Some(slot.clone());
            self.target
                .edit_config(|it| plan::add_slot(it, &slot))
                .await?;
            // The leader publishes its slots once in `loop_wait`.
            let limit = CHECK_TIMEOUT + 2 * target.global.loop_wait;
            let created = self.wait(limit, |_, target| {
                require!(
                    target.cluster.status.slots.contains_key(&slot),
                    "{} has not created the slot {slot}. Check max_replication_slots there",
                    target.name
                );
                Ok(())
            });
            created.await?;
        }
        let (primary, _) = source.leader()?;
        report(&self.progress, format!("checkpoint on {}", primary.name));
        let members = &self.source.remote.members;
        let request = members.call(
            primary,
            Method::POST,
            "checkpoint",
            None,
            CHECKPOINT_TIMEOUT,
        );
        // A lost host does not close its connection.
        let site = self.source;
        let replaced = async {
            while site
                .remote
                .read(&site.target)
                .await
                .map_or(true, |it| it.is_led_by(&primary.name))
            {
                sleep(LEADER_INTERVAL).await;
            }
        };
        let request = async {
            tokio::select! {
                answer = request => answer,
                () = replaced => Err(format!("{} has lost the leader lock during its checkpoint", primary.name)),
            }
        };
        let answer = self.unless_interrupted(request).await?;
        // With 501, the agent does not know the request, and the shutdown takes longer.
        require!(
            matches!(answer.status, 200 | 501),
            "the checkpoint has failed: {}",
            answer.body
        );
        Ok(())
    }

    /// Writes the source's `standby_cluster`. The leader of a linked site changes `/config` too, to record the addresses of the other site.
    async fn demote(&mut self) -> Result<(), String> {
        for attempt in 0..WRITE_ATTEMPTS {
            let ((), source, target) = self.wait(self.timeout, plan::require_ready).await?;
            let id = new_id();
            let (config, version) = plan::demoted(&source, &target, &id)?;
            if attempt == 0 {
                report(
                    &self.progress,
                    format!("demoting {}: writes stop", source.name),
                );
            }
            self.own_ids.push(id);
            self.demoted_at = Some(Instant::now());
            let is_done = self.source.replace_config(&config, version).await;
            self.may_be_demoted_later = is_done.as_ref().is_err_and(|it| it.is_unknown());
            if is_done.map_err(|error| chain(&error))? {
                return Ok(());
            }
            // An attempt with an unknown outcome, or another client, may have demoted the source.
            require!(
                !plan::is_standby(&Snapshot::read(self.source).await?),
                "the configuration of {} was changed at the same time",
                source.name
            );
        }
        Err(format!(
            "another client keeps changing the configuration of {}",
            self.source.name
        ))
    }

    async fn promote(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let compared = self.wait(
                deadline - Instant::now(),
                |source, target| match plan::stage(source, target)? {
                    Stage::Promote => plan::require_all_wal(source, target).map(Some),
                    Stage::Demote | Stage::Finish => Ok(None),
                },
            );
            let (position, source, target) = compared.await?;
            let Some(position) = position else {
                require!(
                    plan::is_standby(&source),
                    "another client has promoted {}",
                    source.name
                );
                return Ok(());
            };
            let id = new_id();
            let (config, version) = plan::marked(&source, &target, &id)?;
            if Marker::of(&source).is_some_and(|it| self.own_ids.contains(&it.id)) {
                self.own_ids.push(id);
            }
            report(
                &self.progress,
                format!(
                    "promoting {}: it has all WAL, up to {position}",
                    target.name
                ),
            );
            let is_marked = self.source.replace_config(&config, version).await;
            if is_marked.map_err(|error| chain(&error))? {
                if let Some(sync) = plan::first_sync(&target) {
                    let store = self.target.remote.cluster(&self.target.target);
                    // If the write fails, the promotion proceeds as that of any standby cluster.
                    let _ = store
                        .write_sync(
                            &sync,
                            target.cluster.sync.version,
                            Instant::now() + LAST_READ_TIMEOUT,
                        )
                        .await;
                }
                let (mut config, version) = plan::promoted(&target)?;
                // Another run that gave up may have removed the slot.
                self.slot
                    .iter()
                    .for_each(|it| plan::add_slot(&mut config, it));
                let is_promoted = self.target.replace_config(&config, version).await;
                if !is_promoted.as_ref().is_err_and(|it| !it.is_unknown()) {
                    self.own_ids.clear();
                }
                if is_promoted.map_err(|error| chain(&error))? {
                    return Ok(());
                }
            }
            require!(
                Instant::now() < deadline,
                "the stores did not confirm the promotion in time"
            );
        }
    }

    /// Returns to the state before this run, if that is safe. Either result describes the state.
    async fn undo(&mut self) -> Result<String, String> {
        let (from, to) = (&self.source.name, &self.target.name);
        let mut state = format!("{from} is the primary site");
        let is_revoked = match self.revoke_demotion().await {
            Ok(is_revoked) => is_revoked,
            Err(reason) => return Err(self.unrevoked_state(&reason).await),
        };
        if is_revoked {
            let (source, progress) = (self.source, self.progress.clone());
            let promoted = wait_for(&progress, ROLE_TIMEOUT, async || {
                plan::require_primary(&Snapshot::read(source).await?)
            });
            state = match self.unless_interrupted(promoted).await {
                Ok(()) => format!("{from} accepts writes again, and no commit was lost"),
                Err(reason) => {
                    let remedy = self
                        .remedy()
                        .await
                        .map(|it| format!(". {it}"))
                        .unwrap_or_default();
                    format!(
                        "{from} is the primary site again, and accepts no writes yet: {reason}{remedy}"
                    )
                }
            };
        }
        if let Some(slot) = &self.slot {
            let removed = self.target.edit_config(|it| plan::remove_slot(it, slot));
            removed.await.map_err(|error| {
                format!("{state}\nStill to do: remove {slot} from slots in {to}, where it retains WAL ({error})")
            })?;
        }
        Ok(state)
    }

    async fn unrevoked_state(&self, reason: &str) -> String {
        let (from, to) = (&self.source.name, &self.target.name);
        if let (Some(slot), None) = (&self.slot, self.demoted_at) {
            return format!(
                "This run has not demoted {from}. Run it again, or remove {slot} from slots in {to}"
            );
        }
        let remedy = self.remedy().await.unwrap_or_else(|| {
            format!("Run the same command again to promote {to}, or exchange the two files to promote {from}")
        });
        format!("{from} was not promoted again: {reason}. Both sites may be read-only. {remedy}")
    }

    /// Returns the sentence with the one command that ends the outage, unless another run of this one is better.
    async fn remedy(&self) -> Option<String> {
        let site = |side: Side| side.choose(self.source, self.target);
        let read = async |site| {
            timeout(CHECK_TIMEOUT, Snapshot::read(site))
                .await
                .ok()?
                .ok()
        };
        let (source, target) = tokio::join!(read(self.source), read(self.target));
        // Another run also removes the slot that is left. Only in linked sites is that slot harmless.
        if let (Some(a), Some(b)) = (&source, &target)
            && a.global.links.others.is_empty()
            && plan::require_all_wal(a, b)
                .or_else(|_| plan::require_all_wal(b, a))
                .is_ok()
        {
            return None;
        }
        let run = |side: Side, command: &str, options: &str| {
            let Site { name, target, .. } = site(side);
            format!(
                "run `primacy {command} {}{options}` in {name}",
                target.scope
            )
        };
        Some(match plan::remedy(source.as_ref(), target.as_ref())? {
            Remedy::Promote(side) => format!(
                "Of the members that respond, one in {} has the most WAL. To accept writes again, {}. As in a failover, commits that only \
                 a replaced primary has are lost",
                site(side).name,
                run(side, "promote-cluster", "")
            ),
            Remedy::PromoteIfAlone(side) => format!(
                "If {} is lost, and accepts no writes, {}",
                site(side.other()).name,
                run(side, "promote-cluster", "")
            ),
            Remedy::Failover(side, name) => format!(
                "If its leader is lost, {}. Commits that only that leader has are lost",
                run(side, "failover", &format!(" --candidate {name}"))
            ),
        })
    }

    /// Removes the source's `standby_cluster`. Returns false if it has none.
    async fn revoke_demotion(&self) -> Result<bool, String> {
        for _ in 0..WRITE_ATTEMPTS {
            let (source, target) = tokio::join!(
                Snapshot::read(self.source),
                timeout(LAST_READ_TIMEOUT, Snapshot::read(self.target))
            );
            let (source, target) = (source?, target.ok().and_then(Result::ok));
            if !plan::is_standby(&source) {
                require!(
                    !self.may_be_demoted_later,
                    "its store may still apply the demotion"
                );
                return Ok(false);
            }
            require!(self.demoted_at.is_some(), "this run has not demoted it");
            plan::require_revocable(&source, target.as_ref(), &self.own_ids)?;
            report(&self.progress, format!("promoting {} again", source.name));
            let (config, version) = plan::promoted(&source)?;
            let is_done = self.source.replace_config(&config, version).await;
            if is_done.map_err(|error| chain(&error))? {
                return Ok(true);
            }
        }
        Err("another client keeps changing its configuration".into())
    }

    /// Waits until both sites have their new roles, and returns the summary.
    async fn finish(&mut self) -> Result<String, String> {
        let limit = self.timeout.max(ROLE_TIMEOUT);
        let promoted = self.wait(limit, |source, target| {
            require!(
                plan::stage(source, target)? == Stage::Finish,
                "another client has changed the roles"
            );
            plan::require_primary(target)
        });
        let ((), source, target) = promoted.await?;
        let outage = self.demoted_at.map(|at| {
            format!(
                " Writes stopped for at most {:.1} s.",
                at.elapsed().as_secs_f64()
            )
        });
        let address = describe_leader(&target)?;
        report(&self.progress, format!("{address} accepts writes"));
        clean_up(self.source, &source).await?;
        // The target may have had a failover meanwhile.
        let ((), _, target) = self.wait(limit, plan::require_following).await?;
        let address = describe_leader(&target)?;
        Ok(format!(
            "The primary is {address} in {}, and {} follows it.{}\nStill to do: move the clients and the backups to {0}.",
            target.name,
            source.name,
            outage.unwrap_or_default(),
        ))
    }
}

fn describe_leader(site: &Snapshot) -> Result<String, String> {
    let (leader, _) = site.leader()?;
    let address = primacy_client::members::address(leader).map_err(|it| it.to_string())?;
    Ok(format!(
        "{} (host {}, port {})",
        leader.name, address.host, address.port
    ))
}

/// Removes what a completed switchover has left in its source.
async fn clean_up(site: &Site, snapshot: &Snapshot) -> Result<(), String> {
    match Marker::of(snapshot) {
        Some(Marker { id, .. }) => site.edit_config(|it| plan::remove_marker(it, &id)).await,
        None => Ok(()),
    }
}

fn new_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}
