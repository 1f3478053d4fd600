//! The first page, with clusters whose keys the test writes itself.

use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_config::{ClientConfig, yaml};
use primacy_ctl::{ConfiguredStore, OpenStore};
use primacy_dcs::Change;
use primacy_net::{Bytes, ClientOptions, HeaderMap, HttpClient, Method, header};
use primacy_testkit::Scratch;
use primacy_testkit::etcd::EtcdCluster;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::time::{Instant, timeout};

use super::{Console, TIMEOUT, install, text_of};

/// Returns the keys of a healthy cluster of three. `last` is merged into the key of its last member.
pub(super) fn keys(name: &str, agent_port: u16, last: &Value) -> Vec<(String, String)> {
    let config = json!({
        "ttl": 30, "loop_wait": 10, "retry_timeout": 10, "maximum_lag_on_failover": 1_048_576, "synchronous_mode": true,
        "postgresql": {"use_pg_rewind": true, "parameters": {"max_connections": 200, "shared_buffers": "8GB", "wal_keep_size": "1GB"}},
    });
    let changed = jiff::Timestamp::now() - jiff::SignedDuration::from_hours(31 * name.len() as i64);
    let mut keys = vec![
        ("initialize".to_owned(), "7410395762296189624".to_owned()),
        ("leader".into(), "pg1".into()),
        ("config".into(), config.to_string()),
        (
            "status".into(),
            json!({"optime": 900_000_000, "retain_slots": ["pg1", "pg2", "pg3"]}).to_string(),
        ),
        (
            "sync".into(),
            json!({"leader": "pg1", "sync_standby": "pg2"}).to_string(),
        ),
        (
            "history".into(),
            json!([[1, 5, "no recovery target specified", changed, "pg1"]]).to_string(),
        ),
    ];
    for number in 1..=3 {
        let mut member = json!({
            "conn_url": format!("postgres://127.0.0.1:{agent_port}/postgres"), "api_url": format!("http://127.0.0.1:{agent_port}/patroni"),
            "state": "running", "role": if number == 1 { "primary" } else { "replica" }, "version": "4.1.5",
            "release": last.get("release").cloned().unwrap_or(json!("0.2.0")),
            "xlog_location": 900_000_000, "timeline": 2, "replication_state": (number > 1).then_some("streaming"),
        });
        for (key, value) in last
            .as_object()
            .into_iter()
            .flatten()
            .filter(|_| number == 3)
        {
            member[key] = value.clone();
        }
        keys.push((format!("members/pg{number}"), member.to_string()));
    }
    keys.into_iter()
        .map(|(key, value)| (format!("/service/{name}/{key}"), value))
        .collect()
}

/// Writes to the store of a configuration.
pub(super) async fn write(config: &str, keys: Vec<(String, String)>) -> Result<()> {
    let store = ConfiguredStore.open(&ClientConfig::from_local(&yaml::parse(
        "the test", config,
    )?)?)?;
    let changes = Vec::from_iter(
        keys.into_iter()
            .map(|(key, value)| (key, Change::put(value, None))),
    );
    // etcd's limit for one transaction is 128.
    for changes in changes.chunks(120) {
        store
            .write_all(&[], changes, Instant::now() + TIMEOUT)
            .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_clusters_appear_and_no_agent_is_asked() -> Result<()> {
    let (etcd, scratch) = (EtcdCluster::start(1).await?, Scratch::new()?);
    let (opened, others) = (
        TcpListener::bind("127.0.0.1:0").await?,
        TcpListener::bind("127.0.0.1:0").await?,
    );
    let port = others.local_addr()?.port();
    let text = format!("etcd3:\n  host: {}\n", etcd.host(0));
    let mut all =
        Vec::from_iter((3..1000).flat_map(|it| keys(&format!("db-{it}"), port, &json!({}))));
    all.extend(keys("opened", opened.local_addr()?.port(), &json!({})));
    all.extend(keys(
        "citus/1",
        port,
        &json!({"release": null, "replication_state": null}),
    ));
    all.extend(
        keys("headless", port, &json!({}))
            .into_iter()
            .filter(|it| !it.0.ends_with("/leader")),
    );
    write(&text, all).await?;
    let config = scratch.path().join("console.yml");
    scratch.account().write(&config, &text)?;
    let command = scratch.command(install(&scratch)?);

    // The second file names the same store.
    let began = Instant::now();
    let console = Console::start(command, &config, &["-c", "console.yml"]).await?;
    console.wait_for("/", "1000 all").await?;
    let (start, began) = (began.elapsed(), Instant::now());
    let page = console.get("/").await?.body;
    println!(
        "the first page took {:?}, and {start:?} with the start",
        began.elapsed()
    );
    ensure!(page.matches("<tr ").count() == 1000);
    let rows = text_of(page.split_once("<tbody>").unwrap_or_default().1);
    ensure!(
        rows.starts_with("critical headless none 3 of 3"),
        "{rows:.300}"
    );
    ensure!(
        rows[..300].contains("warning citus group 1 pg1")
            && rows[..300].contains("pg3 receives no WAL"),
        "{rows:.300}"
    );
    let filtered = console.get("/?filter=Patroni+warning").await?.body;
    ensure!(filtered.matches("<tr ").count() == 1);

    // An open first page gets a new problem from the store.
    let cookie = console
        .login
        .trim()
        .trim_start_matches("Cookie: ")
        .parse()?;
    let (client, url) = (
        HttpClient::new(ClientOptions::default()),
        format!("{}/events/clusters", console.origin()),
    );
    let headers = HeaderMap::from_iter([(header::COOKIE, cookie)]);
    let mut events = client
        .stream(
            Method::GET,
            &url,
            headers,
            Bytes::new(),
            Instant::now() + TIMEOUT,
        )
        .await?;
    let problem =
        json!({"id": "archive.fails", "severity": "warning", "member": "pg3", "text": "planted"});
    write(&text, keys("db-999", port, &json!({"problems": [problem]}))).await?;
    let mut received = String::new();
    while !received.contains("planted") {
        let piece = timeout(TIMEOUT, events.next()).await?.transpose()?;
        ensure!(
            piece.is_some() && began.elapsed() < TIMEOUT,
            "no event has the problem"
        );
        received += &String::from_utf8_lossy(&piece.unwrap_or_default());
    }

    // Only the agents of a cluster whose page is open are asked.
    ensure!(timeout(Duration::ZERO, opened.accept()).await.is_err());
    console.get("/cluster?name=opened").await?;
    timeout(TIMEOUT, opened.accept()).await??;
    ensure!(timeout(Duration::ZERO, others.accept()).await.is_err());

    // A store that hangs sends no event and closes no connection.
    drop(events);
    etcd.freeze_member(0);
    let page = console
        .wait_for("/?filter=db-999", "does not respond. Its rows are from")
        .await?;
    ensure!(
        text_of(&page).contains("1000 unknown 0 warning 0 healthy"),
        "{page}"
    );
    Ok(())
}
