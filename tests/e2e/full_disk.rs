//! The primary's disk fills up. It holds the data, the WAL, the logs, and the embedded store.

use std::cell::Cell;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_testkit::{Scratch, StoreKind, TestCluster, programs, sql, wait_until};
use serde_json::json;

use crate::synchrony::configure;

/// Enough for a mostly idle member and a base backup.
const DISK_MEGABYTES: u32 = 400;

/// Enough WAL switches to use up the few preallocated 16 MB segments.
const MOST_SWITCHES: u32 = 8;

/// Enough for PostgreSQL to begin its crash recovery, and too little for a WAL segment.
const SPARE_BYTES: usize = 2 << 20;

/// Begins another WAL segment, for which there must be space.
const SWITCH: &str = "select pg_switch_wal() from pg_create_restore_point('full')";

/// PostgreSQL crashes when it needs a new WAL segment, and cannot restart. Another member takes over, and the old primary rejoins once it
/// has space. A synchronous standby with a full disk is replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_space_as_root() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .disks(DISK_MEGABYTES)
        .start()
        .await?;
    // The rewind may begin while the disk is still full.
    cluster.allows_failed_rewinds = true;
    let writer = cluster.writer().await?;
    let mut writers = cluster.direct_writers();

    let old = cluster.leader().await?;
    crash_for_lack_of_space(&cluster, old, 0).await?;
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

/// The release waits neither for a regular pass nor for a comparison of the settings with those of the last start. Both would take
/// longer here than the test waits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_crash_recovery_releases_the_lock_at_once_as_root() -> Result<()> {
    let shared = Scratch::new()?;
    let slow_postgres = shared.path().join("postgres");
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in *'-C max_files_per_process') exec sleep 30;; esac\nexec {}/postgres \"$@\"\n",
        programs::postgresql_bin_dir()?.display()
    );
    shared.account().write(&slow_postgres, &script)?;
    std::fs::set_permissions(&slow_postgres, Permissions::from_mode(0o755))?;
    let cluster = crate::cluster(StoreKind::Etcd3)
        .members(2)
        .disks(DISK_MEGABYTES)
        .postgresql("bin_name", json!({"postgres": slow_postgres}))
        .start()
        .await?;
    let old = cluster.wait_healthy().await?;
    cluster.synchronous_standby().await?;
    let slow = json!({"ttl": 600, "loop_wait": 200, "retry_timeout": 200});
    configure(&cluster, old, slow).await?;
    crash_for_lack_of_space(&cluster, old, SPARE_BYTES).await?;
    cluster
        .wait_leader_other_than(old, Duration::from_secs(25))
        .await?;
    cluster.pass();
    Ok(())
}

/// Fills the disk except for `spare` bytes, and waits until the postmaster has exited.
async fn crash_for_lack_of_space(cluster: &TestCluster, member: usize, spare: usize) -> Result<()> {
    let agent = &cluster.agents[member];
    let postmaster = agent.postmaster_pid();
    let reserve = agent.dir.join("reserve");
    std::fs::write(&reserve, vec![0; spare])?;
    cluster.disks[member].fill()?;
    std::fs::remove_file(&reserve)?;
    wait_until(
        "PostgreSQL to run out of space",
        cluster.timing.recovery(),
        async || {
            for _ in 0..4 {
                // Use up the preallocated segments.
                let _ = sql::execute(agent.postgres_port, SWITCH).await;
            }
            ensure!(agent.postmaster_pid() != postmaster, "it runs");
            Ok(())
        },
    )
    .await
}
