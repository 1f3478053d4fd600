//! Compares Primacy with Patroni on clusters whose parts are slow rather than dead. Each run has a new cluster under pgbench.

mod hardship;
mod publisher;
mod run;

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::{StreamExt, stream};
use primacy_testkit::Implementation;

use self::hardship::Hardship;
use self::run::{Event, Figures};
use crate::Options;

#[derive(Clone, Copy, PartialEq)]
struct Row(&'static str, Hardship, Event);

const ROWS: [Row; 14] = [
    Row(
        "asynchronous, quiet, switchover",
        Hardship::None,
        Event::Switchover,
    ),
    Row(
        "asynchronous, blocked standby, switchover",
        Hardship::BlockedReplay,
        Event::Switchover,
    ),
    Row(
        "asynchronous, delayed standby, switchover",
        Hardship::DelayedReplay,
        Event::Switchover,
    ),
    Row(
        "asynchronous, growing backlog, switchover",
        Hardship::GrowingBacklog,
        Event::Switchover,
    ),
    Row(
        "subscriber, leader cut off for 8 s",
        Hardship::Subscription,
        Event::Cut(Duration::from_secs(8)),
    ),
    Row(
        "replay lag, leader cut off for 5 s",
        Hardship::ReplayLag,
        Event::Cut(Duration::from_secs(5)),
    ),
    Row(
        "replay lag, switchover",
        Hardship::ReplayLag,
        Event::Switchover,
    ),
    Row(
        "third host lost, switchover",
        Hardship::LostReplica,
        Event::Switchover,
    ),
    Row(
        "80 heavy queries on the primary's core",
        Hardship::Overload,
        Event::Check,
    ),
    Row(
        "agent killed during a copy",
        Hardship::SlowCopy,
        Event::KillCopyingAgent,
    ),
    Row(
        "slow disk on the primary, switchover",
        Hardship::SlowPrimaryDisk,
        Event::Switchover,
    ),
    Row(
        "slow disk on the standby, switchover",
        Hardship::SlowStandbyDisk,
        Event::Switchover,
    ),
    Row(
        "link of 2 MB/s, switchover",
        Hardship::SlowLink,
        Event::Switchover,
    ),
    Row(
        "5 % packet loss, switchover",
        Hardship::PacketLoss,
        Event::Switchover,
    ),
];

pub(crate) async fn measure(options: &Options) -> Result<()> {
    let is_selected =
        |row: &Row| options.only.is_empty() || options.only.iter().any(|text| row.0.contains(text));
    let runs = [
        (Implementation::Primacy, options.faults),
        (Implementation::Patroni, options.patroni_runs()),
    ];
    let jobs = ROWS
        .into_iter()
        .filter(is_selected)
        .flat_map(|row| runs.map(|(implementation, count)| vec![(row, implementation); count]));
    let (alone, light): (Vec<_>, Vec<_>) = jobs
        .flatten()
        .partition(|(row, _)| row.1 == Hardship::Overload);
    ensure!(
        alone.len() + light.len() > 0,
        "--only and --faults select no run"
    );
    println!(
        "| situation | | write outage, s | event, s | forecast, s | lost rows | needless failovers or restarts | all stream again, s |\n\
         |---|---|---:|---:|---:|---:|---:|---:|"
    );
    let mut failed = 0;
    for (jobs, clusters) in [(light, options.parallel.max(1)), (alone, 1)] {
        let perform = async |(Row(name, hardship, event), implementation)| {
            let result = run::measure(&options.executable, implementation, hardship, event).await;
            (format!("{name} | {implementation:?}"), result)
        };
        let mut results = stream::iter(jobs).map(perform).buffered(clusters);
        while let Some((name, result)) = results.next().await {
            match result {
                Ok(Figures {
                    outage,
                    duration,
                    forecast,
                    lost,
                    needless,
                    recovery,
                }) => {
                    let forecast = forecast.map(|it| it.to_string()).unwrap_or_default();
                    let duration = duration.as_secs_f64();
                    let (outage, recovery) = (outage.as_secs_f64(), recovery.as_secs_f64());
                    println!(
                        "| {name} | {outage:.2} | {duration:.2} | {forecast} | {lost} | {needless} | {recovery:.0} |"
                    );
                }
                Err(error) => {
                    eprintln!("{name}: {error:#}");
                    println!("| {name} | failed | | | | | |");
                    failed += 1;
                }
            }
        }
    }
    ensure!(failed == 0, "{failed} runs have failed, see above");
    Ok(())
}
