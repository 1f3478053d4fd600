//! What an operator does with a router: health checks, new passwords, updates, and the list of sessions.

use anyhow::{Context, Result, ensure};
use primacy_testkit::client::output;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Router, Signal, StoreKind, TestCluster, programs, sql, wait_until};
use serde_json::{Value, json};

use super::drain::wait_checked;
use super::topology::{wait_log, wait_metric};
use super::wire::{Wire, change, expect};
use super::{SOON, client, start_alone};

fn edit(router: &Router, from: &str, to: &str) -> Result<()> {
    let text = std::fs::read_to_string(&router.config)?;
    ensure!(text.contains(from), "{text}");
    Ok(std::fs::write(&router.config, text.replace(from, to))?)
}

/// Returns whether `primacy` has succeeded, and all that it has printed.
pub(super) async fn primacy(cluster: &TestCluster, arguments: &[&str]) -> Result<(bool, String)> {
    let mut command = cluster.scratch().command(&cluster.executable);
    command
        .args(arguments)
        .env("PATRONICTL_CONFIG_FILE", &cluster.agents[0].config);
    let output = output(command, SOON).await?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    println!("$ primacy {}\n{text}", arguments.join(" "));
    Ok((output.status.success(), text))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_useless_router_says_so_until_it_gets_its_password() -> Result<()> {
    let (cluster, good, _) = start_alone("", json!({})).await?;
    let bad = Router::start_minimal(
        &cluster,
        json!({"postgresql": {"authentication": {"superuser": {"password": "wrong"}}}}),
    )
    .await?;
    wait_log(&bad, "password authentication failed").await?;
    ensure!(
        (
            bad.get("/health").await?.status,
            bad.get("/readiness").await?.status
        ) == (200, 503)
    );
    let mut psql = client(
        &cluster,
        good.port,
        programs::postgresql_bin_dir()?.join("psql"),
    );
    psql.args([
        "-Xc",
        "SELECT",
        &format!("host=127.0.0.1,127.0.0.1 port={},{}", bad.port, good.port),
    ]);
    let result = output(psql, SOON / 2).await?;
    ensure!(result.status.success(), "{result:?}");
    wait_checked(&cluster, "critical").await?;

    edit(&bad, "wrong", sql::SUPERUSER_PASSWORD)?;
    bad.signal(Signal::SIGHUP);
    bad.wait_primary().await?;
    wait_metric(&bad, "ready", 1.0).await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_update_refuses_no_connection() -> Result<()> {
    let (cluster, router, _) = start_alone("", json!({"lost_transaction": "error"})).await?;
    let validate = [
        "router",
        "--validate-config",
        router.config.to_str().context("not UTF-8")?,
    ];
    edit(&router, "\"error\"", "\"eror\"")?;
    let (is_valid, text) = primacy(&cluster, &validate).await?;
    ensure!(!is_valid && text.contains("router.lost_transaction"));
    router.signal(Signal::SIGUSR2);
    wait_log(&router, "the router continues").await?;
    edit(&router, "\"eror\"", "\"close\"")?;
    ensure!(primacy(&cluster, &validate).await?.0);

    let (mut short, mut endless) = (
        Wire::connect(router.port).await?,
        Wire::connect(router.port).await?,
    );
    short.check("BEGIN; CREATE TABLE last ()", "").await?;
    endless.check("BEGIN", "").await?;
    let logins = async || -> Result<()> {
        loop {
            sql::execute(router.port, "SELECT pg_sleep(0.02)").await?;
        }
    };
    let update = async {
        router.signal(Signal::SIGUSR2);
        wait_log(&router, "the router is stopping").await?;
        short.check("COMMIT", "").await?;
        expect(
            "an open transaction",
            &endless.read(b'Z').await?,
            "!the router",
        )?;
        router.wait_exit().await
    };
    tokio::select! {
        status = update => ensure!(status?.success()),
        Err(error) = logins() => return Err(error),
    }
    sql::execute(router.port, "TABLE last").await?;
    ensure!(router.get("/readiness").await?.status == 200);
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_router_starts_without_the_members_in_its_file() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Etcd3).start().await?;
    let file = cluster.scratch().path().join("members.json");
    let router = Router::start_minimal(&cluster, json!({"router": {"members_file": file}})).await?;
    wait_until("the file", SOON, async || Ok(file.metadata()?)).await?;
    router.kill()?;
    cluster.agents[0].sigterm(SOON).await?;
    router.start_again(cluster.scratch()).await?;
    router.wait_primary().await?;
    wait_checked(&cluster, "No address in its router.members").await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_name_the_sessions_that_a_switchover_closes() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(2)
        .dynamic("drain_timeout", 3.into())
        .start()
        .await?;
    let (router, leader) = (
        Router::start(&cluster).await?,
        cluster.wait_healthy().await?,
    );
    let (mut listener, mut report, mut plain) = (
        Wire::connect(router.port).await?,
        Wire::connect(router.port).await?,
        Wire::connect(router.port).await?,
    );
    change(&router, &mut listener, &["QLISTEN news|"]).await?;
    let pid: u32 = report
        .query("BEGIN; SELECT pg_backend_pid()")
        .await?
        .parse()?;
    let clients =
        [&listener, &report, &plain].map(|it| it.stream.local_addr().unwrap().to_string());
    wait_checked(
        &cluster,
        "would close 1 (listen), and wait for 1 long transaction",
    )
    .await?;

    let list: Value =
        serde_json::from_str(&primacy(&cluster, &["sessions", "-f", "json"]).await?.1)?;
    ensure!(
        list[0]["Client"] == clients[0] && list[1]["Client"] == clients[1] && list[1]["PID"] == pid
    );
    let (has_switched, text) = primacy(
        &cluster,
        &["switchover", SCOPE, "--force", "--keep-sessions"],
    )
    .await?;
    ensure!(!has_switched && text.contains(&clients[1]) && cluster.leader().await? == leader);
    let dry_run = ["switchover", SCOPE, "--dry-run", "--keep-sessions"];
    let (would_work, text) = primacy(&cluster, &dry_run).await?;
    ensure!(
        !would_work && text.contains("--keep-sessions cancels it"),
        "{text}"
    );

    let text = primacy(&cluster, &["switchover", SCOPE, "--force"])
        .await?
        .1;
    let (before, after) = text.split_once("Successfully").context("no switchover")?;
    for part in [
        before,
        after,
        &primacy(&cluster, &["sessions", "--closed"]).await?.1,
    ] {
        ensure!(
            clients.each_ref().map(|client| part.contains(client)) == [true, true, false],
            "{part}"
        );
    }
    report
        .check("COMMIT", "!was stopped after drain_timeout")
        .await?;
    plain.check("SELECT 1", "1").await?;
    cluster.pass();
    Ok(())
}
