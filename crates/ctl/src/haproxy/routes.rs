//! Finds the sections for the primary, judges what their lines show, and plans the tests of the rest. There is no I/O here.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use itertools::Itertools;
use primacy_client::check::{ProxyFindings, endpoint, is_local};
use primacy_client::global_config;
use primacy_model::{Cluster, ConnUrl, Member, MemberName, Problem, ProblemKind};

use super::configuration::{Configuration, Section};
use super::server::Server;

/// `member` of the problems.
const HAPROXY: &str = "haproxy";
/// Maximum number of servers to test. All are tested at once.
const MAX_TESTS: usize = 64;
/// Maximum number of lines about what was not tested.
const MAX_UNTESTED: usize = 8;
/// Maximum time that health checks may add to a failover without advice. It is a multiple of a fast failover.
const MAX_DELAY: Duration = Duration::from_secs(3);

/// The addresses of the hosts that could be resolved.
pub(super) type Addresses = BTreeMap<String, BTreeSet<IpAddr>>;

/// What is wrong with a member's line. Each text continues a sentence that starts with the member's name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Obstacle {
    /// The member would get no connections as the primary.
    Unreached(String),
    /// The section fails whichever member leads.
    Misrouted(String),
    Untested(String),
}

/// A line whose health check goes to the member's REST API.
pub(super) struct Test<'a> {
    pub(super) section: &'a Section,
    pub(super) server: &'a Server,
    pub(super) member: &'a Member,
    pub(super) check_host: &'a str,
    pub(super) check_port: u16,
    pub(super) uses_tls: bool,
    pub(super) request: String,
}

pub(super) struct Plan<'a> {
    cluster: &'a Cluster,
    addresses: &'a Addresses,
    pub(super) tests: Vec<Test<'a>>,
    /// The members that have an obstacle in a section.
    obstacles: BTreeMap<(&'a str, Obstacle), BTreeSet<&'a MemberName>>,
    switchover_delay: Duration,
    findings: ProxyFindings,
}

/// How certain it is that a section is meant for the leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Intent {
    Other,
    /// The section is judged only if there is no better one. For example, it is for the other role of a site.
    Possible,
    Certain,
}

/// Returns the hosts to resolve, the most important first. A server may have a name where its member has an address.
pub(super) fn hosts(configuration: &Configuration, cluster: &Cluster) -> Vec<String> {
    let members = cluster.members.iter();
    let members = members.flat_map(|it| [it.data.connection(), api(it)]);
    let sections = configuration.proxies.iter();
    let sections = sections.sorted_by_cached_key(|it| std::cmp::Reverse(intent(it, false)));
    let servers = sections
        .filter(|it| !it.is_http || intent(it, false) > Intent::Other)
        .flat_map(|section| {
            let servers = section.servers.iter();
            servers.flat_map(move |it| [it.host.clone(), check_address(section, it).0.to_owned()])
        });
    members
        .flatten()
        .map(|it| it.host)
        .chain(servers)
        .unique()
        .collect()
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        configuration: &'a Configuration,
        cluster: &'a Cluster,
        addresses: &'a Addresses,
    ) -> Self {
        let mut plan = Plan {
            cluster,
            addresses,
            tests: Vec::new(),
            obstacles: BTreeMap::new(),
            switchover_delay: Duration::ZERO,
            findings: ProxyFindings::default(),
        };
        plan.doubt(&configuration.doubts);
        if configuration.doubts.is_empty() {
            plan.examine_sections(&configuration.proxies);
        }
        plan
    }

    fn examine_sections(&mut self, sections: &'a [Section]) {
        let is_standby = global_config(self.cluster).standby_cluster.is_some();
        let is_ours = |section: &&Section| {
            section
                .servers
                .iter()
                .any(|it| self.member_of(section, it).is_some())
        };
        let ours: Vec<&Section> = sections.iter().filter(is_ours).collect();
        self.doubt(ours.iter().flat_map(|it| &it.doubts));
        let intents = ours.iter().map(|it| intent(it, is_standby));
        let best = intents.max().unwrap_or(Intent::Other);
        if best != Intent::Certain {
            // The section for the primary may be one whose servers or check are not known.
            for section in sections {
                let is_for_leader = intent(section, is_standby) == Intent::Certain;
                if is_for_leader || !section.is_http {
                    self.doubt(&section.doubts);
                }
                if is_for_leader && let Some(server) = self.unknown_host(section) {
                    self.doubt([format!(
                        "{} in {} cannot be resolved here",
                        server.host, section.name
                    )]);
                }
            }
            if !self.findings.untested.is_empty() {
                return;
            }
        }
        if best == Intent::Other {
            return self.fail("no `listen` or `backend` with servers of this cluster asks the agents for the primary. Add `option httpchk OPTIONS /primary`".into());
        }
        let mut routes = ours;
        routes.retain(|it| intent(it, is_standby) == best);
        let listeners = sections
            .iter()
            .filter(|it| !it.binds.is_empty() && !it.is_disabled);
        let by_destination = listeners.clone().into_group_map_by(|it| it.destination());
        let entrances = |route: &Section| {
            by_destination
                .get(route.name.as_str())
                .filter(|_| !route.is_disabled)
        };
        // A section that no client reaches is harmless beside one that they do reach.
        if routes.iter().any(|it| entrances(it).is_some()) {
            routes.retain(|it| entrances(it).is_some());
        } else {
            self.doubt(listeners.filter(|it| !it.is_http).flat_map(|it| &it.doubts));
            if !self.findings.untested.is_empty() {
                return;
            }
            let name = &routes[0].name;
            self.fail(match routes[0].is_disabled {
                true => format!("{name}, the section for the primary, is disabled"),
                false => format!("no `bind` leads to {name}, the section for the primary. Check `bind` and `default_backend`"),
            });
        }
        for route in routes.into_iter().filter(|it| it.doubts.is_empty()) {
            let entrances = entrances(route).map_or(&[][..], Vec::as_slice);
            if !entrances.is_empty() && entrances.iter().all(|it| !it.doubts.is_empty()) {
                self.doubt(&entrances[0].doubts);
            } else if let Some(reason) = route.check.ambiguity() {
                self.doubt([format!("{} {reason}", route.name)]);
            } else if route.is_http
                || !entrances.is_empty() && entrances.iter().all(|it| it.is_http)
            {
                let name = entrances
                    .iter()
                    .find(|it| it.is_http)
                    .map_or(&route.name, |it| &it.name);
                self.fail(format!(
                    "{name} has `mode http`, which PostgreSQL does not speak. Set `mode tcp`"
                ));
            } else {
                self.examine_servers(route);
            }
        }
    }

    fn examine_servers(&mut self, section: &'a Section) {
        let name = &section.name;
        if section.can_starve_checks {
            let text = format!(
                "{name} misses a failover while clients use all of the global `maxconn`. Raise that above the sum of the sections' `maxconn`, which `defaults` can set"
            );
            self.findings
                .problems
                .push(Problem::new(ProblemKind::ProxySessions, HAPROXY, text));
        }
        let lines = section
            .servers
            .iter()
            .map(|it| (it, self.member_of(section, it)));
        let lines: Vec<(&Server, Option<&Member>)> = lines.collect();
        let is_used = |server: &Server| server.options.exclusion().is_none();
        let mut strangers = lines
            .iter()
            .filter(|(it, member)| member.is_none() && is_used(it));
        if let Some((server, _)) = strangers.find(|(it, _)| !it.options.is_checked) {
            self.fail(format!(
                "in {name}, {} is not checked, so it gets writes in any role. Add `check`",
                server.name
            ));
        }
        for member in &self.cluster.members {
            let own = lines
                .iter()
                .filter(|(_, it)| it.is_some_and(|it| it.name == member.name));
            let (used, excluded): (Vec<&Server>, Vec<&Server>) =
                own.map(|(it, _)| *it).partition(|it| is_used(it));
            if used.is_empty() && member.data.may_be_chosen() {
                let exclusion = excluded.first().and_then(|it| it.options.exclusion());
                let obstacle = match (exclusion, self.unknown_host(section)) {
                    (Some(exclusion), _) => Obstacle::Unreached(exclusion.into()),
                    (None, Some(server)) => Obstacle::Untested(format!(
                        "may be {}, which cannot be resolved here",
                        server.host
                    )),
                    (None, None) => Obstacle::Unreached("has no `server` line. Add one".into()),
                };
                self.record(section, member, obstacle);
            }
            for server in used {
                match self.test(section, server, member) {
                    Ok(test) => self.tests.push(test),
                    Err(obstacle) => self.record(section, member, obstacle),
                }
                if member.data.may_be_chosen() {
                    self.add_delays(section, server);
                    if !server.options.closes_sessions {
                        let text = format!(
                            "in {name}, sessions with a lost primary stay open. Add `on-marked-down shutdown-sessions`"
                        );
                        self.findings.problems.push(Problem::new(
                            ProblemKind::ProxySessions,
                            HAPROXY,
                            text,
                        ));
                    }
                }
            }
        }
    }

    fn add_delays(&mut self, section: &Section, server: &Server) {
        let options = &server.options;
        let rise = options.rise_time() + options.verdict_time;
        let fall =
            options.fall_time(options.check_timeout(section.timeouts)) + options.verdict_time;
        self.switchover_delay = self.switchover_delay.max(rise);
        self.findings.delay = self.findings.delay.max(rise.max(fall));
    }

    /// Returns the test of a line, or what the line itself shows.
    fn test(
        &self,
        section: &'a Section,
        server: &'a Server,
        member: &'a Member,
    ) -> Result<Test<'a>, Obstacle> {
        use Obstacle::{Misrouted, Unreached, Untested};
        let (Some(own_api), Some(postgres)) = (api(member), member.data.connection()) else {
            return Err(Untested("publishes no address".into()));
        };
        let (options, (check_host, check_port)) = (&server.options, check_address(section, server));
        let is_checked_at =
            |it: &ConnUrl| it.port == check_port && self.is_same_host(check_host, &it.host);
        let advice = format!("Set `check port {}`", own_api.port);
        if !options.is_checked {
            return Err(Misrouted(format!(
                "is not checked, so it gets writes in any role. {advice}"
            )));
        }
        if !is_checked_at(&own_api) {
            let mut members = self.cluster.members.iter();
            let is_known = self.addresses.contains_key(check_host) && !is_local(check_host);
            return Err(
                match members.find(|it| api(it).is_some_and(|it| is_checked_at(&it))) {
                    Some(other) => Misrouted(format!(
                        "is checked at the REST API of {}. Correct `addr` and `port`",
                        other.name
                    )),
                    None if check_port != own_api.port => {
                        Unreached(format!("is not checked at its REST API. {advice}"))
                    }
                    None if is_known && check_host != server.host => {
                        Unreached("is not checked at its REST API. Correct `addr`".into())
                    }
                    None => Untested("is checked at an address that it does not publish".into()),
                },
            );
        }
        let uses_tls = section.check.uses_tls.unwrap_or(options.checks_with_tls);
        let has_tls = member
            .data
            .api_url
            .as_ref()
            .is_some_and(|it| it.starts_with("https:"));
        let request = section.check.request().unwrap_or_default();
        // Any other request could change the cluster, so it is never sent.
        let only_reads = ["GET ", "HEAD ", "OPTIONS "]
            .iter()
            .any(|it| request.starts_with(it));
        let is_single = !request.replace('\r', "").trim_end().contains("\n\n");
        Err(match (has_tls, uses_tls) {
            (true, false) => Unreached("has a REST API with HTTPS. Add `check-ssl`".into()),
            (false, true) => Unreached("has a REST API without HTTPS. Remove `check-ssl`".into()),
            _ if !only_reads => Unreached(
                "answers health checks only for GET, HEAD, and OPTIONS. Change the method".into(),
            ),
            _ if !is_single => Untested("is checked with more than one request".into()),
            _ if options.sends_proxy_header && server.port == postgres.port => Unreached(
                "gets a PROXY header, which PostgreSQL refuses. Remove `send-proxy`".into(),
            ),
            _ if options.sends_proxy_header => {
                Untested("gets a PROXY header, which its pooler must accept".into())
            }
            _ if !self.is_same_host(&server.host, &postgres.host) => {
                Untested("has an address that it does not publish".into())
            }
            _ if self.tests.len() == MAX_TESTS => {
                Untested(format!("is not among the first {MAX_TESTS} servers"))
            }
            _ => {
                return Ok(Test {
                    section,
                    server,
                    member,
                    check_host,
                    check_port,
                    uses_tls,
                    request,
                });
            }
        })
    }

    /// Returns the member for which a line is. Its port may be a pooler's. A host that means nothing here is judged by the names.
    fn member_of(&self, section: &Section, server: &Server) -> Option<&'a Member> {
        let check_port = check_address(section, server).1;
        let is_known = self.addresses.contains_key(&server.host) && !is_local(&server.host);
        let likeness = |member: &Member| {
            let postgres = member.data.connection()?;
            let is_named = *member.name == *server.name || *member.name == *server.host;
            let is_same_host = self.is_same_host(&server.host, &postgres.host);
            let ports = (
                server.port == postgres.port,
                api(member).is_some_and(|it| it.port == check_port),
            );
            let is_comparable = is_known && self.addresses.contains_key(&postgres.host);
            ((is_same_host || is_named && !is_comparable) && ports != (false, false))
                .then_some((is_same_host, ports))
        };
        let members = self.cluster.members.iter();
        let matches = members.filter_map(|it| Some((likeness(it)?, it)));
        matches
            .max_by_key(|(likeness, _)| *likeness)
            .map(|(_, it)| it)
    }

    /// Returns a server that may be a member under a name that only HAProxy's host knows.
    fn unknown_host(&self, section: &'a Section) -> Option<&'a Server> {
        let mut servers = section.servers.iter();
        servers.find(|it| {
            !self.addresses.contains_key(&it.host) && self.member_of(section, it).is_none()
        })
    }

    fn is_same_host(&self, one: &str, other: &str) -> bool {
        let addresses = self.addresses.get(one).zip(self.addresses.get(other));
        one == other || addresses.is_some_and(|(one, other)| !one.is_disjoint(other))
    }

    pub(super) fn record(&mut self, section: &'a Section, member: &'a Member, obstacle: Obstacle) {
        if member.data.may_be_chosen() || !matches!(obstacle, Obstacle::Unreached(_)) {
            let members = self.obstacles.entry((&section.name, obstacle)).or_default();
            members.insert(&member.name);
        }
    }

    fn doubt(&mut self, reasons: impl IntoIterator<Item = impl AsRef<str>>) {
        for reason in reasons {
            let (untested, line) = (
                &mut self.findings.untested,
                format!("HAProxy, because {}", reason.as_ref()),
            );
            if untested.len() < MAX_UNTESTED && !untested.contains(&line) {
                untested.push(line);
            }
        }
    }

    /// Records a fault that concerns every member.
    fn fail(&mut self, text: String) {
        let members = self.cluster.members.iter();
        self.findings
            .unreached
            .extend(members.map(|it| it.name.clone()));
        self.findings
            .problems
            .push(Problem::new(ProblemKind::ProxyRouting, HAPROXY, text));
    }

    pub(super) fn findings(mut self) -> ProxyFindings {
        for ((section, obstacle), members) in std::mem::take(&mut self.obstacles) {
            let each = if members.len() > 1 { "each of " } else { "" };
            let subject = format!("in {section}, {each}{}", members.iter().join(", "));
            match obstacle {
                Obstacle::Untested(text) => self.doubt([format!("{subject} {text}")]),
                Obstacle::Misrouted(text) => self.fail(format!("{subject} {text}")),
                Obstacle::Unreached(text) => {
                    self.findings.unreached.extend(members.into_iter().cloned());
                    let problem = Problem::new(
                        ProblemKind::ProxyRouting,
                        HAPROXY,
                        format!("{subject} {text}"),
                    );
                    self.findings.problems.push(problem);
                }
            }
        }
        if self.findings.delay > MAX_DELAY {
            let [planned, lost] =
                [self.switchover_delay, self.findings.delay].map(|it| it.as_secs_f64().ceil());
            let text = format!(
                "HAProxy adds up to {planned} s to a switchover, and up to {lost} s to a lost host. `primacy haproxy-config` prints faster sections"
            );
            self.findings.advice = Some(Problem::new(ProblemKind::ProxySlow, HAPROXY, text));
        }
        self.findings.problems = Problem::joined(self.findings.problems);
        self.findings
    }
}

fn intent(section: &Section, is_standby_cluster: bool) -> Intent {
    let request = section.check.request().unwrap_or_default();
    let target = request.split_whitespace().nth(1).unwrap_or_default();
    let path = target.split('?').next().unwrap_or_default();
    let has = |words: &[&str]| words.iter().any(|it| path.contains(it));
    let is_for_standby_cluster = if has(&["standby-leader", "standby_leader"]) {
        true
    } else if has(&["leader"]) {
        is_standby_cluster
    } else if path == "/"
        || has(&["primary", "master", "read-write"])
        || section.check.expects_primary()
    {
        false
    } else if path == "/patroni" {
        return Intent::Possible;
    } else {
        return Intent::Other;
    };
    match is_for_standby_cluster == is_standby_cluster {
        true => Intent::Certain,
        false => Intent::Possible,
    }
}

fn check_address<'a>(section: &'a Section, server: &'a Server) -> (&'a str, u16) {
    let (check, options) = (&section.check, &server.options);
    let host = check.host.as_ref().or(options.check_host.as_ref());
    let port = check.port.or(options.check_port);
    (host.unwrap_or(&server.host), port.unwrap_or(server.port))
}

fn api(member: &Member) -> Option<ConnUrl> {
    endpoint(member.data.api_url.as_ref()?)
}
