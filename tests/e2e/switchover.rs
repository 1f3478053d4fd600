//! Switchovers that an operator requests.

use std::cell::RefCell;
use std::time::Instant;

use anyhow::{Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Pid, Signal, StoreKind, TestCluster, processes, sql, wait_until};
use serde_json::json;

use crate::synchrony::configure;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn through_the_rest_api() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded)
        .postgresql(
            "parameters_primary",
            json!({"work_mem": "5MB", "log_checkpoints": "on"}),
        )
        .postgresql("parameters_replica", json!({"work_mem": "6MB"}))
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    let first = cluster.leader().await?;
    let request = json!({ "leader": cluster.agents[first].name });
    // A slow checkpoint before the stop is repeated.
    let port = cluster.agents[first].postgres_port;
    let checkpointer = "select pid::text from pg_stat_activity where backend_type = 'checkpointer'";
    let checkpointer = Pid::from_raw(sql::text(port, checkpointer).await?.parse()?);
    let checkpoints = || -> Result<usize> {
        let log = std::fs::read_to_string(cluster.agents[first].dir.join("log/postgresql.log"))?;
        let is_requested =
            |line: &&str| line.contains("checkpoint starting") && line.contains(" force wait");
        Ok(log.lines().filter(is_requested).count())
    };
    let before = checkpoints()?;
    processes::signal(checkpointer, Signal::SIGSTOP);
    let delay = wait_until("a slow checkpoint", cluster.timing.failover(), async || {
        let slow = "select pid::text from pg_stat_activity \
                    where query like 'CHECKPOINT%' and state = 'active' and query_start < now() - interval '0.3 s'";
        sql::text(port, slow).await?;
        processes::signal(checkpointer, Signal::SIGCONT);
        Ok(())
    });
    let (answer, ()) = tokio::try_join!(
        cluster.agents[first].send("POST", "/switchover", &request),
        delay
    )?;
    ensure!(
        answer.status == 200
            && answer
                .body
                .starts_with("Successfully switched over to \"pg"),
        "without a candidate: {answer:?}"
    );
    ensure!(checkpoints()? >= before + 2, "only one checkpoint");
    let second = cluster.wait_healthy().await?;
    ensure!(second != first, "the lead did not move");
    writer.wait_progress(cluster.timing.failover()).await?;
    wait_until(
        "what each role is set to",
        cluster.timing.recovery(),
        async || {
            for (member, expected) in [(second, "5MB"), (first, "6MB")] {
                let port = cluster.agents[member].postgres_port;
                let work_mem = sql::text(port, "SHOW work_mem").await?;
                ensure!(work_mem == expected, "{member}: {work_mem}");
            }
            Ok(())
        },
    )
    .await?;

    // Only the synchronous standby is a valid candidate. Any member accepts the request.
    let candidate = cluster.synchronous_standby().await?;
    let asynchronous = cluster
        .others(second)
        .into_iter()
        .find(|member| *member != candidate);
    let asynchronous = asynchronous.expect("three members have an asynchronous one");
    let request = |member: usize| json!({ "leader": cluster.agents[second].name, "candidate": cluster.agents[member].name });
    let answer = cluster.agents[asynchronous]
        .send("POST", "/switchover", &request(asynchronous))
        .await?;
    ensure!(
        answer.status == 412 && answer.body == "candidate name does not match with sync_standby",
        "to an asynchronous candidate: {answer:?}"
    );
    let answer = cluster.agents[asynchronous]
        .send("POST", "/switchover", &request(candidate))
        .await?;
    ensure!(
        answer.status == 200
            && answer.body
                == format!(
                    "Successfully switched over to \"{}\"",
                    cluster.agents[candidate].name
                ),
        "to a candidate: {answer:?}"
    );
    ensure!(
        cluster.wait_healthy().await? == candidate,
        "not the candidate leads"
    );
    writer.wait_progress(cluster.timing.failover()).await?;

    // A stuck backend delays the switchover by at most `primary_stop_timeout`.
    configure(&cluster, candidate, json!({"primary_stop_timeout": 1})).await?;
    let client = sql::connect(cluster.agents[candidate].postgres_port, "stuck").await?;
    let row = client.query_one("select pg_backend_pid()", &[]).await?;
    processes::signal(Pid::from_raw(row.get(0)), Signal::SIGSTOP);
    let request = json!({ "leader": cluster.agents[candidate].name });
    // The response may arrive before the switchover is complete.
    cluster.agents[candidate]
        .send("POST", "/switchover", &request)
        .await?;
    cluster.wait_new_leader(candidate).await?;
    writer.wait_progress(cluster.timing.failover()).await?;

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn through_commands() -> Result<()> {
        let cluster = crate::cluster(StoreKind::Embedded).start().await?;
        let writer = cluster.writer().await?;
        let mut writers = cluster.direct_writers();

        let first = cluster.leader().await?;
        let printed = cluster
            .control_ok(&["switchover", SCOPE, "--force"])
            .await?;
        ensure!(
            printed.contains("Successfully switched over to \"pg"),
            "{printed}"
        );
        let second = cluster.wait_healthy().await?;
        ensure!(second != first, "the lead did not move");

        let candidate = cluster.synchronous_standby().await?;
        let name = &cluster.agents[candidate].name;
        let leader = &cluster.agents[second].name;
        let arguments = [
            "switchover",
            SCOPE,
            "--leader",
            leader,
            "--candidate",
            name,
            "--force",
        ];
        let printed = cluster.control_ok(&arguments).await?;
        ensure!(
            printed.contains(&format!("Successfully switched over to \"{name}\"")),
            "{printed}"
        );
        ensure!(
            cluster.wait_healthy().await? == candidate,
            "not the candidate leads"
        );

        let candidate = cluster.synchronous_standby().await?;
        let name = &cluster.agents[candidate].name;
        let printed = cluster
            .control_ok(&["failover", SCOPE, "--candidate", name, "--force"])
            .await?;
        ensure!(
            printed.contains(&format!("Successfully failed over to \"{name}\"")),
            "{printed}"
        );
        ensure!(
            cluster.wait_healthy().await? == candidate,
            "not the candidate leads"
        );
        to_the_asynchronous_standby(&cluster).await?;
        writer.wait_progress(cluster.timing.failover()).await?;

        writers.push(writer);
        let ledger = TestCluster::collect(writers).await?;
        cluster.finish(ledger).await
    }
}

async fn to_the_asynchronous_standby(cluster: &TestCluster) -> Result<()> {
    let leader = cluster.leader().await?;
    cluster.wait_list_true().await?;
    let before = cluster.agents[leader].get("/config").await?;
    let candidate = 3 - leader - cluster.synchronous_standby().await?;
    let name = &cluster.agents[candidate].name;
    let line = [
        "switchover",
        "--candidate",
        name,
        "--force",
        "--make-synchronous",
    ];
    let printed = cluster.control_ok(&line).await?;
    ensure!(cluster.wait_healthy().await? == candidate, "{printed}");
    let after = cluster.agents[candidate].get("/config").await?;
    ensure!(after == before, "{after}");
    Ok(())
}

/// Runs of equal health check results: the result, the time of the last request, and the time of the first response.
type Seen = Vec<(bool, Instant, Instant)>;

fn note(seen: &mut Seen, up: bool, sent: Instant) {
    match seen.last_mut() {
        Some(last) if last.0 == up => last.1 = sent,
        _ => seen.push((up, sent, Instant::now())),
    }
}

/// The health checks change in the expected order, and never show two primaries at once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seen_by_load_balancers() -> Result<()> {
    const CHECKS: [&str; 4] = ["/primary", "/leader", "/replica", "/health"];
    let cluster = crate::cluster(StoreKind::Embedded).start().await?;
    let (old, new) = (
        cluster.leader().await?,
        cluster.synchronous_standby().await?,
    );
    let seen: [[RefCell<Seen>; 4]; 2] = Default::default();
    let look = async || -> Result<()> {
        for (member, seen) in [(old, &seen[0]), (new, &seen[1])] {
            for (path, seen) in CHECKS.into_iter().zip(seen) {
                let sent = Instant::now();
                let up = cluster.agents[member].check(path).await? == 200;
                note(&mut seen.borrow_mut(), up, sent);
            }
        }
        Ok(())
    };
    look().await?;
    let request =
        json!({"leader": cluster.agents[old].name, "candidate": cluster.agents[new].name});
    let switched = cluster.agents[old].send("POST", "/switchover", &request);
    let arrived = wait_until(
        "both in their new roles",
        cluster.timing.recovery(),
        async || {
            look().await?;
            for (member, role) in [(0, 2), (1, 0)] {
                for check in [role, 3] {
                    let last = seen[member][check]
                        .borrow()
                        .last()
                        .is_some_and(|last| last.0);
                    ensure!(last, "{}", CHECKS[check]);
                }
            }
            Ok(())
        },
    );
    let (switched, arrived) = tokio::join!(switched, arrived);
    let answer = switched?;
    ensure!(answer.status == 200, "{answer:?}");
    arrived?;

    for (member, expected) in [
        (0, [&[true, false][..], &[true, false], &[false, true]]),
        (1, [&[false, true], &[false, true], &[true, false]]),
    ] {
        for (check, expected) in expected.into_iter().enumerate() {
            let answers = seen[member][check].borrow();
            let answers: Vec<bool> = answers.iter().map(|seen| seen.0).collect();
            // `/replica` may fail briefly if the server responds slowly.
            let fits = match CHECKS[check] {
                "/replica" => {
                    answers.first() == expected.first() && answers.last() == expected.last()
                }
                _ => answers == expected,
            };
            ensure!(fits, "{member} {}: {answers:?}", CHECKS[check]);
        }
    }
    for check in [0, 1] {
        let (old, new) = (seen[0][check].borrow(), seen[1][check].borrow());
        ensure!(old[0].1 < new[1].2, "{}: both at once", CHECKS[check]);
    }
    Ok(())
}
