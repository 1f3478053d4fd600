//! In asynchronous mode, only the fence stops an old primary from acknowledging writes when its agent has failed.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_fence::{FenceClient, Status, Target};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Agent, Pid, Signal, StoreKind, TestCluster, processes, wait_until};
use serde_json::json;

use crate::freeze_agent::freeze;

/// Maximum time with two writable servers in asynchronous mode. Synchronous mode allows no overlap: see `freeze_agent`.
const OVERLAP_MAX: Duration = Duration::from_secs(2);

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn agent_frozen_in_asynchronous_mode() -> Result<()> {
        let cluster = asynchronous().await?;
        let writer = cluster.writer().await?;
        let mut writers = cluster.direct_writers();

        freeze(&cluster, &writer).await?;

        writers.push(writer);
        let ledger = TestCluster::collect(writers).await?;
        let overlap = ledger.overlap();
        println!("two servers acknowledged commits for {overlap:?}");
        ensure!(overlap <= OVERLAP_MAX, "two primaries for {overlap:?}");
        ledger.verify_single_writer()?;
        cluster.pass();
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_killed_in_asynchronous_mode() -> Result<()> {
    let mut cluster = asynchronous().await?;
    let writers = cluster.direct_writers();
    let old = cluster.leader().await?;
    let postmaster = cluster.agents[old].postmaster_pid();

    cluster.agents[old].sigkill().await?;
    wait_until("the fence to act", cluster.timing.ttl * 2, async || {
        ensure!(
            !postmaster.is_some_and(processes::alive),
            "the old primary's server is alive"
        );
        Ok(())
    })
    .await?;
    let new = cluster.wait_new_leader(old).await?;
    cluster.start_agent(old)?;
    ensure!(
        cluster.wait_healthy().await? == new,
        "the returned primary took the lead again"
    );

    TestCluster::collect(writers)
        .await?
        .verify_single_writer()?;
    cluster.pass();
    Ok(())
}

async fn asynchronous() -> Result<TestCluster> {
    crate::cluster(StoreKind::Embedded)
        .dynamic("synchronous_mode", json!(false))
        .start()
        .await
}

/// An agent of release 0.1.0 starts its fence by the path of its own executable, which an upgrade may have replaced.
#[test]
fn the_fence_starts_under_every_name() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let original = scratch.path().join("original");
    std::fs::copy(crate::EXECUTABLE, &original)?;
    let wrapper = scratch.path().join("wrapper");
    std::fs::write(
        &wrapper,
        "#!/bin/bash\nexec -a patroni \"${0%/*}/original\" \"$@\"\n",
    )?;
    std::fs::set_permissions(&wrapper, Permissions::from_mode(0o755))?;
    let link = scratch.path().join("link/patroni");
    std::fs::create_dir(scratch.path().join("link"))?;
    std::os::unix::fs::symlink(&original, &link)?;
    let mut programs = vec![original.clone(), wrapper, link];
    for name in [
        "primacy",
        "patroni",
        "patroni.old",
        "patronictl",
        "patroni_raft_controller",
        "patroni_barman",
        "patroni_wale_restore",
        "patroni_aws",
    ] {
        let program = scratch.path().join(name);
        std::fs::hard_link(&original, &program)?;
        programs.push(program);
    }
    for program in programs {
        let name = program.display().to_string();
        let mut fence = FenceClient::new(move || Command::new(&program), scratch.path());
        fence.ensure().with_context(|| name.clone())?;
        ensure!(fence.status() == Some(Status::Disarmed), "{name}");
        fence.quit();
    }
    Ok(())
}

/// In a restart of PostgreSQL, the fence may get one more deadline for the old postmaster.
#[tokio::test]
async fn a_refusal_concerns_only_its_own_postmaster() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let mut fence = FenceClient::new(|| Command::new(crate::EXECUTABLE), scratch.path());
    fence.ensure()?;
    let mut postmaster = Command::new("sleep").arg("60").spawn()?;
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", postmaster.id()))?;
    let new = Target {
        pid: postmaster.id().try_into()?,
        start_ticks: stat.split(' ').nth(21).context("no start time")?.parse()?,
    };
    let never = Duration::from_secs(u32::MAX.into());
    // The fence may respond before this test reads the status, so one attempt proves little.
    for _ in 0..20 {
        fence.arm(
            never,
            Target {
                start_ticks: 0,
                ..new
            },
        )?;
        wait_until("the refusal", Duration::from_secs(30), || {
            std::future::ready(
                fence
                    .status()
                    .filter(|it| *it == Status::Refused)
                    .context("no refusal"),
            )
        })
        .await?;
        fence.arm(never, new)?;
        ensure!(fence.status() != Some(Status::Refused));
    }
    fence.quit();
    postmaster.kill()?;
    postmaster.wait()?;
    Ok(())
}

/// A killed fence is restarted, even after an upgrade has removed the `patroni` executable. If a required fence cannot start, another
/// member takes over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_fence_itself_is_killed() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .by_replaced_names()
        .dynamic("synchronous_mode", json!(false))
        .prepare()
        .await?;
    // Replace the link with a copy, because the test changes its permissions.
    let program = cluster.executable.with_file_name("patroni");
    std::fs::remove_file(&program)?;
    std::fs::copy(&cluster.executable, &program)?;
    for agent in &cluster.agents {
        let text = std::fs::read_to_string(&agent.config)?;
        cluster.scratch().account().write(
            &agent.config,
            &format!("{text}fencing: {{mode: required}}\n"),
        )?;
    }
    cluster.start_all()?;
    let leader = cluster.wait_healthy().await?;
    let within = cluster.timing.failover();

    let before = wait_until("the fence", within, async || {
        armed(&cluster.agents[leader]).await
    })
    .await?;
    let aside = program.with_extension("aside");
    std::fs::rename(&program, &aside)?;
    processes::signal(before, Signal::SIGKILL);
    let after = wait_until("another fence", within, async || {
        let pid = armed(&cluster.agents[leader]).await?;
        ensure!(pid != before, "it is the old one");
        Ok(pid)
    })
    .await?;
    ensure!(cluster.wait_healthy().await? == leader);
    let listed = cluster.control_ok(&["list", "--extended", SCOPE]).await?;
    ensure!(listed.contains("armed"), "{listed}");

    // Prevent a restart of the fence. The other members' fences are already running.
    std::fs::set_permissions(&aside, Permissions::from_mode(0o000))?;
    processes::signal(after, Signal::SIGKILL);
    let new = cluster.wait_new_leader(leader).await?;
    std::fs::set_permissions(&aside, Permissions::from_mode(0o755))?;
    let log = cluster.agents[leader].log();
    ensure!(log.contains("aside may not be executed"), "no reason");
    let journal = cluster.agents[leader].get("/journal").await?.to_string();
    ensure!(
        journal.contains("demoting self because the fence cannot be started"),
        "{journal}"
    );
    ensure!(cluster.wait_healthy().await? == new);
    cluster.pass();
    Ok(())
}

/// An excessive safety margin and a failure to lock memory are logged but harmless. An agent that restarts with fencing off stops the
/// previous agent's fence, which would otherwise kill the server.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fence_settings_are_read() -> Result<()> {
    // The margin is reduced to leave `retry_timeout` plus `loop_wait`, which must also suffice for an agent restart.
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .dynamic("ttl", json!(16))
        .dynamic("retry_timeout", json!(8))
        .prepare()
        .await?;
    let configure = |cluster: &TestCluster, fencing: &str| -> Result<()> {
        for agent in &cluster.agents {
            let text = std::fs::read_to_string(&agent.config)?;
            let text = text.split("fencing:").next().unwrap_or_default();
            let text = format!("{text}fencing: {fencing}\n");
            cluster.scratch().account().write(&agent.config, &text)?;
        }
        Ok(())
    };
    configure(&cluster, "{safety_margin: 100}")?;
    cluster.start_all()?;
    let leader = cluster.wait_healthy().await?;
    cluster.create_ledger(leader).await?;
    let writer = cluster.writer().await?;
    let timing = cluster.timing;
    let postmaster = cluster.agents[leader].postmaster_pid();
    let runs_on = async |cluster: &TestCluster| {
        // Long enough for the fence to act if it missed the renewals.
        let quiet_until = tokio::time::Instant::now() + 2 * timing.ttl;
        while tokio::time::Instant::now() < quiet_until {
            writer.wait_progress(timing.ttl).await?;
            ensure!(
                cluster.agents[leader].postmaster_pid() == postmaster,
                "the server was restarted"
            );
        }
        Ok(())
    };
    runs_on(&cluster).await?;
    let fence = wait_until("the fence", timing.failover(), async || {
        armed(&cluster.agents[leader]).await
    })
    .await?;
    let log = cluster.agents[leader].log();
    ensure!(
        log.contains("Adjusting fencing.safety_margin from 100 to"),
        "the margin was not logged"
    );
    let status = std::fs::read_to_string(format!("/proc/{fence}/status"))?;
    let locked = status.lines().find_map(|line| line.strip_prefix("VmLck:"));
    let locked = locked.is_some_and(|locked| !locked.trim().starts_with('0'));
    ensure!(
        locked != log.contains("the fence process cannot lock its memory"),
        "locked: {locked}"
    );

    configure(&cluster, "{mode: off}")?;
    cluster.agents[leader].sigkill().await?;
    cluster.start_agent(leader)?;
    wait_until("the fence to be gone", timing.failover(), async || {
        ensure!(!processes::alive(fence), "it lives");
        let status = cluster.agents[leader].get("/patroni").await?;
        ensure!(status.get("fence").is_none(), "{status}");
        Ok(())
    })
    .await?;
    runs_on(&cluster).await?;
    ensure!(cluster.wait_healthy().await? == leader, "the lead moved");
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// Returns the pid of the agent's fence, or an error if it is not armed.
pub(crate) async fn armed(agent: &Agent) -> Result<Pid> {
    let status = agent.get("/patroni").await?;
    ensure!(status["fence"] == "armed", "{status}");
    let pid = agent.pid().context("the agent runs")?;
    let is_fence = |pid: &Pid| {
        let command = std::fs::read_to_string(format!("/proc/{pid}/cmdline"));
        command.is_ok_and(|command| command.split('\0').nth(1) == Some("fence"))
    };
    let below = processes::descendants(pid);
    below.into_iter().find(is_fence).context("no fence")
}
