//! Everything that a host needs to join. It is a lasting credential, so no type here has `Debug`, and no error quotes it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use itertools::Itertools;
use primacy_config::HostPort;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::keys::Keys;
use crate::Failure;
use crate::error::refuse;

const MAGIC: &str = "primacy-invitation";
/// Format 2 adds [`Content::Bytes`]. An invitation without them has format 1, which release 0.3.0 reads.
const FORMAT: u32 = 2;

/// Maximum bytes of an invitation, and of a file in it. A usual invitation has 7 kB.
pub(super) const MAX_BYTES: usize = 1 << 20;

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
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Invitation {
    pub(super) cluster: Blueprint,
    pub(super) role: Role,
    pub(super) address: String,
    pub(super) major: u32,
    /// The addresses of other hosts.
    pub(super) contacts: Vec<String>,
    pub(super) keys: Keys,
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
    pub(super) fn text(&self) -> String {
        let json = serde_json::json!(self).to_string();
        let lines = json
            .as_bytes()
            .chunks(57)
            .map(|it| STANDARD.encode(it))
            .join("\n");
        let format = match self.backup_config {
            Some(Content::Bytes(_)) => FORMAT,
            _ => 1,
        };
        format!("{MAGIC} {format} {:x}\n{lines}\n", Sha256::digest(&json))
    }

    pub(super) fn parse(text: &str) -> Result<Self, Failure> {
        // A login script may have printed a greeting before it.
        let Some((_, rest)) = text.split_once(MAGIC) else {
            refuse!(
                "the input is not an invitation. Pipe the output of `primacy invite` into this command"
            );
        };
        let mut words = rest.split_whitespace();
        if words.next().and_then(|it| it.parse().ok()) > Some(FORMAT) {
            refuse!("the invitation is from a later release. Upgrade Primacy on this host");
        }
        let checksum = words.next().unwrap_or_default();
        let json = STANDARD
            .decode(words.join(""))
            .ok()
            .filter(|it| format!("{:x}", Sha256::digest(it)) == checksum);
        let invitation: Option<Self> = json.and_then(|it| serde_json::from_slice(&it).ok());
        let invitation = invitation.ok_or_else(|| {
            Failure::refused("the invitation is damaged. Run `primacy invite` again")
        })?;
        super::requirements::name("cluster", &invitation.cluster.scope)?;
        Ok(invitation)
    }
}

pub(super) fn endpoint(host: &str, port: u16) -> String {
    HostPort {
        host: host.into(),
        port,
    }
    .to_string()
}
