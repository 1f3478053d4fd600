//! A router reports what its clients get: whether they can connect, and whether their writes commit.

use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_testkit::network::Loss;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Agent, Disk, Router, sql, wait_until};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::topology::{on_network, wait_metric};
use super::{RowWriter, SOON, start_alone, switch_over};

const NO_WRITES: &str = "router.no-writes";

/// Returns the text of a problem in a document of an agent, or nothing.
fn text_of(document: &Value, id: &str) -> String {
    let mut problems = document["problems"].as_array().into_iter().flatten();
    let text = problems.find(|it| it["id"] == id).map(|it| &it["text"]);
    text.and_then(Value::as_str).unwrap_or_default().to_owned()
}

/// Waits until an agent publishes that writes have stopped for this cause, or that they have not. It repeats `client` meanwhile.
async fn wait_outage(agent: &Agent, cause: Option<&str>, client: impl AsyncFn()) -> Result<()> {
    let began = Instant::now();
    wait_until(cause.unwrap_or("the end of the outage"), SOON, async || {
        client().await;
        let text = text_of(&agent.get("/patroni").await?, NO_WRITES);
        ensure!(
            cause.map_or(text.is_empty(), |it| text.contains(it)),
            "{text:?}"
        );
        Ok(())
    })
    .await?;
    println!("{cause:?} on {} after {:.1?}", agent.name, began.elapsed());
    Ok(())
}

/// Repeats `client` for longer than a router needs to report an outage, and fails if it reports one.
async fn stays_calm(agent: &Agent, client: impl AsyncFn() -> Result<()>) -> Result<()> {
    let end = Instant::now() + Duration::from_secs(7);
    while Instant::now() < end {
        client().await?;
        let text = text_of(&agent.get("/routing").await?, NO_WRITES);
        ensure!(text.is_empty(), "{text}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_firewall_in_front_of_the_router_as_root() -> Result<()> {
    let cluster = on_network().start().await?;
    let (router, network) = (Router::start(&cluster).await?, cluster.network()?);
    let writer = RowWriter::start(router.port, "writer").await?;
    cluster.wait_healthy().await?;
    let next = cluster.synchronous_standby().await?;
    let (primary, other) = (
        &cluster.agents[next],
        &cluster.agents[cluster.leader().await?],
    );
    let idle = async || {};

    // The first check finds it, although the control connection works.
    network.drop_new_connections(None, next, primary.postgres_port)?;
    let check = cluster.control(&["check", SCOPE]).await?;
    let report = String::from_utf8_lossy(&check.stdout);
    let finding = format!("cannot use {}: a new connection fails", primary.name);
    ensure!(
        !check.status.success() && report.contains(&finding),
        "{report}"
    );
    ensure!(router.get("/readiness").await?.status == 200);

    ensure!(switch_over(&cluster).await? == next);
    for agent in &cluster.agents {
        wait_outage(agent, Some("new connections to"), idle).await?;
    }
    ensure!(router.get("/readiness").await?.status == 503);
    network.heal()?;
    wait_outage(primary, None, idle).await?;
    writer.wait_progress().await?;

    // Writes have not stopped while an open session commits.
    network.drop_new_connections(None, next, primary.postgres_port)?;
    primary.send("POST", "/check", &json!({})).await?;
    wait_metric(&router, "ready", 0.0).await?;
    stays_calm(primary, async || {
        let writes = &primary.get("/patroni").await?["writes"];
        ensure!(writes["holds"] != true, "no new session can write");
        Ok(())
    })
    .await?;
    ensure!(primary.get("/routing").await?["writes"]["holds"] == true);
    network.heal()?;
    wait_metric(&router, "ready", 1.0).await?;

    // To the router, this looks like a lost host.
    network.set_losses(&[Loss {
        from: None,
        to: next,
        ports: None,
        percent: 100,
        spares_open_connections: false,
    }])?;
    wait_outage(other, Some("cannot use the primary"), idle).await?;
    ensure!(router.get("/readiness").await?.status == 503);
    network.heal()?;
    wait_outage(other, None, idle).await?;
    writer.finish().await?.verify(router.port).await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_refuses_writes_or_logins_as_root() -> Result<()> {
    let schema = "CREATE TABLE roomy (); CREATE FUNCTION put() RETURNS void LANGUAGE sql AS 'INSERT INTO roomy DEFAULT VALUES';
        CREATE USER watcher PASSWORD 'secret' IN ROLE pg_read_all_settings, pg_read_all_stats;
        GRANT SELECT ON pg_authid, pg_hba_file_rules, pg_file_settings TO watcher;
        GRANT EXECUTE ON FUNCTION pg_hba_file_rules(), pg_show_all_file_settings(), pg_stat_file(text) TO watcher";
    let (cluster, router, direct) = start_alone(schema, json!({})).await?;
    let (agent, place) = (&cluster.agents[0], cluster.scratch().path().join("small"));
    std::fs::create_dir(&place)?;
    let disk = Disk::mount(&place, 1, cluster.scratch().account())?;
    let admin = sql::connect(direct, "admin").await?;
    let create = format!("CREATE TABLESPACE small LOCATION '{}'", place.display());
    admin.batch_execute(&create).await?;
    admin
        .batch_execute("CREATE TABLE tight () TABLESPACE small")
        .await?;
    disk.fill()?;

    // The router cannot see that a function writes.
    let session = sql::connect(router.port, "client").await?;
    let insert = async || {
        session
            .batch_execute("INSERT INTO tight DEFAULT VALUES")
            .await
    };
    stays_calm(agent, async || {
        ensure!(insert().await.is_err());
        Ok(session.batch_execute("SELECT put()").await?)
    })
    .await?;
    wait_outage(agent, Some("could not extend"), async || {
        drop(insert().await)
    })
    .await?;
    ensure!(router.get("/readiness").await?.status == 200);
    disk.free()?;
    wait_outage(agent, None, async || drop(insert().await)).await?;

    // Only the server's own setting counts.
    session
        .batch_execute("SET default_transaction_read_only = on")
        .await?;
    stays_calm(agent, async || {
        ensure!(insert().await.is_err());
        Ok(())
    })
    .await?;
    admin
        .batch_execute("ALTER DATABASE postgres SET default_transaction_read_only = on")
        .await?;
    wait_outage(agent, Some("read-only"), async || drop(insert().await)).await?;
    admin
        .batch_execute("ALTER DATABASE postgres RESET ALL")
        .await?;
    wait_outage(agent, None, async || drop(insert().await)).await?;

    // The router is a superuser, and would get a reserved connection.
    let crowd = tokio::sync::Mutex::new(Vec::new());
    let has_room =
        "SELECT count(*) < 97 FROM pg_stat_activity WHERE backend_type = 'client backend'";
    wait_until("max_connections", SOON, async || {
        while admin.query_one(has_room, &[]).await?.get(0) {
            crowd
                .lock()
                .await
                .push(sql::connect(direct, "crowd").await?);
        }
        agent.send("POST", "/check", &json!({})).await?;
        let text = text_of(&agent.get("/routing").await?, "router.cannot-use");
        ensure!(text.contains("max_connections"), "{text:?}");
        Ok(())
    })
    .await?;
    ensure!(router.get("/readiness").await?.status == 200);
    ensure!(text_of(&agent.get("/routing").await?, NO_WRITES).is_empty());
    drop(crowd);

    // The clients' line is for another network than that from which the router connects.
    let role = json!({"router": {"username": "watcher", "password": "secret"}});
    let second =
        Router::start_minimal(&cluster, json!({"postgresql": {"authentication": role}})).await?;
    wait_metric(&second, "ready", 1.0).await?;
    let rules = "local all all trust\nhost postgres watcher 127.0.0.1/32 md5\nhost all all 192.0.2.0/24 md5\n";
    std::fs::write(agent.data_dir().join("pg_hba.conf"), rules)?;
    admin.batch_execute("SELECT pg_reload_conf()").await?;
    wait_until("the cause", SOON, async || {
        let cause = "admits no client's password from 127.0.0.1";
        let (readiness, routing) = (
            second.get("/readiness").await?,
            agent.get("/routing").await?,
        );
        ensure!(
            readiness.status == 503 && readiness.body.contains(cause),
            "{}",
            readiness.body
        );
        ensure!(routing["problems"].to_string().contains(cause), "{routing}");
        Ok(())
    })
    .await?;
    cluster.pass();
    Ok(())
}
