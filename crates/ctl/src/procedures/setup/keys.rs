//! The authorities of a cluster, and the certificates of one host. No type here has `Debug`.

use jiff::{SignedDuration, Timestamp};
use primacy_net::Authority;
use serde::{Deserialize, Serialize};

use super::invitation::Role;
use crate::Failure;
use crate::cli::Options;

/// With one authority, the store would admit routers.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Authorities {
    pub(super) members: Authority,
    pub(super) routers: Authority,
    generation: u32,
}

/// The PEM texts of one host.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Keys {
    /// The number of times that `rekey` has run.
    pub(super) generation: u32,
    pub(super) members: String,
    pub(super) routers: String,
    pub(super) host: String,
    /// Only members have them.
    pub(super) authorities: Option<Authorities>,
}

impl Authorities {
    pub(super) fn new(options: &Options, generation: u32) -> Result<Self, Failure> {
        let days = options.parsed("valid-for", "days, from 1 to 36500", |it| {
            it.parse::<i64>()
                .ok()
                .filter(|it| (1..=36_500).contains(it))
        })?;
        let end = Timestamp::now() + SignedDuration::from_hours(24 * days.unwrap_or(3650));
        Ok(Authorities {
            members: Authority::new("members", end)?,
            routers: Authority::new("routers", end)?,
            generation,
        })
    }

    pub(super) fn issue(&self, role: Role, address: &str) -> Result<Keys, Failure> {
        Ok(Keys {
            generation: self.generation,
            members: self.members.certificate.clone(),
            routers: self.routers.certificate.clone(),
            host: match role {
                // Applications often have a router on their own host.
                Role::Router => self
                    .routers
                    .issue(role.name(), &[address, "localhost", "127.0.0.1"])?,
                _ => self.members.issue(role.name(), &[address])?,
            },
            authorities: (role == Role::Member).then(|| self.clone()),
        })
    }
}
