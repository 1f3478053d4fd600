//! Notifications. `tests/manual/notifications.md` sends the other kinds to a webhook, in the cluster of the quickstart.

use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_testkit::{ClusterBuilder, Failover, StoreKind, TestCluster, wait_until};
use serde_json::{Value, json};

/// Maximum time until a message arrives. The end of a problem is sent after a minute, and a delivery is retried after 30 s.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(150);

/// Starts members whose command appends to the file `messages`. It hangs while the file `hang` exists.
pub(crate) async fn start(builder: ClusterBuilder) -> Result<TestCluster> {
    let cluster = builder.start().await?;
    let directory = cluster.agents[0].dir.display();
    let command = format!(
        "cd '{directory}'; test ! -e hang || {{ touch hanging; sleep 600; }}; cat >> messages # TOKEN"
    );
    let section = json!({"command": command, "format": "json"});
    for agent in &cluster.agents {
        let text = std::fs::read_to_string(&agent.config)?;
        let mut tree = primacy_config::yaml::parse("the member's file", &text)?;
        tree["notify"] = section.clone();
        (cluster.scratch().account()).write(&agent.config, &tree.to_string())?;
        agent.sighup()?;
    }
    wait_until("the leader's first record", TIMEOUT, async || {
        for agent in &cluster.agents {
            let files = std::fs::read_dir(&agent.dir)?.flatten();
            let records =
                files.filter(|it| it.file_name().to_string_lossy().ends_with(".notified"));
            let mut texts = records.flat_map(|it| std::fs::read_to_string(it.path()));
            ensure!(texts.any(|it| it.contains("leader")), "{}", agent.name);
        }
        Ok(())
    })
    .await?;
    Ok(cluster)
}

fn messages(cluster: &TestCluster) -> Result<Vec<Value>> {
    let text = std::fs::read_to_string(cluster.agents[0].dir.join("messages")).unwrap_or_default();
    text.lines()
        .map(|it| Ok(serde_json::from_str(it)?))
        .collect()
}

/// Returns the messages that have an event with this value in this field.
pub(crate) fn with(cluster: &TestCluster, field: &str, value: &str) -> Result<Vec<Value>> {
    let mut found = messages(cluster)?;
    found.retain(|message| {
        let mut events = message["events"].as_array().into_iter().flatten();
        events.any(|it| it[field] == value)
    });
    Ok(found)
}

/// Waits for exactly this number of such messages, and returns the text of the last one.
async fn wait_for(cluster: &TestCluster, count: usize, field: &str, value: &str) -> Result<String> {
    wait_until(value, TIMEOUT, async || {
        let found = with(cluster, field, value)?;
        ensure!(found.len() == count, "{:#?}", messages(cluster)?);
        Ok(found[count - 1]["text"].as_str().unwrap_or("").to_owned())
    })
    .await
}

async fn wait_printed(cluster: &TestCluster, command: &str, text: &str, code: i32) -> Result<()> {
    wait_until(text, TIMEOUT, async || {
        let output = cluster.control(&[command]).await?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(
            printed.contains(text) && !printed.contains("TOKEN"),
            "{printed}"
        );
        ensure!(output.status.code() == Some(code), "{printed}");
        Ok(())
    })
    .await
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_failover_gives_one_message() -> Result<()> {
        let mut cluster =
            start(crate::cluster(StoreKind::Embedded).failover(Failover::Fast)).await?;
        cluster.control_ok(&["test-notification"]).await?;
        wait_for(&cluster, 3, "type", "test").await?;
        let old = cluster.wait_fast_failover().await?;
        cluster.agents[old].kill_node().await?;
        let new = cluster.wait_new_leader(old).await?;
        let text = wait_for(&cluster, 1, "type", "leader").await?;
        let (from, to) = (&cluster.agents[old].name, &cluster.agents[new].name);
        for part in [
            &format!("failover from {from} to {to}"),
            "\nWhy: ",
            " without writes",
            "\nCommits: no synchronous commit is missing",
        ] {
            ensure!(text.contains(part), "{part:?} is not in {text}");
        }
        let event = &with(&cluster, "type", "leader")?[0]["events"][0];
        let downtime = event["downtime_seconds"].as_f64();
        ensure!(
            event["planned"] == false && event["lost_commits"] == 0 && downtime > Some(0.0),
            "{event}"
        );
        cluster.start_agent(old)?;
        cluster.wait_healthy().await?;
        wait_for(&cluster, 1, "type", "leader").await?;
        cluster.pass();
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_hangs_delays_no_failover_and_is_retried() -> Result<()> {
    let mut cluster = start(crate::cluster(StoreKind::Embedded).failover(Failover::Fast)).await?;
    let [hang, hanging] = ["hang", "hanging"].map(|it| cluster.agents[0].dir.join(it));
    std::fs::write(&hang, "")?;
    let old = cluster.wait_fast_failover().await?;
    cluster.agents[old].kill_node().await?;
    let new = cluster.wait_new_leader(old).await?;
    wait_until("the command", TIMEOUT, async || {
        ensure!(hanging.exists());
        Ok(())
    })
    .await?;
    cluster.start_agent(old)?;
    ensure!(cluster.wait_healthy().await? == new);
    wait_printed(&cluster, "check", "was killed. To see", 1).await?;
    std::fs::remove_file(&hang)?;
    wait_for(&cluster, 1, "type", "leader").await?;
    wait_printed(&cluster, "check", "would work", 0).await?;

    // The commands of all members hang during this failover.
    std::fs::write(&hang, "")?;
    std::fs::remove_file(&hanging)?;
    cluster.wait_fast_failover().await?;
    let mut test = cluster.control_command(&["test-notification"]);
    let _test = test.kill_on_drop(true).spawn()?;
    wait_until("the command", TIMEOUT, async || {
        ensure!(hanging.exists());
        Ok(())
    })
    .await?;
    cluster.agents[new].kill_node().await?;
    let next = cluster.wait_new_leader(new).await?;
    let status = cluster.agents[next].get("/patroni").await?.to_string();
    ensure!(
        !status.contains("notify.fails"),
        "the failover has waited for the timeout"
    );
    for agent in &cluster.agents {
        ensure!(!agent.log().contains("TOKEN"));
    }
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarts_send_only_their_changes_of_leader() -> Result<()> {
    let mut cluster = start(crate::cluster(StoreKind::Embedded).steady()).await?;
    let unknown = json!({"it's \"$(odd)\"\n~!key": 1});
    cluster.agents[0].send("PATCH", "/config", &unknown).await?;
    let text = wait_for(&cluster, 1, "id", "config.no-effect").await?;
    ensure!(
        text.contains("$(odd)") && text.lines().count() == 2,
        "{text}"
    );
    cluster
        .control_ok(&["restart", "--rolling", "--force"])
        .await?;

    // Only the files keep the record while all agents are down.
    let leader = cluster.wait_healthy().await?;
    cluster.control_ok(&["pause", "--wait"]).await?;
    for agent in &mut cluster.agents {
        agent.sigkill().await?;
    }
    cluster.start_all()?;
    wait_printed(&cluster, "resume", "resumed", 0).await?;
    ensure!(cluster.wait_healthy().await? == leader);

    // The new agents would repeat the open problem before they report this later one.
    let standby = cluster.others(leader)[0];
    cluster.agents[standby].sigterm(TIMEOUT).await?;
    wait_for(&cluster, 1, "id", "member.stopped").await?;
    let (all, changes) = (messages(&cluster)?, with(&cluster, "type", "leader")?);
    ensure!(
        !changes.is_empty() && all.len() == changes.len() + 2,
        "{all:#?}"
    );
    wait_for(&cluster, 1, "id", "config.no-effect").await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_patch_night_sends_its_change_of_leader_and_a_second_failure() -> Result<()> {
    let mut cluster = start(crate::cluster(StoreKind::Embedded).steady()).await?;
    for (end, expected) in [
        ("06:00+01", "UTC offset"),
        ("2020-03-14 06:00 UTC", "in the past"),
    ] {
        let entry = format!("acknowledged_members.pg1={end}");
        let refusal = cluster
            .control(&["edit-config", "--force", "-s", &entry])
            .await?;
        ensure!(
            String::from_utf8(refusal.stderr)?.contains(expected),
            "{end}"
        );
    }
    for agent in &cluster.agents {
        let entry = format!("acknowledged_members.{}=2100-03-14 06:00 +0100", agent.name);
        (cluster.control_ok(&["edit-config", "--force", "-s", &entry])).await?;
    }
    let old = cluster.leader().await?;
    cluster.control_ok(&["switchover", "--force"]).await?;
    let new = cluster.wait_healthy().await?;
    wait_for(&cluster, 1, "type", "leader").await?;
    cluster.agents[old].sigterm(TIMEOUT).await?;
    wait_until("the leader's check", TIMEOUT, async || {
        ensure!(cluster.agents[new].log().contains("A failover would fail"));
        Ok(())
    })
    .await?;

    // The message about the stopped member would arrive before the one about this later problem.
    let unknown = json!({"unknown": 1});
    cluster.agents[new]
        .send("PATCH", "/config", &unknown)
        .await?;
    wait_for(&cluster, 1, "id", "config.no-effect").await?;
    let all = messages(&cluster)?;
    ensure!(
        all.len() == 2 && all[0]["events"][0]["planned"] == true,
        "{all:#?}"
    );
    ensure!(
        with(&cluster, "id", "member.stopped")?.is_empty(),
        "{all:#?}"
    );

    cluster.agents[3 - old - new].kill_node().await?;
    let text = wait_for(&cluster, 1, "id", "store.no-majority").await?;
    let is_clear = text.contains("Problem (critical)") && !text.contains("store recover");
    ensure!(is_clear, "{text}");
    cluster.pass();
    Ok(())
}
