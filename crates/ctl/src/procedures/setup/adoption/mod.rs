//! `init --adopt`: makes a running server the first member.
//!
//! The server is restarted only after its agent leads, so a mistake before that costs no outage. The files of the distribution keep
//! their content, or a copy of it.

mod certificate;
mod plan;
mod preparation;
pub(super) mod service;
mod survey;

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use ipnet::IpNet;
use primacy_client::escape;
use primacy_net::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use self::preparation::Preparation;
use self::service::Service;
use self::survey::Survey;
use super::layout::Layout;
use super::record::{Record, Stage};
use super::{first_member, repetition, requirements};
use crate::Failure;
use crate::context::Context;
use crate::host::{Account, LocalMember, value};
use crate::procedures::steps::Progress;
use crate::sql::connection::Connection;

/// Settings that the agent changes while it runs, or that depend on the limits of the service.
const VOLATILE: [&str; 4] = [
    "hot_standby_feedback",
    "max_stack_depth",
    "synchronized_standby_slots",
    "synchronous_standby_names",
];

/// What only the host of the adopted server has.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Adopted {
    /// The addresses on which the server listens, beside the host's own.
    pub(super) listen: Vec<String>,
    /// They replace the usual ones in the host's file.
    pub(super) parameters: BTreeMap<String, String>,
    /// Set until the adoption is complete.
    pub(super) before: Option<Before>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Before {
    /// The start of the server, if it needs a restart.
    started_at: Option<String>,
    service: Service,
    /// The settings to remove from `postgresql.auto.conf`.
    altered: Vec<String>,
    /// The same, but only when the server reads their values from `postgresql.base.conf`.
    #[serde(default)]
    moved: Vec<String>,
    /// The values that should not change.
    settings: BTreeMap<String, String>,
}

pub(super) async fn run(
    context: &mut Context,
    layout: &Layout,
    clients: &[IpNet],
) -> Result<(), Failure> {
    let _lock = layout.lock()?;
    let (scope, address) = (
        context.options.cluster(),
        requirements::address(&context.options)?,
    );
    let known = Record::read(layout)?;
    let is_same = |it: &Record| {
        it.adopted.is_some()
            && scope == Some(&it.invitation.cluster.scope)
            && address == it.invitation.address
    };
    let mut record = match known {
        Some(known) if !is_same(&known) => return Err(first_member::other_options(layout, &known)),
        Some(known) if known.stage > Stage::New && layout.config().exists() => known,
        known => {
            let preparation = Preparation::new(context, layout, clients).await?;
            if known.is_none() {
                requirements::unused_host(layout, &preparation.record)?;
            }
            context.print(preparation.text())?;
            if context.options.is_set("dry-run") {
                return context.print("Nothing was changed.");
            }
            context.confirm("Continue?", "Nothing was changed").await?;
            preparation.install(layout).await?
        }
    };
    let (scope, name) = (record.invitation.cluster.scope.clone(), record.name.clone());
    let Some(before) = record.adopted.as_ref().and_then(|it| it.before.clone()) else {
        // The record lacks the first `--clients`, whose lines the operator may have removed since. So these are no errors.
        for text in repetition::unapplied_options(&record, &context.options, layout)? {
            Progress::of(context).step(format!("Warning: {text}."));
        }
        let has_former_certificate =
            (record.adopted.iter()).any(|it| it.parameters.contains_key("ssl_cert_file"));
        if has_former_certificate
            && context.options.is_set("new-certificate")
            && !context.options.is_set("dry-run")
        {
            return certificate::give_up(context, layout, record).await;
        }
        return context.print(format!(
            "This host is already the member {name} of {scope}.\n{}Nothing changed.",
            layout.stopped_notice().await
        ));
    };
    if context.options.is_set("dry-run") {
        return context.print("An adoption has begun. Without --dry-run, the command finishes it.");
    }
    let Some(member) = first_member::start(context, layout, &record).await? else {
        return Ok(());
    };
    let progress = Progress::of(context);
    take_over(&progress, layout, &member, &before).await?;

    let former = record.clone();
    record.adopted.iter_mut().for_each(|it| it.before = None);
    layout.update_config(&former, &record, &progress)?;
    member.reload().await?;
    record.save(layout, Stage::Finished)?;
    context.print(format!(
        "{name} leads the cluster {scope}, with PostgreSQL {}.",
        record.invitation.major
    ))?;
    context.print("Next, add two hosts with `primacy invite` and `primacy join`.")
}

/// Ends the role of the former service, restarts the server unless that has happened, and names each setting that has changed unexpectedly.
async fn take_over(
    progress: &Progress,
    layout: &Layout,
    member: &LocalMember,
    before: &Before,
) -> Result<(), Failure> {
    let connect = async || survey::connect(&layout.account, Some(member.data_dir()), 0).await;
    before.service.disable(&layout.account).await?;
    let session = connect().await?;
    let needs_restart = Some(Survey::of(&session).await?.started_at) == before.started_at;
    reset(&session, &before.altered).await?;
    if needs_restart {
        progress.step("Restarting PostgreSQL.");
        let cluster = member.read().await?;
        let result = member
            .request(member.key(&cluster)?, Method::POST, "restart", json!({}))
            .await;
        result.map_err(|error| {
            Failure::refused(format!("{error}. `journalctl -u primacy` has the log. Run the command again, or roll back as adopt.md in the manual describes"))
        })?;
    }
    let session = connect().await?;
    reset(&session, &before.moved).await?;
    value(&session, "SELECT pg_reload_conf()").await?;
    let after = Survey::of(&connect().await?).await?;
    for (name, former) in before
        .settings
        .iter()
        .filter(|(name, it)| after.get(name) != *it && !VOLATILE.contains(&name.as_str()))
    {
        let text = format!(
            "Warning: {name} was {former:?}, and is {:?} now. Set it with `primacy edit-config -p`.",
            after.get(name)
        );
        progress.step(escape::line(&text));
    }
    Ok(())
}

async fn reset(session: &Connection, names: &[String]) -> Result<(), Failure> {
    for name in names {
        // This statement must be alone. The name of a setting contains no quote.
        let result = session
            .first_column(&format!("ALTER SYSTEM RESET \"{name}\""))
            .await;
        result.map_err(|it| {
            Failure::refused(format!(
                "cannot reset {name}: {}",
                it.detail.unwrap_or(it.text)
            ))
        })?;
    }
    Ok(())
}

/// Copies a file to `FILE.before-primacy`, unless an earlier attempt has.
pub(super) fn keep_original(owner: &Account, path: &Path) -> Result<(), Failure> {
    let copy = path.with_added_extension("before-primacy");
    if copy.exists() || !path.exists() {
        return Ok(());
    }
    let read =
        || Ok::<_, std::io::Error>((std::fs::read(path)?, path.metadata()?.permissions().mode()));
    let (content, mode) = read().map_err(Failure::file("read", path))?;
    owner.write(&copy, &content, mode & 0o777)
}
