//! A common interface for injecting faults into external stores.

use std::fmt::Debug;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use nix::unistd::Pid;

use crate::agent::Agent;
use crate::consul::ConsulCluster;
use crate::disk::Disk;
use crate::etcd::EtcdCluster;
use crate::store::Store;
use crate::zookeeper::Ensemble;

/// The file extension of a data directory's backup.
const BACKUP: &str = "backup";

/// The servers of a store. Each keeps its data in a directory of its own.
#[async_trait]
pub trait Servers: Debug + Send + Sync {
    fn host(&self, server: usize) -> String;
    /// All ports that servers and clients use.
    fn ports(&self) -> Vec<u16>;
    fn data_dirs(&self) -> Vec<PathBuf>;
    async fn leader(&self) -> Result<usize>;
    /// The disk of a server, if the store was started on disks.
    fn disk(&self, server: usize) -> Result<&Disk>;
    fn pid(&self, server: usize) -> Option<Pid>;
    fn kill(&self, server: usize) -> Result<()>;
    /// Stops a server: its connections stay, and it does not respond.
    fn freeze(&self, server: usize);
    fn thaw(&self, server: usize);
    /// Starts every server that does not run.
    fn start_all(&self) -> Result<()>;
    async fn wait_healthy(&self) -> Result<()>;
}

macro_rules! servers {
    ($store:ty: $kill:ident, $freeze:ident, $thaw:ident) => {
        #[async_trait]
        impl Servers for $store {
            fn host(&self, server: usize) -> String {
                self.host(server)
            }
            fn ports(&self) -> Vec<u16> {
                self.ports()
            }
            fn data_dirs(&self) -> Vec<PathBuf> {
                self.data_dirs()
            }
            async fn leader(&self) -> Result<usize> {
                self.leader().await
            }
            fn disk(&self, server: usize) -> Result<&Disk> {
                self.disk(server)
            }
            fn pid(&self, server: usize) -> Option<Pid> {
                self.pid(server)
            }
            fn kill(&self, server: usize) -> Result<()> {
                self.$kill(server)
            }
            fn freeze(&self, server: usize) {
                self.$freeze(server);
            }
            fn thaw(&self, server: usize) {
                self.$thaw(server);
            }
            fn start_all(&self) -> Result<()> {
                self.start_all()
            }
            async fn wait_healthy(&self) -> Result<()> {
                self.wait_healthy().await
            }
        }
    };
}

servers!(EtcdCluster: kill_member, freeze_member, thaw_member);
servers!(ConsulCluster: kill_server, freeze_server, thaw_server);
servers!(Ensemble: kill_server, freeze_server, thaw_server);

impl Store {
    /// The store's servers.
    ///
    /// # Errors
    /// The store is embedded.
    pub fn servers(&self) -> Result<&dyn Servers> {
        self.own_servers().context("the store has no servers")
    }

    /// Kills all servers.
    ///
    /// # Errors
    /// A process cannot be waited for, or the store is embedded.
    pub fn kill(&self) -> Result<()> {
        if let Self::Kubernetes { cluster, .. } = self {
            cluster.kill_api_server()?;
        }
        let servers = self.servers()?;
        (0..servers.data_dirs().len()).try_for_each(|server| servers.kill(server))
    }

    /// Starts what was killed, and waits until the store works.
    pub async fn start_again(&self) -> Result<()> {
        let servers = self.servers()?;
        servers.start_all()?;
        servers.wait_healthy().await?;
        if let Self::Kubernetes { cluster, .. } = self {
            cluster.start_api_server()?;
            cluster.wait_healthy().await?;
        }
        Ok(())
    }

    /// Copies the data of all servers while they are down.
    pub async fn back_up(&self) -> Result<()> {
        self.kill()?;
        for dir in self.servers()?.data_dirs() {
            let copied = Command::new("cp")
                .arg("-a")
                .arg(&dir)
                .arg(dir.with_extension(BACKUP))
                .status()?;
            ensure!(copied.success(), "cannot copy {}", dir.display());
        }
        self.start_again().await
    }

    /// Replaces the data of all servers with that of [`Self::back_up`].
    pub async fn restore(&self) -> Result<()> {
        self.kill()?;
        for dir in self.servers()?.data_dirs() {
            std::fs::remove_dir_all(&dir)?;
            std::fs::rename(dir.with_extension(BACKUP), dir)?;
        }
        self.start_again().await
    }

    /// Deletes the data of all servers. On Kubernetes, it then creates the pods of these members and their role again, as an operator would.
    pub async fn empty(&self, members: &[Agent]) -> Result<()> {
        self.kill()?;
        for dir in self.servers()?.data_dirs() {
            std::fs::remove_dir_all(dir)?;
        }
        self.start_again().await?;
        if let Self::Kubernetes { cluster, .. } = self {
            for (index, member) in members.iter().enumerate() {
                self.admit(&member.name, index).await?;
            }
            cluster.authorize_agents().await?;
        }
        Ok(())
    }
}
