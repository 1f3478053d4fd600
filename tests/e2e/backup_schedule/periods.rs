//! The periods that `backup list` prints.

use std::ops::RangeInclusive;

use anyhow::{Context, Result, ensure};
use jiff::{SignedDuration, Timestamp};
use rand::RngExt;
use rand::rngs::StdRng;

/// The precision of the printed times.
pub(super) const SECOND: SignedDuration = SignedDuration::from_secs(1);

pub(super) fn format(time: Timestamp) -> String {
    time.strftime("%F %T%.6f+00").to_string()
}

pub(super) fn random_time(span: &RangeInclusive<Timestamp>, dice: &mut StdRng) -> Timestamp {
    let microsecond =
        dice.random_range(span.start().as_microsecond()..=span.end().as_microsecond());
    Timestamp::from_microsecond(microsecond).expect("it is between two times")
}

#[derive(Clone, Debug)]
pub(super) struct Period {
    pub(super) span: RangeInclusive<Timestamp>,
    pub(super) timeline: u32,
}

impl Period {
    fn parse(line: &str) -> Option<Self> {
        let (from, rest) = line.split_once(" to ")?;
        let (to, rest) = rest.split_once(" (timeline ")?;
        let timeline = rest.split(|it: char| !it.is_ascii_digit()).next()?;
        Some(Period {
            span: from.parse().ok()?..=to.parse().ok()?,
            timeline: timeline.parse().ok()?,
        })
    }
}

pub(super) struct Periods {
    /// In the order of their starts.
    pub(super) all: Vec<Period>,
    pub(super) printed: String,
}

impl Periods {
    pub(super) fn parse(printed: String) -> Result<Self> {
        let mut all = Vec::new();
        // A line that begins with no time says that there is no period.
        let lines = printed
            .lines()
            .filter_map(|it| it.strip_prefix("Restorable: "));
        for line in lines.filter(|it| it.starts_with(|first: char| first.is_ascii_digit())) {
            let period = Period::parse(line).with_context(|| format!("no period: {line}"))?;
            ensure!(!period.span.is_empty(), "an empty period: {line}");
            all.push(period);
        }
        all.sort_by_key(|it| *it.span.start());
        Ok(Periods { all, printed })
    }

    /// Returns the period that is printed as tested.
    pub(super) fn tested(&self) -> Option<RangeInclusive<Timestamp>> {
        let line = self
            .printed
            .lines()
            .find_map(|it| it.strip_prefix("Tested: "))?;
        let (from, to) = line.split_once(" to ")?;
        Some(from.parse().ok()?..=to.parse().ok()?)
    }

    pub(super) fn containing(&self, time: Timestamp) -> Option<&Period> {
        self.all.iter().rfind(|it| it.span.contains(&time))
    }

    pub(super) fn end(&self) -> Option<Timestamp> {
        self.all.iter().map(|it| *it.span.end()).max()
    }

    /// Returns the spans before and between the periods, at a distance of a second from them.
    pub(super) fn gaps(&self) -> Vec<RangeInclusive<Timestamp>> {
        let (mut gaps, mut end) = (Vec::new(), None);
        for Period { span, .. } in &self.all {
            let before = *span.start() - SECOND;
            gaps.push(end.map_or(before - 5 * SECOND, |it: Timestamp| it + SECOND)..=before);
            end = end.max(Some(*span.end()));
        }
        gaps.retain(|it| !it.is_empty());
        gaps
    }

    /// Fails unless one period contains all of `span`.
    pub(super) fn require(&self, span: &RangeInclusive<Timestamp>) -> Result<()> {
        let covers = |it: &Period| it.span.contains(span.start()) && it.span.contains(span.end());
        ensure!(
            self.all.iter().any(covers),
            "no period reaches from {} to {}:\n{}",
            format(*span.start()),
            format(*span.end()),
            self.printed
        );
        Ok(())
    }
}
