//! `primacy demo`: runs three members with the embedded store in a temporary directory, writes to them through a router, and injects faults.
//!
//! The `cleanup` module removes all processes and files, even if the demo is killed.

mod account;
mod cleanup;
mod cluster;
mod events;
mod interactive;
mod process;
mod report;
mod scenario;
mod setup;
mod status;
mod timeline;
mod writer;

use std::fmt;
use std::io::{IsTerminal, stdin, stdout};
use std::path::PathBuf;
use std::pin::Pin;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use cleanup::Cleaner;
use scenario::Demo;
use setup::Setup;
use tokio::signal::unix::{SignalKind, signal};

/// A fault that the demo can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    /// SIGKILL to the primary's agent and postmaster.
    KillNode,
    /// SIGKILL to the primary's postmaster.
    KillPostgres,
    /// A switchover through the REST API.
    Switchover,
    /// SIGSTOP to the primary's agent.
    FreezeAgent,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fault::KillNode => "kill-node",
            Fault::KillPostgres => "kill-postgres",
            Fault::Switchover => "switchover",
            Fault::FreezeAgent => "freeze-agent",
        })
    }
}

/// Run a three-member demo cluster and trigger failovers
#[derive(Clone, Debug, clap::Args)]
pub struct DemoArgs {
    /// Cause this fault without the interactive view, let the member rejoin, print a report, and exit
    #[arg(long, value_name = "FAULT")]
    pub scenario: Option<Fault>,
    /// Print the report as one JSON object
    #[arg(long, requires = "scenario")]
    pub json: bool,
    /// Format of the report
    #[arg(long, short, requires = "scenario", value_parser = ["pretty", "json"])]
    pub format: Option<String>,
    /// Report all events of a fault, not only the main ones
    #[arg(long)]
    pub verbose: bool,
    /// Keep the demo's directory with its logs and data after the demo ends
    #[arg(long)]
    pub keep: bool,
    /// Directory of the PostgreSQL server binaries
    #[arg(long, value_name = "DIR")]
    pub bin_dir: Option<PathBuf>,
    /// Wait until standard input closes, then stop the demo in this directory and remove the directory
    #[arg(long, value_name = "DIR", hide = true, conflicts_with = "scenario")]
    pub clean_up: Option<PathBuf>,
}

/// Runs the demo until the user quits or the scenario ends.
///
/// # Errors
/// The demo could not run. A scenario that runs and fails returns a failure exit code instead.
pub fn run(args: DemoArgs) -> Pin<Box<dyn Future<Output = anyhow::Result<ExitCode>>>> {
    Box::pin(run_demo(args))
}

async fn run_demo(mut args: DemoArgs) -> anyhow::Result<ExitCode> {
    args.json |= args.format.as_deref() == Some("json");
    if let Some(directory) = &args.clean_up {
        cleanup::wait_and_clean_up(directory, args.keep)?;
        return Ok(ExitCode::SUCCESS);
    }
    ensure!(
        args.scenario.is_some() || stdin().is_terminal() && stdout().is_terminal(),
        "the live view needs a terminal; without one, choose a fault: \
         --scenario kill-node|kill-postgres|switchover|freeze-agent"
    );
    // Install the signal handlers before there is anything to clean up.
    let interrupted = interruption()?;
    let executable = account::leave_root()?;
    let bin_dir = setup::find_bin_dir(args.bin_dir.as_deref())?;
    let directory = setup::create_directory()?;
    let kept = args.keep.then(|| directory.clone());
    let cleaner = Cleaner::start(&executable, &directory, args.keep)
        .inspect_err(|_| _ = std::fs::remove_dir(&directory))?;
    let demo = async {
        let setup = Setup::new(executable, directory, &bin_dir)?;
        match args.scenario {
            Some(fault) => run_scenario(setup, fault, &args).await,
            None => interactive::run(Arc::new(Demo::start(setup)?), args.verbose)
                .await
                .map(|()| ExitCode::SUCCESS),
        }
    };
    let ended = tokio::select! {
        ended = demo => ended,
        code = interrupted => Ok(code),
    };
    drop(cleaner);
    if let Some(directory) = kept {
        eprintln!("logs and data are in {}", directory.display());
    }
    ended
}

/// Waits for a termination signal and returns the exit code that shells expect for it.
fn interruption() -> anyhow::Result<impl Future<Output = ExitCode>> {
    let listen = |kind| signal(kind).context("cannot listen to signals");
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let mut hang_up = listen(SignalKind::hangup())?;
    Ok(async move {
        let kind = tokio::select! {
            _ = interrupt.recv() => SignalKind::interrupt(),
            _ = terminate.recv() => SignalKind::terminate(),
            _ = hang_up.recv() => SignalKind::hangup(),
        };
        ExitCode::from(128 + kind.as_raw_value() as u8)
    })
}

async fn run_scenario(setup: Setup, fault: Fault, args: &DemoArgs) -> anyhow::Result<ExitCode> {
    let say = |text: &str| {
        if !args.json {
            eprintln!("{text}");
        }
    };
    say("starting three members ...");
    let demo = Demo::start(setup)?;
    demo.ready().await?;
    say(&demo.cluster.console());
    say(&format!(
        "the cluster is complete and written to; {fault} ..."
    ));
    let report = scenario::run(&demo, fault).await?;
    if args.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        print!("\n{}\n{report}", report.events(args.verbose));
    }
    Ok(match report.is_success() {
        true => ExitCode::SUCCESS,
        false => {
            eprintln!(
                "{fault}: {}",
                report.problem.as_deref().unwrap_or("not as it must be")
            );
            ExitCode::FAILURE
        }
    })
}
