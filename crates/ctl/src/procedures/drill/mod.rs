//! `drill`: rehearses a failover on the real cluster, and reports what a client experienced.
//!
//! A drill causes an outage on purpose, so it starts only on a complete cluster that passes `check`. After the first
//! change, every path ends in the same way: settings are restored, commits are verified, and the state is reported.

mod client;
mod database;
mod interrupt;
mod options;

mod plan;
mod rehearsal;
mod report;
mod state;
mod window;

use jiff::Timestamp;
use primacy_client::long_operation::Kind;
use primacy_client::operations::overrides::Overrides;
use primacy_client::{Remote, Target};

use self::database::Database;
use self::interrupt::Interrupt;
use self::options::DrillOptions;
use self::plan::Plan;
use self::rehearsal::Rehearsal;
use self::report::{Report, Verdict};
use super::claim;
use crate::Failure;
use crate::console::ErrorStream;
use crate::context::Context;

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let options = DrillOptions::read(&context.options)?;
    let target = context.target_of_own_group()?;
    let remote = context.connect()?;
    if let Some(directory) = &options.report_directory {
        report::prepare_directory(directory)?;
    }
    let mut report = Report::new(&target);
    match rehearse(context, &remote, &target, &options, &mut report).await {
        Ok(()) => {}
        Err(Failure::Refused(reason)) => report.fail(Verdict::NotStarted, reason),
        Err(other) => return Err(other),
    }
    report.state = state::describe(&remote.read(&target).await);

    // The files come first: the terminal may be gone.
    let directory = options.report_directory.as_deref();
    let saved = directory.map(|directory| report.save(directory));
    context.console.write(&match options.json {
        true => report.json(),
        false => report.markdown(),
    })?;
    saved.transpose()?;
    match report.result {
        Verdict::Passed => Ok(()),
        Verdict::Failed | Verdict::Interrupted => Err(Failure::Reported(1)),
        Verdict::NotStarted => Err(Failure::Reported(3)),
    }
}

/// Checks, asks, and performs the drill. An error means that the leader and the settings were not touched.
async fn rehearse(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    options: &DrillOptions,
    report: &mut Report,
) -> Result<(), Failure> {
    if !options.wait {
        options.require_window().map_err(Failure::Refused)?;
    }
    claim::require_free(&remote.read(target).await?, Kind::Drill)?;
    let plan = Plan::new(remote, target, options, report).await?;
    let database = Database::new(context, options, &plan.cluster);
    database.test(options).await.map_err(Failure::Refused)?;
    context.console.error(&plan.describe(context, options));
    let question = format!("Start the drill on cluster {}?", target.scope);
    if !context.confirmed(&question).await? {
        return Err(Failure::Aborted);
    }
    if let Some(window) = options.window.as_ref().filter(|_| options.wait) {
        let text = format!("Waiting for the window {window}. Ctrl-C cancels the drill.\n");
        context.console.error(&text);
        window.opened().await;
    }
    if options.wait || !context.options.is_set("force") {
        plan.check_again(remote, target, options, report).await?;
    }
    options.require_window().map_err(Failure::Refused)?;

    let interrupt = Interrupt::listen(&context.console)?;
    let work = Box::pin(async {
        database.create_table().await.map_err(Failure::Refused)?;
        report.started_at = Timestamp::now();
        let rehearsal = Rehearsal {
            remote,
            target,
            options,
            plan: &plan,
            interrupt,
            client: client::Client::start(database),
            overrides: Overrides::new(remote, target),
            progress: ErrorStream::of(&context.console),
            report,
        };
        rehearsal.run().await;
        Ok(())
    });
    claim::during(context, remote, target, Kind::Drill, work).await?
}
