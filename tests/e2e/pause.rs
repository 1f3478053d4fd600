//! Pausing and resuming cluster management.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{StoreKind, TestCluster, programs, sql, wait_until};
use tokio::time::Instant;

/// If the primary's agent is lost in a paused cluster, its server keeps running and no member takes over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_cluster_is_left_alone() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let writer = cluster.writer().await?;
    let leader = cluster.leader().await?;
    let postmaster = cluster.agents[leader].postmaster_pid();

    pause(&cluster).await?;
    cluster.agents[leader].sigkill().await?;
    let until = Instant::now() + cluster.timing.ttl + 2 * cluster.timing.loop_wait;
    while Instant::now() < until {
        for member in cluster.others(leader) {
            let status = cluster.agents[member].check("/primary").await?;
            ensure!(
                status == 503,
                "{} took over in a paused cluster",
                cluster.agents[member].name
            );
        }
        ensure!(
            cluster.agents[leader].postmaster_pid() == postmaster,
            "the server was stopped"
        );
        tokio::time::sleep(cluster.timing.loop_wait / 4).await;
    }

    cluster.start_agent(leader)?;
    ensure!(cluster.wait_healthy().await? == leader, "the lead moved");
    let document = cluster.agents[leader].get("/cluster").await?;
    ensure!(document["pause"] == true, "{document}");
    resume(&cluster).await?;
    ensure!(cluster.wait_healthy().await? == leader, "the lead moved");
    ensure!(
        cluster.agents[leader].postmaster_pid() == postmaster,
        "the server was restarted"
    );
    writer.wait_progress(cluster.timing.failover()).await?;

    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// Maintenance mode ends while the primary runs without its agent. No standby is promoted until that server has stopped, even if the
/// standbys' agents have started only after the lock expired.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_standby_is_promoted_beside_a_primary_without_its_agent() -> Result<()> {
    let builder = crate::cluster(StoreKind::Etcd3).dynamic("synchronous_mode", false.into());
    let mut cluster = builder.start().await?;
    let (writer, old) = (cluster.writer().await?, cluster.leader().await?);
    let within = cluster.timing.recovery();
    pause(&cluster).await?;
    cluster.agents[old].sigterm(within).await?;
    cluster.control_ok(&["resume", SCOPE]).await?;

    // A smart shutdown refuses the standbys' logins, and still serves the writer.
    let mut session = None;
    for restarts_agents in [false, true] {
        if restarts_agents {
            session = Some(sql::connect(cluster.agents[old].postgres_port, "job").await?);
            by_hand(&cluster, old, &["stop", "-m", "smart", "-W"])?;
        }
        for member in cluster.others(old).into_iter().filter(|_| restarts_agents) {
            cluster.agents[member].sigkill().await?;
            cluster.start_agent(member)?;
        }
        wait_until("both standbys to wait", within, async || {
            for member in cluster.others(old) {
                let status = cluster.agents[member].get("/patroni").await?.to_string();
                ensure!(status.contains("cluster.unmanaged-primary"), "{status}");
            }
            Ok(())
        })
        .await?;
    }
    wait_until("the warning of a failover", within, async || {
        let name = &cluster.agents[cluster.others(old)[0]].name;
        let preview = ["failover", "--candidate", name, "--dry-run"];
        let text = cluster.control_ok(&preview).await?;
        ensure!(text.contains("would create a second primary"), "{text}");
        Ok(())
    })
    .await?;

    by_hand(&cluster, old, &["stop", "-m", "fast"])?;
    drop(session);
    cluster.wait_new_leader(old).await?;
    cluster.start_agent(old)?;
    cluster.wait_healthy().await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// While paused, the operator restarts the primary and its agent, switches over, and kills the new primary. The agents update the leader
/// lock accordingly but never fail over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn maintenance_by_hand() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let writer = cluster.writer().await?;
    let old = cluster.leader().await?;
    pause(&cluster).await?;

    by_hand(&cluster, old, &["stop", "-m", "fast"])?;
    stays_without_leader(&cluster, old).await?;
    let ended = cluster.agents[old].sigterm(Duration::from_secs(20)).await?;
    ensure!(ended.success(), "the agent ended with {ended}");
    cluster.start_agent(old)?;
    stays_without_leader(&cluster, old).await?;

    by_hand(&cluster, old, &["start", "-l", "by-hand.log"])?;
    ensure!(cluster.wait_healthy().await? == old, "the lead moved");
    let postmaster = cluster.agents[old].postmaster_pid();
    let ended = cluster.agents[old].sigterm(Duration::from_secs(20)).await?;
    ensure!(ended.success(), "the agent ended with {ended}");
    cluster.start_agent(old)?;
    ensure!(cluster.wait_healthy().await? == old, "the lead moved");
    ensure!(
        cluster.agents[old].postmaster_pid() == postmaster,
        "the server was restarted"
    );

    // Only the synchronous standby can take over.
    let new = cluster.synchronous_standby().await?;
    let name = cluster.agents[new].name.clone();
    cluster
        .control_ok(&["switchover", SCOPE, "--candidate", &name, "--force"])
        .await?;
    ensure!(
        cluster.wait_healthy().await? == new,
        "{name} does not lead, or the old primary does not follow"
    );
    writer.wait_progress(cluster.timing.failover()).await?;

    cluster.agents[new].sigkill_postmaster()?;
    stays_without_leader(&cluster, new).await?;
    resume(&cluster).await?;
    cluster.wait_healthy().await?;
    writer.wait_progress(cluster.timing.failover()).await?;

    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_keeps_the_leader_and_each_asynchronous_commit() -> Result<()> {
    let builder = crate::cluster(StoreKind::Etcd3).dynamic("synchronous_mode", false.into());
    shut_down_and_return(builder.start().await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shutdown_keeps_the_leader_and_each_synchronous_commit() -> Result<()> {
    shut_down_and_return(crate::cluster(StoreKind::Embedded).start().await?).await
}

/// Follows the runbook twice while a client writes. The second time, the primary's host returns late.
async fn shut_down_and_return(mut cluster: TestCluster) -> Result<()> {
    let writer = cluster.writer().await?;
    let leader = cluster.leader().await?;
    let (recovery, name) = (
        cluster.timing.recovery(),
        cluster.agents[leader].name.clone(),
    );

    shut_down(&mut cluster, leader).await?;
    cluster.start_all()?;
    wait_until("the primary's start", recovery, async || {
        let command = ["restart", SCOPE, &name, "--force"];
        let printed = cluster.control_ok(&command).await?;
        ensure!(printed.contains("Success"), "{printed}");
        Ok(())
    })
    .await?;
    resume(&cluster).await?;
    ensure!(cluster.wait_healthy().await? == leader, "the lead moved");
    writer.wait_progress(recovery).await?;

    shut_down(&mut cluster, leader).await?;
    for standby in cluster.others(leader) {
        cluster.start_agent(standby)?;
    }
    wait_until("the end of the pause", recovery, async || {
        cluster.control_ok(&["resume", SCOPE]).await
    })
    .await?;
    cluster.wait_leader_other_than(leader, recovery).await?;
    cluster.start_agent(leader)?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

async fn shut_down(cluster: &mut TestCluster, leader: usize) -> Result<()> {
    pause(cluster).await?;
    for agent in &mut cluster.agents {
        agent.sigterm(cluster.timing.recovery()).await?;
    }
    for member in [leader].into_iter().chain(cluster.others(leader)) {
        by_hand(cluster, member, &["stop", "-m", "fast"])?;
    }
    Ok(())
}

/// Spilo's major upgrade runs pg_upgrade in a pause, beside the agents. An operator may try a recovery there.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn private_servers_are_left_alone() -> Result<()> {
    let builder = crate::cluster(StoreKind::Embedded).postgresql("use_unix_socket", true.into());
    let cluster = builder.start().await?;
    let leader = cluster.leader().await?;
    pause(&cluster).await?;
    by_hand(&cluster, leader, &["stop", "-m", "fast"])?;
    for options in [
        "-b -p 50432 -c listen_addresses=''",
        "-c listen_addresses=''",
    ] {
        by_hand(
            &cluster,
            leader,
            &["start", "-l", "private.log", "-o", options],
        )?;
        // Each pass of the agent logs a line.
        let agent = &cluster.agents[leader];
        let passes = || agent.log().matches("PAUSE: ").count();
        let before = passes();
        wait_until("three passes", cluster.timing.recovery(), async || {
            ensure!(passes() >= before + 3);
            Ok(())
        })
        .await?;
        ensure!(agent.check("/primary").await? == 503, "{options}");
        ensure!(agent.get("/patroni").await?["cluster_unlocked"] == true);
        by_hand(&cluster, leader, &["stop", "-m", "smart", "-t", "20"])?;
    }

    let name = &cluster.agents[leader].name;
    cluster
        .control_ok(&["restart", SCOPE, name, "--force"])
        .await?;
    ensure!(cluster.wait_healthy().await? == leader, "the lead moved");
    resume(&cluster).await?;
    cluster.pass();
    Ok(())
}

pub(crate) async fn pause(cluster: &TestCluster) -> Result<()> {
    set_pause(cluster, "pause", "paused").await
}

pub(crate) async fn resume(cluster: &TestCluster) -> Result<()> {
    set_pause(cluster, "resume", "resumed").await
}

/// Also polls the agents, because `--wait` gives up after two passes and a busy member may take longer.
async fn set_pause(cluster: &TestCluster, command: &str, done: &str) -> Result<()> {
    let printed = cluster.control_ok(&[command, SCOPE, "--wait"]).await?;
    let success = format!("Success: cluster management is {done}");
    ensure!(
        printed.contains(&success) || printed.contains("didn't recognized pause state"),
        "{printed}"
    );
    for agent in &cluster.agents {
        let what = format!("{} to be {done}", agent.name);
        wait_until(&what, cluster.timing.failover(), async || {
            let status = agent.get("/patroni").await?;
            let paused = status["pause"] == true;
            ensure!(paused == (done == "paused"), "{status}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

pub(crate) fn by_hand(cluster: &TestCluster, member: usize, arguments: &[&str]) -> Result<()> {
    let agent = &cluster.agents[member];
    let pg_ctl = programs::postgresql_bin_dir()?.join("pg_ctl");
    let status = cluster
        .scratch()
        .command(pg_ctl)
        .current_dir(&agent.dir)
        .arg("-w")
        .arg("-D")
        .arg(agent.data_dir())
        .args(arguments)
        .stdout(std::process::Stdio::null())
        .status()
        .context("cannot run pg_ctl")?;
    ensure!(status.success(), "pg_ctl {arguments:?}: {status}");
    Ok(())
}

/// Checks that for longer than `ttl` the member's server stays down and no member takes over.
async fn stays_without_leader(cluster: &TestCluster, down: usize) -> Result<()> {
    let witness = &cluster.agents[cluster.others(down)[0]];
    wait_until(
        "the lock to be released",
        cluster.timing.failover(),
        async || {
            let status = witness.get("/patroni").await?;
            ensure!(status["cluster_unlocked"] == true, "{status}");
            Ok(())
        },
    )
    .await?;
    let until = Instant::now() + cluster.timing.ttl + cluster.timing.loop_wait;
    while Instant::now() < until {
        for member in cluster.others(down) {
            let agent = &cluster.agents[member];
            let primary = agent.check("/primary").await;
            ensure!(
                !primary.is_ok_and(|status| status == 200),
                "{} took over in a paused cluster",
                agent.name
            );
        }
        ensure!(
            cluster.agents[down].postmaster_pid().is_none(),
            "the server was started"
        );
        tokio::time::sleep(cluster.timing.loop_wait / 4).await;
    }
    Ok(())
}
