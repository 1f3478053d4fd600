//! Injects faults into the demo cluster and waits for it to recover.

use std::future::{Future, pending};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use itertools::Itertools;
use jiff::Timestamp;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::Fault;
use crate::cluster::Cluster;
use crate::events::DEMO;
use crate::process::ProcessState;
use crate::report::Report;
use crate::setup::Setup;
use crate::status::{self, MemberStatus};
use crate::timeline::timeline;
use crate::writer::{Writer, count_missing, streaming_standbys};

/// Maximum time for initdb, two base backups, and the choice of a synchronous standby, also on a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time for the lease to expire (`ttl` is 5 s), an election in the store, and a promotion.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for crash recovery, pg_rewind, and possibly a new base backup.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of transactions that the complete cluster must acknowledge before the first fault.
const WARM_UP: u64 = 100;

pub(crate) struct Demo {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) statuses: watch::Receiver<Vec<MemberStatus>>,
    pub(crate) writer: Writer,
    _followers: JoinSet<()>,
}

pub(crate) struct InjectedFault {
    fault: Fault,
    old_leader: usize,
    at: Timestamp,
    instant: Instant,
    /// The number of errors that the writer had seen before.
    errors: u64,
    /// The pending request, if the fault is a switchover.
    request: Option<JoinHandle<anyhow::Result<()>>>,
}

impl Demo {
    pub(crate) fn start(setup: Setup) -> anyhow::Result<Self> {
        let cluster = Arc::new(Cluster::start(setup)?);
        let (statuses, followers) = status::follow(&cluster);
        let writer = Writer::start(cluster.clone());
        Ok(Demo {
            cluster,
            statuses,
            writer,
            _followers: followers,
        })
    }

    pub(crate) fn primary(&self) -> Option<usize> {
        status::primary(&self.statuses.borrow())
    }

    /// Waits until the cluster is complete and accepts writes.
    pub(crate) async fn ready(&self) -> anyhow::Result<()> {
        let complete = async {
            loop {
                self.cluster.check_agents()?;
                let synchronous = self.statuses.borrow().iter().any(|status| {
                    status
                        .reported
                        .as_ref()
                        .is_some_and(|reported| reported.sync_standby)
                });
                if synchronous && self.all_stream().await {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
            let before = self.writer.tally().acknowledged.len();
            while self.writer.tally().acknowledged.len() < before + WARM_UP {
                sleep(POLL_INTERVAL).await;
            }
            anyhow::Ok(())
        };
        self.within(STARTUP_TIMEOUT, "the cluster was not complete", complete)
            .await
    }

    /// Returns true if one member is the primary and both others stream from it.
    async fn all_stream(&self) -> bool {
        let statuses = self.statuses.borrow().clone();
        let Some(primary) = status::primary(&statuses) else {
            return false;
        };
        let timeline = |status: &MemberStatus| status.reported.as_ref()?.timeline;
        let healthy = statuses.iter().all(|status| {
            status.agent == ProcessState::Alive
                && status.postmaster == ProcessState::Alive
                && status
                    .reported
                    .as_ref()
                    .is_some_and(|reported| reported.is_running())
                && timeline(status) == timeline(&statuses[primary])
        });
        if !healthy {
            return false;
        }
        let standbys = streaming_standbys(&self.cluster, primary)
            .await
            .unwrap_or_default();
        statuses
            .iter()
            .enumerate()
            .all(|(member, status)| member == primary || standbys.contains(&status.name))
    }

    /// Injects a fault into the primary.
    pub(crate) fn inject(&self, fault: Fault) -> anyhow::Result<InjectedFault> {
        let old_leader = self.primary().context("there is no primary now")?;
        let (at, instant) = (Timestamp::now(), Instant::now());
        let errors = self.writer.tally().errors;
        let mut request = None;
        match fault {
            Fault::KillNode => self.cluster.kill_node(old_leader),
            Fault::KillPostgres => self.cluster.kill_postgres(old_leader),
            Fault::FreezeAgent => self.cluster.freeze(old_leader),
            Fault::Switchover => {
                let cluster = self.cluster.clone();
                request = Some(tokio::spawn(async move {
                    cluster.switch_over(old_leader).await
                }));
            }
        }
        Ok(InjectedFault {
            fault,
            old_leader,
            at,
            instant,
            errors,
            request,
        })
    }

    /// Waits until another member leads and the writer has an acknowledgement from it.
    pub(crate) async fn takeover(&self, injected: &mut InjectedFault) -> anyhow::Result<usize> {
        let taken_over = async {
            loop {
                let leader = self
                    .primary()
                    .filter(|leader| *leader != injected.old_leader);
                let written = self.writer.tally().last.map(|last| last.member);
                if let Some(leader) = leader
                    && written == Some(leader)
                {
                    return leader;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let refused = async {
            if let Some(request) = &mut injected.request
                && let Ok(Err(error)) = request.await
            {
                return error;
            }
            pending().await
        };
        let outcome = async {
            tokio::select! {
                leader = taken_over => Ok(leader),
                error = refused => Err(error),
            }
        };
        self.within(TAKEOVER_TIMEOUT, "no member took over", outcome)
            .await
    }

    /// Waits until all standbys stream, including the former leader.
    async fn rejoin(&self) -> anyhow::Result<()> {
        let rejoined = async {
            while !self.all_stream().await {
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        self.within(REJOIN_TIMEOUT, "not all members stream", rejoined)
            .await
    }

    async fn within<T>(
        &self,
        limit: Duration,
        failure: &str,
        wait: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        match timeout(limit, wait).await {
            Ok(result) => result,
            Err(_) => {
                let statuses = self.statuses.borrow();
                let members = statuses.iter().map(describe).join("; ");
                bail!("{failure} after {} s: {}", limit.as_secs(), members)
            }
        }
    }

    /// Builds the report, counting the acknowledged transactions that are missing on `new_leader`.
    pub(crate) async fn report(
        &self,
        injected: &InjectedFault,
        new_leader: Option<usize>,
    ) -> Report {
        let tally = self.writer.tally();
        let name = |member: usize| self.cluster.name(member).to_owned();
        let mut report = Report {
            scenario: injected.fault,
            outage_ms: new_leader.map(|_| tally.outage_since(injected.instant).as_millis() as u64),
            acknowledged: tally.acknowledged.len(),
            lost: None,
            errors: tally.errors - injected.errors,
            old_leader: name(injected.old_leader),
            new_leader: new_leader.map(name),
            rejoined: false,
            timeline: Vec::new(),
            unknown: tally.unknown,
            problem: None,
        };
        if let Some(leader) = new_leader {
            match count_missing(&self.cluster, leader, &tally.acknowledged).await {
                Ok(missing) => report.lost = Some(missing),
                Err(error) => report.problem = Some(format!("{error:#}")),
            }
        }
        report.timeline = timeline(&self.cluster, injected.at).await;
        report
    }
}

fn describe(status: &MemberStatus) -> String {
    let MemberStatus {
        name,
        agent,
        postmaster,
        reported,
        ..
    } = status;
    match reported.as_ref().and_then(crate::status::summary) {
        Some(summary) => format!("{name} is {summary}"),
        None => format!("{name} does not answer, agent {agent:?}, postmaster {postmaster:?}"),
    }
}

/// Injects one fault into a complete cluster and waits until all standbys stream again.
pub(crate) async fn run(demo: &Demo, fault: Fault) -> anyhow::Result<Report> {
    let mut injected = demo.inject(fault)?;
    let taken_over = demo.takeover(&mut injected).await;
    let outage = demo.writer.tally().outage_since(injected.instant);
    let rejoined = match &taken_over {
        Ok(_) => {
            demo.cluster.bring_back(injected.old_leader)?;
            demo.rejoin().await
        }
        Err(_) => Ok(()),
    };
    if taken_over.is_ok() && rejoined.is_ok() {
        demo.cluster.events.add(DEMO, "all members stream");
    }
    // If the leader has changed again, check the current one for lost transactions.
    let leader = taken_over
        .as_ref()
        .ok()
        .map(|leader| demo.primary().unwrap_or(*leader));
    let mut report = demo.report(&injected, leader).await;
    report.rejoined = taken_over.is_ok() && rejoined.is_ok();
    match (taken_over, rejoined) {
        (Err(error), _) => report.problem = Some(format!("{error:#}")),
        (Ok(leader), outcome) => {
            report.new_leader = Some(demo.cluster.name(leader).to_owned());
            // Exclude pauses that occurred while the old leader rejoined.
            report.outage_ms = Some(outage.as_millis() as u64);
            if let Err(error) = outcome {
                report.problem = Some(format!("{error:#}"));
            }
        }
    }
    Ok(report)
}
