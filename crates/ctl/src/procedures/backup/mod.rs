//! `backup`: pgBackRest takes the backups. These commands decide where and when.

mod enable;

use futures_util::future::join_all;
use jiff::Timestamp;
use primacy_client::global_config;
use primacy_client::http::REQUEST_TIMEOUT;
use primacy_client::observe::facts::request_tests;
use primacy_model::{Cluster, readable_size};
use primacy_postgres::backup::{self, BackupKind, Lineage};
use serde_json::json;

use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::host::{LocalMember, run_command};
use crate::procedures::steps::Progress;
use crate::render::backup_table;

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let action = context
        .options
        .text("ACTION")
        .unwrap_or_default()
        .to_owned();
    if !["enable", "list", "run"].contains(&action.as_str()) {
        return Err(context
            .options
            .invalid(format!("No such command 'backup {action}'.")));
    }
    let mut member = LocalMember::of(context)?;
    let _owner = member.owner()?.assume()?;
    match action.as_str() {
        "enable" => enable::run(context, &mut member).await,
        "run" => run_on_primary(context, &mut member).await,
        _ => {
            let format = context.options.format()?;
            context.console.write(&backup_table(
                &member.repository().existing_catalog().await?.backups,
                format,
            ))
        }
    }
}

/// The data of the local primary.
struct Primary {
    system: String,
    lineage: Lineage,
}

impl Primary {
    /// Returns `None` if another server is the primary. A member that cannot tell must fail, or no member would take a backup.
    async fn find(member: &LocalMember, cluster: &Cluster) -> Result<Option<Self>, Failure> {
        let name = &member.config.name;
        if cluster.is_unlocked() {
            refuse!("the cluster has no leader. `primacy why` prints the reason");
        }
        let own = member.key(cluster)?;
        if !cluster.is_led_by(name) || global_config(cluster).standby_cluster.is_some() {
            return Ok(None);
        }
        let status = member.status(own).await;
        let (Some(timeline), Some(system)) = (status.primary_timeline(), status.system_identifier)
        else {
            refuse!(
                "{name} leads, but its agent reports no running primary. `primacy check` prints the reason"
            );
        };
        Ok(Some(Primary {
            system,
            lineage: member.lineage(timeline).await?,
        }))
    }
}

fn not_primary(cluster: &Cluster) -> Failure {
    Failure::refused(
        match cluster
            .leader_name()
            .filter(|_| global_config(cluster).standby_cluster.is_none())
        {
            Some(leader) => format!("run this command on the host of the leader, {leader}"),
            None => "this is a standby cluster. Run the command in the primary one".into(),
        },
    )
}

async fn run_on_primary(context: &mut Context, member: &mut LocalMember) -> Result<(), Failure> {
    let (job, if_due) = (
        context.options.texts("COMMAND"),
        context.options.is_set("if-due"),
    );
    let cluster = member.refresh().await?;
    let daily = global_config(&cluster).backup.daily;
    if if_due && daily.is_none() && job.is_empty() {
        return context.print("No backup is due: `primacy backup enable` has not set a time.");
    }
    let primary = match Primary::find(member, &cluster).await? {
        Some(_) if !job.is_empty() => return run_command(&job, &[]).await,
        Some(primary) => primary,
        // cron would mail any output.
        None if if_due || !job.is_empty() => return Ok(()),
        None => return Err(not_primary(&cluster)),
    };
    if !member.repository().is_archive {
        refuse!(
            "archive_command does not run pgBackRest. Run `primacy backup enable`, or name your own program after `--`"
        );
    }
    let (catalog, now) = (
        member.repository().existing_catalog().await?,
        Timestamp::now(),
    );
    if if_due && daily.is_some_and(|it| !catalog.is_due(&primary.system, &primary.lineage, it, now))
    {
        return Ok(());
    }
    let kind = match context.options.is_set("full") {
        true => BackupKind::Full,
        false => catalog.next_kind(&primary.system, &primary.lineage, now),
    };
    take(context, member, &cluster, &primary, kind).await
}

async fn take(
    context: &mut Context,
    member: &LocalMember,
    cluster: &Cluster,
    primary: &Primary,
    kind: BackupKind,
) -> Result<(), Failure> {
    let (progress, repository) = (Progress::of(context), member.repository());
    let (name, option) = match kind {
        BackupKind::Full => ("full", "--type=full"),
        BackupKind::Differential => ("differential", "--type=diff"),
    };
    progress.step(format!("Taking a {name} backup."));
    let mut arguments = vec!["--start-fast", option, "backup"];
    let catalog = repository.existing_catalog().await?;
    if !catalog.may_expire(&primary.system, &primary.lineage, Timestamp::now()) {
        arguments.insert(0, "--no-expire-auto");
    }
    let work = backup::run(repository.command(&arguments));
    let (_, warnings) = progress
        .during(work, async || repository.activity().await)
        .await?;
    context.console.error(&warnings);
    // The agents read the repository for this request, so their warnings end now.
    let body = json!({});
    join_all(
        cluster
            .members
            .iter()
            .map(|it| request_tests(&member.remote, it, &body, REQUEST_TIMEOUT)),
    )
    .await;
    let catalog = repository.existing_catalog().await?;
    let last = catalog.last_before(None)?;
    // pgBackRest records whole seconds. After this wait, every later time can be restored from this backup.
    tokio::time::sleep(
        last.end
            .duration_since(Timestamp::now())
            .try_into()
            .unwrap_or_default(),
    )
    .await;
    context.print(format!(
        "The backup {} has {} of data.",
        last.label,
        readable_size(last.database_bytes)
    ))
}
