//! Decides which problems matter to a cluster: some need Patroni among its members, and operators may acknowledge warnings.

use serde_json::{Map, Value};

use super::{Problem, ProblemKind, Severity};
use crate::Cluster;

impl Cluster {
    /// Returns each problem once, the most urgent first. Marks the acknowledged warnings, and omits those that cannot affect this cluster.
    pub fn triage(&self, mut problems: Vec<Problem>) -> Vec<Problem> {
        // Members that publish their release verify each renewal of a lease.
        if self.members.iter().all(|it| it.data.release.is_some()) {
            problems.retain(|it| !it.is(ProblemKind::StoreRelease));
        }
        let ids = self.config.as_ref().map(|it| acknowledged_ids(&it.value));
        let ids = ids.unwrap_or_default();
        for problem in &mut problems {
            let is_acknowledged = ids.contains(&problem.id)
                || problem.as_released().is_some_and(|it| ids.contains(&it.id));
            problem.severity = match problem.severity {
                Severity::Critical => Severity::Critical,
                _ if is_acknowledged => Severity::Acknowledged,
                _ => Severity::Warning,
            };
        }
        Problem::distinct(problems)
    }
}

impl ProblemKind {
    /// Returns the entries of `acknowledged_problems` that have no effect, because they are not the id of a warning.
    pub fn unacknowledgeable(config: &Map<String, Value>) -> Vec<String> {
        let mut ids = acknowledged_ids(config);
        ids.retain(|id| Self::find(id).is_none_or(|kind| kind.severity() == Severity::Critical));
        ids
    }
}

/// Reads `acknowledged_problems`: a list, or a text with commas.
fn acknowledged_ids(config: &Map<String, Value>) -> Vec<String> {
    let items = match config.get("acknowledged_problems") {
        None | Some(Value::Null) => &[],
        Some(Value::Array(items)) => items.as_slice(),
        Some(item) => std::slice::from_ref(item),
    };
    let mut ids = Vec::new();
    for item in items {
        let text = item.as_str().map_or_else(|| item.to_string(), Into::into);
        let parts = text.split(',').map(str::trim);
        ids.extend(parts.filter(|id| !id.is_empty()).map(String::from));
    }
    ids
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{DynamicConfig, Member, MemberData, Version};

    fn config(acknowledged: Value) -> Map<String, Value> {
        Map::from_iter([("acknowledged_problems".into(), acknowledged)])
    }

    #[test]
    fn only_warnings_can_be_acknowledged() {
        let problems = [
            ProblemKind::StoreSize,
            ProblemKind::Clock,
            ProblemKind::NoLeader,
        ]
        .map(|kind| Problem::new(kind, "pg1", "text"));
        for setting in [
            json!(["store.size", "cluster.no-leader", "store.sise", 7]),
            json!("store.size, cluster.no-leader,store.sise,7,"),
        ] {
            let value = config(setting);
            let ignored = ProblemKind::unacknowledgeable(&value);
            assert_eq!(ignored, ["cluster.no-leader", "store.sise", "7"]);
            let version = Version(1);
            let cluster = Cluster {
                config: Some(DynamicConfig { value, version }),
                ..Cluster::default()
            };
            let triaged = cluster.triage(problems.to_vec());
            let shown: Vec<_> = (triaged.iter())
                .map(|it| format!("{} {}", it.severity, it.id))
                .collect();
            let expected = [
                "critical cluster.no-leader",
                "warning member.clock",
                "acknowledged store.size",
            ];
            assert_eq!(shown, expected);
            assert_eq!(Problem::list_from_json(&json!(triaged)), triaged);
            let withdrawn = Cluster::default().triage(triaged);
            assert_eq!(withdrawn[2].severity, Severity::Warning);
        }
    }

    #[test]
    fn the_release_of_etcd_matters_only_with_patroni() {
        let problem = Problem::new(ProblemKind::StoreRelease, Problem::STORE, "old");
        for (key, count) in [(r#"{"release": "0.2.0"}"#, 0), ("{}", 1)] {
            let member = Member {
                name: "pg1".into(),
                version: Version(1),
                session: None,
                data: MemberData::from_json(key),
            };
            let cluster = Cluster {
                members: vec![member],
                ..Cluster::default()
            };
            assert_eq!(cluster.triage(vec![problem.clone()]).len(), count);
        }
    }
}
