//! `backup verify`: compares the repository with its checksums, and restores the last backup with all WAL after it.
//!
//! The copy has a directory and a lock of its own. So a test fetches every file, and neither delays a real restore nor deletes its copy.

use std::collections::BTreeSet;
use std::path::PathBuf;

use itertools::Itertools;
use jiff::Timestamp;
use primacy_client::global_config;
use primacy_config::BackupConfig;
use primacy_model::{Cluster, MemberName, ReplicationState, RestoreTest};
use primacy_postgres::backup::{Catalog, Repository, RestoredCopy, Target, utc};
use serde_json::json;
use tokio::time::Instant;

use super::{not_primary, results};
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::host::{self, LocalMember};
use crate::procedures::restore::beside;
use crate::procedures::restore::preparation::{Preparation, require_space};
use crate::procedures::restore::wanted::{Wanted, repository_number};
use crate::procedures::steps::Progress;

const DAY_SECONDS: i64 = 86_400;
/// The first Monday of Unix time.
const MONDAY: i64 = 4 * DAY_SECONDS;
/// Maximum number of damaged backups and files in a message.
const MAX_NAMES: usize = 4;

pub(super) async fn run(context: &mut Context, member: &mut LocalMember) -> Result<(), Failure> {
    let (progress, number) = (Progress::of(context), repository_number(&context.options)?);
    let directory = beside::directory(context, member, "verify")?;
    let cluster = member.refresh().await?;
    // The repository of a former primary site ends at the switch.
    if global_config(&cluster).upstream_site().is_some() {
        return match context.options.is_set("if-due") {
            true => Ok(()),
            false => Err(not_primary(&cluster)),
        };
    }
    let (config, name) = (global_config(&cluster).backup, &member.config.name);
    let (repository, standby) = (
        member.repository().numbered(number),
        chosen_standby(&cluster),
    );
    if context.options.is_set("if-due") {
        if config.verify.is_none() || !standby.map_or(cluster.is_led_by(name), |it| it == name) {
            return Ok(());
        }
        let last = repository.existing_catalog().await?.backups.pop();
        if !last.is_some_and(|it| is_due(&config, it.end)) {
            return Ok(());
        }
    } else if let Some(standby) = standby
        && cluster.is_led_by(name)
        && !context.options.is_set("force")
    {
        refuse!(
            "a test would load the primary's disk. Run this command on the host of the standby {standby}, or add --force"
        );
    }

    let lock = directory.with_added_extension("lock");
    let created = std::fs::File::create(&lock).map_err(Failure::file("create", &lock));
    // A wrong argument says nothing about the backups.
    if created.is_err() && context.options.text("into").is_some() {
        return created.map(drop);
    }
    let _lock = created.is_ok().then(|| host::lock(&lock)).transpose()?;
    let is_recorded = results::cover(member, number).await;
    let test = Test {
        member,
        repository,
        known: is_recorded.then_some(config.results.damaged),
        progress: &progress,
    };
    let result = match created {
        Ok(_) => test.run(context, directory).await,
        Err(error) => Err(error),
    };
    let passed = match result {
        Err(error) if is_recorded => {
            return Err(results::failed(member, "failed_test", error, &progress).await);
        }
        result => result?,
    };
    context.print(format!(
        "The test has passed: the restore of the backup {} up to {} took {} s.",
        passed.backup,
        utc(passed.to),
        passed.seconds
    ))?;
    if is_recorded {
        results::write(member, json!({"test": passed, "failed_test": null})).await?;
    }
    Ok(())
}

/// Returns the standby that runs the scheduled tests. Commits would wait for the disk of a synchronous one.
fn chosen_standby(cluster: &Cluster) -> Option<&MemberName> {
    let standbys = cluster.members.iter().filter(|it| {
        !cluster.is_led_by(&it.name)
            && it.data.release.is_some()
            && it.data.replication_state == Some(ReplicationState::Streaming)
    });
    standbys
        .map(|it| &it.name)
        .min_by_key(|it| (cluster.sync.has_standby(it), *it))
}

/// A test follows the first backup since the day of the week, and each backup after a failed test.
fn is_due(config: &BackupConfig, last_backup: Timestamp) -> bool {
    let Some(day) = config.verify else {
        return false;
    };
    let offset = MONDAY + i64::from(day) * DAY_SECONDS + 60 * i64::from(config.daily.unwrap_or(0));
    let week = |time: Timestamp| (time.as_second() - offset).div_euclid(7 * DAY_SECONDS);
    match (&config.results.failed_test, &config.results.test) {
        (Some(failed), _) => failed.at < last_backup,
        (None, Some(passed)) => week(passed.at) < week(last_backup),
        (None, None) => true,
    }
}

struct Test<'a> {
    member: &'a LocalMember,
    repository: Repository,
    /// The recorded damage, if that of this repository is recorded.
    known: Option<BTreeSet<String>>,
    progress: &'a Progress,
}

impl Test<'_> {
    async fn run(&self, context: &Context, directory: PathBuf) -> Result<RestoreTest, Failure> {
        let (member, progress, copy) = (self.member, self.progress, RestoredCopy { directory });
        copy.remove(&member.programs(None).await?).await?;
        let catalog = self.repository.existing_catalog().await?;
        require_space(
            &copy.directory,
            catalog.last_before(None)?.database_bytes,
            "`--into DIRECTORY`",
        )?;
        // Many clusters allow the superuser only local logins. The primary then cannot be told to archive its present WAL.
        // The plan says in either case why the copy may lack the last commits.
        let uses_archive = member.repository().is_archive;
        let target = match member.read().await?.leader_member() {
            Some(leader) if uses_archive && member.session(leader).await.is_err() => Target::Latest,
            _ => Target::Now,
        };
        let wanted = Wanted {
            target,
            timeline: None,
            backup: None,
            repo: Some(catalog.repository),
        };
        self.compare_checksums(catalog).await?;

        let plan = wanted
            .plan_in(member, &member.read().await?, progress)
            .await?;
        let preparation = Preparation {
            repository: member.repository(),
            programs: member.programs(Some(plan.backup.major)).await?,
            plan,
            copy,
            damage: Default::default(),
        };
        preparation.make_room().await?;
        let began = Instant::now();
        context.console.set_terminal_in_use(true);
        let last_commit = tokio::select! {
            server = preparation.replay(progress, "promote", Some(member.data_dir())) => server.map(|it| it.last_commit),
            () = crate::signals::termination()? => Err(Failure::Aborted),
        };
        let seconds = began.elapsed().as_secs() + 1;
        // The log of the copy explains a failure.
        let log = preparation.copy.directory.with_added_extension("log");
        if std::fs::rename(preparation.copy.log(), &log).is_ok() && last_commit.is_err() {
            progress.step(format!(
                "The log of the copy has moved to {}.",
                log.display()
            ));
        }
        preparation.copy.remove(&preparation.programs).await?;
        context.console.set_terminal_in_use(false);
        results::record_damage(member, &preparation, progress).await;
        let backup = preparation.plan.backup;
        Ok(RestoreTest {
            at: Timestamp::now(),
            member: member.config.name.to_string(),
            backup: backup.label,
            seconds,
            from: backup.end,
            to: last_commit?.map_or(backup.end, |it| it.max(backup.end)),
        })
    }

    /// Old damage stays until it expires. So only new damage fails the test, or damage of the last backup.
    async fn compare_checksums(&self, catalog: Catalog) -> Result<(), Failure> {
        let (repository, progress) = (&self.repository, self.progress);
        progress.step("Comparing all backups and WAL files with their checksums.");
        let damaged = progress
            .during(repository.verify(&catalog), async || {
                "reading the repository".into()
            })
            .await?;
        if self.known.as_ref().is_some_and(|it| *it != damaged) {
            results::write(self.member, json!({"damaged": damaged})).await?;
        }
        let catalog = repository
            .existing_catalog()
            .await?
            .examine(repository, &damaged)
            .await?;
        let last = catalog.backups.last().filter(|it| it.is_broken);
        let new = damaged
            .iter()
            .filter(|it| self.known.as_ref().is_none_or(|known| !known.contains(*it)));
        let names = last
            .map(|it| &it.label)
            .into_iter()
            .chain(new)
            .unique()
            .take(MAX_NAMES)
            .join(", ");
        if !names.is_empty() {
            refuse!(
                "the repository has missing or damaged files, in {names}\nAs postgres, `{}` names all files.\nFor a new backup, run `primacy backup run --full` on the leader's host",
                repository.verify_line(catalog.repository)
            );
        }
        if !damaged.is_empty() {
            progress.step("The damage that is already known remains. `primacy backup list` shows what can be restored.");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_follows_the_backup_of_its_day_and_each_one_after_a_failure() {
        // The fourth is a Sunday.
        let at = |time: &str| format!("2026-01-{time}Z").parse::<Timestamp>().unwrap();
        for (field, tested, backup, expected) in [
            ("none", "01 00:00", "02 03:10", true),
            ("test", "02 04:00", "04 02:50", false),
            ("test", "02 04:00", "04 03:10", true),
            ("test", "02 04:00", "06 03:10", true),
            ("test", "04 04:00", "10 03:10", false),
            ("failed_test", "04 04:00", "04 03:10", false),
            ("failed_test", "04 04:00", "05 03:10", true),
        ] {
            let run = json!({"at": at(tested).as_second(), "member": "", "reason": "", "backup": "", "seconds": 1, "from": 0, "to": 0});
            let config = BackupConfig {
                daily: Some(180),
                verify: BackupConfig::weekday("Sun").map(|it| it.0),
                results: serde_json::from_value(json!({field: run})).unwrap(),
                ..BackupConfig::default()
            };
            assert_eq!(
                is_due(&config, at(backup)),
                expected,
                "{field} {tested} {backup}"
            );
        }
    }
}
