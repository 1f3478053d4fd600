//! Decides which lost commits an asynchronous cluster is allowed: the last ones before a failover, if `why` reports them.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use primacy_testkit::ledger::{Acknowledged, Entry};
use primacy_testkit::{Ledger, TestCluster, why};

use crate::explanations::{explain, name};
use crate::inject::{Record, Switchover};
use crate::schedule::Kind;
use crate::{clock, log};

/// Checks each run of `lost` rows. `ledger` has no late acknowledgements.
pub(crate) async fn audit(
    cluster: &TestCluster,
    record: &Record,
    ledger: &Ledger,
    lost: &BTreeSet<Entry>,
) -> Result<()> {
    let is_lost = |it: &Acknowledged| lost.contains(&it.entry);
    let mut runs = ledger
        .acknowledged
        .chunk_by(|a, b| is_lost(a) == is_lost(b))
        .peekable();
    while let Some(run) = runs.next() {
        let Some(last) = run.last().filter(|it| is_lost(it)) else {
            continue;
        };
        let loss = format!("{} rows until {} are lost", run.len(), clock(last.at));
        let next = runs
            .peek()
            .and_then(|it| it.first())
            .filter(|it| it.port != last.port);
        let next = next.with_context(|| format!("{loss} without a change of leader"))?;
        let patroni = record
            .patroni
            .map(|it| i32::from(cluster.agents[it].postgres_port));
        ensure!(
            patroni == Some(last.port) || !is_switchover(cluster, record, last, next),
            "{loss} in a switchover"
        );

        let output = explain(cluster, last, next).await?;
        let former = name(cluster, last).context("an unknown server")?;
        let rows = run.iter().filter(|it| it.timeline == last.timeline).count();
        let answer = why::answer(&output, "Commits")?;
        // Patroni has no journal.
        let is_unknown = patroni == Some(next.port) && answer.starts_with("unknown");
        ensure!(
            is_unknown || reports(&output, former, rows),
            "{loss}, and `why` does not report them:\n{output}"
        );
        log(&format!("{loss}, and why says: {answer}"));
    }
    Ok(())
}

/// Returns whether a switchover lies between two commits: it has reported its success, or no fault can have caused a failover.
fn is_switchover(
    cluster: &TestCluster,
    record: &Record,
    last: &Acknowledged,
    next: &Acknowledged,
) -> bool {
    let is_between =
        |it: &&Switchover| i32::from(it.from) == last.port && it.at < next.at && it.until > last.at;
    let may_fail_over = record.faults.iter().any(|it| {
        !matches!(
            it.kind,
            Kind::Switchover { .. } | Kind::CutStream { .. } | Kind::Tamper(_)
        ) && it.at < next.at
            && it.until + cluster.timing.ttl > last.at
    });
    record
        .switchovers
        .iter()
        .filter(is_between)
        .any(|it| it.successor.as_deref() == name(cluster, next) || !may_fail_over)
}

/// Returns whether the list of changes has a loss. The former leader's count includes the commits of other clients.
fn reports(output: &str, former: &str, rows: usize) -> bool {
    let changes = output
        .lines()
        .skip_while(|it| *it != "Changes of leader")
        .take_while(|it| !it.is_empty());
    changes
        .filter_map(|it| it.strip_prefix("    "))
        .any(|loss| {
            let count = loss
                .strip_prefix(&format!("{former} had "))
                .and_then(|it| it.split(' ').next()?.parse().ok());
            count.is_none_or(|count: usize| count >= rows)
        })
}
