//! Everything that a host needs to join. It is a lasting credential, so no type here has `Debug`, and no error quotes it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use primacy_config::HostPort;
use serde::{Deserialize, Serialize};

use super::envelope::{self, MAX_BYTES};
use super::keys::Keys;
use super::pass::Pass;
use super::second_site::SecondSite;
use crate::Failure;

/// None has the name of the system user `primacy`, which a rule with `peer` would admit.
pub(super) const DEDICATED_ROLES: [&str; 3] =
    ["primacy_admin", "primacy_replicator", "primacy_router"];

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Role {
    Member,
    Router,
    Witness,
}

impl Role {
    pub(super) fn name(self) -> &'static str {
        match self {
            Role::Member => "member",
            Role::Router => "router",
            Role::Witness => "witness",
        }
    }
}

/// What `init` fixes for all hosts.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Blueprint {
    pub(super) scope: String,
    /// Distinguishes two clusters with the same name.
    pub(super) id: String,
    pub(super) data_dir: Option<PathBuf>,
    pub(super) port: u16,
    pub(super) api_port: u16,
    pub(super) store_port: u16,
    pub(super) router_port: u16,
    /// Every member needs them.
    #[serde(default)]
    pub(super) locales: Vec<String>,
    /// Members also listen on the loopback.
    #[serde(default)]
    pub(super) listens_locally: bool,
    /// Hosts get `ctl.strict_exit_codes`. The scripts of an older cluster may depend on Patroni's exit codes.
    #[serde(default)]
    pub(super) strict_exit_codes: bool,
    /// The choices of `init --tune`.
    #[serde(default)]
    pub(super) sizes: super::tuning::Sizes,
    /// Set if the first member had clients before.
    pub(super) adoption: Option<Inheritance>,
}

/// What all hosts need to know about an adopted server.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Inheritance {
    /// The root of the certificate that the server has kept.
    pub(super) server_root: String,
    /// That certificate does not name the server's address.
    pub(super) lacks_address: bool,
    /// The authorities of the certificates with which clients log in.
    pub(super) client_roots: String,
}

impl Blueprint {
    /// Returns the superuser, the replication role, and the role of routers. Over TCP, they can log in only with a certificate. So
    /// they must not be roles that existing clients use.
    pub(super) fn roles(&self) -> [&'static str; 3] {
        match self.adoption {
            Some(_) => DEDICATED_ROLES,
            None => ["postgres", "replicator", "router"],
        }
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Invitation {
    pub(super) cluster: Blueprint,
    pub(super) role: Role,
    pub(super) address: String,
    pub(super) major: u32,
    /// The addresses of other hosts.
    pub(super) contacts: Vec<String>,
    /// The names under which applications reach the cluster.
    #[serde(default)]
    pub(super) client_names: Vec<String>,
    pub(super) keys: Keys,
    /// The keys for a renewal, if the authorities of `keys` end early. Releases up to 0.4.0 would take them for those of a `rekey`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) extended_keys: Option<Keys>,
    /// The content of `pgbackrest.conf`.
    pub(super) backup_config: Option<Content>,
}

/// The exact content of a file. A passphrase may have any encoding.
#[derive(Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum Content {
    Text(String),
    Bytes(Vec<u8>),
}

impl Content {
    /// Returns `None` only if the file does not exist.
    pub(super) fn read(path: &Path) -> Result<Option<Self>, Failure> {
        match primacy_config::file::read(path, MAX_BYTES) {
            Err(error) if error.kind() == ErrorKind::NotFound && !path.is_symlink() => Ok(None),
            Err(error) => Err(Failure::file("read", path)(error)),
            Ok(bytes) => Ok(Some(match String::from_utf8(bytes) {
                Ok(text) => Content::Text(text),
                Err(error) => Content::Bytes(error.into_bytes()),
            })),
        }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Content::Text(text) => text.as_bytes(),
            Content::Bytes(bytes) => bytes,
        }
    }
}

impl Invitation {
    /// Format 2 adds [`Content::Bytes`], and format 3 the lasting keys, the client names, and the other messages. Release 0.3.0 reads only format 1.
    pub(super) fn format(&self) -> u32 {
        match self.backup_config {
            _ if self.keys.server.is_some() || !self.client_names.is_empty() => 3,
            Some(Content::Bytes(_)) => 2,
            _ => 1,
        }
    }
}

/// What `invite` writes.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum Message {
    Host(Box<Invitation>),
    SecondSite { second_site: Box<SecondSite> },
    Pass { pass: Pass },
}

impl Message {
    pub(super) fn text(&self) -> String {
        let format = match self {
            Message::Host(invitation) => invitation.format(),
            _ => 3,
        };
        envelope::wrap(format, &serde_json::json!(self))
    }

    /// Returns `None` if the input has no invitation.
    pub(super) fn parse(input: &[u8]) -> Result<Option<Self>, Failure> {
        let Some(content) = envelope::unwrap(input)? else {
            return Ok(None);
        };
        let message = serde_json::from_value(content).map_err(|_| envelope::damaged())?;
        let cluster = match &message {
            Message::Host(invitation) => &invitation.cluster,
            Message::SecondSite { second_site } => &second_site.cluster,
            Message::Pass { .. } => return Ok(Some(message)),
        };
        super::requirements::name("cluster", &cluster.scope)?;
        Ok(Some(message))
    }
}

pub(super) fn endpoint(host: &str, port: u16) -> String {
    HostPort {
        host: host.into(),
        port,
    }
    .to_string()
}
