//! Creates the cluster `shop` with the commands of quickstart.md, adopt.md, sites.md, and standby-cluster.md.

use anyhow::Result;

use super::{Host, Hosts, Layout, Node, Origin};
use crate::ledger::CREATE_TABLE;
use crate::programs::{major_version, postgresql_bin_dir};

/// The default compression would be most of the work of a switchover.
const REPOSITORY: &str =
    "[global]\nrepo1-path=/mnt/backups\nrepo1-retention-full=2\nrepo1-bundle=y\ncompress-type=lz4";

impl Hosts {
    /// Creates a cluster with a router, an archive, and the table of the ledger.
    pub async fn create_cluster(&mut self, layout: &Layout) -> Result<()> {
        let first = layout.nodes[0];
        self.install(first.host).await?;
        let init = format!(
            "primacy init shop --address {}{}",
            first.host.address(),
            site(first)
        );
        let major = major_version(&postgresql_bin_dir()?)?;
        let create = match layout.origin {
            Origin::Init => format!("{init} --clients 10.0.0.0/24"),
            Origin::Adoption => format!(
                "{}\npg_ctlcluster {major} main start\n{init} --adopt --new-certificate --force",
                debian_server(major)
            ),
        };
        let script = format!(
            "echo '{REPOSITORY}' > /etc/pgbackrest.conf\nsync /etc/pgbackrest.conf\n{create}\n\
             runuser -u postgres -- psql -c \"CREATE USER app PASSWORD 'secret'; {CREATE_TABLE}; GRANT ALL ON ledger TO app\""
        );
        self.run(first.host, &script).await?.success()?;
        self.run(first.host, "primacy backup enable --daily 03:00")
            .await?
            .success()?;
        for node in &layout.nodes[1..] {
            self.join(first.host, *node, layout.origin).await?;
        }
        self.install(Host::APP).await?;
        self.invite(first.host, Host::APP, " --router", "").await
    }

    /// Adds a new host with an invitation of `inviter`.
    pub async fn join(&mut self, inviter: Host, node: Node, origin: Origin) -> Result<()> {
        let script = self.prepare_join(inviter, node, origin).await?;
        self.run_on_workstation(&script).await?.success().map(drop)
    }

    /// Installs a new host, and returns the workstation's command that lets it join.
    pub async fn prepare_join(
        &mut self,
        inviter: Host,
        node: Node,
        origin: Origin,
    ) -> Result<String> {
        self.install(node.host).await?;
        if origin == Origin::Adoption && !node.is_witness {
            // `join` asks for the move.
            let major = major_version(&postgresql_bin_dir()?)?;
            let script = format!(
                "{}\nmv /var/lib/postgresql/{major}/main /tmp\nsync -f /etc",
                debian_server(major)
            );
            self.run(node.host, &script).await?.success()?;
        }
        let mut options = site(node);
        if node.name != node.host {
            options += &format!(" --name {}", node.name);
        }
        let role = if node.is_witness { " --witness" } else { "" };
        Ok(join_command(inviter, node.host, role, &options))
    }

    pub async fn install(&mut self, host: Host) -> Result<()> {
        self.boot(&[host]).await?;
        self.run(host, "apt install -y ./primacy_*.deb\nsync -f /etc")
            .await?
            .success()
            .map(drop)
    }

    pub async fn invite(&self, inviter: Host, host: Host, role: &str, options: &str) -> Result<()> {
        let script = join_command(inviter, host, role, options);
        self.run_on_workstation(&script).await?.success().map(drop)
    }
}

fn join_command(inviter: Host, host: Host, role: &str, options: &str) -> String {
    let address = host.address();
    format!(
        "ssh {inviter} primacy invite --address {address}{role} | ssh {host} primacy join{options}"
    )
}

fn site(node: Node) -> String {
    node.zone
        .map(|it| format!(" --site {it}"))
        .unwrap_or_default()
}

/// Returns the commands for a server that starts at boot, and admits the application.
fn debian_server(major: u32) -> String {
    format!(
        "pg_createcluster {major} main --locale C.UTF-8 -o 'listen_addresses=*' > /dev/null\n\
         echo 'host all app 10.0.0.0/24 scram-sha-256' >> /etc/postgresql/{major}/main/pg_hba.conf\nsync -f /etc"
    )
}
