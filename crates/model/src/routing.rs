//! The messages between routers and agents: `POST /routing`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub const VERSION: u32 = 1;

/// A port of a router.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Port {
    Primary,
    Read,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoutingRequest {
    pub v: u32,
    /// A random id of the router's process.
    pub router: String,
    /// The address of the router's primary port.
    pub address: String,
    /// The `seq` of the last response.
    pub seen: Option<u64>,
    /// The age of the router's oldest open transaction on this member.
    pub oldest_ms: u64,
    /// The round of the drain for which no session is busy.
    pub drained: Option<u64>,
    /// The sessions on this member that keep a drain waiting.
    pub busy: u64,
    pub sessions: SessionSummary,
    /// Why the router cannot use this member, if it cannot.
    pub problem: Option<String>,
}

/// The sessions of a router on all members. The counters count from its start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SessionSummary {
    /// Sessions by port and state: `idle`, `busy`, `held`, or `detached`.
    pub open: BTreeMap<Port, BTreeMap<String, u64>>,
    /// Sessions that a change of primary would close, by reason.
    pub unmovable: BTreeMap<String, u64>,
    /// Sessions that the router has closed, by reason.
    pub closed: BTreeMap<String, u64>,
    pub moves: u64,
    pub probes: u64,
    /// The sum of the times for which requests were held.
    pub held_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoutingResponse {
    pub v: u32,
    pub seq: u64,
    pub scope: String,
    pub name: String,
    /// The result of the health check `/leader`.
    pub leader: bool,
    /// The time for which `leader` holds, from the sending of the request. It is absent in a pause.
    pub lease_ms: Option<u64>,
    pub standby_cluster: bool,
    /// Whether this standby refuses the WAL of a silent leader.
    pub sealed: bool,
    /// The result of the health check `/replica`.
    pub readable: bool,
    /// False if `pg_hba.conf` has a quoted keyword, which `pg_hba_file_rules` does not show.
    pub hba_ok: bool,
    /// The cluster's `drain_timeout`.
    pub drain_timeout_ms: u64,
    pub drain: Option<DrainNotice>,
    pub members: Vec<RoutedMember>,
    /// The addresses of all routers that this agent knows.
    pub routers: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainNotice {
    pub round: u64,
    pub phase: DrainPhase,
    /// The time after which a router ends the hold on its own, if the server still accepts logins.
    pub max_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrainPhase {
    Wait,
    Hold,
    Stop,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RoutedMember {
    pub name: String,
    pub api_url: Option<String>,
    pub conn_url: Option<String>,
}

/// A router as an agent knows it. `GET /routing` lists them as `routers`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouterStatus {
    pub address: String,
    pub sessions: SessionSummary,
}

impl RouterStatus {
    /// Reads a response to `GET /routing`. Patroni and older releases respond with their status, which lists no routers.
    pub fn list_from_json(document: &serde_json::Value) -> Vec<RouterStatus> {
        Vec::deserialize(&document["routers"]).unwrap_or_default()
    }
}
