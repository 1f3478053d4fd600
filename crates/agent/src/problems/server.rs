//! Problems of the local PostgreSQL server.

use std::path::Path;
use std::time::Duration;

use itertools::Itertools;
use jiff::Timestamp;
use primacy_config::GucMap;
use primacy_config::problems::{archive_unset, no_rewind};
use primacy_config::scalar::same_setting;
use primacy_model::link::{self, Links};
use primacy_model::{
    ChangedFile, FileChange, Problem, ProblemKind, Readiness, State, readable_size,
};
use primacy_postgres::services::OtherService;
use primacy_postgres::{
    Archiver, DiskSpace, LoginError, LoginFailure, LoginRole, Server, Settings, Survey,
    is_recovery_guc,
};
use tokio::time::Instant;

use crate::published::StatusSnapshot;

/// WAL that a slot without a consumer may retain. A consumer that only reconnects stays below it.
const MAX_RETAINED_BYTES: u64 = 256 << 20;
/// WAL that a slot with a consumer may retain, in multiples of `max_wal_size`, for which the disk was sized.
const MAX_RETAINED_WAL_SIZES: u64 = 4;
pub(super) const MIN_FREE_PERCENT: u64 = 5;
/// Maximum time for which a file may wait for the archive. A working archive takes a file within seconds.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which a diverged logical consumer is reported. The agent cannot see its repair, and a failover at night must be seen by day.
const DIVERGED_CONSUMER_MAX_AGE: Duration = Duration::from_secs(24 * 3600);

pub(super) fn old_wal(name: &str, directory: &Path) -> Problem {
    let text = format!(
        "{} on {name} contains the WAL of an earlier data directory, and takes disk space. Delete it if you do not need that WAL",
        directory.display()
    );
    Problem::new(ProblemKind::OldWal, name, text)
}

/// Returns the problems that these facts, and the results of the server's earlier operations, show.
pub(super) fn problems(
    status: &StatusSnapshot,
    server: &Server,
    survey: Option<&Survey>,
    disk: Option<&DiskSpace>,
) -> Vec<Problem> {
    let mut findings = Findings {
        status,
        name: &status.name,
        found: Vec::new(),
    };
    findings.process(server, disk);
    findings.logins(server);
    findings.found.extend(other_files(status));
    findings.changed_files();
    findings.recovery();
    findings.consumers();
    findings.archive(server, survey);
    if let Some(survey) = survey {
        findings.files(&server.settings(), survey);
        findings.replay(&server.settings(), survey);
        findings.slots(survey);
        findings.incomplete_slots(server, survey);
    }
    findings.found
}

/// Returns the advice on a slot that retains WAL. Its consumer may be about to return, and would need a new copy without the slot.
fn slot_remedy(
    scope: &str,
    links: &Links,
    slot: &str,
    is_active: bool,
    is_absent_member: bool,
) -> String {
    let mut sites = links.others.values().map(|site| &site.name);
    if is_active {
        "Check the consumer and its network".into()
    } else if is_absent_member {
        format!("Start that member. If it is gone permanently, run `primacy forget {slot}`")
    } else if let Some(site) = sites.find(|site| link::slot(site) == slot) {
        format!(
            "The site {site} needs that WAL to follow without a new copy. If the disk would fill before it does, run \
             `primacy edit-config {scope} -s slots.{slot}=null`"
        )
    } else {
        "Start the consumer. Drop the slot only if the consumer is gone permanently, or if the disk would fill".into()
    }
}

fn other_files(status: &StatusSnapshot) -> Option<Problem> {
    let (start, name) = (status.observation.foreign_start.as_ref()?, &status.name);
    let text = format!(
        "another program has started PostgreSQL on {name} with {}, so the cluster's settings have no effect. Run `primacy restart {} {name}`",
        start.config_file.display(),
        status.scope
    );
    Some(Problem::new(ProblemKind::OtherFiles, name, text))
}

pub(super) fn other_service(member: &str, service: &OtherService) -> Problem {
    let unit = &service.unit;
    let remedy = match &service.debian {
        Some(cluster) => format!(
            "Write `disabled` into {}/start.conf",
            cluster.directory.display()
        ),
        None => format!("Run `systemctl disable {unit}`"),
    };
    let text = format!(
        "{unit} would start the data of {member} at the next boot, without its agent. {remedy} on that host"
    );
    Problem::new(ProblemKind::OtherService, member, text).about(unit)
}

/// Returns a finding for each of these parameters to which `ALTER SYSTEM` gives another value.
pub(super) fn overridden(
    member: &str,
    parameters: &GucMap,
    settings: &Settings,
    survey: &Survey,
) -> Vec<Problem> {
    let altered = survey
        .altered
        .iter()
        .filter(|it| !is_managed(settings, &it.name) && !is_argument(settings, &it.name));
    let findings = altered.filter_map(|altered| {
        let name = &altered.name;
        let is_same = same_setting(&altered.vartype, altered.unit.as_deref(), &altered.value.as_str().into(), parameters.get(name)?);
        let value = if altered.vartype == "string" { "as it is" } else { &altered.value };
        let text = format!("{name} stays {value} on {member}: ALTER SYSTEM takes precedence. Run `ALTER SYSTEM RESET {name}`");
        (!is_same).then(|| Problem::new(ProblemKind::Overridden, member, text).about(name))
    });
    findings.collect()
}

/// Returns the problem of a running server whose settings are unchanged, and that could not start again.
pub(super) fn start_refused(member: &str, error: &str) -> Problem {
    let text = format!(
        "PostgreSQL on {member} would not start again: {}",
        fatal_line(error)
    );
    Problem::new(ProblemKind::SettingsRefused, member, text)
}

/// Returns the problem of a running server that cannot start with its configured settings.
pub(super) fn settings_refused(member: &str, error: &str) -> Problem {
    let text = format!(
        "PostgreSQL on {member} cannot start with its new settings: {}. Correct them with `primacy edit-config`",
        fatal_line(error)
    );
    Problem::new(ProblemKind::SettingsRefused, member, text)
}

fn is_managed(settings: &Settings, parameter: &str) -> bool {
    settings.agent_parameters.contains(parameter) || is_recovery_guc(parameter)
}

fn is_argument(settings: &Settings, parameter: &str) -> bool {
    settings
        .command_line
        .iter()
        .any(|(name, _)| name == parameter)
}

/// Returns the problem of a server that ends soon after each start.
pub(super) fn keeps_crashing(member: &str, log: &str) -> Problem {
    // The other lines of a server that has run are about its clients.
    let cause = fatal_lines(log).rfind(|line| line.contains("could not"));
    let text = format!(
        "PostgreSQL on {member} has crashed repeatedly: {}",
        cause.unwrap_or(
            "its log contains the reason. A stop with `pg_ctl -m immediate` also counts as a crash"
        )
    );
    Problem::new(ProblemKind::StartFailed, member, text)
}

/// Returns the problem of an archive that fails, hangs, or is too slow, without PostgreSQL's error.
pub(super) fn archive_fails(member: &str, archiver: &Archiver) -> Option<Problem> {
    let (oldest, waited) = archiver.oldest.as_ref()?;
    let (waiting, seconds) = (archiver.waiting, waited.as_secs());
    let text = match &archiver.failing_file {
        _ if !archiver.is_configured => return None,
        Some(file) => format!(
            "archiving has failed {} times, last for {file}; {waiting} segments wait. PostgreSQL's log on {member} contains the error",
            archiver.failures
        ),
        None if *waited < ARCHIVE_TIMEOUT => return None,
        None if archiver.has_progress => format!(
            "the archive is slower than the WAL of {member}: {waiting} segments wait, {oldest} for {seconds} s. Archive in parallel, or \
             check the archive's storage"
        ),
        None => format!(
            "{member} archives nothing: {waiting} segments wait, {oldest} for {seconds} s. The command or library is missing, is killed, \
             or hangs. See PostgreSQL's log"
        ),
    };
    Some(Problem::new(ProblemKind::ArchiveFails, member, text))
}

/// Returns the problem of the newest gap in the archive, unless a backup has ended since it was found.
pub(super) fn archive_gap(
    status: &StatusSnapshot,
    server: &Server,
    last_backup: Option<Timestamp>,
) -> Option<Problem> {
    if let Some(end) = last_backup {
        server.end_archive_gaps(end);
    }
    let gap = server.archive_gaps().pop()?;
    let mut reports =
        (status.view.iter().flat_map(|it| &it.members)).flat_map(|it| &it.data.problems);
    let keeper = reports.find(|it| {
        *it.member != *status.name && it.is_about(ProblemKind::ArchiveFails, Problem::KEPT_WAL)
    });
    let remedy = match keeper {
        Some(it) => format!(
            " until {} has archived the WAL that it keeps. Repair the archive, and keep that member's disk and agent",
            it.member
        ),
        None => ". Make a new base backup".into(),
    };
    let text = format!(
        "WAL files {} to {} are in no archive: recovery to a later point is impossible{remedy}",
        gap.first, gap.last
    );
    Some(Problem::new(ProblemKind::ArchiveGap, &status.name, text))
}

/// Returns how the archive command last ended, if the log shows that. The command and its output may contain credentials.
pub(super) fn archive_error(log: &str) -> Option<String> {
    let endings = [
        "archive command failed with exit code ",
        "archive command was terminated by signal ",
    ];
    let last = endings.map(|it| Some((log.rfind(it)?, it)));
    let (start, ending) = last.into_iter().max()??;
    let rest = log[start + ending.len()..].chars();
    let number: String = rest.take_while(char::is_ascii_digit).take(3).collect();
    Some(format!("{ending}{number}"))
}

/// Returns the problem of a role that another member's server refuses, although pg_rewind needs it there.
pub(super) fn rewind_refused(member: &str, settings: &Settings, error: &str) -> Problem {
    let role = match settings.rewind {
        Some(_) => "rewind",
        None => "superuser",
    };
    let remedy = format!(
        "Correct postgresql.authentication.{role} or pg_hba on every member, then run `primacy reload {}`",
        settings.scope
    );
    no_rewind(member, &format!("{error}. {remedy}"))
}

/// Returns the remedy if PostgreSQL has chosen a timeline from a history file that does not belong to its data.
fn history_remedy(error: &str) -> &'static str {
    let symptoms = [
        "is not a child of this server's history",
        "does not contain minimum recovery point",
    ];
    match symptoms.iter().any(|it| fatal_line(error).contains(it)) {
        true => {
            ". The archive or pg_wal has history files of other data, as after a major upgrade. Use a new archive, or move them away"
        }
        false => "",
    }
}

/// Returns the line that prevented a start, or else the whole error.
fn fatal_line(error: &str) -> &str {
    fatal_lines(error).next().unwrap_or(error)
}

/// Returns the errors that ended a process, without their times and process ids, which differ with each attempt.
fn fatal_lines(log: &str) -> impl DoubleEndedIterator<Item = &str> {
    let lines = log
        .split(';')
        .filter(|line| !line.contains("the database system is"));
    lines.filter_map(|line| line.get(line.find("PANIC:").or(line.find("FATAL:"))?..))
}

struct Findings<'a> {
    status: &'a StatusSnapshot,
    name: &'a str,
    found: Vec<Problem>,
}

impl Findings<'_> {
    fn report(&mut self, kind: ProblemKind, text: String) {
        self.found.push(Problem::new(kind, self.name, text));
    }

    fn process(&mut self, server: &Server, disk: Option<&DiskSpace>) {
        let Self { status, name, .. } = *self;
        let full = disk.filter(|it| it.free < it.total / 100 * MIN_FREE_PERCENT);
        let space = full.map(|it| {
            format!(
                " ({}: {} free)",
                it.directory.display(),
                readable_size(it.free)
            )
        });
        if let Some(space) = &space {
            self.report(ProblemKind::DiskSpace, format!("less than {MIN_FREE_PERCENT} % of the disk of {name} is free{space}. Enlarge it; never delete files in pg_wal"));
        }
        if let Some(error) = &status.failures.start {
            self.report(
                ProblemKind::StartFailed,
                format!(
                    "PostgreSQL on {name} did not start: {}{}{}",
                    fatal_line(error),
                    history_remedy(error),
                    space.unwrap_or_default()
                ),
            );
        }
        if status.failures.was_stopped_externally() {
            self.report(ProblemKind::StoppedExternally, format!("PostgreSQL on {name} was stopped by another program, and the agent starts it again. Use `primacy restart` or `primacy pause`"));
        }
        if status.observation.is_stopping && status.global.pause && status.job.is_none() {
            self.report(ProblemKind::StoppedExternally, format!("PostgreSQL on {name} is shutting down, and refuses new sessions. If it waits for open sessions, run `pg_ctl stop -m fast` or `primacy resume`"));
        }
        let probes: Vec<&str> = status
            .observation
            .probes
            .unanswered()
            .map(|(probe, _)| probe)
            .collect();
        if probes == ["login"] {
            self.report(ProblemKind::Hang, format!("PostgreSQL on {name} refuses every new session with a system error. Read its log"));
        } else if !probes.is_empty() {
            self.report(
                ProblemKind::Hang,
                format!(
                    "PostgreSQL on {name} does not respond (tests: {}). Check its disk",
                    probes.join(", ")
                ),
            );
        }
        if let Some((running, installed)) = server.pending_update() {
            self.report(ProblemKind::Outdated, format!("PostgreSQL {running} runs on {name}, {installed} is installed. Run `primacy restart {} --rolling --pending`", status.scope));
        }
    }

    /// Reports the changes that the agent does not undo. A repair that fails is a failing step.
    fn changed_files(&mut self) {
        let Self { status, name, .. } = *self;
        for ChangedFile { path, change } in &status.observation.changed_files {
            let outlook = match change {
                FileChange::EditedRules => format!(
                    "overwrites it at its next change of the configuration, which a failover also causes. To keep the rules, add them with \
                     `primacy edit-config`. To undo the edit, run `primacy reload {}`",
                    status.scope
                ),
                _ if status.global.pause => {
                    "repairs it when maintenance mode ends, at the latest".into()
                }
                _ => continue,
            };
            let path = path.display();
            let text = format!("someone has changed {path} on {name}. The agent {outlook}");
            let problem = Problem::new(ProblemKind::ChangedFile, name, text);
            self.found.push(problem.about(&path.to_string()));
        }
    }

    fn recovery(&mut self) {
        let Self { status, name, .. } = *self;
        let observed = &status.observation;
        if status.state == State::Starting
            && observed.readiness == Readiness::Rejecting
            && observed.recovery_signal
        {
            let cause = match observed.backup_label {
                true => "it needs the WAL from the start of its base backup or rewind",
                false => {
                    "it replays WAL, or waits for the end of a base backup or of a transaction with more than 64 subtransactions"
                }
            };
            self.report(
                ProblemKind::NotOpen,
                format!("PostgreSQL on {name} accepts no connections yet: {cause}. If its log says that a WAL segment has been removed, \
                     and no archive has it, it needs a reinit"),
            );
        }
        let fixed = observed.wal.as_ref().and_then(|wal| wal.fixed_timeline);
        // A promotion removes the signal file before recovery ends.
        let is_standby = observed.recovery_signal && !observed.restore;
        // Without the store, the later timeline may be that of the cluster's new leader.
        let is_foreign = !status.may_have_diverged && status.view(Instant::now()).is_some();
        if let Some(timeline) = fixed.filter(|_| is_standby && is_foreign) {
            self.report(ProblemKind::ForeignTimeline, format!("{name} stays on timeline {timeline}, because the archive or its pg_wal has {:08X}.history of another server. If that was a test, move the files of later timelines away, then restart {name}", timeline.next().0));
        }
    }

    fn logins(&mut self, server: &Server) {
        let Self { status, name, .. } = *self;
        for (role, LoginError { text, cause }) in server.login_errors() {
            let role = match role {
                LoginRole::Superuser => "superuser",
                LoginRole::Replication => "replication",
                LoginRole::Rewind if cause == LoginFailure::Access => {
                    self.found
                        .push(rewind_refused(name, &server.settings(), &text));
                    continue;
                }
                LoginRole::Rewind => {
                    self.found.push(no_rewind(name, &text));
                    continue;
                }
            };
            let remedy = match cause {
                LoginFailure::Access => format!(
                    "Correct postgresql.authentication.{role} or pg_hba on every member, then run `primacy reload {}`",
                    status.scope
                ),
LoginFailure::Privilege => format!("Give the role that privilege on the primary, or correct postgresql.authentication.{role}"),
                LoginFailure::Connection => format!(
                    "If its Unix socket was deleted, run `primacy restart {} {name}`. Otherwise check PostgreSQL's log and the process limit",
                    status.scope
                ),
                LoginFailure::Full => "End idle sessions, or raise max_connections".into(),
                LoginFailure::System => "That server cannot use its files or its shared memory. Read its log, and restart it. With \
                                         systemd, check RemoveIPC in logind.conf"
                    .into(),
            };
            let text = format!(
                "{name} cannot log in with its {role} role, so a failover may fail: {text}. {remedy}"
            );
            self.found
                .push(Problem::new(ProblemKind::LoginRefused, name, text).about(role));
        }
    }

    fn files(&mut self, settings: &Settings, survey: &Survey) {
        let Self { status, name, .. } = *self;
        for invalid in &survey.invalid_lines {
            let effect = if invalid.blocks_reload {
                "ignores all changed settings"
            } else {
                "would not start again"
            };
            let file = invalid.file.as_deref().unwrap_or("its configuration file");
            let line = invalid
                .line
                .map(|line| format!(", line {line}"))
                .unwrap_or_default();
            let text = format!(
                "PostgreSQL on {name} {effect}: {file}{line}: {}",
                invalid.error
            );
            let mut problem = Problem::new(ProblemKind::InvalidFile, name, text);
            problem
                .subjects
                .extend(invalid.blocks_reload.then(|| Problem::RELOAD.into()));
            self.found.push(problem);
        }
        for parameter in survey.altered.iter().map(|it| &it.name) {
            if is_managed(settings, parameter) {
                self.report(ProblemKind::NoEffect, format!("postgresql.auto.conf on {name} sets {parameter}, which Primacy manages. `primacy reload {}` removes the line", status.scope));
            } else if is_argument(settings, parameter) {
                self.report(ProblemKind::NoEffect, format!("ALTER SYSTEM has no effect on {parameter}. Reset it on {name}, and use `edit-config`"));
            }
        }
        let mut configured = GucMap::new();
        for (parameter, value) in &settings.parameters {
            configured.insert(parameter, value.as_str());
        }
        self.found
            .extend(overridden(name, &configured, settings, survey));
    }

    fn replay(&mut self, settings: &Settings, survey: &Survey) {
        let Self { status, name, .. } = *self;
        let Some(wal) = status
            .observation
            .wal
            .as_ref()
            .filter(|wal| !wal.is_primary())
        else {
            return;
        };
        let lag = readable_size(wal.replay_lsn.behind(wal.receive_lsn));
        let obstacle = match &survey.replay_blocker {
            Some(it) => Some(format!(
                "waits for the query of process {0} ({1}). End it: `SELECT pg_terminate_backend({0})`",
                it.pid, it.age
            )),
            // A restore would promote itself without the leader lock.
            None => (wal.replay_paused && !status.observation.restore)
                .then(|| "is paused. Resume it: `SELECT pg_wal_replay_resume()`".to_owned()),
        };
        if status.holds_lock(Instant::now()) && status.global.standby_cluster.is_none() {
            let failed = status.failures.steps.iter().rfind(|it| it.attempt.is_vital);
            let cause = match (failed, obstacle) {
                (Some(failed), _) => format!("{} fails: {}", failed.attempt.name, failed.error),
                (None, Some(obstacle)) => format!("replay {obstacle}"),
                _ if status.job.is_some() && settings.pre_promote.is_some() => {
                    "the promotion has not been requested yet. Check whether pre_promote hangs"
                        .into()
                }
                _ if wal.restore_command => format!(
                    "{lag} of WAL remain to be replayed. Check whether restore_command hangs"
                ),
                _ => format!("{lag} of WAL remain to be replayed. Read PostgreSQL's log"),
            };
            self.report(
                ProblemKind::NotPromoted,
                format!("{name} holds the leader lock but is still read-only: {cause}"),
            );
        } else if let Some(obstacle) = obstacle {
            self.report(
                ProblemKind::ReplayDelayed,
                format!("replay on {name} is {lag} behind: it {obstacle}"),
            );
        } else if status.replay.is_lagging && status.replay.current.is_busy() {
            let replay = status.replay.current;
            self.report(ProblemKind::ReplayLag, format!("{name} must replay {replay} before it could accept writes. Check its disk and its CPU"));
        }
    }

    fn slots(&mut self, survey: &Survey) {
        let Self { status, name, .. } = *self;
        // A standby moves its copies of the leader's slots only once per pass. The leader reports the originals.
        let cluster = status.view(Instant::now());
        let leaders = cluster
            .filter(|it| !it.is_led_by(name))
            .map(|it| &it.status.slots);
        for slot in survey
            .slots
            .iter()
            .filter(|it| leaders.is_none_or(|slots| !slots.contains_key(&it.slot)))
        {
            let (limit, cause) = match slot.active {
                false => (MAX_RETAINED_BYTES, "it has no consumer"),
                true => (
                    MAX_RETAINED_BYTES.max(MAX_RETAINED_WAL_SIZES * survey.max_wal_size),
                    "its consumer does not keep up",
                ),
            };
            if slot.bytes > limit {
                let is_absent =
                    cluster.is_some_and(|it| it.absent_members().contains(&slot.slot.as_str()));
                let remedy = slot_remedy(
                    &status.scope,
                    &status.global.links,
                    slot.slot.as_str(),
                    slot.active,
                    is_absent,
                );
                self.report(
                    ProblemKind::SlotRetainsWal,
                    format!(
                        "slot {} retains {} of WAL on {name}; {cause}. {remedy}",
                        slot.slot,
                        readable_size(slot.bytes)
                    ),
                );
            }
        }
    }

    fn consumers(&mut self) {
        if let Some((at, slots)) = &self.status.diverged_consumers
            && at.elapsed() < DIVERGED_CONSUMER_MAX_AGE
        {
            self.report(ProblemKind::SlotDiverged, format!("the consumers of {} may have read changes from the former primary {} that a failover has removed, and may miss later ones. Compare their data with the primary's", slots.join(", "), self.name));
        }
    }

    fn incomplete_slots(&mut self, server: &Server, survey: &Survey) {
        let Self { status, name, .. } = *self;
        let cluster = status.view(Instant::now());
        let followed = cluster.filter(|it| !it.is_led_by(name));
        for slot in &survey.slots_without_wal {
            let remedy = match followed {
                Some(_) => "Do not switch over to it before the consumer has caught up",
                None => "Drop the slot, and copy the consumer's data again",
            };
            self.report(
                ProblemKind::SlotIncomplete,
                format!("{name} lacks WAL that the logical slot {slot} needs. {remedy}"),
            );
        }
        for slot in server.primary_failover_slots() {
            if followed.is_some_and(|it| it.status.slots.contains_key(&slot))
                && survey.slots.iter().all(|it| it.slot != slot)
                && !status.tags.nofailover()
            {
                self.report(ProblemKind::SlotIncomplete, format!("{name} lacks the failover slot {slot}. Check sync_replication_slots and PostgreSQL's log"));
            }
        }
    }

    fn archive(&mut self, server: &Server, survey: Option<&Survey>) {
        if survey.is_some_and(|it| it.archiver.as_ref().is_some_and(|it| !it.is_configured)) {
            self.found.push(archive_unset(self.name));
        }
        let observed = &self.status.observation;
        if let Some(failure) = observed
            .archive_failure
            .as_ref()
            .filter(|_| observed.recovery_signal)
        {
            let text = format!(
                "restore_command {failure} on {}, which runs without it until it works. Repair the archive or the command",
                self.name
            );
            self.report(ProblemKind::RestoreFails, text);
        }
        if let Some((count, directory)) = server.archive_backlog() {
            let text = format!(
                "{count} WAL files of a former primary wait for the archive in {1} on {0}. Keep its agent running, and check its log for errors. It frees their space when the archive accepts them. If every repository has the same files, delete that directory",
                self.name,
                directory.display()
            );
            self.found.push(
                Problem::new(ProblemKind::ArchiveFails, self.name, text).about(Problem::KEPT_WAL),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_on_a_slot_keeps_it_for_a_consumer_that_may_return() {
        let config = serde_json::json!({link::OTHERS_KEY: {"west": {"name": "west"}}});
        let links = Links::of(config.as_object().unwrap());
        for (slot, is_active, is_absent_member, expected) in [
            (
                "pg2",
                false,
                true,
                "Start that member. If it is gone permanently",
            ),
            ("site_west", false, false, "The site west needs that WAL"),
            ("site_west", true, false, "Check the consumer"),
            (
                "site_east",
                false,
                false,
                "Start the consumer. Drop the slot only if",
            ),
        ] {
            let remedy = slot_remedy("shop", &links, slot, is_active, is_absent_member);
            assert!(remedy.starts_with(expected), "{remedy}");
        }
    }

    #[test]
    fn an_archive_fails_if_a_file_waits_too_long() {
        for (waited, has_failed, has_progress, expected) in [
            (None, true, false, None),
            (Some(59), false, false, None),
            (Some(1), true, true, Some("archiving has failed 3 times")),
            (Some(60), false, false, Some("pg1 archives nothing")),
            (Some(60), false, true, Some("the archive is slower")),
        ] {
            let archiver = Archiver {
                is_configured: true,
                discards: false,
                failures: 3,
                failing_file: has_failed.then(|| "file".into()),
                has_progress,
                waiting: waited.iter().count(),
                oldest: waited.map(|it| ("file".into(), Duration::from_secs(it))),
            };
            let text = archive_fails("pg1", &archiver).map(|it| it.text);
            let start = text
                .as_deref()
                .map(|it| &it[..expected.map_or(0, str::len)]);
            assert_eq!(start, expected, "{text:?}");
        }
    }

    #[test]
    fn only_the_exit_status_of_the_archive_command_is_quoted() {
        let log = "FATAL:  archive command failed with exit code 127; DETAIL:  The failed archive command was: push --key=secret; ";
        let error = archive_error(log).unwrap();
        assert_eq!(error, "archive command failed with exit code 127");
        let later = format!("{log}FATAL:  archive command was terminated by signal 9: Killed");
        let error = archive_error(&later).unwrap();
        assert_eq!(error, "archive command was terminated by signal 9");
        assert_eq!(archive_error("LOG:  checkpoint starting"), None);
    }

    #[test]
    fn a_foreign_history_file_gets_a_remedy() {
        let log = "PostgreSQL exited: LOG:  restored log file \"00000004.history\" from archive; \
            FATAL:  requested timeline 4 is not a child of this server's history; DETAIL:  Latest checkpoint is at 0/9000028";
        assert!(history_remedy(log).contains("new archive"));
        assert_eq!(history_remedy("FATAL:  out of memory"), "");
    }
}
