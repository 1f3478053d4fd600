//! The checks after each step: every printed time restores exactly, every other one is refused, and no promised time is missing.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use primacy_model::{Problem, Severity};
use primacy_testkit::{sql, wait_until};
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};
use serde_json::Value;

use super::Run;
use super::hosts::Outcome;
use super::ledger::{EraId, now};
use super::periods::{Period, Periods, SECOND, format, random_time};
use super::steps::{Due, next_second};
use super::writer::{QUERY, ROWS};

#[derive(Default)]
pub(super) struct Tally {
    copies: usize,
    pub(super) replacements: usize,
    refusals: usize,
    failures: usize,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} restores were exact ({} with --replace), {} times outside of the periods were refused, and {} after their end failed aloud",
            self.copies + self.replacements,
            self.replacements,
            self.refusals,
            self.failures
        )
    }
}

/// The result of a `restore --beside`.
pub(super) struct Attempt {
    outcome: Outcome,
    has_fetched: bool,
    /// `None` if the command has failed.
    rows: Option<BTreeSet<usize>>,
}

fn rows_in(output: &str) -> Option<BTreeSet<usize>> {
    let ids = output.lines().find_map(|it| it.strip_prefix(ROWS))?;
    ids.split_whitespace().map(|it| it.parse().ok()).collect()
}

impl Run {
    pub(super) async fn check(&mut self) -> Result<()> {
        let hosts = &self.hosts;
        let leader = match hosts.lost.len() < hosts.members().len() {
            true => Some(self.leader().await?),
            false => None,
        };
        let archiver =
            leader.filter(|it| !hosts.cut.contains(it) && hosts.second_works != Some(false));
        if let Some(leader) = archiver {
            self.catch_up(leader).await?;
        }
        if let Some(member) = hosts.cut.first() {
            let list = hosts.primacy(*member, &["backup", "list"]).await?;
            ensure!(!list.succeeded, "no repository, but {}", list.transcript);
        }
        let usable =
            |it: &usize| !hosts.cut.contains(it) && (leader.is_none() || !hosts.lost.contains(it));
        let Some(member) = hosts.members().filter(usable).choose(&mut self.dice) else {
            return Ok(());
        };
        let periods = self.periods(member).await?;
        self.require_promised(&periods)?;
        for Period { span, timeline } in &periods.all {
            let [from, to] = [span.start(), span.end()].map(|it| format(*it));
            println!("    {from} to {to}, timeline {timeline}");
        }

        // The ends come first, because a restore may archive more WAL.
        for period in periods.all.iter().rev() {
            for end in [*period.span.end(), *period.span.start()] {
                if self.tried_ends.insert((end, period.timeline)) {
                    self.restore_inside(member, period, end).await?;
                }
            }
        }
        if let Some(tested) = periods.tested() {
            println!("    tested up to {}", format(*tested.end()));
            periods.require(&tested)?;
            let choices = [*tested.end(), self.time_in(&tested)];
            let time = choices[self.dice.random_range(0..2)];
            let period = periods.containing(time).context("no period")?;
            self.restore_inside(member, period, time).await?;
        }
        // These restores could wait for the archive until their deadline.
        if leader.is_some() && archiver.is_none() {
            return Ok(());
        }
        if let Some(period) = periods.all.choose(&mut self.dice) {
            let time = self.time_in(&period.span);
            self.restore_inside(member, period, time).await?;
        }
        self.restore_outside(member, &periods).await?;
        if leader.is_none() || self.due != Due::No || self.dice.random_bool(0.3) {
            self.restore_latest(member, &periods).await?;
            self.restore_after_end(member, &periods).await?;
        }
        Ok(())
    }

    pub(super) async fn periods(&self, member: usize) -> Result<Periods> {
        let list = self.hosts.primacy_ok(member, &["backup", "list"]).await?;
        let mut periods = Periods::parse(list.stdout)?;
        // An upgrade uses the numbers again.
        periods.all.retain(|it| {
            !self
                .strays
                .iter()
                .any(|(timeline, at)| it.timeline == *timeline && it.span.start() <= at)
        });
        Ok(periods)
    }

    fn require_promised(&self, periods: &Periods) -> Result<()> {
        let promised = self.ledger.borrow().promised();
        promised.iter().try_for_each(|it| periods.require(it))
    }

    /// Archives everything up to now, and waits until the periods show that. A new leader may still be archiving the WAL of the last one.
    async fn catch_up(&self, leader: usize) -> Result<()> {
        self.writer.write(1).await?;
        self.ledger.borrow_mut().archived = now();
        let deadline = Instant::now() + self.hosts.cluster.timing.failover();
        loop {
            next_second().await;
            self.archive(&self.writer.write(2).await?).await?;
            let result = self.require_promised(&self.periods(leader).await?);
            if result.is_ok() || Instant::now() > deadline {
                return result;
            }
        }
    }

    /// Returns a random time. Half of them are those of an acknowledgement, which leave a restore the least tolerance.
    fn time_in(&mut self, span: &RangeInclusive<Timestamp>) -> Timestamp {
        let ledger = self.ledger.borrow();
        let sharp = ledger.acknowledgements().filter(|it| span.contains(it));
        match sharp.choose(&mut self.dice) {
            Some(time) if self.dice.random() => time,
            _ => random_time(span, &mut self.dice),
        }
    }

    async fn restore(&self, member: usize, to: &str, timeline: Option<u32>) -> Result<Attempt> {
        self.restore_with(member, to, timeline.map(|it| format!("--timeline={it}")))
            .await
    }

    /// Returns whether a restore has refused to choose a history, and only the store could have named the right one.
    fn asks_for_history(&self, attempt: &Attempt) -> bool {
        !self.strays.is_empty()
            && self.hosts.lost.len() == self.hosts.members().len()
            && !attempt.has_fetched
            && attempt.outcome.stderr.contains("several histories")
    }

    pub(super) async fn restore_with(
        &self,
        member: usize,
        to: &str,
        option: Option<String>,
    ) -> Result<Attempt> {
        let mut arguments = vec!["restore", "--beside", "--to", to];
        arguments.extend(option.as_deref());
        arguments.extend(["--", "psql", "-XAt", "-d", "postgres", "-c", QUERY]);
        let (fetches, began) = (self.hosts.fetches(member), Instant::now());
        let outcome = self.hosts.primacy(member, &arguments).await?;
        let rows = rows_in(&outcome.stdout);
        let (transcript, has_reason) = (&outcome.transcript, !outcome.stderr.trim().is_empty());
        let result = match &rows {
            Some(rows) if outcome.succeeded => format!("{} rows", rows.len()),
            None if !outcome.succeeded && has_reason => {
                outcome.stderr.lines().last().unwrap_or_default().to_owned()
            }
            _ => bail!("neither a result nor a failure: {transcript}"),
        };
        let (option, duration) = (option.unwrap_or_default(), began.elapsed());
        println!("    --to {to} {option} ({duration:.1?}): {result}");
        Ok(Attempt {
            has_fetched: self.hosts.fetches(member) > fetches,
            outcome,
            rows,
        })
    }

    /// Fails unless the attempt has returned the data of one of `eras`, at some time in `time`.
    pub(super) fn require_exact(
        &mut self,
        attempt: &Attempt,
        eras: &[EraId],
        time: RangeInclusive<Timestamp>,
    ) -> Result<()> {
        let (ledger, transcript) = (self.ledger.borrow(), &attempt.outcome.transcript);
        let rows = (attempt.rows.as_ref()).with_context(|| transcript.clone())?;
        let results = eras.iter().map(|era| ledger.compare(*era, &time, rows));
        let result = results.reduce(Result::or).context("no era")?;
        result.with_context(|| format!("wrong rows: {transcript}"))?;
        // The first restore proves that a fetch would be noticed.
        ensure!(
            attempt.has_fetched || self.tally.copies > 0,
            "no log of a fetch"
        );
        self.tally.copies += 1;
        Ok(())
    }

    async fn restore_inside(
        &mut self,
        member: usize,
        period: &Period,
        time: Timestamp,
    ) -> Result<()> {
        if self.dice.random_bool(0.8) {
            let attempt = self.restore(member, &format(time), None).await?;
            let asks_for_timeline = attempt.rows.is_none()
                && !attempt.has_fetched
                && attempt.outcome.stderr.contains("--timeline");
            let is_ambiguous =
                self.ledger.borrow().is_discarded(time) || self.asks_for_history(&attempt);
            if !asks_for_timeline || !is_ambiguous {
                let eras = self.ledger.borrow().eras_at(time);
                return self.require_exact(&attempt, &eras, time..=time);
            }
        }
        let timeline = period.timeline;
        let attempt = self.restore(member, &format(time), Some(timeline)).await?;
        let era = self.ledger.borrow().era_of(timeline, *period.span.start());
        self.require_exact(&attempt, &[era], time..=time)
    }

    /// Tries a time in each gap, and those whose WAL has vanished.
    async fn restore_outside(&mut self, member: usize, periods: &Periods) -> Result<()> {
        let mut times = Vec::new();
        for gap in periods.gaps() {
            let choices = [*gap.start(), *gap.end(), self.time_in(&gap)];
            times.extend(choices.choose(&mut self.dice));
        }
        let is_before_end = |it: &mut Timestamp| Some(*it) <= periods.end();
        times.extend(self.holes.extract_if(.., is_before_end));
        for time in times {
            // After a restore, another timeline may lead through the time of a hole.
            if let Some(period) = periods.containing(time) {
                self.restore_inside(member, period, time).await?;
                continue;
            }
            let attempt = self.restore(member, &format(time), None).await?;
            if attempt.rows.is_none() && !attempt.has_fetched {
                self.tally.refusals += 1;
                continue;
            }
            if self.has_damaged_wal {
                self.require_exact_or_failed(&attempt, time)?;
                continue;
            }
            // A member may have filled the gap meanwhile.
            ensure!(
                self.periods(member).await?.containing(time).is_some(),
                "not refused in time: {}\n{}",
                attempt.outcome.transcript,
                periods.printed
            );
        }
        Ok(())
    }

    /// It must have every archived commit. It may fail only if the periods end before the last of them.
    async fn restore_latest(&mut self, member: usize, periods: &Periods) -> Result<()> {
        let mut attempt = self.restore(member, "latest", None).await?;
        if self.asks_for_history(&attempt) {
            let last = periods.end().and_then(|it| periods.containing(it));
            let timeline = last.context("no period")?.timeline;
            let Outcome { stderr, .. } = &attempt.outcome;
            ensure!(
                stderr.contains(&format!("--timeline {timeline} ")),
                "{stderr}"
            );
            attempt = self.restore(member, "latest", Some(timeline)).await?;
        }
        let (era, archived) = (
            self.ledger.borrow().present(),
            self.ledger.borrow().archived,
        );
        if attempt.rows.is_none() && periods.end() < Some(archived) {
            self.tally.failures += 1;
            return Ok(());
        }
        let earliest = periods.end().map_or(archived, |it| it.max(archived));
        self.require_exact(&attempt, &[era], earliest..=now())
    }

    async fn restore_after_end(&mut self, member: usize, periods: &Periods) -> Result<()> {
        if self.hosts.lost.is_empty() {
            self.writer.write(3).await?;
        }
        let present = now();
        let end = periods.end().unwrap_or(present - 5 * SECOND);
        let time = self.time_in(&(end.min(present)..=present));
        let attempt = self.restore(member, &format(time), None).await?;
        self.require_exact_or_failed(&attempt, time)
    }

    fn require_exact_or_failed(&mut self, attempt: &Attempt, time: Timestamp) -> Result<()> {
        if attempt.rows.is_none() {
            self.tally.failures += 1;
            return Ok(());
        }
        let eras = self.ledger.borrow().eras_at(time);
        self.require_exact(attempt, &eras, time..=time)
    }

    /// Waits until every member has the present rows.
    pub(super) async fn check_members(&self) -> Result<()> {
        let (cluster, time) = (&self.hosts.cluster, now());
        self.settled_leader().await?;
        wait_until("the ledger's rows", cluster.timing.failover(), async || {
            for member in (self.hosts.members()).filter(|it| !self.hosts.lost.contains(it)) {
                let agent = &cluster.agents[member];
                let rows = rows_in(&sql::text(agent.postgres_port, QUERY).await?);
                let (rows, ledger) = (rows.context("no rows")?, self.ledger.borrow());
                let result = ledger.compare(ledger.present(), &(time..=time), &rows);
                result.with_context(|| agent.name.clone())?;
            }
            Ok(())
        })
        .await
    }

    /// Waits until `check` reports a critical problem of the archive or the backups, or until it reports none.
    pub(super) async fn wait_critical_problem(&self, is_expected: bool) -> Result<()> {
        let (leader, within) = (self.leader().await?, self.hosts.cluster.timing.recovery());
        wait_until("the verdict of `check`", within, async || {
            let outcome = self.hosts.primacy(leader, &["check", "--json"]).await?;
            let report: Value = serde_json::from_str(&outcome.stdout)?;
            let is_reported = Problem::list_from_json(&report["problems"])
                .iter()
                .any(|it| {
                    let topic = it.id.split('.').next();
                    it.severity == Severity::Critical && matches!(topic, Some("archive" | "backup"))
                });
            ensure!(is_reported == is_expected, "{}", report["problems"]);
            Ok(())
        })
        .await
    }
}
