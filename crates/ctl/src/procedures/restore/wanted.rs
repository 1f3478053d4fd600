//! The target of a restore: its options, and the plan that reaches it.

use std::collections::BTreeSet;

use itertools::Itertools;
use jiff::Timestamp;
use primacy_client::global_config;
use primacy_model::{Cluster, Timeline};
use primacy_postgres::Error;
use primacy_postgres::backup::{ArchiveReader, Repository, RestorePlan, Target, utc};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::Failure;
use crate::cli::Options;
use crate::error::refuse;
use crate::host::{AGENT_TIMEOUT, LocalMember, value};
use crate::procedures::steps::{Probe, Progress};
use crate::sql::connection::Connection;

const TARGET_OPTIONS: [&str; 4] = ["to", "to-lsn", "to-xid", "to-name"];

/// Release 0.3.0 has stored `time` and `timeline` in the same form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Wanted {
    #[serde(flatten)]
    pub(crate) target: Target,
    pub(crate) timeline: Option<Timeline>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) backup: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) repo: Option<u64>,
}

impl Wanted {
    pub(crate) fn has_target(options: &Options) -> bool {
        TARGET_OPTIONS.iter().any(|it| options.text(it).is_some())
    }

    /// The default is the end of the archive.
    pub(crate) fn read(options: &Options) -> Result<Self, Failure> {
        if TARGET_OPTIONS
            .iter()
            .filter_map(|it| options.text(it))
            .count()
            > 1
        {
            return Err(
                options.invalid("Choose one of '--to', '--to-lsn', '--to-xid', and '--to-name'.")
            );
        }
        let position = options.parsed("to-lsn", "a WAL position, such as 16/B374D848", |it| {
            it.parse().ok()
        })?;
        // `txid_current()` adds an epoch, which the WAL does not have.
        let xid = options.parsed("to-xid", "the id of a transaction", |it| {
            Some(it.parse::<u64>().ok()? as u32).filter(|it| *it > 2)
        })?;
        let name = options.parsed("to-name", "the name of a restore point", |it| {
            ((1..64).contains(&it.len()) && !it.contains(char::is_control)).then(|| it.to_owned())
        })?;
        let target = match (options.is_set("exclusive"), position, xid, name) {
            (false, Some(position), ..) => Target::Lsn(position),
            (true, Some(position), ..) => Target::BeforeLsn(position),
            (false, _, Some(xid), _) => Target::Xid(xid),
            (true, _, Some(xid), _) => Target::BeforeXid(xid),
            (true, ..) => {
                return Err(options.invalid("'--exclusive' needs '--to-lsn' or '--to-xid'."));
            }
            (.., Some(name)) => Target::Name(name),
            _ => match options.text("to").unwrap_or("latest").trim() {
                word if word.eq_ignore_ascii_case("latest") => Target::Latest,
                word if word.eq_ignore_ascii_case("now") => Target::Now,
                text => Target::Time(past_time(text)?),
            },
        };
        Ok(Wanted {
            target,
            timeline: options.parsed("timeline", "a positive number", |it| {
                Timeline::known(it.parse().ok()?)
            })?,
            backup: options.text("backup").map(String::from),
            repo: repository_number(options)?,
        })
    }

    /// Chooses the backup. `own` is the system and the timeline of the cluster: the archive may have a later one of a test.
    pub(crate) async fn plan(
        &self,
        repository: &Repository,
        own: Option<(String, Timeline)>,
        damaged: &BTreeSet<String>,
        progress: &Progress,
    ) -> Result<RestorePlan, Failure> {
        self.preview(repository, own, damaged, false, progress)
            .await
    }

    /// Like [`Wanted::plan`]. If a primary `will_archive` its last WAL, the result is only for display.
    pub(super) async fn preview(
        &self,
        repository: &Repository,
        own: Option<(String, Timeline)>,
        damaged: &BTreeSet<String>,
        will_archive: bool,
        progress: &Progress,
    ) -> Result<RestorePlan, Failure> {
        let repository = &repository.clone().numbered(self.repo);
        let plan = async {
            let (mut catalog, label) =
                (repository.existing_catalog().await?, self.backup.as_deref());
            if label.is_none() {
                catalog = catalog.examine(repository, damaged).await?.trusting_wal();
            }
            let near = catalog.near(&self.target, label)?;
            let own = own.filter(|_| repository.is_archive);
            // The stanza may not know of an upgrade yet.
            let is_former = near.archive != catalog.archive
                || own.as_ref().is_some_and(|it| it.0 != near.system);
            let own = own.filter(|it| it.0 == near.system);
            let mut reader = ArchiveReader::open(repository, &catalog, &near.archive).await?;
            reader.list_files(None).await?;
            let known = self.timeline.or(own.map(|it| it.1));
            let lineage = reader.lineage(&catalog, known).await?;
            if known.is_none() {
                let rivals = reader.rivals(&catalog, &lineage).await;
                let rivals = rivals.map_err(|it| {
                    Error::NotPossible(format!(
                        "{it}, so the last history is unknown. Choose one with --timeline"
                    ))
                })?;
                if !rivals.is_empty() {
                    return Err(Error::NotPossible(format!(
                        "the archive has several histories, as after a test copy, a stray promotion, or a split brain. Add the option for that of production:\n    {}",
                        rivals.iter().join("\n    ")
                    )));
                }
            }
            let timeline = lineage.timeline;
            if let Some(last) = reader.timelines(&catalog).pop_last()
                && last < timeline
            {
                return Err(Error::NotPossible(format!(
                    "the archive has nothing of timeline {timeline}, as after a switch of sites or an outage of the archive. \
                     For a target before that, use --timeline {last}"
                )));
            }
            let mut coverage = reader.coverage(&catalog, lineage).await;
            coverage.will_grow = will_archive && !is_former;
            match coverage.plan(&self.target, label, self.timeline.is_some()) {
                Err(Error::NotPossible(reason)) if is_former => Err(Error::NotPossible(format!(
                    "the backup {} and its WAL are from before a major upgrade, or of another cluster, and lack all later commits: {reason}",
                    near.label
                ))),
                Err(Error::NotPossible(reason)) if near.is_broken => {
                    Err(Error::NotPossible(format!(
                        "the backup {0} has missing or damaged files. `--backup {0}` tries it nevertheless, and `primacy backup verify` tests it again. Apart from it, {reason}",
                        near.label
                    )))
                }
                result => result,
            }
        };
        let mut plan = progress
            .during(plan, async || "reading the archive".into())
            .await?;
        plan.uses_one_repository = self.repo.is_some();
        Ok(plan)
    }

    /// Like [`Wanted::plan`], after the archive has everything up to now.
    pub(crate) async fn plan_in(
        &self,
        member: &LocalMember,
        cluster: &Cluster,
        progress: &Progress,
    ) -> Result<RestorePlan, Failure> {
        let (repository, mut wanted) = (member.repository(), self.clone());
        let (mut timeline, began) = (last_timeline(cluster), Timestamp::now());
        let is_present = self.target == Target::Now
            || self.target == Target::Latest && self.timeline.is_none() && self.backup.is_none();
        let system = (cluster.initialize.system_identifier()).map(ToString::to_string);
        let damaged = member.known_damage(cluster);
        if global_config(cluster).standby_cluster.is_some() {
            progress.step("This is a standby cluster, so the archive may lack the last commits of the primary site.");
        } else if let Some(leader) = cluster.leader_member().filter(|_| repository.is_archive) {
            let archived = async {
                let session = member.session(leader).await?;
                let (point, file) = mark(&session).await?;
                // A primary that cannot archive must not delay a restore that needs nothing from it.
                let own = system.clone().zip(point.timeline);
                if let Target::Time(_) = self.target
                    && let Ok(plan) = self.plan(&repository, own, &damaged, progress).await
                    && plan.is_in_period
                {
                    return Ok((point, Some(plan)));
                }
                wait_archived(&session, &file, progress).await?;
                Ok::<_, Failure>((point, None))
            };
            match archived.await {
                Ok((_, Some(plan))) => return Ok(plan),
                Ok((point, None)) => {
                    timeline = point.timeline.or(timeline);
                    // Only this proves that the archive has kept what it has confirmed.
                    if is_present {
                        wanted.target = point.target;
                    }
                }
                Err(error) => {
                    progress.step(format!(
                        "The archive may lack the last commits of {}: {error}",
                        leader.name
                    ));
                    if self.target == Target::Now && member.status(leader).await.is_primary {
                        wanted.target = Target::Time(
                            Timestamp::from_microsecond(began.as_microsecond()).unwrap_or(began),
                        );
                    }
                }
            }
        }
        if wanted.target == Target::Now {
            progress.step("No primary of this archive responds, so the restore ends with the last archived commit.");
        }
        let mut plan = wanted
            .plan(&repository, system.zip(timeline), &damaged, progress)
            .await?;
        plan.wanted = self.target.clone();
        Ok(plan)
    }
}

pub(crate) fn repository_number(options: &Options) -> Result<Option<u64>, Failure> {
    options.parsed(
        "repo",
        "the number of a repository in pgbackrest.conf",
        |it| it.parse().ok().filter(|it| *it > 0),
    )
}

fn past_time(text: &str) -> Result<Timestamp, Failure> {
    let now = Timestamp::now();
    match crate::moment::parse(text, now) {
        Err(reason) => refuse!("--to cannot use {text:?}: {reason}"),
        Ok(time) if time > now => refuse!(
            "{} is in the future. It is {} now",
            utc(time),
            now.strftime("%F %T+00")
        ),
        // PostgreSQL has microseconds.
        Ok(time) => Ok(time.round(jiff::Unit::Microsecond).unwrap_or(time)),
    }
}

/// The options that repeat it.
impl std::fmt::Display for Wanted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.target {
            Target::Latest => write!(f, "--to latest"),
            Target::Now => write!(f, "--to now"),
            Target::Time(time) => write!(f, "--to '{}'", utc(*time)),
            Target::Lsn(position) => write!(f, "--to-lsn {position}"),
            Target::BeforeLsn(position) => write!(f, "--to-lsn {position} --exclusive"),
            Target::Xid(xid) => write!(f, "--to-xid {xid}"),
            Target::BeforeXid(xid) => write!(f, "--to-xid {xid} --exclusive"),
            Target::Name(name) => write!(f, "--to-name {}", shell_words::quote(name)),
        }?;
        (self.backup.as_ref()).map_or(Ok(()), |it| {
            write!(f, " --backup {}", shell_words::quote(it))
        })?;
        self.repo.map_or(Ok(()), |it| write!(f, " --repo {it}"))?;
        self.timeline
            .map_or(Ok(()), |it| write!(f, " --timeline {it}"))
    }
}

pub(crate) fn last_timeline(cluster: &Cluster) -> Option<Timeline> {
    let published = cluster.status.flushed.as_ref().map(|it| it.timeline);
    cluster
        .members
        .iter()
        .filter_map(|it| it.data.timeline)
        .chain(published)
        .max()
}

/// Commits an empty transaction, because replay recognizes a time only by a later commit. Returns the point just before it, and its
/// WAL file.
pub(super) async fn mark(session: &Connection) -> Result<(Wanted, String), Failure> {
    // This form does not depend on `DateStyle`.
    let time = value(session, "SELECT to_json(clock_timestamp()) #>> '{}'").await?;
    let Ok(time) = time.parse() else {
        refuse!("PostgreSQL reports the time {time:?}, which cannot be read");
    };
    value(
        session,
        "SET LOCAL synchronous_commit = local; SELECT txid_current()",
    )
    .await?;
    let file = value(session, "SELECT pg_walfile_name(pg_switch_wal())").await?;
    let timeline = file
        .get(..8)
        .and_then(|it| u32::from_str_radix(it, 16).ok())
        .map(Timeline);
    let point = Wanted {
        target: Target::Time(time),
        timeline,
        backup: None,
        repo: None,
    };
    Ok((point, file))
}

/// Returns the present point, once the archive has it.
pub(crate) async fn archive_now(
    session: &Connection,
    progress: &Progress,
) -> Result<Wanted, Failure> {
    let (point, file) = mark(session).await?;
    wait_archived(session, &file, progress).await?;
    Ok(point)
}

async fn wait_archived(
    session: &Connection,
    file: &str,
    progress: &Progress,
) -> Result<(), Failure> {
    let waiting = format!(
        "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready' AND name <= '{file}.ready'"
    );
    // A backlog may take any time, so only a standstill ends the wait.
    let (mut last, mut changed_at) = (String::new(), Instant::now());
    progress
        .wait(None, async || {
            let count = value(session, &waiting).await?;
            let obstacle = format!("{count} WAL files wait for the archive");
            if count != last {
                (last, changed_at) = (count, Instant::now());
            } else if changed_at.elapsed() > AGENT_TIMEOUT {
                refuse!("{obstacle}. When that is corrected, run the command again");
            }
            Ok(Probe::ready_if(last == "0", obstacle))
        })
        .await
}

#[cfg(test)]
mod tests {
    use primacy_model::Lsn;

    use super::*;

    #[test]
    fn each_target_is_stored_and_that_of_a_release_is_read() {
        let released = r#"{"time":"2026-01-31T13:30:00Z","timeline":2}"#;
        let wanted: Wanted = serde_json::from_str(released).unwrap();
        assert_eq!(
            wanted.to_string(),
            "--to '2026-01-31 13:30:00+00' --timeline 2"
        );
        assert_eq!(serde_json::to_string(&wanted).unwrap(), released);
        for target in [
            Target::Latest,
            Target::Now,
            Target::BeforeLsn(Lsn(u64::MAX)),
            Target::Xid(7),
            Target::Name("a".into()),
        ] {
            let wanted = Wanted {
                target,
                timeline: None,
                backup: Some("b".into()),
                repo: Some(2),
            };
            assert_eq!(
                wanted,
                serde_json::from_str(&serde_json::json!(wanted).to_string()).unwrap()
            );
        }
    }
}
