//! Asks the server of another member whether it is a primary, when that member's agent cannot tell.

use std::time::Duration;

use primacy_model::PrimaryTest;
use tokio::time::{Instant, timeout_at};

use crate::health::probe::greet;
use crate::{Conninfo, Server, WalsenderClient};

/// Maximum time for the TCP handshake, which the kernel of even a saturated host completes at once. A failed host delays a leader race
/// by this time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum time for the whole answer. A leader race that follows must still find its view of the cluster current.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);

impl Server {
    /// Returns whether a primary runs at this address.
    pub async fn finds_primary(&self, host: &str, port: u16, test: PrimaryTest) -> bool {
        let began = Instant::now();
        let (connected_by, deadline) = (began + HANDSHAKE_TIMEOUT, began + ANSWER_TIMEOUT);
        let connection = primacy_net::connect_at_once(host, port, connected_by);
        let Ok(Ok(stream)) = timeout_at(connected_by, connection).await else {
            return false;
        };
        // A proxy accepts the connection for a server that has stopped, and closes it.
        if let Ok(Err(_)) = timeout_at(deadline, greet(stream)).await {
            return false;
        }
        let server = (Conninfo::default().with("host", host)).with("port", &port.to_string());
        let read_only = async {
            let credentials = &self.settings().replication;
            let mut client = WalsenderClient::connect(&server, credentials, deadline).await?;
            client.show("transaction_read_only", deadline).await
        };
        match read_only.await {
            Ok(value) => value != "on",
            Err(_) => test == PrimaryTest::MayWrite,
        }
    }
}
