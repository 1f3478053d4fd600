//! Creates both sites: linked ones as in standby-cluster.md, and manually configured ones as in own-files.md. `shop` has a WAL archive, and
//! a manually configured `west` has one of its own.

use anyhow::Result;
use primacy_testkit::hosts::{Layout, Node, Origin, poll};
use primacy_testkit::ledger::CREATE_TABLE;
use primacy_testkit::programs::postgresql_bin_dir;
use serde_json::{Value, json};

use super::{Site, Sites};

impl Sites {
    pub(super) async fn create(&mut self) -> Result<()> {
        let (shop, west) = (Site::Shop.nodes(), Site::West.nodes());
        if self.is_linked {
            let layout = Layout {
                origin: Origin::Init,
                nodes: shop.to_vec(),
            };
            self.hosts.create_cluster(&layout).await?;
            self.hosts.link_standby_cluster(shop[0].host, &west).await?;
        } else {
            self.configure(Site::Shop).await?;
            let roles = poll("shop to start", async || self.hosts.roles(&shop).await).await?;
            let script = format!(
                "runuser -u postgres -- psql -c \"CREATE USER app PASSWORD 'secret'; {CREATE_TABLE}; GRANT ALL ON ledger TO app\""
            );
            self.hosts
                .run(roles.leader.host, &script)
                .await?
                .success()?;
            self.configure(Site::West).await?;
        }
        for node in [shop, west].concat() {
            self.clients.add(node.host);
        }
        Ok(())
    }

    /// Starts the members with their own files. `/mnt/SCOPE.yml` is a copy for `switchover-site`.
    async fn configure(&mut self, site: Site) -> Result<()> {
        for node in site.nodes() {
            self.hosts.install(node.host).await?;
            let (file, scope) = (local_file(site, node)?, site.scope());
            let script = format!(
                "install -o postgres -m 600 /dev/stdin /etc/primacy/primacy.yml << 'END'\n{file}\nEND\n\
                 cp /etc/primacy/primacy.yml /mnt/{scope}.yml\n\
                 install -d -o postgres /mnt/backups/{scope}\n\
                 systemctl enable --now primacy\nsync -f /etc"
            );
            self.hosts.run(node.host, &script).await?.success()?;
        }
        Ok(())
    }
}

fn local_file(site: Site, node: Node) -> Result<Value> {
    let (scope, address) = (site.scope(), node.host.address());
    let partners = Node::without(&site.nodes(), &[node]).into_iter();
    let partners = Vec::from_iter(partners.map(|it| format!("{}:2380", it.host.address())));
    let archive = format!("/mnt/backups/{scope}");
    let mut dynamic = json!({
        "ttl": 20, "loop_wait": 2, "retry_timeout": 5, "synchronous_mode": true,
        "postgresql": {
            "use_pg_rewind": true,
            "parameters": {
                "archive_mode": "on",
                "archive_command": format!("gzip -1 < %p > {archive}/%f.new && mv {archive}/%f.new {archive}/%f"),
            },
            "recovery_conf": {"restore_command": format!("test -e {archive}/%f && gzip -d < {archive}/%f > %p")},
            "pg_hba": ["local all postgres peer", "host all,replication all 127.0.0.1/32 scram-sha-256", "host all,replication all 10.0.0.0/24 scram-sha-256"],
        },
    });
    match site {
        Site::Shop => dynamic["slots"] = json!({"site_west": {"type": "physical"}}),
        Site::West => {
            dynamic["standby_cluster"] = json!({"host": Site::Shop.addresses(), "port": 5432, "primary_slot_name": "site_west"});
        }
    }
    Ok(json!({
        "scope": scope, "name": node.name.to_string(),
        "raft": {"self_addr": format!("{address}:2380"), "partner_addrs": partners, "data_dir": format!("/var/lib/postgresql/{scope}/store"), "password": scope},
        "restapi": {"listen": format!("{address}:8008"), "connect_address": format!("{address}:8008")},
        "postgresql": {
            "listen": format!("{address},127.0.0.1:5432"), "connect_address": format!("{address}:5432"),
            "data_dir": format!("/var/lib/postgresql/{scope}/data"), "bin_dir": postgresql_bin_dir()?,
            "basebackup": [{"checkpoint": "fast"}],
            "authentication": {
                "superuser": {"username": "postgres", "password": "postgres-password"},
                "replication": {"username": "replicator", "password": "replicator-password"},
            },
        },
        "bootstrap": {"initdb": ["data-checksums"], "dcs": dynamic},
    }))
}
