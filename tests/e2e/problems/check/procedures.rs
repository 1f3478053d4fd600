//! `check` reports nothing critical during ordinary procedures.

use std::convert::Infallible;

use super::*;

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn ordinary_procedures_cause_no_alarm() -> Result<()> {
        let mut cluster = crate::cluster(StoreKind::Etcd3)
            .dynamic("ttl", json!(30))
            .dynamic("loop_wait", json!(10))
            .dynamic("retry_timeout", json!(10))
            .dynamic("synchronous_mode_strict", json!(true))
            .prepare()
            .await?;
        cluster.start_agent(0)?;
        cluster.start_agent(1)?;
        wait_predicted(&cluster).await?;
        cluster.start_agent(2)?;

        let procedures = async {
            for line in [
                "switchover --force",
                "edit-config --force -p max_connections=50",
                "restart e2e --rolling --force",
                "reinit e2e {standby} --force --wait",
                "restart e2e {leader} --force",
            ] {
                let leader = cluster.wait_healthy().await?;
                let standby = wait_predicted(&cluster).await?;
                let line = line
                    .replace("{leader}", &cluster.agents[leader].name)
                    .replace("{standby}", &cluster.agents[standby].name);
                let (status, text) = run(&cluster, &line).await?;
                ensure!(status == 0, "{line}: {text}");
            }
            cluster.wait_healthy().await?;
            wait_predicted(&cluster).await
        };
        tokio::select! {
            result = procedures => result.map(drop)?,
            Err(error) = check_forever(&cluster) => return Err(error),
        }
        cluster.pass();
        Ok(())
    }
}

async fn check_forever(cluster: &TestCluster) -> Result<Infallible> {
    loop {
        let (status, text) = run(cluster, "check").await?;
        ensure!(status <= 1 && !text.contains("member.differs"), "{text}");
        println!("{}", text.split("\nNot tested").next().unwrap_or_default());
    }
}
