//! `check` finds what would go wrong in a failover, and predicts the winner.

mod mistakes;
mod procedures;

use primacy_dcs::{Change, Condition, Write};
use primacy_testkit::clock;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planted_faults_as_root() -> Result<()> {
    let mut cluster = members(2)
        .witness()
        .dynamic("synchronous_mode_strict", json!(true))
        .dynamic("member_slots_ttl", json!(2))
        .start()
        .await?;
    let standby = wait_predicted(&cluster).await?;
    let leader = 1 - standby;
    let name = cluster.agents[standby].name.clone();
    wait_metric(&cluster, leader, "primacy_failover_candidates", |count| {
        count == 1.0
    })
    .await?;
    let dry_run = format!("switchover --dry-run --force --candidate {name}");
    contains(
        &run(&cluster, &dry_run).await?.1,
        &format!("A switchover would work now: {name} would take over"),
    )?;

    let session = sql::connect(cluster.agents[leader].postgres_port, "test").await?;
    session
        .batch_execute("ALTER ROLE postgres PASSWORD 'changed'")
        .await?;
    wait_shown(
        &cluster,
        standby,
        ProblemKind::LoginRefused,
        "password authentication failed for user \"postgres\"",
    )
    .await?;
    let (status, text) = run(&cluster, "check").await?;
    ensure!(
        status == 2 && text.starts_with("A failover would work now, but"),
        "{text}"
    );
    session
        .batch_execute(&format!(
            "ALTER ROLE postgres PASSWORD '{}'",
            sql::SUPERUSER_PASSWORD
        ))
        .await?;
    wait_ended(&cluster, standby, ProblemKind::LoginRefused).await?;

    execute(
        &cluster,
        standby,
        &["ALTER SYSTEM SET synchronous_standby_names = ''"],
    )
    .await?;
    wait_shown(
        &cluster,
        standby,
        ProblemKind::NoEffect,
        "sets synchronous_standby_names, which Primacy manages",
    )
    .await?;
    let rules = ("replicator 127.0.0.1/32", "replicator 127.0.0.9/32");
    edit(&cluster, standby, rules.0, rules.1)?;
    wait_logged(
        &cluster,
        standby,
        "which Primacy manages. Removing the line",
    )
    .await?;
    wait_printed(&cluster, "check", &format!("could not follow {name}")).await?;
    edit(&cluster, standby, rules.1, rules.0)?;

    clock::shift(cluster.agents[standby].pid().context("no agent")?, 3605)?;
    wait_shown(
        &cluster,
        standby,
        ProblemKind::Clock,
        &format!("the clock of {name} is 360"),
    )
    .await?;
    wait_metric(
        &cluster,
        standby,
        "primacy_clock_offset_seconds",
        |seconds| seconds >= 3600.0,
    )
    .await?;

    let own = &cluster.agents[leader];
    let proxy = own.dir.join("haproxy.cfg");
    cluster.scratch().account().write(
        &proxy,
        &format!(
            "listen pg\n option httpchk\n server a localhost:{} check port {}\n",
            own.postgres_port, own.rest_port
        ),
    )?;
    wait_printed(
        &cluster,
        &format!("check --haproxy {}", proxy.display()),
        &format!("in pg, {name} has no `server` line"),
    )
    .await?;

    stop(&mut cluster, standby).await?;
    wait_logged(
        &cluster,
        standby,
        "stopping this agent leaves no synchronous standby, so commits will wait",
    )
    .await?;
    let commit = tokio::spawn(async move { session.batch_execute("CREATE TABLE waits ()").await });
    wait_shown(
        &cluster,
        leader,
        ProblemKind::CommitsWait,
        "commits wait: no synchronous standby is connected",
    )
    .await?;
    wait_metric(&cluster, leader, "primacy_commits_waiting", |count| {
        count == 1.0
    })
    .await?;
    wait_shown(
        &cluster,
        leader,
        ProblemKind::NoCandidate,
        "no member can take over",
    )
    .await?;
    wait_metric(&cluster, leader, "primacy_failover_candidates", |count| {
        count == 0.0
    })
    .await?;
    wait_shown(
        &cluster,
        leader,
        ProblemKind::StoreMemberSilent,
        "2 of 3 members respond",
    )
    .await?;
    wait_shown(
        &cluster,
        leader,
        ProblemKind::SlotExpired,
        &format!("dropped the slot of {name}, which has been absent for 2 s"),
    )
    .await?;
    ensure!(cluster.leader().await? == leader && !commit.is_finished());
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_patroni() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Etcd3)
        .members(2)
        .patroni(&[0, 1])
        .dynamic("loop_wait", json!(1))
        .start()
        .await?;
    let standby = cluster.synchronous_standby().await?;
    let name = cluster.agents[standby].name.clone();
    let (_, text) = run(&cluster, "check").await?;
    contains(
        &text,
        &format!(
            "A failover would work now: {name} would take over within about 20 s, without losing"
        ),
    )?;
    contains(&text, "and the archive on pg1, pg2 (Patroni")?;

    cluster.agents[standby].sigkill().await?;
    let (status, text) = run(&cluster, "check").await?;
    ensure!(status == 2, "{text}");
    contains(&text, &format!("the agent of {name} does not respond"))?;

    // The leader would correct the history.
    cluster.agents[1 - standby].sigkill().await?;
    let then = jiff::Timestamp::now() - jiff::SignedDuration::from_hours(214 * 24);
    let value = json!([[1, 1, "no recovery target specified", then, "pg1"]])
        .to_string()
        .into_bytes();
    let write = Write {
        key: "/service/e2e/history".into(),
        change: Change::Put { value, lease: None },
        condition: Condition::Always,
    };
    let section = cluster.store.section(0, &cluster.agents[0].dir);
    let store = primacy_ctl::OpenStore::open(
        &primacy_ctl::ConfiguredStore,
        &primacy_config::ClientConfig::from_local(&json!({"etcd3": section}))?,
    )?;
    store
        .write(write, tokio::time::Instant::now() + cluster.timing.ttl)
        .await?;
    contains(
        &run(&cluster, "check").await?.1,
        "the leader last changed 214 days ago",
    )?;
    cluster.pass();
    Ok(())
}

/// Waits until `check` ends with this status and prints the text. Returns all that it printed.
async fn wait_checked(cluster: &TestCluster, status: i32, part: &str) -> Result<String> {
    wait_until(part, cluster.timing.recovery(), async || {
        let (code, text) = run(cluster, "check").await?;
        ensure!(code == status, "exit status {code}: {text}");
        contains(&text, part).map(|()| text)
    })
    .await
}

fn count_lines(text: &str, start: &str) -> usize {
    text.lines().filter(|it| it.starts_with(start)).count()
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn only_what_was_tested_is_promised() -> Result<()> {
        let builder = crate::cluster(StoreKind::Etcd3).dynamic("loop_wait", json!(1));
        let mut cluster = builder.start().await?;
        let candidate = wait_predicted(&cluster).await?;
        let leader = cluster.leader().await?;
        let other = 3 - leader - candidate;
        let name = cluster.agents[other].name.clone();

        let statements = [
            "CREATE DATABASE shop",
            "ALTER DATABASE shop SET synchronous_commit = off",
        ];
        execute(&cluster, leader, &statements).await?;
        let exception = "commits in database shop (synchronous_commit = off)";
        wait_checked(&cluster, 0, &format!("except {exception}")).await?;
        let (_, text) = run(&cluster, "drill --kill --force").await?;
        contains(&text, &format!("--kill can lose {exception}"))?;

        // The agent's own session overrides statement_timeout.
        let statements = [
            "ALTER SYSTEM SET synchronous_commit = local",
            "ALTER SYSTEM SET statement_timeout = '9min'",
            "ALTER SYSTEM SET archive_command = 'KEY=secret true secret'",
            "SELECT pg_reload_conf()",
        ];
        execute(&cluster, leader, &statements).await?;
        let rule = "host shop app 10.9.0.0/16 ldap ldapserver=127.0.0.1 ldapbasedn=shop";
        let rules = format!("  pg_hba:\n  - {rule} ldapbindpasswd=secret\n");
        edit(&cluster, leader, "  pg_hba:\n", &rules)?;
        let text = wait_checked(
            &cluster,
            1,
            "pg_hba.conf lacks `host shop app 10.9.0.0/16 ldap",
        )
        .await?;
        contains(&text, "the last commits may be lost")?;
        contains(&text, "statement_timeout is 0 instead of 9min")?;
        ensure!(count_lines(&text, "warning") == 1, "{text}");
        let body = json!({"profile": true});
        let response = cluster.agents[leader]
            .send("POST", "/check", &body)
            .await?
            .body;
        let has_secret = response.contains("secret");
        ensure!(response.contains("ldapbasedn") && !has_secret, "{response}");
        edit(&cluster, leader, &rules, "  pg_hba:\n")?;
        execute(
            &cluster,
            leader,
            &["ALTER SYSTEM RESET ALL", "SELECT pg_reload_conf()"],
        )
        .await?;

        execute(
            &cluster,
            leader,
            &["ALTER ROLE replicator PASSWORD 'changed'"],
        )
        .await?;
        wait(&cluster, "one line for the password", async || {
            let text = wait_checked(&cluster, 2, "password authentication failed").await?;
            ensure!(count_lines(&text, "critical") == 1, "{text}");
            Ok(())
        })
        .await?;
        execute(
            &cluster,
            leader,
            &["ALTER ROLE replicator PASSWORD 'replication secret'"],
        )
        .await?;

        let addresses = |member: usize| {
            let agent = &cluster.agents[member];
            [agent.postgres_port, agent.rest_port]
                .map(|it| format!("connect_address: 127.0.0.1:{it}\n"))
        };
        let ([postgres, api], [wrong_postgres, wrong_api]) =
            (addresses(other), addresses(candidate));
        let alias = wrong_postgres.replace("127.0.0.1", "localhost");
        edit(&cluster, other, &postgres, &alias)?;
        wait_checked(&cluster, 2, "another server responds at localhost:").await?;
        edit(&cluster, other, &alias, &wrong_postgres)?;
        wait_printed(&cluster, "list", "publish the same address").await?;
        edit(&cluster, other, &api, &wrong_api)?;
        wait_checked(
            &cluster,
            2,
            &format!("responds at the REST API address of {name}"),
        )
        .await?;
        cluster.agents[other].sigkill().await?;
        edit(&cluster, other, &wrong_postgres, &postgres)?;
        edit(&cluster, other, &wrong_api, &api)?;
        cluster.start_agent(other)?;
        let candidate = wait_predicted(&cluster).await?;

        let other = 3 - leader - candidate;
        stop(&mut cluster, other).await?;
        let (status, text) = run(&cluster, "check").await?;
        contains(&text, &format!("{} is stopped", cluster.agents[other].name))?;
        ensure!(status == 1 && count_lines(&text, "warning") == 1, "{text}");
        cluster.pass();
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_distrusts_the_agents_gives_no_verdict() -> Result<()> {
    let cluster = members(2).witness().with_certificates().start().await?;
    let config = std::fs::read_to_string(&cluster.agents[0].config)?;
    let distrusting = config
        .replace("ca.pem\"}", "client.pem\"}")
        .replace("ca.pem\",", "client.pem\",");
    ensure!(distrusting != config);
    // The agents do not reload, so only the command uses the wrong authority.
    cluster
        .scratch()
        .account()
        .write(&cluster.agents[0].config, &distrusting)?;
    let text = wait_checked(&cluster, 3, "A failover could not be tested").await?;
    ensure!(text.matches("no TLS connection").count() == 1, "{text}");
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_metric_has_the_end_of_the_served_certificate() -> Result<()> {
    let cluster = members(1).with_certificates().start().await?;
    wait(&cluster, "the metric", async || {
        let page = cluster.agents[0]
            .send("GET", "/metrics", &json!({}))
            .await?
            .body;
        let name = r#"patroni_restapi_certificate_expiry{scope="e2e",name="pg1"} "#;
        let value = page.lines().find_map(|it| it.strip_prefix(name));
        let end: i64 = value.context("no such metric")?.parse()?;
        ensure!(end > jiff::Timestamp::now().as_second(), "{end}");
        Ok(())
    })
    .await?;
    cluster.pass();
    Ok(())
}
