//! Switchovers in asynchronous mode from a leader that is not healthy, or over a slow link.

use std::process::Stdio;

use anyhow::{Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{
    ClusterBuilder, Signal, StoreKind, TestCluster, processes, programs, sql, wait_until,
};
use serde_json::json;

/// 100 Mbit/s. The padding of a WAL switch then takes more than a second.
const SLOW_LINK: u32 = 12_500_000;

fn asynchronous() -> ClusterBuilder {
    let builder = crate::cluster(StoreKind::Etcd3).steady();
    builder.dynamic("synchronous_mode", json!(false))
}

/// Returns the output of `switchover` or `failover` to this member.
async fn change_to(cluster: &TestCluster, command: &str, member: usize) -> Result<String> {
    let name = &cluster.agents[member].name;
    let output = cluster
        .control(&[command, "--force", "--candidate", name])
        .await?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

/// Without pg_rewind, a member that has diverged would never stream again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_switchover_with_an_archive_leaves_no_member_diverged_as_root() -> Result<()> {
    let postgresql = json!({
        "use_pg_rewind": false,
        "parameters": {"archive_mode": "on", "archive_command": "/bin/true"},
    });
    let builder = asynchronous().merge_dynamic("postgresql", &postgresql);
    let cluster = builder.on_network().start().await?;
    let (old, writer) = (cluster.leader().await?, cluster.writer().await?);
    let new = cluster.others(old)[0];
    writer.wait_progress(cluster.timing.failover()).await?;
    cluster.network()?.limit_rate(new, Some(SLOW_LINK))?;

    let output = change_to(&cluster, "switchover", new).await?;
    ensure!(output.contains("Successfully"), "{output}");
    ensure!(cluster.wait_healthy().await? == new);
    cluster.finish(TestCluster::collect([writer]).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_recovery_refuses_a_switchover_and_yields_to_a_failover() -> Result<()> {
    let cluster = asynchronous().start().await?;
    let old = cluster.leader().await?;
    let (agent, new) = (&cluster.agents[old], cluster.others(old)[0]);
    sql::execute(agent.postgres_port, "CHECKPOINT").await?;
    // The recovery opens this file, and waits for a writer that never comes.
    let obstacle = agent.data_dir().join("pg_logical/replorigin_checkpoint");
    std::fs::remove_file(&obstacle)?;
    let mut mkfifo = cluster.scratch().command("mkfifo");
    ensure!(mkfifo.arg(&obstacle).status()?.success());
    let crashed = agent.postmaster_pid();
    agent.sigkill_postmaster()?;
    wait_until("the recovery", cluster.timing.failover(), async || {
        ensure!(agent.postmaster_pid().is_some_and(|it| Some(it) != crashed));
        Ok(())
    })
    .await?;

    let recovering = agent.postmaster_pid();
    let output = change_to(&cluster, "switchover", new).await?;
    ensure!(output.contains("is in crash recovery"), "{output}");
    ensure!(
        agent.postmaster_pid() == recovering,
        "the recovery was interrupted"
    );

    std::fs::remove_file(&obstacle)?;
    let output = change_to(&cluster, "failover", new).await?;
    ensure!(output.contains("Successfully"), "{output}");
    ensure!(cluster.wait_healthy().await? == new);
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_survives_an_unclean_stop_if_the_successor_has_all_wal() -> Result<()> {
    // The hook runs after the checkpoint. It waits until the standbys have that too, and then crashes the server.
    let shared = primacy_testkit::Scratch::new()?;
    let hook = shared.path().join("before_stop");
    shared.account().write(&hook, "")?;
    let command = format!("sh {}", hook.display());
    let cluster = asynchronous()
        .postgresql("before_stop", json!(command))
        .start()
        .await?;
    let (old, writer) = (cluster.leader().await?, cluster.writer().await?);
    let (agent, new) = (&cluster.agents[old], cluster.others(old)[0]);
    writer.wait_progress(cluster.timing.failover()).await?;
    let ledger = TestCluster::collect([writer]).await?;
    let pid_file = agent.data_dir().join("postmaster.pid");
    let script = format!(
        ": > $0; sleep 1; kill -QUIT $(head -n 1 {0}); while [ -e {0} ]; do sleep 0.1; done",
        pid_file.display()
    );
    shared.account().write(&hook, &script)?;

    let output = change_to(&cluster, "switchover", new).await?;
    ensure!(output.contains("Successfully"), "{output}");
    ensure!(std::fs::read(&hook)?.is_empty(), "the hook has not run");
    ensure!(cluster.wait_healthy().await? == new);
    cluster.finish(ledger).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_leaves_a_full_disk_as_root() -> Result<()> {
    let parameters = json!({"parameters": {"archive_mode": "on", "archive_command": "/bin/true"}});
    let builder = asynchronous().merge_dynamic("postgresql", &parameters);
    let cluster = builder.disks(300).start().await?;
    let (old, writer) = (cluster.leader().await?, cluster.writer().await?);
    let new = cluster.others(old)[0];
    cluster.disks[old].fill()?;

    let output = change_to(&cluster, "switchover", new).await?;
    ensure!(output.contains("Successfully"), "{output}");
    let port = cluster.agents[new].postgres_port;
    ensure!(sql::text(port, "SELECT pg_is_in_recovery()::text").await? == "false");
    cluster.disks[old].free()?;
    ensure!(cluster.wait_healthy().await? == new);
    cluster.finish(TestCluster::collect([writer]).await?).await
}

/// With Patroni's `retry_timeout`, each observation of the hung server takes five seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_primary_is_replaced() -> Result<()> {
    let builder = asynchronous().dynamic("primary_hang_timeout", json!(4));
    let cluster = builder.start().await?;
    let old = cluster.leader().await?;
    for pid in cluster.agents[old].node().server {
        processes::signal(pid, Signal::SIGSTOP);
    }
    let new = cluster.wait_new_leader(old).await?;
    ensure!(cluster.wait_healthy().await? == new);
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_finishes_if_it_is_cancelled_too_late() -> Result<()> {
    let shared = primacy_testkit::Scratch::new()?;
    let [began, may_end] = ["began", "may-end"].map(|it| shared.path().join(it));
    let hook = format!(
        "sh -c 'touch {}; until [ -e {} ]; do sleep 0.1; done'",
        began.display(),
        may_end.display()
    );
    let builder = asynchronous().postgresql("before_stop", json!(hook));
    let cluster = builder.start().await?;
    let (old, writer) = (cluster.leader().await?, cluster.writer().await?);
    let new = cluster.others(old)[0];

    let cancel = async {
        wait_until("the hook", cluster.timing.failover(), async || {
            Ok(began.metadata()?)
        })
        .await?;
        let output = cluster.control(&["flush", SCOPE, "switchover"]).await?;
        shared.account().write(&may_end, "")?;
        Ok(String::from_utf8(output.stdout)?)
    };
    let (output, flushed) = tokio::try_join!(change_to(&cluster, "switchover", new), cancel)?;
    ensure!(flushed.contains("cannot be cancelled now"), "{flushed}");
    ensure!(output.contains("Successfully"), "{output}");
    ensure!(cluster.wait_healthy().await? == new);
    cluster.finish(TestCluster::collect([writer]).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewind_waits_for_free_inodes_as_root() -> Result<()> {
    let mut cluster = asynchronous().disks(300).on_network().start().await?;
    let old = cluster.leader().await?;
    let port = cluster.agents[old].postgres_port;
    cluster.network()?.cut_off(old, Some(&[port]))?;
    sql::execute(port, "CREATE TABLE diverged ()").await?;
    cluster.agents[old].kill_node().await?;
    // The crash recovery needs inodes too, and would otherwise keep the rewind from beginning.
    std::fs::remove_file(cluster.agents[old].data_dir().join("postmaster.pid"))?;
    let mut recovery = cluster
        .scratch()
        .command(programs::postgresql_bin_dir()?.join("postgres"));
    recovery
        .args(["--single", "-D"])
        .arg(cluster.agents[old].data_dir())
        .arg("postgres");
    let output = recovery.stdin(Stdio::null()).output()?;
    ensure!(output.status.success(), "{output:?}");
    cluster.network()?.heal()?;
    cluster.wait_new_leader(old).await?;
    sql::execute(
        cluster.agents[cluster.leader().await?].postgres_port,
        "CHECKPOINT",
    )
    .await?;
    cluster.disks[old].exhaust_inodes()?;
    cluster.start_agent(old)?;

    wait_until(
        "the rewind to wait",
        cluster.timing.recovery(),
        async || {
            ensure!(
                cluster.agents[old]
                    .log()
                    .contains("the rewind waits for the local disk")
            );
            Ok(())
        },
    )
    .await?;
    cluster.disks[old].free_inodes()?;
    cluster.wait_healthy().await?;
    cluster.pass();
    Ok(())
}
