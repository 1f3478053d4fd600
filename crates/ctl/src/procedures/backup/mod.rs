//! `backup`: pgBackRest takes the backups. These commands decide where and when.

mod enable;
mod list;
pub(crate) mod results;
mod verify;

use futures_util::future::join_all;
use jiff::Timestamp;
use primacy_client::global_config;
use primacy_client::http::REQUEST_TIMEOUT;
use primacy_client::observe::facts::request_tests;
use primacy_model::api::{CheckBody, TrialResults};
use primacy_model::{Cluster, readable_size};
use primacy_postgres::backup::{
    self, ArchiveReader, Backup, BackupKind, Catalog, GAP_DELAY, Gap, Lineage, Repository,
};
use serde_json::json;

use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::host::{LocalMember, run_command};
use crate::procedures::restore::wanted::archive_now;
use crate::procedures::steps::Progress;

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let action = context
        .options
        .text("ACTION")
        .unwrap_or_default()
        .to_owned();
    if !["enable", "list", "run", "verify"].contains(&action.as_str()) {
        return Err(context.options.unknown_action(&[]));
    }
    let mut member = LocalMember::of(context)?;
    let _owner = member.owner()?.assume()?;
    match action.as_str() {
        "enable" => enable::run(context, &mut member).await,
        "run" => run_on_primary(context, &mut member).await,
        "verify" => verify::run(context, &mut member).await,
        _ => list::run(context, &mut member).await,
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
    let (catalog, now) = match examined_catalog(member, &cluster).await {
        Ok(catalog) => (catalog, Timestamp::now()),
        // Perhaps no backup is due. The agents report the repository.
        Err(error) if if_due => return Err(error),
        Err(error) => {
            return Err(
                results::failed(member, "failed_backup", error, &Progress::of(context)).await,
            );
        }
    };
    if if_due && daily.is_some_and(|it| !catalog.is_due(&primary.system, &primary.lineage, it, now))
    {
        match lasting_gap(&member.repository(), &catalog, &primary).await? {
            Some(gap) => Progress::of(context).step(format!(
                "The archive lacks {gap}, so later commits need a new backup."
            )),
            None => return Ok(()),
        }
    }
    let kind = match context.options.is_set("full") {
        true => BackupKind::Full,
        false => catalog.next_kind(&primary.system, &primary.lineage, now),
    };
    match back_up_and_expire(context, member, &cluster, &primary, kind).await {
        Ok(last) => report(context, member, &cluster, &last).await,
        Err(error) => {
            Err(results::failed(member, "failed_backup", error, &Progress::of(context)).await)
        }
    }
}

async fn examined_catalog(member: &LocalMember, cluster: &Cluster) -> Result<Catalog, Failure> {
    let (repository, damaged) = (member.repository(), member.known_damage(cluster));
    Ok(repository
        .existing_catalog()
        .await?
        .examine(&repository, &damaged)
        .await?)
}

/// Returns the gap after the last backup, unless its files are only on their way.
async fn lasting_gap(
    repository: &Repository,
    catalog: &Catalog,
    primary: &Primary,
) -> Result<Option<Gap>, Failure> {
    let Some(last) = catalog.current(&primary.system, &primary.lineage).pop() else {
        return Ok(None);
    };
    let find = async || {
        let mut reader = ArchiveReader::open(repository, catalog, &catalog.archive).await?;
        reader.list_files(Some(last)).await?;
        Ok::<_, Failure>(
            reader
                .outline(catalog, primary.lineage.clone())
                .gap_after(last),
        )
    };
    let Some(gap) = find().await? else {
        return Ok(None);
    };
    tokio::time::sleep(GAP_DELAY).await;
    Ok(find().await?.filter(|it| *it == gap))
}

/// Reports a finished backup to the agents and the user. Fails if the backup has damaged pages.
async fn report(
    context: &mut Context,
    member: &LocalMember,
    cluster: &Cluster,
    last: &Backup,
) -> Result<(), Failure> {
    let (progress, repository) = (Progress::of(context), member.repository());
    // The timer may have failed meanwhile, because this backup had pgBackRest's lock.
    if (member.read().await)
        .is_ok_and(|it| global_config(&it).backup.results.failed_backup.is_some())
        && let Err(error) = results::write(member, json!({"failed_backup": null})).await
    {
        progress.step(format!("Warning: {error}"));
    }
    // The agents read the repository for this request, so their warnings end now.
    let body = CheckBody::Trials(Default::default());
    join_all(
        cluster
            .members
            .iter()
            .map(|it| request_tests::<TrialResults>(&member.remote, it, &body, REQUEST_TIMEOUT)),
    )
    .await;
    if last.is_damaged {
        refuse!(
            "the backup {0} has damaged pages, and so has this server. `pgbackrest --stanza={1} --set={0} info` names the files. No backup expires until one is free of errors",
            last.label,
            repository.stanza
        );
    }
    context.print(format!(
        "The backup {} has {} of data.",
        last.label,
        readable_size(last.database_bytes)
    ))
}

async fn back_up_and_expire(
    context: &mut Context,
    member: &LocalMember,
    cluster: &Cluster,
    primary: &Primary,
    kind: BackupKind,
) -> Result<Backup, Failure> {
    let (progress, repository) = (Progress::of(context), member.repository());
    let (name, option) = match kind {
        BackupKind::Full => ("full", "--type=full"),
        BackupKind::Differential => ("differential", "--type=diff"),
    };
    progress.step(format!("Taking a {name} backup."));
    // Only the finished backup shows whether it is damaged, so the expiry is a step of its own.
    let arguments = ["--no-expire-auto", "--start-fast", option, "backup"];
    let work = backup::run(repository.command(&arguments));
    let (_, warnings) = progress
        .during(work, async || repository.activity().await)
        .await?;
    context.console.error(&warnings);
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
    // On an idle server, no time after the backup could be restored without this commit.
    if let Err(error) =
        async { archive_now(&member.session(member.key(cluster)?).await?, &progress).await }.await
    {
        progress.step(format!(
            "The archive may lack the commits after the backup: {error}"
        ));
    }
    // A test may have found damage during the backup.
    let mut damaged = member.known_damage(cluster);
    if let Ok(present) = member.read().await {
        damaged.extend(member.known_damage(&present));
    }
    let work = repository.expire(&primary.system, &primary.lineage, &damaged);
    let warnings = progress
        .during(work, async || "removing old backups".into())
        .await?;
    context.console.error(&warnings);
    Ok(last.clone())
}
