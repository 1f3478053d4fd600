//! `join`: sets this host up from an invitation, or refreshes one that has joined.

use primacy_client::observe::facts::failover_report_of;
use primacy_model::{Cluster, ProblemKind, ReplicationState, slot_name};
use primacy_net::{ClientOptions, HttpClient};
use tokio::time::Instant;

use super::invitation::{Invitation, Message, Role, endpoint};
use super::layout::Layout;
use super::record::{Record, Stage};
use super::trial::{self, Trial};
use super::{config_text, envelope, refresh, rekey, requirements, second_site, votes};
use crate::Failure;
use crate::context::Context;
use crate::embedded::STATUS_TIMEOUT;
use crate::error::refuse;
use crate::host::{AGENT_TIMEOUT, LocalMember, size_of};
use crate::procedures::steps::{Probe, Progress};

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let file = context.options.text("FILE").unwrap_or("-").to_owned();
    let invitation = match Message::parse(&envelope::input(context, &file).await?)? {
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
    let mut record = match Record::read(&layout)? {
        Some(known) => refresh::refreshed(context, &layout, known, invitation).await?,
        None => admitted(context, &layout, invitation).await?,
    };
    if record.stage == Stage::New {
        layout.prepare(&mut record)?;
        if layout.config().exists() {
            layout.adapt_config_to_keys(&record, &progress)?;
        }
    }
    if !layout.config().exists() {
        layout.write_config(&mut record, None)?;
    }
    layout.edit_config(|it| config_text::with_contacts(it, &record.invitation))?;
    layout.write_backup_files(&record.invitation)?;
    match record.stage {
        Stage::Rekeying => return rekey::install(context, &layout, &mut record).await,
        Stage::Finished => {
            if context.options.text("site").is_some() && layout.role != Role::Router {
                layout.load(context)?;
                let cluster = context.connect()?.read(&context.target()?).await?;
                votes::settle(context, &record, &cluster).await?;
            }
            return context.print(
                "This host has joined before. Its contacts, names, and backup files are up to date.",
            );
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
        _ => take_part(context, &record).await?,
    };
    record.former_addresses.clear();
    record.save(&layout, Stage::Finished)?;
    context.console.write(&result)
}

/// Returns the record of a new host, after all checks.
async fn admitted(
    context: &Context,
    layout: &Layout,
    invitation: Invitation,
) -> Result<Record, Failure> {
    let bin_dir = match layout.role {
        Role::Member => {
            requirements::locales(&invitation.cluster.locales).await?;
            requirements::programs(&context.options, Some(invitation.major))
                .await?
                .2
        }
        _ => None,
    };
    let record = Record::new(&context.options, bin_dir, invitation)?;
    requirements::unused_host(layout, &record)?;
    let Some(Trial {
        remote,
        cluster,
        _keys,
    }) = trial::try_cluster(context, layout, &record).await?
    else {
        return Ok(record);
    };
    if layout.role == Role::Witness && cluster.members.len() < 2 {
        refuse!("a witness needs two members. Join the second member first");
    }
    for member in cluster
        .members
        .iter()
        .filter(|it| layout.role == Role::Member && slot_name(&it.name) == slot_name(&record.name))
    {
        if remote.get(member, "liveness", STATUS_TIMEOUT).await.is_ok() {
            refuse!(
                "the member {} is running. Choose another name with --name",
                member.name
            );
        }
    }
    Ok(record)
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
            "http://{}/readiness",
            endpoint(address, cluster.api_port.saturating_add(1))
        ),
    );
    progress
        .wait(Some(AGENT_TIMEOUT), async || {
            let why = match client.get(&url, Instant::now() + STATUS_TIMEOUT).await {
                Ok(answer) if answer.status.is_success() => return Ok(Probe::Ready(())),
                Ok(answer) => String::from_utf8_lossy(&answer.body).trim().to_owned(),
                Err(error) => error.to_string(),
            };
            Ok(Probe::Waiting(format!(
                "the router is not ready: {why}. `journalctl -u primacy-router` has its log"
            )))
        })
        .await?;
    Ok(format!(
        "The router is ready. Applications connect with:\n\n    host={} port={} sslmode=verify-full sslrootcert={}\n",
        client_names.first().unwrap_or(address),
        cluster.router_port,
        layout.tls.join("all.pem").display()
    ))
}

/// Settles the votes, waits for a member's copy, and returns the verdict. The votes come first, because a copy may take hours.
async fn take_part(context: &Context, record: &Record) -> Result<String, Failure> {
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
        if record.former_addresses.is_empty() {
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
                    refuse!(
                        "{problem}. The agent keeps trying. Correct that, and run the command again"
                    );
                }
                let streams = member.data.replication_state == Some(ReplicationState::Streaming)
                    && local.status(&member).await.is_running;
                Ok(if streams || cluster.is_led_by(name) {
                    Probe::Ready(())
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
