//! Takes the leader's data away while its agent runs, and applies the operator's remedy after the failover.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use anyhow::Result;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Signal, TestCluster, processes};

use crate::address::Address;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DataLoss {
    ControlFile,
    UnreadableDirectory,
}

impl DataLoss {
    /// Fails unless another member becomes the leader, and the address moves to it, before the remedy.
    pub(crate) async fn run(
        self,
        cluster: &TestCluster,
        leader: usize,
        address: &Address,
    ) -> Result<()> {
        let agent = &cluster.agents[leader];
        let data = agent.data_dir();
        let (control, aside) = (data.join("global/pg_control"), agent.dir.join("pg_control"));
        let permissions = data.metadata()?.permissions();
        let postmaster = agent.postmaster_pid();
        match self {
            DataLoss::ControlFile => fs::rename(&control, &aside)?,
            DataLoss::UnreadableDirectory => {
                fs::set_permissions(&data, Permissions::from_mode(0o000))?;
            }
        }
        if let Some(pid) = postmaster {
            processes::signal(pid, Signal::SIGKILL);
        }
        let moved = match cluster.wait_new_leader(leader).await {
            Ok(successor) => address.verify(cluster, successor).await,
            Err(error) => Err(error),
        };
        match self {
            DataLoss::ControlFile if cluster.synchronous && moved.is_ok() => {
                let reinit = ["reinit", SCOPE, &agent.name, "--force"];
                cluster.control_ok(&reinit).await?;
            }
            // In asynchronous mode, `why` must report the lost commits, and only this data has them.
            DataLoss::ControlFile => fs::rename(&aside, &control)?,
            DataLoss::UnreadableDirectory => fs::set_permissions(&data, permissions)?,
        }
        moved
    }
}
