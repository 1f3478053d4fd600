//! Clusters whose data goes back in time while the store stays. The operator does what `list` recommends.

use anyhow::{Context, Result, ensure};
use primacy_model::{Lsn, ProblemKind};
use primacy_testkit::{TestCluster, sql, wait_until};
use serde_json::json;

use super::{alone, contains, execute, members, run, wait, wait_printed};
use crate::procedures::shell;

const SNAPSHOT: &str =
    "cp -a data snapshot || test -d snapshot/base; rm -f snapshot/postmaster.pid";
const REVERT: &str = "rm -r data; mv snapshot data";
const INSERT: &str = "INSERT INTO orders SELECT generate_series(1, 1000)";

async fn wait_rows(cluster: &TestCluster, expected: &str) -> Result<()> {
    wait(cluster, "the rows on all members", async || {
        for agent in &cluster.agents {
            let rows = sql::text(agent.postgres_port, "SELECT count(*)::text FROM orders").await?;
            ensure!(
                rows == expected,
                "{} has the wrong number of rows: {rows}",
                agent.name
            );
        }
        Ok(())
    })
    .await
}

/// Waits until the keys show the leader's present position.
async fn wait_published(cluster: &TestCluster, leader: usize) -> Result<()> {
    let agent = &cluster.agents[leader];
    let flushed = sql::text(
        agent.postgres_port,
        "SELECT pg_current_wal_flush_lsn()::text",
    )
    .await?;
    let flushed: Lsn = flushed.parse()?;
    wait(cluster, "the position to be published", async || {
        let document = agent.get("/cluster").await?;
        for standby in cluster.others(leader) {
            let member = &document["members"][standby];
            let position: Lsn = member["lsn"].as_str().unwrap_or_default().parse()?;
            ensure!(position >= flushed, "{document}");
        }
        Ok(())
    })
    .await?;
    // No response shows `/status`. One pass may have observed too early, the next writes the key, and the third follows that write.
    let passes = || agent.log().matches("the leader with the lock").count();
    let before = passes();
    wait(cluster, "the leader's next passes", async || {
        ensure!(passes() >= before + 3);
        Ok(())
    })
    .await
}

/// Waits until every command that `list` recommends is a failover to this member, and runs it. Returns its output.
async fn follow_advice(cluster: &TestCluster, candidate: usize) -> Result<String> {
    let ending = format!("--candidate {}", cluster.agents[candidate].name);
    let command = wait_until("the advice", cluster.timing.recovery(), async || {
        let (_, text) = run(cluster, "list").await?;
        contains(&text, ProblemKind::NoLeader.id())?;
        let commands: Vec<_> = (text.split('`'))
            .filter(|it| it.starts_with("primacy failover"))
            .collect();
        ensure!(commands.iter().all(|it| it.ends_with(&ending)), "{text}");
        Ok(commands
            .first()
            .context(text.clone())?
            .replace("primacy ", ""))
    })
    .await?;
    let (_, text) = run(cluster, &format!("{command} --force")).await?;
    let leader = cluster.wait_healthy().await.context(text.clone())?;
    ensure!(leader == candidate, "{text}");
    Ok(text)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_advice_keeps_the_rows_that_two_disks_have_lost() -> Result<()> {
    let mut cluster = members(3).founders(3).start().await?;
    let leader = cluster.wait_healthy().await?;
    let reverted = [leader, cluster.synchronous_standby().await?];
    let intact = 3 - reverted[0] - reverted[1];
    execute(
        &cluster,
        leader,
        &["CREATE TABLE orders (id int)", "CHECKPOINT"],
    )
    .await?;
    for member in reverted {
        shell(&cluster, member, SNAPSHOT)?;
    }
    execute(&cluster, leader, &[INSERT]).await?;
    wait_published(&cluster, leader).await?;
    for member in reverted.into_iter().rev() {
        cluster.agents[member].sigstop()?;
    }
    for member in reverted {
        cluster.agents[member].kill_node().await?;
    }
    for member in reverted {
        shell(&cluster, member, REVERT)?;
        cluster.start_agent(member)?;
    }
    let output = follow_advice(&cluster, intact).await?;
    ensure!(!output.contains("more WAL"), "{output}");
    wait_rows(&cluster, "1000").await?;
    cluster.pass();
    Ok(())
}

/// The key of the candidate still says that it streams.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_warns_of_a_standby_whose_stream_stands_still() -> Result<()> {
    let builder = members(2)
        .witness()
        .dynamic("synchronous_mode", json!(false));
    let cluster = builder.start().await?;
    let leader = cluster.wait_healthy().await?;
    let standby = &cluster.agents[1 - leader];
    // Without input, the command ends at its question.
    let line = format!("failover --candidate {}", standby.name);
    let receiver = "SELECT pid::text FROM pg_stat_wal_receiver";
    let receiver = sql::text(standby.postgres_port, receiver).await?;
    wait(&cluster, "no warning", async || {
        let (_, text) = run(&cluster, &line).await?;
        ensure!(
            text.contains("Are you sure") && !text.contains("loses"),
            "{text}"
        );
        Ok(())
    })
    .await?;
    shell(&cluster, leader, &format!("kill -STOP {receiver}"))?;
    execute(&cluster, leader, &["CREATE TABLE orders (id int)", INSERT]).await?;
    let (_, text) = run(&cluster, &line).await?;
    shell(&cluster, leader, &format!("kill -CONT {receiver}"))?;
    contains(
        &text,
        &format!("have more WAL: {}", cluster.agents[leader].name),
    )?;
    cluster.pass();
    Ok(())
}

/// The store has reached timeline 3, and the cluster continues on timeline 2.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_takes_over_after_all_disks_have_returned() -> Result<()> {
    let builder = members(2)
        .witness()
        .dynamic("synchronous_mode", json!(false));
    let mut cluster = builder.start().await?;
    let first = cluster.wait_healthy().await?;
    execute(
        &cluster,
        first,
        &["CREATE TABLE orders (id int)", "CHECKPOINT"],
    )
    .await?;
    wait_published(&cluster, first).await?;
    for member in 0..2 {
        shell(&cluster, member, SNAPSHOT)?;
    }
    for old in [first, 1 - first] {
        run(&cluster, "switchover --force").await?;
        cluster.wait_new_leader(old).await?;
        cluster.wait_healthy().await?;
    }
    wait_published(&cluster, first).await?;
    for member in [1 - first, first] {
        cluster.agents[member].kill_node().await?;
        shell(&cluster, member, REVERT)?;
    }
    cluster.start_agent(first)?;
    wait_printed(&cluster, "list", ProblemKind::LostWal.id()).await?;
    cluster.start_agent(1 - first)?;
    ensure!(cluster.wait_healthy().await? == 1 - first);

    execute(&cluster, 1 - first, &[INSERT]).await?;
    wait_rows(&cluster, "1000").await?;
    wait_published(&cluster, 1 - first).await?;
    cluster.agents[1 - first].kill_node().await?;
    ensure!(cluster.wait_new_leader(1 - first).await? == first);
    cluster.pass();
    Ok(())
}

/// The new data has a higher position, on an earlier timeline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refreshed_member_names_the_command_that_lets_it_lead() -> Result<()> {
    let mut cluster = alone().start().await?;
    let timeout = cluster.timing.recovery();
    execute(&cluster, 0, &["CREATE TABLE orders (id int)"]).await?;
    cluster.agents[0].sigterm(timeout).await?;
    let newer = format!(
        "{SNAPSHOT}; echo '{INSERT}; SELECT pg_switch_wal()' | postgres --single -D snapshot postgres"
    );
    shell(&cluster, 0, &newer)?;
    cluster.start_agent(0)?;
    cluster.wait_healthy().await?;
    wait_printed(&cluster, "history", "no recovery target").await?;
    cluster.agents[0].sigterm(timeout).await?;
    shell(&cluster, 0, REVERT)?;
    cluster.start_agent(0)?;
    wait_printed(&cluster, "list", "on timeline 1, but it had reached").await?;
    let output = follow_advice(&cluster, 0).await?;
    ensure!(!output.contains("reinit"), "{output}");
    wait_rows(&cluster, "1000").await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_copy_leads_again_after_pg_resetwal() -> Result<()> {
    let mut cluster = alone().start().await?;
    execute(
        &cluster,
        0,
        &["CREATE TABLE orders (id int)", INSERT, "CHECKPOINT"],
    )
    .await?;
    cluster.agents[0].kill_node().await?;
    shell(
        &cluster,
        0,
        "rm ../.s.PGSQL.*.lock data/postmaster.pid data/pg_wal/0*; pg_resetwal -f data",
    )?;
    cluster.start_agent(0)?;
    wait_printed(&cluster, "list", "start PostgreSQL with `pg_ctl start`").await?;
    shell(
        &cluster,
        0,
        "rm -f data/standby.signal; pg_ctl start -D data -l by-hand.log",
    )?;
    cluster.wait_healthy().await?;
    execute(&cluster, 0, &[INSERT]).await?;
    wait_rows(&cluster, "2000").await?;
    cluster.pass();
    Ok(())
}
