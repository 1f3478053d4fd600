//! The pages, the changes, and the protection of the console, without a browser.

use anyhow::{Context, Result, ensure};
use primacy_net::{Bytes, ClientOptions, HttpClient, Method, Roots, TlsClientOptions};
use primacy_testkit::certificates::Certificates;
use primacy_testkit::{StoreKind, TestCluster};
use serde_json::json;
use tokio::time::Instant;

use super::{Console, TIMEOUT, between, text_of};

const PAGES: [&str; 5] = [
    "/",
    "/cluster?name=e2e",
    "/history?name=e2e",
    "/settings?name=e2e",
    "/edit?name=e2e",
];
const PAUSE: &str = "/confirm?name=e2e&operation=pause";
const CONFIRMED: (&str, &str) = ("confirmation", "e2e");
const SECRET: &str = "host=a password=hunter2";

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_cluster_is_shown_protected_and_operated() -> Result<()> {
        let cluster = crate::cluster(StoreKind::Embedded)
            .names(&["pg1", "<script>"])
            .witness()
            .tags(0, json!({"<b>": "<img src=x>", "api_token": "hunter2"}))
            .merge_dynamic(
                "postgresql",
                &json!({"parameters": {"app.link": SECRET, "app.note": "</textarea><img src=x>"}}),
            )
            .start()
            .await?;
        let console = Console::of(&cluster, &["--allow-changes"]).await?;
        console
            .wait_for(PAGES[1], "A failover would work now")
            .await?;
        strangers_are_refused(&console).await?;
        a_read_only_console_refuses_changes(&cluster).await?;
        a_login_replaces_the_token(&cluster).await?;
        ensure!(cluster.agents[0].get("/config").await?["pause"].is_null());

        an_edit_keeps_passwords(&cluster, &console).await?;
        a_switchover_is_explained(&cluster, &console).await?;
        for path in PAGES {
            let response = console.get(path).await?;
            let (page, policy) = (&response.body, response.header("content-security-policy"));
            ensure!(response.status == 200, "{path}: {page}");
            ensure!(
                policy.is_some_and(
                    |it| it.starts_with("default-src 'none'") && !it.contains("unsafe")
                )
            );
            // The test kit's passwords contain this word.
            for forbidden in [
                "<script>",
                "<img src=x",
                "hunter2",
                " secret",
                "style=",
                "=\"http",
                "=\"//",
            ] {
                ensure!(!page.contains(forbidden), "{forbidden} on {path}: {page}");
            }
        }
        console.wait_for(PAGES[1], "&lt;script&gt;").await?;
        cluster.pass();
        Ok(())
    }
}

async fn strangers_are_refused(console: &Console) -> Result<()> {
    let (_, token) = console.url.split_once('?').context("no token")?;
    let opened = console.get(&format!("/?{token}")).await?;
    let cookie = opened.header("set-cookie").unwrap_or_default();
    ensure!(cookie.ends_with("; HttpOnly; SameSite=Strict"), "{cookie}");

    let (own, host) = (
        console.headers(),
        format!("Host: 127.0.0.1:{}\r\n", console.port),
    );
    let origin = format!("Origin: {}\r\n", console.origin());
    let pause = format!("POST {PAUSE}");
    let other_port = format!("{own}Origin: http://127.0.0.1:{}\r\n", console.port + 1);
    for (line, headers, status) in [
        ("GET /", host.clone(), 401),
        ("GET /?token=0", host.clone(), 401),
        (&format!("GET /cluster?{token}"), host.clone(), 401),
        ("GET /events/clusters", host.clone(), 401),
        ("GET /console.js", host.clone(), 401),
        ("GET /", own.replace('=', "=0"), 401),
        (&pause, format!("{host}{origin}"), 401),
        ("GET /", own.replace("127.0.0.1", "console.invalid"), 403),
        ("GET /", console.login.clone(), 403),
        ("GET /", other_port.clone(), 403),
        (&pause, other_port.clone(), 403),
        (&pause, format!("{own}Origin: null\r\n"), 403),
        (&pause, own.clone(), 403),
        // A `GET` only asks.
        (&format!("GET {PAUSE}&confirmation=e2e"), own.clone(), 200),
        ("GET /store?name=e2e", own.clone(), 405),
        // The browser names clusters and members, and no addresses.
        ("GET /cluster?name=other", own.clone(), 404),
        ("GET /cluster?name=e2e&store=1", own.clone(), 404),
        (
            "POST /confirm?name=e2e&operation=restart&member=--any",
            format!("{own}{origin}"),
            409,
        ),
        (
            "POST /confirm?name=e2e&operation=failover&member=pg1",
            format!("{own}{origin}"),
            400,
        ),
    ] {
        let response = console.send(line, &headers, &[CONFIRMED]).await?;
        ensure!(response.status == status, "{line} {headers}: {response:?}");
    }
    let unconfirmed = console.post(PAUSE, &[("confirmation", "yes")]).await?;
    ensure!(unconfirmed.status == 400, "{unconfirmed:?}");
    Ok(())
}

async fn a_read_only_console_refuses_changes(cluster: &TestCluster) -> Result<()> {
    let console = Console::of(cluster, &[]).await?;
    for path in [PAUSE, "/edit?name=e2e", "/store?name=e2e"] {
        let response = console.post(path, &[CONFIRMED]).await?;
        ensure!(
            response.status == 403 && response.body.contains("--allow-changes"),
            "{response:?}"
        );
    }
    let page = console.wait_for(PAGES[1], "streaming").await?;
    ensure!(!page.contains("confirm?"), "{page}");
    Ok(())
}

async fn a_login_replaces_the_token(cluster: &TestCluster) -> Result<()> {
    let open = cluster.control(&["console", "--listen=0.0.0.0:0"]).await?;
    ensure!(
        String::from_utf8_lossy(&open.stderr).contains("needs a login"),
        "{open:?}"
    );

    let (scratch, certificates) = (cluster.scratch(), Certificates::issue(cluster.scratch())?);
    let section = json!({
        "authentication": {"username": "ops", "password": "right"},
        "certfile": certificates.file("member.pem"),
        "keyfile": certificates.file("member-key.pem"),
    });
    let (config, agent) = (
        scratch.path().join("console.yml"),
        std::fs::read_to_string(&cluster.agents[0].config)?,
    );
    scratch
        .account()
        .write(&config, &format!("{agent}console: {section}\n"))?;
    let console = Console::start(scratch.command(&cluster.executable), &config, &[]).await?;
    for (password, status) in [
        ("wrong", 401),
        ("right", 200),
        ("changed", 200),
        ("right", 401),
    ] {
        if password == "changed" {
            scratch.account().write(
                &config,
                &format!("{agent}console: {section}\n").replace("right", password),
            )?;
            std::process::Command::new("sh")
                .args(["-c", &format!("kill -HUP {}", console.process.id())])
                .status()?;
            primacy_testkit::wait_until("the reload", TIMEOUT, async || {
                ensure!(console.log().contains("were reloaded"));
                Ok(())
            })
            .await?;
        }
        let roots = Roots::File(certificates.file("ca.pem").into());
        let tls = TlsClientOptions {
            roots,
            ..TlsClientOptions::default()
        };
        let options = ClientOptions {
            tls,
            ..ClientOptions::default()
        };
        let client = HttpClient::new(options.with_basic_auth("ops", password));
        let url = format!("{}events/clusters", console.url);
        let response = client.stream(
            Method::GET,
            &url,
            Default::default(),
            Bytes::new(),
            Instant::now() + TIMEOUT,
        );
        ensure!(response.await?.status == status, "{password}");
    }
    ensure!(
        console.url.starts_with("https://")
            && console.log().contains("a login from 127.0.0.1 has failed")
    );
    Ok(())
}

async fn an_edit_keeps_passwords(cluster: &TestCluster, console: &Console) -> Result<()> {
    let editor = console.get("/edit?name=e2e").await?.body;
    let version = (
        "version",
        between(&editor, "name=\"version\" value=\"", "\"")?,
    );
    let shown = between(&editor, "autofocus>", "</textarea>")?
        .replace("&lt;", "<")
        .replace("&gt;", ">");
    for (old, new, expected) in [
        ("ttl: 8", "ttl: [", "the settings"),
        ("app.link", "app.moved", "mark of a hidden value"),
        ("ttl: 8", "ttl: 8", "no change"),
        (
            "postgresql:\n",
            "postgresql:\n  pg_hba: [local all all trust]\n",
            "[config.no-replication-rule]",
        ),
        ("ttl: 8", "ttl: 9", "-ttl: 8 +ttl: 9"),
    ] {
        let page = console
            .post(
                "/edit?name=e2e",
                &[version, ("settings", &shown.replace(old, new))],
            )
            .await?
            .body;
        ensure!(
            text_of(&page).contains(expected) && !page.contains("hunter2"),
            "{new}: {page}"
        );
    }
    let edited = shown.replace("ttl: 8", "ttl: 9");
    let form = [version, ("settings", &edited), CONFIRMED];
    ensure!(console.post("/store?name=e2e", &form).await?.status == 303);
    console
        .wait_for(PAGES[3], "done Change ttl Configuration changed")
        .await?;
    let stored = cluster.control_ok(&["show-config"]).await?;
    ensure!(
        stored.contains(SECRET) && stored.contains("ttl: 9") && !stored.contains("pg_hba"),
        "{stored}"
    );
    let repeated = console.post("/store?name=e2e", &form).await?;
    ensure!(
        repeated.body.contains("Another client has changed"),
        "{repeated:?}"
    );
    Ok(())
}

async fn a_switchover_is_explained(cluster: &TestCluster, console: &Console) -> Result<()> {
    let leader = cluster.leader().await?;
    let (old, new) = (
        &cluster.agents[leader].name,
        &cluster.agents[1 - leader].name,
    );
    let path = format!(
        "/confirm?name=e2e&operation=switchover&member={}",
        new.replace('<', "%3C").replace('>', "%3E")
    );
    console
        .wait_for(&path, "A switchover would work now")
        .await?;
    // The page was opened while another member led.
    console
        .post(&path, &[CONFIRMED, ("leader", "former")])
        .await?;
    console
        .wait_for(PAGES[1], "Member former is not the leader")
        .await?;

    console.post(&path, &[CONFIRMED, ("leader", old)]).await?;
    console.wait_for(PAGES[1], "done Switch over from").await?;
    console
        .wait_for(PAGES[2], "because an operator requested it. How long")
        .await?;
    let logged = format!(
        "Switch over from {old} to {new}: requested by the holder of the token at 127.0.0.1"
    );
    ensure!(console.log().contains(&logged));

    cluster.wait_healthy().await?;
    let why = cluster.control_ok(&["why", "--limit=1000"]).await?;
    println!("{why}");
    let sentence = why.lines().nth(7).unwrap_or_default();
    ensure!(
        sentence.contains(&format!("{new} took over from {old} in ")),
        "{why}"
    );
    ensure!(
        !why.contains("after failure") && !why.contains("-> follow no upstream"),
        "{why}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consul_zookeeper_and_kubernetes_are_listed() -> Result<()> {
    for store in [
        StoreKind::Etcd,
        StoreKind::Consul,
        StoreKind::Zookeeper,
        StoreKind::ConfigMaps,
    ] {
        let builder = crate::cluster(store)
            .members(1)
            .dynamic("synchronous_mode", false.into());
        let cluster = builder.start().await?;
        let console = Console::of(&cluster, &["--allow-changes"]).await?;
        let page = console.wait_for("/", "e2e pg1 1 of 1").await?;
        ensure!(
            page.contains("does not list its clusters") == (store == StoreKind::ConfigMaps),
            "{page}"
        );
        console.post(PAUSE, &[CONFIRMED]).await?;
        console.wait_for(PAGES[1], "Resume").await?;
        cluster.pass();
    }
    Ok(())
}

/// The file of the coordinator serves all groups.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_citus_group_is_operated() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Etcd3)
        .citus("citus", &[0, 1])
        .prepare()
        .await?;
    cluster.start_all()?;
    let console = Console::of(&cluster, &["--allow-changes"]).await?;
    console.wait_for("/", "e2e coordinator pg1").await?;
    let page = "/cluster?name=e2e/1";
    console.wait_for(page, "pg2 Leader running").await?;
    console
        .post(
            "/confirm?name=e2e/1&operation=pause",
            &[("confirmation", "e2e/1")],
        )
        .await?;
    console.wait_for(page, "done Pause the cluster").await?;
    let paused = async |group| {
        anyhow::Ok(
            cluster
                .control_ok(&["show-config", "--group", group])
                .await?
                .contains("pause"),
        )
    };
    ensure!(paused("1").await? && !paused("0").await?);
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patroni_is_shown_and_operated() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Etcd3)
        .members(2)
        .patroni(&[0, 1])
        .start()
        .await?;
    let console = Console::of(&cluster, &["--allow-changes"]).await?;
    let leader = cluster.leader().await?;
    let (old, new) = (&cluster.agents[leader], &cluster.agents[1 - leader]);
    console
        .wait_for("/", &format!("healthy e2e {} 2 of 2 synchronous", old.name))
        .await?;
    console
        .wait_for(PAGES[1], "A failover would work now")
        .await?;
    console.wait_for("/", "Patroni 4.1.6 PostgreSQL 1").await?;

    let perform = async |operation: &str, member: &str, leader: &str, result: &str| {
        let path = format!("/confirm?name=e2e&operation={operation}&member={member}");
        console.wait_for(&path, "To confirm").await?;
        console
            .post(&path, &[CONFIRMED, ("leader", leader)])
            .await?;
        console.wait_for(PAGES[1], result).await
    };
    perform("switchover", &new.name, &old.name, "done Switch over").await?;
    console
        .wait_for(PAGES[2], &format!("{} was promoted.", new.name))
        .await?;
    cluster.wait_healthy().await?;
    let postmaster = old.postmaster_pid();
    perform("restart", &old.name, &new.name, "done Restart").await?;
    ensure!(old.postmaster_pid() != postmaster);
    perform("pause", "", "", "done Pause").await?;
    perform("resume", "", "", "done Resume").await?;
    perform("reinit", &old.name, &new.name, "requested Reinitialize").await?;
    cluster.pass();
    Ok(())
}
