//! Maps each key of a cluster to annotations of an object, with the names and types that Patroni uses.

use std::collections::BTreeMap;

use itertools::Itertools;
use primacy_model::{CitusGroup, Status, Version};
use serde_json::{Map, Value, json};

use super::leases::without_claim;

/// The label that holds the group of a Citus cluster.
const GROUP_LABEL: &str = "citus-group";

/// The names of the objects of clusters.
pub(super) struct Layout {
    /// The key prefix of all clusters, with a trailing slash.
    pub(super) root: String,
    pub(super) use_endpoints: bool,
    /// The labels of all objects and pods.
    pub(super) labels: BTreeMap<String, String>,
    /// The label that holds the name of the cluster.
    pub(super) scope_label: String,
}

/// A cluster, or one group of a Citus cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    scope: String,
    group: Option<CitusGroup>,
}

/// The place of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) key: String,
    pub(super) owner: Owner,
    pub(super) object: String,
    pub(super) slot: Slot,
}

/// The annotations that make up the value of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Slot {
    /// One annotation with the same text.
    Text(&'static str),
    Leader,
    Status,
    /// The fields of a JSON object, each an annotation.
    Fields(&'static str, &'static [&'static str]),
    Member,
}

const FAILOVER: Slot = Slot::Fields(
    "failover",
    &[
        "leader",
        "member",
        "site",
        "scheduled_at",
        "max_downtime",
        "handed_over_at",
    ],
);
const SYNC: Slot = Slot::Fields(
    "sync",
    &[
        "leader",
        "sync_standby",
        "quorum",
        "promoted_from",
        "recovered",
    ],
);
const STATUS: [&str; 6] = [
    "optime",
    "slots",
    "retain_slots",
    "current_site",
    "flushed",
    "archived",
];

/// The keys that are stored in the cluster's objects, and not in pods.
const SLOTS: [Slot; 9] = [
    Slot::INITIALIZE,
    Slot::Text("config"),
    Slot::Text("history"),
    Slot::Text("failsafe"),
    Slot::Text("upgrade"),
    Slot::Leader,
    Slot::Status,
    FAILOVER,
    SYNC,
];

impl Slot {
    pub(super) const INITIALIZE: Slot = Slot::Text("initialize");

    fn of(key: &str) -> Option<Slot> {
        SLOTS.into_iter().find(|slot| slot.key() == key)
    }

    fn key(self) -> &'static str {
        match self {
            Slot::Text(name) | Slot::Fields(name, _) => name,
            Slot::Leader => "leader",
            Slot::Status => "status",
            Slot::Member => "members",
        }
    }

    /// Whether Endpoints with this key need a Service to protect them from removal. The leader's Endpoints already have the Service that
    /// clients use.
    pub(super) fn needs_service(self) -> bool {
        !matches!(
            self,
            Slot::Leader | Slot::Status | Slot::Text("failsafe") | Slot::Member
        )
    }

    /// Returns the annotations that stand for a value. `None` removes them.
    pub(super) fn annotations(self, value: Option<&str>) -> Map<String, Value> {
        let text = |name: &str, text: Option<String>| (name.to_owned(), json!(text));
        match self {
            Slot::Text(name) => {
                let text = text(name, value.map(str::to_owned));
                [text].into_iter().chain(without_claim(self)).collect()
            }
            Slot::Leader => Map::from_iter([text("leader", value.map(str::to_owned))]),
            Slot::Member => Map::from_iter([text("status", value.map(str::to_owned))]),
            Slot::Status => {
                let status = value.map(Status::from_json);
                let status = status.as_ref();
                let slots = status.filter(|it| !it.slots.is_empty());
                let retained = status.filter(|it| !it.retain_slots.is_empty());
                let flushed = status.and_then(|it| it.flushed.as_ref());
                let archived = status.and_then(|it| {
                    let mut archived = json!(it.archived.as_ref()?);
                    archived["optime"] = json!(it.optime.0.to_string());
                    Some(archived.to_string())
                });
                [
                    text("optime", status.map(|it| it.optime.0.to_string())),
                    text("slots", slots.map(|it| json!(it.slots).to_string())),
                    text(
                        "retain_slots",
                        retained.map(|it| json!(it.retain_slots).to_string()),
                    ),
                    text(
                        "current_site",
                        status.and_then(|it| it.current_site.clone()),
                    ),
                    text("flushed", flushed.map(|it| json!(it).to_string())),
                    text("archived", archived),
                ]
                .into_iter()
                .collect()
            }
            Slot::Fields(_, names) => {
                let fields: Value = value
                    .and_then(|value| serde_json::from_str(value).ok())
                    .unwrap_or_default();
                let field = |name: &&str| {
                    let value = match &fields[*name] {
                        Value::Null => None,
                        Value::String(text) => Some(text.clone()).filter(|text| !text.is_empty()),
                        other => Some(other.to_string()),
                    };
                    text(name, value)
                };
                names.iter().map(field).collect()
            }
        }
    }

    /// Returns the value that the annotations of an object stand for.
    pub(super) fn value(self, object: &Value) -> Option<String> {
        let annotations = &object["metadata"]["annotations"];
        let fields = |names: &[&str]| {
            let present = names.iter().filter_map(|name| {
                let value = annotations[*name].as_str()?;
                Some(((*name).to_owned(), json!(value)))
            });
            present.collect::<Map<_, _>>()
        };
        match self {
            Slot::Text(name) => Some(annotations[name].as_str()?.to_owned()),
            Slot::Leader => {
                Some(annotations["leader"].as_str()?.to_owned()).filter(|leader| !leader.is_empty())
            }
            Slot::Member => Some(annotations["status"].as_str()?.to_owned()),
            Slot::Status => {
                let optime = annotations["optime"].as_str()?;
                let mut status = fields(&STATUS);
                // A leader that does not know this annotation leaves it as it is.
                let archived = annotations["archived"].as_str().unwrap_or_default();
                if !serde_json::from_str::<Value>(archived).is_ok_and(|it| it["optime"] == optime) {
                    status.remove("archived");
                }
                let status = Value::Object(status).to_string();
                Some(Status::from_json(&status).to_json())
            }
            Slot::Fields(_, names) => {
                let fields = fields(names);
                // A request for a failover that was cleared leaves an empty one, which has a version.
                let is_there = !fields.is_empty() || (self == FAILOVER && object.is_object());
                is_there.then(|| Value::Object(fields).to_string())
            }
        }
    }
}

impl Owner {
    /// Returns the name prefix of the owner's objects.
    fn prefix(&self) -> String {
        match self.group {
            Some(group) => format!("{}-{group}", self.scope),
            None => self.scope.clone(),
        }
    }
}

impl Layout {
    /// Returns the owner of a key, and the rest of the key.
    fn owner<'a>(&self, key: &'a str) -> Option<(Owner, &'a str)> {
        let (scope, relative) = key.strip_prefix(&self.root)?.split_once('/')?;
        let group = relative.split_once('/').and_then(|(first, rest)| {
            let group = CitusGroup::parse(first)?;
            Some((group, rest))
        });
        let owner = Owner {
            scope: scope.to_owned(),
            group: group.map(|(group, _)| group),
        };
        Some((owner, group.map_or(relative, |(_, rest)| rest)))
    }

    /// Returns the place of a key. `None`: no object of a cluster has it.
    pub(super) fn place(&self, key: &str) -> Option<Place> {
        let (owner, relative) = self.owner(key)?;
        if let Some(name) = relative.strip_prefix("members/") {
            let is_name = !name.is_empty() && !name.contains('/');
            return is_name.then(|| Place {
                key: key.to_owned(),
                owner,
                object: name.to_owned(),
                slot: Slot::Member,
            });
        }
        let slot = Slot::of(relative)?;
        Some(Place {
            key: key.to_owned(),
            object: self.object(&owner, slot),
            owner,
            slot,
        })
    }

    fn object(&self, owner: &Owner, slot: Slot) -> String {
        let prefix = owner.prefix();
        match slot {
            Slot::Leader | Slot::Status | Slot::Text("failsafe") => match self.use_endpoints {
                true => prefix,
                false => format!("{prefix}-leader"),
            },
            Slot::Fields(name, _) => format!("{prefix}-{name}"),
            _ => format!("{prefix}-config"),
        }
    }

    /// Returns the place of the owner's leader key.
    pub(super) fn leader(&self, owner: &Owner) -> Place {
        Place {
            key: self.key(owner, Slot::Leader.key()),
            owner: owner.clone(),
            object: self.object(owner, Slot::Leader),
            slot: Slot::Leader,
        }
    }

    /// Returns the labels of an object.
    pub(super) fn labels(&self, owner: &Owner) -> Value {
        let mut labels = json!(self.labels);
        labels[&self.scope_label] = json!(owner.scope);
        if let Some(group) = owner.group {
            labels[GROUP_LABEL] = json!(group.to_string());
        }
        labels
    }

    /// Returns the selector of all objects and pods of the cluster, or of the group, that a key belongs to.
    pub(super) fn selector(&self, key: &str) -> Option<String> {
        let (owner, _) = self.owner(key)?;
        let labels = self.labels(&owner);
        let labels = labels.as_object()?.iter();
        let mut labels =
            labels.filter_map(|(name, value)| Some(format!("{name}={}", value.as_str()?)));
        Some(labels.join(","))
    }

    /// Returns the places of the keys that an object may have.
    pub(super) fn places(&self, object: &Value) -> impl Iterator<Item = Place> {
        let owner = self.owner_of(object);
        let name = name(object).to_owned();

        let places = SLOTS.map(|slot| Place {
            key: self.key(&owner, slot.key()),
            object: self.object(&owner, slot),
            owner: owner.clone(),
            slot,
        });
        places.into_iter().filter(move |place| place.object == name)
    }

    /// Returns the place of the member key in a pod.
    pub(super) fn member(&self, pod: &Value) -> Place {
        Place {
            key: self.member_key(pod, name(pod)),
            owner: self.owner_of(pod),
            object: name(pod).to_owned(),
            slot: Slot::Member,
        }
    }

    /// Returns the member key for a name in the cluster of an object.
    pub(super) fn member_key(&self, object: &Value, member: &str) -> String {
        self.key(&self.owner_of(object), &format!("members/{member}"))
    }

    fn owner_of(&self, object: &Value) -> Owner {
        let label = |name: &str| object["metadata"]["labels"][name].as_str();
        Owner {
            scope: label(&self.scope_label).unwrap_or_default().to_owned(),
            group: label(GROUP_LABEL).and_then(CitusGroup::parse),
        }
    }

    fn key(&self, owner: &Owner, relative: &str) -> String {
        let Owner { scope, group } = owner;
        match group {
            Some(group) => format!("{}{scope}/{group}/{relative}", self.root),
            None => format!("{}{scope}/{relative}", self.root),
        }
    }
}

pub(super) fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

/// Returns the version of an object, as a condition for its next change.
pub(super) fn resource_version(object: &Value) -> Option<&str> {
    object["metadata"]["resourceVersion"].as_str()
}

pub(super) fn version(object: &Value) -> Version {
    let version = resource_version(object).and_then(|text| text.parse().ok());
    Version(version.unwrap_or_default())
}

#[cfg(test)]
impl Place {
    pub(super) fn leader_for_tests() -> Place {
        let layout = tests::layout(true);
        layout.place("/service/demo/leader").expect("a place")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn layout(use_endpoints: bool) -> Layout {
        Layout {
            root: "/service/".into(),
            use_endpoints,
            labels: [("application".to_owned(), "patroni".to_owned())].into(),
            scope_label: "cluster-name".into(),
        }
    }

    #[test]
    fn objects_have_the_names_that_patroni_gives_them() {
        for (key, endpoints, config_map) in [
            ("initialize", "demo-config", "demo-config"),
            ("history", "demo-config", "demo-config"),
            ("leader", "demo", "demo-leader"),
            ("status", "demo", "demo-leader"),
            ("failsafe", "demo", "demo-leader"),
            ("sync", "demo-sync", "demo-sync"),
            ("0/leader", "demo-0", "demo-0-leader"),
            ("12/failover", "demo-12-failover", "demo-12-failover"),
            ("members/pg1", "pg1", "pg1"),
        ] {
            for (use_endpoints, object) in [(true, endpoints), (false, config_map)] {
                let place = layout(use_endpoints).place(&format!("/service/demo/{key}"));
                assert_eq!(place.unwrap().object, object, "{key}");
            }
        }
        for key in [
            "/service/demo/other",
            "/service/demo/members/a/b",
            "/other/demo/leader",
        ] {
            assert_eq!(layout(true).place(key), None, "{key}");
        }
        let selector = |key| layout(true).selector(key).unwrap();
        assert_eq!(
            selector("/service/demo/"),
            "application=patroni,cluster-name=demo"
        );
        assert_eq!(
            selector("/service/demo/3/"),
            "application=patroni,cluster-name=demo,citus-group=3"
        );
    }

    #[test]
    fn the_progress_of_the_archive_ends_when_patroni_writes_the_status() {
        let value = r#"{"optime":5,"archived":{"system":"7710395762296189624","timeline":2,"since":1,"until":4}}"#;
        let mut object =
            json!({"metadata": {"annotations": Slot::Status.annotations(Some(value))}});
        assert_eq!(Slot::Status.value(&object).unwrap(), value);
        object["metadata"]["annotations"]["optime"] = json!("6");
        assert_eq!(Slot::Status.value(&object).unwrap(), r#"{"optime":6}"#);
    }

    /// All annotations are strings, and empty ones are removed.
    #[test]
    fn values_have_the_types_that_patroni_gives_them() {
        for (key, value, annotations) in [
            (
                "config",
                r#"{"ttl":30}"#,
                json!({"config": r#"{"ttl":30}"#}),
            ),
            (
                "status",
                r#"{"optime":5,"slots":{"a":7}}"#,
                json!({"optime": "5", "slots": r#"{"a":7}"#, "retain_slots": null, "current_site": null, "flushed": null, "archived": null}),
            ),
            (
                "sync",
                r#"{"leader":"a","quorum":1,"sync_standby":"b,c"}"#,
                json!({"leader": "a", "quorum": "1", "sync_standby": "b,c", "promoted_from": null, "recovered": null}),
            ),
            (
                "failover",
                r#"{"member":"b"}"#,
                json!({"leader": null, "member": "b", "site": null, "scheduled_at": null, "max_downtime": null, "handed_over_at": null}),
            ),
        ] {
            let slot = Slot::of(key).unwrap();
            let written = slot.annotations(Some(value));
            assert_eq!(json!(written), annotations, "{key}");
            let object = json!({"metadata": {"name": "demo", "annotations": written}});
            assert!(slot.value(&object).is_some(), "{key}");
            let removed = slot.annotations(None);
            assert!(removed.values().all(Value::is_null), "{key}");
        }
    }
}
