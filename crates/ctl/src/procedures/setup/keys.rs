//! The authorities of a cluster, and the certificates of one host. No type here has `Debug`.
//!
//! Two authorities decide who may control the cluster, and every `rekey` replaces them. The [`Lasting`] keys are what others rely on:
//! applications, and a second site. They certify no client except for replication, so that site can have them.

use jiff::{SignedDuration, Timestamp};
use primacy_net::Authority;
use serde::{Deserialize, Serialize};

use super::invitation::Role;
use crate::Failure;
use crate::cli::Options;

/// Lifetime of the lasting keys. Their end would force a new root on the applications.
const LASTING_LIFETIME: SignedDuration = SignedDuration::from_hours(24 * 36_500);

/// With one authority, the store would admit routers.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Authorities {
    pub(super) members: Authority,
    pub(super) routers: Authority,
    generation: u32,
    /// `None` in a cluster of release 0.3.0, until its first `rekey`.
    pub(super) lasting: Option<Lasting>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lasting {
    /// The roots of the certificates that PostgreSQL and the routers show to their clients.
    members: Authority,
    routers: Authority,
    replication: Replication,
}

/// The certificate with which all members replicate. Nobody has the key of its root, so no other name can be certified.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Replication {
    pub(super) root: String,
    pub(super) certificate: String,
}

/// The PEM texts of one host.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Keys {
    /// The number of times that `rekey` has run.
    pub(super) generation: u32,
    pub(super) members: String,
    pub(super) routers: String,
    pub(super) host: String,
    /// Members and routers have one if the cluster has [`Lasting`] keys. Otherwise they show `host`.
    pub(super) server: Option<ServerKeys>,
    /// Only members have them.
    pub(super) authorities: Option<Authorities>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ServerKeys {
    pub(super) members: String,
    pub(super) routers: String,
    pub(super) certificate: String,
}

impl Lasting {
    pub(super) fn new() -> Result<Self, Failure> {
        let end = Timestamp::now() + LASTING_LIFETIME;
        Ok(Lasting {
            members: Authority::new("servers", end)?,
            routers: Authority::new("router-servers", end)?,
            replication: Replication::new()?,
        })
    }

    pub(super) fn time_left(&self) -> SignedDuration {
        self.members.end.duration_since(Timestamp::now())
    }
}

impl Replication {
    fn new() -> Result<Self, Failure> {
        let root = Authority::new("replication", Timestamp::now() + LASTING_LIFETIME)?;
        Ok(Replication {
            certificate: root.issue("replicator", &["localhost"], root.end)?,
            root: root.certificate,
        })
    }
}

impl Authorities {
    pub(super) fn new(
        options: &Options,
        generation: u32,
        lasting: Option<Lasting>,
    ) -> Result<Self, Failure> {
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
            lasting,
        })
    }

    /// Returns the lasting keys for the next generation. Only a link to another site keeps the
    /// certificate for replication. In a cluster without lasting keys, applications trust the present authorities.
    pub(super) fn kept(&self, is_linked: bool) -> Result<Lasting, Failure> {
        let lasting = self.lasting.as_ref();
        let (members, routers) = lasting.map_or((&self.members, &self.routers), |it| {
            (&it.members, &it.routers)
        });
        let replication = match lasting.filter(|_| is_linked) {
            Some(lasting) => lasting.replication.clone(),
            None => Replication::new()?,
        };
        Ok(Lasting {
            members: members.clone(),
            routers: routers.clone(),
            replication,
        })
    }

    pub(super) fn issue(
        &self,
        role: Role,
        address: &str,
        client_names: &[String],
    ) -> Result<Keys, Failure> {
        let mut names = vec![address];
        if role != Role::Witness {
            names.extend(client_names.iter().map(String::as_str));
        }
        if role == Role::Router {
            // Applications often have a router on their own host.
            names.extend(["localhost", "127.0.0.1"]);
        }
        let issue = |holder, members: &Authority, routers: &Authority| {
            let issuer = if role == Role::Router {
                routers
            } else {
                members
            };
            issuer.issue(holder, &names, self.members.end)
        };
        let server = |lasting: &Lasting| -> Result<ServerKeys, Failure> {
            Ok(ServerKeys {
                members: lasting.members.certificate.clone(),
                routers: lasting.routers.certificate.clone(),
                certificate: issue("server", &lasting.members, &lasting.routers)?,
            })
        };
        Ok(Keys {
            generation: self.generation,
            members: self.members.certificate.clone(),
            routers: self.routers.certificate.clone(),
            host: issue(role.name(), &self.members, &self.routers)?,
            server: self
                .lasting
                .as_ref()
                .filter(|_| role != Role::Witness)
                .map(server)
                .transpose()?,
            authorities: (role == Role::Member).then(|| self.clone()),
        })
    }
}

impl Keys {
    pub(super) fn lasting(&self) -> Option<&Lasting> {
        self.authorities.as_ref()?.lasting.as_ref()
    }

    pub(super) fn replication(&self) -> Option<&Replication> {
        Some(&self.lasting()?.replication)
    }
}
