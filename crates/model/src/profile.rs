//! What clients would find on a member if it led. An agent reports it to `check`, which compares the leader with each candidate.
//!
//! A profile contains no secret, and no digest of one: a digest of a password can be guessed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Profile {
    /// The settings of new sessions, without those that belong to the host or to the role of a standby.
    pub settings: BTreeMap<String, ProfileSetting>,
    /// The state on this host of each thing that the data or the configuration needs: `extension postgis` is `installed`.
    pub resources: BTreeMap<String, String>,
    /// `pg_hba.conf`. `None` if the rules change with the role.
    pub access_rules: Option<Vec<AccessRule>>,
    /// The lines of `pg_ident.conf`. `None` if they change with the role.
    pub user_mappings: Option<Vec<String>>,
    /// The names for which PostgreSQL's certificate is valid. `None` without TLS.
    pub certificate_names: Option<BTreeSet<String>>,
    /// The host names and IP addresses of this member.
    pub addresses: BTreeSet<String>,
    /// The setting that delays or ends replay, with its value.
    pub replay_limit: Option<String>,
    /// The subscriptions, roles, and databases whose commits wait for no standby: `in database shop (synchronous_commit = off)`.
    pub unconfirmed_commits: Vec<String>,
    /// The databases that have unlogged tables.
    pub unlogged: Vec<String>,
    /// The microseconds in which each standby has recently confirmed WAL, by `application_name`. An idle server has none.
    pub flush_lags: BTreeMap<String, u64>,
    /// The enabled subscriptions whose publisher was tried: `orders of database shop`.
    pub subscriptions: BTreeMap<String, SubscriptionTrial>,
    /// The parts that are missing from this profile, each with the reason.
    pub untested: Vec<String>,
}

impl Profile {
    /// The state of a resource that is not configured.
    pub const UNSET: &str = "not set";
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProfileSetting {
    /// Only `set` for a text that may contain a secret.
    pub value: String,
    pub vartype: String,
    pub unit: Option<String>,
    /// The setting changes what clients may do or get. The others are tuned for each host.
    pub is_visible: bool,
    /// The value comes from `ALTER SYSTEM`.
    pub is_altered: bool,
    pub pending_restart: bool,
}

/// The result of a login to a subscription's publisher.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SubscriptionTrial {
    pub error: Option<String>,
    /// The server is a primary, and receives nothing for this subscription.
    pub is_stopped: bool,
}

/// What a member finds at the path to which its `archive_command` would copy a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ArchivedFile {
    Present,
    Absent,
    /// The command does not create the directory either.
    NoDirectory,
}

/// A rule of `pg_hba.conf`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessRule {
    /// As in the file, without the options that may contain a secret.
    pub text: String,
    /// The address, unless it is a range.
    pub host: Option<String>,
    pub is_replication: bool,
    pub rejects: bool,
}

/// The result of one agent's request to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PeerContact {
    Accepted,
    /// The agent responds, and refuses protected requests with this status code.
    Refused(u16),
    /// The error.
    Unreached(String),
}

/// The embedded store as one agent sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreView {
    /// The agent's own address in the store.
    pub address: String,
    /// The members of the store that do not respond to this agent.
    pub unreached: Vec<String>,
}
