//! The console in Chromium. These tests save screenshots in `target/console-screenshots`.

use anyhow::{Result, ensure};
use primacy_testkit::{Scratch, StoreKind, TestCluster, ports, sql, wait_until};
use serde_json::json;

use super::fleet::{keys, write};
use super::webdriver::Browser;
use super::{Console, TIMEOUT, install, url_in};

/// WebDriver's code of the key.
const ENTER: char = '\u{e007}';

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_finds_a_problem_makes_changes_and_loses_the_store() -> Result<()> {
    let parameters = json!({"parameters": {"app.link": "host=a password=hunter2"}});
    let mut cluster = crate::cluster(StoreKind::Etcd3)
        .merge_dynamic("postgresql", &parameters)
        .start()
        .await?;
    add_neighbors(&cluster).await?;
    let console = Console::of(&cluster, &["--allow-changes"]).await?;
    let browser = Browser::start().await?;
    browser.open(&console.origin()).await?;
    browser.wait_for("body", "It contains a token").await?;
    browser.open(&console.url).await?;
    browser.wait_for(".fleet", "<script> is stopped").await?;

    browser.click("[href='cluster?name=orders']").await?;
    browser.wait_for(".work", "pg3 makes a new copy").await?;
    browser.wait_for(".node.outside", "Upstream").await?;
    browser.screenshots("cluster-of-silent-agents").await?;
    browser.click(".brand").await?;

    a_problem_is_found(&cluster, &browser).await?;
    a_switchover_needs_its_confirmation(&cluster, &browser).await?;
    cluster.wait_healthy().await?;
    settings_are_edited(&browser).await?;
    other_pages_cannot_change_anything(&cluster, &console, &browser).await?;

    let page = format!("{}/cluster?name=e2e", console.origin());
    browser.open(&page).await?;
    let old = cluster.wait_healthy().await?;
    let name = cluster.agents[old].name.clone();
    browser.wait_for(".node.leader .name", &name).await?;
    cluster.agents[old].kill_node().await?;
    let new = &cluster.agents[cluster.wait_new_leader(old).await?].name;
    browser.wait_for(".node.leader .name", new).await?;
    browser.wait_for(".node.down .name", &name).await?;
    browser.wait_for(".verdict", "Checked at").await?;
    browser.screenshots("cluster-after-failover").await?;
    browser.click(".tabs a:nth-child(2)").await?;
    browser
        .wait_for(".sentence", &format!("{new} took over from {name} in "))
        .await?;
    browser.wait_for(".folded summary", " more entr").await?;
    browser.click(".journal > li > div summary").await?;
    browser
        .wait_for(".journal > li > div .rule", "Reason: ")
        .await?;
    browser.screenshots("history").await?;

    browser.open(&page).await?;
    cluster.store.kill()?;
    browser
        .wait_for(".banner", "The store has not responded since")
        .await?;
    browser.wait_for(".members", "streaming").await?;
    browser.screenshots("cluster-without-store").await?;
    browser.click(".brand").await?;
    browser.wait_for(".banner", "does not respond").await?;
    browser.screenshots("clusters-without-store").await?;
    drop(console);
    browser.wait_for("#lost", "this page is old").await?;
    browser.screenshots("lost").await?;
    cluster.pass();
    Ok(())
}

/// Adds clusters that exist only as keys.
async fn add_neighbors(cluster: &TestCluster) -> Result<()> {
    let problem = |id, severity, text| json!({"problems": [{"id": id, "severity": severity, "member": "pg3", "text": text}]});
    let port = ports::free()?;
    let neighbors = [
        ("accounts", json!({})),
        ("analytics/0", json!({})),
        ("analytics/1", json!({"xlog_location": 897_000_000})),
        (
            "billing",
            problem(
                "postgres.invalid-file",
                "critical",
                "line 12 of pg_hba.conf is invalid",
            ),
        ),
        ("catalog", json!({"release": null})),
        (
            "markup",
            problem("replica.not-open", "warning", "<script> is stopped"),
        ),
        (
            "orders",
            json!({"state": "creating replica", "xlog_location": null}),
        ),
        ("sessions", json!({"xlog_location": 899_950_000})),
    ];
    let standby = json!({"standby_cluster": {"host": "orders.example.com", "port": 5432}});
    let keys = neighbors
        .iter()
        .flat_map(|(name, last)| keys(name, port, last));
    let config = std::fs::read_to_string(&cluster.agents[0].config)?;
    write(&config, keys.collect()).await?;
    write(
        &config,
        vec![("/service/orders/config".into(), standby.to_string())],
    )
    .await
}

async fn a_problem_is_found(cluster: &TestCluster, browser: &Browser) -> Result<()> {
    let port = cluster.agents[0].postgres_port;
    sql::execute(port, "alter system set log_line_prefix = '%m '").await?;
    cluster.control_ok(&["reload", "e2e", "--force"]).await?;
    browser.wait_for(".problem", "ALTER SYSTEM").await?;
    browser.screenshots("clusters").await?;
    browser.press("body", "/").await?;
    ensure!(browser.run("return document.activeElement.id").await? == "filter");
    browser.press("#filter", "alter").await?;
    browser.wait_for("tbody tr:only-child", "e2e").await?;
    browser.press("tbody a", &ENTER.to_string()).await?;
    browser
        .wait_for(".findings", "Run ALTER SYSTEM RESET")
        .await?;
    browser.wait_for(".verdict", "Checked at").await?;
    browser.screenshots("cluster-with-problem").await?;
    sql::execute(port, "alter system reset all").await
}

async fn a_switchover_needs_its_confirmation(
    cluster: &TestCluster,
    browser: &Browser,
) -> Result<()> {
    let asynchronous = 3 - cluster.leader().await? - cluster.synchronous_standby().await?;
    let name = &cluster.agents[asynchronous].name;
    browser
        .click(&format!("[aria-label='Switch over: {name}']"))
        .await?;
    browser
        .wait_for(".banner", "A switchover would work now")
        .await?;
    ensure!(
        browser
            .run("return document.querySelector('button').disabled")
            .await?
            == true
    );
    browser.press("#confirmation", "e2e").await?;
    browser.screenshots("confirm").await?;
    browser.click("button").await?;
    browser.wait_for(".node.leader .name", name).await?;
    browser
        .wait_for(".tabs + [data-key=jobs]", "Successfully switched over")
        .await
}

async fn settings_are_edited(browser: &Browser) -> Result<()> {
    browser.click(".tabs a:nth-child(3)").await?;
    browser.click("[data-key=Edit]").await?;
    browser.wait_for("textarea", "app.link: (hidden)").await?;
    browser.screenshots("edit").await?;
    browser.run("const it = document.querySelector('textarea'); it.value = it.value.replace('connections: 40', 'connections: 50')").await?;
    browser.click("button").await?;
    browser.wait_for(".added", "max_connections: 50").await?;
    browser.screenshots("review").await?;
    browser.click("[name=back]").await?;
    browser.wait_for("textarea", "max_connections: 50").await?;
    browser.click("button").await?;
    browser.press("#confirmation", "e2e").await?;
    let twice = "let sent = 0;
        addEventListener('submit', it => sent += !it.defaultPrevented);
        for (const _ of [1, 2]) document.querySelector('button').click();
        return sent";
    ensure!(browser.run(twice).await? == 1);
    browser
        .wait_for("[data-key=pending]", "max_connections 40 → 50")
        .await?;
    browser.wait_for("[data-key=pending] a", "Restart").await?;
    browser.wait_for(".jobs li:only-child", "done").await?;
    browser.screenshots("settings").await
}

/// Another port of this host is the same site, so the browser sends the cookie.
async fn other_pages_cannot_change_anything(
    cluster: &TestCluster,
    console: &Console,
    browser: &Browser,
) -> Result<()> {
    let submit = |origin: String| {
        format!(
            "document.body.innerHTML = '<form method=post action=\"{origin}/confirm?name=e2e&operation=pause\"><input name=confirmation value=e2e>';
             document.forms[0].submit()"
        )
    };
    let read_only = Console::of(cluster, &[]).await?;
    for (target, refusal) in [
        (console.origin(), "comes from another site"),
        (read_only.origin(), "--allow-changes"),
    ] {
        browser.open(&read_only.url).await?;
        if target == console.origin() {
            browser
                .open(&format!(
                    "http://127.0.0.1:{}/patroni",
                    cluster.agents[0].rest_port
                ))
                .await?;
        }
        browser.run(&submit(target)).await?;
        browser.wait_for("body", refusal).await?;
    }
    browser.screenshots("refusal").await?;
    ensure!(
        !cluster
            .control_ok(&["show-config"])
            .await?
            .contains("pause")
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_of_the_demo_is_watched() -> Result<()> {
    let (browser, scratch) = (Browser::start().await?, Scratch::new()?);
    install(&scratch)?;
    let tmux = |arguments: &[&str]| {
        let output = scratch
            .command("tmux")
            .args(["-S", "tmux"])
            .args(arguments)
            .env("SHELL", "/bin/sh")
            .output()?;
        anyhow::Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    tmux(&[
        "new-session",
        "-d",
        "-x",
        "120",
        "-y",
        "40",
        "TMPDIR=$PWD ./primacy demo || read line",
    ])?;
    let url = wait_until("the complete demo", 2 * TIMEOUT, async || {
        let screen = tmux(&["capture-pane", "-p"])?;
        ensure!(screen.contains("kill primary"), "{screen}");
        url_in(&screen)
    })
    .await?;
    browser.open(&url).await?;
    browser.click("tbody a").await?;
    browser
        .wait_for(".verdict", "A failover would work now")
        .await?;
    tmux(&["send-keys", "k"])?;
    browser.wait_for(".node.down", "no response").await?;
    browser.wait_for(".stack", "took over from").await?;
    tmux(&["send-keys", "b"])?;
    browser.wait_for(".edge.async", "async").await?;
    browser
        .wait_for(".verdict", "A failover would work now")
        .await?;
    browser.wait_for(".node.outside", "Router").await?;
    browser.wait_for(".heading", "healthy").await?;
    browser.screenshots("cluster").await?;
    browser.click(".tabs a:nth-child(2)").await?;
    browser.wait_for(".phases", "Repair").await?;
    browser.screenshots("history-of-demo").await?;
    tmux(&["send-keys", "q"])?;
    wait_until("the end of the demo", TIMEOUT, async || {
        ensure!(tmux(&["list-sessions"])?.is_empty());
        let directory = format!("{}/primacy-demo-", scratch.path().display());
        for process in std::fs::read_dir("/proc")?.flatten() {
            let line = std::fs::read_to_string(process.path().join("cmdline")).unwrap_or_default();
            ensure!(!line.contains(&directory), "{line} still runs");
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_headline_follows_a_lost_host() -> Result<()> {
    let builder = crate::cluster(StoreKind::Embedded).failover(primacy_testkit::Failover::Lease);
    let mut cluster = builder.dynamic("ttl", json!(20)).start().await?;
    let (console, browser) = (Console::of(&cluster, &[]).await?, Browser::start().await?);
    browser.open(&console.url).await?;
    browser.click("tbody a").await?;
    browser
        .wait_for(".verdict h2", "A failover would work now")
        .await?;
    browser.wait_for(".verdict", "Writes work on").await?;
    browser.screenshots("incident-before").await?;

    let old = cluster.leader().await?;
    cluster.agents[old].kill_node().await?;
    browser.wait_for(".verdict h2", "have stopped").await?;
    console.wait_for("/", "critical e2e").await?;
    browser.screenshots("incident-during").await?;

    let new = cluster.wait_new_leader(old).await?;
    browser.wait_for(".verdict h2", "Writes work on").await?;
    browser
        .wait_for(".verdict", "A failover would fail now")
        .await?;
    let page = console
        .wait_for("/cluster?name=e2e", "Problems 1 critical")
        .await?;
    ensure!(!page.contains("store recover"), "{page}");
    console
        .wait_for(
            "/",
            &format!("critical e2e {} 2 of 3", cluster.agents[new].name),
        )
        .await?;
    browser.screenshots("incident-after").await?;

    cluster.agents[3 - old - new].kill_node().await?;
    browser
        .wait_for(".verdict h2", "have stopped: the store does not respond")
        .await?;
    browser.wait_for(".findings", "has no majority").await?;
    browser.screenshots("incident-no-majority").await?;
    cluster.pass();
    Ok(())
}
