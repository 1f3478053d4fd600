//! Queries the role of each ZooKeeper server.

use futures_util::future::join_all;
use primacy_config::HostPort;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout_at;

use super::client::{Client, Failure};
use super::connection::{Connector, Limit};
use crate::{StoreMember, StoreMemberState};

/// Returns the voting servers, or none if a server does not permit the `srvr` command.
pub(super) async fn members(client: &Client, limit: Limit) -> Result<Vec<StoreMember>, Failure> {
    let mut servers = client.known_servers(limit).await?;
    servers.sort_by_key(ToString::to_string);
    let asked = servers.iter().map(|server| async {
        let asking = ask(&client.connector, server);
        let answer = timeout_at(limit.response(), asking).await;
        answer.unwrap_or_default()
    });
    let answers = join_all(asked).await;
    if answers.iter().any(|answer| answer.contains("whitelist")) {
        return Ok(Vec::new());
    }
    let member = |(server, answer): (HostPort, String)| {
        let mode = answer.lines().find_map(|line| line.strip_prefix("Mode: "));
        let state = match mode {
            Some("leader" | "standalone") => StoreMemberState::Leader,
            Some("observer") => return None,
            Some(_) => StoreMemberState::Follower,
            // The server is down or has no quorum.
            None => StoreMemberState::Silent,
        };
        let address = server.to_string();
        Some(StoreMember { address, state })
    };
    Ok(servers
        .into_iter()
        .zip(answers)
        .filter_map(member)
        .collect())
}

async fn ask(connector: &Connector, server: &HostPort) -> String {
    let mut answer = Vec::new();
    if let Ok(mut stream) = connector.dial(server).await
        && stream.write_all(b"srvr").await.is_ok()
    {
        // What arrived before an error may be the whole answer.
        let _ = stream.read_to_end(&mut answer).await;
    }
    String::from_utf8_lossy(&answer).into_owned()
}
