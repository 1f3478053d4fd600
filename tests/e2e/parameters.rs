//! PostgreSQL's parameters: which values reach the server, and the order of restarts for those that size shared memory.

use anyhow::{Result, ensure};
use primacy_config::parameters::{
    Managed, is_enforced, is_recovery_parameter, server_parameters, unlisted,
};
use primacy_config::{Effective, TimingLimits};
use primacy_postgres::{Server, Settings};
use primacy_testkit::{StoreKind, TestCluster, programs, sql, wait_until};
use serde_json::{Value, json};
use tokio::time::Instant;

const PARAMETER: &str = "max_connections";

async fn configure(cluster: &TestCluster, value: u32) -> Result<()> {
    let body = json!({ "postgresql": { "parameters": { PARAMETER: value } } });
    let answer = cluster.agents[0].send("PATCH", "/config", &body).await?;
    ensure!(answer.status == 200, "{answer:?}");
    Ok(())
}

async fn restart(cluster: &TestCluster, member: usize) -> Result<()> {
    let answer = cluster.agents[member]
        .send("POST", "/restart", &json!({}))
        .await?;
    ensure!(answer.status == 200, "restart: {answer:?}");
    Ok(())
}

/// Waits until the member runs with `value` and reports `waits_for` as the value that is pending a restart.
async fn wait_for(
    cluster: &TestCluster,
    member: usize,
    value: u32,
    waits_for: Option<u32>,
) -> Result<()> {
    let agent = &cluster.agents[member];
    let what = format!("{} to have {value}, waiting for {waits_for:?}", agent.name);
    let reason = waits_for.map(|new| json!({ PARAMETER: { "old_value": value.to_string(), "new_value": new.to_string() } }));
    let show = format!("show {PARAMETER}");
    wait_until(&what, cluster.timing.recovery(), async || {
        let found = sql::text(agent.postgres_port, &show).await?;
        let status = agent.get("/patroni").await?;
        let reported = status.get("pending_restart_reason").cloned();
        ensure!(
            found == value.to_string()
                && reported == reason
                && status.get("pending_restart").and_then(Value::as_bool)
                    == waits_for.map(|_| true),
            "{found}, {reported:?}"
        );
        Ok(())
    })
    .await
}

/// Waits until the standby has replayed the primary's current WAL.
async fn wait_replayed(cluster: &TestCluster, primary: usize, standby: usize) -> Result<()> {
    let port = |member: usize| cluster.agents[member].postgres_port;
    let written = sql::text(port(primary), "select pg_current_wal_lsn()::text").await?;
    let replayed = format!("select (pg_last_wal_replay_lsn() >= '{written}')::text");
    wait_until(
        "the standby to replay",
        cluster.timing.recovery(),
        async || {
            ensure!(sql::text(port(standby), &replayed).await? == "true");
            Ok(())
        },
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_first_down_standbys_first_up() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let writer = cluster.writer().await?;
    let leader = cluster.leader().await?;
    let standbys = cluster.others(leader);

    // Decrease: a standby that restarts before the primary keeps the old value, and its restart stays pending.
    configure(&cluster, 30).await?;
    for member in 0..cluster.agents.len() {
        wait_for(&cluster, member, 40, Some(30)).await?;
    }
    restart(&cluster, standbys[0]).await?;
    wait_for(&cluster, standbys[0], 40, Some(30)).await?;
    cluster.wait_healthy().await?;
    restart(&cluster, leader).await?;
    wait_for(&cluster, leader, 30, None).await?;
    cluster.wait_healthy().await?;
    wait_replayed(&cluster, leader, standbys[0]).await?;
    restart(&cluster, standbys[0]).await?;
    wait_for(&cluster, standbys[0], 30, None).await?;
    cluster.wait_healthy().await?;

    // Increase, with the primary restarted first by mistake: the standbys stop replaying, and their agents restart them with the new value.
    configure(&cluster, 50).await?;
    wait_for(&cluster, leader, 30, Some(50)).await?;
    wait_for(&cluster, standbys[0], 30, Some(50)).await?;
    wait_for(&cluster, standbys[1], 40, Some(50)).await?;
    restart(&cluster, leader).await?;
    for member in 0..cluster.agents.len() {
        wait_for(&cluster, member, 50, None).await?;
    }
    ensure!(cluster.wait_healthy().await? == leader, "the lead moved");

    // Reverting a change clears the pending restart.
    configure(&cluster, 60).await?;
    for member in 0..cluster.agents.len() {
        wait_for(&cluster, member, 50, Some(60)).await?;
    }
    configure(&cluster, 50).await?;
    for member in 0..cluster.agents.len() {
        wait_for(&cluster, member, 50, None).await?;
    }

    writer.wait_progress(cluster.timing.failover()).await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

mod quick {
    use super::*;

    /// The rules for parameters accept every value that the server accepts, so that none is left out or changed.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn rules_accept_what_the_server_accepts() -> Result<()> {
        let cluster = crate::cluster(StoreKind::Embedded)
            .members(1)
            .dynamic("synchronous_mode", false.into())
            .start()
            .await?;
        let port = cluster.agents[0].postgres_port;
        let version: u32 = sql::text(port, "show server_version_num").await?.parse()?;
        let rows = sql::rows(
            port,
            "select name, coalesce(enumvals, array[min_val, max_val]) from pg_settings
         where context <> 'internal' and vartype in ('enum', 'integer', 'real') and name not like '%.%'",
        )
        .await?;
        let settings: Vec<(String, Vec<String>)> = rows
            .iter()
            .map(|row| Ok((row.try_get(0)?, row.try_get(1)?)))
            .collect::<Result<_>>()?;
        let settings = settings
            .iter()
            .filter(|(name, _)| !is_enforced(name) && !is_recovery_parameter(name));

        // Minor releases add parameters that have no rule yet. The agent asks the server about them.
        let mut own = Settings::new("", "", cluster.agents[0].data_dir());
        own.bin_dir = Some(programs::postgresql_bin_dir()?);
        let server = Server::new(own);
        let deadline = || Instant::now() + cluster.timing.recovery();
        let known = server.known_parameters(deadline()).await?;

        let longest = settings.clone().map(|(_, values)| values.len()).max();
        for round in 0..longest.unwrap_or_default() {
            let given: serde_json::Map<String, Value> = settings
                .clone()
                .map(|(name, values)| (name.clone(), values[round % values.len()].clone().into()))
                .collect();
            let member = json!({
                "scope": "demo",
                "name": "pg1",
                "restapi": {"listen": "127.0.0.1:8008"},
                "etcd3": {"host": "127.0.0.1:2379"},
                "postgresql": {
                    "listen": "127.0.0.1:5432",
                    "data_dir": "/data",
                    "authentication": {"superuser": {"username": "postgres"}},
                    "parameters": given,
                },
            });
            let effective =
                Effective::build(&member, &serde_json::Map::new(), TimingLimits::PATRONI)?;
            let unlisted = unlisted(&effective, version, &known);
            let accepted = server
                .accepted_parameters(&unlisted, version, deadline())
                .await?;
            let managed = Managed {
                known_to_server: Some(&known),
                accepted_by_server: &accepted,
                ..Managed::default()
            };
            let written = server_parameters(&effective, version, None, &managed);
            for (name, value) in &given {
                ensure!(
                    written.conf.get(name).map(String::as_str) == value.as_str(),
                    "{name}={value} became {:?}: {:?}",
                    written.conf.get(name),
                    written.warnings
                );
            }
        }
        cluster.pass();
        Ok(())
    }
}

/// A security release added this parameter to versions 13 to 16, and `postgres --describe-config` does not list it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_parameter_of_a_minor_release_applies_from_the_first_start() -> Result<()> {
    const NAME: &str = "restrict_nonsystem_relation_kind";
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(1)
        .dynamic("synchronous_mode", false.into())
        .merge_dynamic(
            "postgresql",
            &json!({"parameters": {NAME: "foreign-table"}}),
        )
        .start()
        .await?;
    let agent = &cluster.agents[0];
    let value = sql::text(agent.postgres_port, &format!("show {NAME}")).await?;
    ensure!(value == "foreign-table", "{NAME} is {value:?}");
    ensure!(!agent.log().contains("Removing unexpected parameter"));
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_setting_without_an_effect_is_a_problem_while_it_exists() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(1)
        .dynamic("synchronous_mode", false.into())
        .start()
        .await?;
    let wait_listed = async |expected: &[&str]| {
        wait_until("the problem", cluster.timing.recovery(), async || {
            for command in ["list", "check"] {
                let output = cluster.control(&[command]).await?;
                let text = String::from_utf8([output.stdout, output.stderr].concat())?;
                let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
                let problems = text.matches("config.no-effect").count();
                ensure!(problems == usize::from(!expected.is_empty()), "{text}");
                ensure!(expected.iter().all(|it| text.contains(it)), "{text}");
            }
            Ok(())
        })
        .await
    };
    let mistakes = |mode: Value, value: Value| {
        let parameters = json!({"work_men": value, "checkpoint_segments": value, "auto_explain.log_analyze": "on"});
        json!({"synchronous_mode": mode, "postgresql": {"parameters": parameters}})
    };
    crate::synchrony::configure(&cluster, 0, mistakes(json!("quorom"), json!(64))).await?;
    wait_listed(&[
        "synchronous_mode in the dynamic configuration is 'quorom'",
        "Did you mean postgresql.parameters.work_mem?",
        "checkpoint_segments has no effect: PostgreSQL 1",
    ])
    .await?;
    let logged = "written through the REST API: synchronous_mode in the dynamic configuration";
    ensure!(cluster.agents[0].log().contains(logged));
    crate::synchrony::configure(&cluster, 0, mistakes(json!(false), Value::Null)).await?;
    wait_listed(&[]).await?;
    cluster.pass();
    Ok(())
}

/// `sort_mem`, a former name of `work_mem`, stands for a parameter of a future minor release: it has no rule, and no version lists it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_server_decides_on_a_parameter_without_a_rule() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(1)
        .dynamic("synchronous_mode", false.into())
        .merge_dynamic("postgresql", &json!({"parameters": {"sort_mem": "5MB"}}))
        .start()
        .await?;
    let agent = &cluster.agents[0];
    let shows = async |expected: &str| {
        let value = sql::text(agent.postgres_port, "show work_mem").await?;
        ensure!(value == expected, "work_mem is {value}");
        Ok(())
    };
    shows("5MB").await?;
    // A mistyped or read-only name would block the reload, and an invalid value the restart.
    for (value, expected) in [("6MB", "6MB"), ("it's much", "4MB")] {
        ensure!(!agent.log().contains("unexpected parameter=sort_mem"));
        let parameters =
            json!({"sort_mem": value, "sort_men": 1, "server_version": 1, "include": "/dev/null"});
        let change = json!({"postgresql": {"parameters": parameters}});
        crate::synchrony::configure(&cluster, 0, change).await?;
        wait_until(expected, cluster.timing.recovery(), async || {
            shows(expected).await
        })
        .await?;
    }
    restart(&cluster, 0).await?;
    for name in ["sort_mem", "sort_men", "server_version", "include"] {
        let warning = format!("Removing unexpected parameter={name}");
        ensure!(agent.log().contains(&warning), "no {warning:?}");
    }
    cluster.pass();
    Ok(())
}
