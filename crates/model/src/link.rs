//! What a cluster and its standby clusters know of each other, if `invite --standby-cluster` has linked them.
//!
//! Only PostgreSQL's port is open between sites. So each server shows its site's [`Announcement`] as a parameter.

use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{Lsn, Problem, Timeline, slot_name};

/// The key of `/config` with this site's record. Releases before 0.5.0 ignore both keys.
pub const OWN_KEY: &str = "x-primacy-site";
/// The key of `/config` with the records of the other sites, each under the [`slot_name`] of its name.
pub const OTHERS_KEY: &str = "x-primacy-sites";
/// The key of `/config` that marks the demoted site of an unfinished `switchover-site`.
pub const SWITCH_KEY: &str = "site_switchover";
/// The parameter that contains the [`Announcement`] as JSON.
pub const PARAMETER: &str = "primacy.site";
pub const SLOT_PREFIX: &str = "site_";

/// Returns the slot through which this site streams from another one.
pub fn slot(site: &str) -> String {
    slot_name(&format!("{SLOT_PREFIX}{site}"))
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Site {
    pub name: String,
    /// The members. All sites use the same port.
    pub hosts: Vec<String>,
    /// A primary site supersedes one with a lower term. Sites that are known to have accepted writes together have the same term. A
    /// standby site keeps its term above that of its primary site, which covers a promotion by `edit-config`.
    pub term: u64,
    /// Counts the changes of `hosts`. A server without an agent keeps announcing an old record.
    pub revision: u64,
}

/// The records of `/config`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Links {
    pub own: Site,
    pub others: BTreeMap<String, Site>,
}

impl Links {
    /// Ignores an unreadable record, which the leader then replaces.
    pub fn of(config: &Map<String, Value>) -> Self {
        let site = |value: &Value| {
            Site::deserialize(value)
                .ok()
                .filter(|it| !it.name.is_empty())
        };
        let others = config.get(OTHERS_KEY).and_then(Value::as_object);
        let others = others.into_iter().flat_map(Map::values).filter_map(site);
        Links {
            own: config.get(OWN_KEY).and_then(site).unwrap_or_default(),
            others: others.map(|it| (slot_name(&it.name), it)).collect(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Announcement {
    pub site: Site,
    pub is_standby: bool,
    /// The linked site that this one follows.
    pub upstream: Option<String>,
}

/// The response of one server of another site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    pub announcement: Announcement,
    pub is_writable: bool,
    pub position: (Timeline, Lsn),
    /// The server accepts writes, and the local timeline is not one of its ancestors.
    pub lacks_local_timeline: bool,
    /// The server accepts writes, and its history has left the local one at this position.
    pub fork: Option<Lsn>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SiteRole {
    /// A server accepts writes.
    Primary,
    /// The site is no standby cluster, and none of the servers that respond accepts writes.
    ReadOnly,
    Standby,
    #[default]
    #[serde(other)]
    Unknown,
}

impl SiteRole {
    pub fn as_str(self) -> &'static str {
        match self {
            SiteRole::Primary => "primary",
            SiteRole::ReadOnly => "read_only",
            SiteRole::Standby => "standby",
            SiteRole::Unknown => "unknown",
        }
    }
}

/// What a member has last found out about another site: an entry of `linked_sites` in `GET /patroni`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteReport {
    pub name: String,
    pub role: SiteRole,
    pub term: u64,
    /// The age of the oldest WAL that the standby site has not received. Known only while WAL flows between the two.
    pub lag_seconds: Option<u64>,
    pub last_contact: Option<Timestamp>,
    /// Both are primary sites, and this one has created a timeline that the other one lacks.
    pub has_forked: bool,
    /// Both are primary sites, and this one has written so much WAL since they diverged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub diverged_bytes: Option<u64>,
    #[serde(skip)]
    pub problem: Option<Problem>,
}

impl fmt::Display for SiteReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = match self.role {
            SiteRole::Primary => "accepts writes",
            SiteRole::ReadOnly => "is read-only",
            SiteRole::Standby => "is a standby cluster",
            SiteRole::Unknown => "does not respond",
        };
        let lag = self.lag_seconds.map(|it| format!("{it} s"));
        let contact = self
            .last_contact
            .map(|it| it.strftime("%F %T+00").to_string());
        let [lag, contact] = [lag, contact].map(|it| it.unwrap_or_else(|| "unknown".into()));
        write!(
            f,
            "The site {} {role}. Replication lag: {lag}. Last contact: {contact}.",
            self.name
        )
    }
}
