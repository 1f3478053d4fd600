use std::time::Duration;

use serde_json::Value;

use crate::section::Section;
use crate::{ConfigError, HostPort, Secret};

/// ZooKeeper's port for clients.
const DEFAULT_PORT: u16 = 2181;

/// ZooKeeper's permissions and their bit masks.
const PERMISSIONS: [(&str, i32); 6] = [
    ("READ", 1),
    ("WRITE", 2),
    ("CREATE", 4),
    ("DELETE", 8),
    ("ADMIN", 16),
    ("ALL", 31),
];

/// Schemes that may stand before a principal. Without one, it is the subject of a certificate.
const SCHEMES: [&str; 7] = ["x509", "digest", "sasl", "ip", "auth", "world", "super"];

/// `zookeeper` or `exhibitor`.
#[derive(Clone, Debug, PartialEq)]
pub struct ZookeeperSection {
    pub servers: ZookeeperServers,
    /// The chroot path at the end of `hosts`, or an empty string.
    pub root: String,
    /// `use_ssl`.
    pub tls: bool,
    /// CA certificate for verifying the servers.
    pub cacert: Option<String>,
    /// Client certificate.
    pub cert: Option<String>,
    /// Private key of the client certificate.
    pub key: Option<String>,
    /// Decrypts the key.
    pub key_password: Option<Secret>,
    /// Whether to check the certificates.
    pub verify: bool,
    /// `set_acls`: the ACL of new nodes.
    pub acls: Vec<ZookeeperAcl>,
    /// `auth_data`: credentials by scheme.
    pub auth: Vec<(String, Secret)>,
}

/// The source of the server addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ZookeeperServers {
    Fixed(Vec<HostPort>),
    /// Addresses discovered through Exhibitor.
    Exhibitor {
        /// Hosts that run Exhibitor.
        hosts: Vec<String>,
        /// Its port.
        port: u16,
        /// Time between two requests for the list.
        poll_interval: Duration,
    },
}

/// One entry of an ACL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZookeeperAcl {
    /// Bit mask of permissions.
    pub permissions: i32,
    /// Authentication scheme.
    pub scheme: String,
    /// The principal within the scheme.
    pub id: String,
}

impl ZookeeperSection {
    /// Reads the section `zookeeper`.
    pub(super) fn parse(section: Section<'_>) -> Result<Self, ConfigError> {
        let key = section.key("hosts");
        let hosts = section.texts("hosts")?.unwrap_or_default();
        if hosts.is_empty() {
            return Err(ConfigError::missing(
                key,
                "List the servers as <host>:<port>",
            ));
        }
        let hosts = hosts.join(",");
        let (hosts, root) = hosts.split_once('/').unwrap_or((&hosts, ""));
        let hosts = hosts.split(',');
        let servers = hosts.map(|host| HostPort::parse(&key, host, DEFAULT_PORT));
        let servers = ZookeeperServers::Fixed(servers.collect::<Result<_, _>>()?);
        let root = match root.trim_matches('/') {
            "" => String::new(),
            root => format!("/{root}"),
        };
        Ok(ZookeeperSection {
            root,
            ..Self::with_servers(section, servers)?
        })
    }

    /// Reads the section `exhibitor`.
    pub(super) fn parse_exhibitor(section: Section<'_>) -> Result<Self, ConfigError> {
        let hosts = section.texts("hosts")?.unwrap_or_default();
        if hosts.is_empty() {
            let hint = "List the hosts that run Exhibitor, without ports";
            return Err(ConfigError::missing(section.key("hosts"), hint));
        }
        let port = section.count("port")?.ok_or_else(|| {
            ConfigError::missing(section.key("port"), "Set it to the port of Exhibitor's API")
        })?;
        let servers = ZookeeperServers::Exhibitor {
            hosts,
            port,
            poll_interval: Duration::from_secs(
                section.or_default("poll_interval", Section::count)?,
            ),
        };
        Self::with_servers(section, servers)
    }

    fn with_servers(section: Section<'_>, servers: ZookeeperServers) -> Result<Self, ConfigError> {
        let auth = section.table("auth_data")?.into_iter();
        Ok(ZookeeperSection {
            servers,
            root: String::new(),
            tls: section.truthy("use_ssl"),
            cacert: section.text("cacert")?,
            cert: section.text("cert")?,
            key: section.text("key")?,
            key_password: section.secret("key_password")?,
            verify: section.get("verify").is_none() || section.truthy("verify"),
            acls: acls(section)?,
            auth: auth
                .map(|(scheme, credential)| (scheme, Secret::new(credential)))
                .collect(),
        })
    }
}

fn acls(section: Section<'_>) -> Result<Vec<ZookeeperAcl>, ConfigError> {
    let path = section.key("set_acls");
    let principals = section.object("set_acls")?;
    let permissions_of = Section::new(&path, &principals);
    let acl = |principal: &String| {
        let names = permissions_of.texts(principal)?.unwrap_or_default();
        let number = |name: &String| {
            let known = PERMISSIONS
                .iter()
                .find(|(it, _)| it.eq_ignore_ascii_case(name));
            known.map(|(_, number)| *number).ok_or_else(|| {
                let expected = "READ, WRITE, CREATE, DELETE, ADMIN, or ALL";
                let name = Value::from(name.as_str());
                permissions_of.invalid(principal, &name, expected)
            })
        };
        let numbers = names.iter().map(number).collect::<Result<Vec<i32>, _>>()?;
        let (scheme, id) = principal
            .split_once(':')
            .filter(|(scheme, _)| SCHEMES.contains(scheme))
            .unwrap_or(("x509", principal));
        Ok(ZookeeperAcl {
            permissions: numbers.into_iter().fold(0, |all, number| all | number),
            scheme: scheme.to_owned(),
            id: id.to_owned(),
        })
    };
    principals.keys().map(acl).collect()
}
