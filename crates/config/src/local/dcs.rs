use std::path::PathBuf;
use std::time::Duration;

use super::{ConsulSection, KubernetesSection, ZookeeperSection};
use crate::section::Section;
use crate::tree::empty;
use crate::{ConfigError, HostPort, Map, Secret, Warning};

/// The configured store. If several sections exist, the first in the order of the variants is used.
#[derive(Clone, Debug, PartialEq)]
pub enum DcsSection {
    Consul(ConsulSection),
    /// etcd, protocol version 2.
    Etcd(EtcdSection),
    /// etcd, protocol version 3.
    Etcd3(EtcdSection),
    /// ZooKeeper found through Exhibitor.
    Exhibitor(ZookeeperSection),
    /// Kubernetes objects.
    Kubernetes(KubernetesSection),
    /// The embedded store.
    Raft(RaftSection),
    Zookeeper(ZookeeperSection),
}

/// `etcd` or `etcd3`.
#[derive(Clone, Debug, PartialEq)]
pub struct EtcdSection {
    /// The initial endpoints, from `hosts`, `host`, `url`, or `proxy`.
    pub endpoints: Vec<HostPort>,
    /// Use only `endpoints`, without discovering other etcd members.
    pub use_proxies: bool,
    /// Domain of SRV records that name the servers.
    pub srv: Option<String>,
    /// Suffix of the SRV names.
    pub srv_suffix: Option<String>,
    /// `https` rather than `http`.
    pub tls: bool,
    pub username: Option<String>,
    pub password: Option<Secret>,
    /// CA certificate for verifying the servers.
    pub cacert: Option<String>,
    /// Client certificate.
    pub cert: Option<String>,
    /// Private key of the client certificate.
    pub key: Option<String>,
    pub verification: EtcdVerification,
}

/// The parts of an etcd server's certificate that are verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EtcdVerification {
    /// The chain and the host name.
    Full,
    /// `hostname_checks_common_name: true`.
    FullWithCommonName,
    /// `verify_hostname: false`.
    Chain,
    /// `verify: false`.
    None,
}

impl EtcdVerification {
    fn parse(section: Section<'_>) -> Result<Self, ConfigError> {
        let is_on = |key| section.or_default(key, Section::optional_bool);
        Ok(
            match (
                is_on("verify")?,
                is_on("verify_hostname")?,
                is_on("hostname_checks_common_name")?,
            ) {
                (false, _, _) => Self::None,
                (true, false, _) => Self::Chain,
                (true, true, true) => Self::FullWithCommonName,
                (true, true, false) => Self::Full,
            },
        )
    }
}

/// `raft`, the embedded store.
#[derive(Clone, Debug, PartialEq)]
pub struct RaftSection {
    /// This node's address; `None`: a client that does not vote.
    pub self_addr: Option<HostPort>,
    /// Where to listen; `self_addr` when not configured.
    pub bind_addr: Option<HostPort>,
    /// The other voters.
    pub partner_addrs: Vec<HostPort>,
    /// Whether members without files create a store.
    pub create: bool,
    /// Shared secret with which nodes authenticate each other.
    pub password: Option<Secret>,
    /// Where the log is kept.
    pub data_dir: PathBuf,
    pub timings: RaftTimings,
    /// The certificates of this node. `None`: connections are not encrypted.
    pub tls: Option<RaftTls>,
}

/// How the members of the embedded store encrypt their connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftTls {
    /// CA certificate for verifying all members.
    pub cacert: PathBuf,
    /// The certificate of this node.
    pub cert: PathBuf,
    /// Private key of this node's certificate.
    pub key: PathBuf,
    /// Also talk with members that do not use TLS yet.
    pub allow_unencrypted: bool,
}

/// The timeouts of the embedded store, which should be equal on all agents and witnesses. The defaults differ from Patroni's, which suit
/// another Raft implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTimings {
    /// `append_entries_period`: time between two messages of the leader.
    pub append_entries_period: Duration,
    /// `min_timeout`: shortest silence of the leader before an election.
    pub min_timeout: Duration,
    /// `max_timeout`: longest silence of the leader before an election.
    pub max_timeout: Duration,
    /// `connection_timeout`: how long making a connection may take, authentication included.
    pub connection_timeout: Duration,
}

impl Default for RaftTimings {
    /// Members detect a lost leader within a second. An election takes up to `max_timeout` plus a round of votes, or twice that after a
    /// split vote.
    fn default() -> Self {
        RaftTimings::parse(Section::new("raft", empty())).expect("the default settings are valid")
    }
}

/// The names of the store sections, in order of precedence.
pub const STORES: [&str; 7] = [
    "consul",
    "etcd",
    "etcd3",
    "exhibitor",
    "kubernetes",
    "raft",
    "zookeeper",
];

impl DcsSection {
    /// Chooses the store.
    ///
    /// # Errors
    /// No store is configured, or the chosen section cannot be used.
    pub fn parse(root: &Map) -> Result<DcsSection, ConfigError> {
        let name = STORES
            .into_iter()
            .find(|name| root.contains_key(*name))
            .ok_or(ConfigError::NoStore)?;
        let section = Section::or_empty(name, root, name)?;
        Ok(match name {
            "consul" => DcsSection::Consul(ConsulSection::parse(section)?),
            "etcd" => DcsSection::Etcd(EtcdSection::parse(section)?),
            "etcd3" => DcsSection::Etcd3(EtcdSection::parse(section)?),
            "exhibitor" => DcsSection::Exhibitor(ZookeeperSection::parse_exhibitor(section)?),
            "kubernetes" => {
                let root = Section::new("", root);
                DcsSection::Kubernetes(KubernetesSection::parse(section, root)?)
            }
            "raft" => DcsSection::Raft(RaftSection::parse(section)?),
            _ => DcsSection::Zookeeper(ZookeeperSection::parse(section)?),
        })
    }

    /// Returns a warning if a setting weakens the verification of etcd's certificates.
    pub(super) fn weak_verification(&self) -> Option<Warning> {
        let (DcsSection::Etcd(etcd) | DcsSection::Etcd3(etcd)) = self else {
            return None;
        };
        let (setting, accepted) = match etcd.verification {
            EtcdVerification::Full => return None,
            EtcdVerification::FullWithCommonName => (
                "hostname_checks_common_name is true",
                "a certificate that names the server only in its Common Name",
            ),
            EtcdVerification::Chain => (
                "verify_hostname is false",
                "any certificate of a trusted CA",
            ),
            EtcdVerification::None => ("verify is false", "any certificate"),
        };
        Some(Warning(format!(
            "{}.{setting}, so the agent accepts {accepted} from etcd. Remove the setting when each etcd server has a certificate of a \
             trusted CA with its address as a subjectAltName",
            self.name()
        )))
    }

    /// The name of its section.
    pub fn name(&self) -> &'static str {
        match self {
            DcsSection::Consul(_) => "consul",
            DcsSection::Etcd(_) => "etcd",
            DcsSection::Etcd3(_) => "etcd3",
            DcsSection::Exhibitor(_) => "exhibitor",
            DcsSection::Kubernetes(_) => "kubernetes",
            DcsSection::Raft(_) => "raft",
            DcsSection::Zookeeper(_) => "zookeeper",
        }
    }
}

impl EtcdSection {
    fn parse(section: Section<'_>) -> Result<EtcdSection, ConfigError> {
        let default_port = section.or_default("port", Section::count)?;
        let mut tls = section
            .text("protocol")?
            .is_some_and(|p| p.eq_ignore_ascii_case("https"));
        let mut username = section.text("username")?;
        let mut password = section.secret("password")?;
        let srv = match (section.text("srv")?, section.text("discovery_srv")?) {
            (Some(srv), _) | (None, Some(srv)) => Some(srv),
            (None, None) => section.text("srv_domain")?,
        };

        let proxy = section.text("proxy")?;
        let use_proxies = proxy.is_some() || section.bool("use_proxies")?;
        let key = if proxy.is_some() { "proxy" } else { "url" };
        let endpoints = if let Some(url) = proxy.or(section.text("url")?) {
            let url = Url::parse(&section.key(key), &url, 2379)?;
            tls = url.tls;
            // Credentials in the URL take precedence.
            username = url.username.or(username);
            password = url.password.or(password);
            vec![url.address]
        } else if let Some(hosts) = section.texts("hosts")? {
            let key = section.key("hosts");
            hosts
                .iter()
                .map(|host| HostPort::parse(&key, host, default_port))
                .collect::<Result<_, _>>()?
        } else if let Some(host) = section.text("host")? {
            vec![HostPort::parse(&section.key("host"), &host, default_port)?]
        } else {
            Vec::new()
        };
        if endpoints.is_empty() && srv.is_none() {
            let hint = "List the servers as <host>:<port>, or set host, url, proxy or srv";
            return Err(ConfigError::missing(section.key("hosts"), hint));
        }
        Ok(EtcdSection {
            endpoints,
            use_proxies,
            srv,
            srv_suffix: section.text("srv_suffix")?,
            tls,
            username,
            password,
            cacert: section.text("cacert")?,
            cert: section.text("cert")?,
            key: section.text("key")?,
            verification: EtcdVerification::parse(section)?,
        })
    }
}

/// `http[s]://[user[:password]@]host[:port][/...]`.
pub(super) struct Url {
    pub(super) tls: bool,
    pub(super) address: HostPort,
    username: Option<String>,
    password: Option<Secret>,
}

impl Url {
    pub(super) fn parse(key: &str, text: &str, default_port: u16) -> Result<Url, ConfigError> {
        // The error omits the URL, which may contain a password.
        let wrong = || ConfigError::invalid(key, "no such URL", "http[s]://<host>:<port>");
        let (scheme, rest) = text.split_once("://").ok_or_else(wrong)?;
        let tls = match scheme.to_ascii_lowercase().as_str() {
            "http" => false,
            "https" => true,
            _ => return Err(wrong()),
        };
        let authority = rest.split(['/', '?', '#']).next().unwrap_or(rest);
        let (user, address) = match authority.rsplit_once('@') {
            Some((user, address)) => (Some(user), address),
            None => (None, authority),
        };
        // The port of an IPv6 address follows its bracket.
        let address = match address
            .strip_suffix(']')
            .and_then(|host| host.strip_prefix('['))
        {
            Some(host) => HostPort {
                host: host.to_owned(),
                port: default_port,
            },
            None => HostPort::parse(key, address, default_port)?,
        };
        if address.host.is_empty() {
            return Err(wrong());
        }
        let (username, password) = match user.map(|user| user.split_once(':').unwrap_or((user, "")))
        {
            Some((username, password)) => (Some(username.to_owned()), Some(password)),
            None => (None, None),
        };
        let password = password
            .filter(|password| !password.is_empty())
            .map(Secret::new);
        Ok(Url {
            tls,
            address,
            username,
            password,
        })
    }
}

impl RaftSection {
    /// Returns whether the section is as `primacy init` and `primacy join` write it. Only then do votes move without an operator.
    pub fn is_generated(&self) -> bool {
        let has_own_keys =
            |it: &RaftTls| it.cacert.ends_with("members.pem") && it.cert.ends_with("host.pem");
        !self.create && self.tls.as_ref().is_some_and(has_own_keys)
    }

    /// The section of `root`, empty when it is absent.
    pub(crate) fn of(root: &Map) -> Result<RaftSection, ConfigError> {
        RaftSection::parse(Section::or_empty("raft", root, "raft")?)
    }

    fn parse(section: Section<'_>) -> Result<RaftSection, ConfigError> {
        let address = |key: &str| -> Result<Option<HostPort>, ConfigError> {
            let Some(text) = section.text(key)? else {
                return Ok(None);
            };
            HostPort::parse_with_port(&section.key(key), &text).map(Some)
        };
        let partners = section.texts("partner_addrs")?.unwrap_or_default();
        let self_addr = address("self_addr")?;
        Ok(RaftSection {
            bind_addr: address("bind_addr")?.or_else(|| self_addr.clone()),
            self_addr,
            partner_addrs: partners
                .iter()
                .map(|partner| HostPort::parse_with_port(&section.key("partner_addrs"), partner))
                .collect::<Result<_, _>>()?,
            password: section.secret("password")?,
            data_dir: PathBuf::from(section.or_default("data_dir", Section::text)?),
            create: section.or_default("create", Section::optional_bool)?,
            timings: RaftTimings::parse(section)?,
            tls: RaftTls::parse(section)?,
        })
    }
}

impl RaftTls {
    fn parse(section: Section<'_>) -> Result<Option<RaftTls>, ConfigError> {
        let file = |key: &str| Ok::<_, ConfigError>(section.text(key)?.map(PathBuf::from));
        let allow_unencrypted = section.bool("allow_unencrypted")?;
        let (cacert, cert, key) = (file("cacert")?, file("cert")?, file("key")?);
        if cacert.is_none() && cert.is_none() && key.is_none() {
            return Ok(None);
        }
        let missing = |key: &str| {
            let hint = "TLS between the members needs raft.cacert and raft.cert, and raft.key if cert does not contain the key";
            ConfigError::missing(section.key(key), hint)
        };
        let cert = cert.ok_or_else(|| missing("cert"))?;
        Ok(Some(RaftTls {
            cacert: cacert.ok_or_else(|| missing("cacert"))?,
            key: key.unwrap_or_else(|| cert.clone()),
            cert,
            allow_unencrypted,
        }))
    }
}

impl RaftTimings {
    fn parse(section: Section<'_>) -> Result<RaftTimings, ConfigError> {
        // Nothing uses these two. Text that is not a number is an error nevertheless.
        seconds(&section, "connection_retry_time")?;
        let fallback = seconds(&section, "leader_fallback_timeout")?;
        let unset = Section::new("raft", empty());
        let own_min = unset.or_default("min_timeout", seconds)?;
        let own_max = unset.or_default("max_timeout", seconds)?;
        let min = seconds(&section, "min_timeout")?;
        let max = seconds(&section, "max_timeout")?;
        let timings = RaftTimings {
            append_entries_period: section.or_default("append_entries_period", seconds)?,
            // If only one bound is set, adjust the other's default to fit: the file may have been written for Patroni's defaults.
            min_timeout: min.unwrap_or(max.map_or(own_min, |max| own_min.min(max / 5 * 4))),
            max_timeout: max
                .unwrap_or(min.map_or(own_max, |min| own_max.max(min.saturating_mul(2)))),
            connection_timeout: section.or_default("connection_timeout", seconds)?,
        };
        let RaftTimings {
            append_entries_period: period,
            min_timeout,
            max_timeout,
            connection_timeout,
        } = timings;
        for (holds, key, value, rule) in [
            (
                period >= Duration::from_millis(1),
                "append_entries_period",
                period,
                "at least 1ms".to_owned(),
            ),
            (
                min_timeout > period.saturating_mul(3),
                "min_timeout",
                min_timeout,
                format!("more than three times append_entries_period, which is {period:?}"),
            ),
            (
                max_timeout > min_timeout,
                "max_timeout",
                max_timeout,
                format!("more than min_timeout, which is {min_timeout:?}"),
            ),
            (
                connection_timeout >= max_timeout,
                "connection_timeout",
                connection_timeout,
                format!("at least max_timeout, which is {max_timeout:?}"),
            ),
            (
                fallback.is_none_or(|fallback| fallback > period),
                "leader_fallback_timeout",
                fallback.unwrap_or_default(),
                format!("more than append_entries_period, which is {period:?}"),
            ),
        ] {
            if !holds {
                let found = format!("{value:?}");
                return Err(ConfigError::invalid(section.key(key), found, rule));
            }
        }
        Ok(timings)
    }
}

/// Seconds, also with a fraction.
pub(super) fn seconds(section: &Section<'_>, key: &str) -> Result<Option<Duration>, ConfigError> {
    let Some(value) = section.real(key)? else {
        return Ok(None);
    };
    let duration = Duration::try_from_secs_f64(value).map_err(|_| {
        ConfigError::invalid(section.key(key), value.to_string(), "seconds, not below 0")
    })?;
    Ok(Some(duration))
}
