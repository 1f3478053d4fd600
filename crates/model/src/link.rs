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
    /// The rank of the site's last promotion. A site in production supersedes one with a lower term.
    pub term: u64,
    /// `None` until the site has had a standby cluster or has been one, and in the records of releases before 0.8.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub purpose: Option<Purpose>,
    /// Counts the changes of `hosts`. A server without an agent keeps announcing an old record.
    pub revision: u64,
}

/// What a site is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// The site is a standby cluster, or its leader has not yet recorded why `standby_cluster` was removed.
    Standby,
    /// The site was promoted beside production. It supersedes no site, and no site supersedes it.
    Test,
    Production,
}

impl Purpose {
    /// Returns whether a site with this purpose may be the one that applications use.
    pub fn may_be_production(purpose: Option<Purpose>) -> bool {
        purpose.is_none_or(|it| it == Purpose::Production)
    }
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
    /// Both are primary sites, the server accepts writes, and a comparison by content has shown where its WAL leaves the local WAL.
    pub fork: Option<(Timeline, Lsn)>,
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
    #[serde(skip)]
    pub purpose: Option<Purpose>,
    /// The age of the oldest WAL that the standby site has not received. Known only while WAL flows between the two.
    pub lag_seconds: Option<u64>,
    pub last_contact: Option<Timestamp>,
    /// Both are primary sites, and this one has created a timeline that the other one lacks.
    pub has_forked: bool,
    /// Both are primary sites, and this one has written so much WAL since they diverged. Unknown if that WAL cannot be compared.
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
