//! The response to `GET /patroni`, which the health checks return too.

use indexmap::IndexMap;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Word, flag, items, lenient, object};
use crate::link::SiteReport;
use crate::{
    Evidence, Lsn, MemberName, PendingRestart, Problem, ProblemKind, ReplicationState, Role, State,
    Tags, Timeline,
};

/// The state of a running server that has not answered its agent's query.
pub const UNKNOWN_STATE: &str = "unknown";

/// What a member reports about itself. The fields are in the order of the JSON, and those after `watchdog_failed` exist only in Primacy,
/// except for the logger's.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusDocument {
    /// A [`State`], or [`UNKNOWN_STATE`].
    pub state: Option<Word<State>>,
    pub postmaster_start_time: Option<String>,
    pub role: Option<Word<Role>>,
    pub server_version: Option<u32>,
    /// Absent unless PostgreSQL has responded.
    #[serde(skip_deserializing)]
    pub xlog: Option<Positions>,
    pub quorum_standby: bool,
    pub sync_standby: bool,
    pub timeline: Option<Timeline>,
    pub replication_state: Option<Word<ReplicationState>>,
    #[serde(deserialize_with = "items", skip_serializing_if = "Vec::is_empty")]
    pub replication: Vec<Sender>,
    pub pause: bool,
    pub cluster_unlocked: bool,
    #[serde(deserialize_with = "flag")]
    pub failsafe_mode_is_active: bool,
    pub dcs_last_seen: Option<i64>,
    #[serde(skip_serializing_if = "Tags::is_empty")]
    pub tags: Tags,
    pub site: Option<String>,
    pub database_system_identifier: Option<String>,
    pub pending_restart: bool,
    pub pending_restart_reason: Option<PendingRestart>,
    #[serde(rename = "patroni", deserialize_with = "object")]
    pub agent: Agent,
    pub scheduled_restart: Option<Value>,
    #[serde(deserialize_with = "flag")]
    pub watchdog_failed: bool,
    /// The seconds for which each probe has had no answer.
    #[serde(skip_serializing_if = "IndexMap::is_empty")]
    pub hang: IndexMap<String, u64>,
    /// `pre_promote` has failed less than `ttl` ago, so the member takes no lock.
    #[serde(deserialize_with = "flag")]
    pub pre_promote_failed: bool,
    /// The member has read a request without a schedule in `/failover`, which shows that it reaches the store.
    #[serde(deserialize_with = "flag")]
    pub failover_requested: bool,
    pub fence: Option<String>,
    pub sealed: Option<u64>,
    #[serde(deserialize_with = "items", skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
    pub logger_queue_size: Option<usize>,
    pub logger_records_lost: Option<usize>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub linked_sites: Vec<SiteReport>,
    /// Whether writes work, if the server is a primary.
    pub writes: Option<Evidence>,
}

/// The WAL positions of a server. A primary has only `location`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Positions {
    pub location: Option<Lsn>,
    pub received_location: Option<Lsn>,
    pub replayed_location: Option<Lsn>,
    pub replayed_timestamp: Option<String>,
    pub paused: bool,
    /// `recovery_min_apply_delay` is set. Patroni has neither this field nor the following ones.
    pub replay_delayed: bool,
    /// Replay waits for something that a promotion ends.
    pub replay_held: bool,
    /// Bytes per second, while there is a backlog.
    pub replay_rate: Option<u64>,
    pub receive_rate: Option<u64>,
    /// The server may have confirmed WAL beyond these positions. Candidates of every release count no vote of such a member.
    #[serde(deserialize_with = "flag")]
    pub replaying_local_wal: bool,
    /// The primary that wrote the end of this WAL.
    pub written_by: Option<MemberName>,
}

/// A row of `pg_stat_replication`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sender {
    pub usename: Option<String>,
    pub application_name: String,
    pub client_addr: Option<String>,
    pub state: Option<String>,
    pub sync_state: Option<String>,
    pub sync_priority: Option<i32>,
}

/// The identity of the agent that responds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Agent {
    pub version: Option<String>,
    pub scope: Option<String>,
    pub name: Option<String>,
}

impl StatusDocument {
    /// Reads the body of a response. Returns `None` if it is not JSON.
    pub fn parse(body: impl AsRef<[u8]>) -> Option<Self> {
        Some(Self::from_json(
            &serde_json::from_slice(body.as_ref()).ok()?,
        ))
    }

    pub fn from_json(value: &Value) -> Self {
        let document: Self = lenient(value);
        let positions = [&value["wal"], &value["xlog"]];
        StatusDocument {
            xlog: positions.into_iter().find(|it| it.is_object()).map(lenient),
            timeline: document.timeline.filter(|it| it.0 > 0),
            ..document
        }
    }

    /// Returns the JSON, which omits most fields that are null or false.
    pub fn to_json(&self) -> Value {
        let prune = |object: &mut Value, kept: &[&str]| {
            if let Value::Object(fields) = object {
                fields.retain(|key, it| !it.is_null() && *it != false || kept.contains(&&**key));
            }
        };
        let mut document = json!(self);
        match self.xlog.as_ref().map(|it| it.location) {
            Some(None) => prune(
                &mut document["xlog"],
                &["replayed_location", "replayed_timestamp", "paused"],
            ),
            _ => prune(&mut document["xlog"], &[]),
        }
        // A server that responds has a timeline, even if it is unknown.
        prune(
            &mut document,
            self.xlog.as_ref().map(|_| "timeline").as_slice(),
        );
        document
    }

    pub fn known_state(&self) -> Option<State> {
        self.state.as_ref()?.known()
    }

    pub fn is_running(&self) -> bool {
        self.known_state() == Some(State::Running)
    }

    /// Returns whether PostgreSQL runs, and has not answered its agent.
    pub fn is_state_unknown(&self) -> bool {
        matches!(&self.state, Some(Word::Other(text)) if text == UNKNOWN_STATE)
    }

    /// Returns whether the agent reports this role. It also does so while the server is stopped.
    pub fn has_role(&self, role: Role) -> bool {
        self.role == Some(Word::Known(role))
    }

    pub fn is_running_primary(&self) -> bool {
        self.is_running() && self.has_role(Role::Primary)
    }

    /// Returns the end of the WAL if the server has responded as a primary, whatever the role of its agent.
    pub fn primary_position(&self) -> Option<Lsn> {
        self.xlog.as_ref()?.location
    }

    /// Returns whether the role or the position is that of a primary. A leader race must assume that such a server accepts writes.
    pub fn may_be_primary(&self) -> bool {
        self.has_role(Role::Primary) || self.primary_position() > Some(Lsn::ZERO)
    }

    pub fn streams(&self) -> bool {
        self.replication_state == Some(Word::Known(ReplicationState::Streaming))
    }

    /// Returns the state as `list` shows it: that of the replication, or else that of the server.
    pub fn shown_state(&self) -> Option<String> {
        let replication = self.replication_state.as_ref().map(Word::to_string);
        replication.or_else(|| self.state.as_ref().map(Word::to_string))
    }

    /// Returns the start of the postmaster, on the member's clock.
    pub fn started_at(&self) -> Option<Timestamp> {
        self.postmaster_start_time.as_ref()?.parse().ok()
    }

    pub fn problem(&self, kind: ProblemKind) -> Option<&Problem> {
        self.problems.iter().find(|it| it.is(kind))
    }

    /// Returns the replication connections of this standby.
    pub fn senders_to<'a>(&'a self, standby: &MemberName) -> impl Iterator<Item = &'a Sender> {
        (self.replication.iter())
            .filter(|it| standby.matches_application_name(&it.application_name))
    }
}
