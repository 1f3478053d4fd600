//! What is new in PostgreSQL 19.

use anyhow::{Result, ensure};
use primacy_testkit::{StoreKind, TestCluster, sql, wait_until};
use serde_json::json;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_settings_and_a_logical_slot_survive_a_switchover() -> Result<()> {
    let parameters = json!({"wal_level": "replica", "wal_sender_shutdown_timeout": "1ms"});
    let slot = json!({"type": "logical", "database": "postgres", "plugin": "test_decoding"});
    let cluster = crate::cluster(StoreKind::Embedded)
        .merge_dynamic(
            "postgresql",
            &json!({"parameters": parameters, "pg_hosts": ["# ours"]}),
        )
        .dynamic("slots", json!({"consumer": slot}))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    for agent in &cluster.agents {
        let value = async |query| sql::text(agent.postgres_port, query).await;
        wait_until("the slot", cluster.timing.recovery(), async || {
            value("SELECT slot_name::text FROM pg_replication_slots WHERE slot_type = 'logical'")
                .await
        })
        .await?;
        ensure!(value("SHOW max_locks_per_transaction").await? == "128");
        let hosts = value("SELECT pg_read_file(current_setting('hosts_file'))").await?;
        ensure!(hosts.ends_with("# ours\n"), "{hosts}");
    }

    let port = cluster.agents[cluster.wait_healthy().await?].postgres_port;
    sql::execute(port, "CREATE TABLE packed (i int PRIMARY KEY)").await?;
    let blocker = sql::connect(port, "blocker").await?;
    blocker
        .batch_execute("BEGIN; INSERT INTO packed VALUES (1)")
        .await?;
    let repack = sql::execute(port, "REPACK (CONCURRENTLY) packed");
    let passes = async {
        let query = "SELECT slot_name::text FROM pg_replication_slots WHERE temporary";
        wait_until("its slot", cluster.timing.recovery(), async || {
            sql::text(port, query).await
        })
        .await?;
        // The agent must not drop the slot in its next passes.
        tokio::time::sleep(2 * cluster.timing.loop_wait).await;
        Ok(blocker.batch_execute("COMMIT").await?)
    };
    tokio::try_join!(repack, passes)?;

    cluster.switch_over().await?;
    let port = cluster.agents[cluster.wait_healthy().await?].postgres_port;
    writer.wait_progress(cluster.timing.failover()).await?;
    let query = "SELECT count(*)::text FROM pg_logical_slot_peek_changes('consumer', NULL, NULL)";
    ensure!(
        sql::text(port, query).await? != "0",
        "the slot has no changes"
    );
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}
