//! `check`, the metrics, and `why` tell the truth during an incident and after it.

use primacy_testkit::{Failover, clock, why};

use super::*;

/// PostgreSQL waits five seconds for the stopped process. The agent would miss a recovery between two of its observations.
const CRASH_BACKEND: &str = "DO $$ BEGIN EXECUTE format('COPY (SELECT) TO PROGRAM ''kill -STOP %s; kill -KILL $PPID''', \
    (SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter')); END $$";

async fn wait_verdict(
    cluster: &TestCluster,
    leader: usize,
    is_right: fn(f64) -> bool,
) -> Result<()> {
    // The leader confirms bad news with a second check.
    wait_until(
        "the leader's verdict",
        3 * cluster.timing.recovery(),
        || wait_metric(cluster, leader, "primacy_failover_would_work", is_right),
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_port_between_the_standbys_as_root() -> Result<()> {
    let mut cluster = members(3)
        .on_network()
        .failover(Failover::Fast)
        .start()
        .await?;
    let (writer, leader) = (cluster.writer().await?, cluster.leader().await?);
    let (name, others, ports) = (
        cluster.agents[leader].name.clone(),
        cluster.others(leader),
        cluster.store.ports(),
    );
    cluster.network()?.cut(others[0], others[1], Some(&ports))?;
    cluster.network()?.cut(others[1], others[0], Some(&ports))?;
    wait(&cluster, "the link in the verdict", async || {
        let (status, text) = run(&cluster, "check").await?;
        contains(&text, "A failover would fail now")?;
        contains(&text, "2 are needed: in the store, ")?;
        ensure!(status == 2, "{text}");
        println!("{text}");
        Ok(())
    })
    .await?;
    wait_verdict(&cluster, leader, |it| it == 0.0).await?;
    wait_printed(&cluster, "list", "A failover would fail now").await?;

    cluster.agents[leader].kill_node().await?;
    for command in ["store status", "list"] {
        wait_printed(&cluster, command, "no majority confirms a read").await?;
    }
    cluster.network()?.heal()?;
    cluster.wait_new_leader(leader).await?;
    writer.wait_progress(cluster.timing.recovery()).await?;
    let outage = writer.stop().await?.longest_outage();
    wait(&cluster, "the outage in `why`", async || {
        let text = cluster.control_ok(&["why"]).await?;
        ensure!(why::agrees(&text, outage)?, "{outage:?} in {text}");
        contains(
            why::answer(&text, "How long")?,
            &format!("for the store. An estimate: the journal of {name} is missing"),
        )?;
        println!("{outage:?}\n{text}");
        contains(
            why::answer(&text, "Commits")?,
            "no synchronous commit is missing",
        )
    })
    .await?;
    wait(&cluster, "one problem for one host", async || {
        let text = run(&cluster, "check").await?.1;
        contains(
            text.lines().next().unwrap_or_default(),
            &format!("but {name} is missing"),
        )?;
        let problems = text
            .lines()
            .filter(|it| it.starts_with(['c', 'w']) && !it.contains("[api.open]"));
        ensure!(problems.count() == 1, "{text}");
        Ok(())
    })
    .await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_clock_invents_no_failure_as_root() -> Result<()> {
    let cluster = members(2).witness().start().await?;
    for seconds in [-20, 7200] {
        clock::shift(cluster.agents[1].pid().context("no agent")?, seconds)?;
        cluster.control_ok(&["switchover", "--force"]).await?;
        cluster.wait_healthy().await?;
    }
    let text = cluster.control_ok(&["why"]).await?;
    let changes = Vec::from_iter(text.lines().filter(|it| it.contains(" took over from ")));
    ensure!(
        changes.len() == 2
            && changes
                .iter()
                .all(|it| it.ends_with(" s, because an operator requested it.")),
        "{text}"
    );
    contains(&text, "The clocks differ: pg2 was")?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routine_work_looks_like_it() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Etcd3)
        .failover(Failover::Lease)
        .start()
        .await?;
    let old = cluster.leader().await?;
    let refusals = |cluster: &TestCluster| -> Result<Vec<[usize; 2]>> {
        let mut counts = Vec::new();
        for agent in &cluster.agents {
            let log = std::fs::read_to_string(agent.dir.join("log/postgresql.log"))?;
            let all = log.matches("FATAL:  the database system is").count();
            let stopping = log.matches("the database system is shutting down").count();
            counts.push([stopping, all - stopping]);
        }
        Ok(counts)
    };
    let before = refusals(&cluster)?;
    cluster.control_ok(&["switchover", "--force"]).await?;
    let new = cluster.wait_healthy().await?;
    wait_logged(&cluster, new, "switchover complete: ").await?;
    contains(&cluster.control_ok(&["why"]).await?, "none is missing")?;
    let after = refusals(&cluster)?;
    // One login of the agent may cross the signal. If the postmaster starts slowly, an observation tries two.
    for (phase, allowed) in [1, 2].into_iter().enumerate() {
        let counts = [0, 1, 2].map(|it| after[it][phase] - before[it][phase]);
        // The standbys log the refusals of their WAL receivers too.
        let receivers: usize = cluster.others(old).iter().map(|it| counts[*it]).sum();
        println!("refused logins in phase {phase}: {counts:?}");
        ensure!(counts[old] <= receivers + allowed, "{counts:?}");
    }

    let forget = format!("forget {} --force", cluster.agents[old].name);
    contains(&run(&cluster, &forget).await?.1, "is still a member")?;
    stop(&mut cluster, old).await?;
    wait_printed(&cluster, &forget, "is forgotten").await?;
    wait_predicted(&cluster).await?;
    wait(&cluster, "the slot to be dropped", async || {
        let slots = sql::text(
            cluster.agents[new].postgres_port,
            "SELECT count(*)::text FROM pg_replication_slots",
        )
        .await?;
        ensure!(slots == "1", "{slots}");
        Ok(())
    })
    .await?;
    wait_verdict(&cluster, new, |it| it == 1.0).await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_without_a_failover_is_explained() -> Result<()> {
    let mut cluster = alone()
        .dynamic("ttl", json!(60))
        .dynamic("primary_start_timeout", json!(300))
        .start()
        .await?;
    // PostgreSQL does not notice a restart of its agent.
    cluster.agents[0].sigkill().await?;
    cluster.start_agent(0)?;
    let faults = [
        ("restart", "an operator requested it"),
        ("backend", "PostgreSQL crashed"),
        ("postmaster", "PostgreSQL crashed"),
        ("host", "as after a reboot"),
    ];
    for (earlier, (fault, cause)) in faults.into_iter().enumerate() {
        cluster.wait_healthy().await?;
        let (writer, agent) = (cluster.writer().await?, &mut cluster.agents[0]);
        match fault {
            "restart" => drop(agent.send("POST", "/restart", &json!({})).await?),
            "backend" => ensure!(
                sql::execute(agent.postgres_port, CRASH_BACKEND)
                    .await
                    .is_err()
            ),
            "postmaster" => drop(agent.sigkill_postmaster()?),
            _ => {
                agent.kill_node().await?;
                cluster.start_agent(0)?;
            }
        }
        let text = wait_until(fault, cluster.timing.recovery(), async || {
            let text = cluster.control_ok(&["why"]).await?;
            ensure!(
                text.matches("and kept the lock").count() == earlier + 1,
                "{text}"
            );
            Ok(text)
        })
        .await?;
        writer.wait_progress(cluster.timing.recovery()).await?;
        let outage = writer.stop().await?.longest_outage();
        println!("{fault}: {outage:?}, {}", why::answer(&text, "How long")?);
        contains(why::answer(&text, "Why")?, cause)?;
        ensure!(!text.contains("the fence cannot"), "{text}");
        match fault {
            "backend" => ensure!(outage.as_secs() >= 4, "{outage:?}"),
            "host" => contains(why::answer(&text, "How long")?, "at least")?,
            _ => ensure!(why::agrees(&text, outage)?, "{outage:?} in {text}"),
        }
    }
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_earlier_change_does_not_explain_the_present_outage() -> Result<()> {
    let mut cluster = members(2)
        .witness()
        .failover(Failover::Lease)
        .dynamic("synchronous_mode", json!(false))
        .dynamic("ttl", json!(60))
        .start()
        .await?;
    cluster.control_ok(&["switchover", "--force"]).await?;
    let leader = cluster.wait_healthy().await?;
    cluster.agents[leader].kill_node().await?;
    let (why, check) = (
        run(&cluster, "why").await?.1,
        run(&cluster, "check").await?.1,
    );
    let first = "Writes may have stopped: the leader";
    ensure!(
        why.lines()
            .any(|it| it.starts_with(first) && check.starts_with(it)),
        "{why}{check}"
    );
    contains(&why, "The last change of leader was ")?;
    ensure!(!why::answer(&why, "To do")?.contains("nothing"), "{why}");
    cluster.pass();
    Ok(())
}
