//! `primacy upgrade`, from the version of the other tests to a newer one.

mod checks;
mod data;
mod faults;
mod in_a_pause;
mod kept;
mod running;
mod surroundings;
mod whole;

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use primacy_testkit::programs::upgrade_target as target;
use primacy_testkit::{ClusterBuilder, Ledger, StoreKind, TestCluster, Writer, programs, sql};
use serde_json::json;

pub(crate) use self::kept::Kept;
use self::running::Running;

/// Returns the major version from which the tests upgrade.
fn source() -> Result<u32> {
    programs::major_version(&programs::postgresql_bin_dir()?)
}

/// Returns a builder for three members that know the new programs. A member delays each stop while its directory has a file `hold`.
pub(crate) fn cluster(store: StoreKind) -> Result<ClusterBuilder> {
    let (major, bin) = target()?;
    let hold = "sh -c 'while [ -e {dir}/hold ]; do sleep 0.1; done'";
    Ok(crate::cluster(store)
        .postgresql("bin_dirs", json!({major.to_string(): bin}))
        .postgresql("before_stop", hold.into()))
}

/// Runs an upgrade with these further arguments. Returns its exit code and its output.
async fn upgrade(cluster: &TestCluster, arguments: &[&str]) -> Result<(i32, String)> {
    Running::upgrade(cluster, arguments)?.end().await
}

/// Starts a writer that follows the primary, and one for each member. The ledger also records the version that wrote each row.
async fn writers(cluster: &TestCluster) -> Result<Vec<Writer>> {
    let port = cluster.agents[cluster.leader().await?].postgres_port;
    let column = "alter table ledger add major int default current_setting('server_version_num')::int / 10000";
    sql::execute(port, column).await?;
    let mut writers = vec![cluster.writer().await?];
    writers.extend(cluster.direct_writers());
    Ok(writers)
}

/// Stops the writers. The timelines of the new version begin at 1 again, so they are numbered after all of the old one. The check for a
/// single writer then also shows that the two versions never accepted writes at the same time.
async fn collect(cluster: &TestCluster, writers: Vec<Writer>) -> Result<Ledger> {
    writers[0].wait_progress(cluster.timing.failover()).await?;
    let mut ledger = TestCluster::collect(writers).await?;
    let port = cluster.agents[cluster.leader().await?].postgres_port;
    let query = format!("select writer, seq from ledger where major > {}", source()?);
    let rows = sql::rows(port, &query).await?;
    let new: BTreeSet<(i32, i64)> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
    let is_new = |entry: primacy_testkit::ledger::Entry| new.contains(&(entry.writer, entry.seq));
    for commit in ledger.acknowledged.iter_mut().filter(|it| is_new(it.entry)) {
        commit.timeline += 1000;
    }
    if let Some(first) = ledger.acknowledged.iter().position(|it| is_new(it.entry)) {
        let last = first
            .checked_sub(1)
            .context("no commit of the old version")?;
        let outage = ledger.acknowledged[first].at - ledger.acknowledged[last].at;
        println!("the upgrade stopped writes for {outage:.1?}");
    }
    Ok(ledger)
}

/// Waits until all members stream with this major version, and have no file of an upgrade. Returns the leader.
async fn wait_all_on(cluster: &TestCluster, major: u32) -> Result<usize> {
    let is_clean = async || {
        for agent in &cluster.agents {
            for suffix in ["new", "old", "upgrade", "upgrade-check"] {
                let path = agent.data_dir().with_extension(suffix);
                ensure!(!path.exists(), "{} exists", path.display());
            }
        }
        Ok(())
    };
    primacy_testkit::wait_until("the end of the upgrade", running::TIMEOUT, is_clean).await?;
    let leader = cluster.wait_healthy().await?;
    for agent in &cluster.agents {
        let version = sql::text(agent.postgres_port, "show server_version_num").await?;
        let found = version.parse::<u32>()? / 10_000;
        ensure!(found == major, "{} runs {version}", agent.name);
    }
    cluster.wait_list_true().await?;
    Ok(leader)
}
