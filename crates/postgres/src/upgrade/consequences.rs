//! Finds what an upgrade breaks although it succeeds. The check prints it as warnings, and the command repeats it at its end.

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::checks::column;
use super::reports::Warnings;
use crate::sql::connection::Connection;
use crate::{Error, Server};

/// Maximum objects that are named for one cause. The store limits the size of the upgrade's record.
const OBJECTS_MAX: usize = 20;

/// The version of ICU's sort order. Both versions of PostgreSQL use the C library of the host.
const ICU_VERSION: &str =
    "SELECT pg_collation_actual_version(oid) FROM pg_collation WHERE collname = 'und-x-icu'";

/// The indexes that sort by ICU. Before version 15, `pg_database` has no provider.
const ICU_INDEXES: &str = "SELECT format('%I.%I', nspname, relname) FROM pg_index \
    JOIN pg_class c ON c.oid = indexrelid JOIN pg_namespace n ON n.oid = relnamespace \
    WHERE relkind = 'i' AND EXISTS (SELECT FROM pg_collation l, pg_database d WHERE l.oid = ANY (indcollation) AND datname = current_database() \
        AND (collprovider = 'i' OR collprovider = 'd' AND to_json(d) ->> 'datlocprovider' = 'i')) ORDER BY 1";

/// Each physical slot, and each receiver without one, with the name that a member's slot would have.
const RECEIVERS: &str = "SELECT coalesce(slot_name, regexp_replace(lower(application_name), '[-.]', '_', 'g')), slot_name, application_name \
    FROM pg_replication_slots FULL JOIN pg_stat_replication ON active_pid = pid \
    WHERE slot_type IS DISTINCT FROM 'logical' AND state IS DISTINCT FROM 'backup' AND temporary IS NOT TRUE ORDER BY 1";

/// Something that does not work after the upgrade.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Consequence {
    pub(super) text: String,
    pub(super) remedy: String,
}

/// What the running primary shows about the consequences.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Dependents {
    pub(super) receivers: Vec<Consequence>,
    icu_version: Option<String>,
    /// Each with its database.
    icu_indexes: Vec<(String, String)>,
}

impl Server {
    /// `member_slots` identifies the members among the receivers, even if the cluster uses no slots.
    pub(super) async fn dependents(
        &self,
        member_slots: &[String],
        deadline: Instant,
    ) -> Result<Dependents, Error> {
        let connection = self.connect(deadline).await?;
        let mut found = Dependents::default();
        for row in connection.query(RECEIVERS, deadline).await? {
            let is_member = |name: &str| member_slots.iter().any(|it| it == name);
            if row.get(0).is_some_and(is_member)
                || row
                    .get(2)
                    .is_some_and(|it| is_member(&primacy_model::slot_name(it)))
            {
                continue;
            }
            let receiver = match (row.get(1), row.get(2)) {
                (Some(slot), Some(name)) => {
                    format!("{name}, which receives WAL from the slot {slot},")
                }
                (Some(slot), None) => format!("the user of the slot {slot}"),
                (None, name) => format!("{}, which receives WAL,", name.unwrap_or_default()),
            };
            found.receivers.push(Consequence {
                text: format!("{receiver} is not a member, and cannot follow the new version"),
                remedy: "after the upgrade, make a new copy for it, or drop its slot, which would retain WAL".into(),
            });
        }
        found.icu_version = connection.value(ICU_VERSION, deadline).await?;
        for (database, rows) in self.query_databases(ICU_INDEXES, deadline).await? {
            found.icu_indexes.extend(
                column(&rows)
                    .into_iter()
                    .map(|index| (database.clone(), index)),
            );
        }
        Ok(found)
    }
}

impl Dependents {
    /// Compares the sort order with that of a server of the new version.
    pub(super) async fn collations(
        &self,
        new: &Connection,
        deadline: Instant,
    ) -> Result<Option<Consequence>, Error> {
        let versions = self
            .icu_version
            .clone()
            .zip(new.value(ICU_VERSION, deadline).await?);
        let versions = versions.filter(|(old, new)| old != new && !self.icu_indexes.is_empty());
        Ok(versions.map(|(old, new)| Consequence {
            text: format!("ICU's collations change from version {old} to {new}, so their indexes may miss rows and accept duplicates"),
            remedy: format!(
                "after the upgrade, {}. Then run ALTER DATABASE … REFRESH COLLATION VERSION, and ALTER COLLATION … REFRESH VERSION",
                listed(&self.icu_indexes, "REINDEX INDEX ")
            ),
        }))
    }
}

impl Warnings {
    pub(super) fn consequence(&self) -> Option<Consequence> {
        (!self.text.is_empty() || !self.objects.is_empty()).then(|| Consequence {
            text: format!("pg_upgrade warns: {}", self.text.trim_end_matches('.')),
            remedy: match self.objects.is_empty() {
                true => "do what it says".into(),
                false => format!(
                    "after the upgrade, run REINDEX for each index, and check the rows of each table: {}",
                    listed(&self.objects, "")
                ),
            },
        })
    }
}

/// Returns `in shop: a, b; in blog: c`, or only the numbers if the objects are many.
fn listed(objects: &[(String, String)], prefix: &str) -> String {
    let databases = objects.iter().chunk_by(|(database, _)| database);
    let mut databases =
        databases
            .into_iter()
            .map(|(database, group)| match objects.len() > OBJECTS_MAX {
                true => format!(
                    "in {database}: REINDEX DATABASE, for {} objects",
                    group.count()
                ),
                false => format!(
                    "in {database}: {}",
                    group.map(|(_, name)| format!("{prefix}{name}")).join(", ")
                ),
            });
    let text = databases.by_ref().take(OBJECTS_MAX).join("; ");
    match databases.count() {
        0 => text,
        more => format!("{text}; and in {more} more databases"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_objects_are_only_counted() {
        let objects = |count: usize| {
            Vec::from_iter((0..count).map(|it| (format!("d{}", it / 20), format!("i{it}"))))
        };
        assert_eq!(
            listed(&objects(2), "REINDEX INDEX "),
            "in d0: REINDEX INDEX i0, REINDEX INDEX i1"
        );
        assert_eq!(
            listed(&objects(21), ""),
            "in d0: REINDEX DATABASE, for 20 objects; in d1: REINDEX DATABASE, for 1 objects"
        );
        assert!(listed(&objects(500), "").ends_with("; and in 5 more databases"));
    }
}
