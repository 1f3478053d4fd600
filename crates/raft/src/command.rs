//! Log entries and their results.
//!
//! These types are stored on disk and cross the wire between releases: fields are added with a default,
//! never renamed.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use primacy_dcs as dcs;
use primacy_model::{Session, Version};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::level::is_zero;

/// Group time in milliseconds; see the crate documentation.
pub(crate) type Millis = u64;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Command {
    /// The leader epoch in which the command was proposed. The command has no effect in any other epoch.
    pub(crate) reign: u64,
    /// Group time at which the leader proposed the command.
    pub(crate) at: Millis,
    pub(crate) action: Action,
    /// Every member understands this level: see [`crate::level`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) level: u32,
}

/// openraft logs its entries in this form, which omits the values, because they may contain passwords.
impl std::fmt::Display for Command {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a command of epoch {} at {} ms", self.reign, self.at)
    }
}

/// The effect of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Action {
    /// Begins a leader epoch. `group` becomes the group's name if it has none yet.
    Lead { group: String },
    /// Advances group time, so that leases expire.
    Tick,
    /// The surviving member replaces the former group with this one ([`crate::recovery`]). Level 1.
    Replace { group: String },
    /// A client's request.
    Serve { id: RequestId, op: Op },
}

/// Identifies a request across retries.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct RequestId {
    /// One per store handle, random.
    pub(crate) client: String,
    /// Counts the client's requests.
    pub(crate) seq: u64,
    /// The client has completed or abandoned all requests below this number. Their results may be discarded, and delayed copies of them
    /// must not be applied.
    pub(crate) settled: u64,
}

/// A request that changes something.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Op {
    Put {
        key: String,
        value: Blob,
        lease: Option<String>,
        condition: Condition,
    },
    Delete {
        key: String,
        condition: Condition,
    },
    GrantLease {
        ttl: Millis,
    },
    RenewLease {
        lease: String,
    },
    RevokeLease {
        lease: String,
    },
    DeletePrefix {
        prefix: String,
    },
    /// Makes all changes if every key has its version (`None`: does not exist), and none of them otherwise. Level 1.
    WriteAll {
        conditions: Vec<(String, Option<u64>)>,
        changes: Vec<Change>,
    },
    /// Members of this former group no longer take part ([`crate::recovery`]). Level 1.
    ReplaceGroup {
        group: String,
    },
}

/// [`dcs::Change`] of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    Put {
        key: String,
        value: Blob,
        lease: Option<String>,
    },
    Delete {
        key: String,
    },
}

/// [`dcs::Condition`] on the wire.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Condition {
    Always,
    Absent,
    Version(u64),
    Value(Blob),
    Holds { key: String, value: Blob },
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// Success without a value.
    Noted,
    /// The leader epoch began at group time `now`.
    Led {
        reign: u64,
        now: Millis,
    },
    /// Not applied: another leader epoch has begun since the command was proposed.
    Superseded,
    /// Not applied, because the client abandoned the request. An earlier copy may have been applied.
    Forgotten,
    Done {
        version: u64,
    },
    ConditionFailed,
    Granted {
        lease: String,
    },
    Renewed,
    #[serde(rename = "Lapsed")]
    Expired,
    /// A put names a lease that is gone.
    NoSuchLease,
    /// Refused permanently.
    Refused {
        reason: String,
    },
}

/// Bytes, as base64 in JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Blob(pub(crate) Vec<u8>);

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = String::deserialize(from)?;
        STANDARD
            .decode(text)
            .map(Blob)
            .map_err(serde::de::Error::custom)
    }
}

impl From<dcs::Condition> for Condition {
    fn from(condition: dcs::Condition) -> Self {
        match condition {
            dcs::Condition::Always => Condition::Always,
            dcs::Condition::Absent => Condition::Absent,
            dcs::Condition::Version(Version(version)) => Condition::Version(version),
            dcs::Condition::Value(value) => Condition::Value(Blob(value)),
            dcs::Condition::Holds { key, value } => Condition::Holds {
                key,
                value: Blob(value),
            },
        }
    }
}

impl From<&(String, dcs::Change)> for Change {
    fn from((key, change): &(String, dcs::Change)) -> Self {
        let key = key.clone();
        match change {
            dcs::Change::Put { value, lease } => Change::Put {
                key,
                value: Blob(value.clone()),
                lease: lease.as_ref().map(|Session(id)| id.clone()),
            },
            dcs::Change::Delete => Change::Delete { key },
        }
    }
}

impl From<dcs::Write> for Op {
    fn from(write: dcs::Write) -> Self {
        let dcs::Write {
            key,
            change,
            condition,
        } = write;
        let condition = condition.into();
        match change {
            dcs::Change::Put { value, lease } => Op::Put {
                key,
                value: Blob(value),
                lease: lease.map(|Session(id)| id),
                condition,
            },
            dcs::Change::Delete => Op::Delete { key, condition },
        }
    }
}
