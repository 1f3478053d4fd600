//! A former primary follows nobody until its WAL has matched the leader's by content.

use anyhow::{Result, ensure};
use primacy_testkit::{Scratch, StoreKind, TestCluster, sql, wait_until};
use serde_json::json;

use super::recycle;
use crate::procedures::shell;

const ROWS: &str = "select string_agg(side, ' ' order by side) from sides";

/// Two members with an archive, after the agent of the first leader has stopped.
struct Pair {
    cluster: TestCluster,
    old: usize,
    new: usize,
    /// Has the archive. `restore_command` fails while it also has the file `closed`.
    shared: Scratch,
}

impl Pair {
    async fn start(may_erase: bool, settings: serde_json::Value) -> Result<Pair> {
        let shared = Scratch::new()?;
        let dir = shared.path().display();
        let keep = format!("test -e {dir}/%f || (cp %p {dir}/%f.$$ && mv {dir}/%f.$$ {dir}/%f)");
        let restore = format!("test ! -e {dir}/closed && cp {dir}/%f %p");
        let archive = json!({"parameters": {"archive_mode": "on", "archive_command": keep}});
        let mut cluster = crate::cluster(StoreKind::Etcd3)
            .members(2)
            .dynamic("synchronous_mode", json!(false))
            .postgresql("recovery_conf", json!({"restore_command": restore}))
            .postgresql("remove_data_directory_on_rewind_failure", may_erase.into())
            .merge_dynamic("postgresql", &archive)
            .merge_dynamic("postgresql", &settings)
            .start()
            .await?;
        let old = cluster.wait_healthy().await?;
        let create = "create table sides as select 'common'::text as side";
        sql::execute(cluster.agents[old].postgres_port, create).await?;
        let within = cluster.timing.recovery();
        cluster.agents[old].sigterm(within).await?;
        let new = cluster.wait_new_leader(old).await?;
        let insert = "insert into sides values ('kept')";
        sql::execute(cluster.agents[new].postgres_port, insert).await?;
        Ok(Pair {
            cluster,
            old,
            new,
            shared,
        })
    }

    /// Promotes the first leader by hand at the position of the real promotion, commits a row there, and stops it.
    fn create_twin(&self) -> Result<()> {
        let port = self.cluster.agents[self.old].postgres_port;
        let script = format!(
            "touch data/standby.signal
             pg_ctl start -w -D data -l twin.log -o '-c archive_command=true'
             pg_ctl promote -w -D data
             psql -h 127.0.0.1 -p {port} -d postgres -c \"insert into sides values ('discarded')\"
             pg_ctl stop -w -D data"
        );
        shell(&self.cluster, self.old, &script)
    }

    /// Starts the first leader's agent, and checks that the member stays apart, with these rows.
    async fn returns_apart(&mut self, problem: &str, rows: &str) -> Result<()> {
        self.cluster.start_agent(self.old)?;
        let agent = &self.cluster.agents[self.old];
        let port = agent.postgres_port;
        wait_until("the problem", self.cluster.timing.recovery(), async || {
            let document = agent.get("/cluster").await?.to_string();
            ensure!(document.contains(problem), "{document}");
            ensure!(sql::text(port, ROWS).await? == rows);
            Ok(())
        })
        .await?;
        ensure!(agent.check("/replica").await? == 503);
        ensure!(agent.get("/patroni").await?["tags"]["nofailover"] == true);
        for name in ["primary_conninfo", "restore_command"] {
            let value = sql::text(port, &format!("show {name}")).await?;
            ensure!(value.is_empty(), "{name} is {value}");
        }
        Ok(())
    }

    async fn ends_with_the_leaders_rows(self) -> Result<()> {
        ensure!(self.cluster.wait_healthy().await? == self.new);
        let port = self.cluster.agents[self.old].postgres_port;
        wait_until("the rows", self.cluster.timing.recovery(), async || {
            ensure!(sql::text(port, ROWS).await? == "common kept");
            ensure!(!sql::text(port, "show restore_command").await?.is_empty());
            Ok(())
        })
        .await?;
        self.cluster.pass();
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_by_hand_keeps_its_rows_apart() -> Result<()> {
    let mut pair = Pair::start(false, json!({})).await?;
    pair.create_twin()?;
    pair.returns_apart("replica.diverged", "common discarded")
        .await?;
    let name = &pair.cluster.agents[pair.old].name;
    let reinit = ["reinit", "e2e", name, "--force"];
    pair.cluster.control_ok(&reinit).await?;
    pair.ends_with_the_leaders_rows().await
}

/// Each clean stop begins a WAL file, so both timelines end at the same position, and the leader's next timeline fits onto either.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn twins_that_have_stopped_cleanly_are_told_apart() -> Result<()> {
    let mut pair = Pair::start(true, json!({})).await?;
    pair.create_twin()?;
    let (cluster, old, new) = (&mut pair.cluster, pair.old, pair.new);
    let within = cluster.timing.recovery();
    cluster.agents[new].sigterm(within).await?;
    let checkpoint = "pg_controldata data | grep 'Latest checkpoint location'";
    let twin = cluster.agents[old].dir.display();
    let compare = format!("test \"$({checkpoint})\" = \"$(cd {twin}; {checkpoint})\"");
    shell(cluster, new, &compare)?;
    cluster.start_agent(new)?;
    cluster.wait_new_leader(old).await?;
    cluster.start_agent(old)?;
    pair.ends_with_the_leaders_rows().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_waits_for_removed_wal_and_keeps_its_data() -> Result<()> {
    let settings = json!({"use_slots": false, "parameters": {"wal_keep_size": "16MB"}});
    let mut pair = Pair::start(true, settings).await?;
    let port = pair.cluster.agents[pair.new].postgres_port;
    let begun = sql::text(port, "select pg_walfile_name(pg_current_wal_lsn())").await?;
    recycle(&pair.cluster, pair.new, &begun).await?;
    let closed = pair.shared.path().join("closed");
    pair.shared.account().write(&closed, "")?;
    let log_before = pair.cluster.agents[pair.old].log().len();
    pair.returns_apart("cannot be compared", "common").await?;

    std::fs::remove_file(closed)?;
    pair.cluster.wait_healthy().await?;
    let log = pair.cluster.agents[pair.old].log().split_off(log_before);
    ensure!(
        !log.contains("running pg_rewind") && !log.contains("replica has been created"),
        "{log}"
    );
    pair.ends_with_the_leaders_rows().await
}
