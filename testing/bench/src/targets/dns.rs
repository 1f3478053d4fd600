//! The name server of the benchmark's own network namespace. It resolves every name to 127.0.0.1, and can be slow for one cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use parking_lot::Mutex;
use primacy_testkit::TestCluster;
use tokio::net::UdpSocket;

const HEADER_BYTES: usize = 12;

/// The end of a question for an IPv4 address: type A, class IN.
const IPV4: [u8; 4] = [0, 1, 0, 1];

/// A record for the name in the question: no time to live, and the address.
const RECORD: [u8; 16] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 1];

/// The delay of responses, by the label that the names of a cluster have in common.
static DELAYS: Mutex<BTreeMap<String, Duration>> = Mutex::new(BTreeMap::new());

fn label(cluster: &TestCluster) -> String {
    format!("cluster{:05}", cluster.agents[0].rest_port)
}

/// Returns the host name of a member.
pub(super) fn name(cluster: &TestCluster, member: usize) -> String {
    format!("{}.{}.test", cluster.agents[member].name, label(cluster))
}

pub(super) fn delay(cluster: &TestCluster, delay: Duration) {
    DELAYS.lock().insert(label(cluster), delay);
}

/// Starts the server. The process must be [isolated](crate::isolation).
pub(super) async fn serve() -> Result<()> {
    let socket = UdpSocket::bind("127.0.0.1:53").await;
    let socket = Arc::new(socket.context("cannot start the name server")?);
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
            let Some(response) = response(&buffer[..length]) else {
                continue;
            };
            let text = String::from_utf8_lossy(&response);
            let delays = DELAYS.lock();
            let found = delays.iter().find(|(label, _)| text.contains(*label));
            let delay = found.map_or(Duration::ZERO, |(_, delay)| *delay);
            let socket = Arc::clone(&socket);
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                socket.send_to(&response, client).await
            });
        }
    });
    Ok(())
}

fn response(query: &[u8]) -> Option<Vec<u8>> {
    let rest = query.get(HEADER_BYTES..)?;
    let name_bytes = rest.iter().position(|byte| *byte == 0)? + 1;
    let question = rest.get(..name_bytes + IPV4.len())?;
    let has_record = question.ends_with(&IPV4);
    // A response without an error, with one question.
    let header = [0x81, 0x80, 0, 1, 0, u8::from(has_record), 0, 0, 0, 0];
    let record: &[u8] = if has_record { &RECORD } else { &[] };
    Some([&query[..2], &header, question, record].concat())
}
