//! Access control for protected requests. The only I/O is the resolution of host names.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ipnet::IpNet;
use primacy_config::local::{RestApi, VerifyClient};
use primacy_model::Secret;
use primacy_net::Certified;
use tokio::time::Instant;

use super::answer::Answer;

/// Maximum time to resolve one host name, so that an unresponsive resolver cannot block a request.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for which routers may use a replaced password. An operator reloads them within it.
const OLD_PASSWORD_MAX_AGE: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(crate) struct Access {
    /// Whether the allowlist has entries. It restricts access even if none of them could be resolved.
    listed: bool,
    networks: Vec<IpNet>,
    include_members: bool,
    certificate: bool,
    authorization: Option<Expected>,
    router: Option<Expected>,
    /// The passwords from before the last reloads, each with the end of its use.
    replaced: Vec<(Expected, Instant)>,
    pub(crate) is_guarded: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Caller<'a> {
    pub(crate) address: IpAddr,
    pub(crate) certificate: Certified,
    /// The request is one that a router may send.
    pub(crate) is_routing: bool,
    pub(crate) authorization: Option<&'a [u8]>,
}

impl Access {
    /// Builds the rules and resolves the allowlist. Logs and skips invalid entries.
    pub(crate) async fn new(section: &RestApi) -> Self {
        let mut networks = Vec::new();
        for entry in &section.allowlist {
            if entry.contains('/') {
                match network(entry) {
                    Some(network) => networks.push(network),
                    None => tracing::error!(
                        "Invalid value \"{entry}\" in the allowlist: expected an address and a prefix length"
                    ),
                }
            } else {
                let addresses = resolve(entry).await.into_iter();
                networks.extend(addresses.map(|address| IpNet::from(address.to_canonical())));
            }
        }
        Access {
            listed: !section.allowlist.is_empty(),
            router: section
                .router_password
                .as_ref()
                .map(|it| Expected::new("router", it.expose())),
            replaced: Vec::new(),
            is_guarded: section.is_guarded(),
            networks,
            include_members: section.allowlist_include_members,
            certificate: section.certfile.is_some() && section.verify_client != VerifyClient::None,
            authorization: section
                .authentication
                .as_ref()
                .map(|auth| Expected::new(&auth.username, auth.password.expose())),
        }
    }

    /// Lets routers continue with the passwords of the `former` rules for a time.
    pub(crate) fn succeed(&mut self, former: &Access) {
        let now = Instant::now();
        let last = former
            .authorization
            .iter()
            .chain(&former.router)
            .map(|it| (it.clone(), now + OLD_PASSWORD_MAX_AGE));
        self.replaced = former
            .replaced
            .iter()
            .filter(|it| now < it.1)
            .cloned()
            .chain(last)
            .collect();
    }

    fn is_routers(&self, given: &[u8]) -> bool {
        let replaced = self.replaced.iter().filter(|it| Instant::now() < it.1);
        self.router
            .iter()
            .chain(replaced.map(|it| &it.0))
            .any(|it| it.is(given))
    }

    /// Returns whether [`Access::check`] needs the members' addresses, which must be resolved for each request.
    pub(crate) fn needs_members(&self, address: IpAddr) -> bool {
        self.include_members && !self.is_listed(address)
    }

    /// Returns the response for the first failed check.
    pub(crate) fn check(&self, caller: Caller<'_>, members: &[IpAddr]) -> Result<(), Answer> {
        if !self.admits(caller.address, members) {
            return Err(Answer::text(403, "Access is denied"));
        }
        if caller.certificate == Certified::Guest {
            return caller.is_routing.then_some(()).ok_or_else(|| {
                Answer::text(
                    403,
                    "the certificate of a router does not permit this request",
                )
            });
        }
        if self.certificate && caller.certificate == Certified::No {
            return Err(Answer::text(403, "client certificate required"));
        }
        let refusal = match (&self.authorization, caller.authorization) {
            (None, _) => return Ok(()),
            (Some(_), None) => "no auth header received",
            (Some(expected), Some(given))
                if expected.is(given) || caller.is_routing && self.is_routers(given) =>
            {
                return Ok(());
            }
            (Some(_), Some(_)) => "not authenticated",
        };
        Err(Answer::text(401, refusal).with_header("WWW-Authenticate", "Basic realm=\"Patroni\""))
    }

    /// Returns whether the address passes `allowlist` and `allowlist_include_members`.
    pub(crate) fn admits(&self, address: IpAddr, members: &[IpAddr]) -> bool {
        // A dual-stack socket reports an IPv4 client as `::ffff:a.b.c.d`.
        let address = address.to_canonical();
        let is_member = members.iter().any(|it| it.to_canonical() == address);
        !(self.listed || self.include_members)
            || self.include_members && is_member
            || self.is_listed(address)
    }

    fn is_listed(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.networks.iter().any(|it| it.contains(&address))
    }
}

/// All addresses of a host. Failures are logged.
pub(crate) async fn resolve(host: &str) -> Vec<IpAddr> {
    let failed = |reason: &String| tracing::error!("Failed to resolve {}: {reason}", host.trim());
    lookup(host).await.inspect_err(failed).unwrap_or_default()
}

pub(super) async fn lookup(host: &str) -> Result<Vec<IpAddr>, String> {
    if let Some(address) = literal(host) {
        return Ok(vec![address]);
    }
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    match primacy_net::resolve(host.trim(), 0, deadline).await {
        Ok(found) => Ok(found.iter().map(std::net::SocketAddr::ip).collect()),
        Err(error) => Err(error.to_string()),
    }
}

/// Returns the address if `host` is one.
pub(super) fn literal(host: &str) -> Option<IpAddr> {
    host.trim().trim_matches(['[', ']']).parse().ok()
}

/// Parses `10.0.0.0/16`, `10.0.0.0/255.255.0.0`, or `fd00::/8`. Bits beyond the prefix may be set.
fn network(text: &str) -> Option<IpNet> {
    let (address, prefix) = text.trim().split_once('/')?;
    let address: IpAddr = address.trim().parse().ok()?;
    match prefix.trim().parse::<Ipv4Addr>() {
        Ok(mask) if address.is_ipv4() => IpNet::with_netmask(address, mask.into()).ok(),
        _ => IpNet::new(address, prefix.trim().parse().ok()?).ok(),
    }
}

/// The only `Authorization` header that is accepted.
#[derive(Clone, Debug)]
struct Expected(Secret);

impl Expected {
    fn new(username: &str, password: &str) -> Self {
        let credentials = STANDARD.encode(format!("{username}:{password}"));
        Expected(Secret::new(format!("Basic {credentials}")))
    }

    /// Compares in constant time.
    fn is(&self, given: &[u8]) -> bool {
        let expected = self.0.expose().as_bytes();
        let pairs = expected.iter().zip(given);
        let differing = pairs.fold(0, |differing, (a, b)| differing | (a ^ b));
        std::hint::black_box(differing) == 0 && expected.len() == given.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn networks(entries: &[&str]) -> Vec<IpNet> {
        entries
            .iter()
            .map(|entry| network(entry).unwrap())
            .collect()
    }

    fn address(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn networks_contain() {
        let cases = [
            ("10.1.2.3/16", "10.1.255.1", true),
            ("10.1.2.3/16", "10.2.0.1", false),
            ("10.1.0.0/255.255.0.0", "10.1.9.9", true),
            ("0.0.0.0/0", "192.0.2.1", true),
            ("0.0.0.0/0", "fd00::1", false),
            ("::/0", "fd00::1", true),
            ("fd00::/8", "fdff::1", true),
            ("fd00::/8", "fe00::1", false),
            ("192.0.2.1/32", "192.0.2.1", true),
        ];
        for (network, client, expected) in cases {
            assert_eq!(
                networks(&[network])[0].contains(&address(client)),
                expected,
                "{network} {client}"
            );
        }
        for entry in [
            "10.0.0.0/33",
            "x/8",
            "10.0.0.0/",
            "10.0.0.0/255.0.255.0",
            "::/129",
        ] {
            assert_eq!(network(entry), None, "{entry}");
        }
    }

    #[test]
    fn first_failure_answers() {
        let access = Access {
            listed: true,
            networks: networks(&["10.0.0.0/8"]),
            include_members: true,
            certificate: true,
            authorization: Some(Expected::new("patroni", "p:w")),
            ..Access::default()
        };
        let members = [address("192.0.2.7")];
        let good = STANDARD.encode("patroni:p:w");
        let good = format!("Basic {good}");
        let lower = good.replace("Basic", "basic");
        let check = |client: &str, certificate, authorization: Option<&str>| {
            let authorization = authorization.map(str::as_bytes);
            let caller = Caller {
                address: address(client),
                certificate: if certificate {
                    Certified::Fully
                } else {
                    Certified::No
                },
                is_routing: false,
                authorization,
            };
            match access.check(caller, &members) {
                Ok(()) => (200, String::new()),
                Err(Answer::Text { code, text, .. }) => {
                    (code, String::from_utf8_lossy(&text).into_owned())
                }
                Err(other) => panic!("{other:?}"),
            }
        };
        let good = Some(good.as_str());
        let cases = [
            ("192.0.2.1", true, good, 403, "Access is denied"),
            ("192.0.2.7", true, good, 200, ""),
            ("10.9.9.9", false, good, 403, "client certificate required"),
            ("10.9.9.9", true, None, 401, "no auth header received"),
            (
                "10.9.9.9",
                true,
                Some("Basic xyz"),
                401,
                "not authenticated",
            ),
            ("10.9.9.9", true, Some(""), 401, "not authenticated"),
            ("10.9.9.9", true, Some(&lower), 401, "not authenticated"),
            ("10.9.9.9", true, good, 200, ""),
            ("::ffff:10.9.9.9", true, good, 200, ""),
        ];
        for (client, certificate, authorization, code, text) in cases {
            let expected = (code, text.to_owned());
            assert_eq!(
                check(client, certificate, authorization),
                expected,
                "{client} {authorization:?}"
            );
        }
    }

    #[test]
    fn nothing_configured_lets_everybody_in() {
        let caller = Caller {
            address: address("192.0.2.1"),
            certificate: Certified::No,
            is_routing: false,
            authorization: None,
        };
        assert_eq!(Access::default().check(caller, &[]), Ok(()));
        assert!(!Access::default().needs_members(caller.address));
    }

    proptest! {
        #[test]
        fn any_entry_is_taken_or_refused(text in "\\PC{0,20}|[0-9a-f:.]{0,20}/[0-9.]{0,15}", client: u32) {
            if let Some(network) = network(&text) {
                let _ = network.contains(&IpAddr::from(Ipv4Addr::from(client)));
                prop_assert!(network.contains(&network.addr()));
            }
        }
    }
}
