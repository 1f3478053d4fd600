//! The pod of this member: its labels, which services select it by, and its address in the leader's Endpoints.

use parking_lot::Mutex;
use primacy_config::local::{KubernetesPort, KubernetesSection};
use serde_json::{Map, Value, json};

/// States in which a member has no data yet, or not yet the data of a running cluster.
const BOOTSTRAP_STATES: [&str; 4] = [
    "initializing new cluster",
    "running custom bootstrap script",
    "starting after custom bootstrap",
    "creating replica",
];

/// The prefix of a member key that was copied from another store. The member's agent replaces the copy when it first publishes here.
const COPY_MARK: &str = r#"{"copied":true"#;

pub(super) struct OwnPod {
    pub(super) name: Option<String>,
    section: KubernetesSection,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The member key that was published last.
    published: Value,
    /// The pod as it was seen last.
    pod: Value,
}

impl OwnPod {
    pub(super) fn new(name: Option<String>, section: &KubernetesSection) -> Self {
        OwnPod {
            name,
            section: section.clone(),
            state: Mutex::default(),
        }
    }

    pub(super) fn is(&self, name: &str) -> bool {
        self.name.as_deref() == Some(name)
    }

    pub(super) fn update(&self, pod: &Value) {
        let (metadata, spec) = (&pod["metadata"], &pod["spec"]);
        self.state.lock().pod = json!({
            "uid": metadata["uid"],
            "resourceVersion": metadata["resourceVersion"],
            "hostname": spec["hostname"],
            "nodeName": spec["nodeName"],
            "ip": pod["status"]["podIP"],
        });
    }

    pub(super) fn is_known(&self) -> bool {
        self.section.pod_ip.is_some() || self.state.lock().pod["ip"].is_string()
    }

    /// Returns the labels of a member that publishes `data`. `None` as a value removes a label.
    pub(super) fn labels(&self, data: &Value, leads: bool) -> Map<String, Value> {
        let section = &self.section;
        let (role, state) = (data["role"].as_str(), data["state"].as_str());
        let (value, temporary) = match role {
            Some("standby_leader") if leads => {
                (Some(&*section.standby_leader_label_value), Some("primary"))
            }
            _ if leads => (Some(&*section.leader_label_value), Some("primary")),
            Some("replica") if state == Some("running") => {
                (Some(&*section.follower_label_value), Some("replica"))
            }
            Some(role) if state == Some("running") && role != "primary" => (Some(role), Some(role)),
            _ => (None, None),
        };
        let mut labels = Map::new();
        labels.insert(section.role_label.clone(), json!(value));
        if let Some(name) = &section.tmp_role_label {
            labels.insert(name.clone(), json!(temporary));
        }
        let is_new = state.is_some_and(|state| BOOTSTRAP_STATES.contains(&state));
        for (name, value) in &section.bootstrap_labels {
            labels.insert(name.clone(), json!(is_new.then_some(value)));
        }
        labels
    }

    pub(super) fn published(&self, data: Value) {
        self.state.lock().published = data;
    }

    /// Returns the desired labels if the pod's labels differ from them.
    pub(super) fn missing_labels(&self, pod: &Value, leads: bool) -> Option<Map<String, Value>> {
        let published = self.state.lock().published.clone();
        if published.is_null() {
            return None;
        }
        let labels = self.labels(&published, leads);
        let current = &pod["metadata"]["labels"];
        let differs = labels.iter().any(|(name, value)| current[name] != *value);
        differs.then_some(labels)
    }

    /// Returns the addresses for the leader's Endpoints if they differ from the current ones, and this pod's are known.
    pub(super) fn subsets(&self, current: &Value, namespace: &str) -> Option<Value> {
        let pod = self.state.lock().pod.clone();
        let Some(ip) = self.section.pod_ip.as_deref().or(pod["ip"].as_str()) else {
            // Without an address, at least keep clients from reaching the previous leader.
            return current[0].is_object().then(|| json!([]));
        };
        if self.is_current(current, ip) {
            return None;
        }
        let mut address = json!({"ip": ip});
        if pod["uid"].is_string() {
            for name in ["hostname", "nodeName"] {
                if pod[name].is_string() {
                    address[name] = pod[name].clone();
                }
            }
            address["targetRef"] = json!({
                "kind": "Pod",
                "namespace": namespace,
                "name": self.name,
                "uid": pod["uid"],
                "resourceVersion": pod["resourceVersion"],
            });
        }
        let port = |port: &KubernetesPort| {
            let mut object = json!({"port": port.port});
            for (name, value) in [("name", &port.name), ("protocol", &port.protocol)] {
                if let Some(value) = value {
                    object[name] = json!(value);
                }
            }
            object
        };
        let ports: Vec<Value> = self.section.ports.iter().map(port).collect();
        Some(json!([{"addresses": [address], "ports": ports}]))
    }

    fn is_current(&self, subsets: &Value, ip: &str) -> bool {
        let [subset] = subsets.as_array().map_or(&[][..], Vec::as_slice) else {
            return false;
        };
        let list = |key: &str| subset[key].as_array().cloned().unwrap_or_default();
        let addresses = list("addresses");
        let ports = list("ports");
        let is_there = |port: &KubernetesPort| {
            ports.iter().any(|there| {
                there["port"] == port.port
                    && there["name"].as_str() == port.name.as_deref()
                    && there["protocol"].as_str().unwrap_or("TCP")
                        == port.protocol.as_deref().unwrap_or("TCP")
            })
        };
        addresses.len() == 1
            && addresses[0]["ip"] == ip
            && ports.len() == self.section.ports.len()
            && self.section.ports.iter().all(is_there)
    }
}

/// Marks a member key as a copy.
pub(super) fn as_copy(member: &str) -> String {
    match member.strip_prefix('{') {
        Some("}") => format!("{COPY_MARK}}}"),
        Some(fields) => format!("{COPY_MARK},{fields}"),
        None => member.to_owned(),
    }
}

/// Returns the member key that was copied. `None`: it is not a copy.
pub(super) fn without_mark(member: &str) -> Option<String> {
    let fields = member.strip_prefix(COPY_MARK)?;
    Some(format!("{{{}", fields.strip_prefix(',').unwrap_or(fields)))
}

#[cfg(test)]
mod tests {
    use primacy_config::DcsSection;

    use super::*;

    #[test]
    fn copies_are_marked() {
        for member in ["{}", r#"{"state":"running"}"#] {
            assert_eq!(without_mark(member), None);
            let copy = as_copy(member);
            assert!(serde_json::from_str::<Value>(&copy).is_ok(), "{copy}");
            assert_eq!(without_mark(&copy).as_deref(), Some(member));
        }
    }

    fn pod() -> OwnPod {
        let config = json!({"kubernetes": {
            "labels": {},
            "leader_label_value": "master",
            "follower_label_value": "slave",
            "standby_leader_label_value": "standby",
            "tmp_role_label": "tmp",
            "bootstrap_labels": {"new": "yes"},
        }});
        let Ok(DcsSection::Kubernetes(section)) = DcsSection::parse(config.as_object().unwrap())
        else {
            panic!("{config} is invalid");
        };
        OwnPod::new(Some("pg1".into()), &section)
    }

    #[test]
    fn labels_follow_the_role() {
        for (role, state, leads, value, temporary, new) in [
            (
                "primary",
                "running",
                true,
                json!("master"),
                json!("primary"),
                json!(null),
            ),
            (
                "replica",
                "running",
                true,
                json!("master"),
                json!("primary"),
                json!(null),
            ),
            (
                "standby_leader",
                "running",
                true,
                json!("standby"),
                json!("primary"),
                json!(null),
            ),
            (
                "replica",
                "running",
                false,
                json!("slave"),
                json!("replica"),
                json!(null),
            ),
            (
                "replica",
                "starting",
                false,
                json!(null),
                json!(null),
                json!(null),
            ),
            (
                "primary",
                "running",
                false,
                json!(null),
                json!(null),
                json!(null),
            ),
            (
                "uninitialized",
                "creating replica",
                false,
                json!(null),
                json!(null),
                json!("yes"),
            ),
        ] {
            let labels = pod().labels(&json!({"role": role, "state": state}), leads);
            let expected = json!({"role": value, "tmp": temporary, "new": new});
            assert_eq!(json!(labels), expected, "{role}, {state}, leads: {leads}");
        }
    }

    #[test]
    fn addresses_change_only_if_they_must() {
        let pod = pod();
        assert_eq!(pod.subsets(&Value::Null, "default"), None, "no address yet");
        pod.update(&json!({"metadata": {"uid": "u"}, "status": {"podIP": "10.0.0.1"}}));
        let subsets = pod.subsets(&Value::Null, "default").unwrap();
        assert_eq!(subsets[0]["addresses"][0]["ip"], "10.0.0.1");
        assert_eq!(subsets[0]["addresses"][0]["targetRef"]["name"], "pg1");
        assert_eq!(pod.subsets(&subsets, "default"), None);
        let other = json!([{"addresses": [{"ip": "10.0.0.2"}], "ports": [{"port": 5432}]}]);
        assert!(pod.subsets(&other, "default").is_some());
    }
}
