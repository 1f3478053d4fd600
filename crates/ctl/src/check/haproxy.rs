//! Judges whether HAProxy would send clients to a new primary. It reads only the keywords that decide this.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use primacy_model::{Cluster, Member, Problem, ProblemKind};

use super::{Failover, Report, endpoint};

/// `member` of the problems.
const HAPROXY: &str = "haproxy";

/// Health checks that only the leader passes.
const LEADER_PATHS: [&str; 7] = [
    "/",
    "/primary",
    "/master",
    "/read-write",
    "/leader",
    "/standby-leader",
    "/standby_leader",
];

/// Sections whose lines say nothing about the servers of a backend.
const OTHER_SECTIONS: [&str; 6] = [
    "global",
    "frontend",
    "peers",
    "resolvers",
    "ring",
    "userlist",
];

/// The addresses of the host names that could be resolved.
pub(crate) type Addresses = BTreeMap<String, BTreeSet<IpAddr>>;

/// The sections `listen` and `backend` of a configuration file.
pub(crate) struct Configuration(Vec<Backend>);

#[derive(Clone, Default)]
struct Backend {
    name: String,
    has_http_check: bool,
    path: Option<String>,
    default_options: Vec<String>,
    servers: Vec<Server>,
}

#[derive(Clone)]
struct Server {
    name: String,
    host: String,
    port: Option<u16>,
    /// The options of `default-server`, followed by the server's own.
    options: Vec<String>,
}

impl Configuration {
    pub(crate) fn parse(text: &str) -> Self {
        // Each section, and whether it is `defaults`.
        let mut sections: Vec<(bool, Backend)> = Vec::new();
        let mut is_relevant = false;
        for line in text.trim_start_matches('\u{feff}').lines() {
            let words = line
                .split('#')
                .next()
                .unwrap_or_default()
                .split_whitespace();
            let words: Vec<&str> = words.map(|word| word.trim_matches(['"', '\''])).collect();
            match words.as_slice() {
                [kind @ ("defaults" | "listen" | "backend"), rest @ ..] => {
                    let mut defaults = sections
                        .iter()
                        .rev()
                        .filter(|(is_defaults, _)| *is_defaults)
                        .map(|(_, it)| it);
                    let inherited = match rest {
                        [.., "from", name] => defaults.find(|it| it.name == *name),
                        _ => defaults.next().filter(|_| *kind != "defaults"),
                    };
                    let name = rest.first().copied().unwrap_or_default().to_owned();
                    let section = Backend {
                        name,
                        ..inherited.cloned().unwrap_or_default()
                    };
                    sections.push((*kind == "defaults", section));
                    is_relevant = true;
                }
                [kind, ..] if OTHER_SECTIONS.contains(kind) => is_relevant = false,
                words => {
                    if let Some((_, section)) = sections.last_mut().filter(|_| is_relevant) {
                        section.read(words);
                    }
                }
            }
        }
        Configuration(
            sections
                .into_iter()
                .map(|(_, it)| it)
                .filter(|it| !it.servers.is_empty())
                .collect(),
        )
    }

    /// Returns the hosts of the servers and of the members. One may have a name where the other has an address.
    pub(crate) fn hosts(&self, cluster: &Cluster) -> BTreeSet<String> {
        let servers = self
            .0
            .iter()
            .filter(|it| it.follows_leader())
            .flat_map(|it| &it.servers);
        let members = cluster
            .members
            .iter()
            .filter_map(|it| Some(it.data.connection()?.host));
        servers.map(|it| it.host.clone()).chain(members).collect()
    }

    /// Adds HAProxy's problems, and the time that its checks take, to the report.
    pub(crate) fn judge(&self, cluster: &Cluster, addresses: &Addresses, report: &mut Report) {
        let mut problems = Vec::new();
        let mut unreached = BTreeSet::new();
        let mut delay = Duration::ZERO;
        let is_ours = |server: &Server| cluster.members.iter().any(|it| server.is(it, addresses));
        let backends: Vec<_> = self
            .0
            .iter()
            .filter(|it| it.follows_leader() && it.servers.iter().any(is_ours))
            .collect();
        if backends.is_empty() {
            let text = "no `listen` or `backend` with servers of this cluster asks the agents for the primary. Add `option httpchk OPTIONS /primary`";
            problems.push(Problem::new(ProblemKind::ProxyRouting, HAPROXY, text));
        }
        for Backend {
            name: backend,
            servers,
            ..
        } in &backends
        {
            for member in cluster.members.iter().filter(|it| it.data.may_be_chosen()) {
                let server = servers.iter().find(|it| it.is(member, addresses));
                if let Some(fault) = server
                    .map_or(Some("has no `server` line. Add one".into()), |it| {
                        it.fault(member)
                    })
                {
                    problems.push(Problem::new(
                        ProblemKind::ProxyRouting,
                        HAPROXY,
                        format!("in {backend}, {} {fault}", member.name),
                    ));
                    unreached.insert(&member.name);
                }
                if server.is_some_and(|it| it.value("on-marked-down").is_none()) {
                    let text = format!(
                        "in {backend}, sessions with a lost primary stay open. Add `on-marked-down shutdown-sessions`"
                    );
                    problems.push(Problem::new(ProblemKind::ProxySessions, HAPROXY, text));
                }
                delay = delay.max(server.map(Server::check_time).unwrap_or_default());
            }
        }
        report.problems = Problem::distinct(
            [
                std::mem::take(&mut report.problems),
                Problem::joined(problems),
            ]
            .concat(),
        );
        if let Failover::Works {
            candidate, seconds, ..
        } = &mut report.failover
        {
            *seconds += delay.as_secs_f64().ceil() as u64;
            if backends.is_empty() || unreached.contains(candidate) {
                report.failover = Failover::Fails(format!(
                    "{candidate} would take over, but HAProxy would not follow"
                ));
            }
        }
    }
}

impl Backend {
    fn read(&mut self, words: &[&str]) {
        let owned = |words: &[&str]| words.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>();
        let path = words
            .iter()
            .find(|it| it.starts_with('/'))
            .map(|it| (*it).to_owned());
        match words {
            ["option", "httpchk", ..] => (self.has_http_check, self.path) = (true, path),
            ["option", "tcp-check" | "pgsql-check", ..] => self.has_http_check = false,
            ["http-check", "send", ..] => self.path = path.or(self.path.take()),
            ["default-server", options @ ..] | ["http-check", "connect", options @ ..] => {
                self.default_options.extend(owned(options))
            }
            ["server", name, address, options @ ..] => {
                let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
                self.servers.push(Server {
                    name: (*name).to_owned(),
                    host: host
                        .rsplit('@')
                        .next()
                        .unwrap_or(host)
                        .trim_matches(['[', ']'])
                        .to_owned(),
                    port: port.parse().ok(),
                    options: [self.default_options.clone(), owned(options)].concat(),
                });
            }
            _ => {}
        }
    }

    fn follows_leader(&self) -> bool {
        let path = self.path.as_deref().and_then(|it| it.split('?').next());
        self.has_http_check && LEADER_PATHS.contains(&path.unwrap_or("/"))
    }
}

impl Server {
    fn value(&self, option: &str) -> Option<&str> {
        let pair = self.options.windows(2).rfind(|pair| pair[0] == option)?;
        Some(&pair[1])
    }

    fn has(&self, option: &str) -> bool {
        let last = self
            .options
            .iter()
            .rfind(|it| it.trim_start_matches("no-") == option);
        last.is_some_and(|it| it == option)
    }

    fn check_port(&self) -> Option<u16> {
        self.value("port")
            .map_or(self.port, |port| port.parse().ok())
    }

    /// Returns whether this line is for the member. Its port may be a pooler's. A host that is unknown here is judged by the line's name.
    fn is(&self, member: &Member, addresses: &Addresses) -> bool {
        let Some(postgres) = member.data.connection() else {
            return false;
        };
        let is_same_host = self.host == postgres.host
            || match (addresses.get(&self.host), addresses.get(&postgres.host)) {
                (Some(ours), Some(theirs)) => !ours.is_disjoint(theirs),
                _ => *member.name == *self.name || *member.name == *self.host,
            };
        is_same_host && (self.port == Some(postgres.port) || self.check_port() == api_port(member))
    }

    /// Returns why HAProxy would not notice that the member leads.
    fn fault(&self, member: &Member) -> Option<String> {
        let port = api_port(member)?;
        let uses_tls = member.data.api_url.as_ref()?.starts_with("https:");
        if self.has("disabled") {
            Some("is disabled".into())
        } else if !self.has("check") || self.check_port().is_some_and(|it| it != port) {
            Some(format!(
                "is not checked at its REST API. Set `check port {port}`"
            ))
        } else if uses_tls && !self.has("check-ssl") && !self.has("ssl") {
            Some("has a REST API with HTTPS. Add `check-ssl`".into())
        } else {
            (!uses_tls && self.has("check-ssl"))
                .then(|| "has a REST API without HTTPS. Remove `check-ssl`".into())
        }
    }

    /// Returns the time until HAProxy has seen a change of the role, with HAProxy's defaults.
    fn check_time(&self) -> Duration {
        let time = |option| {
            let milliseconds =
                primacy_config::scalar::parse_int_in(&self.value(option)?.into(), Some("ms"))?;
            Some(Duration::from_millis(
                u32::try_from(milliseconds).ok()?.into(),
            ))
        };
        let count = |option, default: u16| {
            self.value(option)
                .and_then(|it| it.parse().ok())
                .unwrap_or(default)
        };
        let interval = time("inter").unwrap_or(Duration::from_secs(2));
        let checks = count("fall", 3).max(count("rise", 2));
        interval + time("fastinter").unwrap_or(interval) * checks.saturating_sub(1).into()
    }
}

fn api_port(member: &Member) -> Option<u16> {
    Some(endpoint(member.data.api_url.as_ref()?)?.port)
}
