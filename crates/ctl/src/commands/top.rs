use std::io::IsTerminal;
use std::time::Duration;

use crate::context::Context;
use crate::error::refuse;
use crate::signals::termination;
use crate::{Failure, top};

/// Time between two requests to the store and to each member, unless `--interval` is given.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between them: each request makes an agent query its PostgreSQL.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// `top`: the live view. Patroni has no such command.
pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let interval = context
        .options
        .seconds("interval")?
        .unwrap_or(DEFAULT_INTERVAL);
    if !context.console.is_terminal() || !std::io::stdin().is_terminal() {
        refuse!("top needs a terminal. In a pipe, use `primacy list -W`");
    }
    let (terminated, mut extension) = (termination()?, ());
    tokio::select! {
        outcome = top::run(context, interval.max(MIN_INTERVAL), &mut extension) => outcome,
        () = terminated => Err(Failure::Aborted),
    }
}
