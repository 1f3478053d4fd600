//! The five requests of `POST /check`, which the key in the body tells apart, and their responses.
//!
//! Each response has `problems`, because a release that does not know the key runs its trials instead.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{items, lenient};
use crate::{ArchivedFile, Lsn, MemberName, PeerContact, Period, Problem, Profile, StoreView};

/// More servers than a site has. Each costs a connection.
const MAX_UPSTREAMS: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum CheckBody {
    /// Log in to each server with the replication role. The response is [`UpstreamResults`].
    Upstreams { upstreams: Vec<UpstreamAddress> },
    /// Open the backup repository. The value has no meaning. The response is [`RepositoryResult`].
    Repository { repository: bool },
    /// Fetch this file from the WAL archive. The response is [`FetchResult`].
    Fetch { fetch: String },
    /// Find what overrides or rejects these PostgreSQL parameters. The response is [`TrialResults`], with only `problems` and `obstacle`.
    Parameters { parameters: Map<String, Value> },
    /// Find a file that would stop a base backup of this member. The value has no meaning. The response is [`TrialResults`], with only `obstacle`.
    BaseBackup { base_backup: bool },
    /// Run all trials. The response is [`TrialResults`].
    Trials(Trials),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamAddress {
    pub host: String,
    pub port: u16,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trials {
    pub profile: bool,
    /// Only the trials that cost little.
    pub routine: bool,
    pub all_databases: bool,
}

impl CheckBody {
    pub const WRONG_FILE: &str = "fetch must be the name of a WAL segment or a history file";

    /// Reads a request. The error is the text of the refusal.
    pub fn from_json(body: Map<String, Value>) -> Result<Self, String> {
        if let Some(list) = body.get("upstreams") {
            let list = Vec::deserialize(list).ok();
            let upstreams = list.filter(|it| it.len() <= MAX_UPSTREAMS).ok_or(format!(
                "upstreams must be a list of at most {MAX_UPSTREAMS} objects with host and port"
            ))?;
            Ok(CheckBody::Upstreams { upstreams })
        } else if body.contains_key("repository") {
            Ok(CheckBody::Repository { repository: true })
        } else if body.contains_key("base_backup") {
            Ok(CheckBody::BaseBackup { base_backup: true })
        } else if let Some(file) = body.get("fetch") {
            let fetch = file.as_str().ok_or(Self::WRONG_FILE)?.into();
            Ok(CheckBody::Fetch { fetch })
        } else if let Some(parameters) = body.get("parameters") {
            let parameters = parameters.as_object().cloned();
            let parameters = parameters.ok_or("parameters must be an object")?;
            Ok(CheckBody::Parameters { parameters })
        } else {
            Ok(CheckBody::Trials(lenient(&body.into())))
        }
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UpstreamResults {
    pub problems: Vec<Problem>,
    pub upstreams: Option<Vec<UpstreamResult>>,
    /// A number that changes with everything that decides on a login to this member.
    pub login_inputs: Option<String>,
}

/// The result of a replication login: the position and the role of the server, or the error.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct UpstreamResult {
    pub address: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub location: Option<Lsn>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accepts_writes: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RepositoryResult {
    pub problems: Vec<Problem>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repository: Option<Stanza>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stanza {
    /// The system identifier of the cluster to which the stanza belongs.
    System(String),
    Error(String),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FetchResult {
    pub problems: Vec<Problem>,
    /// Whether `restore_command` has delivered the file. `None` without that command.
    pub fetched: Option<bool>,
    /// The file at the path in `archive_command`.
    pub stored: Option<ArchivedFile>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TrialResults {
    #[serde(deserialize_with = "items")]
    pub problems: Vec<Problem>,
    /// Why the change or the copy that the request asks about would fail.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    /// The results of this member's requests to the other agents.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peers: Option<BTreeMap<MemberName, PeerContact>>,
    /// Warnings that change no exit status.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<Vec<Problem>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restorable: Option<Vec<Period>>,
    /// The last file that the server has archived. The key is absent if the agent has not looked, and null if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archived: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub store: Option<StoreView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub profile: Option<Profile>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub profile_error: Option<String>,
}
