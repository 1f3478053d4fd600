//! The requests with which a command prepares a change of the primary site.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use primacy_model::ConnUrl;
use primacy_model::api::{UpstreamAddress, UpstreamResult, UpstreamResults};
use primacy_postgres::Server;
use tokio::time::Instant;

use super::Api;
use super::answer::Answer;
use crate::upstream::conninfo;

/// Maximum time for one login and its two queries. An operator who promotes a site after a disaster waits for it.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time for the checkpoints, as before a stop.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);

impl Api {
    /// `POST /check` with `upstreams`: logs in to each server with the replication role.
    pub(super) async fn check_upstreams(
        &self,
        addresses: Vec<UpstreamAddress>,
        caller: IpAddr,
    ) -> Result<UpstreamResults, Answer> {
        let server = self.server()?;
        for UpstreamAddress { host, port } in &addresses {
            tracing::info!(
                "{caller} requests a test of the replication login at {}:{port}",
                host.escape_debug()
            );
        }
        let trusts_caller = self.settings().access.is_guarded;
        let results = join_all(
            addresses
                .into_iter()
                .map(|it| test(server, it, trusts_caller)),
        )
        .await;
        Ok(UpstreamResults {
            problems: Vec::new(),
            upstreams: Some(results),
            login_inputs: server.login_inputs().map(|it| it.to_string()),
        })
    }

    /// `POST /checkpoint`.
    pub(super) async fn checkpoint(&self) -> Result<Answer, Answer> {
        let deadline = Instant::now() + CHECKPOINT_TIMEOUT;
        match self.server()?.shorten_shutdown_checkpoint(deadline).await {
            Ok(()) => Ok(Answer::text(200, "checkpoint completed")),
            Err(error) => Err(Answer::text(503, error.to_string())),
        }
    }

    pub(super) fn server(&self) -> Result<&Server, Answer> {
        let missing = || Answer::text(503, "the agent manages no server");
        self.server.as_ref().ok_or_else(missing)
    }
}

async fn test(server: &Server, upstream: UpstreamAddress, trusts_caller: bool) -> UpstreamResult {
    let UpstreamAddress { host, port } = upstream;
    let address = format!("{host}:{port}");
    let upstream = conninfo(
        &ConnUrl {
            host,
            port,
            database: None,
        }
        .into(),
    );
    let deadline = Instant::now() + UPSTREAM_TIMEOUT;
    let found = server
        .upstream_position(&upstream, trusts_caller, deadline)
        .await;
    let (location, accepts_writes) = found.as_ref().ok().copied().unzip();
    UpstreamResult {
        address,
        location,
        accepts_writes,
        error: found.err().map(|it| it.to_string()),
    }
}
