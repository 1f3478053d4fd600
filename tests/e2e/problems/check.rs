//! `check` finds what would go wrong in a failover, and predicts the winner.

use primacy_dcs::{Change, Condition, Write};
use primacy_testkit::{account, clock};

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planted_faults() -> Result<()> {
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
        status == 2 && text.starts_with("A failover would fail"),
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

    if account::may_act_as_root()? {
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
    }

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
    contains(&text, "Not tested on pg1, pg2")?;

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
