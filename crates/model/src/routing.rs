//! The messages between routers and agents: `POST /routing`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Evidence;

/// Version 2 only adds fields. Either side works without them.
pub const VERSION: u32 = 2;

/// The `application_name` of a router's own sessions.
pub const APPLICATION_NAME: &str = "primacy router";

/// The age from which a transaction counts as long: it has outlasted the time of a drain's last hold.
pub const LONG_TRANSACTION_AGE: Duration = Duration::from_secs(3);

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
    /// The age of the router's oldest open transaction on this member. While the router releases idle sessions for a drain, it is at
    /// least [`LONG_TRANSACTION_AGE`], so that agents of all releases delay the hold.
    pub oldest_ms: u64,
    /// The round of the drain for which no session is busy.
    pub drained: Option<u64>,
    /// The sessions on this member that keep a drain waiting.
    pub busy: u64,
    pub sessions: SessionSummary,
    /// Why the router cannot use this member, if it cannot.
    pub problem: Option<String>,
    /// The remedy, if this member has recently refused a client only because of the router's address.
    pub refused_login: Option<String>,
    /// The round of the drain that still waits for sessions, and the age of their youngest transaction in milliseconds.
    pub holding: Option<(u64, u64)>,
    pub setup: RouterSetup,
    /// The response to [`RoutingResponse::listing`], with its number.
    pub list: Option<(u64, SessionList)>,
    /// The router stops on request.
    pub stopping: bool,
    /// The last [`RoutingResponse::trial`] whose result is in `problem`, or 0. Routers up to 0.3.0 send none.
    pub tried: Option<u64>,
    /// The router holds its sessions, and asks for [`RoutingResponse::primary`].
    pub lacks_primary: bool,
    /// Why the router's clients cannot reach a primary that runs.
    pub outage: Option<String>,
    /// Whether the writing transactions of the router's clients commit on the primary.
    pub writes: Evidence,
}

/// What an operator should correct in a router that works.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouterSetup {
    /// No address in `router.members` leads to the cluster.
    pub names_no_member: bool,
    /// The router's role as an SQL name, if it lacks `pg_read_all_stats`.
    pub role_without_statistics: Option<String>,
    /// The lines of the primary's `pg_hba.conf` whose clients cannot pass the router, each with the remedy.
    pub blocked_rules: Vec<String>,
    /// The subject, the start, and the end of the `router.certfile` in use.
    pub certificate: Option<(String, jiff::Timestamp, jiff::Timestamp)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SessionList {
    pub open: Vec<ListedSession>,
    /// The number of further open sessions.
    pub omitted: u64,
    /// The last sessions that the router has closed, the latest first.
    pub closed: Vec<ListedSession>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ListedSession {
    pub client: String,
    pub role: String,
    pub database: String,
    pub member: Option<String>,
    pub pid: Option<u32>,
    pub state: String,
    pub transaction_ms: Option<u64>,
    /// Why the session cannot move, or was closed: the label in the metrics, and a text.
    pub reason: Option<String>,
    pub detail: Option<String>,
    /// The time since it was closed.
    pub closed_ms: Option<u64>,
}

/// An element of `routers` in the response to `POST /sessions`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouterSessions {
    pub address: String,
    /// `None` if the router has not responded, or is of release 0.2.0.
    pub sessions: Option<SessionList>,
}

/// Shows that `chmod` or its like has changed only the time of `pg_hba.conf`. All times are Unix seconds on the member's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HbaHistory {
    /// The last change of status of any of its files.
    pub changed: u64,
    /// Earlier periods in which the files had their present content.
    pub periods: Vec<(u64, u64)>,
}

impl HbaHistory {
    /// Returns whether files that have last changed at `changed` had the same content at `loaded`.
    pub fn is_unchanged(&self, loaded: u64, changed: u64) -> bool {
        changed <= self.changed
            && self
                .periods
                .iter()
                .any(|(from, to)| (*from..*to).contains(&loaded))
    }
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
    /// Open transactions on the primary of at least [`LONG_TRANSACTION_AGE`].
    pub long_transactions: u64,
    /// Sessions of the primary port that would probably have no backend when a hold begins. Routers up to 0.5.0 release none.
    pub resting: u64,
    pub moves: u64,
    pub probes: u64,
    /// The sum of the times for which requests were held.
    pub held_ms: u64,
}

impl SessionSummary {
    pub fn on_primary_port(&self) -> u64 {
        let counts = self.open.get(&Port::Primary).into_iter().flatten();
        counts.fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }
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
    pub paused: bool,
    /// `backup.restored_at`, if the member has the data from after that restore. Otherwise it is 0.
    pub restored_at: i64,
    /// A restore is replacing the member's data.
    pub discarded: bool,
    /// Whether this standby refuses the WAL of a silent leader.
    pub sealed: bool,
    /// The result of the health check `/replica`.
    pub readable: bool,
    /// False if `pg_hba.conf` has a quoted keyword, which `pg_hba_file_rules` does not show.
    pub hba_ok: bool,
    pub hba_history: HbaHistory,
    /// Whether every later primary has each commit that this member confirms.
    pub outcomes: bool,
    /// The number of a request for the list of sessions.
    pub listing: Option<u64>,
    /// The number of a request to open a new connection to this member.
    pub trial: Option<u64>,
    /// The member that has just passed the health check `/primary`. The agent looks only while a router lacks the primary.
    pub primary: Option<String>,
    /// The cluster's `drain_timeout`.
    pub drain_timeout_ms: u64,
    pub drain: Option<DrainNotice>,
    pub members: Vec<RoutedMember>,
    /// The addresses of all routers that this agent knows.
    pub routers: Vec<String>,
    /// The sessions on the primary ports of the other routers.
    pub other_sessions: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainNotice {
    pub round: u64,
    pub phase: DrainPhase,
    /// The time after which a router ends the hold on its own, if the server still accepts logins.
    pub max_ms: u64,
    /// Single requests pass this hold, for transactions that wait for a second connection.
    #[serde(default)]
    pub passes: bool,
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
    pub setup: RouterSetup,
    /// The estimated time that these sessions add to the outage of a planned stop, if the agent's server is the primary.
    pub hold_ms: u64,
}

impl RouterStatus {
    /// Reads a response to `GET /routing`. Patroni and older releases respond with their status, which lists no routers.
    pub fn list_from_json(document: &serde_json::Value) -> Vec<RouterStatus> {
        Vec::deserialize(&document["routers"]).unwrap_or_default()
    }
}
