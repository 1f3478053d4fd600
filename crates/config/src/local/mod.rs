//! The typed settings of one member.

mod bootstrap;
mod citus;
mod consul;
mod dcs;
mod fencing;
mod journal;
mod kubernetes;
mod log;
mod notify;
mod postgresql;
mod restapi;
mod salvage;
mod tool_options;
mod watchdog;
mod zookeeper;

use primacy_model::{MemberName, Tags};
use serde_json::Value;

pub use bootstrap::Bootstrap;
pub use citus::Citus;
pub use consul::{ConsulSection, ServiceSettings};
pub use dcs::STORES;
pub use dcs::{DcsSection, EtcdSection, EtcdVerification, RaftSection, RaftTimings, RaftTls};
pub use fencing::{Fencing, FencingMode};
pub use journal::Journal;
pub use kubernetes::{KubernetesPort, KubernetesSection};
pub use log::{Log, LogFormat, LogType};
pub use notify::{Notify, NotifyFormat};
pub use postgresql::{Authentication, Credentials, Postgresql, RoleOverride};
pub use restapi::{BasicAuth, Ctl, RestApi, ServerTokens, VerifyClient};
pub use watchdog::{Watchdog, WatchdogMode};
pub use zookeeper::{ZookeeperAcl, ZookeeperSection, ZookeeperServers};

use crate::scalar::{parse_int, python_str, truthy};
use crate::section::Section;
use crate::{ConfigError, Map, Warning};

/// The member's own settings. The `postgresql` section is built from the effective configuration, since
/// the dynamic layer sets parts of it too.
#[derive(Clone, Debug, PartialEq)]
pub struct LocalConfig {
    /// Cluster name.
    pub scope: String,
    /// Member name, unique in the cluster; also `application_name` of its replication connections.
    pub name: MemberName,
    /// First component of the store's paths, as configured (`service` when it is not).
    pub namespace: String,
    /// The zone or data center of the host.
    pub site: Option<String>,
    /// The REST API that this member serves.
    pub restapi: RestApi,
    /// How this member calls the REST API of others.
    pub ctl: Ctl,
    pub log: Log,
    /// If present, this member may bootstrap a new cluster.
    pub bootstrap: Option<Bootstrap>,
    pub postgresql: Postgresql,
    pub tags: Tags,
    /// The watchdog device.
    pub watchdog: Watchdog,
    /// The process that kills PostgreSQL if the agent cannot.
    pub fencing: Fencing,
    /// The record of decisions.
    pub journal: Journal,
    /// How this member sends notifications.
    pub notify: Option<Notify>,
    /// Which store, and how to reach it.
    pub dcs: DcsSection,
    /// The group of a Citus cluster that this member is in.
    pub citus: Option<Citus>,
}

/// The value of `synchronous_standby_names` that blocks commits while strict mode has no synchronous standby. No member may have this name.
pub const STRICT_PLACEHOLDER: &str = "__patroni_strict_sync_replica_placeholder__";

impl LocalConfig {
    /// Reads the effective tree.
    pub(crate) fn parse(
        root: &Map,
        warnings: &mut Vec<Warning>,
    ) -> Result<LocalConfig, ConfigError> {
        let section = Section::new("", root);
        let name = section.required("name", "Give this member a name, unique in its cluster")?;
        if name == STRICT_PLACEHOLDER {
            return Err(ConfigError::ReservedName(STRICT_PLACEHOLDER));
        }
        let empty = Value::Null;
        Ok(LocalConfig {
            scope: section.required("scope", "Give the cluster a name, the same on all members")?,
            name: MemberName::new(name),
            namespace: namespace(section)?,
            site: site(root),
            restapi: RestApi::parse(root)?,
            ctl: Ctl::parse(root)?,
            log: Log::parse(root, warnings)?,
            bootstrap: Bootstrap::parse(root)?,
            postgresql: Postgresql::parse(root)?,
            tags: tags(root.get("tags").unwrap_or(&empty), warnings),
            watchdog: Watchdog::parse(root, warnings)?,
            fencing: Fencing::parse(root)?,
            journal: Journal::parse(root)?,
            notify: Notify::parse(root, warnings),
            dcs: DcsSection::parse(root).inspect(|dcs| warnings.extend(dcs.weak_verification()))?,
            citus: Citus::parse(root.get("citus"))?,
        })
    }
}

/// Returns the prefix of the cluster's keys.
///
/// Without the top-level setting, Patroni takes `namespace` from the store's section, and releases before 0.8.0 ignore it there. The
/// other members may therefore use either prefix, and the wrong choice would create a second primary.
pub(crate) fn namespace(root: Section<'_>) -> Result<String, ConfigError> {
    let namespace = root.or_default("namespace", Section::text)?;
    // Kubernetes has a setting of this name.
    let store = STORES.into_iter().find(|it| root.map().contains_key(*it));
    let store = store.filter(|it| *it != "kubernetes");
    if let (None, Some(store)) = (root.text("namespace")?, store) {
        let section = Section::or_empty(store, root.map(), store)?;
        if section.get("namespace").is_some() {
            let own = section.text("namespace")?.unwrap_or_default();
            if dcs_path(&own, "") != dcs_path(&namespace, "") {
                let hint = format!(
                    "With {store}.namespace alone, this member could use other keys in the DCS than the other members, and become a \
                     second primary. Set namespace at the top level: to '{}/' if the cluster's leader runs Patroni, and to \
                     '/{namespace}/' if it runs Primacy 0.7.0 or earlier",
                    dcs_path(&own, "")
                );
                return Err(ConfigError::missing("namespace", hint));
            }
        }
    }
    Ok(namespace)
}

/// Parses the tags and warns about conflicting ones.
fn tags(value: &Value, warnings: &mut Vec<Warning>) -> Tags {
    let tags = Tags::from_json(value);
    for (boolean, priority) in [
        ("nofailover", "failover_priority"),
        ("nosync", "sync_priority"),
    ] {
        let (Some(flag), Some(level)) = (tags.get(boolean), tags.get(priority)) else {
            continue;
        };
        let forbids = parse_int(level).is_some_and(|level| level <= 0);
        if !flag.is_null() && truthy(flag) != forbids {
            let (flag, level) = (python_str(flag), python_str(level));
            warnings.push(Warning(format!(
                "Conflicting configuration between {boolean}: {flag} and {priority}: {level}. \
                 Defaulting to {boolean}: {flag}"
            )));
        }
    }
    tags
}

/// A value that is not text counts as absent, because files of earlier releases may use this key for something else.
pub(crate) fn site(root: &Map) -> Option<String> {
    Section::new("", root).text("site").ok().flatten()
}

/// `/<namespace>/<scope>` with repeated slashes collapsed.
pub fn dcs_path(namespace: &str, scope: &str) -> String {
    let mut path = String::new();
    for part in namespace
        .split('/')
        .chain(scope.split('/'))
        .filter(|part| !part.is_empty())
    {
        path.push('/');
        path.push_str(part);
    }
    path
}
