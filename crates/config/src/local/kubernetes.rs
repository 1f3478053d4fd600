use std::collections::BTreeMap;

use serde_json::Value;

use crate::scalar::parse_int;
use crate::section::Section;
use crate::{ConfigError, Map};

/// Port of PostgreSQL in the leader's Endpoints.
const DEFAULT_PORT: u16 = 5432;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubernetesSection {
    /// The namespace of the cluster's objects.
    pub namespace: String,
    /// Labels of all objects and pods.
    pub labels: BTreeMap<String, String>,
    /// The label that holds the name of the cluster.
    pub scope_label: String,
    /// The label that holds the role of a pod.
    pub role_label: String,
    /// The value of the role label for the leader.
    pub leader_label_value: String,
    /// The value of the role label for replicas.
    pub follower_label_value: String,
    /// The value of the role label for a standby leader.
    pub standby_leader_label_value: String,
    /// Another label for the role, with fixed values.
    pub tmp_role_label: Option<String>,
    /// Labels of pods without data.
    pub bootstrap_labels: BTreeMap<String, String>,
    /// Endpoints rather than ConfigMaps.
    pub use_endpoints: bool,
    /// The address in the leader's Endpoints; that of the pod if absent.
    pub pod_ip: Option<String>,
    /// The ports in the leader's Endpoints.
    pub ports: Vec<KubernetesPort>,
    /// CA certificate for verifying the API server.
    pub cacert: Option<String>,
    /// Connect to the API servers directly instead of through their Service.
    pub bypass_api_service: bool,
    /// Responses after which a request is repeated, in addition to the usual ones.
    pub retriable_http_codes: Vec<u16>,
    /// The context of the kubeconfig file. `None`: its current one.
    pub context: Option<String>,
}

/// One element of `ports`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubernetesPort {
    pub port: u16,
    pub name: Option<String>,
    /// `TCP` if absent.
    pub protocol: Option<String>,
}

impl KubernetesSection {
    /// A namespace at the top of the configuration wins over that of the section.
    pub(super) fn parse(
        section: Section<'_>,
        root: Section<'_>,
    ) -> Result<KubernetesSection, ConfigError> {
        let text = |key: &str| section.or_default(key, Section::text);
        let labels: BTreeMap<_, _> = section.table("labels")?.into_iter().collect();
        if section.get("labels").is_none() {
            let hint =
                "Give the labels that select the cluster's pods, such as `application: patroni`";
            return Err(ConfigError::missing(section.key("labels"), hint));
        }
        let namespace = match root.text("namespace")? {
            Some(namespace) => namespace,
            None => text("namespace")?,
        };
        let context = match section.map().get("context") {
            None => Some(text("context")?),
            Some(_) => section.text("context")?,
        };
        Ok(KubernetesSection {
            namespace,
            labels,
            scope_label: text("scope_label")?,
            role_label: text("role_label")?,
            leader_label_value: text("leader_label_value")?,
            follower_label_value: text("follower_label_value")?,
            standby_leader_label_value: text("standby_leader_label_value")?,
            tmp_role_label: section.text("tmp_role_label")?,
            bootstrap_labels: section.table("bootstrap_labels")?.into_iter().collect(),
            use_endpoints: section.truthy("use_endpoints"),
            pod_ip: section.text("pod_ip")?,
            ports: ports(section)?,
            cacert: section.text("cacert")?,
            bypass_api_service: section.truthy("bypass_api_service"),
            retriable_http_codes: codes(section)?,
            context,
        })
    }
}

fn ports(section: Section<'_>) -> Result<Vec<KubernetesPort>, ConfigError> {
    let nothing = Map::new();
    let elements = match section.get("ports") {
        None => vec![&nothing],
        Some(Value::Array(ports)) if ports.iter().all(Value::is_object) => {
            ports.iter().filter_map(Value::as_object).collect()
        }
        Some(other) => return Err(section.invalid("ports", other, "a list of name and port")),
    };
    let path = section.key("ports");
    let port = |element: &Map| {
        let port = Section::new(&path, element);
        Ok(KubernetesPort {
            port: port.count("port")?.unwrap_or(DEFAULT_PORT),
            name: port.text("name")?,
            protocol: port.text("protocol")?,
        })
    };
    elements.into_iter().map(port).collect()
}

fn codes(section: Section<'_>) -> Result<Vec<u16>, ConfigError> {
    let key = "retriable_http_codes";
    let Some(value) = section.get(key) else {
        return Ok(Vec::new());
    };
    let elements = match value {
        Value::Array(codes) => codes.clone(),
        Value::String(text) => text.split(',').map(|code| code.trim().into()).collect(),
        other => vec![other.clone()],
    };
    let code = |code: &Value| {
        let code = parse_int(code).and_then(|code| u16::try_from(code).ok());
        code.ok_or_else(|| section.invalid(key, value, "numbers, such as 429"))
    };
    elements.iter().map(code).collect()
}
