//! The members of the embedded store change, and a majority of them is lost for good.

use anyhow::{Result, ensure};
use primacy_testkit::{Failover, StoreKind, TestCluster, wait_until};

mod long {
    use super::*;

    /// Three agents that talk by TLS become five, and the store then survives the loss of two of them, its leader and the primary included.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn three_agents_become_five() -> Result<()> {
        let builder =
            TestCluster::builder(StoreKind::Embedded, crate::EXECUTABLE).failover(Failover::Lease);
        let builder = builder.members(5).founders(3).encrypted_store();
        // The second member that is lost may be a synchronous standby, and only those can take over.
        let builder = builder.dynamic("synchronous_node_count", 2.into());
        let mut cluster = builder.prepare().await?;
        for member in 0..3 {
            cluster.start_agent(member)?;
        }
        let first = wait_until("a primary", cluster.timing.recovery(), || cluster.leader()).await?;
        cluster.create_ledger(first).await?;
        let writer = cluster.writer().await?;
        let mut writers = cluster.direct_writers();

        let addresses = cluster.store.hosts();
        for member in [3, 4] {
            let add = ["store", "members", "add", &addresses[member]];
            let early = cluster.control(&add).await?;
            let reason = String::from_utf8_lossy(&early.stderr).into_owned();
            ensure!(
                !early.status.success() && reason.contains("does not respond"),
                "{reason}"
            );
            cluster.start_agent(member)?;
            wait_until(
                "the new member to be added",
                cluster.timing.recovery(),
                || cluster.control_ok(&add),
            )
            .await?;
        }
        ensure!(
            cluster.wait_healthy().await? == first,
            "the leader has changed"
        );
        wait_until(
            "two synchronous standbys",
            cluster.timing.recovery(),
            async || {
                let members = cluster.agents[first].get("/cluster").await?.to_string();
                ensure!(members.matches("sync_standby").count() == 2, "{members}");
                Ok(())
            },
        )
        .await?;
        let status = cluster.control_ok(&["store", "status"]).await?;
        ensure!(
            status.contains("5 of 5 members can decide, 3 are needed"),
            "{status}"
        );

        let store_leader = status
            .lines()
            .find(|line| line.contains("| leader "))
            .and_then(|line| addresses.iter().position(|it| line.contains(it.as_str())));
        let other = match store_leader {
            Some(leader) if leader != first => leader,
            _ => (first + 1) % 5,
        };
        cluster.agents[other].kill_node().await?;
        cluster.agents[first].kill_node().await?;
        cluster.wait_new_leader(first).await?;
        writer.wait_progress(cluster.timing.failover()).await?;
        cluster.start_all()?;
        cluster.wait_healthy().await?;

        writers.push(writer);
        let ledger = TestCluster::collect(writers).await?;
        cluster.finish(ledger).await
    }

    /// The files of the store are gone on all hosts, and PostgreSQL has kept its data. Only an operator creates another store.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn hosts_with_data_create_no_second_store() -> Result<()> {
        let builder = TestCluster::builder(StoreKind::Embedded, crate::EXECUTABLE);
        let mut cluster = builder.start().await?;
        let leader = cluster.leader().await?;
        for agent in &mut cluster.agents {
            agent.kill_node().await?;
            std::fs::remove_dir_all(agent.dir.join("raft"))?;
        }
        cluster.start_all()?;
        for agent in &cluster.agents {
            wait_until(
                "the advice to recover",
                cluster.timing.recovery(),
                async || {
                    let log = std::fs::read_to_string(agent.dir.join("agent.log"))?;
                    ensure!(log.contains("reaches no host that has"));
                    Ok(())
                },
            )
            .await?;
        }
        cluster.control_ok(&["store", "recover", "--force"]).await?;
        let name = cluster.agents[leader].name.clone();
        wait_until("a leader", cluster.timing.recovery(), async || {
            cluster
                .control(&["failover", "--candidate", &name, "--force"])
                .await?;
            cluster.leader().await
        })
        .await?;
        ensure!(cluster.wait_healthy().await? == leader);
        Ok(())
    }

    /// Two of three hosts are lost, and an operator recovers the store without them. They return with their old files and follow the primary.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_majority_is_given_up() -> Result<()> {
        let builder = TestCluster::builder(StoreKind::Embedded, crate::EXECUTABLE);
        let mut cluster = builder.start().await?;
        let writer = cluster.writer().await?;
        let mut writers = cluster.direct_writers();
        let recover = ["store", "recover", "--force"];
        let needless = cluster.control(&recover).await?;
        let reason = String::from_utf8_lossy(&needless.stderr).into_owned();
        ensure!(
            !needless.status.success() && reason.contains("nothing to recover"),
            "{reason}"
        );

        let leader = cluster.leader().await?;
        for other in cluster.others(leader) {
            cluster.agents[other].kill_node().await?;
        }
        wait_until("the demotion", cluster.timing.recovery(), async || {
            let status = cluster.agents[leader].get("/patroni").await?;
            ensure!(status["role"] == "replica", "{status}");
            Ok(())
        })
        .await?;
        let report = cluster.control_ok(&recover).await?;
        ensure!(
            report.contains("1 of 1 members can decide, 1 are needed"),
            "{report}"
        );
        // The survivor has demoted itself, and cannot know that the others have not continued without it.
        let name = cluster.agents[leader].name.clone();
        wait_until("the advice", cluster.timing.recovery(), async || {
            let list = cluster.control_ok(&["list"]).await?;
            ensure!(list.contains(&format!("--candidate {name}")), "{list}");
            Ok(())
        })
        .await?;
        cluster
            .control_ok(&["failover", "--candidate", &name, "--force"])
            .await?;
        writer.wait_progress(cluster.timing.recovery()).await?;

        cluster.start_all()?;
        ensure!(
            cluster.wait_healthy().await? == leader,
            "the leader has changed"
        );
        let status = cluster.control_ok(&["store", "status"]).await?;
        ensure!(status.contains("1 of 1 members can decide"), "{status}");

        writers.push(writer);
        let ledger = TestCluster::collect(writers).await?;
        cluster.finish(ledger).await
    }
}
