//! Watches the store through another host: for commands, and for hosts without a vote, which receive no log.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use primacy_net::Staggered;
use tokio::time::{Instant, sleep, timeout};

use crate::core::Core;
use crate::handshake::Link;
use crate::message::{Question, Reply, Request, Response};
use crate::peers::{AskError, Lane, Peers};
use crate::replica::Notice;
use crate::routes::{Routes, combined};
use crate::server::KEEPALIVE_INTERVAL;

/// Maximum time without a message before a watch tries another member.
const SILENCE_TIMEOUT: Duration = KEEPALIVE_INTERVAL.saturating_mul(3);

/// Maximum time for the watched host to respond after another host has served a request. A wrong guess costs the watchers a read.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Time between two attempts to start a watch.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Reports the changes below the prefix until the connection fails, or the host is found silent. Begins with
/// [`Notice::Replaced`], because earlier changes may have been missed.
pub(crate) async fn follow<F: Future<Output = ()>>(
    routes: &Routes,
    hosts: &[String],
    prefix: &str,
    report: impl Fn(Notice) -> F,
) {
    let following = async {
        let hosts = routes.ordered(hosts);
        let attempts =
            Staggered::new((0..hosts.len()).map(|rank| open(&routes.peers, hosts[rank], prefix)));
        let mut link = attempts.first_success().await.map_err(combined)?;
        let mut silence = pin!(until_silent(
            routes,
            link.member.clone().unwrap_or_default()
        ));
        report(Notice::Replaced).await;
        loop {
            let notice = tokio::select! {
                biased;
                notice = receive(&mut link) => notice?,
                () = &mut silence => return Ok::<(), AskError>(()),
            };
            if let Some(notice) = notice {
                report(notice).await;
            }
        }
    };
    if let Err(error) = following.await {
        tracing::debug!("raft: watch of {prefix}: {error}");
        sleep(RETRY_DELAY).await;
    }
}

/// Requests find a silent host long before a keepalive is missed.
async fn until_silent(routes: &Routes, host: String) {
    let mut serving = routes.serving.subscribe();
    while serving.changed().await.is_ok() {
        let is_passed_over = *serving.borrow() != host;
        let probe = routes.peers.ask(
            &host,
            Lane::Calls,
            &Request::Probe,
            Instant::now() + PROBE_TIMEOUT,
        );
        if is_passed_over && probe.await.is_err() {
            return;
        }
    }
}

/// Passes the voters' changes to this host's watchers whenever it has no vote.
pub(crate) async fn relay(core: &Core) -> Infallible {
    let replica = &core.incarnation().replica;
    loop {
        let voters = core.outside.lock().clone();
        match voters {
            Some(voters) => {
                follow(&core.routes, &voters, "", |it| async {
                    replica.announce(it)
                })
                .await
            }
            None => sleep(RETRY_DELAY).await,
        }
    }
}

async fn open(peers: &Peers, host: &str, prefix: &str) -> Result<Link, AskError> {
    let mut link = peers.dial(host).await?;
    let question = Question {
        id: 0,
        budget_ms: 0,
        origin: peers.identity.origin(),
        request: Request::Watch {
            prefix: prefix.to_owned(),
        },
    };
    link.sender.send(&question).await.map_err(lost)?;
    receive(&mut link).await?;
    Ok(link)
}

/// Returns `None` for a keepalive.
async fn receive(link: &mut Link) -> Result<Option<Notice>, AskError> {
    let response = timeout(SILENCE_TIMEOUT, link.receiver.receive()).await;
    let Response { reply, .. } = response.map_err(lost)?.map_err(lost)?;
    match reply {
        Reply::Changed(change) => Ok(Some(Notice::Changed(Arc::new(change)))),
        Reply::Resync => Ok(Some(Notice::Replaced)),
        Reply::Alive => Ok(None),
        Reply::Unavailable { reason } => Err(AskError::NotSent(reason)),
        _ => Err(lost("the reply does not fit the request")),
    }
}

fn lost(reason: impl ToString) -> AskError {
    AskError::Lost(reason.to_string())
}
