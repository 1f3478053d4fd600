//! The leader repeats the cheap part of `check`, and publishes its verdict.
//!
//! A busy host may miss one timeout. So bad news counts only if two checks in a row have found it.

use std::sync::Arc;
use std::time::Duration;

use primacy_config::Effective;
use primacy_dcs::Store;
use primacy_model::{State, Verdict};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::overload::unless_overloaded;
use crate::published::StatusSnapshot;
use crate::request::Request;
use crate::settings;

/// Time between two checks while a failover would work. A check costs each member a login on each other one.
const INTERVAL: Duration = Duration::from_secs(300);
/// The same while it would fail, so that the alert ends soon after the repair.
const FAILING_INTERVAL: Duration = Duration::from_secs(30);
/// Time from a change of the cluster to a check, and from bad news to its confirmation. A switchover is over by then.
const SETTLE_DELAY: Duration = Duration::from_secs(15);
/// Maximum number of problems in the member key, which every member reads.
const MAX_PROBLEMS: usize = 10;

pub(crate) async fn repeat(
    store: Arc<dyn Store>,
    mut status: watch::Receiver<Arc<StatusSnapshot>>,
    configuration: watch::Receiver<Arc<Effective>>,
    shell: mpsc::Sender<Request>,
) {
    loop {
        if status.wait_for(|it| is_responsible(it)).await.is_err() {
            return;
        }
        tokio::select! {
            () = judge_forever(&store, status.clone(), &configuration, &shell) => {}
            _ = status.wait_for(|it| !is_responsible(it)) => {}
        }
        let _ = shell.send(Request::Judged(None)).await;
    }
}

/// Without the store, and in a pause, other alerts say that no failover happens.
fn is_responsible(status: &StatusSnapshot) -> bool {
    status.lease_until.is_some()
        && status.state == State::Running
        && status.view.is_some()
        && !status.global.pause
}

async fn judge_forever(
    store: &Arc<dyn Store>,
    mut status: watch::Receiver<Arc<StatusSnapshot>>,
    configuration: &watch::Receiver<Arc<Effective>>,
    shell: &mpsc::Sender<Request>,
) {
    let mut previous = None;
    loop {
        sleep(SETTLE_DELAY).await;
        let (before, effective) = (
            Arc::clone(&status.borrow()),
            Arc::clone(&configuration.borrow()),
        );
        let check = primacy_client::observe::facts::routine_check(
            &effective.local,
            store.clone(),
            settings::peer_client(&effective.local),
            before.diagnosis.majority.clone(),
        );
        let found = unless_overloaded(Box::pin(check)).await.flatten();
        let verdict = found
            .as_ref()
            .and_then(|it| confirmed(it, previous.as_ref()));
        let interval = match &found {
            _ if verdict != found => SETTLE_DELAY,
            Some(it) if it.works => INTERVAL,
            _ => FAILING_INTERVAL,
        };
        // An old promise must not outlast its evidence.
        if found.is_none() && previous.is_none() && before.verdict.is_some() {
            let _ = shell.send(Request::Judged(None)).await;
        }
        previous = found;
        if let Some(mut verdict) = verdict {
            match (
                before.verdict.as_ref().is_none_or(|it| it.works),
                verdict.works,
            ) {
                (true, false) => tracing::warn!("{}", verdict.text),
                (false, true) => tracing::info!("{}", verdict.text),
                _ => {}
            }
            verdict.problems.truncate(MAX_PROBLEMS);
            let _ = shell.send(Request::Judged(Some(Arc::new(verdict)))).await;
        }
        let known = shape(&before);
        let _ = timeout(
            interval - SETTLE_DELAY,
            status.wait_for(|it| shape(it) != known),
        )
        .await;
    }
}

/// Returns what may be published of a result.
fn confirmed(found: &Verdict, previous: Option<&Verdict>) -> Option<Verdict> {
    let mut verdict = found.clone();
    verdict
        .problems
        .retain(|new| previous.is_some_and(|it| it.problems.iter().any(|old| old.is_same(new))));
    (found.works || previous.is_some_and(|it| !it.works)).then_some(verdict)
}

/// Returns the parts of the cluster whose change may change the verdict.
fn shape(status: &StatusSnapshot) -> impl PartialEq + use<> {
    status.view.as_ref().map(|cluster| {
        let members = cluster
            .members
            .iter()
            .map(|it| &it.data)
            .map(|it| (it.state, it.replication_state, it.problems.len()));
        (
            Vec::from_iter(members),
            cluster.sync.version,
            cluster.config.as_ref().map(|it| it.version),
            cluster.status.retain_slots.len(),
        )
    })
}

#[cfg(test)]
mod tests {
    use primacy_model::{Problem, ProblemKind};

    use super::*;

    #[test]
    fn one_bad_result_is_no_alarm() {
        let good = Verdict {
            at: jiff::Timestamp::UNIX_EPOCH,
            works: true,
            text: String::new(),
            problems: Vec::new(),
        };
        let slow = Verdict {
            problems: vec![Problem::new(ProblemKind::Unreachable, "pg3", "timeout")],
            ..good.clone()
        };
        let bad = Verdict {
            works: false,
            ..slow.clone()
        };
        for (previous, found, expected) in [
            (&good, &bad, None),
            (&bad, &bad, Some(&bad)),
            (&bad, &good, Some(&good)),
            (&good, &slow, Some(&good)),
            (&slow, &slow, Some(&slow)),
        ] {
            assert_eq!(confirmed(found, Some(previous)).as_ref(), expected);
        }
    }
}
