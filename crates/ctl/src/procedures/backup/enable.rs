//! `backup enable`. Each step can be repeated.

use jiff::Timestamp;
use primacy_client::global_config;
use primacy_client::http::REQUEST_TIMEOUT;
use primacy_client::observe::facts::request_tests;
use primacy_config::BackupConfig;
use primacy_model::NO_ARCHIVE;
use primacy_model::api::{CheckBody, RepositoryResult, Stanza};
use primacy_model::{Cluster, Timeline};
use primacy_postgres::backup::{self, ArchiveReader, BackupKind, Catalog, Repository, utc};
use serde_json::json;

use super::{Primary, back_up_and_expire, examined_catalog, not_primary, report};
use crate::Failure;
use crate::context::{Context, PACKAGED_FILE};
use crate::error::refuse;
use crate::host::{self, AGENT_TIMEOUT, LocalMember, value};
use crate::procedures::steps::{Probe, Progress};

/// The value that `primacy init` sets too.
const ARCHIVE_TIMEOUT: &str = "1min";

pub(super) async fn run(context: &mut Context, member: &mut LocalMember) -> Result<(), Failure> {
    let daily = context.options.parsed(
        "daily",
        "a time of day in UTC, such as 03:00",
        crate::moment::minute_of_day,
    )?;
    let daily = daily.ok_or_else(|| context.options.invalid("Missing option '--daily'."))?;
    let time = format!("{:02}:{:02}", daily / 60, daily % 60);
    let verify = context.options.parsed(
        "verify",
        "a day of the week, such as sunday, or never",
        |it| match it {
            "never" => Some(None),
            day => BackupConfig::weekday(day).map(Some),
        },
    )?;
    let (_lock, progress) = (host::lock(member.parent())?, Progress::of(context));
    let cluster = member.refresh().await?;
    let primary = Primary::find(member, &cluster)
        .await?
        .ok_or_else(|| not_primary(&cluster))?;
    let (repository, session) = (
        member.repository(),
        member.session(member.key(&cluster)?).await?,
    );

    if value(&session, "SHOW archive_mode").await? == "off" {
        refuse!(
            "archive_mode is off. Run `primacy edit-config -p archive_mode=on -p archive_command={NO_ARCHIVE}`, then `primacy restart {} --rolling`",
            member.config.scope
        );
    }
    if repository.has_option("repo-host").await? {
        refuse!(
            "with repo1-host, pgBackRest takes backups only on that host. Schedule them there, or use a shared directory or an object store"
        );
    }
    if !repository.has_option("repo-retention-full").await? {
        refuse!(
            "pgbackrest.conf has no retention, so the repository would grow forever. For two weeks, add the lines repo1-retention-full-type=time and repo1-retention-full=14"
        );
    }
    let (catalog, before) = (repository.catalog().await?, global_config(&cluster).backup);
    let mut has_changed = catalog.is_none();
    match catalog {
        Some(catalog) => {
            take_over(context, member, &catalog, &primary, before.daily.is_some()).await?
        }
        None => drop(backup::run(repository.command(&["stanza-create"])).await?),
    }
    require_on_all_members(member, &cluster, &primary).await?;
    progress.step(format!(
        "Every member finds the stanza {}.",
        repository.stanza
    ));

    // This refusal comes last, so that nobody gives up an archive for one that does not work.
    let present = value(&session, "SELECT concat(current_setting('archive_library', true), current_setting('archive_command'))").await?;
    if !repository.is_archive
        && !["", "true", NO_ARCHIVE, "/usr/bin/true"].contains(&present.as_str())
    {
        refuse!(
            "the repository works, but the cluster already has another archive. To give it up, run `primacy edit-config -p archive_command={NO_ARCHIVE}`, and at once this command again"
        );
    }

    let mut patch = json!(null);
    if before.daily != Some(daily) {
        patch["backup"]["daily"] = json!(time);
    }
    if let Some(day) = verify.filter(|day| day.map(|it| it.0) != before.verify) {
        patch["backup"]["verify"] = json!(day.map(|it| it.1));
    }
    // No later test would end the report of the failed one. Damage has its own record.
    if verify == Some(None) && before.results.failed_test.is_some() {
        patch["backup"]["results"]["failed_test"] = json!(null);
    }
    if !repository.is_archive {
        patch["postgresql"]["parameters"]["archive_command"] = repository.archive_command().into();
    }
    if !repository.is_archive
        || !member
            .config
            .postgresql
            .recovery_conf
            .contains("restore_command")
    {
        patch["postgresql"]["recovery_conf"]["restore_command"] =
            repository.restore_command(&[]).into();
    }
    // Without a timeout, the last commits of a quiet cluster would never reach the archive. A configured 0 stays.
    let source = "SELECT source FROM pg_catalog.pg_settings WHERE name = 'archive_timeout'";
    let sets_timeout = value(&session, source).await? == "default";
    if sets_timeout {
        patch["postgresql"]["parameters"]["archive_timeout"] = ARCHIVE_TIMEOUT.into();
    }
    has_changed |= archive_histories(member, &repository, &primary).await?;
    if !patch.is_null() {
        has_changed = true;
        member.patch_config(patch).await?;
    }
    if sets_timeout {
        progress.step(format!(
            "Set archive_timeout to {ARCHIVE_TIMEOUT}, so that each commit reaches the archive within that time."
        ));
    }
    progress.wait(Some(AGENT_TIMEOUT), async || {
        let is_in_effect = Repository::new("", &value(&session, "SHOW archive_command").await?).is_archive;
        Ok(Probe::ready_if(is_in_effect, "the new archive_command is not in effect: remove it from the members' files, and from ALTER SYSTEM"))
    }).await?;
    drop(session);

    // Earlier backups do not lead across a time without archiving.
    if !repository.is_archive
        || examined_catalog(member, &cluster)
            .await?
            .current(&primary.system, &primary.lineage)
            .is_empty()
    {
        has_changed = true;
        let backup =
            back_up_and_expire(context, member, &cluster, &primary, BackupKind::Full).await?;
        report(context, member, &cluster, &backup).await?;
    }
    context.print(format!(
        "WAL is archived, and the leader takes a backup each day at {time} UTC."
    ))?;
    if let Some((_, day)) = verify.flatten() {
        context.print(format!(
            "A restore is tested within 15 minutes if none has been, and then once a week ({day})."
        ))?;
    }
    if !context.has_own_authorities() {
        context.print(
            "For that, run `systemctl enable --now primacy-backup.timer` on every member.",
        )?;
        if context.has_other_file() {
            context.print(format!(
                "The timer reads {PACKAGED_FILE}, which is not this command's file. Make it a link to that file, or set \
                 PATRONICTL_CONFIG_FILE in /etc/primacy/env.conf. Otherwise no backup is taken."
            ))?;
        }
    }
    context.print(
        "Keep a copy of pgbackrest.conf outside the cluster: no restore is possible without it.",
    )?;
    if !has_changed {
        context.print("Nothing changed.")?;
    }
    Ok(())
}

/// Decides whether this cluster may write to a stanza that exists.
async fn take_over(
    context: &mut Context,
    member: &LocalMember,
    catalog: &Catalog,
    primary: &Primary,
    was_enabled: bool,
) -> Result<(), Failure> {
    let repository = &member.repository();
    let stanza = &repository.stanza;
    if catalog.system() != primary.system {
        refuse!(
            "the stanza {stanza} belongs to another cluster, or to another major version. Set another repo1-path on all members"
        );
    }
    if repository.is_archive || catalog.backups.is_empty() {
        return Ok(());
    }
    let mut reader = ArchiveReader::open(repository, catalog, &catalog.archive).await?;
    let archived = reader.lineage(catalog, None).await?;
    // A restore takes the first number that the archive lacks.
    let own = &primary.lineage;
    let is_own = archived.timeline == own.timeline
        || own
            .history
            .iter()
            .any(|it| it.timeline == archived.timeline);
    if archived.timeline > own.timeline || is_own && !own.history.starts_with(&archived.history) {
        refuse!(
            "another copy of this cluster has written timeline {} to the stanza {stanza}. Set another repo1-path on all members",
            archived.timeline
        );
    }
    if was_enabled && archived.timeline == own.timeline {
        return Ok(());
    }
    let restored = own.last_restored().filter(|it| !reader.has_history(*it));
    let file = restored.map(|it| {
        member
            .data_dir()
            .join(format!("pg_wal/{:08X}.history", it.0))
    });
    if let Some(restored_at) =
        file.and_then(|it| Timestamp::try_from(it.metadata().ok()?.modified().ok()?).ok())
    {
        reader.list_files(None).await?;
        let others = reader.branches_beside(catalog, own).await?;
        if let Some(commit) = others
            .iter()
            .filter_map(|it| it.last_commit)
            .max()
            .filter(|it| *it > restored_at)
        {
            refuse!(
                "another cluster has written to the stanza {stanza} since this copy was restored: its last commit is from {}. Set another repo1-path on all members of this copy",
                utc(commit)
            );
        }
    }
    let question = format!(
        "The stanza {stanza} has backups, and two clusters must never write to it. Is the cluster that took them gone?"
    );
    context
        .confirm(
            &question,
            "Nothing was changed. Set another repo1-path on all members",
        )
        .await
}

/// A directory that is not shared looks like an empty repository, so each member must find the stanza itself.
async fn require_on_all_members(
    member: &LocalMember,
    cluster: &Cluster,
    primary: &Primary,
) -> Result<(), Failure> {
    for other in &cluster.members {
        let body = CheckBody::Repository { repository: true };
        let result =
            request_tests::<RepositoryResult>(&member.remote, other, &body, REQUEST_TIMEOUT).await;
        let reason = match result.map(|it| it?.repository) {
            Err(error) | Ok(Some(Stanza::Error(error))) => error,
            Ok(Some(Stanza::System(system))) if system == *primary.system => continue,
            Ok(Some(Stanza::System(_))) => "it finds the stanza of another cluster".into(),
            Ok(None) => "it runs Patroni or an older release".into(),
        };
        refuse!(
            "{} cannot use the repository: {reason}. Every member needs this host's pgbackrest.conf, and the same storage behind it",
            other.name
        );
    }
    Ok(())
}

/// Without these files, a restore could not follow the timelines, and would use their numbers again. Returns whether any was missing.
async fn archive_histories(
    member: &LocalMember,
    repository: &Repository,
    primary: &Primary,
) -> Result<bool, Failure> {
    let mut has_archived = false;
    let catalog = repository.existing_catalog().await?;
    let reader = ArchiveReader::open(repository, &catalog, &catalog.archive).await?;
    for number in (2..=primary.lineage.timeline.0).filter(|it| !reader.has_history(Timeline(*it))) {
        let file = member
            .data_dir()
            .join(format!("pg_wal/{number:08X}.history"));
        if file.exists() {
            backup::run(repository.command(&[
                "--no-archive-async",
                "archive-push",
                &file.to_string_lossy(),
            ]))
            .await?;
            has_archived = true;
        }
    }
    Ok(has_archived)
}
