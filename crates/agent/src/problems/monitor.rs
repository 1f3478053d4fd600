//! Collects the facts from which problems are found: regularly, after a change, and when `check` asks.

use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use primacy_config::problems::{self as configured, no_rewind};
use primacy_config::{Effective, GucMap};
use primacy_dcs::{Majority, Store};
use primacy_ha::Forecast;
use primacy_model::{
    Cluster, Member, PostmasterIdentity, Problem, ProblemKind, Readiness, RefusedLogins, Role,
    Severity, State, Version,
};
use primacy_postgres::{DiskSpace, LoginRole, Server, Survey};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use super::expiry::{self, Certificates};
use super::list::{Change, ProblemList};
use super::{cluster, forewarnings, server, steps, store, writes};
use crate::diagnosis::Diagnosis;
use crate::journal::Journal;
use crate::overload::{self, unless_overloaded};
use crate::peers::route;
use crate::published::StatusSnapshot;
use crate::request::Request;
use crate::routers::Routers;
use crate::settings;
use crate::upstream::conninfo;

/// Time between two rounds while nothing changes. A round costs one query.
const INTERVAL: Duration = Duration::from_secs(30);
/// Time between two rounds while a problem is critical or new, so that its figures and its end appear soon.
const URGENT_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which a problem is new. Its notification is sent within that time, and must not describe what has already ended.
const NEW_PROBLEM_MAX_AGE: SignedDuration = SignedDuration::from_secs(90);
/// Time between two runs of the tests that start a program or ask another member.
const COSTLY_INTERVAL: Duration = Duration::from_secs(600);
/// Time from a change to the next round. A failover has the server's session to itself until then.
const CHANGE_DELAY: Duration = Duration::from_secs(1);
/// Maximum time for one test. A login is given up after three seconds.
const TEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum time to wait for the write trials. They continue, and a disk that hangs must not delay the report of that.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// `POST /check`.
pub(crate) struct CheckRequest {
    /// Only test whether these parameters would take effect.
    pub(crate) parameters: Option<GucMap>,
    /// Omit the costly tests, and the findings that may still pass.
    pub(crate) is_routine: bool,
    pub(crate) reply: oneshot::Sender<Vec<Problem>>,
}

pub(crate) struct Monitor {
    pub(crate) routers: Routers,
    pub(crate) delivery_problem: watch::Receiver<Option<Problem>>,
    pub(crate) own_file: super::own_file::Reader,
    pub(crate) node: Option<primacy_raft::Observer>,
    pub(crate) server: Server,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) status: watch::Receiver<Arc<StatusSnapshot>>,
    pub(crate) configuration: watch::Receiver<Arc<Effective>>,
    pub(crate) shell: mpsc::Sender<Request>,
}

/// The state kept between rounds.
#[derive(Default)]
struct Memory {
    list: ProblemList,
    survey: Option<Survey>,
    certificates: Certificates,
    backups: super::backups::Backups,
    own_file: super::own_file::OwnFile,
    salvages: super::salvage::Salvages,
    /// The last cluster view. Acknowledgements must outlast an outage of the store.
    cluster: Arc<Cluster>,
    has_new_configuration: bool,
    /// The next round repeats the write trials, because a check or a new state of the server needs their results at once.
    needs_trials: bool,
    checkpoints: steps::Checkpoints,
    /// `None` if the tests are due.
    costly: Option<CostlyResults>,
}

/// The results that only one round uses.
struct Facts {
    of_store: Vec<Problem>,
    majority: Option<Majority>,
    disk: Option<DiskSpace>,
    forecast: Option<Forecast>,
    promise_end: Option<Instant>,
}

struct CostlyResults {
    at: Instant,
    postmaster: Option<PostmasterIdentity>,
    findings: Vec<Problem>,
    clock_offset: Option<i64>,
    /// The error with which the leader refuses the superuser.
    superuser_refusal: Option<String>,
}

impl Monitor {
    /// Runs for as long as the agent does.
    pub(crate) async fn run(mut self, mut checks: mpsc::Receiver<CheckRequest>) {
        let mut memory = Memory::default();
        let mut seen = Symptoms::of(&self.status());
        let mut due = Instant::now() + CHANGE_DELAY;
        let mut trials = self.server.write_trials();
        loop {
            let check = tokio::select! {
                () = sleep_until(due) => None,
                () = self.routers.outages_changed() => None,
                Ok(()) = self.delivery_problem.changed() => None,
                Some(check) = checks.recv() => Some(check),
                Ok(()) = self.configuration.changed() => {
                    memory.costly = None;
                    memory.has_new_configuration = true;
                    due = Instant::now() + CHANGE_DELAY;
                    continue;
                }
                Ok(()) = trials.changed() => {
                    due = due.min(Instant::now() + CHANGE_DELAY);
                    continue;
                }
                Ok(()) = self.status.changed() => {
                    let current = Symptoms::of(&self.status());
                    if seen != current {
                        seen = current;
                        memory.needs_trials = true;
                        due = due.min(Instant::now() + CHANGE_DELAY);
                    }
                    continue;
                }
            };
            memory.needs_trials |= check.is_some();
            match check {
                None => due = self.round(&mut memory, false).await,
                Some(CheckRequest {
                    parameters: Some(parameters),
                    reply,
                    ..
                }) => {
                    let survey = self.server.survey(deadline()).await.unwrap_or_default();
                    let _ = reply.send(server::overridden(
                        &self.status().name,
                        &parameters,
                        &self.server.settings(),
                        &survey,
                    ));
                }
                Some(CheckRequest {
                    reply,
                    is_routine: true,
                    ..
                }) => {
                    due = self.round(&mut memory, false).await;
                    let _ = reply.send(memory.list.problems());
                }
                Some(CheckRequest { reply, .. }) => {
                    memory.costly = None;
                    due = self.round(&mut memory, true).await;
                    let _ = reply.send(memory.list.findings());
                }
            }
        }
    }

    fn status(&self) -> Arc<StatusSnapshot> {
        Arc::clone(&self.status.borrow())
    }

    /// Finds and publishes the problems. Returns when the next round is due.
    async fn round(&self, memory: &mut Memory, is_check: bool) -> Instant {
        let (status, effective) = (self.status(), Arc::clone(&self.configuration.borrow()));
        let facts = self.collect(memory, &status, &effective, is_check).await;
        let findings = self.find(memory, &status, &effective, &facts).await;
        self.report(memory, &status, facts, findings).await
    }

    /// Runs the tests that are due.
    async fn collect(
        &self,
        memory: &mut Memory,
        status: &StatusSnapshot,
        effective: &Arc<Effective>,
        is_check: bool,
    ) -> Facts {
        let has_new_configuration = std::mem::take(&mut memory.has_new_configuration);
        let is_thorough = has_new_configuration || is_check;
        // The expiry of a certificate changes no file.
        if is_thorough || memory.list.found_at(ProblemKind::Expired).is_some() {
            self.server.forget_logins();
        }
        if is_thorough
            || memory.own_file.problem.is_some()
            || memory
                .costly
                .as_ref()
                .is_some_and(|it| it.at.elapsed() >= COSTLY_INTERVAL)
        {
            memory
                .own_file
                .test(&self.own_file, effective, deadline())
                .await;
        }
        let needs_trials = std::mem::take(&mut memory.needs_trials);
        let trials = async {
            if needs_trials
                && status.state == State::Running
                && status.observation.probes.is_answered()
            {
                self.server.try_writes(Instant::now() + TRIAL_TIMEOUT).await;
            }
        };
        let ((of_store, majority), disk, examined, _) = tokio::join!(
            store::problems(
                status,
                &effective.local.dcs,
                self.store.as_ref(),
                self.node.as_ref()
            ),
            self.server.disk_space(deadline()),
            unless_overloaded(Box::pin(
                self.examine_server(memory, status, effective, is_check)
            )),
            unless_overloaded(trials),
        );
        // The old facts would report problems that the new settings have ended.
        if has_new_configuration && examined.is_none() {
            memory.survey = None;
        }
        memory
            .backups
            .update(status, &effective.local, &self.server, is_thorough)
            .await;
        memory
            .salvages
            .update(&self.server, status, deadline())
            .await;
        let (settings, survey) = (self.server.settings(), memory.survey.as_ref());
        let certificates = &mut memory.certificates;
        let witnesses = expiry::witnesses(majority.as_ref(), &memory.cluster);
        (certificates.update(&effective.local, &settings, survey, &witnesses, is_thorough)).await;
        Facts {
            of_store,
            majority,
            disk,
            forecast: cluster::forecast(status),
            promise_end: status.promise_end(Instant::now()),
        }
    }

    /// Returns all that is wrong now, however briefly.
    async fn find(
        &self,
        memory: &mut Memory,
        status: &StatusSnapshot,
        effective: &Effective,
        facts: &Facts,
    ) -> Vec<Problem> {
        let Facts {
            of_store,
            majority,
            disk,
            forecast,
            promise_end,
        } = facts;
        let (name, scope, wall) = (&status.name, &status.scope, Timestamp::now());
        let (settings, survey) = (self.server.settings(), memory.survey.as_ref());
        let trials = self.server.write_trials().borrow().clone();
        let saturation = self.server.saturation(deadline()).await;
        let old_wal = self.server.old_wal(deadline()).await;
        let delivery_problem = self.delivery_problem.borrow().clone();
        let mut findings = [
            of_store.clone(),
            cluster::problems(status, &effective.local),
            server::problems(status, &self.server, survey, disk.as_ref()),
            Vec::from_iter(old_wal.map(|it| server::old_wal(name, &it))),
            writes::problems(status, &trials),
            steps::problems(status),
            Vec::from_iter(overload::problem(name, saturation)),
            memory.certificates.problems(name, scope, wall),
            expiry::of_routers(scope, &self.routers.statuses(), wall),
            survey.map_or_else(Vec::new, |it| expiry::of_passwords(scope, it, wall)),
            super::ignored::problems(status, &self.server),
            super::subscriptions::problems(status),
            configured::of_member(effective),
            cluster::expired_slots(status),
            self.routers.problems(status, survey),
            memory.backups.problems(status, survey),
            Vec::from_iter(memory.own_file.problem.clone()),
            memory.salvages.problems(status, &settings),
            Vec::from_iter(delivery_problem),
        ]
        .concat();
        findings.extend(memory.costly.iter().flat_map(|it| it.findings.clone()));
        let refusal = (memory.costly.as_ref()).and_then(|it| it.superuser_refusal.as_ref());
        findings.extend(refusal.map(|error| server::rewind_refused(name, &settings, error)));
        let last_backup = memory.backups.last_backup();
        findings.extend(server::archive_gap(status, &self.server, last_backup));
        let archiver = survey.and_then(|it| it.archiver.as_ref());
        if let Some(mut problem) = archiver.and_then(|it| server::archive_fails(name, it)) {
            if let Some(error) = server::archive_error(&self.collected_log().await) {
                problem.text += &format!(" ({error})");
            }
            findings.push(problem);
        }
        if let Some(symptom) = memory.checkpoints.symptom(status, survey) {
            findings.push(steps::checkpoint_fails(
                name,
                &symptom,
                &self.collected_log().await,
            ));
        }
        findings.extend(cluster::of_linked_sites(status).cloned());
        if findings.iter().any(|it| it.is(ProblemKind::SiteSuperseded)) {
            findings.retain(|it| !it.is(ProblemKind::NotPromoted));
        }
        let of_upgrade = status.upgrade_problem.clone();
        findings.extend(of_upgrade.map(|(kind, text)| Problem::new(kind, &status.name, text)));
        findings.extend(promise_end.map(|end| promised(status, end)));
        match forecast.as_ref().and_then(|it| it.problem(&status.scope)) {
            Some(problem) => findings.push(problem),
            None => findings.extend(cluster::site_problems(status, majority.as_ref())),
        }
        if status.failures.keeps_crashing() {
            findings.push(server::keeps_crashing(name, &self.collected_log().await));
        } else {
            let crashes = [status.failures.crashes, self.server.survived_crashes()].concat();
            findings.extend(forewarnings::of_crashes(name, &crashes, Instant::now()));
        }
        findings.extend(disk.as_ref().and_then(|it| forewarnings::of_disk(name, it)));
        findings.extend(survey.and_then(|it| forewarnings::of_transaction_ids(scope, it)));
        if cluster::lacks_wal(status) {
            // The test uses the standby's slot, which must not disturb a receiver that is about to connect.
            let has_lasted = memory
                .list
                .found_at(ProblemKind::NotStreaming)
                .is_some_and(|at| at.elapsed() >= confirmation_delay(status));
            findings.push(self.not_streaming(status, has_lasted).await);
        }
        findings
    }

    /// Logs and publishes the findings that have lasted. Returns when the next round is due.
    async fn report(
        &self,
        memory: &mut Memory,
        status: &StatusSnapshot,
        facts: Facts,
        findings: Vec<Problem>,
    ) -> Instant {
        let (delay, now, wall) = (confirmation_delay(status), Instant::now(), Timestamp::now());
        if let Some(view) = status.view.as_ref().filter(|it| it.config.is_some()) {
            memory.cluster = Arc::clone(view);
        }
        let findings = memory.cluster.triage(Problem::joined(findings));
        for change in memory.list.update(findings, delay, now, wall) {
            self.log(status, change);
        }

        let problems = memory.list.problems();
        let is_urgent = problems.iter().any(|it| match it.severity {
            Severity::Critical => true,
            Severity::Warning => {
                (it.since).is_some_and(|at| wall.duration_since(at) < NEW_PROBLEM_MAX_AGE)
            }
            Severity::Acknowledged => false,
        });
        let diagnosis = Diagnosis {
            last_backup: memory.backups.last_backup(),
            restorable: memory.backups.periods(status),
            lost_commits: self.server.lost_commits(),
            problems,
            survey: memory.survey.clone(),
            free_bytes: facts.disk.map(|it| it.free),
            candidates: facts.forecast.map(|it| it.candidates()),
            clock_offset: memory.costly.as_ref().and_then(|it| it.clock_offset),
            majority: facts.majority,
            rest_api_expiry: memory.certificates.end_of_rest_api(),
            expiries: memory.certificates.dates(memory.survey.as_ref()),
        };
        let _ = self
            .shell
            .send(Request::Diagnosed(Arc::new(diagnosis)))
            .await;
        let regular = Instant::now() + if is_urgent { URGENT_INTERVAL } else { INTERVAL };
        let regular = facts.promise_end.map_or(regular, |end| regular.min(end));
        memory
            .list
            .unconfirmed_since()
            .map_or(regular, |at| regular.min(at + delay))
    }

    async fn collected_log(&self) -> String {
        let log = self.server.collected_log(deadline()).await;
        log.unwrap_or_default()
    }

    /// Logs in to the leader's server as the superuser, if pg_rewind would. Local logins often need no password, and so hide a wrong one.
    async fn superuser_refusal(
        &self,
        status: &StatusSnapshot,
        effective: &Effective,
    ) -> Option<String> {
        let section = &effective.local.postgresql;
        if !section.use_pg_rewind || section.authentication.rewind.is_some() {
            return None;
        }
        let leader = status.view(Instant::now())?.leader_member();
        let leader = leader.filter(|it| it.name != status.name)?;
        let address = conninfo(&leader.data.connection()?.into());
        (self.server)
            .login_refusal_at(&address, LoginRole::Rewind, deadline())
            .await
    }

    /// Updates the facts about a running server. If a query fails, the old facts stay, because their problems have not ended.
    async fn examine_server(
        &self,
        memory: &mut Memory,
        status: &StatusSnapshot,
        effective: &Effective,
        is_check: bool,
    ) {
        let postmaster = status.observation.process.postmaster();
        let Some(wal) = status
            .observation
            .wal
            .as_ref()
            .filter(|_| status.state == State::Running)
        else {
            memory.survey.take_if(|_| postmaster.is_none());
            return;
        };
        match self.server.survey(deadline()).await {
            Ok(survey) => memory.survey = Some(survey),
            Err(error) => tracing::debug!("cannot look for problems of PostgreSQL: {error}"),
        }
        // The end of this problem must not wait for the next run of all tests.
        if let Some(costly) = (memory.costly.as_mut()).filter(|it| it.superuser_refusal.is_some()) {
            costly.superuser_refusal = self.superuser_refusal(status, effective).await;
        }
        // A new cluster has no roles yet while its job runs.
        let is_current =
            |it: &CostlyResults| it.postmaster == postmaster && it.at.elapsed() < COSTLY_INTERVAL;
        if status.job.is_some() || memory.costly.as_ref().is_some_and(is_current) {
            return;
        }
        // The probes repeat this test when it is due.
        if memory
            .costly
            .as_ref()
            .is_none_or(|it| it.postmaster != postmaster)
        {
            self.server.test_each_login(deadline()).await;
        }
        if let Err(error) = self
            .server
            .look_for_update(wal.server_version, deadline())
            .await
        {
            tracing::debug!("cannot find the installed release of PostgreSQL: {error}");
        }
        let name = &status.name;
        let services = self.server.competing_services(deadline()).await;
        let mut findings =
            Vec::from_iter(services.iter().map(|it| server::other_service(name, it)));
        if effective.local.postgresql.use_pg_rewind {
            let obstacles = self
                .server
                .rewind_problems(deadline())
                .await
                .unwrap_or_default();
            findings.extend(obstacles.iter().map(|it| no_rewind(name, it)));
        }
        // Only on request, because restore_command usually logs an error for a missing file.
        if let Some(timeline) = wal.timeline.filter(|_| is_check)
            && let Some(file) = self.server.later_history_file(timeline).await
        {
            let text = format!(
                "the archive has {file}, but {name} leads on timeline {timeline}. If a test wrote the later timelines, move their files away"
            );
            findings.push(Problem::new(ProblemKind::ForeignTimeline, name, text));
        }
        // A trial starts a postmaster, so it runs only on request, or to see whether known bad settings were corrected.
        let is_pending = status.pending_restart.is_some();
        let was_refused = is_pending && primacy_postgres::start_error().is_some()
            || memory.list.found_at(ProblemKind::SettingsRefused).is_some();
        // The survey names an invalid line more exactly.
        let is_explained = !is_pending
            && memory
                .survey
                .as_ref()
                .is_some_and(|it| !it.invalid_lines.is_empty());
        if (is_check || was_refused)
            && !is_explained
            && let Some(error) = self.server.trial_start(is_pending, deadline()).await
        {
            findings.push(match is_pending {
                true => server::settings_refused(name, &error),
                false => server::start_refused(name, &error),
            });
        }
        let leader = status
            .view(Instant::now())
            .and_then(|it| it.leader_member());
        let mut clock_offset = None;
        if let Some(leader) = leader.filter(|it| it.name != *name) {
            clock_offset = clock_offset_to(leader, effective).await;
            findings.extend(
                clock_offset.and_then(|ahead| Problem::of_clock(name, &leader.name, ahead)),
            );
        }
        memory.costly = Some(CostlyResults {
            at: Instant::now(),
            postmaster,
            findings,
            clock_offset,
            superuser_refusal: self.superuser_refusal(status, effective).await,
        });
    }

    async fn not_streaming(&self, status: &StatusSnapshot, asks_upstream: bool) -> Problem {
        let reason = match asks_upstream {
            true => self
                .server
                .streaming_problem(status.role == Role::StandbyLeader, deadline())
                .await
                .ok()
                .flatten(),
            false => None,
        };
        let reason = reason.or_else(|| cluster::unfinished_replay(status));
        let reason = reason
            .as_deref()
            .unwrap_or("it is not connected. PostgreSQL's log contains the reason");
        Problem::new(
            ProblemKind::NotStreaming,
            &status.name,
            format!(
                "{} receives no WAL from its upstream: {reason}",
                status.name
            ),
        )
    }

    fn log(&self, status: &StatusSnapshot, change: Change) {
        match &change {
            Change::Ended(problem) => tracing::info!("problem ended [{}]", problem.id),
            Change::Started(problem) | Change::Lasts(problem) => match problem.severity {
                Severity::Critical => tracing::error!("{problem}"),
                Severity::Warning => tracing::warn!("{problem}"),
                Severity::Acknowledged if matches!(change, Change::Lasts(_)) => {}
                Severity::Acknowledged => tracing::info!("acknowledged: {problem}"),
            },
        }
        let has_ended = matches!(change, Change::Ended(_));
        let (text, id) = match change {
            Change::Started(it) => (format!("{}: {it}", it.severity), Some(it.id)),
            Change::Ended(it) => (format!("problem ended [{}]", it.id), Some(it.id)),
            Change::Lasts(_) => return,
        };
        let event = primacy_model::JournalEvent::Problem { id, has_ended };
        self.journal.keep_event(&status.name, text, Some(event));
    }
}

/// Returns how long a finding must last to be a problem. The members see each other's changes within two passes.
fn confirmation_delay(status: &StatusSnapshot) -> Duration {
    2 * status.global.loop_wait
}

fn deadline() -> Instant {
    Instant::now() + TEST_TIMEOUT
}

fn promised(status: &StatusSnapshot, end: Instant) -> Problem {
    let end = Timestamp::now() + (end - Instant::now());
    let text = format!(
        "{} does not take over before {} UTC: it gave a failsafe promise to a leader that reported the loss of the store",
        status.name,
        end.strftime("%H:%M:%S")
    );
    Problem::new(ProblemKind::Promised, &status.name, text)
}

/// The parts of the status whose change may start or end a problem.
#[derive(PartialEq)]
struct Symptoms {
    state: State,
    role: Role,
    fence: Option<&'static str>,
    advice: Option<primacy_ha::Advice>,
    refused_logins: RefusedLogins,
    own_problems: [Option<ProblemKind>; 2],
    site_problems: Vec<String>,
    key_versions: [Option<Version>; 2],
    members: usize,
    retained_slots: usize,
    failing_steps: usize,
    changed_files: usize,
    observed_slots: usize,
    asynchronous_writers: usize,
    /// Only a change of these matters, so they have no names.
    conditions: Vec<bool>,
}

impl Symptoms {
    fn of(status: &StatusSnapshot) -> Self {
        let (server, failures) = (&status.observation, &status.failures);
        let view = status.view.as_deref();
        Symptoms {
            state: status.state,
            role: status.role,
            fence: status.fence,
            advice: status.advice.clone(),
            refused_logins: server.probes.refused_logins,
            own_problems: [&status.upgrade_problem, &status.data_problem]
                .map(|it| it.as_ref().map(|(kind, _)| *kind)),
            site_problems: cluster::of_linked_sites(status)
                .map(|it| it.id.clone())
                .collect(),
            key_versions: [
                view.and_then(|it| it.sync.version),
                view.and_then(|it| Some(it.config.as_ref()?.version)),
            ],
            members: view.map_or(0, |it| it.members.len()),
            retained_slots: view.map_or(0, |it| it.status.retain_slots.len()),
            failing_steps: (failures.steps.iter().filter(|it| it.keeps_failing())).count(),
            changed_files: server.changed_files.len(),
            observed_slots: cluster::observed_slots(status).len(),
            asynchronous_writers: super::subscriptions::asynchronous_writers(status).len(),
            conditions: vec![
                view.is_some(),
                view.is_some_and(|it| it.leader.is_some()),
                view.is_some_and(|it| it.members.iter().any(|it| it.data.notified.is_some())),
                server.archive_failure.is_some(),
                failures.refused_write.is_some(),
                failures.store.is_some(),
                failures.copy.is_some(),
                server.probes.stalled_transfer.is_some(),
                failures.start.is_some(),
                failures.keeps_crashing(),
                failures.was_stopped_externally(),
                status.job.is_some(),
                status.may_have_diverged,
                status.replay.is_lagging,
                status.watchdog_failed,
                overload::is_overloaded(),
                server.probes.is_answered(),
                server.readiness == Readiness::Rejecting,
                cluster::commits_wait(status),
                cluster::lacks_wal(status),
                status.promise_end(Instant::now()).is_some(),
            ],
        }
    }
}

/// Returns the seconds by which this host's clock is ahead of the leader's. Patroni also answers `GET /history` from memory.
async fn clock_offset_to(leader: &Member, effective: &Effective) -> Option<i64> {
    let url = route(leader.data.api_url.as_ref()?, "history")?;
    let client = settings::peer_client(&effective.local);
    let response = client.get(&url, deadline());
    let theirs = response.await.ok()?.date()?;
    Some(Timestamp::now().as_second() - theirs.as_second())
}
