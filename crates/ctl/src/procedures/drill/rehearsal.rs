//! The steps of a drill that change the cluster.
//!
//! After a failure or a signal, the drill requests no further change of the leader: the operator decides about that.

use std::time::Duration;

use primacy_client::check::Failover;
use primacy_client::http::REQUEST_TIMEOUT;
use primacy_client::observe::facts::examine;
use primacy_client::operations::overrides::{Overrides, Setting};
use primacy_client::operations::{Outcome, Status, switchover, synchronous};
use primacy_client::{Remote, Target, global_config};
use primacy_config::SynchronousMode;
use primacy_model::{Cluster, Member, MemberName};
use primacy_net::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::client::Client;
use super::interrupt::Interrupt;
use super::options::DrillOptions;
use super::plan::{Plan, needs_immediate_failover};
use super::report::{Report, Step, StepKind, Verdict};
use super::state;
use crate::console::ErrorStream;
use crate::schedule::timestamp;

/// Time between two tests of a condition. The measured outage does not depend on it.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time to wait for a new leader after a signal, so that the reported state is a stable one.
const INTERRUPTED_TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);

const INTERRUPTED: &str = "a signal interrupted the drill";

pub(super) struct Rehearsal<'a> {
    pub(super) remote: &'a Remote,
    pub(super) target: &'a Target,
    pub(super) options: &'a DrillOptions,
    pub(super) plan: &'a Plan,
    pub(super) interrupt: Interrupt,
    pub(super) client: Client,
    pub(super) overrides: Overrides<'a>,
    pub(super) progress: ErrorStream,
    pub(super) report: &'a mut Report,
}

impl Rehearsal<'_> {
    pub(super) async fn run(mut self) {
        if let Err(reason) = self.leave_and_return().await {
            let verdict = match self.interrupt.elapsed() {
                Some(_) => Verdict::Interrupted,
                None => Verdict::Failed,
            };
            self.report.fail(verdict, reason);
            self.explain_return().await;
        }
        if let Err(reason) = self.overrides.restore().await {
            self.report.fail(Verdict::Failed, reason);
        }
        if let Some(limit) = self.options.max_outage {
            self.report.limit_outage(limit);
        }
        self.record("verifying the acknowledged commits".into());
        self.client.finish(self.report).await;
    }

    async fn leave_and_return(&mut self) -> Result<(), String> {
        let Plan {
            leader, candidate, ..
        } = self.plan;
        self.wait_for_commit().await?;
        let kind = match self.options.kill {
            true => StepKind::Kill,
            false => StepKind::Switchover,
        };
        let successor = self.step(kind, leader, candidate).await?;
        if self.options.returns {
            self.prepare_return().await?;
            self.step(StepKind::Return, &successor, &leader.name)
                .await?;
        }
        Ok(())
    }

    /// Changes the leader, and waits until the cluster is complete. Returns the new leader.
    async fn step(
        &mut self,
        kind: StepKind,
        from: &Member,
        to: &MemberName,
    ) -> Result<Member, String> {
        self.may_continue()?;
        let start = Instant::now();
        match kind {
            StepKind::Kill => self.kill(from).await?,
            StepKind::Switchover | StepKind::Return => self.switch_over(from, to).await?,
        }
        let successor = self.wait_for_successor(from).await;
        let recovery = match &successor {
            Ok(_) => self.wait_for_recovery().await,
            Err(reason) => Err(reason.clone()),
        };
        self.report.steps.push(Step {
            kind,
            from: from.name.clone(),
            to: successor.as_ref().ok().map(|member| member.name.clone()),
            outage_ms: self.client.outage_since(start).as_millis(),
            recovery_ms: recovery.is_ok().then(|| start.elapsed().as_millis()),
        });
        let successor = recovery.and(successor)?;
        if kind != StepKind::Kill && successor.name != *to {
            return Err(format!("{} took over instead of {to}", successor.name));
        }
        Ok(successor)
    }

    async fn switch_over(&mut self, from: &Member, to: &MemberName) -> Result<(), String> {
        self.record(format!("switching over from {} to {to}", from.name));
        let cluster = &self.plan.cluster;
        let candidate = cluster
            .member(to)
            .ok_or_else(|| format!("{to} is not a member"))?;
        let request = switchover::Plan {
            kind: switchover::Kind::Switchover,
            leader: Some(from.clone()),
            candidate: Some(candidate.clone()),
            site: None,
            scheduled_at: None,
            max_downtime: self.options.max_downtime,
        };
        let mut errors = self.progress.clone();
        let progress = |text: &str| errors.write(&format!("{} {text}\n", timestamp()));
        let start = Instant::now();
        let cancel = async {
            while self.may_continue().is_ok() && start.elapsed() < self.options.timeout {
                sleep(POLL_INTERVAL).await;
            }
        };
        let Outcome { status, code, text } = switchover::request(
            self.remote,
            self.target,
            cluster,
            &request,
            progress,
            cancel,
        )
        .await;
        match status {
            Status::Done | Status::Requested => {}
            Status::Unknown => {
                self.record(format!("the outcome of the request is unknown: {text}"))
            }
            Status::Refused => {
                let code = code.map(|it| format!(" (status {it})")).unwrap_or_default();
                return Err(format!("{} did not switch over: {text}{code}", from.name));
            }
        }
        Ok(())
    }

    async fn kill(&mut self, leader: &Member) -> Result<(), String> {
        if needs_immediate_failover(&self.read().await?) {
            let limit = self.override_limit() + REQUEST_TIMEOUT;
            let change = self
                .overrides
                .set(Setting::PrimaryStartTimeout, json!(0), limit);
            let change = change.await?;
            self.record(change);
        }
        self.record(format!("killing PostgreSQL on {}", leader.name));
        let body = json!({"leader": leader.name, "allow_data_loss": self.options.allow_data_loss});
        let (members, start) = (&self.remote.members, Instant::now());
        loop {
            self.may_continue()?;
            match members
                .call(leader, Method::POST, "kill", Some(&body), REQUEST_TIMEOUT)
                .await
            {
                Ok(response) if response.status == 202 => return Ok(()),
                // The agent has not read the new setting yet.
                Ok(response)
                    if response.status == 409 && start.elapsed() < self.options.timeout =>
                {
                    sleep(POLL_INTERVAL).await;
                }
                Ok(response) => {
                    return Err(format!(
                        "{} refused to kill PostgreSQL: {} (status {})",
                        leader.name, response.body, response.status
                    ));
                }
                Err(error) => {
                    self.record(format!("the outcome of the request is unknown: {error}"));
                    return Ok(());
                }
            }
        }
    }

    async fn wait_for_successor(&mut self, former: &Member) -> Result<Member, String> {
        let successor = self.wait(INTERRUPTED_TAKEOVER_TIMEOUT, async || match state::primary(
            &self.read().await?,
        )? {
            leader if leader.name == former.name => Err(format!("{} still leads", former.name)),
            leader => Ok(leader.clone()),
        });
        let successor = successor.await?;
        self.record(format!("{} is the primary", successor.name));
        Ok(successor)
    }

    async fn wait_for_recovery(&mut self) -> Result<(), String> {
        self.overrides.restore().await?;
        let members = &self.plan.cluster.members;
        self.wait(Duration::ZERO, async || {
            state::complete(&self.read().await?, members)
        })
        .await?;
        self.wait_for_commit().await?;
        self.record("all standbys stream, and the client writes".into());
        Ok(())
    }

    async fn wait_for_commit(&self) -> Result<(), String> {
        let since = Instant::now();
        self.wait(Duration::ZERO, async || self.client.has_committed(since))
            .await
    }

    /// Waits until `check` accepts the original leader as a candidate.
    ///
    /// In synchronous mode, only a synchronous standby can take over without a risk to acknowledged commits. No request makes
    /// one particular standby synchronous, so all of them become synchronous until the return.
    async fn prepare_return(&mut self) -> Result<(), String> {
        self.may_continue()?;
        let original = &self.plan.leader.name;
        let cluster = self.read().await?;
        let mode = global_config(&cluster).synchronous_mode;
        let waits = self.override_limit();
        if synchronous::needs_raise(&cluster, original)
            && let Some(change) = synchronous::raise(&mut self.overrides, &cluster, waits).await?
        {
            self.record(change);
        }
        self.wait(Duration::ZERO, async || {
            let cluster = self.read().await?;
            if mode != SynchronousMode::Off && !cluster.sync.has_standby(original) {
                return Err(format!("{original} is not a synchronous standby"));
            }
            let check = examine(self.remote, self.target, &cluster, Some(original)).await;
            match &check.failover {
                Failover::Works { .. } => (check.drawback.clone())
                    .map_or_else(|| check.require_downtime(self.options.max_downtime), Err),
                Failover::Fails(reason) => {
                    Err(format!("a return to {original} would fail: {reason}"))
                }
            }
        })
        .await
    }

    async fn explain_return(&mut self) {
        let original = &self.plan.leader.name;
        let has_moved = self
            .read()
            .await
            .is_ok_and(|cluster| !cluster.is_led_by(original));
        if self.options.returns && has_moved {
            let group = self.target.group.map(|group| format!(" --group {group}"));
            self.report.errors.push(format!(
                "{original} does not lead again. To return, run `primacy switchover {}{} --candidate {original}` when it \
                 streams (in synchronous mode: when it is a synchronous standby)",
                self.target.scope,
                group.unwrap_or_default()
            ));
        }
    }

    /// A temporary setting lasts for two waits: until the change of leader can begin, and for the successor.
    fn override_limit(&self) -> Duration {
        2 * self.options.timeout
    }

    fn may_continue(&self) -> Result<(), String> {
        match self.interrupt.elapsed() {
            Some(_) => Err(INTERRUPTED.into()),
            None => self.options.require_window(),
        }
    }

    /// Waits for a condition until `--timeout` expires, or until a signal is older than `after_signal`.
    async fn wait<T>(
        &self,
        after_signal: Duration,
        condition: impl AsyncFn() -> Result<T, String>,
    ) -> Result<T, String> {
        let start = Instant::now();
        loop {
            let missing = match condition().await {
                Ok(value) => return Ok(value),
                Err(missing) => missing,
            };
            if self
                .interrupt
                .elapsed()
                .is_some_and(|age| age >= after_signal)
            {
                return Err(INTERRUPTED.into());
            }
            if start.elapsed() >= self.options.timeout {
                let seconds = self.options.timeout.as_secs_f64();
                return Err(format!("after {seconds} s (--timeout), {missing}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn read(&self) -> Result<Cluster, String> {
        self.remote
            .read(self.target)
            .await
            .map_err(|error| error.to_string())
    }

    fn record(&mut self, text: String) {
        self.progress.write(&format!("{} {text}\n", timestamp()));
        self.report.add_event(text);
    }
}
