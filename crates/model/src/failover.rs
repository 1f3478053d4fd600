use std::fmt;
use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{Timestamp, civil};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::{Cluster, Lsn, MemberName, State, Version, readable_size};

/// The `/failover` key: an operator's request to change the leader. It is a switchover if it names a leader, else a manual failover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailoverRequest {
    /// The leader that must step down.
    pub leader: Option<MemberName>,
    /// The member to promote. The JSON field is `member`.
    pub candidate: Option<MemberName>,
    /// The site of the next leader. A request with a candidate has none.
    pub site: Option<String>,
    /// `None` means immediately.
    pub scheduled_at: Option<ScheduledAt>,
    /// The leader gives up if it expects writes to stop for longer. Patroni ignores the field.
    pub max_downtime: Option<Duration>,
    /// The leader has stopped, and has seen that the candidate has its WAL up to here. Patroni and releases before 0.6.0 ignore the field.
    pub handed_over_at: Option<Lsn>,
    /// The version to compare with when clearing it.
    pub version: Version,
}

/// Why the leader has not stopped PostgreSQL for a switchover yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "cause", rename_all = "kebab-case")]
pub enum SwitchoverWait {
    Replay { member: MemberName, bytes: u64 },
    Promise { member: MemberName },
    Confirmation { member: MemberName },
    Candidate,
}

impl fmt::Display for SwitchoverWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replay { member, bytes } => {
                write!(f, "{member} has {} of WAL to replay", readable_size(*bytes))
            }
            Self::Promise { member } => write!(f, "the failsafe promise of {member} has not ended"),
            Self::Confirmation { member } => write!(f, "{member} has not confirmed the last WAL"),
            Self::Candidate => write!(f, "no member can take over now"),
        }
    }
}

impl Cluster {
    pub fn switchover_wait(&self) -> Option<&SwitchoverWait> {
        self.failover.as_ref()?;
        self.leader_member()?.data.switchover_wait.as_ref()
    }

    /// Returns whether `/failover` has a request without a schedule. A member that has read one has reached the store a moment ago.
    pub fn has_immediate_request(&self) -> bool {
        (self.failover.as_ref()).is_some_and(|it| it.scheduled_at.is_none())
    }

    /// Returns the leader if its running server does not respond. It begins no switchover meanwhile.
    pub fn hung_leader(&self) -> Option<&MemberName> {
        let leader = self.leader_member()?;
        let is_running = leader.data.state == Some(State::Running);
        (is_running && !leader.data.hang.is_empty()).then_some(&leader.name)
    }

    /// Returns whether a switchover may be withdrawn during the leader's checkpoint and drain. If that comes too late, the leader finishes
    /// the handover. Earlier releases would lead again on a new timeline.
    pub fn leader_withdraws_stops(&self) -> bool {
        self.leader_member().is_some_and(|it| {
            matches!(it.data.state, Some(State::Running | State::Stopping))
                && it.data.is_of_release(0, 7)
        })
    }

    /// Returns the switchover that may still be cancelled: it is scheduled, waits for its candidate or for a hung server, or its leader
    /// prepares the stop.
    pub fn cancellable_switchover(&self) -> Option<&FailoverRequest> {
        let request = self.failover.as_ref();
        let has_begun = self
            .leader_member()
            .is_some_and(|it| it.data.awaits_candidates && it.data.state == Some(State::Stopping));
        request.filter(|it| {
            it.scheduled_at.is_some() && !has_begun
                || self.switchover_wait().is_some()
                || it.is_switchover() && self.hung_leader().is_some()
                || it.is_switchover()
                    && it.handed_over_at.is_none()
                    && self.leader_withdraws_stops()
        })
    }
}

/// The time of a scheduled request in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScheduledAt {
    /// A valid timestamp.
    At {
        timestamp: Timestamp,
        /// The original text, for display.
        text: String,
    },
    /// Not a timestamp: the request is cleared.
    Unusable(String),
}

impl ScheduledAt {
    /// Reads ISO 8601, with `T` or a blank between date and time; a missing offset means `zone`.
    pub fn parse(text: &str, zone: &TimeZone) -> Self {
        let trimmed = text.trim();
        let timestamp = trimmed.parse::<Timestamp>().ok().or_else(|| {
            let civil: civil::DateTime = trimmed.parse().ok()?;
            Some(civil.to_zoned_datetime(zone.clone()).ok()?.timestamp())
        });
        match timestamp {
            Some(timestamp) => ScheduledAt::At {
                timestamp,
                text: trimmed.to_owned(),
            },
            None => ScheduledAt::Unusable(text.to_owned()),
        }
    }

    pub fn text(&self) -> &str {
        match self {
            ScheduledAt::At { text, .. } | ScheduledAt::Unusable(text) => text,
        }
    }
}

/// The value that replaces a processed request. The key is never deleted.
pub(crate) const NOTHING_REQUESTED: &str = "{}";

impl FailoverRequest {
    /// The response to a cancellation that has come after the signal to PostgreSQL.
    pub const TOO_LATE: &str = "the switchover has begun, and cannot be cancelled now";
    /// The value that clears the key.
    pub const CLEARED: &str = NOTHING_REQUESTED;

    /// Reads the key: JSON, or the legacy `leader:member` and `leader`. `None` when nothing is requested.
    pub fn parse(text: &str, version: Version) -> Option<Self> {
        let name = |name: &str| (!name.is_empty()).then(|| MemberName::from(name));
        let (mut max_downtime, mut handed_over_at) = (None, None);
        let (leader, candidate, site, scheduled_at) = match serde_json::from_str::<Value>(text) {
            Ok(Value::Object(map)) => {
                let field = |key: &str| map.get(key).and_then(Value::as_str).unwrap_or_default();
                let scheduled_at = match map.get("scheduled_at") {
                    None | Some(Value::Null) => None,
                    Some(Value::String(text)) => Some(ScheduledAt::parse(text, &TimeZone::UTC)),
                    Some(other) => Some(ScheduledAt::Unusable(other.to_string())),
                };
                let seconds = field("max_downtime").parse().ok();
                max_downtime = seconds.and_then(|it| Duration::try_from_secs_f64(it).ok());
                handed_over_at = field("handed_over_at").parse().ok().map(Lsn);
                let site = Some(field("site").to_owned()).filter(|site| !site.is_empty());
                (
                    name(field("leader")),
                    name(field("member")),
                    site,
                    scheduled_at,
                )
            }
            Ok(_) => return None,
            Err(_) => {
                let (leader, candidate) = text.split_once(':').unwrap_or((text, ""));
                (name(leader.trim()), name(candidate.trim()), None, None)
            }
        };
        let meaningful = leader.is_some() || candidate.is_some();
        meaningful.then_some(FailoverRequest {
            leader,
            site: site.filter(|_| candidate.is_none()),
            candidate,
            scheduled_at,
            max_downtime,
            handed_over_at,
            version,
        })
    }

    /// The value to write; absent fields are left out.
    pub fn to_json(
        leader: Option<&str>,
        candidate: Option<&str>,
        site: Option<&str>,
        scheduled_at: Option<&str>,
    ) -> String {
        let mut map = Map::new();
        for (key, value) in [
            ("leader", leader),
            ("member", candidate),
            ("site", site),
            ("scheduled_at", scheduled_at),
        ] {
            if let Some(value) = value.filter(|value| !value.is_empty()) {
                map.insert(key.into(), json!(value));
            }
        }
        Value::Object(map).to_string()
    }

    /// Adds a limit to the result of [`Self::to_json`]. It is a text, as every annotation on Kubernetes.
    pub fn with_max_downtime(json: String, limit: Option<Duration>) -> String {
        let (Some(limit), Ok(Value::Object(mut map))) = (limit, serde_json::from_str(&json)) else {
            return json;
        };
        map.insert(
            "max_downtime".into(),
            json!(limit.as_secs_f64().to_string()),
        );
        Value::Object(map).to_string()
    }

    /// Returns the value of this request without its schedule.
    pub fn immediate_json(&self) -> String {
        let (leader, candidate) = (self.leader.as_deref(), self.candidate.as_deref());
        let json = Self::to_json(leader, candidate, self.site.as_deref(), None);
        Self::with_max_downtime(json, self.max_downtime)
    }

    /// Returns the value with which a stopped leader names its successor.
    pub fn handover_json(leader: &MemberName, successor: &MemberName, position: Lsn) -> String {
        json!({"leader": leader, "member": successor, "handed_over_at": position.0.to_string()})
            .to_string()
    }

    /// Returns whether the request names the leader that must step down.
    pub fn is_switchover(&self) -> bool {
        self.leader.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const V: Version = Version(1);

    #[test]
    fn requests_are_read_in_every_form() {
        let read = |text| FailoverRequest::parse(text, V);
        assert_eq!(read("{}"), None);
        assert_eq!(read(""), None);
        assert_eq!(read("[]"), None);
        let json = read(r#"{"leader":"a","member":"b"}"#).unwrap();
        assert_eq!(json.leader.as_deref(), Some("a"));
        assert_eq!(json.candidate.as_deref(), Some("b"));
        let legacy = read("a:b").unwrap();
        assert_eq!(legacy.candidate.as_deref(), Some("b"));
        assert_eq!(read("a").unwrap().candidate, None);
    }

    #[test]
    fn schedules_are_read_or_marked_unusable() {
        let at = |text: &str| {
            FailoverRequest::parse(&format!(r#"{{"leader":"a","scheduled_at":"{text}"}}"#), V)
                .unwrap()
                .scheduled_at
                .unwrap()
        };
        let expected: Timestamp = "2040-01-01T09:00:00Z".parse().unwrap();
        for text in [
            "2040-01-01T10:00:00+01:00",
            "2040-01-01 10:00+01",
            "2040-01-01T09:00",
        ] {
            match at(text) {
                ScheduledAt::At { timestamp, .. } => assert_eq!(timestamp, expected, "{text}"),
                other => panic!("{text}: {other:?}"),
            }
        }
        assert!(matches!(at("tomorrow"), ScheduledAt::Unusable(_)));
    }

    proptest! {
        #[test]
        fn any_text_is_read(text: String) {
            let _ = FailoverRequest::parse(&text, V);
        }

        #[test]
        fn what_is_written_is_read(leader in "[a-z]{0,5}", candidate in "[a-z]{0,5}") {
            let text = FailoverRequest::to_json(Some(&leader), Some(&candidate), None, None);
            let read = FailoverRequest::parse(&text, V);
            prop_assert_eq!(read.as_ref().and_then(|r| r.leader.as_deref()), Some(leader.as_str()).filter(|l| !l.is_empty()));
            prop_assert_eq!(read.as_ref().and_then(|r| r.candidate.as_deref()), Some(candidate.as_str()).filter(|c| !c.is_empty()));
        }
    }
}
