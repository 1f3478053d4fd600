//! Compares each outage that `why` reports with the one that the clients have seen.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use jiff::Timestamp;
use primacy_testkit::ledger::Acknowledged;
use primacy_testkit::{Ledger, TestCluster, why};

use crate::inject::Record;
use crate::schedule::Kind;
use crate::{clock, log};

/// Maximum difference from the clients' outage, unless `why` calls its figure uncertain.
const MARGIN_SECONDS: f64 = 2.0;
/// Maximum time from a change of leader until a journal has it: the longest fault, and the start of an agent.
const LATE_SECONDS: u64 = 70;
/// Minimum number of outages for a verdict on the share of estimates. A complete round has more.
const MIN_OUTAGES: usize = 8;
/// Maximum share of the outages that `why` may call uncertain. It usually calls a sixth so, and a short run varies widely.
const MAX_UNCERTAIN_PERCENT: usize = 60;
/// Maximum share of the outages whose estimate may miss the margin. In most runs, none does.
const MAX_ROUGH_PERCENT: usize = 25;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Explanations {
    agree: usize,
    lower_limits: usize,
    close_estimates: usize,
    rough_estimates: usize,
}

/// Returns the output of `why` for the time between two commits. If no member could record their change of leader, `why` has it
/// later, with a hedge.
pub(crate) async fn explain(
    cluster: &TestCluster,
    last: &Acknowledged,
    next: &Acknowledged,
) -> Result<String> {
    let [since, end] = [last.sent, next.at].map(|it| Timestamp::now() - it.elapsed());
    let ask = async |late| {
        let (since, until) = (
            since.to_string(),
            (end + Duration::from_secs(late)).to_string(),
        );
        cluster
            .control_ok(&["why", "--since", &since, "--until", &until])
            .await
    };
    let output = ask(0).await?;
    if last.port == next.port || why::answer(&output, "When").is_ok() {
        return Ok(output);
    }
    let [from, to] = [last, next].map(|it| name(cluster, it).unwrap_or_default());
    for late in (5..=LATE_SECONDS).step_by(5) {
        let later = ask(late).await?;
        let has =
            |question, text: &str| why::answer(&later, question).is_ok_and(|it| it.contains(text));
        let is_hedged = has("How long", "An estimate") || has("How long", "at least");
        if has("When", &format!("from {from} to {to}")) && is_hedged {
            return Ok(later);
        }
    }
    Ok(output)
}

/// Returns the member that has acknowledged the commit.
pub(crate) fn name<'a>(cluster: &'a TestCluster, commit: &Acknowledged) -> Option<&'a str> {
    let mut agents = cluster.agents.iter();
    Some(
        &agents
            .find(|it| i32::from(it.postgres_port) == commit.port)?
            .name,
    )
}

/// Returns the longest time between `start` and `end` without one of the `commits`.
fn longest_gap(start: Instant, end: Instant, commits: &[Instant]) -> Duration {
    let between = commits.iter().filter(|at| (start..end).contains(*at));
    let mut times: Vec<Instant> = between.copied().chain([start, end]).collect();
    times.sort();
    let gaps = times.windows(2).map(|it| it[1] - it[0]);
    gaps.max().unwrap_or_default()
}

impl Explanations {
    /// Checks the outage before each promotion.
    ///
    /// The router's commits count too: on a full disk, their table may have room when the ledger has none.
    pub(crate) async fn audit(
        cluster: &TestCluster,
        ledger: &Ledger,
        routed_commits: &[Instant],
        record: &Record,
    ) -> Result<Self> {
        let patroni_port = record
            .patroni
            .map(|it| i32::from(cluster.agents[it].postgres_port));
        let (mut found, mut untruths) = (Explanations::default(), 0);
        for pair in ledger
            .acknowledged
            .windows(2)
            .filter(|it| it[0].timeline != it[1].timeline)
        {
            let outage = longest_gap(pair[0].at, pair[1].at, routed_commits).as_secs_f64();
            let output = explain(cluster, &pair[0], &pair[1]).await?;
            let answer = why::answer(&output, "How long").unwrap_or_default();
            log(&format!(
                "all clients waited {outage:.1} s, the direct ones {:.1} s until {}, and why says: {answer}",
                (pair[1].at - pair[0].at).as_secs_f64(),
                clock(pair[1].at)
            ));
            // Only the leader's own journal has a restart. Patroni has none, and a full disk takes no entries.
            if answer.is_empty() && pair[0].port == pair[1].port {
                continue;
            }
            // A standby counts as synchronous for a moment when it has received the old timeline's last file again. `why` may end the
            // outage there, although commits wait until the standby has the new timeline's file too.
            let has_slow_links = record.faults.iter().any(|it| {
                it.kind == Kind::SlowLinks && it.at < pair[1].at && it.until > pair[0].at
            });
            if cluster.synchronous
                && has_slow_links
                && why::leading_seconds(answer)?.is_some_and(|it| it < outage)
            {
                continue;
            }
            // Patroni has no journal, so its changes are always estimates, and must not count in the shares.
            let counts = match pair.iter().any(|it| Some(it.port) == patroni_port) {
                true => &mut Explanations::default(),
                false => &mut found,
            };
            if !counts.count(answer, outage)? {
                untruths += 1;
                log(&format!("that is wrong:\n{output}"));
            }
        }
        ensure!(untruths == 0, "`why` was wrong about {untruths} outages");
        Ok(found)
    }

    /// Counts the answer to "How long" for an outage of this many seconds. Returns false if the answer is untrue.
    fn count(&mut self, answer: &str, outage: f64) -> Result<bool> {
        let lower_limit = answer.strip_prefix("at least ");
        let excess = why::leading_seconds(lower_limit.unwrap_or(answer))?.map(|it| it - outage);
        let fits = excess.is_some_and(|it| {
            it <= MARGIN_SECONDS && (lower_limit.is_some() || it >= -MARGIN_SECONDS)
        });
        *match (fits, answer.contains("An estimate")) {
            (true, _) if lower_limit.is_some() => &mut self.lower_limits,
            (true, false) => &mut self.agree,
            (true, true) => &mut self.close_estimates,
            (false, true) => &mut self.rough_estimates,
            (false, false) => return Ok(false),
        } += 1;
        Ok(true)
    }

    /// Fails if `why` hedges far more often than usual, or if its estimates are often wrong. Otherwise, the words "An estimate" would
    /// excuse any figure.
    pub(crate) fn verify_shares(&self) -> Result<()> {
        let uncertain = self.lower_limits + self.close_estimates + self.rough_estimates;
        let all = self.agree + uncertain;
        let is_within =
            |part: usize, percent: usize| all < MIN_OUTAGES || 100 * part <= percent * all;
        ensure!(
            is_within(uncertain, MAX_UNCERTAIN_PERCENT),
            "`why` was uncertain about more than {MAX_UNCERTAIN_PERCENT} % of the outages: {self}"
        );
        ensure!(
            is_within(self.rough_estimates, MAX_ROUGH_PERCENT),
            "`why` gave a wrong estimate for more than {MAX_ROUGH_PERCENT} % of the outages: {self}"
        );
        Ok(())
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.agree += other.agree;
        self.lower_limits += other.lower_limits;
        self.close_estimates += other.close_estimates;
        self.rough_estimates += other.rough_estimates;
    }
}

impl fmt::Display for Explanations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} agree with the clients, {} lower limits hold, {} estimates agree too, {} estimates differ",
            self.agree, self.lower_limits, self.close_estimates, self.rough_estimates
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FACT: &str = "5.0 s without writes";
    const ESTIMATE: &str =
        "5.0 s without writes. An estimate: no commit confirms when writes stopped";
    const LOWER_LIMIT: &str = "at least 5.0 s without writes";

    #[test]
    fn facts_and_lower_limits_must_be_true() {
        for (answer, outage, is_true) in [
            (FACT, 6.0, true),
            (FACT, 33.0, false),
            (FACT, 1.0, false),
            (LOWER_LIMIT, 33.0, true),
            (LOWER_LIMIT, 1.0, false),
            ("", 1.0, false),
        ] {
            let counted = Explanations::default().count(answer, outage).unwrap();
            assert_eq!(counted, is_true, "{answer} for {outage} s");
        }
    }

    #[test]
    fn hedges_excuse_only_some_figures() {
        for (facts, hedged, outage, passes) in [
            (6, ESTIMATE, 5.0, true),
            (0, ESTIMATE, 5.0, false),
            (0, LOWER_LIMIT, 5.0, false),
            (6, ESTIMATE, 33.0, false),
            (11, ESTIMATE, 33.0, true),
        ] {
            let mut found = Explanations::default();
            for number in 0..12 {
                let (answer, outage) = if number < facts {
                    (FACT, 5.0)
                } else {
                    (hedged, outage)
                };
                assert!(found.count(answer, outage).unwrap());
            }
            assert_eq!(found.verify_shares().is_ok(), passes, "{found}");
        }
    }
}
