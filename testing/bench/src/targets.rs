//! The write outage after each fault, and the failovers after false alarms. Every member has a host with a part of the store, and a
//! client that tries to write there all the time.

mod cases;
mod dns;
mod subject;
mod tables;

use anyhow::{Result, ensure};
use futures_util::{StreamExt, stream};
use primacy_testkit::{Implementation, patroni};

use self::cases::{CASES, Case, Fault, Variant};
use self::subject::Subject;
use crate::Options;

/// The results of one run. A run that has failed keeps what was measured until then.
#[derive(Debug)]
struct Run {
    case: &'static Case,
    implementation: Implementation,
    /// The longest time without a commit, in seconds.
    outage: Option<f64>,
    failovers: Option<f64>,
    /// WAL since the last checkpoint at the time of the fault, in MB.
    wal: Option<f64>,
    /// Seconds until all members stream again.
    recovery: Option<f64>,
    has_failed: bool,
}

/// Runs that follow each other, on one cluster if possible.
struct Job {
    implementation: Implementation,
    /// Each case with its number of runs.
    cases: Vec<(&'static Case, usize)>,
}

/// Prints the tables.
///
/// # Errors
/// A run has failed. The tables have all other results.
pub(crate) async fn measure(options: &Options) -> Result<()> {
    let is_selected = |case: &&Case| {
        let mut texts = options.only.iter();
        options.only.is_empty() || texts.any(|text| case.name.contains(text))
    };
    let cases: Vec<&Case> = CASES.iter().filter(is_selected).collect();
    ensure!(!cases.is_empty(), "no row contains the text of --only");
    if cases.iter().any(|case| case.uses_dns()) {
        if options.patroni_runs() > 0 {
            // Installs Patroni while there is a network.
            patroni::agent()?;
        }
        crate::isolation::isolate()?;
        dns::serve().await?;
    }
    let jobs = jobs(&cases, options).into_iter();
    let (alone, light): (Vec<Job>, Vec<Job>) = jobs.partition(|job| job.cases[0].0.runs_alone());
    let mut runs = Vec::new();
    for (jobs, clusters) in [(light, options.parallel.max(1)), (alone, 1)] {
        let results = stream::iter(jobs).map(|job| perform(job, options));
        runs.extend(results.buffer_unordered(clusters).concat().await);
    }
    print!("{}", tables::format(&cases, &runs)?);
    let failed = runs.iter().filter(|run| run.has_failed).count();
    ensure!(failed == 0, "{failed} runs have failed, see above");
    Ok(())
}

fn jobs(cases: &[&'static Case], options: &Options) -> Vec<Job> {
    let mut jobs = Vec::new();
    for group in cases.chunk_by(|a, b| a.has(Variant::Busy) && b.has(Variant::Busy)) {
        for implementation in [Implementation::Primacy, Implementation::Patroni] {
            let case = group[0];
            let is_long = matches!(case.fault, Fault::StoreSlow | Fault::StoreDown);
            let runs = match implementation {
                Implementation::Primacy if is_long => options.faults.max(1),
                Implementation::Primacy => options.outages,
                Implementation::Patroni if case.has(Variant::Embedded) => 0,
                Implementation::Patroni => options.patroni_runs(),
            };
            // Members remember needless failovers, so each series of pauses needs a new cluster.
            let (clusters, runs) = match case.fault {
                Fault::Pauses => (runs, 1),
                _ => (runs.min(1), runs),
            };
            jobs.extend((0..clusters).map(|_| Job {
                implementation,
                cases: group.iter().map(|case| (*case, runs)).collect(),
            }));
        }
    }
    jobs
}

/// Performs the runs of a job. A row ends with its first failure.
async fn perform(job: Job, options: &Options) -> Vec<Run> {
    let (implementation, mut runs) = (job.implementation, Vec::new());
    let mut subject: Option<Subject> = None;
    for (case, count) in job.cases {
        for number in 0..count {
            let mut run = Run {
                case,
                implementation,
                outage: None,
                failovers: None,
                wal: None,
                recovery: None,
                has_failed: false,
            };
            let attempt = async {
                if let Some(unfit) = subject.take_if(|it| !it.is_fit_for(case)) {
                    unfit.finish();
                }
                let mut used = match subject.take() {
                    Some(used) => used,
                    None => Subject::start(case, implementation, options).await?,
                };
                used.measure(&mut run, number, options).await?;
                subject = Some(used);
                anyhow::Ok(())
            };
            let error = attempt.await.err();
            run.has_failed = error.is_some();
            eprintln!("{implementation:?}, {}: {}", case.name, tables::line(&run));
            runs.push(run);
            if let Some(error) = error {
                eprintln!("{error:#}");
                break;
            }
        }
    }
    if let Some(subject) = subject {
        subject.finish();
    }
    runs
}
