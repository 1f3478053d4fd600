//! Converts the `kubernetes` section of the configuration.

use primacy_config::local::{KubernetesSection, dcs_path};

use super::{Access, EndpointPort, KubernetesConfig, PodLabels};

impl KubernetesConfig {
    /// For a client that is not a member. `root` is the namespace of the cluster's keys, which Kubernetes does not see.
    pub fn new(section: &KubernetesSection, root: &str) -> Self {
        let port = |port: &primacy_config::local::KubernetesPort| EndpointPort {
            port: port.port,
            name: port.name.clone(),
            protocol: port.protocol.clone(),
        };
        KubernetesConfig {
            access: Access::from_environment(section.context.clone()),
            cacert: section.cacert.as_ref().map(Into::into),
            namespace: section.namespace.clone(),
            root: dcs_path(root, ""),
            member: None,
            labels: section.labels.clone(),
            scope_label: section.scope_label.clone(),
            use_endpoints: section.use_endpoints,
            pod_labels: PodLabels {
                role: section.role_label.clone(),
                leader: section.leader_label_value.clone(),
                follower: section.follower_label_value.clone(),
                standby_leader: section.standby_leader_label_value.clone(),
                temporary_role: section.tmp_role_label.clone(),
                bootstrap: section.bootstrap_labels.clone(),
            },
            pod_ip: section.pod_ip.clone(),
            ports: section.ports.iter().map(port).collect(),
            bypass_api_service: false,
            retriable_http_codes: section.retriable_http_codes.clone(),
        }
    }
}
