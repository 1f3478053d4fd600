//! `switchover-site`, and the warnings of the single commands that it replaces.

use anyhow::{Context, Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::sites::Sites;
use primacy_testkit::{
    Pid, Signal, StoreKind, TestCluster, Writer, processes, sql, wait_until, why,
};
use serde_json::json;

use crate::rolling::{printed, signal_at};
use crate::synchrony::configure;

async fn start(store: StoreKind, members: usize) -> Result<Sites> {
    // A shutdown waits this long for a link that is cut.
    let parameters = json!({"parameters": {"wal_sender_timeout": "5s"}});
    let builder = || crate::cluster(store).merge_dynamic("postgresql", &parameters);
    Sites::start(builder, members).await
}

/// Waits until `site` is the primary site, and only the slot for the other one is left of the switchover.
async fn wait_settled(sites: &Sites, site: usize) -> Result<()> {
    sites.wait_primary_site(site).await?;
    wait_until("no leftovers", sites.0[0].timing.recovery(), async || {
        for (index, cluster) in sites.0.iter().enumerate() {
            for agent in &cluster.agents {
                let config = agent.get("/config").await?;
                ensure!(config["site_switchover"].is_null(), "{config}");
                let query =
                    "select count(*)::text from pg_replication_slots where slot_name !~ '^[ew].$'";
                let count = sql::text(agent.postgres_port, query).await?;
                let expected = usize::from(index == site).to_string();
                ensure!(
                    count == expected,
                    "{} has {count} slots for sites: {config}",
                    agent.name
                );
            }
        }
        Ok(())
    })
    .await
}

async fn finish(sites: Sites, site: usize, writers: Vec<Writer>) -> Result<()> {
    sites.wait_progress(&writers).await?;
    let ledger = TestCluster::collect(writers).await?;
    ledger
        .verify_durable(sites.wait_primary_site(site).await?)
        .await?;
    ledger.verify_single_writer()?;
    for agent in sites.0.iter().flat_map(|it| &it.agents) {
        ensure!(
            !agent.log().contains("running pg_rewind"),
            "{} was rewound",
            agent.name
        );
    }
    sites.pass();
    Ok(())
}

/// Returns what `promote-cluster` prints before its question.
async fn promotion_warning(cluster: &TestCluster) -> Result<String> {
    printed(cluster.control(&["promote-cluster", SCOPE]).await?, 1)
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn there_and_back() -> Result<()> {
        let sites = start(StoreKind::Embedded, 3).await?;
        let writers = sites.writers(0).await?;
        ensure!(
            promotion_warning(&sites.0[1])
                .await?
                .contains("still accepts writes")
        );
        let plan = printed(sites.switch_from(0).arg("--dry-run").output().await?, 0)?;
        ensure!(plan.contains("add the slot site_e1") && !plan.contains("Warning"));
        for source in [0, 1] {
            let text = printed(sites.switch_from(source).output().await?, 0)?;
            ensure!(text.contains("Still to do: move the clients"));
            wait_settled(&sites, 1 - source).await?;
            sites.wait_progress(&writers).await?;
        }
        let text = printed(sites.switch_from(1).output().await?, 0)?;
        ensure!(text.contains("is already the primary site"));
        finish(sites, 0, writers).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_link_loses_nothing() -> Result<()> {
    let sites = start(StoreKind::Embedded, 2).await?;
    let writers = sites.writers(0).await?;
    for is_interrupted in [false, true] {
        let link = sites.cut_link_to(1).await?;
        sites.wait_progress(&writers).await?;
        let mut command = sites.switch_from(0);
        let output = match is_interrupted {
            true => signal_at(&mut command, "demoting", Signal::SIGINT).await?,
            false => command.args(["--timeout", "12"]).output().await?,
        };
        let text = printed(output, 1)?;
        ensure!(
            text.contains("accepts writes again") && (is_interrupted || text.contains(" lacks "))
        );
        sites.wait_progress(&writers).await?;
        drop(link);
        wait_settled(&sites, 0).await?;
    }

    // After a kill, both sites are read-only. Only the direction that loses nothing succeeds.
    let link = sites.cut_link_to(1).await?;
    sites.wait_progress(&writers).await?;
    signal_at(&mut sites.switch_from(0), "waiting: ", Signal::SIGKILL).await?;
    let text = printed(
        sites
            .switch_from(0)
            .args(["--timeout", "10"])
            .output()
            .await?,
        1,
    )?;
    ensure!(text.contains(" lacks ") && text.contains("exchange the two files"));
    ensure!(
        promotion_warning(&sites.0[1])
            .await?
            .contains("the commits in it are lost")
    );
    let (output, ()) =
        tokio::try_join!(async { Ok(sites.switch_from(1).output().await?) }, async {
            sites.wait_progress(&writers).await.map(|()| drop(link))
        })?;
    printed(output, 0)?;
    wait_settled(&sites, 0).await?;
    finish(sites, 0, writers).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_second_run_completes_a_killed_one() -> Result<()> {
        let sites = start(StoreKind::Etcd3, 1).await?;
        let writers = sites.writers(0).await?;
        let mut site = 0;
        for step in [
            "adding the slot",
            "checkpoint on",
            "demoting",
            "promoting",
            "accepts writes",
        ] {
            signal_at(&mut sites.switch_from(site), step, Signal::SIGKILL).await?;
            printed(sites.switch_from(site).output().await?, 0)?;
            site = 1 - site;
            wait_settled(&sites, site).await?;
            sites.wait_progress(&writers).await?;
        }
        finish(sites, site, writers).await
    }

    /// The link is cut meanwhile, so that the command cannot end before the store fails.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_store_fails_during_the_outage() -> Result<()> {
        let mut sites = start(StoreKind::Etcd3, 1).await?;
        let writers = sites.writers(0).await?;
        for (failing, state) in [
            (1, "accepts writes again"),
            (0, "Both sites may be read-only"),
        ] {
            let link = sites.cut_link_to(1).await?;
            sites.wait_progress(&writers).await?;
            let command = sites.switch_from(0).args(["--timeout", "12"]).spawn()?;
            wait_until("the demotion", sites.0[0].timing.recovery(), async || {
                ensure!(sites.0[0].agents[0].get("/patroni").await?["role"] == "standby_leader");
                Ok(())
            })
            .await?;
            sites.0[failing].take_quorum_away(0).await?;
            let text = printed(command.wait_with_output().await?, 1)?;
            ensure!(text.contains(state));
            sites.0[failing].give_quorum_back().await?;
            let way_back = (failing == 0).then(|| sites.switch_from(1).spawn());
            sites.wait_progress(&writers).await?;
            drop(link);
            if let Some(command) = way_back {
                printed(command?.wait_with_output().await?, 0)?;
            }
            sites.wait_primary_site(0).await?;
        }
        printed(sites.switch_from(0).output().await?, 0)?;
        wait_settled(&sites, 1).await?;
        finish(sites, 1, writers).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn opposite_runs_leave_one_primary() -> Result<()> {
        let sites = start(StoreKind::Embedded, 1).await?;
        let writers = sites.writers(0).await?;
        let mut site = 0;
        for _ in 0..5 {
            // The first run stays frozen in the outage, while two new ones compete.
            let mut first = sites.switch_from(site).spawn()?;
            let pid = Pid::from_raw(first.id().context("no process")?.try_into()?);
            let agent = &sites.0[site].agents[0];
            while !agent.get("/config").await?["standby_cluster"].is_object() {
                ensure!(first.try_wait()?.is_none(), "the command has ended");
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
            processes::signal(pid, Signal::SIGSTOP);
            wait_until(
                "a standby leader",
                sites.0[0].timing.recovery(),
                async || {
                    ensure!(agent.get("/patroni").await?["role"] == "standby_leader");
                    Ok(())
                },
            )
            .await?;
            let [same, opposite] = [site, 1 - site].map(|from| sites.switch_from(from).spawn());
            for (child, frozen) in [(same?, None), (opposite?, None), (first, Some(pid))] {
                frozen.inspect(|it| processes::signal(*it, Signal::SIGCONT));
                let output = child.wait_with_output().await?;
                println!("{}", String::from_utf8_lossy(&output.stderr));
            }
            sites.wait_progress(&writers).await?;
            site = usize::from(sites.0[0].leader().await.is_err());
            wait_settled(&sites, site).await?;
        }
        finish(sites, site, writers).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn obstacles_are_named_with_their_remedy() -> Result<()> {
    let sites = start(StoreKind::Embedded, 1).await?;
    let west = &sites.0[1];
    let text = printed(
        west.control(&["restart", SCOPE, "--rolling", "--force"])
            .await?,
        0,
    )?;
    ensure!(text.contains("in place, because no standby can take over"));

    let port = sites.wait_primary_site(0).await?;
    let config = sites.0[0].agents[0].get("/config").await?;
    sql::execute(port, "alter role replicator nologin").await?;
    let text = printed(sites.switch_from(0).output().await?, 1)?;
    ensure!(text.contains("e1 could not follow") && text.contains("Nothing was changed"));
    ensure!(sites.0[0].agents[0].get("/config").await? == config);
    sql::execute(port, "alter role replicator login").await?;

    configure(
        west,
        0,
        json!({"standby_cluster": {"primary_slot_name": "missing"}}),
    )
    .await?;
    wait_until("the remedy", west.timing.recovery(), async || {
        let text = west
            .control_ok(&["check"])
            .await
            .unwrap_or_else(|it| it.to_string());
        ensure!(
            text.contains("add the slot to `slots` of the other cluster"),
            "{text}"
        );
        Ok(())
    })
    .await?;
    ensure!(printed(sites.switch_from(0).output().await?, 1)?.contains("w1 does not stream"));
    sites.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_and_why_know_a_standby_cluster() -> Result<()> {
    let sites = start(StoreKind::Embedded, 3).await?;
    let west = &sites.0[1];
    let pass_check = async || {
        for cluster in &sites.0 {
            let text = wait_until("check", west.timing.recovery(), || {
                cluster.control_ok(&["check"])
            })
            .await?;
            println!("{text}");
        }
        anyhow::Ok(())
    };
    pass_check().await?;
    west.control_ok(&["switchover", "--force"]).await?;
    pass_check().await?;
    let duration =
        async || anyhow::Ok(why::answer(&west.control_ok(&["why"]).await?, "How long")?.to_owned());
    let before = duration().await?;
    ensure!(
        before.ends_with("until the standby cluster had a leader"),
        "{before}"
    );
    // The promotion of the site is no part of that switchover.
    printed(sites.switch_from(0).output().await?, 0)?;
    pass_check().await?;
    ensure!(duration().await? == before);
    println!("{}", sites.0[0].control_ok(&["why", "--limit", "1"]).await?);
    sites.pass();
    Ok(())
}
