//! The `citus` section.
//!
//! The group is part of each key in the store. A member that ignored a wrong section would use the keys of a cluster without Citus, find
//! no leader there, and become a second primary. So a wrong section is an error.

use itertools::Itertools;
use primacy_model::CitusGroup;
use serde_json::Value;

use crate::ConfigError;
use crate::scalar::{python_repr, truthy};

/// The place of a member in a Citus cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Citus {
    pub group: CitusGroup,
    /// The distributed databases: at least one, and each only once.
    pub databases: Vec<String>,
}

impl Citus {
    /// Parses the section. Returns `None` if it is absent or has no values.
    ///
    /// # Errors
    /// The section lacks a group, or has not exactly one of `database` and `databases`.
    pub fn parse(section: Option<&Value>) -> Result<Option<Citus>, ConfigError> {
        // A template may write the keys for every cluster, and fill them only for Citus.
        let is_blank = |value: &Value| value.is_null() || value == "";
        let is_unfilled = |it: &Value| it.as_object().is_some_and(|it| it.values().all(is_blank));
        let Some(section) = section.filter(|it| truthy(it) && !is_unfilled(it)) else {
            return Ok(None);
        };
        let invalid = |key: &str, expected: &str| {
            let found = section.get(key).map_or("missing".into(), python_repr);
            let expected = format!(
                "{expected}. Patroni ignores such a section. If the cluster already runs with it, delete the section instead of \
                 correcting it, because a correct one selects other keys in the DCS"
            );
            ConfigError::invalid(format!("citus.{key}"), found, expected)
        };
        let group = section["group"]
            .as_u64()
            .and_then(|it| it.try_into().ok())
            .ok_or_else(|| invalid("group", "the number of the group, without quotes"))?;
        let name = |value: &Value| value.as_str().map(str::to_owned);
        let databases = match (section.get("database"), section.get("databases")) {
            (Some(_), Some(_)) => Err(invalid("database", "no value beside citus.databases")),
            (_, Some(list)) => list
                .as_array()
                .filter(|it| !it.is_empty())
                .and_then(|it| it.iter().unique().map(name).collect())
                .ok_or_else(|| invalid("databases", "a list of one or more database names")),
            (one, None) => one.and_then(name).map(|it| vec![it]).ok_or_else(|| {
                invalid("database", "a database name, or a list in citus.databases")
            }),
        }?;
        Ok(Some(Citus {
            group: CitusGroup(group),
            databases,
        }))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_section_names_one_database_or_several() {
        for (section, expected) in [
            (json!({"group": 1, "database": "a"}), &["a"][..]),
            (
                json!({"group": 1, "databases": ["b", "a", "b"]}),
                &["b", "a"],
            ),
        ] {
            let citus = Citus::parse(Some(&section)).unwrap().unwrap();
            assert_eq!(citus.group, CitusGroup(1));
            assert_eq!(citus.databases, expected);
        }
        for empty in [
            json!(null),
            json!({}),
            json!({"group": null, "database": ""}),
        ] {
            assert_eq!(Citus::parse(Some(&empty)).unwrap(), None);
        }
    }

    #[test]
    fn an_unusable_section_is_an_error() {
        for (section, key) in [
            (json!("yes"), "group"),
            (json!({"database": "a"}), "group"),
            (json!({"group": "1", "database": "a"}), "group"),
            (json!({"group": -1, "database": "a"}), "group"),
            (json!({"group": 1}), "database"),
            (json!({"group": 1, "database": 5}), "database"),
            (
                json!({"group": 1, "database": "a", "databases": ["a"]}),
                "database",
            ),
            (json!({"group": 1, "databases": []}), "databases"),
            (json!({"group": 1, "databases": "a"}), "databases"),
            (json!({"group": 1, "databases": ["a", 5]}), "databases"),
        ] {
            let error = Citus::parse(Some(&section)).unwrap_err().to_string();
            assert!(
                error.contains(&format!("citus.{key} ")) && error.contains("delete the section"),
                "{section}: {error}"
            );
        }
    }
}
