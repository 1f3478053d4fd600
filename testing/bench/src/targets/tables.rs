//! Formats the results.

use std::fmt::Write;

use anyhow::Result;
use primacy_testkit::Implementation;

use super::Run;
use super::cases::Case;
use crate::median;

/// A name, the number of decimal places, and the value.
type Measure = (&'static str, usize, fn(&Run) -> Option<f64>);

const MEASURES: [Measure; 4] = [
    ("write outage, s", 2, |run| run.outage),
    ("failovers", 0, |run| run.failovers),
    ("all stream again, s", 1, |run| run.recovery),
    ("WAL since the checkpoint, MB", 0, |run| run.wal),
];

/// Returns the results of one run.
pub(super) fn line(run: &Run) -> String {
    let values = MEASURES
        .iter()
        .filter_map(|(name, places, value)| Some(format!("{name}: {:.places$}", value(run)?)));
    let failure = run.has_failed.then(|| "failed".to_owned());
    Vec::from_iter(values.chain(failure)).join("; ")
}

/// Returns a summary of the outages, and a table with each run.
pub(super) fn format(cases: &[&Case], runs: &[Run]) -> Result<String> {
    let mut summary = "| write outage, s | runs | best | median | worst | Patroni, median |\n|---|---:|---:|---:|---:|---:|\n".to_owned();
    let mut details = "| each run | | Primacy | Patroni |\n|---|---|---|---|\n".to_owned();
    for Case { name, .. } in cases {
        let both = [Implementation::Primacy, Implementation::Patroni].map(|implementation| {
            let is_meant = |it: &&Run| it.case.name == *name && it.implementation == implementation;
            Vec::from_iter(runs.iter().filter(is_meant))
        });
        let [mut ours, theirs] = both
            .each_ref()
            .map(|runs| Vec::from_iter(runs.iter().filter_map(|run| run.outage)));
        ours.sort_by(f64::total_cmp);
        if let (Some(best), Some(worst)) = (ours.first(), ours.last()) {
            let theirs = match theirs.is_empty() {
                true => String::new(),
                false => format!("{:.2}", median(theirs)),
            };
            let (count, middle) = (ours.len(), median(ours.clone()));
            writeln!(
                summary,
                "| {name} | {count} | {best:.2} | {middle:.2} | {worst:.2} | {theirs} |"
            )?;
        }
        for (index, (measure, places, value)) in MEASURES.into_iter().enumerate() {
            if index > 0 && both.iter().flatten().all(|run| value(run).is_none()) {
                continue;
            }
            let text = |run: &&Run| match (value(run), run.has_failed) {
                (Some(value), false) => format!("{value:.places$}"),
                (Some(value), true) => format!("{value:.places$} (failed)"),
                (None, true) => "failed".to_owned(),
                (None, false) => "-".to_owned(),
            };
            let [ours, theirs] = both
                .each_ref()
                .map(|runs| Vec::from_iter(runs.iter().map(text)).join(", "));
            let name = if index == 0 { name } else { "" };
            writeln!(details, "| {name} | {measure} | {ours} | {theirs} |")?;
        }
    }
    Ok(format!("{summary}\n{details}"))
}
