//! Configuration of a member or client.

use std::path::PathBuf;

use primacy_config::Secret;
use primacy_config::local::{RaftSection, RaftTimings, RaftTls};
use sha2::{Digest, Sha256};

/// The `raft` section of the configuration.
#[derive(Clone, Debug)]
pub struct RaftConfig {
    /// This member's `host:port` as every other member spells it. `None`: not a member; see
    /// [`crate::RaftClient`].
    pub self_addr: Option<String>,
    /// The listen address. Defaults to `self_addr`.
    pub bind_addr: Option<String>,
    /// The other members, each `host:port`.
    pub partner_addrs: Vec<String>,
    /// Whether members without files create a store.
    pub create: bool,
    /// Whether the host's PostgreSQL data has already run under a store. That store may still exist, so only a recovery replaces it.
    pub had_store: bool,
    /// The directory of the member's file.
    pub data_dir: PathBuf,
    /// The shared secret that authenticates members and clients.
    pub password: Option<Secret>,
    pub timings: RaftTimings,
    pub tls: Option<RaftTls>,
    /// The feature level that the member reports; see [`crate::level`].
    #[cfg(test)]
    pub(crate) level: u32,
}

impl From<&RaftSection> for RaftConfig {
    fn from(section: &RaftSection) -> Self {
        let partners = section.partner_addrs.iter();
        RaftConfig {
            self_addr: section.self_addr.as_ref().map(ToString::to_string),
            bind_addr: section.bind_addr.as_ref().map(ToString::to_string),
            partner_addrs: partners.map(ToString::to_string).collect(),
            create: section.create,
            had_store: false,
            data_dir: section.data_dir.clone(),
            password: section.password.clone(),
            timings: section.timings,
            tls: section.tls.clone(),
            #[cfg(test)]
            level: crate::level::LEVEL,
        }
    }
}

impl RaftConfig {
    pub(crate) fn password(&self) -> &str {
        self.password.as_ref().map_or("", Secret::expose)
    }

    /// Every member's address, sorted: the set that all members must agree on.
    pub(crate) fn members(&self) -> Vec<String> {
        let mut all: Vec<String> = self
            .partner_addrs
            .iter()
            .chain(&self.self_addr)
            .map(|a| canonical(a))
            .collect();
        all.sort();
        all.dedup();
        all
    }
}

/// Normalizes an address, so that spellings can be compared.
pub(crate) fn canonical(addr: &str) -> String {
    addr.trim().to_lowercase()
}

/// Derives a member's node id from its address. The result must be the same on every host and in every release.
pub fn node_id(addr: &str) -> u64 {
    let digest = Sha256::digest(canonical(addr).as_bytes());
    digest
        .iter()
        .take(8)
        .fold(0, |id, byte| id << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use primacy_config::WitnessConfig;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_member_is_what_the_section_says() {
        let section = json!({
            "self_addr": "10.0.0.1:2380", "bind_addr": "0.0.0.0:2380", "partner_addrs": ["10.0.0.2:2380"],
            "data_dir": "/raft", "password": "secret", "append_entries_period": 0.2, "min_timeout": 0.7,
        });
        let section = WitnessConfig::from_local(json!({ "raft": section })).unwrap();
        let config = RaftConfig::from(&section.raft);
        assert_eq!(config.members(), ["10.0.0.1:2380", "10.0.0.2:2380"]);
        assert_eq!(config.bind_addr.as_deref(), Some("0.0.0.0:2380"));
        assert_eq!(config.data_dir, PathBuf::from("/raft"));
        assert_eq!(config.password(), "secret");
        assert_eq!(config.timings, section.raft.timings);
        assert_eq!(config.timings.min_timeout.as_millis(), 700);
    }
}
