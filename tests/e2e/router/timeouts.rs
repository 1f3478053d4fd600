//! Timeouts that expire during a hold commit nothing.

use anyhow::{Result, ensure};
use primacy_testkit::{Client, sql, wait_until};
use serde_json::json;

use super::topology::wait_metric;
use super::wire::{Wire, expect};
use super::{SOON, client, pgjdbc_versions, start_alone, while_frozen};

const SCHEMA: &str = "CREATE TABLE account AS SELECT 100 AS balance";

/// Waits until each program has printed exactly this text.
async fn wait_printed(programs: &[Client], expected: &str) -> Result<()> {
    wait_until(expected, SOON, async || {
        let logs: Vec<_> = programs.iter().map(Client::log).collect();
        ensure!(logs.iter().all(|log| log == expected), "{logs:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_query_timeout_of_pgjdbc_fails_its_whole_transaction() -> Result<()> {
    let (cluster, router, _) = start_alone(SCHEMA, json!({"hold_timeout": 300})).await?;
    let scratch = cluster.scratch();
    let [source, start] = ["Timeout.java", "start"].map(|name| scratch.path().join(name));
    scratch
        .account()
        .write(&source, include_str!("Timeout.java"))?;
    let mut programs = Vec::new();
    for (name, jar) in pgjdbc_versions()? {
        for mode in ["extended", "simple"] {
            let mut java = client(&cluster, router.port, "java");
            java.args(["-XX:TieredStopAtLevel=1", "-cp"]);
            java.args([&jar, &source, &start]).arg(mode);
            programs.push(Client::start(scratch, &format!("{name}-{mode}"), java)?);
        }
    }
    wait_printed(&programs, "connected\n").await?;
    while_frozen(&cluster, &router, async {
        scratch.account().write(&start, "")?;
        wait_printed(&programs, "connected\n57014\n").await
    })
    .await?;
    wait_printed(&programs, "connected\n57014\nbalance 100\n").await?;
    router.pass()?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_timeouts_of_the_router_end_the_whole_pipeline() -> Result<()> {
    let (cluster, router, direct) = start_alone(SCHEMA, json!({"hold_timeout": 10})).await?;
    let (mut expired, mut silent) = (
        Wire::connect(router.port).await?,
        Wire::connect(router.port).await?,
    );
    while_frozen(&cluster, &router, async {
        silent.send(&["QBEGIN|"]).await?;
        wait_metric(&router, "sessions{port=\"primary\",state=\"held\"", 1.0).await?;
        silent.cancel(router.port).await?;
        expired
            .send(&["QBEGIN|", "QUPDATE account SET balance = 0|"])
            .await?;
        expect("the pipeline", &expired.read(b'Z').await?, "?FATAL C57P03")?;
        expect("the begin", &silent.read(b'Z').await?, "")
    })
    .await?;
    // A client that reconnects by itself would run this statement alone.
    silent
        .check("UPDATE account SET balance = 0", "?ERROR C25P02")
        .await?;
    silent.check("COMMIT", "").await?;
    expect(
        "the balance",
        &sql::text(direct, "SELECT balance::text FROM account").await?,
        "100",
    )?;
    router.pass()?;
    cluster.pass();
    Ok(())
}
