//! The requests with which a command prepares a change of the primary site.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use primacy_model::ConnUrl;
use primacy_postgres::Server;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::Api;
use super::answer::Answer;
use crate::upstream::conninfo;

/// Maximum time for one login and its two queries. An operator who promotes a site after a disaster waits for it.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time for the checkpoints, as before a stop.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);
/// More servers than a site has. Each costs a connection.
const MAX_UPSTREAMS: usize = 64;

impl Api {
    /// `POST /check` with `upstreams`: logs in to each server with the replication role.
    pub(super) async fn check_upstreams(
        &self,
        upstreams: &Value,
        caller: IpAddr,
    ) -> Result<Answer, Answer> {
        let address = |it: &Value| {
            Some(ConnUrl {
                host: it["host"].as_str()?.to_owned(),
                port: it["port"].as_u64()?.try_into().ok()?,
                database: None,
            })
        };
        let list = upstreams.as_array().filter(|it| it.len() <= MAX_UPSTREAMS);
        let Some(addresses): Option<Vec<_>> = list.and_then(|it| it.iter().map(address).collect())
        else {
            let text = format!(
                "upstreams must be a list of at most {MAX_UPSTREAMS} objects with host and port"
            );
            return Err(Answer::text(400, text));
        };
        let server = self.server()?;
        for ConnUrl { host, port, .. } in &addresses {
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
        let inputs = server.login_inputs().map(|it| it.to_string());
        Ok(Answer::json(
            200,
            json!({"problems": [], "upstreams": results, "login_inputs": inputs}),
        ))
    }

    /// `POST /checkpoint`.
    pub(super) async fn checkpoint(&self) -> Result<Answer, Answer> {
        let deadline = Instant::now() + CHECKPOINT_TIMEOUT;
        match self.server()?.shorten_shutdown_checkpoint(deadline).await {
            Ok(()) => Ok(Answer::text(200, "checkpoint completed")),
            Err(error) => Err(Answer::text(503, error.to_string())),
        }
    }

    fn server(&self) -> Result<&Server, Answer> {
        let missing = || Answer::text(503, "the agent manages no server");
        self.server.as_ref().ok_or_else(missing)
    }
}

async fn test(server: &Server, upstream: ConnUrl, trusts_caller: bool) -> Value {
    let address = format!("{}:{}", upstream.host, upstream.port);
    let deadline = Instant::now() + UPSTREAM_TIMEOUT;
    match server
        .upstream_position(&conninfo(&upstream.into()), trusts_caller, deadline)
        .await
    {
        Ok((location, accepts_writes)) => {
            json!({"address": address, "location": location, "accepts_writes": accepts_writes})
        }
        Err(error) => json!({"address": address, "error": error.to_string()}),
    }
}
