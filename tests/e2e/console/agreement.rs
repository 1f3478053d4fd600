//! `check`, the console, and the notifications give the same severity and the same text for the same state.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};
use primacy_testkit::{Pid, Signal, StoreKind, TestCluster, processes, sql, wait_until};
use serde_json::json;

use super::{Console, text_of};
use crate::notifications::{TIMEOUT, start, with};

/// Omits the figures, which change, and the punctuation, which each output formats in its own way.
fn letters(text: &str) -> String {
    let text = text
        .replace("&quot;", "")
        .replace("&lt;", "")
        .replace("&gt;", "");
    text.chars().filter(char::is_ascii_alphabetic).collect()
}

async fn agree(cluster: &TestCluster, console: &Console, id: &str, severity: &str) -> Result<()> {
    wait_until(id, TIMEOUT, async || {
        let message = with(cluster, "id", id)?.pop().context("no message")?;
        let mut events = message["events"].as_array().into_iter().flatten();
        let event = events.find(|it| it["id"] == id).context("no event")?;
        ensure!(event["severity"] == severity, "{event}");
        let text = letters(event["text"].as_str().context("no text")?);

        let check = String::from_utf8(cluster.control(&["check"]).await?.stdout)?;
        let is_same =
            |it: &str| it.starts_with(severity) && it.contains(id) && letters(it).contains(&text);
        ensure!(check.lines().any(is_same), "{event} is not in {check}");

        let page = console.get("/cluster?name=e2e").await?.body;
        let mut items = page.split("<li").map(|it| text_of(&format!("<li{it}")));
        ensure!(
            items.any(|it| is_same(&it)),
            "{event} is not in {}",
            text_of(&page)
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_states_have_one_judgement() -> Result<()> {
    let parameters = json!({"parameters": {"autovacuum": "off", "log_line_prefix": "%m "}});
    let builder = crate::cluster(StoreKind::Embedded).steady();
    let mut cluster = start(builder.merge_dynamic("postgresql", &parameters)).await?;
    let console = Console::of(&cluster, &[]).await?;
    let leader = cluster.leader().await?;
    let other = 3 - leader - cluster.synchronous_standby().await?;
    let [primary, standby] = [leader, other].map(|it| cluster.agents[it].postgres_port);

    for _ in 0..2 {
        let writer =
            "SELECT pid::text FROM pg_stat_activity WHERE backend_type = 'background writer'";
        let before = sql::text(standby, writer).await?;
        processes::signal(Pid::from_raw(before.parse()?), Signal::SIGKILL);
        wait_until("the recovery", TIMEOUT, async || {
            ensure!(sql::text(standby, writer).await? != before);
            Ok(())
        })
        .await?;
        cluster.wait_healthy().await?;
    }
    let unknown = json!({"unknown": 1});
    (cluster.agents[leader].send("PATCH", "/config", &unknown)).await?;
    for statement in [
        "ALTER SYSTEM SET log_line_prefix = '%p '",
        "SELECT pg_create_physical_replication_slot('forgotten')",
        "DO $$ BEGIN EXECUTE format('ALTER ROLE replicator VALID UNTIL %L', now() + interval '10 days'); END $$",
        "UPDATE pg_database SET datfrozenxid = (txid_current() + 4294967296 - 1100000000)::text::xid WHERE datname = 'template1'",
    ] {
        sql::execute(primary, statement).await?;
    }
    let private = cluster.agents[other].data_dir().join("notes");
    std::fs::write(&private, "text")?;
    std::fs::set_permissions(private, Permissions::from_mode(0o000))?;
    let rules = cluster.agents[other]
        .data_dir()
        .join("postgresql.auto.conf");
    std::fs::write(
        &rules,
        std::fs::read_to_string(&rules)? + "work_mem = much\n",
    )?;
    let config = &cluster.agents[other].config;
    let mut tree =
        primacy_config::yaml::parse("the member's file", &std::fs::read_to_string(config)?)?;
    tree.as_object_mut().and_then(|it| it.remove("notify"));
    (cluster.scratch().account()).write(config, &tree.to_string())?;
    cluster.agents[other].sighup()?;
    for (id, severity) in [
        ("postgres.crashes", "warning"),
        ("config.no-effect", "warning"),
        ("config.overridden", "warning"),
        ("slot.unknown", "warning"),
        ("credentials.expiring", "warning"),
        ("postgres.transaction-age", "warning"),
        ("postgres.unusable-file", "warning"),
        ("notify.unset", "warning"),
        ("postgres.invalid-file", "critical"),
    ] {
        agree(&cluster, &console, id, severity).await?;
    }

    cluster.agents[other].kill_node().await?;
    agree(&cluster, &console, "member.stopped", "critical").await?;
    let verdict = "A failover would fail now: the store would have no majority";
    let message = with(&cluster, "id", "member.stopped")?
        .pop()
        .context("no message")?;
    let check = String::from_utf8(cluster.control(&["check"]).await?.stdout)?;
    ensure!(
        message.to_string().contains(verdict) && check.contains(verdict),
        "{message} {check}"
    );
    console.wait_for("/cluster?name=e2e", verdict).await?;
    cluster.pass();
    Ok(())
}
