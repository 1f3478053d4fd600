//! An application that records each of its commits in the ledger.

use std::cell::RefCell;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, bail};
use primacy_testkit::{TestCluster, sql, wait_until};
use tokio::time::{sleep, timeout};
use tokio_postgres::Client;

use super::ledger::{Ledger, now};

/// Prints the ids of all rows, after [`ROWS`].
pub(super) const QUERY: &str = "SELECT concat('rows: ', string_agg(id::text, ' ')) FROM commits";
pub(super) const ROWS: &str = "rows: ";

/// Time between two commits. It puts several into each of the repository's seconds.
const COMMIT_INTERVAL: Duration = Duration::from_millis(70);
/// Time between two searches for the primary. Each costs a process on every server.
const SEARCH_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum time for a commit, which may wait for a lost standby to be replaced.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(super) struct Writer {
    ports: Vec<u16>,
    ledger: Rc<RefCell<Ledger>>,
}

impl Writer {
    pub(super) async fn start(cluster: &TestCluster, ledger: &Rc<RefCell<Ledger>>) -> Result<Self> {
        let writer = Writer {
            ports: cluster.agents.iter().map(|it| it.postgres_port).collect(),
            ledger: ledger.clone(),
        };
        let table = "CREATE TABLE commits (id int PRIMARY KEY)";
        writer.primary().await?.batch_execute(table).await?;
        Ok(writer)
    }

    async fn primary(&self) -> Result<Client> {
        for port in &self.ports {
            if let Ok(session) = sql::connect(*port, "ledger").await
                && let Ok(row) = session.query_one("SELECT pg_is_in_recovery()", &[]).await
                && !row.get::<_, bool>(0)
            {
                return Ok(session);
            }
        }
        bail!("no server is a primary")
    }

    async fn commit(&self, session: &Client) -> Result<()> {
        let id = self.ledger.borrow_mut().begin(now());
        let insert = format!("INSERT INTO commits VALUES ({id})");
        timeout(COMMIT_TIMEOUT, session.batch_execute(&insert)).await??;
        self.ledger.borrow_mut().acknowledge(id, now());
        Ok(())
    }

    /// Waits until the primary has acknowledged `count` commits in a row, and returns their session.
    pub(super) async fn write(&self, count: usize) -> Result<Client> {
        wait_until("commits", 2 * COMMIT_TIMEOUT, async || {
            let session = self.primary().await?;
            for _ in 0..count {
                self.commit(&session).await?;
                sleep(COMMIT_INTERVAL).await;
            }
            Ok(session)
        })
        .await
    }

    /// Dropping the future leaves a commit with an unknown outcome.
    pub(super) async fn keep_writing(&self) -> Infallible {
        loop {
            if let Ok(session) = self.primary().await {
                while self.commit(&session).await.is_ok() {
                    sleep(COMMIT_INTERVAL).await;
                }
            }
            sleep(SEARCH_INTERVAL).await;
        }
    }
}
