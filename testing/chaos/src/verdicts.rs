//! Runs `check` all the time, and compares what it says with what the clients get.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use primacy_testkit::{Ledger, Target, TestCluster, Writer};
use serde_json::Value;
use tokio::process::Child;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;

use crate::check::COMMIT_TIMEOUT;
use crate::inject::Injected;
use crate::schedule::{Kind, Part};
use crate::{clock, log};

/// Time for which the first line may lag behind the clients, and by which a failover may be later than promised.
pub(crate) const GRACE: Duration = Duration::from_secs(10);
/// Time between the starts of two runs of `check`.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of runs at the same time. A run repeats its trials while the cluster changes, and many of them overload the machine.
const MAX_RUNS: usize = 3;
/// Maximum age of the members' states at the end of a run: `check` asks again after 5 s, and waits 3 s for that.
const STATUS_MAX_AGE: Duration = Duration::from_secs(8);
/// Time between the commits of each client of the router.
const WRITE_INTERVAL: Duration = Duration::from_millis(400);
/// Maximum time between two commits of a client whose writes work.
const MAX_GAP: Duration = Duration::from_secs(2);

/// One run of `check --json`.
struct Sample {
    /// The earliest time that the report may describe.
    began: Instant,
    ended: Instant,
    status: Option<i32>,
    report: Value,
}

pub(crate) struct Observer {
    session: Writer,
    newcomers: Writer,
    /// Dropping it ends the sampling.
    running: oneshot::Sender<()>,
    samples: JoinHandle<Result<Vec<Sample>>>,
}

pub(crate) struct Observations {
    session: Ledger,
    newcomers: Ledger,
    samples: Vec<Sample>,
    faults: Vec<Injected>,
}

/// The statements that were true.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Verdicts {
    working: usize,
    stopped: usize,
    undecided: usize,
    kept_promises: usize,
}

impl Observer {
    /// Starts two clients of the router: one keeps its session, and one connects for each commit.
    pub(crate) async fn start(cluster: &TestCluster, router: u16) -> Result<Self> {
        let writer = |number, target| Writer::paced(number, target, WRITE_INTERVAL, WRITE_INTERVAL);
        let session = writer(-1, Target::Port(router));
        let newcomers = writer(-2, Target::NewSessions(router));
        session.wait_progress(COMMIT_TIMEOUT).await?;
        newcomers.wait_progress(COMMIT_TIMEOUT).await?;
        let mut check = cluster.control_command(&["check", "--json"]);
        let (running, mut stopped) = oneshot::channel();
        let samples = tokio::spawn(async move {
            let (mut runs, mut samples) = (JoinSet::new(), Vec::new());
            while timeout(SAMPLE_INTERVAL, &mut stopped).await.is_err() {
                while let Some(sample) = runs.try_join_next() {
                    samples.push(sample?);
                }
                if runs.len() < MAX_RUNS {
                    runs.spawn(Sample::of(check.spawn()?));
                }
            }
            samples.extend(runs.join_all().await);
            samples.into_iter().collect()
        });
        Ok(Observer {
            session,
            newcomers,
            running,
            samples,
        })
    }

    pub(crate) async fn stop(self, faults: Vec<Injected>) -> Result<Observations> {
        drop(self.running);
        Ok(Observations {
            samples: self.samples.await??,
            session: self.session.stop().await?,
            newcomers: self.newcomers.stop().await?,
            faults,
        })
    }
}

impl Sample {
    async fn of(check: Child) -> Result<Self> {
        let (began, output) = (Instant::now(), check.wait_with_output().await?);
        let ended = Instant::now();
        Ok(Sample {
            began: began.max(ended - STATUS_MAX_AGE),
            ended,
            status: output.status.code(),
            report: serde_json::from_slice(&output.stdout).unwrap_or_default(),
        })
    }

    /// A promise without an incident and without a critical problem counts as a statement that writes work.
    fn says_writes_work(&self) -> Option<bool> {
        match &self.report["incident"] {
            Value::Null => {
                (self.report["failover"]["works"] == true && self.status != Some(2)).then_some(true)
            }
            incident => incident["writes"].as_bool(),
        }
    }

    /// Returns the time within which clients would commit again after the loss of the leader's host.
    fn promise(&self) -> Option<Duration> {
        let failover = &self.report["failover"];
        let is_promised = failover["works"] == true && failover["commits_wait"] != true;
        failover["seconds"]
            .as_u64()
            .filter(|_| is_promised)
            .map(Duration::from_secs)
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (began, ended) = (clock(self.began), clock(self.ended));
        write!(f, "`check` from {began} to {ended}: {}", self.report)
    }
}

impl Observations {
    /// Fails if `check` has said something untrue. `direct` has the commits of the clients that use no router.
    pub(crate) fn judge(&self, direct: &Ledger) -> Result<Verdicts> {
        let clients = [
            ("the direct clients", direct),
            ("the router's open session", &self.session),
            ("the router's new sessions", &self.newcomers),
        ];
        let (mut verdicts, mut untruths) = (Verdicts::default(), 0);
        let mut refute = |sample: &Sample, reason: &str| {
            log(&format!("{reason}, but {sample}"));
            untruths += 1;
        };
        for sample in &self.samples {
            let period = sample.began - GRACE..=sample.ended;
            // If a fault ends during the run, the first commit may come after it.
            let extended = *period.start()..=sample.ended + MAX_GAP;
            let mut commits = clients
                .iter()
                .map(|(name, it)| (name, times(it, &extended)));
            match sample.says_writes_work() {
                Some(true) => match commits.find(|(_, times)| times.is_empty()) {
                    Some((name, _)) if *period.start() > self.start() => {
                        refute(sample, &format!("{name} had no commit"))
                    }
                    _ => verdicts.working += 1,
                },
                Some(false)
                    if clients.iter().all(|(_, ledger)| is_steady(ledger, &period))
                        && !has_promotion(direct, &period)
                        && !self.has_crash(direct, &period)
                        && !self.has_short_stall(&period) =>
                {
                    refute(sample, "all clients committed")
                }
                Some(false) => verdicts.stopped += 1,
                None => verdicts.undecided += 1,
            }
        }
        for loss in &self.faults {
            let Some((sample, deadline)) = self.promise_before(loss, direct) else {
                continue;
            };
            let mut others = direct
                .acknowledged
                .iter()
                .filter(|it| it.port != i32::from(loss.port));
            match others.any(|it| (loss.at..=deadline).contains(&it.at)) {
                true => verdicts.kept_promises += 1,
                false => refute(
                    sample,
                    &format!(
                        "no member took over from {} to {}",
                        clock(loss.at),
                        clock(deadline)
                    ),
                ),
            }
        }
        ensure!(untruths == 0, "`check` was wrong {untruths} times");
        ensure!(verdicts.working > 0, "`check` never said that all is well");
        Ok(verdicts)
    }

    /// A crash of the primary stops all writes, but its recovery may take less than [`MAX_GAP`].
    fn has_crash(&self, direct: &Ledger, period: &RangeInclusive<Instant>) -> bool {
        self.faults.iter().any(|fault| {
            let last = direct.acknowledged.iter().rfind(|it| it.at < fault.at);
            matches!(fault.kind, Kind::Kill(part) if !matches!(part, Part::Agent))
                && period.contains(&fault.at)
                && last.is_some_and(|commit| commit.port == i32::from(fault.port))
        })
    }

    /// Commits wait when the disk of a synchronous standby fails, after some tamperings, and during the stops that make a twin, but that
    /// may take less than [`MAX_GAP`].
    fn has_short_stall(&self, period: &RangeInclusive<Instant>) -> bool {
        self.faults.iter().any(|it| match it.kind {
            Kind::Twin(_) => it.at <= *period.end() && it.until >= *period.start(),
            _ if !period.contains(&it.at) => false,
            Kind::Tamper(tampering) => tampering.may_stop_writes(),
            kind => matches!(kind, Kind::Disk(_)),
        })
    }

    /// Returns when the router's clients began to commit.
    fn start(&self) -> Instant {
        self.samples
            .first()
            .map_or_else(Instant::now, |it| it.began)
    }

    /// Returns the promise that covers this fault, and its deadline. It covers the loss of the leader's host, if nothing else changes.
    fn promise_before(&self, loss: &Injected, direct: &Ledger) -> Option<(&Sample, Instant)> {
        let last = direct.acknowledged.iter().rfind(|it| it.at < loss.at)?;
        let sample = self.samples.iter().rfind(|it| it.ended < loss.at)?;
        let deadline = loss.at + sample.promise()? + GRACE;
        let changes = |other: &Injected| match other.kind {
            Kind::Disk(_) if other.at < sample.began && other.until > deadline => false,
            _ => other.at != loss.at && other.at < deadline && other.until + GRACE > sample.began,
        };
        let is_covered = matches!(
            loss.kind,
            Kind::PowerOff | Kind::Kill(Part::Host) | Kind::Freeze(Part::Host)
        ) && last.port == i32::from(loss.port)
            && loss.at - sample.began < GRACE
            && loss.until >= deadline
            && !self.faults.iter().any(changes);
        is_covered.then_some((sample, deadline))
    }
}

fn times(ledger: &Ledger, period: &RangeInclusive<Instant>) -> Vec<Instant> {
    let all = ledger.acknowledged.iter().map(|it| it.at);
    all.filter(|at| period.contains(at)).collect()
}

/// Extends the period, so that an outage that lasts at its end counts in full.
fn until_next_commit(ledger: &Ledger, period: &RangeInclusive<Instant>) -> RangeInclusive<Instant> {
    let all = ledger.acknowledged.iter().map(|it| it.at);
    let next = all.filter(|at| at > period.end()).min();
    *period.start()..=next.unwrap_or(*period.end())
}

fn is_steady(ledger: &Ledger, period: &RangeInclusive<Instant>) -> bool {
    let period = until_next_commit(ledger, period);
    let commits = times(ledger, &period);
    let all = [&[*period.start()], &commits[..], &[*period.end()]].concat();
    all.windows(2).all(|pair| pair[1] - pair[0] <= MAX_GAP)
}

/// A failover stops all writes, but may take less than [`MAX_GAP`].
fn has_promotion(ledger: &Ledger, period: &RangeInclusive<Instant>) -> bool {
    let period = until_next_commit(ledger, period);
    let commits = (ledger.acknowledged.iter()).filter(|it| period.contains(&it.at));
    let timelines = commits.map(|it| it.timeline);
    timelines.clone().min() != timelines.max()
}

impl Verdicts {
    pub(crate) fn add(&mut self, other: Self) {
        self.working += other.working;
        self.stopped += other.stopped;
        self.undecided += other.undecided;
        self.kept_promises += other.kept_promises;
    }
}

impl fmt::Display for Verdicts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} times that writes work, {} that they do not, {} neither, {} promises of a failover kept",
            self.working, self.stopped, self.undecided, self.kept_promises
        )
    }
}
