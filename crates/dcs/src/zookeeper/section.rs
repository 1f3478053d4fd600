//! Converts the `zookeeper` and `exhibitor` sections of the configuration.

use primacy_config::local::{ZookeeperSection, ZookeeperServers};
use primacy_net::{ClientCertificate, Passphrase, Roots, TlsClientOptions, Verify};

use super::{Acl, Servers, ZooKeeperConfig};

impl From<&ZookeeperSection> for ZooKeeperConfig {
    fn from(section: &ZookeeperSection) -> Self {
        let certificate = section.cert.as_ref().map(|cert| ClientCertificate {
            cert: cert.into(),
            key: section.key.as_ref().unwrap_or(cert).into(),
            passphrase: section
                .key_password
                .as_ref()
                .map(|it| Passphrase::new(it.expose())),
        });
        let tls = TlsClientOptions {
            roots: section
                .cacert
                .as_ref()
                .map_or(Roots::System, |it| Roots::File(it.into())),
            certificate,
            // Like Patroni, skip the host name check: many ZooKeeper certificates have no matching name.
            verify: match section.verify {
                true => Verify::Chain,
                false => Verify::None,
            },
        };
        let auth = section.auth.iter();
        let acls = section.acls.iter().map(|acl| Acl {
            permissions: acl.permissions,
            scheme: acl.scheme.clone(),
            id: acl.id.clone(),
        });
        ZooKeeperConfig {
            root: section.root.clone(),
            servers: match &section.servers {
                ZookeeperServers::Fixed(servers) => Servers::Fixed(servers.clone()),
                ZookeeperServers::Exhibitor {
                    hosts,
                    port,
                    poll_interval,
                } => Servers::Exhibitor {
                    hosts: hosts.clone(),
                    port: *port,
                    poll_interval: *poll_interval,
                },
            },
            tls: section.tls.then_some(tls),
            auth: auth
                .map(|(scheme, credential)| (scheme.clone(), credential.expose().to_owned()))
                .collect(),
            acls: acls.collect(),
        }
    }
}
