//! Queries the role of each ZooKeeper server.

use futures_util::future::join_all;
use primacy_config::HostPort;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout_at;

use super::client::{Client, Failure};
use super::connection::{Connector, Limit};
use super::servers::Server;
use crate::{StoreMember, StoreMemberState};

/// Returns the voting servers, or none if a server does not permit the `srvr` command.
pub(super) async fn members(client: &Client, limit: Limit) -> Result<Vec<StoreMember>, Failure> {
    let mut names = client.servers(limit).await?.all(limit.response()).await;
    names.sort_by_key(|(name, _)| name.to_string());
    let asked = names
        .into_iter()
        .map(|(name, servers)| ask_all(&client.connector, name, servers, limit));
    let (servers, answers): (Vec<_>, Vec<_>) = join_all(asked).await.into_iter().flatten().unzip();
    if answers.iter().any(|answer| answer.contains("whitelist")) {
        return Ok(Vec::new());
    }
    let member = |(address, answer): (String, String)| {
        let mode = answer.lines().find_map(|line| line.strip_prefix("Mode: "));
        let state = match mode {
            Some("leader" | "standalone") => StoreMemberState::Leader,
            Some("observer") => return None,
            Some(_) => StoreMemberState::Follower,
            // The server is down or has no quorum.
            None => StoreMemberState::Silent,
        };
        Some(StoreMember {
            address,
            state,
            site: None,
        })
    };
    Ok(servers
        .into_iter()
        .zip(answers)
        .filter_map(member)
        .collect())
}

/// Returns the address and the answer of each server of one name.
async fn ask_all(
    connector: &Connector,
    name: HostPort,
    mut servers: Vec<Server>,
    limit: Limit,
) -> Vec<(String, String)> {
    servers.sort_by_key(|server| server.address);
    let asked = servers.iter().map(|server| async move {
        let answer = timeout_at(limit.response(), ask(connector, server)).await;
        (server.address, answer.unwrap_or_default())
    });
    // A server may have an address of each family, and must count once.
    let (v4, v6): (Vec<_>, Vec<_>) = join_all(asked)
        .await
        .into_iter()
        .partition(|(address, _)| address.is_ipv4());
    let mut answers = std::cmp::max_by_key(v6, v4, |family| {
        let responding = family.iter().filter(|(_, answer)| !answer.is_empty());
        (responding.count(), family.len())
    });
    if answers.len() <= 1 {
        let answer = answers.pop().map(|(_, answer)| answer);
        return vec![(name.to_string(), answer.unwrap_or_default())];
    }
    let named = answers.into_iter();
    named
        .map(|(address, answer)| (address.to_string(), answer))
        .collect()
}

async fn ask(connector: &Connector, server: &Server) -> String {
    let mut answer = Vec::new();
    if let Ok(mut stream) = connector.dial(server).await
        && stream.write_all(b"srvr").await.is_ok()
    {
        // What arrived before an error may be the whole answer.
        let _ = stream.read_to_end(&mut answer).await;
    }
    String::from_utf8_lossy(&answer).into_owned()
}
