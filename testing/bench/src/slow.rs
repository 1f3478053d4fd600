//! The table of incidents: compares Primacy with Patroni on clusters that are sick, busy, or slow. Each run has a new cluster.

mod cells;
mod event;
mod hardship;
mod publisher;
mod recovery;
mod run;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, stream};
use primacy_testkit::Implementation;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use self::cells::Cell;
use self::event::Answer;
use self::hardship::Hardship;
use self::run::Figures;
use crate::Options;

/// The outage up to which no operator would compare the products.
const SHORT_OUTAGE: Duration = Duration::from_secs(5);
/// The time by which our outage may exceed Patroni's.
const OUTAGE_MARGIN: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Verdict {
    /// The outage was short, and needed no operator.
    Short,
    NoWorse,
    /// Patroni was better only because it lost rows.
    PaidWithRows,
    Lost,
    /// An answer was untrue, or synchronous mode lost a row.
    Wrong,
    NotCompared,
    Failed,
}

pub(crate) async fn measure(options: &Options) -> Result<()> {
    let is_selected = |cell: &Cell| {
        let name = cell.to_string();
        options.only.is_empty() || options.only.iter().any(|text| name.contains(text))
    };
    let (index, parts) = (options.part.split_once('/'))
        .and_then(|(index, parts)| Some((index.parse::<usize>().ok()?, parts.parse().ok()?)))
        .filter(|(index, parts)| (1..=*parts).contains(index))
        .context("--part must look like 2/3")?;
    let cells = Cell::all().into_iter().filter(is_selected);
    let (alone, light): (Vec<_>, Vec<_>) =
        (cells.skip(index - 1).step_by(parts)).partition(|it| it.hardship == Hardship::Overload);
    ensure!(alone.len() + light.len() > 0, "--only selects no cell");
    println!(
        "| cell | | write outage, s | lost rows | operator | answer | event, s | forecast, s | needless failovers or restarts | all stream again, s |\n\
         |---|---|---:|---:|---|---|---:|---:|---:|---:|"
    );
    let mut verdicts = Vec::new();
    for (cells, clusters) in [(light, options.parallel.max(1)), (alone, 1)] {
        let judge = async |cell| {
            let (executable, patroni) = (options.executable.clone(), options.patroni);
            // A cell runs programs and reads /proc, which must not delay the others.
            let run = move || Handle::current().block_on(judge(&executable, patroni, cell));
            let verdict = spawn_blocking(run)
                .await
                .unwrap_or_else(|it| Err(it.into()));
            let verdict = verdict.unwrap_or_else(|error| {
                eprintln!("{cell}: {error:#}");
                Verdict::Failed
            });
            (cell, verdict)
        };
        let results = stream::iter(cells).map(judge).buffer_unordered(clusters);
        verdicts.extend(results.collect::<Vec<_>>().await);
    }
    summarize(&verdicts)
}

/// Runs a cell. A lost one counts only if it is lost twice.
async fn judge(executable: &Path, patroni: Option<usize>, cell: Cell) -> Result<Verdict> {
    match compare(executable, patroni, cell).await? {
        Verdict::Lost => compare(executable, patroni, cell).await,
        verdict => Ok(verdict),
    }
}

async fn compare(executable: &Path, patroni: Option<usize>, cell: Cell) -> Result<Verdict> {
    let run = async |implementation| {
        let figures = run::measure(executable, implementation, cell).await?;
        println!("| {cell} | {implementation:?} | {figures} |");
        anyhow::Ok(figures)
    };
    let ours = run(Implementation::Primacy).await?;
    if let Some(untruth) = &ours.untruth {
        eprintln!("{cell}: {untruth}");
        return Ok(Verdict::Wrong);
    }
    if ours.answer == Some(Answer::Untrue) || cell.is_synchronous && ours.lost > 0 {
        return Ok(Verdict::Wrong);
    }
    let is_short = ours.outage <= SHORT_OUTAGE && !ours.needs_operator();
    match patroni {
        None | Some(0) if is_short => Ok(Verdict::Short),
        Some(0) => Ok(Verdict::NotCompared),
        _ => Ok(verdict(&ours, &run(Implementation::Patroni).await?)),
    }
}

fn verdict(ours: &Figures, theirs: &Figures) -> Verdict {
    // Without writes, the outage lasts until the benchmark ends the hardship.
    let is_slower = theirs.has_resumed && ours.outage > theirs.outage + OUTAGE_MARGIN;
    let is_worse = is_slower || ours.needs_operator() && !theirs.needs_operator();
    match is_worse {
        false => Verdict::NoWorse,
        true if theirs.lost > ours.lost => Verdict::PaidWithRows,
        true => Verdict::Lost,
    }
}

fn summarize(verdicts: &[(Cell, Verdict)]) -> Result<()> {
    let with = |verdict| verdicts.iter().filter(move |it| it.1 == verdict);
    println!();
    for verdict in [Verdict::Short, Verdict::NoWorse, Verdict::NotCompared] {
        println!("{verdict:?}: {} cells", with(verdict).count());
    }
    for verdict in [
        Verdict::PaidWithRows,
        Verdict::Lost,
        Verdict::Wrong,
        Verdict::Failed,
    ] {
        with(verdict).for_each(|(cell, _)| println!("{verdict:?}: {cell}"));
    }
    let failures = [Verdict::Lost, Verdict::Wrong, Verdict::Failed];
    let failed = failures.into_iter().flat_map(with).count();
    ensure!(
        failed == 0,
        "{failed} cells were lost, were wrong, or have failed, see above"
    );
    Ok(())
}
