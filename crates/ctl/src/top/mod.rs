//! The live view of `primacy top` and `primacy demo`.
//!
//! Operators need it most during a failure. So the store and each member are polled by their own tasks, and neither
//! drawing nor a key waits for a response.

mod draw;
mod extension;

mod terminal;
#[cfg(test)]
mod tests;
mod view;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use primacy_client::observe::monitor::Monitor;
use primacy_client::operations::Action;
use primacy_client::{Remote, Target};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use self::extension::{Extension, Extras, Panel};
use self::terminal::Terminal;
use self::view::{Effect, View};
use crate::cli::{Reading, read};
use crate::context::Context;
use crate::{CommandEnvironment, Failure, Program};

/// Time between two frames if no key is pressed.
const FRAME_INTERVAL: Duration = Duration::from_millis(200);

/// Shows the cluster of an agent's configuration file until the user quits. The environment is ignored.
///
/// # Errors
/// The file or the terminal cannot be used.
pub async fn show(
    config: &Path,
    interval: Duration,
    extension: &mut dyn Extension,
) -> Result<(), Failure> {
    let arguments = vec!["top".into(), "-c".into(), config.into()];
    let Reading::Command(parsed) = read(Program::Primacy, arguments)? else {
        unreachable!("the arguments do not ask for help");
    };
    let surroundings = CommandEnvironment {
        variables: BTreeMap::new(),
        ..CommandEnvironment::of_process()
    };
    let context = Context::new(Program::Primacy, *parsed, surroundings)?;
    run(&context, interval, extension).await
}

pub(crate) async fn run(
    context: &Context,
    interval: Duration,
    extension: &mut dyn Extension,
) -> Result<(), Failure> {
    let target = context.target_of_own_group()?;
    let remote = Arc::new(context.connect()?);
    let mut view = View::new(&target, context.options.is_set("read-only"));
    let local = context.local_member(&target);
    let monitor = Monitor::start(remote.clone(), target.clone(), local, interval);
    let mut terminal = Terminal::open()?;
    // `temporary` has the requests that must restore a setting before the program ends.
    let (mut requests, mut temporary) = (JoinSet::new(), JoinSet::new());
    let running = watch::Sender::new(());
    let result = loop {
        let extras = extension.extras();
        view.expire_message(&monitor.snapshot(), std::time::Instant::now());
        let drawn =
            terminal.draw(|frame| draw::draw(frame, &mut view, &monitor.snapshot(), &extras));
        if let Err(error) = drawn {
            break Err(error.into());
        }
        tokio::select! {
            () = tokio::time::sleep(FRAME_INTERVAL) => {}
            Some(Ok(outcome)) = requests.join_next() => view.show(outcome),
            Some(Ok(outcome)) = temporary.join_next() => view.show(outcome),
            key = terminal.key() => match key.map_or(Effect::Quit, |key| view.press(key, &monitor.snapshot())) {
                Effect::None => {}
                Effect::Quit => break Ok(()),
                Effect::Perform(action) => {
                    let tasks = if action.needs_synchrony { &mut temporary } else { &mut requests };
                    tasks.spawn(perform(action, remote.clone(), target.clone(), running.subscribe()));
                }
                Effect::Forward(key) => extension.press(key),
            },
        }
    };
    drop((terminal, running));
    temporary.join_all().await;
    result
}

/// `running` closes when the user quits.
async fn perform(
    action: Box<Action>,
    remote: Arc<Remote>,
    target: Target,
    mut running: watch::Receiver<()>,
) -> String {
    let quit = async { _ = running.changed().await };
    let outcome = action.perform(&remote, &target, |_| (), quit).await;
    format!(
        "{}: {}: {}",
        action.title,
        outcome.status.name(),
        outcome.text
    )
}
