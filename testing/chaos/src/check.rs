//! Checks that a cluster heals, and that it keeps its commits.
//!
//! In synchronous mode, no lost commit is excused: the manual allows a loss only after actions that no schedule contains.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use primacy_testkit::ledger::Entry;
use primacy_testkit::transactions::Audit;
use primacy_testkit::{Ledger, TestCluster, Writer, wait_until};

use crate::explanations::Explanations;
use crate::inject::Record;
use crate::schedule::Kind;
use crate::verdicts::{Observations, Verdicts};
use crate::{clock, log, losses};

/// Maximum time from the end of the last fault until the cluster is healthy. It allows for a lease, the 90 s that a member may wait for
/// absent ones, and a new copy on a busy machine.
pub(crate) const HEALING_TIMEOUT: Duration = Duration::from_secs(180);
/// Maximum time for a healthy cluster to acknowledge a commit, or to replay it.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// What a round has shown until the cluster has healed for the last time.
pub(crate) struct Outcome {
    pub(crate) longest_healing: Duration,
    pub(crate) longest_overlap: Duration,
    pub(crate) routed: Audit,
    pub(crate) routed_commits: Vec<Instant>,
    pub(crate) observations: Observations,
}

/// The figures of one round, or of several.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    faults: usize,
    tamperings: usize,
    leader_changes: usize,
    takeovers: usize,
    switchovers: usize,
    successful_switchovers: usize,
    rows: usize,
    lost_rows: usize,
    longest_outage: Duration,
    longest_healing: Duration,
    /// The longest time for which two hosts had the address.
    longest_overlap: Duration,
    late_acknowledgements: usize,
    new_copies: usize,
    routed: Audit,
    pub(crate) explanations: Explanations,
    verdicts: Verdicts,
}

/// Waits until one member leads, all others stream, and the leader acknowledges commits. Returns the leader, and how long that took.
pub(crate) async fn healed(cluster: &TestCluster, writers: &[Writer]) -> Result<(usize, Duration)> {
    let start = Instant::now();
    let leader = wait_until("the cluster to heal", HEALING_TIMEOUT, async || {
        let leader = cluster.wait_healthy().await?;
        if writers.iter().all(|it| it.acknowledged() == 0) {
            cluster.create_ledger(leader).await?;
        }
        writers[leader].wait_progress(COMMIT_TIMEOUT).await?;
        Ok(leader)
    })
    .await?;
    Ok((leader, start.elapsed()))
}

/// Checks the commits of a round. `outcome` is an error if the round has failed already.
pub(crate) async fn commits(
    cluster: &TestCluster,
    writers: Vec<Writer>,
    record: &Record,
    outcome: Result<Outcome>,
) -> Result<Summary> {
    let mut ledger = TestCluster::collect(writers).await?;
    // A cluster that has not healed may have lost commits as well.
    let durable = verify_rows(cluster, &ledger).await;
    let Outcome {
        longest_healing,
        longest_overlap,
        routed,
        routed_commits,
        observations,
    } = outcome?;
    let lost = durable?;
    let verdicts = observations.judge(&ledger);

    let (rows, longest_outage) = (ledger.acknowledged.len(), ledger.longest_outage());
    ledger.remove_late_acknowledgements();
    ledger.verify_single_writer_with_losses(&lost)?;
    let explanations = Explanations::audit(cluster, &ledger, &routed_commits, record).await;
    losses::audit(cluster, record, &ledger, &lost).await?;
    let logs: String = cluster.agents.iter().map(|agent| agent.log()).collect();
    let copies = logs.matches("replica has been created using").count();
    let pairs = ledger.acknowledged.windows(2);
    Ok(Summary {
        explanations: explanations?,
        verdicts: verdicts?,
        routed,
        faults: record.faults.len(),
        tamperings: (record.faults.iter())
            .filter(|it| matches!(it.kind, Kind::Tamper(_)))
            .count(),
        switchovers: record.switchovers.len(),
        successful_switchovers: record
            .switchovers
            .iter()
            .filter(|it| it.successor.is_some())
            .count(),
        lost_rows: lost.len(),
        leader_changes: pairs.filter(|pair| pair[0].port != pair[1].port).count(),
        takeovers: logs.matches("taking over from").count(),
        rows,
        longest_outage,
        longest_healing,
        longest_overlap,
        late_acknowledgements: rows - ledger.acknowledged.len(),
        new_copies: copies.saturating_sub(cluster.agents.len() - 1),
    })
}

/// Checks that every member has every acknowledged row, and prints the missing ones. In asynchronous mode, it omits and returns the rows
/// that the leader lacks.
async fn verify_rows(cluster: &TestCluster, ledger: &Ledger) -> Result<BTreeSet<Entry>> {
    let mut lost = BTreeSet::new();
    if !cluster.synchronous {
        let port = cluster.agents[cluster.wait_healthy().await?].postgres_port;
        lost.extend(ledger.missing(port).await?.iter().map(|it| it.entry));
    }
    let kept = ledger
        .acknowledged
        .iter()
        .filter(|it| !lost.contains(&it.entry));
    let ledger = Ledger {
        acknowledged: kept.copied().collect(),
        ..Ledger::default()
    };
    let mut failures = Vec::new();
    for agent in &cluster.agents {
        let (name, port) = (&agent.name, agent.postgres_port);
        let what = format!("{name} to have all rows");
        let Err(error) = wait_until(&what, COMMIT_TIMEOUT, || ledger.verify_durable(port)).await
        else {
            continue;
        };
        let Ok(missing) = ledger.missing(port).await else {
            failures.push(format!("{error:#}"));
            continue;
        };
        let runs = missing.chunk_by(|a, b| a.port == b.port && a.entry.seq + 1 == b.entry.seq);
        for run in runs {
            let (first, last) = (run[0], run.last().context("an empty run")?);
            log(&format!(
                "{name} lacks rows {} to {} of writer {}, acknowledged on timeline {} from {} to {}",
                first.entry.seq,
                last.entry.seq,
                first.entry.writer,
                first.timeline,
                clock(first.at),
                clock(last.at),
            ));
        }
        failures.push(format!("{name} lacks {} acknowledged rows", missing.len()));
    }
    match failures.is_empty() {
        true => Ok(lost),
        false => bail!(failures.join("; ")),
    }
}

impl Summary {
    pub(crate) fn add(&mut self, other: &Self) {
        self.faults += other.faults;
        self.tamperings += other.tamperings;
        self.longest_overlap = self.longest_overlap.max(other.longest_overlap);
        self.leader_changes += other.leader_changes;
        self.takeovers += other.takeovers;
        self.switchovers += other.switchovers;
        self.successful_switchovers += other.successful_switchovers;
        self.lost_rows += other.lost_rows;
        self.rows += other.rows;
        self.longest_outage = self.longest_outage.max(other.longest_outage);
        self.longest_healing = self.longest_healing.max(other.longest_healing);
        self.late_acknowledgements += other.late_acknowledgements;
        self.new_copies += other.new_copies;
        self.routed += other.routed;
        self.explanations.add(other.explanations);
        self.verdicts.add(other.verdicts);
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} faults, {} of them tamperings, {} changes of the leader, {} attempts at a fast failover, {} of {} switchovers succeeded, \
             {} acknowledged rows, {} lost in asynchronous mode, \
             longest outage {:.1} s, longest healing {:.1} s, two hosts had the address for at most {:.1} s. \
             Allowed by the manual: {} late acknowledgements of a deposed primary, {} new copies of a member. \
             Through the router: {} commits, {} errors 40001, {} other rollbacks, {} unknown outcomes, no wrong answer. Outages in `why`: {}. \
             `check`: {}",
            self.faults,
            self.tamperings,
            self.leader_changes,
            self.takeovers,
            self.successful_switchovers,
            self.switchovers,
            self.rows,
            self.lost_rows,
            self.longest_outage.as_secs_f64(),
            self.longest_healing.as_secs_f64(),
            self.longest_overlap.as_secs_f64(),
            self.late_acknowledgements,
            self.new_copies,
            self.routed.committed,
            self.routed.retried,
            self.routed.closed,
            self.routed.unknown,
            self.explanations,
            self.verdicts,
        )
    }
}
