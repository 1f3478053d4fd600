//! Snapshots and incomplete boots of the hosts of [`Hosts::with_disks`].

use std::path::PathBuf;

use anyhow::Result;

use super::{Host, Hosts};

/// Something that a host may get only after its services have started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// `/var/lib/postgresql`. No unit waits for it, as if `fstab` lacked it.
    Volume,
    Address,
    /// The host has its address, and its packets vanish.
    Link,
}

impl Hosts {
    /// Turns a host off, and writes its cache to the disk. It stops no service before.
    pub async fn halt(&mut self, host: Host) -> Result<()> {
        self.request("halt", &[host]).await
    }

    /// Copies the disk, without the cache. A running host stands still meanwhile.
    pub async fn take_snapshot(&mut self, host: Host) -> Result<()> {
        self.request("snapshot", &[host]).await
    }

    /// Returns a host that is off to its snapshot, which is used up.
    pub async fn roll_back(&mut self, host: Host) -> Result<()> {
        self.request("roll-back", &[host]).await
    }

    /// Frees the memory of a host that is off for good. Its logs stay.
    pub async fn discard(&self, host: Host) -> Result<()> {
        let script = format!(
            "cd /mnt/{host}; rm -rf volume/*/*/{{base,pg_wal}} ../disks/{host}/snapshot; sync -f .; fstrim ."
        );
        self.run_on_workstation(&script).await?.success().map(drop)
    }

    /// Returns the path at which this process sees a host's `/var/lib/postgresql`, also while the host is off.
    pub fn volume(&self, host: Host) -> PathBuf {
        format!("/proc/{}/root/mnt/{host}/volume", self.workstation.0).into()
    }

    /// Takes a resource from a host whose services have not started yet.
    pub async fn withhold(&mut self, host: Host, resource: Resource) -> Result<()> {
        let script = match resource {
            Resource::Volume => "umount /var/lib/postgresql",
            // The neighbours vanish with the address.
            Resource::Address => {
                "ip -4 neighbour show nud permanent > /run/neighbours; ip -4 address flush dev eth0"
            }
            Resource::Link => return self.disconnect(&[host]).await,
        };
        self.run(host, script).await?.success().map(drop)
    }

    pub async fn provide(&mut self, host: Host, resource: Resource) -> Result<()> {
        let script = match resource {
            Resource::Volume => format!("mount --bind /mnt/{host}/volume /var/lib/postgresql"),
            Resource::Address => format!(
                "ip address add {}/24 dev eth0; sed 's/^/neighbour replace /; s/PERMANENT//' /run/neighbours | ip -batch -",
                host.address()
            ),
            Resource::Link => return self.connect(&[host]).await,
        };
        self.run(host, &script).await?.success().map(drop)
    }
}
