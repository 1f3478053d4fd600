//! `primacy sessions`, and what `switchover` says about the sessions of routers.

use std::time::{Duration, Instant};

use itertools::Itertools;
use primacy_client::members::{leader, responsive_first};
use primacy_client::{Remote, global_config};
use primacy_model::routing::{LONG_TRANSACTION_AGE, ListedSession, RouterSessions, RouterStatus};
use primacy_model::{Cluster, Problem, ProblemKind};
use primacy_net::Method;

use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::render::{Format, session_table};

/// Maximum time to find out whether there are routers. A leader that does not respond must not delay its switchover.
const ROUTERS_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between two lists while the command waits for sessions.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time to wait after a switchover until each session has moved or is closed.
const MOVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of sessions that `switchover` prints.
const MAX_SHOWN: usize = 20;

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let format = context.options.format()?;
    let (target, remote) = (context.target_of_own_group()?, context.connect()?);
    let routers = fetch(&remote, &remote.read(&target).await?)
        .await
        .map_err(Failure::refused)?;
    let is_closed = context.options.is_set("closed");
    if routers.is_empty() {
        context.warn("No router is connected to this cluster");
    }
    for RouterSessions { address, sessions } in &routers {
        match sessions.as_ref().map(|it| it.omitted) {
            None => context.warn(unlisted(address)),
            Some(omitted @ 1..) if !is_closed => context.warn(format!(
                "The router at {address:?} has {omitted} more sessions"
            )),
            Some(_) => {}
        }
    }
    context.console.write(&session_table(
        &select(&routers, |it| it.closed_ms.is_some() == is_closed),
        format,
    ))
}

/// Prints the sessions that a switchover would close, and returns whether there are routers. With `--keep-sessions`, waits up to
/// `drain_timeout` until there are no such sessions, and fails otherwise.
pub(super) async fn announce(
    context: &mut Context,
    remote: &Remote,
    cluster: &Cluster,
) -> Result<bool, Failure> {
    let must_keep = context.options.is_set("keep-sessions");
    let Some(leader) = leader(cluster) else {
        return Ok(false);
    };
    let answer = remote.get(&leader, "routing", ROUTERS_TIMEOUT).await;
    let known = answer
        .ok()
        .and_then(|it| serde_json::from_str::<serde_json::Value>(&it.body).ok())
        .unwrap_or_default();
    let mut problems = Problem::distinct(
        [
            Problem::list_from_json(&known["problems"]),
            cluster.problems(),
        ]
        .concat(),
    );
    problems.retain(|it| it.is(ProblemKind::RouterLost) || it.is(ProblemKind::RouterCannotUse));
    for line in primacy_client::check::problem_lines(&problems) {
        context.print(line)?;
    }
    if must_keep && !problems.is_empty() {
        refuse!(
            "No switchover was requested. Repair the router, or run the command without --keep-sessions"
        );
    }
    if RouterStatus::list_from_json(&known).is_empty() && !must_keep {
        return Ok(false);
    }
    let deadline = Instant::now() + global_config(cluster).drain_timeout;
    loop {
        let routers = match fetch(remote, cluster).await {
            Ok(routers) => routers,
            Err(error) if must_keep => refuse!("{error}"),
            Err(_) => return Ok(false),
        };
        let at_risk = select(&routers, |it| {
            let is_long =
                it.transaction_ms.map(Duration::from_millis) >= Some(LONG_TRANSACTION_AGE);
            it.closed_ms.is_none()
                && it.member.as_deref() == Some(&leader.name)
                && (it.reason.is_some() || is_long)
        });
        if must_keep && !at_risk.is_empty() && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        show(
            context,
            "A switchover would close these sessions, or end their transactions after drain_timeout:",
            &at_risk,
        )?;
        match routers.iter().find(|it| it.sessions.is_none()) {
            Some(router) if must_keep => refuse!("{}", unlisted(&router.address)),
            Some(router) => context.warn(unlisted(&router.address)),
            None => {}
        }
        if must_keep && !at_risk.is_empty() {
            refuse!(
                "No switchover was requested. End these sessions, or run the command without --keep-sessions"
            );
        }
        return Ok(true);
    }
}

/// Prints the sessions that the routers have closed or interrupted since `began`.
pub(super) async fn report(
    context: &mut Context,
    remote: &Remote,
    cluster: &Cluster,
    began: Instant,
) -> Result<(), Failure> {
    let deadline = Instant::now() + MOVE_TIMEOUT;
    let routers = loop {
        match fetch(remote, cluster).await {
            Ok(routers)
                if Instant::now() >= deadline
                    || select(&routers, |it| it.closed_ms.is_none() && it.member.is_none())
                        .is_empty() =>
            {
                break routers;
            }
            Ok(_) => tokio::time::sleep(POLL_INTERVAL).await,
            Err(error) => {
                context.warn(error);
                return Ok(());
            }
        }
    };
    let closed = select(&routers, |it| {
        it.closed_ms
            .is_some_and(|ms| Duration::from_millis(ms) <= began.elapsed())
    });
    if closed.is_empty() && routers.iter().all(|it| it.sessions.is_some()) {
        return context.print("The routers have closed no session.");
    }
    show(
        context,
        "The routers have closed these sessions, or ended their transactions:",
        &closed,
    )
}

/// Asks the members in turn. Each router polls all of them.
async fn fetch(remote: &Remote, cluster: &Cluster) -> Result<Vec<RouterSessions>, String> {
    let mut error = "the cluster has no members".to_owned();
    for member in &responsive_first(cluster).await {
        error = match remote.request(member, Method::POST, "sessions", None).await {
            Ok(answer) => match serde_json::from_str(&answer.body).and_then(
                |mut it: serde_json::Map<_, _>| {
                    serde_json::from_value(it.remove("routers").unwrap_or_default())
                },
            ) {
                Ok(routers) => return Ok(routers),
                Err(_) => format!("{} responds with status {}", member.name, answer.status),
            },
            Err(error) => error,
        };
    }
    Err(format!(
        "The sessions are unknown: {error}. The list needs an agent of Primacy 0.3 or later, and its REST credentials"
    ))
}

fn unlisted(address: &str) -> String {
    format!(
        "The router at {address:?} has not listed its sessions. It is too busy, or older than Primacy 0.3"
    )
}

fn select(
    routers: &[RouterSessions],
    is_wanted: impl Fn(&ListedSession) -> bool,
) -> Vec<(&str, &ListedSession)> {
    let all = routers
        .iter()
        .sorted_by_key(|it| &it.address)
        .flat_map(|router| {
            let sessions = router
                .sessions
                .iter()
                .flat_map(|list| list.open.iter().chain(&list.closed));
            sessions.map(|session| (router.address.as_str(), session))
        });
    all.filter(|(_, session)| is_wanted(session)).collect()
}

fn show(
    context: &mut Context,
    heading: &str,
    sessions: &[(&str, &ListedSession)],
) -> Result<(), Failure> {
    let (shown, more) = sessions.split_at(sessions.len().min(MAX_SHOWN));
    if !shown.is_empty() {
        context.print(heading)?;
        context
            .console
            .write(&session_table(shown, Format::Pretty))?;
    }
    if !more.is_empty() {
        context.print(format!("and {} more: see `primacy sessions`", more.len()))?;
    }
    Ok(())
}
