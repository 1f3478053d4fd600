//! The primary's disk fills up. It holds the data, the WAL, the logs, and the embedded store.

use std::cell::Cell;

use anyhow::{Result, ensure};
use primacy_testkit::{StoreKind, TestCluster, account, sql, wait_until};

/// Enough for a mostly idle member and a base backup.
const DISK_MEGABYTES: u32 = 400;

/// Enough WAL switches to use up the few preallocated 16 MB segments.
const MOST_SWITCHES: u32 = 8;

/// Begins another WAL segment, for which there must be space.
const SWITCH: &str = "select pg_switch_wal() from pg_create_restore_point('full')";

/// PostgreSQL crashes when it needs a new WAL segment, and cannot restart. Another member takes over, and the old primary rejoins once it
/// has space. A synchronous standby with a full disk is replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_space() -> Result<()> {
    if !account::may_act_as_root()? {
        return Ok(());
    }
    let cluster = crate::cluster(StoreKind::Embedded)
        .disks(DISK_MEGABYTES)
        .start()
        .await?;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    let old = cluster.leader().await?;
    let postmaster = cluster.agents[old].postmaster_pid();
    cluster.disks[old].fill()?;
    wait_until(
        "PostgreSQL to run out of space",
        cluster.timing.recovery(),
        async || {
            let port = cluster.agents[old].postgres_port;
            for _ in 0..4 {
                // Use up the preallocated segments.
                let _ = sql::execute(port, SWITCH).await;
            }
            ensure!(
                cluster.agents[old].postmaster_pid() != postmaster,
                "it runs"
            );
            Ok(())
        },
    )
    .await?;
    let new = cluster.wait_new_leader(old).await?;
    writer.wait_progress(cluster.timing.failover()).await?;

    cluster.disks[old].free()?;
    ensure!(cluster.wait_healthy().await? == new, "the lead moved back");

    let standby = cluster.synchronous_standby().await?;
    cluster.disks[standby].fill()?;
    let switches = Cell::new(0);
    wait_until(
        "another standby to be synchronous",
        cluster.timing.recovery(),
        async || {
            // Use up the standby's preallocated segments without filling the other disks.
            if switches.get() < MOST_SWITCHES {
                switches.set(switches.get() + 1);
                let _ = sql::execute(cluster.agents[new].postgres_port, SWITCH).await;
            }
            let present = cluster.synchronous_standby().await?;
            ensure!(present != standby, "it is the one without space");
            Ok(())
        },
    )
    .await?;
    writer.wait_progress(cluster.timing.failover()).await?;
    cluster.disks[standby].free()?;
    ensure!(cluster.wait_healthy().await? == new, "the lead moved");

    writers.push(writer);
    let ledger = TestCluster::collect(writers).await?;
    cluster.finish(ledger).await
}
