//! A failover on ZooKeeper, and its limits.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use primacy_testkit::programs::{CTL_COMMAND, CommandLine};
use primacy_testkit::store::Store;
use primacy_testkit::{Failover, Pid, StoreKind, TestCluster, wait_until};
use serde_json::json;

mod quick {
    use super::*;

    /// The primary's host is lost. Its session ends, another member takes over, and no acknowledged commit is lost.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_primary_is_lost() -> Result<()> {
        let mut cluster = crate::cluster(StoreKind::Zookeeper)
            .failover(Failover::Lease)
            .members(2)
            .start()
            .await?;
        let writer = cluster.writer().await?;
        let old = cluster.leader().await?;
        cluster.agents[old].kill_node().await?;
        cluster.wait_new_leader(old).await?;
        writer.wait_progress(cluster.timing.failover()).await?;
        cluster.start_agent(old)?;
        cluster.wait_healthy().await?;
        let ledger = TestCluster::collect([writer]).await?;
        cluster.finish(ledger).await
    }
}

/// ZooKeeper grants less than `ttl`: first to a new lease, and then to a renewal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lease_is_what_zookeeper_grants() -> Result<()> {
    let builder = TestCluster::builder(StoreKind::Zookeeper, crate::EXECUTABLE);
    let mut cluster = builder
        .members(1)
        .dynamic("synchronous_mode", false.into())
        .start()
        .await?;
    let agent = &cluster.agents[0];
    let postmaster = agent.postmaster_pid().context("no postmaster")?;
    let logs = async |text: &str| {
        wait_until(text, cluster.timing.failover(), async || {
            ensure!(agent.log().contains(text));
            Ok(())
        })
        .await
    };
    cluster
        .control_ok(&["edit-config", "--force", "-s", "ttl=90"])
        .await?;
    logs("the lease is shorter than ttl").await?;
    cluster.wait_list_true().await?;

    let Store::Zookeeper(ensemble) = &mut cluster.store else {
        unreachable!()
    };
    ensemble.restart_with("maxSessionTimeout=12000").await?;
    logs("Adjusting loop_wait from 5 to 4").await?;
    assert_eq!(cluster.leader().await?, 0);
    assert_eq!(agent.postmaster_pid(), Some(postmaster));

    // The agent logs the change before another task sends it to the fence.
    let fence = crate::fence::armed(agent).await?;
    wait_until("the new deadline", Duration::from_secs(2), async || {
        let seconds = timer_seconds(fence)?;
        ensure!(seconds < 12, "the fence waits for {seconds} s");
        Ok(())
    })
    .await?;
    agent.sigstop()?;
    wait_until("the fence", Duration::from_secs(15), async || {
        let status = std::fs::read_to_string(format!("/proc/{postmaster}/status"));
        ensure!(status.map_or(true, |status| status.contains("zombie")));
        Ok(())
    })
    .await?;
    cluster.pass();
    Ok(())
}

/// Returns the remaining time of a process's only timer.
fn timer_seconds(pid: Pid) -> Result<u64> {
    for entry in std::fs::read_dir(format!("/proc/{pid}/fdinfo"))? {
        if let Some((_, rest)) = std::fs::read_to_string(entry?.path())?.split_once("it_value: (") {
            return Ok(rest.split(',').next().unwrap_or_default().parse()?);
        }
    }
    bail!("process {pid} has no timer")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_configuration_can_be_too_large() -> Result<()> {
    let builder = crate::cluster(StoreKind::Zookeeper).members(1);
    let cluster = builder
        .dynamic("synchronous_mode", false.into())
        .start()
        .await?;
    let mut parts = 0..5;
    let refusal = loop {
        let key = format!("part{}", parts.next().context("the store has no limit")?);
        let body = json!({key: "x".repeat(600_000)});
        let response = cluster.agents[0].send("PATCH", "/config", &body).await?;
        if response.status != 200 {
            break response;
        }
    };
    assert_eq!(refusal.status, 413, "{}", refusal.body);
    assert!(refusal.body.contains("too large for the store"));

    let output = cluster
        .control(&["edit-config", "--apply", "/dev/zero"])
        .await?;
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("/dev/zero: it is larger than"), "{error}");
    cluster.pass();
    Ok(())
}

/// The first address of a name accepts connections and does not respond.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_address_of_a_name_is_tried_as_root() -> Result<()> {
    let ensemble = primacy_testkit::zookeeper::Ensemble::start_with(1, "").await?;
    let host = ensemble.host(0);
    let _silent = std::net::TcpListener::bind(host.replace("127.0.0.1", "[::1]"))?;
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("hosts"), "::1 zk\n127.0.0.1 zk\n")?;
    let name = host.replace("127.0.0.1", "zk");
    let config = json!({"scope": "demo", "zookeeper": {"hosts": [name]}});
    std::fs::write(dir.path().join("config"), config.to_string())?;
    let control = CommandLine::new(crate::EXECUTABLE.as_ref(), &[]).unless_set(CTL_COMMAND);
    for (command, expected) in [("list", "Cluster: demo"), ("store status", &name)] {
        // Only the command's own mount namespace sees the names.
        let script = format!("mount --bind hosts /etc/hosts && exec \"$@\" -c config {command}");
        let output = tokio::process::Command::new("unshare")
            .args(["--mount", "sh", "-c", &script, "sh"])
            .arg(&control.program)
            .args(&control.arguments)
            .current_dir(&dir)
            .output()
            .await?;
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && text.contains(expected),
            "{output:?}"
        );
    }
    Ok(())
}
