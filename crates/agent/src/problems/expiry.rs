//! Certificates and passwords that expire.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use primacy_config::local::{LocalConfig, ZookeeperServers};
use primacy_config::{DcsSection, HostPort};
use primacy_dcs::Majority;
use primacy_model::routing::RouterStatus;
use primacy_model::{Cluster, Problem, ProblemKind, Secret};
use primacy_net::{CertificateSource, TlsClientOptions, Validity, Verify};
use primacy_postgres::{Settings, Survey};
use tokio::time::Instant;

/// Time for which an expiry is announced. It allows for a vacation and for an authority that needs some days.
const WARNING_MARGIN: SignedDuration = SignedDuration::from_hours(14 * 24);
/// The same at least, so that the monitor sees even the shortest certificate before its end.
const MIN_WARNING_MARGIN: SignedDuration = SignedDuration::from_mins(10);
/// Maximum lifetime of a certificate that only a program would renew. Such programs wait for up to 95 % of the lifetime.
const SHORT_LIFETIME: SignedDuration = SignedDuration::from_hours(7 * 24);
/// Time between two readings while no certificate is about to expire. Each needs a handshake with every server.
const READ_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum time for a reading. The other problems wait for it, and a certificate that is late keeps its previous dates.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

const REST_API: &str = "restapi.certfile";
const RENEWAL: &str = "Run `primacy invite | primacy join --renew` for each host";

/// A certificate on which this member depends.
#[derive(Clone, PartialEq)]
struct Use {
    /// The setting that names it, or the address of the store's server.
    name: String,
    source: CertificateSource,
    authorities: Vec<PathBuf>,
}

/// The dates of the certificates in use.
#[derive(Default)]
pub(super) struct Certificates {
    /// Each with the validity of its chain, which is empty if it could never be read.
    known: Vec<(Use, Vec<Validity>)>,
    read_at: Option<Instant>,
}

impl Certificates {
    /// Reads the certificates if that is due. One that is about to expire is read every time, because it may have been renewed.
    pub(super) async fn update(
        &mut self,
        config: &LocalConfig,
        settings: &Settings,
        survey: Option<&Survey>,
        witnesses: &[HostPort],
        is_forced: bool,
    ) {
        let uses = uses(config, settings, survey, witnesses);
        let (now, wall) = (Instant::now(), Timestamp::now());
        let mut chains = self.known.iter().flat_map(|(_, chain)| chain);
        if !is_forced
            && self.read_at.is_some_and(|at| now < at + READ_INTERVAL)
            && self.known.iter().map(|(it, _)| it).eq(&uses)
            && chains.all(|it| stage_of(it, wall).is_none())
        {
            return;
        }
        let mut readings = Vec::new();
        for it in &uses {
            readings.push(it.source.validities(&it.authorities, now + READ_TIMEOUT));
        }
        let readings = join_all(readings).await;
        let before = std::mem::take(&mut self.known);
        for (it, reading) in uses.into_iter().zip(readings) {
            let chain = reading.unwrap_or_else(|error| {
                tracing::debug!("cannot read the certificate of {}: {error}", it.name);
                let previous = before.iter().find(|(known, _)| *known == it);
                previous.map(|(_, chain)| chain.clone()).unwrap_or_default()
            });
            self.known.push((it, chain));
        }
        self.read_at = Some(now);
    }

    /// Returns one finding for each certificate, however many settings use it.
    pub(super) fn problems(&self, member: &str, scope: &str, now: Timestamp) -> Vec<Problem> {
        let uses = || self.known.iter();
        let all = uses().flat_map(|(_, chain)| chain);
        let finding = |certificate: &Validity| {
            let (kind, verb) = stage_of(certificate, now)?;
            let remedy = match is_of_init(certificate) {
                true => RENEWAL.into(),
                false => format!(
                    "Renew it, then run `primacy reload {scope}` or send SIGHUP to the agent"
                ),
            };
            let users = uses().filter(|(_, chain)| chain.contains(certificate));
            let text = format!(
                "the {} {} ({}) {verb}. {remedy}",
                if certificate.is_authority {
                    "authority"
                } else {
                    "certificate"
                },
                certificate.subject,
                users.map(|(it, _)| &it.name).join(", "),
            );
            Some(Problem::new(kind, member, text))
        };
        all.filter_map(finding).collect()
    }

    /// Returns the end of the certificate that the REST API serves, regardless of its authorities.
    pub(super) fn end_of_rest_api(&self) -> Option<Timestamp> {
        let (_, chain) = self.known.iter().find(|(it, _)| it.name == REST_API)?;
        Some(chain.first()?.end)
    }

    /// Returns when each certificate and each password stops working.
    pub(super) fn dates(&self, survey: Option<&Survey>) -> BTreeMap<String, Timestamp> {
        let certificates = self.known.iter().filter_map(|(it, chain)| {
            Some((it.name.clone(), chain.iter().map(|it| it.end).min()?))
        });
        let roles = survey.into_iter().flat_map(|it| &it.password_ends);
        let passwords = roles.map(|(role, end)| (format!("role {role}"), *end));
        certificates.chain(passwords).collect()
    }
}

/// Returns the findings of the roles' passwords. All members have the same roles, so these are problems of the cluster.
pub(super) fn of_passwords(scope: &str, survey: &Survey, now: Timestamp) -> Vec<Problem> {
    let finding = |(role, end): (&String, &Timestamp)| {
        let (kind, verb) = stage(None, *end, now)?;
        let text = format!(
            "the password of the role {role} {verb}. Run `ALTER ROLE \"{}\" VALID UNTIL` with a later date on the primary",
            role.replace('"', "\"\"")
        );
        Some(Problem::new(kind, scope, text))
    };
    survey.password_ends.iter().filter_map(finding).collect()
}

/// Returns the findings of the routers' certificates. All agents report them alike.
pub(super) fn of_routers(scope: &str, routers: &[RouterStatus], now: Timestamp) -> Vec<Problem> {
    let finding = |router: &RouterStatus| {
        let (subject, start, end) = router.setup.certificate.clone()?;
        let certificate = Validity {
            subject,
            is_authority: false,
            start,
            end,
        };
        let (kind, verb) = stage_of(&certificate, now)?;
        let remedy = match is_of_init(&certificate) {
            true => RENEWAL,
            false => "Renew it, then reload the router",
        };
        let text = format!(
            "the certificate of the router at {} {verb}. {remedy}",
            router.address
        );
        Some(Problem::new(kind, scope, text).about(&router.address))
    };
    routers.iter().filter_map(finding).collect()
}

/// Returns the responding voters of the embedded store on whose host no agent watches the certificate.
pub(super) fn witnesses(store: Option<&Majority>, cluster: &Cluster) -> Vec<HostPort> {
    let agents = cluster.members.iter().filter_map(|it| it.data.connection());
    let hosts = agents.map(|it| it.host).collect_vec();
    let voters = store
        .into_iter()
        .filter(|it| it.is_embedded)
        .flat_map(Majority::voters);
    voters
        .filter_map(|it| HostPort::parse_with_port("raft", &it.address).ok())
        .filter(|it| !hosts.contains(&it.host))
        .collect()
}

fn is_of_init(certificate: &Validity) -> bool {
    certificate
        .subject
        .strip_prefix("CN=")
        .is_some_and(|it| it.starts_with(primacy_net::Authority::PREFIX))
}

/// A renewal of the certificates of `primacy init` takes a round over all hosts, so their end is announced early: half a year ahead with ten years.
fn stage_of(certificate: &Validity, now: Timestamp) -> Option<(ProblemKind, String)> {
    let Validity { start, end, .. } = *certificate;
    stage(Some(start), end, now).or_else(|| {
        stage_within(end.duration_since(start) / 20, end, now).filter(|_| is_of_init(certificate))
    })
}

/// Returns the problem of a period that has ended or will end soon, and the words for that.
///
/// A certificate that a program renews must not warn in between. Such programs usually act after two thirds of a long lifetime.
fn stage(
    start: Option<Timestamp>,
    end: Timestamp,
    now: Timestamp,
) -> Option<(ProblemKind, String)> {
    let margin = match start.map(|start| end.duration_since(start)) {
        None => WARNING_MARGIN,
        Some(lifetime) if lifetime <= SHORT_LIFETIME => MIN_WARNING_MARGIN.max(lifetime / 20),
        Some(lifetime) => WARNING_MARGIN.min(lifetime / 4),
    };
    stage_within(margin, end, now)
}

fn stage_within(
    margin: SignedDuration,
    end: Timestamp,
    now: Timestamp,
) -> Option<(ProblemKind, String)> {
    let date = end.strftime("%F %H:%M UTC");
    match end.duration_since(now) {
        left if left > margin => None,
        left if left.is_negative() => Some((ProblemKind::Expired, format!("expired on {date}"))),
        _ => Some((ProblemKind::Expiring, format!("expires on {date}"))),
    }
}

/// Lists the certificates. Clients load a changed file by themselves, so their files show what is in use. Servers are asked.
fn uses(
    config: &LocalConfig,
    settings: &Settings,
    survey: Option<&Survey>,
    witnesses: &[HostPort],
) -> Vec<Use> {
    let mut uses = Vec::new();
    let mut add = |name: String, source: Option<CertificateSource>, authorities: &[PathBuf]| {
        uses.extend(source.map(|source| Use {
            name,
            source,
            authorities: authorities.to_vec(),
        }))
    };
    let file = |path: Option<&String>| path.map(|it| CertificateSource::File(it.into()));
    let server = |host: &str, port, is_postgres, client| CertificateSource::Server {
        host: host.to_owned(),
        port,
        is_postgres,
        client,
    };
    let client = |cert: &Option<String>, key: &Option<String>, passphrase: Option<&Secret>| {
        let options = TlsClientOptions::of_files(None, cert.as_ref(), key.as_ref(), Verify::None);
        let options = options.with_passphrase(passphrase.map(Secret::expose));
        options.certificate
    };

    let (api, ctl) = (&config.restapi, &config.ctl);
    let authorities = paths(api.cafile.iter().chain(&ctl.cacert));
    let own = api.certfile.as_ref().map(|_| {
        let host = match api.listen.host.as_str() {
            "" | "*" | "0.0.0.0" | "::" => "127.0.0.1",
            host => host,
        };
        let client = client(&ctl.certfile, &ctl.keyfile, ctl.keyfile_password.as_ref());
        server(host, api.listen.port, false, client)
    });
    add(REST_API.into(), own, &authorities);
    let of_ctl = file(ctl.certfile.as_ref());
    add("ctl.certfile".into(), of_ctl, &authorities);

    let mut store = |section: &str,
                     servers: &[HostPort],
                     cacert: &Option<String>,
                     client: Option<primacy_net::ClientCertificate>| {
        let authorities = paths(cacert);
        let own = client.clone().map(|it| CertificateSource::File(it.cert));
        add(format!("{section}.cert"), own, &authorities);
        for address in servers {
            let source = server(&address.host, address.port, false, client.clone());
            let name = format!("the store's server {address}");
            add(name, Some(source), &authorities);
        }
    };
    match &config.dcs {
        DcsSection::Etcd(it) | DcsSection::Etcd3(it) if it.tls => {
            let is_v3 = matches!(config.dcs, DcsSection::Etcd3(_));
            let section = if is_v3 { "etcd3" } else { "etcd" };
            store(
                section,
                &it.endpoints,
                &it.cacert,
                client(&it.cert, &it.key, None),
            );
        }
        DcsSection::Consul(it) if it.tls => {
            let servers = std::slice::from_ref(&it.address);
            store(
                "consul",
                servers,
                &it.cacert,
                client(&it.cert, &it.key, None),
            );
        }
        DcsSection::Zookeeper(it) | DcsSection::Exhibitor(it) if it.tls => {
            let (section, servers) = match &it.servers {
                ZookeeperServers::Fixed(servers) => ("zookeeper", servers.as_slice()),
                ZookeeperServers::Exhibitor { .. } => ("exhibitor", &[][..]),
            };
            let client = client(&it.cert, &it.key, it.key_password.as_ref());
            store(section, servers, &it.cacert, client);
        }
        DcsSection::Raft(it) => {
            if let Some(tls) = &it.tls {
                let [cacert, cert, key] =
                    [&tls.cacert, &tls.cert, &tls.key].map(|it| Some(it.display().to_string()));
                store("raft", witnesses, &cacert, client(&cert, &key, None));
            }
        }
        // Kubernetes renews its own certificates.
        _ => {}
    }

    let roles = settings.roles();
    let roots = roles
        .iter()
        .filter_map(|(_, it)| it.options.get("sslrootcert"));
    let mut authorities = paths(roots);
    if let Some(file) = survey.and_then(|it| it.ssl_ca_file.as_ref()) {
        authorities.extend((!file.is_empty()).then(|| settings.data_dir.join(file)));
        let own = server(
            config.postgresql.listen.local_host(),
            settings.port,
            true,
            None,
        );
        add("ssl_cert_file".into(), Some(own), &authorities);
    }
    for (role, credentials) in roles {
        let name = format!("postgresql.authentication.{role}.sslcert");
        add(name, file(credentials.options.get("sslcert")), &authorities);
    }
    uses
}

fn paths<'a>(files: impl IntoIterator<Item = &'a String>) -> Vec<PathBuf> {
    files.into_iter().unique().map(PathBuf::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_that_are_renewed_in_time_never_warn() {
        const DAY: i64 = 24 * 60;
        let (expiring, expired) = (Some(ProblemKind::Expiring), Some(ProblemKind::Expired));
        let now = Timestamp::UNIX_EPOCH;
        for (lifetime, left, expected) in [
            (Some(365 * DAY), 15 * DAY, None),
            (Some(365 * DAY), 14 * DAY, expiring),
            (Some(365 * DAY), -1, expired),
            (Some(30 * DAY), 10 * DAY, None),
            (Some(30 * DAY), 7 * DAY, expiring),
            (Some(DAY), DAY / 10, None),
            (Some(DAY), 60, expiring),
            (Some(60), 20, None),
            (Some(2), 1, expiring),
            (None, 15 * DAY, None),
            (None, 60, expiring),
        ] {
            let end = now + SignedDuration::from_mins(left);
            let start = lifetime.map(|it| end - SignedDuration::from_mins(it));
            let found = stage(start, end, now).map(|(kind, _)| kind);
            assert_eq!(found, expected, "{left} of {lifetime:?} minutes");
        }
        assert_eq!(stage(Some(Timestamp::MIN), Timestamp::MAX, now), None);
    }
}
