//! Faults during an upgrade. The cluster must end on one version: the old one exactly if the upgrade was not committed.

use anyhow::{Context, Result, ensure};
use primacy_testkit::{ClusterBuilder, Signal, StoreKind, TestCluster, processes, sql, wait_until};
use serde_json::json;

use super::running::{Running, TIMEOUT};
use super::{cluster, collect, source, target, wait_all_on, writers};

#[derive(Clone, Copy, Debug)]
enum Fault {
    AbortWhilePreparing,
    AbortWhileConverting,
    OutageTooLong,
    LeadersAgentWhileConverting,
    LeadersHostWhileConverting,
    LeadersHostWhileStaging,
    StandbysHostWhileStaging,
    PausedReplay,
    DamagedDownload,
    LeadersDiskWhileConverting,
    StandbysDiskWhileStaging,
    // The upgrade survives the following ones.
    StoreWhileConverting,
    StandbysAgentWhileStaging,
    LeadersHostAfterCommit,
    StandbysHostAfterCommit,
}

/// Attempts one upgrade with each fault. Only the last one may succeed.
async fn attempt_with(builder: ClusterBuilder, faults: &[Fault]) -> Result<()> {
    let mut cluster = builder.start().await?;
    let writers = writers(&cluster).await?;
    let mut leader = wait_all_on(&cluster, source()?).await?;
    for &fault in faults {
        println!("--- {fault:?}");
        let max_outage = match fault {
            Fault::OutageTooLong => 1,
            _ => 200,
        };
        // This way needs no rehearsal.
        let order = json!({"to": target()?.0, "max_outage": max_outage});
        wait_until("the start of the upgrade", TIMEOUT, async || {
            let response = cluster.agents[leader]
                .send("POST", "/upgrade", &order)
                .await?;
            ensure!(response.status == 202, "{}", response.body);
            Ok(())
        })
        .await?;
        let mut command = Running::start(&cluster, &[])?;
        let injected = inject(fault, &mut cluster, leader, &mut command).await;
        let major = match injected.with_context(|| format!("{fault:?}"))? {
            Some(reason) => command.expect(1, reason).await.and(source())?,
            None => command.expect(0, "was upgraded").await.and(target())?.0,
        };
        cluster.start_all()?;
        leader = wait_all_on(&cluster, major).await?;
        writers[0].wait_progress(cluster.timing.failover()).await?;
    }
    let ledger = collect(&cluster, writers).await?;
    cluster.finish(ledger).await
}

/// Returns a text that the command must print about the abort, or `None` if the upgrade must succeed.
async fn inject(
    fault: Fault,
    cluster: &mut TestCluster,
    leader: usize,
    command: &mut Running,
) -> Result<Option<&'static str>> {
    const ABORTED: Option<&str> = Some("was aborted");
    let standby = cluster.others(leader)[0];
    let abort = async |cluster| {
        Running::start(cluster, &["--abort"])?
            .expect(0, "--abort")
            .await
    };
    match fault {
        Fault::AbortWhilePreparing => {
            command.wait_for("  preparing  ").await?;
            abort(cluster).await?;
        }
        Fault::AbortWhileConverting => {
            command.freeze_pg_upgrade(cluster, leader).await?;
            abort(cluster).await?;
        }
        Fault::OutageTooLong => return Ok(Some("max_outage")),
        Fault::LeadersAgentWhileConverting => {
            command.freeze_pg_upgrade(cluster, leader).await?;
            cluster.agents[leader].sigkill().await?;
            cluster.start_agent(leader)?;
        }
        Fault::LeadersHostWhileConverting => {
            command.freeze_pg_upgrade(cluster, leader).await?;
            let new = cluster.agents[leader].data_dir().with_extension("new");
            cluster.agents[leader].kill_node().await?;
            if let Some(postmaster) = processes::postmaster_pid(&new) {
                for pid in processes::descendants(postmaster)
                    .into_iter()
                    .chain([postmaster])
                {
                    processes::signal(pid, Signal::SIGKILL);
                }
            }
        }
        Fault::LeadersHostWhileStaging => {
            hold_in_staging(cluster, leader, standby, command).await?;
            cluster.agents[leader].kill_node().await?;
            cluster.agents[standby].sigcont()?;
        }
        Fault::StandbysHostWhileStaging => {
            hold_in_staging(cluster, leader, standby, command).await?;
            cluster.agents[standby].kill_node().await?;
        }
        Fault::PausedReplay => {
            let (hold, port) = (
                hold_stop(cluster, leader)?,
                cluster.agents[standby].postgres_port,
            );
            command.wait_for("  converting  ").await?;
            sql::execute(port, "select pg_wal_replay_pause()").await?;
            std::fs::remove_file(hold)?;
            command.wait_for("  aborted  ").await?;
            sql::execute(port, "select pg_wal_replay_resume()").await?;
            return Ok(Some("paused"));
        }
        Fault::DamagedDownload => {
            hold_in_staging(cluster, leader, standby, command).await?;
            let files = cluster.agents[leader]
                .data_dir()
                .with_extension("new")
                .join("primacy.upgrade_files");
            let mut bytes = std::fs::read(&files)?;
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(&files, bytes)?;
            cluster.agents[standby].sigcont()?;
        }
        Fault::LeadersDiskWhileConverting | Fault::StandbysDiskWhileStaging => {
            let is_leader = matches!(fault, Fault::LeadersDiskWhileConverting);
            let disk = &cluster.disks[if is_leader { leader } else { standby }];
            let pg_upgrade = command.freeze_pg_upgrade(cluster, leader).await?;
            disk.fill()?;
            processes::signal(pg_upgrade, Signal::SIGCONT);
            // Writes must continue before an operator has made room.
            command.wait_for("accepts writes after").await?;
            disk.free()?;
        }
        Fault::StoreWhileConverting => {
            let pg_upgrade = command.freeze_pg_upgrade(cluster, leader).await?;
            cluster.take_quorum_away(leader).await?;
            processes::signal(pg_upgrade, Signal::SIGCONT);
            command.wait_for("waiting for the store").await?;
            let agent = &cluster.agents[leader];
            wait_until("the end of the lease", TIMEOUT, async || {
                ensure!(agent.check("/leader").await? != 200);
                Ok(())
            })
            .await?;
            ensure!(sql::text(agent.postgres_port, "select ''").await.is_err());
            cluster.give_quorum_back().await?;
            return Ok(None);
        }
        Fault::StandbysAgentWhileStaging => {
            hold_in_staging(cluster, leader, standby, command).await?;
            cluster.agents[standby].sigkill().await?;
            cluster.start_agent(standby)?;
            return Ok(None);
        }
        Fault::LeadersHostAfterCommit | Fault::StandbysHostAfterCommit => {
            let is_leader = matches!(fault, Fault::LeadersHostAfterCommit);
            let lost = if is_leader { leader } else { standby };
            command.wait_for("  committed  ").await?;
            cluster.agents[lost].kill_node().await?;
            return Ok(None);
        }
    }
    Ok(ABORTED)
}

/// Makes the next stop of a member wait until the returned file is deleted.
fn hold_stop(cluster: &TestCluster, member: usize) -> Result<std::path::PathBuf> {
    let path = cluster.agents[member].dir.join("hold");
    std::fs::write(&path, "")?;
    Ok(path)
}

/// Freezes the agent of a standby when `pg_upgrade` has ended, and waits until the other standby has staged.
async fn hold_in_staging(
    cluster: &TestCluster,
    leader: usize,
    standby: usize,
    command: &mut Running,
) -> Result<()> {
    command.wait_for("  converting  ").await?;
    let disabled = cluster.agents[leader]
        .data_dir()
        .join("global/pg_control.old");
    let has_linked = async || Ok(std::fs::metadata(&disabled)?);
    wait_until("pg_upgrade to link", TIMEOUT, has_linked).await?;
    cluster.agents[standby].sigstop()?;
    command.wait_for("  staging  ").await
}

mod long {
    use super::Fault::*;
    use super::*;

    macro_rules! tests {
        ($($name:ident: $store:ident, $faults:expr;)+) => {$(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() -> Result<()> {
                attempt_with(cluster(StoreKind::$store)?, &$faults).await
            }
        )+};
    }

    tests! {
        of_the_leader: Etcd3, [LeadersAgentWhileConverting, LeadersHostWhileConverting, LeadersHostWhileStaging, LeadersHostAfterCommit];
        of_a_standby: Etcd3, [StandbysHostWhileStaging, PausedReplay, DamagedDownload, StandbysAgentWhileStaging];
        of_store_and_operator: Etcd3, [AbortWhileConverting, AbortWhilePreparing, OutageTooLong, StoreWhileConverting];
        of_a_standby_after_the_commit: Embedded, [StandbysHostAfterCommit];
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn of_a_disk_as_root() -> Result<()> {
        let faults = [LeadersDiskWhileConverting, StandbysDiskWhileStaging];
        attempt_with(cluster(StoreKind::Etcd3)?.disks(600), &faults).await
    }

    /// The files contain password hashes. A standby that could not download them is found before the outage.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn files_need_credentials() -> Result<()> {
        let cluster = cluster(StoreKind::Embedded)?.start().await?;
        let leader = wait_all_on(&cluster, source()?).await?;
        let login = "authentication: {username: admin, password: secret}";
        let edit = |member: usize, old: &str, new: &str| -> Result<()> {
            let agent = &cluster.agents[member];
            let text = std::fs::read_to_string(&agent.config)?;
            std::fs::write(&agent.config, text.replacen(old, new, 1))?;
            agent.sighup()
        };
        edit(leader, "restapi:\n", &format!("restapi:\n  {login}\n"))?;
        // The command uses the file of the first member.
        edit(0, "ctl: {}", &format!("ctl: {{{login}}}"))?;
        let body = json!({"to": target()?.0, "id": "1", "offset": 0});
        for path in ["/upgrade/files", "/upgrade/check", "/upgrade"] {
            wait_until(path, TIMEOUT, async || {
                ensure!(
                    cluster.agents[leader]
                        .send("POST", path, &body)
                        .await?
                        .status
                        == 401
                );
                Ok(())
            })
            .await?;
        }
        let command = Running::upgrade(&cluster, &["--dry-run"])?;
        command.expect(3, "could not be downloaded").await?;
        wait_all_on(&cluster, source()?).await?;
        cluster.pass();
        Ok(())
    }
}
