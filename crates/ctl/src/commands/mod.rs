//! The commands, one per module.

mod check;
mod dsn;
mod edit_config;
mod flush;
mod haproxy_config;
mod history;
mod list;
mod pause;
mod query;
mod reinit;
mod reload;
mod remove;
mod restart;
mod sessions;
mod show_config;
mod standby_cluster;
mod store;
mod strict;
mod switchover;
mod test_notification;
mod top;
mod version;
mod why;

use std::ffi::OsString;
use std::pin::Pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use itertools::Itertools;
use primacy_dcs::{Outcome, StoreError};
use primacy_model::MemberName;

use crate::cli::{MEMBER_COMMANDS, Parsed, Reading, read, usage_text};
use crate::context::Context;
use crate::procedures::{backup, drill, forget, planned, restore, setup, upgrade};
use crate::{CommandEnvironment, Failure, Program};

/// Runs a command line. `arguments` excludes the program name.
///
/// Exit codes: 0 for success, and unless they are strict also if members refused; 1 if the command failed or was aborted; 2 for a usage error. `check`, `drill`,
/// and `upgrade` have their own codes.
pub fn run(
    program: Program,
    arguments: Vec<OsString>,
    surroundings: CommandEnvironment,
) -> Pin<Box<dyn Future<Output = ExitCode>>> {
    Box::pin(run_line(program, arguments, surroundings))
}

async fn run_line(
    program: Program,
    arguments: Vec<OsString>,
    mut surroundings: CommandEnvironment,
) -> ExitCode {
    let parsed = match read(program, arguments) {
        Ok(Reading::Command(parsed)) => *parsed,
        Ok(Reading::Help { text, asked: true }) => {
            return match surroundings.console.write(&text) {
                Ok(()) => ExitCode::SUCCESS,
                Err(_) => ExitCode::FAILURE,
            };
        }
        Ok(Reading::Help { text, asked: false }) => {
            surroundings.console.error(&text);
            return ExitCode::from(2);
        }
        Err(failure) => {
            return report(program, &failure, &mut |text| {
                surroundings.console.error(text)
            });
        }
    };
    let (terminal_in_use, asking) = (
        surroundings.console.terminal_in_use(),
        surroundings.console.asking(),
    );
    let command = parsed.command.clone();
    let mut errors = crate::console::ErrorStream::of(&surroundings.console);
    let outcome = tokio::select! {
        // A command that handles Ctrl-C leaves the next one to this branch, which must have seen the first by then.
        biased;
        () = interrupted(terminal_in_use) => {
            if !asking.load(Ordering::Relaxed) {
                errors.write("\n");
            }
            Err(Failure::Aborted)
        }
        outcome = carry_out(program, &command, parsed, surroundings) => outcome,
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => report(program, &failure, &mut |text| errors.write(text)),
    }
}

fn report(program: Program, failure: &Failure, error: &mut dyn FnMut(&str)) -> ExitCode {
    match failure {
        Failure::Usage { command, text } => {
            error(&usage_text(program, command.as_deref(), text));
            ExitCode::from(2)
        }
        Failure::Option(text) => {
            error(&format!("Error: {text}\n"));
            ExitCode::from(2)
        }
        Failure::Aborted => {
            error("Aborted!\n");
            ExitCode::FAILURE
        }
        Failure::Reported(code) => ExitCode::from(*code),
        Failure::Untested(text) => {
            error(&format!("Error: {text}\n"));
            ExitCode::from(3)
        }
        other => {
            error(&format!("Error: {other}\n"));
            ExitCode::FAILURE
        }
    }
}

/// Resolves at Ctrl-C, unless that was meant for the editor or the pager.
async fn interrupted(terminal_in_use: Arc<AtomicBool>) {
    while tokio::signal::ctrl_c().await.is_ok() {
        if !terminal_in_use.load(Ordering::Relaxed) {
            return;
        }
    }
    std::future::pending().await
}

async fn carry_out(
    program: Program,
    command: &str,
    parsed: Parsed,
    surroundings: CommandEnvironment,
) -> Result<(), Failure> {
    let is_check = command == "check"
        || program == Program::Primacy
            && command == "switchover"
            && parsed.options.is_set("dry-run");
    let mut context =
        Context::new(program, parsed, surroundings).map_err(|failure| match is_check {
            true => Failure::Untested(failure.to_string()),
            false => failure,
        })?;
    let advice = context.missing_configuration();
    match (dispatch(&mut context, command).await, advice) {
        (Err(Failure::Refused(_)), Some(advice)) => Err(Failure::Refused(advice)),
        (Err(Failure::Untested(_)), Some(advice)) => Err(Failure::Untested(advice)),
        (Err(Failure::NoMajority(problem)), _) => Err(Failure::NoMajority(
            check::unfinished_rekey(&context).map_or(problem, Box::new),
        )),
        (Ok(()), _) if !context.shortfalls.is_empty() => {
            Err(Failure::Refused(context.shortfalls.join("; ")))
        }
        (result, _) => result,
    }
}

async fn dispatch(context: &mut Context, command: &str) -> Result<(), Failure> {
    for warning in context.options.ignored() {
        context.warn(warning);
    }
    if context.program == Program::Primacy && MEMBER_COMMANDS.contains(&command) {
        context.options.begins_with_member = crate::choice::begins_with_member(context).await?;
    }
    match command {
        "backup" => backup::run(context).await,
        "restore" => restore::run(context).await,
        "init" => setup::init::run(context).await,
        "invite" => setup::invite::run(context).await,
        "join" => setup::join::run(context).await,
        "rekey" => setup::rekey::run(context).await,
        "check" => check::run(context).await,
        "console" => crate::web::run(context).await,
        "demote-cluster" => standby_cluster::run(context, standby_cluster::Kind::Demote).await,
        "sessions" => sessions::run(context).await,
        "drill" => drill::run(context).await,
        "dsn" => dsn::run(context).await,
        "edit-config" => edit_config::run(context).await,
        "failover" => switchover::run(context, switchover::Kind::Failover).await,
        "flush" => flush::run(context).await,
        "forget" => forget::run(context).await,
        "haproxy-config" => haproxy_config::run(context).await,
        "history" => history::run(context).await,
        "list" => list::run(context, list::Shape::Table).await,
        "pause" => pause::run(context, true).await,
        "promote-cluster" => standby_cluster::run(context, standby_cluster::Kind::Promote).await,
        "query" => query::run(context).await,
        "reinit" => reinit::run(context).await,
        "reload" => reload::run(context).await,
        "remove" => remove::run(context).await,
        "restart" => restart::run(context).await,
        "resume" => pause::run(context, false).await,
        "show-config" => show_config::run(context).await,
        "store" => store::run(context).await,
        "switchover" => switchover::run(context, switchover::Kind::Switchover).await,
        "switchover-site" => planned::sites::run(context).await,
        "test-notification" => test_notification::run(context).await,
        "top" => top::run(context).await,
        "topology" => list::run(context, list::Shape::Tree).await,
        "upgrade" => upgrade::run(context).await,
        "version" => version::run(context).await,
        "why" => why::run(context).await,
        unknown => Err(Failure::Usage {
            command: None,
            text: format!("No such command '{unknown}'."),
        }),
    }
}

/// Fails if any member did not respond. As in patronictl, that gives exit code 1, whereas a member's refusal does not.
fn all_answered(silent: &[&MemberName]) -> Result<(), Failure> {
    if silent.is_empty() {
        return Ok(());
    }
    let names = silent.iter().join(", ");
    Err(Failure::refused(format!("no answer from {names}")))
}

/// Converts the outcome of a write. `conflict` is the error text for a failed precondition.
fn written(outcome: Result<Outcome, StoreError>, conflict: &str) -> Result<(), Failure> {
    match outcome? {
        Outcome::Done(_) => Ok(()),
        Outcome::ConditionFailed => Err(Failure::refused(conflict)),
    }
}
