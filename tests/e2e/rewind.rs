//! A diverged member must be rewound before it can follow the new primary.

mod twins;

use anyhow::{Context, Result, bail, ensure};
use primacy_testkit::{
    Failover, Pid, Scratch, Signal, StoreKind, TestCluster, processes, sql, wait_until,
};
use serde_json::json;

use crate::partition::on_network;
use crate::synchrony::configure;

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn diverged_primary_returns() -> Result<()> {
        let mut cluster = crate::cluster(StoreKind::Embedded)
            .failover(Failover::Lease)
            .postgresql("remove_data_directory_on_rewind_failure", false.into())
            .merge_dynamic("postgresql", &json!({"use_pg_rewind": false}))
            .start()
            .await?;
        let writer = cluster.writer().await?;

        let old = cluster.leader().await?;
        let port = cluster.agents[old].postgres_port;
        sql::execute(port, "create table only_here (id int)").await?;
        diverge(&cluster, old).await?;
        let log_before = cluster.agents[old].log().len();
        cluster.agents[old].kill_node().await?;

        let new = cluster.wait_new_leader(old).await?;
        writer.wait_progress(cluster.timing.failover()).await?;
        cluster.start_agent(old)?;
        // Each change of the settings reaches the running agent: pg_rewind is off, fails, and succeeds.
        for (text, change) in [
            (
                "cannot be repaired automatically",
                json!({"use_pg_rewind": true, "rewind": ["no-such-option"]}),
            ),
            ("pg_rewind failed", json!({"rewind": null})),
        ] {
            wait_until(text, cluster.timing.recovery(), async || {
                ensure!(cluster.agents[old].log()[log_before..].contains(text));
                Ok(())
            })
            .await?;
            configure(&cluster, new, json!({"postgresql": change})).await?;
        }
        ensure!(
            cluster.wait_healthy().await? == new,
            "the returned primary took the lead again"
        );

        let log = cluster.agents[old].log().split_off(log_before);
        ensure!(
            log.contains("running pg_rewind") && !log.contains("replica has been created"),
            "the diverged primary came back without pg_rewind"
        );
        ensure_nowhere(&cluster).await?;

        // A crashed primary needs no rewind if its successor has all its WAL.
        let ledger = TestCluster::collect([writer]).await?;
        let port = cluster.agents[new].postgres_port;
        cluster.synchronous_standby().await?;
        sql::execute(port, "create table replicated as select 1").await?;
        let log_before = cluster.agents[new].log().len();
        cluster.agents[new].kill_node().await?;
        let successor = cluster.wait_new_leader(new).await?;
        // Without a primary to compare with, the agent begins the crash recovery at once.
        wait_until(
            "the successor's key",
            cluster.timing.recovery(),
            async || {
                let document = cluster.agents[successor].get("/cluster").await?;
                let mut members = document["members"].as_array().into_iter().flatten();
                let is_primary = members.any(|it| it["role"] == "leader" && it["timeline"] == 3);
                ensure!(is_primary, "{document}");
                Ok(())
            },
        )
        .await?;
        cluster.start_agent(new)?;
        cluster.wait_healthy().await?;
        let log = cluster.agents[new].log().split_off(log_before);
        ensure!(!log.contains("running pg_rewind"), "rewound: {log}");
        sql::execute(port, "select from replicated").await?;

        cluster.finish(ledger).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewind_waits_for_a_file_that_the_source_cannot_read() -> Result<()> {
    use std::os::unix::fs::PermissionsExt;
    let mut cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let old = cluster.leader().await?;
    let ledger = TestCluster::collect([cluster.writer().await?]).await?;
    let port = cluster.agents[old].postgres_port;
    sql::execute(port, "create table only_here (id int)").await?;
    diverge(&cluster, old).await?;
    cluster.agents[old].kill_node().await?;
    let new = cluster.wait_new_leader(old).await?;
    let file = cluster.agents[new].data_dir().join("pg_hba.conf.old");
    std::fs::write(&file, "private")?;
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o000))?;
    cluster.start_agent(old)?;
    wait_until("the refusal", cluster.timing.recovery(), async || {
        let log = cluster.agents[old].log();
        ensure!(log.contains("it would stop halfway") && log.contains("pg_hba.conf.old"));
        Ok(())
    })
    .await?;
    std::fs::remove_file(file)?;
    cluster.wait_healthy().await?;
    let log = cluster.agents[old].log();
    ensure!(!log.contains("pg_rewind failed"), "{log}");
    ensure_nowhere(&cluster).await?;
    cluster.finish(ledger).await
}

/// The rewound server needs a record that the new primary has not written yet, and asks for it after the agent has stopped waiting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_start_after_a_rewind_from_an_idle_primary() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let old = cluster.leader().await?;
    let ledger = TestCluster::collect([cluster.writer().await?]).await?;
    sql::execute(
        cluster.agents[old].postgres_port,
        "create table only_here (id int)",
    )
    .await?;
    diverge(&cluster, old).await?;
    cluster.agents[old].kill_node().await?;
    let new = cluster.wait_new_leader(old).await?;
    let slow = json!({"pg_ctl_timeout": 1, "recovery_conf": {"restore_command": "sleep 1; false"}});
    configure(&cluster, new, json!({"postgresql": slow})).await?;
    let port = cluster.agents[new].postgres_port;
    // These processes write WAL on an idle server, which pg_rewind would copy.
    let writers = "select pid from pg_stat_activity where backend_type in ('background writer', 'autovacuum launcher')";
    let writers = sql::rows(port, writers).await?;
    let signal_writers = |signal| {
        for writer in &writers {
            processes::signal(Pid::from_raw(writer.get(0)), signal);
        }
    };
    signal_writers(Signal::SIGSTOP);
    sql::execute(port, "checkpoint; select pg_switch_wal()").await?;

    cluster.start_agent(old)?;
    cluster.wait_healthy().await?;
    signal_writers(Signal::SIGCONT);
    let log = cluster.agents[old].log();
    let (_, log) = log.split_once("running pg_rewind").context("not rewound")?;
    ensure!(log.contains("still starting up"), "a quick start: {log}");
    ensure!(!log.contains("following no upstream"), "{log}");
    ensure!(!log.contains("until the primary writes WAL"), "{log}");
    ensure_nowhere(&cluster).await?;
    cluster.finish(ledger).await
}

/// The last common checkpoint lies further back than `wal_keep_size` and the slots reach, so a shutdown checkpoint would remove it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_is_cut_off_keeps_its_wal_when_it_stops_as_root() -> Result<()> {
    let parameters = json!({"parameters": {"wal_keep_size": "16MB"}});
    let cluster = on_network(StoreKind::Embedded)
        .postgresql("remove_data_directory_on_rewind_failure", false.into())
        .merge_dynamic("postgresql", &parameters)
        // The lease must outlast a clean shutdown.
        .dynamic("ttl", json!(10))
        .dynamic("loop_wait", json!(1))
        .dynamic("retry_timeout", json!(3))
        .start()
        .await?;
    let old = cluster.wait_healthy().await?;
    let (agent, timeout) = (&cluster.agents[old], cluster.timing.recovery());
    let port = agent.postgres_port;
    sql::execute(port, "create table only_here (id int); checkpoint").await?;
    for _ in 0..3 {
        sql::execute(port, "select pg_switch_wal()").await?;
        sql::execute(port, "create table filler (); drop table filler").await?;
    }
    cluster.wait_healthy().await?;

    cluster.network()?.cut_off(old, None)?;
    let write = "set synchronous_commit = local; insert into only_here values (1)";
    sql::execute(port, write).await?;
    wait_until("the demotion", timeout, async || {
        ensure!(agent.log().contains("demoted self because DCS"));
        Ok(())
    })
    .await?;
    let new = cluster.wait_new_leader(old).await?;
    cluster.network()?.heal()?;
    ensure!(cluster.wait_healthy().await? == new, "the lead moved");

    let log = agent.log();
    ensure!(!log.contains("was killed"), "no clean shutdown: {log}");
    ensure!(log.contains("running pg_rewind"), "not rewound: {log}");
    ensure!(sql::text(port, "show wal_keep_size").await? == "16MB");
    ensure_nowhere(&cluster).await?;
    cluster.pass();
    Ok(())
}

/// The comparison needs the file before the fork, which the slot of the former primary must keep on its successor.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_primary_whose_wal_ends_with_a_file_rejoins_without_an_archive() -> Result<()> {
    let dynamic = json!({"parameters": {"wal_keep_size": "16MB", "autovacuum": "off"}});
    let builder = crate::cluster(StoreKind::Etcd3)
        .members(2)
        .failover(Failover::Lease);
    let mut cluster = builder
        .merge_dynamic("postgresql", &dynamic)
        .start()
        .await?;
    let old = cluster.wait_healthy().await?;
    let new = cluster.others(old)[0];
    let [old_port, new_port] = [old, new].map(|it| cluster.agents[it].postgres_port);
    // PostgreSQL may log its running transactions after the switch. The next attempt then switches again.
    wait_until("the standby's slot at the end of a file", cluster.timing.recovery(), async || {
        sql::execute(old_port, "SELECT pg_switch_wal()").await?;
        let end = sql::text(old_port, "SELECT pg_current_wal_flush_lsn()::text").await?;
        let slots = format!("SELECT bool_and(restart_lsn >= '{end}'::pg_lsn - 1)::text FROM pg_replication_slots");
        ensure!(sql::text(new_port, &slots).await? == "true");
        Ok(())
    })
    .await?;
    cluster.agents[old].kill_node().await?;
    cluster.wait_new_leader(old).await?;
    for _ in 0..4 {
        let fill = "SELECT pg_logical_emit_message(false, 'test', ''), pg_switch_wal()";
        sql::execute(new_port, fill).await?;
        sql::execute(new_port, "CHECKPOINT").await?;
    }
    cluster.start_agent(old)?;
    ensure!(cluster.wait_healthy().await? == new);
    let log = cluster.agents[old].log();
    ensure!(!log.contains("has already been removed"), "{log}");
    cluster.pass();
    Ok(())
}

/// Both the old and the new primary have recycled the WAL around the divergence, so pg_rewind and recovery must use the archive. With
/// pg_rewind disabled, the member is reinitialized if the configuration allows it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recycled_wal_comes_from_the_archive() -> Result<()> {
    let shared = Scratch::new()?;
    let archive = shared.path().join("archive");
    shared.account().create_dir(&archive)?;
    let (restored, closed) = (archive.join("restored"), archive.join("closed"));
    let dir = archive.display();
    // The shell's pid prevents collisions between members that archive the same file.
    let keep = format!("test -e {dir}/%f || (cp %p {dir}/%f.$$ && mv {dir}/%f.$$ {dir}/%f)");
    let restore = format!(
        "test ! -e {} && cp {dir}/%f %p && echo %p >> {}",
        closed.display(),
        restored.display()
    );
    let dynamic = json!({
        // Slots would keep the WAL.
        "use_slots": false,
        "parameters": {
            "wal_keep_size": "16MB",
            "archive_mode": "on",
            "archive_command": keep,
        },
    });
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .failover(Failover::Lease)
        .postgresql("recovery_conf", json!({"restore_command": restore}))
        .postgresql("remove_data_directory_on_rewind_failure", false.into())
        .merge_dynamic("postgresql", &dynamic)
        // WAL switches on the isolated primary create a large lag.
        .dynamic("maximum_lag_on_failover", json!(1 << 30))
        .start()
        .await?;
    let writer = cluster.writer().await?;

    let old = cluster.leader().await?;
    let port = cluster.agents[old].postgres_port;
    sql::execute(port, "create table only_here (id int)").await?;
    sql::execute(port, "checkpoint").await?;
    let common = "select pg_walfile_name(checkpoint_lsn) from pg_control_checkpoint()";
    let common = sql::text(port, common).await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    // Keep the standbys from fetching the diverged WAL from the archive.
    shared.account().write(&closed, "")?;
    diverge(&cluster, old).await?;
    recycle(&cluster, old, &common).await?;
    let log_before = cluster.agents[old].log().len();
    cluster.agents[old].kill_node().await?;
    let new = cluster.wait_new_leader(old).await?;
    let begun = "select pg_walfile_name(pg_current_wal_lsn())";
    let begun = sql::text(cluster.agents[new].postgres_port, begun).await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    recycle(&cluster, new, &begun).await?;
    std::fs::remove_file(&closed)?;

    cluster.start_agent(old)?;
    ensure!(cluster.wait_healthy().await? == new, "the lead moved");
    let log = cluster.agents[old].log().split_off(log_before);
    ensure!(
        log.contains("running pg_rewind") && !log.contains("replica has been created"),
        "not rewound: {log}"
    );
    let fetched = std::fs::read_to_string(&restored)?;
    // Only a fetch for pg_rewind uses the segment's name. Recovery restores to a temporary name.
    ensure!(
        fetched.lines().any(|path| path.ends_with(&common)),
        "rewound without {common}: {fetched}"
    );
    ensure_nowhere(&cluster).await?;

    let change = json!({"postgresql": {
        "use_pg_rewind": false,
        "remove_data_directory_on_diverged_timelines": true,
    }});
    configure(&cluster, new, change).await?;
    shared.account().write(&closed, "")?;
    diverge(&cluster, new).await?;
    let log_before = cluster.agents[new].log().len();
    cluster.agents[new].kill_node().await?;
    let newest = cluster.wait_new_leader(new).await?;
    cluster.start_agent(new)?;
    ensure!(cluster.wait_healthy().await? == newest, "the lead moved");
    let log = cluster.agents[new].log().split_off(log_before);
    ensure!(
        log.contains("reinitialize due to diverged timelines")
            && !log.contains("running pg_rewind"),
        "no new copy: {log}"
    );
    ensure_nowhere(&cluster).await?;

    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// A standby that is killed with its primary has more WAL than the next leader, and more than its control file shows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_standby_is_ahead_of_the_next_leader() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Etcd3)
        .failover(Failover::Lease)
        .dynamic("synchronous_mode", json!(false))
        .start()
        .await?;
    let old = cluster.leader().await?;
    let [next, ahead] = cluster.others(old)[..] else {
        bail!("not three members");
    };
    let port = cluster.agents[old].postgres_port;
    sql::execute(port, "create table only_here (id int)").await?;
    cluster.wait_healthy().await?;
    let sender = |member: usize| {
        let name = &cluster.agents[member].name;
        format!("from pg_stat_replication where application_name = '{name}'")
    };
    let frozen = sql::rows(port, &format!("select pid {}", sender(next))).await?;
    let frozen = frozen.first().context("a walsender")?.get(0);
    processes::signal(Pid::from_raw(frozen), Signal::SIGSTOP);
    sql::execute(
        port,
        "insert into only_here select generate_series(1, 1000)",
    )
    .await?;
    let written = sql::text(port, "select pg_current_wal_lsn()::text").await?;
    let flushed = format!("select (flush_lsn >= '{written}')::text {}", sender(ahead));
    wait_until(
        "the other standby to have it",
        cluster.timing.recovery(),
        async || {
            ensure!(sql::text(port, &flushed).await? == "true");
            Ok(())
        },
    )
    .await?;
    cluster.agents[old].kill_node().await?;
    cluster.agents[ahead].kill_node().await?;
    ensure!(cluster.wait_new_leader(old).await? == next);
    let begun = cluster.agents[ahead].log().len();
    cluster.start_all()?;
    ensure!(cluster.wait_healthy().await? == next, "the lead moved");
    let log = cluster.agents[ahead].log().split_off(begun);
    // The rewind happens before the start if the control file shows the divergence, and otherwise after replay.
    ensure!(log.contains("running pg_rewind"), "not rewound: {log}");
    ensure_nowhere(&cluster).await?;
    cluster.pass();
    Ok(())
}

/// Freezes the primary's walsenders and writes WAL that no standby receives.
pub(crate) async fn diverge(cluster: &TestCluster, leader: usize) -> Result<()> {
    let port = cluster.agents[leader].postgres_port;
    let senders = sql::rows(port, "select pid from pg_stat_replication").await?;
    let standbys = cluster.others(leader).len();
    ensure!(senders.len() == standbys, "{} walsenders", senders.len());
    for sender in &senders {
        processes::signal(Pid::from_raw(sender.get(0)), Signal::SIGSTOP);
    }
    sql::execute(
        port,
        "set synchronous_commit = local; insert into only_here select generate_series(1, 1000)",
    )
    .await
}

/// Forces WAL switches and checkpoints until the segment is archived and recycled.
async fn recycle(cluster: &TestCluster, leader: usize, segment: &str) -> Result<()> {
    let port = cluster.agents[leader].postgres_port;
    let what = format!("{segment} to be recycled");
    let there = format!("select count(*)::text from pg_ls_waldir() where name = '{segment}'");
    wait_until(&what, cluster.timing.recovery(), async || {
        sql::execute(port, "select pg_switch_wal()").await?;
        sql::execute(port, "checkpoint").await?;
        ensure!(sql::text(port, &there).await? == "0", "it is there");
        Ok(())
    })
    .await
}

/// Checks that no member has the unreplicated rows.
async fn ensure_nowhere(cluster: &TestCluster) -> Result<()> {
    for agent in &cluster.agents {
        let count = sql::text(agent.postgres_port, "select count(*)::text from only_here").await?;
        ensure!(
            count == "0",
            "{} has {count} rows that were never replicated",
            agent.name
        );
    }
    Ok(())
}

/// Tests the kit, whose check depends on the texts of the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_after_a_failed_rewind_fails_a_scenario() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .failover(Failover::Lease)
        .postgresql("rewind", json!(["no-such-option"]))
        .start()
        .await?;
    let ledger = cluster.writer().await?.stop().await?;
    let old = cluster.wait_healthy().await?;
    sql::execute(
        cluster.agents[old].postgres_port,
        "create table only_here (id int)",
    )
    .await?;
    diverge(&cluster, old).await?;
    cluster.agents[old].kill_node().await?;
    cluster.wait_new_leader(old).await?;
    cluster.start_agent(old)?;
    let result = format!("{:?}", cluster.finish(ledger).await);
    ensure!(result.contains("needed a new copy"), "{result}");
    Ok(())
}
