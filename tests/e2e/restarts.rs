//! Pending and scheduled restarts, and the handling of a crashed primary. These tests do not depend on the store.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use jiff::Timestamp;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Failover, StoreKind, TestCluster, sql, wait_until};
use serde_json::{Value, json};

/// Lead time of scheduled operations: enough for the command to finish and the HA loops to become idle.
const SCHEDULE_DELAY: Duration = Duration::from_secs(12);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_and_switchovers_happen_when_they_are_due() -> Result<()> {
    // A standby waits up to two passes for its removal from `/sync`.
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .dynamic("loop_wait", json!(3))
        .dynamic("ttl", json!(10))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();
    let leader = cluster.leader().await?;

    // A pending restart is reported with both values, and cleared when the change is reverted.
    let replica = cluster.others(leader)[0];
    set_max_connections(&cluster, 45).await?;
    let reason = json!({"max_connections": {"old_value": "40", "new_value": "45"}});
    wait_pending(&cluster, replica, &reason).await?;
    set_max_connections(&cluster, 40).await?;
    wait_pending(&cluster, replica, &Value::Null).await?;
    set_max_connections(&cluster, 45).await?;
    wait_pending(&cluster, replica, &reason).await?;
    // This change must be detected without a reload.
    let port = cluster.agents[replica].postgres_port;
    sql::execute(port, "alter system set max_files_per_process = 500").await?;
    let mut both = reason.clone();
    both["max_files_per_process"] = json!({ "old_value": "1000", "new_value": "500" });
    wait_pending(&cluster, replica, &both).await?;

    scheduled_restart(&cluster, replica).await?;
    let connections = sql::text(
        cluster.agents[replica].postgres_port,
        "show max_connections",
    );
    ensure!(connections.await? == "45", "the restart changed nothing");
    wait_pending(&cluster, replica, &Value::Null).await?;
    ensure!(cluster.wait_healthy().await? == leader, "the lead moved");

    // A synchronous standby leaves `/sync` before a restart and before its agent shuts down.
    let standby = cluster.synchronous_standby().await?;
    let name = cluster.agents[standby].name.clone();
    cluster
        .control_ok(&["restart", SCOPE, &name, "--force"])
        .await?;
    released_first(&cluster, leader, standby, "restarting on request").await?;
    ensure!(cluster.wait_healthy().await? == leader, "the lead moved");
    let standby = cluster.synchronous_standby().await?;
    let status = cluster.agents[standby]
        .sigterm(Duration::from_secs(60))
        .await?;
    ensure!(status.success(), "the agent ended with {status}");
    writer.wait_progress(cluster.timing.failover()).await?;
    cluster.start_agent(standby)?;
    ensure!(cluster.wait_healthy().await? == leader, "the lead moved");
    released_first(&cluster, leader, standby, "shutting down").await?;

    scheduled_switchover(&cluster, leader).await?;
    writer.wait_progress(cluster.timing.failover()).await?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

/// PostgreSQL accepts some values on reload but cannot start with them. Such a value must not take any server down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_that_postgresql_cannot_start_with_stops_no_member() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .failover(Failover::Lease)
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let leader = cluster.leader().await?;
    // One server was started by another program, such as Patroni.
    let adopted = cluster.others(leader)[0];
    cluster.agents[adopted].sigkill().await?;
    std::fs::remove_file(
        cluster.agents[adopted]
            .data_dir()
            .join("primacy.working_settings"),
    )?;
    cluster.start_agent(adopted)?;
    cluster.wait_healthy().await?;

    let body = json!({ "postgresql": { "parameters": { "shared_preload_libraries": "nosuch" } } });
    let answer = cluster.agents[leader]
        .send("PATCH", "/config", &body)
        .await?;
    ensure!(answer.status == 200, "{answer:?}");
    let reason = json!({ "shared_preload_libraries": { "old_value": "", "new_value": "nosuch" } });
    for member in 0..cluster.agents.len() {
        wait_pending(&cluster, member, &reason).await?;
    }

    // The first replica refuses with the reason, and no server is stopped.
    let postmaster = |member: usize| cluster.agents[member].postmaster_pid();
    let before: Vec<_> = (0..cluster.agents.len()).map(postmaster).collect();
    let refused = cluster.control(&["restart", SCOPE, "--force"]).await?;
    ensure!(refused.status.code() == Some(1), "{refused:?}");
    let printed = String::from_utf8(refused.stdout)?;
    ensure!(
        printed.contains("could not access file \"nosuch\"") && printed.contains("Not restarted: "),
        "{printed}"
    );
    for (member, before) in before.into_iter().enumerate() {
        ensure!(
            postmaster(member) == before,
            "member {member} was restarted"
        );
        wait_pending(&cluster, member, &reason).await?;
    }
    ensure!(cluster.wait_healthy().await? == leader, "the lead moved");

    // Nor does a crash leave a member without its server.
    cluster.agents[adopted].sigkill_postmaster()?;
    cluster.wait_healthy().await?;
    cluster.agents[leader].sigkill_postmaster()?;
    writer.wait_progress(cluster.timing.failover()).await?;
    let leader = cluster.wait_healthy().await?;

    // Nor does a failover, after which the former primary needs crash recovery and a rewind.
    wait_published(&cluster, leader).await?;
    ensure!(cluster.wait_healthy().await? == leader, "the lead moved");
    cluster.agents[leader].kill_node().await?;
    cluster.wait_new_leader(leader).await?;
    cluster.start_agent(leader)?;
    cluster.wait_healthy().await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// Automation waits until `pending_restart` is gone, so the field must stay while the old server runs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_is_pending_until_the_old_server_has_stopped() -> Result<()> {
    let hook = "sh -c 'touch {dir}/stopping; until test -e {dir}/continue; do sleep 0.1; done'";
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(1)
        .dynamic("synchronous_mode", json!(false))
        .postgresql("before_stop", json!(hook))
        .start()
        .await?;
    let (agent, within) = (&cluster.agents[0], cluster.timing.recovery());
    set_max_connections(&cluster, 45).await?;
    let reason = json!({"max_connections": {"old_value": "40", "new_value": "45"}});
    wait_pending(&cluster, 0, &reason).await?;
    let during = async {
        let documents = wait_until("before_stop to run", within, async || {
            ensure!(agent.dir.join("stopping").exists());
            let member = agent.get("/cluster").await?["members"][0].take();
            ensure!(member["state"] == "restarting", "{member}");
            Ok([member, agent.get("/patroni").await?])
        })
        .await;
        std::fs::write(agent.dir.join("continue"), "")?;
        documents
    };
    let arguments = ["restart", SCOPE, "--force"];
    let (_, documents) = tokio::try_join!(cluster.control_ok(&arguments), during)?;
    for document in documents {
        ensure!(document["pending_restart"] == true, "{document}");
    }
    wait_pending(&cluster, 0, &Value::Null).await?;
    cluster.pass();
    Ok(())
}

/// A primary that dies is replaced at once with `primary_start_timeout: 0`, and started again otherwise.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_start_timeout_decides_between_restart_and_failover() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded)
        .dynamic("primary_start_timeout", json!(0))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();
    let first = cluster.leader().await?;
    // A requested restart does not count as a crash.
    let name = &cluster.agents[first].name;
    cluster
        .control_ok(&["restart", SCOPE, name, "--force"])
        .await?;
    ensure!(
        cluster.wait_healthy().await? == first,
        "a restart moved the lead"
    );
    // The leader may have lost its standbys briefly without having published that yet.
    wait_published(&cluster, first).await?;
    ensure!(cluster.wait_healthy().await? == first, "the lead moved");
    cluster.agents[first].sigkill_postmaster()?;
    let second = cluster.wait_new_leader(first).await?;
    ensure!(cluster.wait_healthy().await? == second, "the lead moved on");
    find_entry(&cluster, first, |entry| {
        entry.text == "stopped PostgreSQL to fail over after a crash"
    })
    .await?;

    let arguments = [
        "edit-config",
        SCOPE,
        "-s",
        "primary_start_timeout=300",
        "--force",
    ];
    cluster.control_ok(&arguments).await?;
    let within = cluster.timing.failover();
    wait_until("the leader to know", within, async || {
        let config = cluster.agents[second].get("/config").await?;
        ensure!(config["primary_start_timeout"] == 300, "{config}");
        Ok(())
    })
    .await?;
    // The configuration is read at the beginning of a pass.
    tokio::time::timeout(within, writer.wait_progress(within)).await??;
    wait_published(&cluster, second).await?;
    let killed = cluster.agents[second].sigkill_postmaster()?;
    wait_until(
        "the server to run again",
        cluster.timing.recovery(),
        async || {
            let pid = cluster.agents[second].postmaster_pid();
            ensure!(pid.is_some_and(|pid| pid != killed), "{pid:?}");
            Ok(())
        },
    )
    .await?;
    ensure!(cluster.wait_healthy().await? == second, "the lead moved");
    find_entry(&cluster, second, |entry| {
        entry.text == "starting primary after failure"
    })
    .await?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

async fn set_max_connections(cluster: &TestCluster, value: u32) -> Result<()> {
    let setting = format!("max_connections={value}");
    let arguments = ["edit-config", SCOPE, "--pg", &setting, "--force", "--quiet"];
    cluster.control_ok(&arguments).await?;
    Ok(())
}

/// Waits until the member reports this reason for a pending restart.
async fn wait_pending(cluster: &TestCluster, member: usize, reason: &Value) -> Result<()> {
    let within = cluster.timing.failover();
    wait_until("a pending restart to be reported", within, async || {
        let status = cluster.agents[member].get("/patroni").await?;
        let reported = &status["pending_restart_reason"];
        ensure!(reported == reason, "{reported}");
        ensure!(
            status["pending_restart"].is_null() == reason.is_null(),
            "{status}"
        );
        Ok(())
    })
    .await
}

/// Schedules a restart with `--pending`, and checks that it is reported until it runs on time.
async fn scheduled_restart(cluster: &TestCluster, member: usize) -> Result<()> {
    let agent = &cluster.agents[member];
    let before = agent.postmaster_pid();
    let due = Timestamp::now() + SCHEDULE_DELAY;
    let arguments = [
        "restart",
        SCOPE,
        &agent.name,
        "--pending",
        "--force",
        "--scheduled",
        &due.to_string(),
    ];
    cluster.control_ok(&arguments).await?;
    let status = agent.get("/patroni").await?;
    ensure!(
        status["scheduled_restart"]["restart_pending"] == true,
        "no schedule in {status}"
    );
    let again = agent
        .send("POST", "/restart", &json!({"schedule": due.to_string()}))
        .await?;
    ensure!(again.status == 409, "{again:?}");
    wait_until(
        "the scheduled restart",
        SCHEDULE_DELAY + cluster.timing.failover(),
        async || {
            ensure!(
                agent
                    .postmaster_pid()
                    .is_some_and(|pid| Some(pid) != before),
                "not yet"
            );
            ensure!(agent.check("/health").await? == 200, "it starts");
            Ok(())
        },
    )
    .await?;
    let restarted = find_entry(cluster, member, |entry| {
        entry.text == "restarting on request"
    })
    .await?;
    ensure!(restarted.at >= due, "{} is before {due}", restarted.at);
    let status = agent.get("/patroni").await?;
    ensure!(status["scheduled_restart"].is_null(), "{status}");
    Ok(())
}

async fn scheduled_switchover(cluster: &TestCluster, leader: usize) -> Result<()> {
    // Retry, because the agent drops a scheduled switchover if the store is unavailable when it is due.
    let (candidate, due) = loop {
        let candidate = cluster.synchronous_standby().await?;
        let due = schedule_switchover(cluster, leader, candidate).await?;
        wait_until(
            "the switchover to be due",
            SCHEDULE_DELAY + cluster.timing.failover(),
            async || {
                let document = cluster.agents[leader].get("/cluster").await?;
                ensure!(document["scheduled_switchover"].is_null(), "{document}");
                Ok(())
            },
        )
        .await?;
        let dropped = find_entry(cluster, leader, |entry| {
            entry.at >= due && entry.text == "clearing the failover request"
        });
        if dropped.await.is_err() {
            break (candidate, due);
        }
    };
    let new = cluster.wait_new_leader(leader).await?;
    ensure!(new == candidate, "not the candidate leads");
    let demoted = find_entry(cluster, leader, |entry| {
        entry.text == "switchover: demoting myself"
    })
    .await?;
    ensure!(demoted.at >= due, "{} is before {due}", demoted.at);
    ensure!(
        cluster.wait_healthy().await? == candidate,
        "the lead moved on"
    );
    Ok(())
}

/// Schedules a switchover and returns its time.
async fn schedule_switchover(
    cluster: &TestCluster,
    leader: usize,
    candidate: usize,
) -> Result<Timestamp> {
    let due = Timestamp::now() + SCHEDULE_DELAY;
    let (from, to) = (
        &cluster.agents[leader].name,
        &cluster.agents[candidate].name,
    );
    let arguments = [
        "switchover",
        SCOPE,
        "--leader",
        from,
        "--candidate",
        to,
        "--force",
        "--scheduled",
        &due.to_string(),
    ];
    cluster.control_ok(&arguments).await?;
    let document = cluster.agents[leader].get("/cluster").await?;
    ensure!(
        document["scheduled_switchover"]["to"] == **to,
        "no schedule in {document}"
    );
    Ok(due)
}

/// Checks that the leader removed the standby from `/sync` before the standby began to stop.
async fn released_first(
    cluster: &TestCluster,
    leader: usize,
    standby: usize,
    stopping: &str,
) -> Result<()> {
    let name = &cluster.agents[standby].name;
    let stopped = find_entry(cluster, standby, |entry| {
        entry.text == stopping && entry.step.starts_with("start: ")
    })
    .await?;
    let asked = find_entry(cluster, standby, |entry| {
        entry.step == "ask to leave synchronous replication"
    })
    .await?;
    let released = entries(cluster, leader)
        .await?
        .into_iter()
        .rev()
        .find(|entry| {
            entry.step.starts_with("write /sync")
                && entry.at >= asked.at
                && entry.at <= stopped.at
                && !entry.step.contains(&format!("{name:?}"))
        });
    ensure!(
        released.is_some(),
        "{name} was not released between {} and {}",
        asked.at,
        stopped.at
    );
    Ok(())
}

#[derive(Debug)]
struct Entry {
    at: Timestamp,
    text: String,
    step: String,
}

async fn entries(cluster: &TestCluster, member: usize) -> Result<Vec<Entry>> {
    let journal = cluster.agents[member].get("/journal?limit=5000").await?;
    let entries = journal.as_array().context("a journal")?.iter();
    entries
        .map(|entry| {
            Ok(Entry {
                at: entry["at"].as_str().context("a time")?.parse()?,
                text: entry["text"].as_str().unwrap_or_default().to_owned(),
                step: entry["step"].as_str().unwrap_or_default().to_owned(),
            })
        })
        .collect()
}

/// Returns the newest matching journal entry.
async fn find_entry(
    cluster: &TestCluster,
    member: usize,
    like: impl Fn(&Entry) -> bool,
) -> Result<Entry> {
    let entries = entries(cluster, member).await?;
    let name = &cluster.agents[member].name;
    match entries.iter().rposition(like) {
        Some(index) => Ok(entries.into_iter().nth(index).expect("it was found")),
        None => bail!("not reported by {name}: {entries:#?}"),
    }
}

/// Waits for a full pass, after which the member has read any earlier configuration change.
async fn wait_published(cluster: &TestCluster, member: usize) -> Result<()> {
    let seen = async || -> Result<i64> {
        let status = cluster.agents[member].get("/patroni").await?;
        status["dcs_last_seen"].as_i64().context("dcs_last_seen")
    };
    let before = seen().await?;
    wait_until("the next pass", cluster.timing.failover(), async || {
        ensure!(seen().await? > before + 1, "not yet");
        Ok(())
    })
    .await
}
