//! A server beside the cluster, to whose ledger the cluster subscribes. No cut of the network affects it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::{StoreKind, Target, TestCluster, Writer, sql, wait_until};
use serde_json::json;

/// The number of the publisher's client. Those of the cluster count from 1.
const WRITER: i32 = 100;
const WRITE_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Publisher {
    server: TestCluster,
    writer: Writer,
}

impl Publisher {
    /// Creates a subscription with PostgreSQL's defaults, and starts to write.
    pub(super) async fn feed(cluster: &TestCluster, leader: usize) -> Result<Self> {
        let network = cluster.network()?;
        let builder = TestCluster::builder(StoreKind::Embedded, &cluster.executable)
            .members(1)
            .listen_everywhere()
            .merge_dynamic(
                "postgresql",
                &json!({"parameters": {"wal_level": "logical"}, "use_slots": false}),
            );
        let mut server = builder.prepare().await?;
        let (config, port) = (&server.agents[0].config, server.agents[0].postgres_port);
        let text =
            std::fs::read_to_string(config)?.replacen("127.0.0.1/32", &network.addresses(), 1);
        server.scratch().account().write(config, &text)?;
        server.start_all()?;
        server.create_ledger(server.wait_healthy().await?).await?;
        sql::execute(port, "CREATE PUBLICATION feed FOR TABLE ledger").await?;
        let subscribe = format!(
            "CREATE SUBSCRIPTION feed CONNECTION 'host={} port={port} user=postgres password=''{}''' PUBLICATION feed",
            network.own_address(),
            sql::SUPERUSER_PASSWORD
        );
        sql::execute(cluster.agents[leader].postgres_port, &subscribe).await?;
        let writer = Writer::paced(WRITER, Target::Server(port), WRITE_INTERVAL, WRITE_INTERVAL);
        Ok(Publisher { server, writer })
    }

    /// Waits until the primary at `port` has the last row, and returns how many earlier ones it lacks.
    pub(super) async fn missing_rows(self, port: u16) -> Result<usize> {
        let ledger = self.writer.stop().await?;
        let last = ledger
            .acknowledged
            .last()
            .context("the publisher has no row")?;
        let missing = wait_until(
            "the subscription to continue",
            self.server.timing.recovery(),
            async || {
                let missing = ledger.missing(port).await?;
                ensure!(
                    missing.iter().all(|it| it.entry != last.entry),
                    "{} rows are missing",
                    missing.len()
                );
                Ok(missing.len())
            },
        )
        .await?;
        self.server.pass();
        Ok(missing)
    }
}
