//! The authorities of a cluster, and the certificates of one host. No type here has `Debug`.
//!
//! Two authorities decide who may control the cluster, and every `rekey` replaces them. The [`Lasting`] keys are what others rely on:
//! applications, and a second site. They certify no client except for replication, so that site can have them.
//!
//! Only the hosts' certificates need a renewal. Up to release 0.4.0, the authorities ended with them, so a renewal extends those.

use jiff::{SignedDuration, Timestamp};
use primacy_net::{Authority, Validity};
use serde::{Deserialize, Serialize};

use super::invitation::Role;
use crate::Failure;
use crate::cli::Options;

/// Lifetime of the authorities. Their end would force a new root on applications, load balancers, and monitoring.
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

/// Returns the lifetime of the hosts' certificates that the operator requests.
pub(super) fn requested_lifetime(options: &Options) -> Result<SignedDuration, Failure> {
    let days = options.parsed("valid-for", "days, from 1 to 36500", |it| {
        it.parse::<i64>()
            .ok()
            .filter(|it| (1..=36_500).contains(it))
    })?;
    Ok(SignedDuration::from_hours(24 * days.unwrap_or(3650)))
}

pub(super) fn validity(certificate: &str) -> Result<Validity, Failure> {
    Validity::of_pem(certificate.as_bytes()).ok_or_else(|| {
        Failure::refused("a certificate in the invitation or in setup.json is damaged. Use an invitation of another member")
    })
}

fn lifetime(certificate: &Validity) -> SignedDuration {
    certificate
        .end
        .duration_since(Authority::issued_at(certificate))
}

fn is_short_lived(authority: &Validity) -> bool {
    lifetime(authority) < LASTING_LIFETIME / 2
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
    pub(super) fn new(generation: u32, lasting: Option<Lasting>) -> Result<Self, Failure> {
        let end = Timestamp::now() + LASTING_LIFETIME;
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

    /// Returns the same authorities, each with the full lifetime.
    pub(super) fn extended(&self) -> Result<Self, Failure> {
        let mut all = self.clone();
        let roots = (all.lasting.iter_mut()).flat_map(|it| [&mut it.members, &mut it.routers]);
        for authority in roots.chain([&mut all.members, &mut all.routers]) {
            if is_short_lived(&validity(&authority.certificate)?) {
                *authority = authority.extended(Timestamp::now() + LASTING_LIFETIME)?;
            }
        }
        Ok(all)
    }

    pub(super) fn issue(
        &self,
        role: Role,
        address: &str,
        client_names: &[String],
        lifetime: SignedDuration,
    ) -> Result<Keys, Failure> {
        let end = Timestamp::now() + lifetime;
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
            issuer.issue(holder, &names, end.min(self.members.end))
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
    /// Returns the `--valid-for` of this generation. A short-lived authority had that lifetime, and has cut the host's short.
    pub(super) fn lifetime(&self) -> Result<SignedDuration, Failure> {
        let authority = Some(validity(&self.members)?).filter(is_short_lived);
        Ok(lifetime(&authority.unwrap_or(validity(&self.host)?)))
    }

    /// Returns whether the last third of the certificate's lifetime has begun. The agents warn later than that.
    pub(super) fn is_due(&self, now: Timestamp) -> Result<bool, Failure> {
        let left = validity(&self.host)?.end.duration_since(now);
        Ok(left.is_negative() || left < self.lifetime()? / 3)
    }

    /// Returns the first end of an authority that needs an extension.
    pub(super) fn early_end(&self) -> Option<Timestamp> {
        let roots = (self.server.iter().map(|it| &it.members)).chain([&self.members]);
        let roots = roots.filter_map(|it| validity(it).ok());
        roots.filter(is_short_lived).map(|it| it.end).min()
    }

    pub(super) fn lasting(&self) -> Option<&Lasting> {
        self.authorities.as_ref()?.lasting.as_ref()
    }

    pub(super) fn replication(&self) -> Option<&Replication> {
        Some(&self.lasting()?.replication)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: SignedDuration = SignedDuration::from_hours(24);

    fn issue(authorities: &Authorities, days: i32) -> Keys {
        authorities
            .issue(Role::Member, "pg1", &[], DAY * days)
            .unwrap()
    }

    fn days(keys: &Keys) -> i64 {
        (keys.lifetime().unwrap() + DAY / 2).as_hours() / 24
    }

    #[test]
    fn a_certificate_is_due_in_its_last_third() {
        let keys = issue(&Authorities::new(0, None).unwrap(), 90);
        assert_eq!((days(&keys), keys.early_end()), (90, None));
        for (age, expected) in [(0, false), (59, false), (61, true), (91, true)] {
            assert_eq!(keys.is_due(Timestamp::now() + DAY * age).unwrap(), expected);
        }
    }

    #[test]
    fn extended_authorities_stay_the_same_ones() {
        let short = |purpose| Authority::new(purpose, Timestamp::now() + DAY * 90).unwrap();
        let released = Authorities {
            members: short("members"),
            routers: short("routers"),
            generation: 0,
            lasting: None,
        };
        let late = issue(&released, 10);
        assert!(days(&late) == 90 && late.early_end().is_some());
        let rekeyed = Authorities::new(1, Some(released.kept(false).unwrap())).unwrap();
        for former in [released, rekeyed] {
            assert!(issue(&former, 90).early_end().is_some());
            let extended = former.extended().unwrap();
            assert!(extended.members == former.members && extended.lasting == former.lasting);
            let keys = issue(&extended, 200);
            assert_eq!((days(&keys), keys.early_end()), (200, None));
        }
    }
}
