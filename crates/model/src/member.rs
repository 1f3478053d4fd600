use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{
    Lsn, MemberName, MemberUpgrade, Problem, Role, Session, State, Tags, Timeline, Version,
};

/// The version of an agent's part in `restore --replace`: it starts a restore in a pause, and obeys the section `backup` of `/config`.
pub const RESTORE_FORMAT: u32 = 1;

/// A member as its key in the store describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its name: the last element of the key.
    pub name: MemberName,
    pub version: Version,
    /// The key's lease, if the store has leases.
    pub session: Option<Session>,
    pub data: MemberData,
}

impl Member {
    /// Returns the upstream from the `replicatefrom` tag, unless the tag names the member itself.
    pub fn replicates_from(&self) -> Option<&str> {
        let source = self.data.tags.replicatefrom();
        source.filter(|source| *self.name != **source)
    }
}

/// The value of `members/<name>`.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MemberData {
    /// `postgres://host:port/dbname`, without credentials.
    pub conn_url: Option<String>,
    /// `http[s]://host:port/patroni`.
    pub api_url: Option<String>,
    /// As `conn_url`, through the member's proxy.
    pub proxy_url: Option<String>,
    /// The state of the server.
    pub state: Option<State>,
    /// The server's role according to its agent.
    pub role: Option<Role>,
    /// The version of Patroni that the agent is, or is compatible with, as dotted digits. Patroni's tools depend on it.
    pub version: Option<String>,
    /// The version of Primacy. Patroni and release 0.1.0 ignore the field, and do not publish it.
    pub release: Option<String>,
    /// The zone or data center of the host.
    pub site: Option<String>,
    /// Effective tags.
    pub tags: Tags,
    /// WAL position. Absent if the server could not be queried or a job is running.
    pub xlog_location: Option<Lsn>,
    /// Absent under the same conditions as `xlog_location`.
    pub timeline: Option<Timeline>,
    /// Set only on a standby.
    pub receive_lsn: Option<Lsn>,
    /// Set only on a standby.
    pub replay_lsn: Option<Lsn>,
    /// Set only on a standby.
    pub replication_state: Option<ReplicationState>,
    /// The leader has not completed a checkpoint since its promotion, so it must not be used as a rewind source. The JSON field has the
    /// inverse meaning: it is `false` while the checkpoint is pending, and absent otherwise.
    pub checkpoint_pending: bool,
    /// Parameters that wait for a restart.
    pub pending_restart: Option<PendingRestart>,
    pub scheduled_restart: Option<ScheduledRestart>,
    /// The member knows that the cluster is paused.
    pub pause: bool,
    /// The state of the fence, if there is one to report. Patroni ignores the field.
    pub fence: Option<String>,
    /// The probes to which the server does not respond. Patroni ignores the field.
    pub hang: Vec<String>,
    /// The agent's roles whose new logins the server refuses. Patroni ignores the field.
    pub refused_logins: Vec<String>,
    /// The reason why the member has temporarily withdrawn as a candidate. Only an operator can override it. Patroni ignores the field.
    pub withdrawn: Option<String>,
    /// The `conn_url` of a primary without the leader lock, for which this member's race waits. A new agent may not know that server.
    pub unmanaged_primary: Option<String>,
    /// The member's WAL may not be part of the last leader's history, whatever its timeline. Patroni ignores the field.
    pub may_have_diverged: bool,
    /// The standby has not reached the end of its own WAL, so it has more than `xlog_location`. Patroni ignores the field.
    pub is_replaying_local_wal: bool,
    /// The standby has needed seconds to replay its WAL for some time. Patroni ignores the field.
    pub has_replay_lag: bool,
    /// The data is a point-in-time restore, which lacks later WAL on purpose. Patroni ignores the field.
    pub is_restore: bool,
    /// The member supports the protocol by which standbys depose a silent primary. Patroni ignores the field.
    pub seals: bool,
    /// The primary of a synchronous cluster knows of commits that wait for no standby. Patroni ignores the field.
    pub has_asynchronous_writers: bool,
    /// In synchronous mode: only an operator could repair the member after its WAL has diverged. Patroni ignores the field.
    pub lacks_repair: bool,
    /// The last needless failover that the member knows of. Patroni ignores the field.
    pub false_alarm: Option<FalseAlarm>,
    /// The member gives failsafe promises although `failsafe_mode` is not set. Patroni ignores the field.
    pub bridges: bool,
    /// The primary lets the candidate of a switchover catch up, and obeys `max_downtime`. Patroni ignores the field.
    pub awaits_candidates: bool,
    /// Only the leader has one. Patroni ignores the field.
    pub switchover_wait: Option<crate::SwitchoverWait>,
    /// `leader_ttl` is set, and the member can lead with it. Patroni ignores the field.
    pub short_lease: bool,
    /// The [`RESTORE_FORMAT`] that the member implements. Patroni ignores the field.
    pub restore_format: Option<u32>,
    /// The format of `/upgrade` that the member implements. Patroni ignores the field.
    pub upgrade_format: Option<u32>,
    /// The member's progress in the current or last major upgrade. Patroni ignores the field.
    pub upgrade: Option<MemberUpgrade>,
    /// The problems that the agent has found. Patroni ignores the field.
    pub problems: Vec<Problem>,
    /// Only the leader has one.
    pub verdict: Option<crate::Verdict>,
    /// Only a member with `notify.command` has one. Patroni ignores the field.
    pub notified: Option<crate::Notified>,
    /// Fields that this version does not know, kept as they are.
    pub extra: Map<String, Value>,
}

/// The consequence of a failover from a primary that was alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FalseAlarm {
    /// `primary_silence_timeout` at that time.
    pub setting: Duration,
    /// The timeout that applies instead.
    pub timeout: Duration,
    /// When the setting applies again.
    pub until: Timestamp,
}

impl FalseAlarm {
    fn from_json(value: &Value) -> Option<Self> {
        let duration = |key: &str| value.get(key)?.as_u64().map(Duration::from_millis);
        Some(FalseAlarm {
            setting: duration("setting_ms")?,
            timeout: duration("timeout_ms")?,
            until: value.get("until")?.as_str()?.parse().ok()?,
        })
    }

    fn to_json(self) -> Value {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        json!({
            "setting_ms": millis(self.setting),
            "timeout_ms": millis(self.timeout),
            "until": self.until.to_string(),
        })
    }
}

/// How a server in recovery receives WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ReplicationState {
    /// From a walsender.
    #[serde(rename = "streaming")]
    Streaming,
    /// Through `restore_command`.
    #[serde(rename = "in archive recovery")]
    InArchiveRecovery,
}

impl ReplicationState {
    /// The text in member keys and REST answers.
    pub fn as_str(self) -> &'static str {
        match self {
            ReplicationState::Streaming => "streaming",
            ReplicationState::InArchiveRecovery => "in archive recovery",
        }
    }
}

impl std::fmt::Display for ReplicationState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// A pending restart and its reasons.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "Value", into = "Value")]
pub struct PendingRestart {
    /// Empty where the writer gave no reasons.
    pub reasons: PendingRestartReasons,
}

/// Parameter to (old value, new value), both in human units.
pub type PendingRestartReasons = BTreeMap<String, (String, String)>;

/// A restart that was scheduled over REST.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduledRestart {
    /// When: ISO 8601 with an offset.
    pub schedule: String,
    /// Identifies the postmaster to restart. The schedule is canceled if another postmaster runs.
    pub postmaster_start_time: Option<String>,
    /// The filters, as given: `role`, `postgres_version`, `restart_pending`, `timeout`.
    pub filters: Map<String, Value>,
}

/// Host and port of a `conn_url`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnUrl {
    /// Host name or address, without brackets.
    pub host: String,
    /// Port, 5432 when the URL has none.
    pub port: u16,
    /// Database, when given.
    pub database: Option<String>,
}

impl std::fmt::Display for ConnUrl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "postgres://[{}]:{}", self.host, self.port),
            false => write!(f, "postgres://{}:{}", self.host, self.port),
        }?;
        self.database.iter().try_for_each(|it| write!(f, "/{it}"))
    }
}

impl ConnUrl {
    /// Reads `postgres://[user@]host[:port][/database][?…]`.
    pub fn parse(url: &str) -> Option<Self> {
        let rest = url
            .strip_prefix("postgres://")
            .or_else(|| url.strip_prefix("postgresql://"))?;
        let rest = rest.split(['?', '#']).next()?;
        let (authority, database) = match rest.split_once('/') {
            Some((authority, database)) => (authority, Some(database)),
            None => (rest, None),
        };
        let host_port = authority
            .rsplit_once('@')
            .map_or(authority, |(_, host_port)| host_port);
        let (host, port) = match host_port.strip_prefix('[') {
            Some(bracketed) => {
                let (host, rest) = bracketed.split_once(']')?;
                (host, rest.strip_prefix(':'))
            }
            None => match host_port.rsplit_once(':') {
                Some((host, port)) => (host, Some(port)),
                None => (host_port, None),
            },
        };
        let port = match port {
            None | Some("") => 5432,
            Some(port) => port.parse().ok()?,
        };
        (!host.is_empty()).then(|| ConnUrl {
            host: host.to_owned(),
            port,
            database: database.filter(|name| !name.is_empty()).map(str::to_owned),
        })
    }
}

impl MemberData {
    /// Returns whether the member runs this release of Primacy, or a later one.
    pub fn is_of_release(&self, major: u32, minor: u32) -> bool {
        let release = self.release.as_deref().unwrap_or_default();
        let numbers = release.split('.').map_while(|it| it.parse::<u32>().ok());
        numbers.ge([major, minor])
    }

    /// Reads the key's value: JSON, or the bare URL of ancient versions. Anything else is empty data.
    pub fn from_json(text: &str) -> Self {
        match serde_json::from_str::<Value>(text) {
            Ok(Value::Object(map)) => Self::from_map(map),
            _ if text.starts_with("postgres") => Self::from_legacy_url(text),
            _ => MemberData::default(),
        }
    }

    fn from_map(mut map: Map<String, Value>) -> Self {
        let mut text = |key: &str| match map.shift_remove(key) {
            Some(Value::String(text)) if !text.is_empty() => Some(text),
            _ => None,
        };
        let mut data = MemberData {
            conn_url: text("conn_url"),
            api_url: text("api_url"),
            proxy_url: text("proxy_url"),
            state: text("state").and_then(|text| State::parse(&text)),
            role: text("role").and_then(|text| Role::parse(&text)),
            version: text("version"),
            release: text("release"),
            site: text("site"),
            fence: text("fence"),
            withdrawn: text("withdrawn"),
            unmanaged_primary: text("unmanaged_primary"),
            replication_state: text("replication_state").and_then(|text| match text.as_str() {
                "streaming" => Some(ReplicationState::Streaming),
                "in archive recovery" => Some(ReplicationState::InArchiveRecovery),
                _ => None,
            }),
            ..MemberData::default()
        };
        let mut lsn = |key: &str| {
            map.shift_remove(key)
                .as_ref()
                .and_then(Value::as_u64)
                .map(Lsn)
        };
        data.xlog_location = lsn("xlog_location");
        data.receive_lsn = lsn("receive_lsn");
        data.replay_lsn = lsn("replay_lsn");
        data.timeline = map
            .shift_remove("timeline")
            .as_ref()
            .and_then(Value::as_u64)
            .and_then(Timeline::known);
        data.tags = map
            .shift_remove("tags")
            .as_ref()
            .map(Tags::from_json)
            .unwrap_or_default();
        data.checkpoint_pending =
            map.shift_remove("checkpoint_after_promote") == Some(Value::Bool(false));
        let mut names = |key: &str| match map.shift_remove(key) {
            Some(Value::Array(names)) => {
                let names = names.iter().filter_map(Value::as_str);
                names.map(str::to_owned).collect()
            }
            _ => Vec::new(),
        };
        data.hang = names("hang");
        data.refused_logins = names("refused_logins");
        data.pause = map.shift_remove("pause") == Some(Value::Bool(true));
        data.may_have_diverged = map.shift_remove("diverged") == Some(Value::Bool(true));
        data.is_replaying_local_wal =
            map.shift_remove("replaying_local_wal") == Some(Value::Bool(true));
        data.has_replay_lag = map.shift_remove("slow_replay") == Some(Value::Bool(true));
        data.is_restore = map.shift_remove("restore") == Some(Value::Bool(true));
        data.seals = map.shift_remove("seal").as_ref().and_then(Value::as_u64) == Some(1);
        data.has_asynchronous_writers =
            map.shift_remove("async_writers") == Some(Value::Bool(true));
        data.lacks_repair = map.shift_remove("repair") == Some(Value::Bool(false));
        data.false_alarm =
            FalseAlarm::from_json(&map.shift_remove("false_alarm").unwrap_or_default());
        data.short_lease = map.shift_remove("short_lease") == Some(json!(1));
        data.bridges = map.shift_remove("bridge").as_ref().and_then(Value::as_u64) == Some(1);
        let reasons = map.shift_remove("pending_restart_reason");
        if map.shift_remove("pending_restart") == Some(Value::Bool(true)) {
            data.pending_restart = Some(reasons.clone().unwrap_or_default().into());
        }
        data.scheduled_restart = map
            .shift_remove("scheduled_restart")
            .as_ref()
            .and_then(ScheduledRestart::from_json);
        data.verdict = map
            .shift_remove("verdict")
            .and_then(|it| serde_json::from_value(it).ok());
        data.problems = Problem::list_from_json(&map.shift_remove("problems").unwrap_or_default());
        let mut field = |key: &str| map.shift_remove(key).unwrap_or_default();
        data.notified = serde_json::from_value(field("notified")).ok();
        data.awaits_candidates = field("catch_up") == 1;
        data.switchover_wait = serde_json::from_value(field("switchover_wait")).ok();
        data.restore_format = serde_json::from_value(field("restore_format")).ok();
        data.upgrade_format = serde_json::from_value(field("upgrade_format")).ok();
        data.upgrade = serde_json::from_value(field("upgrade")).ok();
        data.extra = map;
        data
    }

    fn from_legacy_url(url: &str) -> Self {
        let (conn_url, query) = url.split_once('?').unwrap_or((url, ""));
        let api_url = query
            .split('&')
            .find_map(|pair| pair.strip_prefix("application_name="))
            .filter(|url| !url.is_empty());
        MemberData {
            conn_url: Some(conn_url.to_owned()),
            api_url: api_url.map(str::to_owned),
            ..MemberData::default()
        }
    }

    /// The value as Patroni writes it: flags and unknown values are left out rather than false or null.
    pub fn to_json(&self) -> String {
        let mut map = Map::new();
        let mut put = |key: &str, value: Option<Value>| {
            if let Some(value) = value {
                map.insert(key.to_owned(), value);
            }
        };
        put("conn_url", self.conn_url.as_ref().map(|url| json!(url)));
        put("api_url", self.api_url.as_ref().map(|url| json!(url)));
        put("state", self.state.map(|state| json!(state.as_str())));
        put("role", self.role.map(|role| json!(role.as_str())));
        put(
            "version",
            self.version.as_ref().map(|version| json!(version)),
        );
        put("proxy_url", self.proxy_url.as_ref().map(|url| json!(url)));
        put("site", self.site.as_ref().map(|site| json!(site)));
        put("tags", (!self.tags.is_empty()).then(|| self.tags.to_json()));
        put("pause", self.pause.then_some(Value::Bool(true)));
        put(
            "checkpoint_after_promote",
            self.checkpoint_pending.then_some(Value::Bool(false)),
        );
        put("xlog_location", self.xlog_location.map(|lsn| json!(lsn)));
        put("receive_lsn", self.receive_lsn.map(|lsn| json!(lsn)));
        put("replay_lsn", self.replay_lsn.map(|lsn| json!(lsn)));
        put(
            "replication_state",
            self.replication_state.map(|state| json!(state.as_str())),
        );
        put("timeline", self.timeline.map(|timeline| json!(timeline)));
        if let Some(pending) = &self.pending_restart {
            put("pending_restart", Some(Value::Bool(true)));
            put("pending_restart_reason", Some(json!(pending)));
        }
        put(
            "scheduled_restart",
            self.scheduled_restart
                .as_ref()
                .map(ScheduledRestart::to_json),
        );
        put("release", self.release.as_ref().map(|it| json!(it)));
        put("fence", self.fence.as_ref().map(|fence| json!(fence)));
        put("hang", (!self.hang.is_empty()).then(|| json!(self.hang)));
        put(
            "refused_logins",
            (!self.refused_logins.is_empty()).then(|| json!(self.refused_logins)),
        );
        put(
            "unmanaged_primary",
            self.unmanaged_primary.as_ref().map(|url| json!(url)),
        );
        put("withdrawn", self.withdrawn.as_ref().map(|why| json!(why)));
        put(
            "diverged",
            self.may_have_diverged.then_some(Value::Bool(true)),
        );
        put(
            "replaying_local_wal",
            self.is_replaying_local_wal.then_some(Value::Bool(true)),
        );
        put(
            "slow_replay",
            self.has_replay_lag.then_some(Value::Bool(true)),
        );
        put("restore", self.is_restore.then_some(Value::Bool(true)));
        put("seal", self.seals.then(|| json!(1)));
        put(
            "async_writers",
            self.has_asynchronous_writers.then_some(Value::Bool(true)),
        );
        put("repair", self.lacks_repair.then_some(Value::Bool(false)));
        put("false_alarm", self.false_alarm.map(FalseAlarm::to_json));
        put("bridge", self.bridges.then(|| json!(1)));
        put("catch_up", self.awaits_candidates.then(|| json!(1)));
        put(
            "switchover_wait",
            self.switchover_wait.as_ref().map(|it| json!(it)),
        );
        put("short_lease", self.short_lease.then(|| json!(1)));
        put("restore_format", self.restore_format.map(|it| json!(it)));
        put("upgrade_format", self.upgrade_format.map(|it| json!(it)));
        put("upgrade", self.upgrade.as_ref().map(|it| json!(it)));
        put("verdict", self.verdict.as_ref().map(|it| json!(it)));
        put("notified", self.notified.as_ref().map(|it| json!(it)));
        put(
            "problems",
            (!self.problems.is_empty()).then(|| json!(self.problems)),
        );
        map.extend(
            self.extra
                .iter()
                .map(|(key, value)| (key.clone(), value.clone())),
        );
        Value::Object(map).to_string()
    }

    /// Returns whether an operator may choose this member in a manual failover: `nofailover` is unset, or comes from a temporary
    /// withdrawal.
    pub fn may_be_chosen(&self) -> bool {
        !self.tags.nofailover() || self.withdrawn.is_some()
    }

    /// Where to connect to the server.
    pub fn connection(&self) -> Option<ConnUrl> {
        ConnUrl::parse(self.conn_url.as_deref()?)
    }
}

impl From<Value> for PendingRestart {
    fn from(reasons: Value) -> Self {
        let text = |value: &Value, key: &str| match value.get(key) {
            Some(Value::String(text)) => text.clone(),
            Some(other) => other.to_string(),
            None => String::new(),
        };
        let reasons = reasons.as_object().into_iter().flatten();
        PendingRestart {
            reasons: reasons
                .map(|(name, value)| {
                    (
                        name.clone(),
                        (text(value, "old_value"), text(value, "new_value")),
                    )
                })
                .collect(),
        }
    }
}

/// Parameter to `{old_value, new_value}`.
impl From<PendingRestart> for Value {
    fn from(pending: PendingRestart) -> Value {
        Value::Object(
            pending
                .reasons
                .iter()
                .map(|(name, (old, new))| {
                    (name.clone(), json!({"old_value": old, "new_value": new}))
                })
                .collect(),
        )
    }
}

impl ScheduledRestart {
    fn from_json(value: &Value) -> Option<Self> {
        let mut filters = value.as_object()?.clone();
        let Some(Value::String(schedule)) = filters.shift_remove("schedule") else {
            return None;
        };
        let start_time = filters.shift_remove("postmaster_start_time");
        Some(ScheduledRestart {
            schedule,
            postmaster_start_time: start_time
                .as_ref()
                .and_then(Value::as_str)
                .map(str::to_owned),
            filters,
        })
    }

    /// Returns the JSON for the member key.
    pub fn to_json(&self) -> Value {
        let mut map = Map::new();
        map.insert("schedule".into(), json!(self.schedule));
        if let Some(start_time) = &self.postmaster_start_time {
            map.insert("postmaster_start_time".into(), json!(start_time));
        }
        map.extend(self.filters.clone());
        Value::Object(map)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A replica's key as Patroni 4.1 writes it, with a field of some later version.
    const REPLICA: &str = r#"{"conn_url":"postgres://10.0.0.12:15432/postgres","api_url":"http://10.0.0.12:8008/patroni","state":"running","role":"replica","version":"4.1.4","tags":{"clonefrom":true,"region":"eu-1"},"pause":true,"xlog_location":50331744,"receive_lsn":50331744,"replay_lsn":50331700,"replication_state":"streaming","timeline":1,"pending_restart":true,"pending_restart_reason":{"max_connections":{"old_value":"50","new_value":"61"}},"scheduled_restart":{"schedule":"2040-01-01T00:00:00+01:00","postmaster_start_time":"2026-11-20 23:13:38.535128+00:00","role":"replica"},"from_the_future":[1]}"#;

    #[test]
    fn what_patroni_writes_is_read_and_written_back_whole() {
        let data = MemberData::from_json(REPLICA);
        assert_eq!(data.state, Some(State::Running));
        assert_eq!(data.role, Some(Role::Replica));
        assert_eq!(data.xlog_location, Some(Lsn(50331744)));
        assert!(data.tags.clonefrom() && data.pause && !data.checkpoint_pending);
        let (old, new) = &data.pending_restart.as_ref().unwrap().reasons["max_connections"];
        assert_eq!((old.as_str(), new.as_str()), ("50", "61"));
        let written: Value = serde_json::from_str(&data.to_json()).unwrap();
        assert_eq!(written, serde_json::from_str::<Value>(REPLICA).unwrap());
    }

    #[test]
    fn checkpoint_pending_is_false_or_absent_on_the_wire() {
        let pending = MemberData {
            checkpoint_pending: true,
            ..MemberData::default()
        };
        assert_eq!(pending.to_json(), r#"{"checkpoint_after_promote":false}"#);
        assert!(MemberData::from_json(&pending.to_json()).checkpoint_pending);
        assert!(!MemberData::from_json("{}").checkpoint_pending);
    }

    #[test]
    fn a_member_that_withdrew_itself_may_be_chosen_and_one_that_its_configuration_withdrew_not() {
        let member = |text: &str| MemberData::from_json(text);
        assert!(member("{}").may_be_chosen());
        assert!(!member(r#"{"tags":{"nofailover":true}}"#).may_be_chosen());
        let itself = r#"{"tags":{"nofailover":true},"withdrawn":"my WAL has diverged"}"#;
        assert!(member(itself).may_be_chosen());
        assert_eq!(member(itself).to_json(), itself);
    }

    #[test]
    fn legacy_url_is_read() {
        let data = MemberData::from_json(
            "postgres://h:5433/postgres?application_name=http://h:8008/patroni",
        );
        assert_eq!(data.conn_url.as_deref(), Some("postgres://h:5433/postgres"));
        assert_eq!(data.api_url.as_deref(), Some("http://h:8008/patroni"));
        assert_eq!(MemberData::from_json("garbage"), MemberData::default());
    }

    #[test]
    fn connection_urls() {
        let parse = |url| ConnUrl::parse(url).map(|c| (c.host, c.port, c.database));
        let some = |host: &str, port, db: Option<&str>| {
            Some((host.to_owned(), port, db.map(str::to_owned)))
        };
        assert_eq!(parse("postgres://h/db"), some("h", 5432, Some("db")));
        assert_eq!(parse("postgres://u@h:1"), some("h", 1, None));
        assert_eq!(
            parse("postgres://[fe80::1]:5433/x?y=z"),
            some("fe80::1", 5433, Some("x"))
        );
        assert_eq!(parse("postgres://h:port/db"), None);
        assert_eq!(parse("http://h"), None);
    }

    proptest! {
        #[test]
        fn any_text_is_read(text: String) {
            let _ = MemberData::from_json(&text);
            let _ = ConnUrl::parse(&text);
        }
    }
}
