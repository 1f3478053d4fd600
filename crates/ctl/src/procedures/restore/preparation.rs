//! The steps that all restores share: the choice of the backup, and its replay in a directory of its own.

use std::path::Path;

use jiff::Timestamp;
use primacy_model::{Cluster, Timeline, readable_size};
use primacy_postgres::Settings;
use primacy_postgres::backup::{
    Replay, ReplayState, Repository, RestorePlan, RestoredCopy, tablespaces, utc,
};
use serde::{Deserialize, Serialize};

use crate::Failure;
use crate::cli::Options;
use crate::context::Context;
use crate::error::refuse;
use crate::host::{AGENT_TIMEOUT, LocalMember, size_of, value};
use crate::procedures::steps::{Probe, Progress};
use crate::sql::connection::Connection;

/// Bytes that must stay free on the disk of the copy. The running server may need them for WAL, and stops if they run out.
const SPACE_MARGIN: u64 = 256 << 20;

/// `--to` and `--timeline`.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Wanted {
    pub(crate) time: Option<Timestamp>,
    pub(crate) timeline: Option<Timeline>,
}

impl Wanted {
    pub(crate) fn read(options: &Options) -> Result<Self, Failure> {
        let now = Timestamp::now();
        // PostgreSQL's log writes `UTC`, and `date` and Git put a space before the offset.
        let parse = |text: &str| {
            text.trim()
                .replace(" UTC", "Z")
                .replace(" +", "+")
                .replace(" -", "-")
                .parse()
        };
        let time = match options
            .text("to")
            .map(|it| if it == "now" { Ok(now) } else { parse(it) })
        {
            Some(Err(_)) => {
                refuse!("--to needs a date, a time, and a zone, such as '2026-01-31 14:30+01'")
            }
            Some(Ok(time)) if time > now => refuse!(
                "{} is in the future. It is {} now",
                utc(time),
                now.strftime("%F %T+00")
            ),
            // PostgreSQL has microseconds.
            time => time.and_then(|it| it.ok()?.round(jiff::Unit::Microsecond).ok()),
        };
        Ok(Wanted {
            time,
            timeline: options.parsed("timeline", "a positive number", |it| {
                Timeline::known(it.parse().ok()?)
            })?,
        })
    }

    /// Chooses the backup. `own` is the system and the timeline of the cluster: the archive may have a later one of a test.
    pub(crate) async fn plan(
        self,
        repository: &Repository,
        own: Option<(String, Timeline)>,
    ) -> Result<RestorePlan, Failure> {
        let catalog = repository.existing_catalog().await?;
        let last = catalog.last_before(self.time)?;
        let own = own
            .filter(|it| it.0 == last.system && repository.is_archive)
            .map(|it| it.1);
        let archived = repository
            .timeline(&catalog, &last.archive, self.timeline.or(own))
            .await?;
        Ok(catalog.plan(self.time, &archived, self.timeline.is_some())?)
    }

    /// Like [`Wanted::plan`], after the archive has everything up to now.
    pub(super) async fn plan_in(
        self,
        member: &LocalMember,
        cluster: &Cluster,
        progress: &Progress,
    ) -> Result<RestorePlan, Failure> {
        let (repository, mut timeline) = (member.repository(), last_timeline(cluster));
        if let Some(leader) = cluster.leader_member().filter(|_| repository.is_archive) {
            match async { archive_now(&member.session(leader).await?, progress).await }.await {
                Ok(current) => timeline = current.or(timeline),
                Err(error) => progress.step(format!(
                    "The archive may lack the last commits of {}: {error}",
                    leader.name
                )),
            }
        }
        self.plan(
            &repository,
            cluster
                .initialize
                .system_identifier()
                .map(ToString::to_string)
                .zip(timeline),
        )
        .await
    }
}

impl std::fmt::Display for Wanted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "--to '{}'", self.time.map(utc).unwrap_or_default())?;
        self.timeline
            .map_or(Ok(()), |it| write!(f, " --timeline {it}"))
    }
}

pub(super) fn last_timeline(cluster: &Cluster) -> Option<Timeline> {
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
    let time = value(session, "SELECT clock_timestamp()")
        .await?
        .parse()
        .ok();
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
    Ok((Wanted { time, timeline }, file))
}

/// Returns the primary's timeline.
async fn archive_now(
    session: &Connection,
    progress: &Progress,
) -> Result<Option<Timeline>, Failure> {
    let (point, file) = mark(session).await?;
    let waiting = format!(
        "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready' AND name <= '{file}.ready'"
    );
    progress
        .wait(Some(AGENT_TIMEOUT), async || {
            Ok(match value(session, &waiting).await?.as_str() {
                "0" => Probe::Ready(point.timeline),
                count => Probe::Waiting(format!("{count} WAL files wait for the archive")),
            })
        })
        .await
}

/// A restore that has passed its checks.
pub(crate) struct Preparation {
    pub(crate) repository: Repository,
    pub(crate) plan: RestorePlan,
    pub(crate) programs: Settings,
    pub(crate) copy: RestoredCopy,
}

impl Preparation {
    /// Deletes the copy of an interrupted run, and fails if the new one would not fit.
    pub(crate) async fn make_room(&self) -> Result<(), Failure> {
        self.copy.remove(&self.programs).await?;
        self.require_space(self.plan.backup.database_bytes)
    }

    fn require_space(&self, bytes: u64) -> Result<(), Failure> {
        let (directory, needed) = (&self.copy.directory, bytes + SPACE_MARGIN);
        match directory
            .ancestors()
            .find_map(|it| rustix::fs::statvfs(it).ok())
            .map(|it| it.f_bavail * it.f_frsize)
        {
            Some(free) if free < needed => refuse!(
                "{} needs {}, and {} are free. Enlarge the disk, or use `--beside --into DIRECTORY`",
                directory.display(),
                readable_size(needed),
                readable_size(free)
            ),
            _ => Ok(()),
        }
    }

    /// Returns when the server has performed `action` at the target. `neighbor` is the cluster's data directory on this host.
    pub(crate) async fn replay(
        &self,
        progress: &Progress,
        action: &str,
        neighbor: Option<&Path>,
    ) -> Result<Replay, Failure> {
        let Self {
            repository,
            plan,
            copy,
            ..
        } = self;
        let (label, size) = (
            &plan.backup.label,
            readable_size(plan.backup.database_bytes),
        );
        progress.step(format!("Fetching the backup {label} ({size})."));
        progress
            .during(
                copy.fetch(repository, plan, neighbor.is_some()),
                async || format!("{} of {size}", size_of(&copy.directory)),
            )
            .await?;
        // The replay of CREATE TABLESPACE uses the original directory, and may empty it.
        if neighbor.is_some_and(|it| !tablespaces(it).is_subset(&tablespaces(&copy.data()))) {
            refuse!(
                "a tablespace was created after the backup {label}, and replay could overwrite it. Use `primacy init --restore` on another host"
            );
        }
        copy.aim(repository, plan, action)?;
        progress.step(format!(
            "Replaying timeline {} up to {}.",
            plan.timeline,
            plan.time.map_or("its end".into(), utc)
        ));
        let mut replay = Replay::start(copy, plan, &self.programs)?;
        progress
            .wait(None, async || {
                self.require_space(0)?;
                Ok(match replay.state()? {
                    ReplayState::Replaying => Probe::Waiting(format!(
                        "at {}",
                        replay.file.as_deref().unwrap_or("the beginning")
                    )),
                    _ => Probe::Ready(()),
                })
            })
            .await?;
        if let Some(time) = &replay.last_commit {
            progress.step(format!("The last commit in the copy is from {time}."));
        }
        Ok(replay)
    }

    /// Deletes the copy if `work` fails, or if a signal ends it.
    pub(crate) async fn guard(
        &self,
        context: &Context,
        work: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        context.console.set_terminal_in_use(true);
        let result = tokio::select! {
            result = work => result,
            () = crate::signals::termination()? => Err(Failure::Aborted),
        };
        if result.is_err() {
            self.copy.remove(&self.programs).await?;
        }
        context.console.set_terminal_in_use(false);
        result
    }
}
