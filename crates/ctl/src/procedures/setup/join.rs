//! `join`: sets this host up from an invitation, or refreshes one that has joined.

use std::collections::BTreeSet;
use std::time::Duration;

use primacy_client::observe::facts::failover_report_of;
use primacy_dcs::Majority;
use primacy_model::{Cluster, ProblemKind, ReplicationState, State, readable_size, slot_name};
use primacy_net::{ClientOptions, HttpClient};
use primacy_postgres::Settings;
use tokio::time::Instant;

use super::adoption::service;
use super::invitation::{Invitation, Message, Role, endpoint};
use super::layout::Layout;
use super::needs::Needs;
use super::obstacles::Obstacles;
use super::record::{Record, Stage};
use super::standby::{self, Standby};
use super::trial::{self, Trial};
use super::{config_text, envelope, refresh, rekey, requirements, second_site, votes};
use crate::Failure;
use crate::context::Context;
use crate::embedded::STATUS_TIMEOUT;
use crate::error::refuse;
use crate::host::{AGENT_TIMEOUT, LocalMember, bytes_in, size_of};
use crate::procedures::steps::{Probe, Progress};

/// Maximum time until the agent has tried again after a correction, and its data grows or its problem ends. It covers several passes.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let file = context.options.text("FILE").unwrap_or("-").to_owned();
    let mut invitation = match Message::parse(&envelope::input(context, &file).await?)? {
        Some(Message::Host(invitation)) => *invitation,
        Some(Message::SecondSite { second_site }) => {
            return second_site::join(context, *second_site).await;
        }
        Some(Message::Pass { .. }) => {
            refuse!("this invitation is for `primacy switchover-site --to -`")
        }
        None => refuse!(
            "the input is not an invitation. Pipe the output of `primacy invite` into this command"
        ),
    };
    let (layout, progress) = (
        Layout::new(&context.options, invitation.role)?,
        Progress::of(context),
    );
    let _lock = layout.lock()?;
    let known = Record::read(&layout)?;
    let before = known.as_ref().map(|it| layout.installed(it));
    let is_renewal = context.options.is_set("renew");
    // The record has only a pgbackrest.conf that `join` has installed. No other one is replaced.
    let mut keeps_backup_config = false;
    if let Some(known) = known.as_ref().filter(|it| it.stage > Stage::New) {
        if is_renewal {
            invitation
                .backup_config
                .clone_from(&known.invitation.backup_config);
        } else if layout.has_own_backup_config(&known.invitation, &invitation)? {
            (invitation.backup_config, keeps_backup_config) = (None, true);
        }
    }
    let mut record = match known {
        Some(known) => refresh::refreshed(context, &layout, known, invitation).await?,
        None if is_renewal => refuse!(
            "the invitation is for a {}, and this host has not joined as one. Check the options --router and --witness of `primacy invite`, or omit --renew to add the host",
            layout.role.name()
        ),
        None => admitted(context, &layout, invitation).await?,
    };
    if record.stage == Stage::New {
        super::tuning::fit(&progress, &layout, &mut record)?;
        layout.prepare(&mut record)?;
        if layout.config().exists() {
            layout.adapt_config_to_keys(&record, &progress)?;
        }
    }
    // New certificates go to all hosts, so they do not show that the operator has given up this host's volume.
    let is_plain = !is_renewal && !context.options.is_set("rekey");
    let has_created =
        is_plain && layout.provide_lost_directories(&record.invitation.cluster, &progress)?;
    let has_disabled = service::disable_others(&progress, &layout, &record).await?;
    let (is_repeated, has_data) = (layout.config().exists(), has_standby(&layout, &record));
    if !is_repeated {
        if record.stage == Stage::New && has_data {
            take_over_standby(context, &layout, &record).await?;
        }
        layout.write_config(&mut record, None)?;
    }
    layout.edit_config(|it| config_text::with_contacts(it, &record.invitation))?;
    if keeps_backup_config {
        progress.step(format!(
            "Your {} stays, although that of the inviting member differs. To get that one, move yours away, and run the command again.",
            layout.backup_config().display()
        ));
    }
    // The inviting member may have outdated credentials of the repository.
    if !is_renewal && let Some(copy) = layout.write_backup_files(&record.invitation)? {
        progress.step(format!(
            "Replaced {} with that of the inviting member. The former file is {}.",
            layout.backup_config().display(),
            copy.display()
        ));
    }
    let may_start = is_plain && layout.root.is_none() && !context.options.is_set("no-start");
    match record.stage {
        Stage::Rekeying => return rekey::install(context, &layout, &mut record).await,
        // A service that the operator has stopped for another reason stays so, because playbooks repeat this command.
        Stage::Finished
            if may_start && (has_created || was_removed(context, &layout, &record).await) => {}
        Stage::Finished => {
            let has_site = context.options.text("site").is_some() && layout.role != Role::Router;
            let has_moved_votes = has_site && settle_again(context, &layout, &record).await?;
            let has_changed = has_created
                || has_disabled
                || has_moved_votes
                || before != Some(layout.installed(&record));
            let notice = layout.stopped_notice().await;
            return context.console.write(&match has_changed {
                true => format!(
                    "This host has joined before, and its files are now up to date.\n{notice}"
                ),
                false => format!("This host has joined before.\n{notice}Nothing changed.\n"),
            });
        }
        _ => progress.step(format!(
            "Wrote {}, and the certificates in {}.",
            layout.config().display(),
            layout.tls.display()
        )),
    }
    if !layout.start(context, &record.invitation).await? {
        return Ok(());
    }
    let result = match layout.role {
        Role::Router => wait_for_router(&progress, &layout, &record.invitation).await?,
        _ => take_part(context, &record, has_data, is_repeated).await?,
    };
    record.former_addresses.clear();
    record.save(&layout, Stage::Finished)?;
    context.console.write(&result)
}

/// Returns whether the operator has disabled this host's service, and has run `forget` for it.
async fn was_removed(context: &mut Context, layout: &Layout, record: &Record) -> bool {
    layout.role != Role::Router
        && layout.systemctl(&["is-enabled"]).await.is_err()
        && layout.load(context).is_ok()
        && votes::is_unknown(context, record).await.unwrap_or(false)
}

/// Settles the votes for this host's site, and returns whether the voters have changed.
async fn settle_again(
    context: &mut Context,
    layout: &Layout,
    record: &Record,
) -> Result<bool, Failure> {
    layout.load(context)?;
    let remote = context.connect()?;
    let cluster = remote.read(&context.target()?).await?;
    let voters = async || {
        let store = Majority::of(remote.store.as_ref(), Instant::now() + STATUS_TIMEOUT).await;
        store.map(|it| BTreeSet::from_iter(it.members.into_iter().map(|it| it.address)))
    };
    let before = voters().await;
    votes::settle(context, record, &cluster).await?;
    Ok(voters().await != before)
}

/// Returns the record of a new host, after all checks.
async fn admitted(
    context: &Context,
    layout: &Layout,
    invitation: Invitation,
) -> Result<Record, Failure> {
    let (options, mut obstacles) = (&context.options, Obstacles::default());
    let mut found = None;
    if layout.role == Role::Member {
        obstacles.note(requirements::locales(&invitation.cluster.locales).await);
        found = obstacles.note(requirements::programs(options, Some(invitation.major)).await);
    }
    let (programs, bin_dir) = found
        .map(|(programs, _, bin_dir)| (programs, bin_dir))
        .unzip();
    let record = Record::new(options, bin_dir.flatten(), invitation)?;
    requirements::examine_host(
        layout,
        &record,
        has_standby(layout, &record),
        &mut obstacles,
    )?;
    match obstacles
        .note(trial::try_cluster(context, layout, &record).await)
        .flatten()
    {
        Some(trial) if layout.role == Role::Member => {
            examine_member(
                context,
                layout,
                &record,
                programs.as_ref(),
                &trial,
                &mut obstacles,
            )
            .await?
        }
        Some(trial) if trial.cluster.members.len() < 2 => {
            obstacles.add("a witness needs two members. Join the second member first".into())
        }
        _ => {}
    }
    obstacles.require_none().map(|()| record)
}

/// Adds the obstacles of a new member that depend on the cluster.
async fn examine_member(
    context: &Context,
    layout: &Layout,
    record: &Record,
    programs: Option<&Settings>,
    trial: &Trial,
    obstacles: &mut Obstacles,
) -> Result<(), Failure> {
    let Trial {
        remote, cluster, ..
    } = trial;
    for member in cluster
        .members
        .iter()
        .filter(|it| slot_name(&it.name) == slot_name(&record.name))
    {
        if remote.get(member, "liveness", STATUS_TIMEOUT).await.is_ok() {
            obstacles.add(format!(
                "the member {} is running. Choose another name with --name",
                member.name
            ));
        }
    }
    let data = layout.data(&record.invitation.cluster);
    let is_copied = !standby::exists(&data);
    if let Some(programs) = programs.filter(|_| !is_copied) {
        obstacles.note(Standby::examine(layout, &data, programs, cluster).await);
    }
    let needs = async { Needs::of(&trial.leader_session().await?).await };
    let progress = Progress::of(context);
    match needs.await {
        Ok(needs) => {
            if needs.lacks_pgbackrest().await {
                progress.step("Warning: the leader archives WAL with pgbackrest, which this host cannot run. Install its package.");
            }
            for text in needs.unmet(layout, &data, programs, is_copied).await? {
                // Before the start, the operator can still give this member settings of its own.
                match layout.root.is_some() || context.options.is_set("no-start") {
                    true => progress.step(format!("Warning: {text}.")),
                    false => obstacles.add(text),
                }
            }
        }
        // The agent waits for a leader to copy.
        Err(error) if is_copied => progress.step(format!(
            "Libraries and directories were not checked: {error}."
        )),
        Err(error) => obstacles.add(error.to_string()),
    }
    Ok(())
}

fn has_standby(layout: &Layout, record: &Record) -> bool {
    layout.role == Role::Member && standby::exists(&layout.data(&record.invitation.cluster))
}

/// Examines the standby again, because an interrupted command may continue much later, and takes it over.
async fn take_over_standby(
    context: &Context,
    layout: &Layout,
    record: &Record,
) -> Result<(), Failure> {
    let Invitation { cluster, major, .. } = &record.invitation;
    let (programs, ..) = requirements::programs(&context.options, Some(*major)).await?;
    let Some(trial) = trial::try_cluster(context, layout, record).await? else {
        return Ok(());
    };
    let standby =
        Standby::examine(layout, &layout.data(cluster), &programs, &trial.cluster).await?;
    standby
        .take_over(&Progress::of(context), layout, record, &trial)
        .await
}

async fn wait_for_router(
    progress: &Progress,
    layout: &Layout,
    Invitation {
        address,
        cluster,
        client_names,
        ..
    }: &Invitation,
) -> Result<String, Failure> {
    let (client, url) = (
        HttpClient::new(ClientOptions::default()),
        format!(
            "http://{}/readiness?verbose",
            endpoint(address, cluster.api_port.saturating_add(1))
        ),
    );
    let body = progress
        .wait(Some(AGENT_TIMEOUT), async || {
            let why = match client.get(&url, Instant::now() + STATUS_TIMEOUT).await {
                Ok(answer) if answer.status.is_success() => return Ok(Probe::Ready(answer.body)),
                Ok(answer) => String::from_utf8_lossy(&answer.body).trim().to_owned(),
                Err(error) => error.to_string(),
            };
            Ok(Probe::Waiting(format!(
                "the router is not ready: {why}. `journalctl -u primacy-router` has its log"
            )))
        })
        .await?;
    let body = String::from_utf8_lossy(&body);
    let state = match body.trim_end().split_once('\n') {
        Some((_, blocked)) => format!("The router runs, but not for all clients.\n{blocked}\n"),
        None => "The router is ready. ".into(),
    };
    Ok(format!(
        "{state}Applications connect with:\n\n    host={} port={} sslmode=verify-full sslrootcert={}\n",
        client_names.first().unwrap_or(address),
        cluster.router_port,
        layout.tls.join("all.pem").display()
    ))
}

/// Settles the votes, waits for a member's copy, and returns the verdict. The votes come first, because a copy may take hours.
async fn take_part(
    context: &Context,
    record: &Record,
    has_data: bool,
    is_repeated: bool,
) -> Result<String, Failure> {
    let (remote, target, progress) = (context.connect()?, context.target()?, Progress::of(context));
    let (name, invitation) = (record.name.as_str(), &record.invitation);
    let is_member = invitation.role == Role::Member;
    let own = |cluster: &Cluster| {
        cluster
            .member(name)
            .filter(|it| {
                it.data
                    .connection()
                    .is_some_and(|it| it.host == invitation.address)
            })
            .cloned()
    };
    let absent =
        || format!("the agent of {name} is not in the store. `journalctl -u primacy` has its log");
    let cluster = progress
        .wait(Some(AGENT_TIMEOUT), async || {
            if votes::reuse_address(context, record).await.is_err() {
                return Ok(Probe::Waiting(absent()));
            }
            Ok(remote
                .read(&target)
                .await
                .ok()
                .filter(|it| !is_member || own(it).is_some())
                .ok_or_else(absent)
                .into())
        })
        .await?;
    let has_votes = votes::settle(context, record, &cluster).await?;
    if is_member {
        let local = LocalMember::of(context)?;
        let (mut grown_at, mut most_bytes) = (Instant::now(), 0);
        if record.former_addresses.is_empty() && !has_data {
            progress.step("Copying the data.");
        }
        progress
            .wait(None, async || {
                let Ok(cluster) = remote.read(&target).await else {
                    return Ok(Probe::Waiting("the store does not respond".into()));
                };
                let member = own(&cluster).ok_or_else(|| Failure::refused(absent()))?;
                if let Some(problem) =
                    member.data.problems.iter().find(|it| {
                        it.is(ProblemKind::CopyFailed) || it.is(ProblemKind::StartFailed)
                    })
                {
                    // The problem of an earlier attempt stays published until a later attempt has succeeded.
                    let bytes = bytes_in(local.data_dir());
                    if bytes > most_bytes {
                        (grown_at, most_bytes) = (Instant::now(), bytes);
                    }
                    // The control file arrives last. The flush and the first start follow, in which the data does not grow.
                    let is_finishing = problem.is(ProblemKind::CopyFailed)
                        && matches!(
                            member.data.state,
                            Some(State::CreatingReplica | State::Starting)
                        )
                        && local.data_dir().join("global/pg_control").exists();
                    if is_repeated && (is_finishing || grown_at.elapsed() < RETRY_TIMEOUT) {
                        return Ok(Probe::Waiting(format!(
                            "the agent tries again; {} are here",
                            readable_size(bytes)
                        )));
                    }
                    refuse!(
                        "{problem}. The agent keeps trying. Correct that, and run the command again"
                    );
                }
                let streams = member.data.replication_state == Some(ReplicationState::Streaming)
                    && local.status(&member).await.is_running;
                Ok(if streams || cluster.is_led_by(name) {
                    Probe::Ready(())
                } else if member.data.pause && member.data.state == Some(State::Stopped) {
                    Probe::Waiting(
                        "the cluster is paused, so the agent waits for `primacy resume`".into(),
                    )
                } else {
                    Probe::Waiting(member.data.problems.first().map_or_else(
                        || format!("{} are here", size_of(local.data_dir())),
                        ToString::to_string,
                    ))
                })
            })
            .await?;
        progress.step(format!("{name} streams from the leader."));
    }
    if !has_votes {
        return Ok(
            "Two hosts are not highly available. Add a third member, or a witness.\n".into(),
        );
    }
    let mut report = failover_report_of(&remote, &target).await?.1;
    report.not_tested.clear();
    Ok(report.text())
}
