//! Outages of DNS. Each test runs itself again in mount and network namespaces, with its own hosts file and resolver address.

use std::net::UdpSocket;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_testkit::{Scratch, StoreKind, TestCluster, wait_until};
use tokio::time::Instant;

/// The environment variable that names the hosts file within the namespaces.
const HOSTS: &str = "PRIMACY_TEST_HOSTS";

/// Returns true within the namespaces. Otherwise it runs the test there, and returns false if it has passed.
fn is_isolated(test: &str) -> Result<bool> {
    if std::env::var_os(HOSTS).is_some() {
        return Ok(true);
    }
    let script =
        "set -e; umask 022; cd \"$0\"; : > hosts; echo 'nameserver 127.0.0.1' > resolv.conf
        mount --bind hosts /etc/hosts; mount --bind resolv.conf /etc/resolv.conf
        ip link set lo up; cd \"$OLDPWD\"; exec \"$@\"";
    let scratch = Scratch::new()?;
    let status = Command::new("unshare")
        .args(["--mount", "--net", "sh", "-c", script])
        .arg(scratch.path())
        .arg(std::env::current_exe()?)
        .args(["--exact", "--include-ignored", "--nocapture", test])
        .env(HOSTS, scratch.path().join("hosts"))
        .status()?;
    ensure!(status.success(), "the test failed in its namespaces");
    Ok(false)
}

fn set_hosts(lines: &str) -> Result<()> {
    let text = format!("127.0.0.1 localhost\n{lines}\n");
    Ok(std::fs::write(std::env::var(HOSTS)?, text)?)
}

#[tokio::test]
async fn the_last_address_is_used_until_another_is_known_as_root() -> Result<()> {
    if !is_isolated("dns::the_last_address_is_used_until_another_is_known_as_root")? {
        return Ok(());
    }
    let address = async || {
        let deadline = Instant::now() + Duration::from_secs(5);
        let found = primacy_net::resolve("db", 1, deadline).await?;
        anyhow::Ok(found[0].to_string())
    };
    ensure!(address().await.is_err());
    for expected in ["127.0.0.2", "127.0.0.3"] {
        set_hosts(&format!("{expected} db"))?;
        wait_until("the address", Duration::from_secs(20), async || {
            ensure!(address().await? == format!("{expected}:1"));
            Ok(())
        })
        .await?;
    }
    set_hosts("")?;
    ensure!(address().await? == "127.0.0.3:1", "the resolver refuses");
    let silent = UdpSocket::bind("127.0.0.1:53")?;
    for _ in 0..2 {
        ensure!(address().await? == "127.0.0.3:1", "the resolver hangs");
    }
    drop(silent);
    set_hosts("127.0.0.4 db")?;
    wait_until("the new address", Duration::from_secs(30), async || {
        ensure!(address().await? == "127.0.0.4:1");
        Ok(())
    })
    .await
}

/// The leader needs the members' addresses while the store is down, and the store's address afterwards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_store_restarts_while_the_resolver_hangs_as_root() -> Result<()> {
    if !is_isolated("dns::the_store_restarts_while_the_resolver_hangs_as_root")? {
        return Ok(());
    }
    set_hosts("127.0.0.1 store rest0 rest1")?;
    let builder = TestCluster::builder(StoreKind::Etcd3, crate::EXECUTABLE);
    let builder = builder.dynamic("synchronous_mode", false.into());
    let builder = builder.dynamic("failsafe_mode", true.into());
    let mut cluster = builder.members(2).prepare().await?;
    for (index, agent) in cluster.agents.iter().enumerate() {
        let mut text = std::fs::read_to_string(&agent.config)?
            .replacen("_address: 127.0.0.1", &format!("_address: rest{index}"), 1)
            // The agents would otherwise use the addresses that etcd advertises.
            .replace("{\"hosts\"", "{\"use_proxies\":true,\"hosts\"");
        for host in cluster.store.hosts() {
            text = text.replace(&host, &host.replace("127.0.0.1", "store"));
        }
        cluster.scratch().account().write(&agent.config, &text)?;
    }
    cluster.start_all()?;
    let leader = &cluster.agents[cluster.wait_healthy().await?];
    let postmaster = leader.postmaster_pid();
    let timeout = cluster.timing.failover();
    wait_until("both members in /failsafe", timeout, async || {
        let map = leader.get("/failsafe").await?;
        ensure!(map.as_object().is_some_and(|it| it.len() == 2), "{map}");
        Ok(())
    })
    .await?;

    let _silent = UdpSocket::bind("127.0.0.1:53")?;
    set_hosts("")?;
    cluster.store.kill()?;
    wait_until("failsafe mode", timeout, async || {
        for agent in &cluster.agents {
            let status = agent.get("/patroni").await?;
            ensure!(status["failsafe_mode_is_active"] == true, "{status}");
        }
        Ok(())
    })
    .await?;
    cluster.store.start_again().await?;
    wait_until("the leader to reach the store", timeout, async || {
        let status = leader.get("/patroni").await?;
        ensure!(status["failsafe_mode_is_active"].is_null(), "{status}");
        ensure!(leader.check("/primary").await? == 200, "{status}");
        Ok(())
    })
    .await?;
    ensure!(leader.postmaster_pid() == postmaster, "it was demoted");
    let log = leader.log();
    ensure!(log.matches("cannot resolve store").count() == 1, "{log}");
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resolver_that_hangs_deposes_no_idle_leader_as_root() -> Result<()> {
    if !is_isolated("dns::a_resolver_that_hangs_deposes_no_idle_leader_as_root")? {
        return Ok(());
    }
    set_hosts("127.0.0.1 db")?;
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .members(2)
        .witness()
        .prepare()
        .await?;
    for agent in &cluster.agents {
        let text = std::fs::read_to_string(&agent.config)?
            .replace("connect_address: 127.0.0.1", "connect_address: db");
        cluster.scratch().account().write(&agent.config, &text)?;
    }
    cluster.start_all()?;
    let leader = cluster.wait_fast_failover().await?;

    let _silent = UdpSocket::bind("127.0.0.1:53")?;
    set_hosts("")?;
    // Only the leader's PostgreSQL responds, and only on a new connection.
    cluster.agents[leader].sigstop()?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster.agents[leader].sigcont()?;
    let log = cluster.agents[1 - leader].log();
    ensure!(!log.contains("refusing WAL"), "{log}");
    cluster.pass();
    Ok(())
}
