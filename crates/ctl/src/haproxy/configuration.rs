//! Reads the sections of HAProxy's configuration. Each line is applied, is known not to affect the routing, or is recorded as a doubt.

use std::collections::BTreeMap;
use std::time::Duration;

use super::health_check::HealthCheck;
use super::server::{Options, Server, duration};
use super::words::{self, Flaw, is_in, shortened};

/// Maximum number of sections and servers. Each has a copy of the settings that it inherits.
const MAX_ENTRIES: usize = 20_000;
/// Maximum number of doubts about one section. The first one already prevents a verdict.
const MAX_DOUBTS: usize = 3;

/// Sections that do not route connections.
const OTHER_SECTIONS: &str = "acme cache crt-store fcgi-app http-errors log-forward log-profile mailers peers program resolvers \
    ring traces userlist";
const NEUTRAL_GLOBALS: &str = "ca-base chroot cluster-secret cpu-map crt-base daemon default-path description \
    expose-experimental-directives external-check fd-hard-limit gid grace group h1-case-adjust hard-stop-after \
    insecure-fork-wanted localpeer log log-send-hostname log-tag lua-load lua-prepend-path master-worker max-spread-checks maxconn \
    maxconnrate maxpipes maxsessrate maxsslconn maxsslrate mworker-max-reloads nbproc nbthread node nosplice pidfile quiet \
    server-state-base server-state-file set-dumpable spread-checks stats strict-limits thread-groups uid ulimit-n unix-bind user";
/// Keywords that do not decide which server gets a connection in `mode tcp`.
const NEUTRAL_KEYWORDS: &str = "acl backlog balance capture clitcpka-cnt clitcpka-idle clitcpka-intvl compression cookie \
    description email-alert error-log-format errorfile errorfiles errorloc fullconn guid hash-type http-error http-request \
    http-response http-reuse id load-server-state-from-file log log-format log-format-sd log-tag maxconn monitor monitor-uri \
    rate-limit retries retry-on srvtcpka-cnt srvtcpka-idle srvtcpka-intvl stats stick-table unique-id-format";
const NEUTRAL_OPTIONS: &str = "abortonclose allbackups clitcpka contstats dontlog-normal dontlognull forwardfor http-keep-alive \
    http-server-close http-use-htx httpclose httplog independent-streams log-health-checks log-separate-errors logasap nolinger \
    redispatch socket-stats splice-auto splice-request splice-response srvtcpka tcp-smart-accept tcp-smart-connect tcpka tcplog";
const TIMEOUTS: &str = "check client client-fin connect http-keep-alive http-request queue server server-fin tarpit tunnel";
const CHECK_OPTIONS: &str =
    "httpchk tcp-check pgsql-check mysql-check redis-check ldap-check smtpchk ssl-hello-chk";
const NEUTRAL_BIND_FLAGS: &str = "tfo transparent v4v6 v6only";
const NEUTRAL_BIND_WITH_VALUE: &str =
    "backlog gid group id interface maxconn mode name tcp-ut thread uid user";

#[derive(Default)]
pub(crate) struct Configuration {
    /// The sections `listen`, `frontend`, and `backend`.
    pub(super) proxies: Vec<Section>,
    /// Doubts that concern all sections.
    pub(super) doubts: Vec<String>,
    /// The global `maxconn`.
    pub(super) max_connections: Option<u64>,
    /// The sections `defaults` by their names. The last one is also under the empty name.
    defaults: BTreeMap<String, Section>,
    entries: usize,
}

#[derive(Clone, Default)]
pub(super) struct Section {
    pub(super) name: String,
    pub(super) is_http: bool,
    pub(super) is_disabled: bool,
    /// The addresses of the `bind` lines.
    pub(super) binds: Vec<String>,
    /// The `http-request` lines, without that keyword.
    pub(super) http_rules: Vec<String>,
    pub(super) keeps_sessions_on_404: bool,
    pub(super) max_connections: Option<u64>,
    /// Its health checks ask HAProxy itself, and clients can take all connections.
    pub(super) can_starve_checks: bool,
    default_backend: Option<String>,
    /// The first `use_backend` without a condition.
    chosen_backend: Option<String>,
    pub(super) check: HealthCheck,
    pub(super) timeouts: Timeouts,
    server_options: Options,
    pub(super) servers: Vec<Server>,
    /// The lines that can change the routing and were not understood.
    pub(super) doubts: Vec<String>,
}

/// The timeouts that limit a health check.
#[derive(Clone, Copy, Default)]
pub(super) struct Timeouts {
    pub(super) connect: Option<Duration>,
    pub(super) check: Option<Duration>,
}

/// The section to which the next line belongs.
enum Place {
    Global,
    Other,
    Defaults(Section),
    Proxy(Section),
}

impl Configuration {
    /// Adds a file. Its `setenv` lines change `variables`.
    pub(crate) fn add(&mut self, file: &str, text: &str, variables: &mut BTreeMap<String, String>) {
        let file = shortened(file.rsplit('/').next().unwrap_or(file));
        if text.starts_with('\u{feff}') {
            let doubt = format!("{file} begins with a byte order mark, which HAProxy refuses");
            add_doubt(&mut self.doubts, doubt);
        }
        if !text.is_empty() && !text.ends_with('\n') {
            let doubt = format!(
                "the last line of {file} has no line end, which HAProxy 2.3 and later refuse"
            );
            add_doubt(&mut self.doubts, doubt);
        }
        let (mut place, mut conditions) = (Place::Global, 0_usize);
        for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
            if self.entries > MAX_ENTRIES {
                let doubt = format!("it has more than {MAX_ENTRIES} sections and servers");
                add_doubt(&mut self.doubts, doubt);
                break;
            }
            let (words, flaw) = words::split(line, variables);
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            let doubt = |reason: &str| format!("line {number} of {file} {reason}");
            let uncertainty = match &flaw {
                Some(Flaw::OpenQuote) => Some("has a quote that is not closed".to_owned()),
                Some(Flaw::UnknownVariable(name)) => {
                    Some(format!("needs the variable {name}, which is not set here"))
                }
                Some(Flaw::TooLong) => Some("is too long".to_owned()),
                None => (conditions > 0).then(|| "depends on `.if`".to_owned()),
            };
            let is_neutral = |is_neutral: bool| is_neutral && flaw != Some(Flaw::OpenQuote);
            let (doubts, reason) = match (&words[..], &mut place) {
                ([] | [".elif" | ".else" | ".diag" | ".notice" | ".warning", ..], _) => continue,
                ([".if", ..], _) => {
                    conditions += 1;
                    continue;
                }
                ([".endif"], _) if conditions > 0 => {
                    conditions -= 1;
                    continue;
                }
                ([kind, rest @ ..], _)
                    if is_in(kind, "global defaults listen frontend backend")
                        || is_in(kind, OTHER_SECTIONS) =>
                {
                    self.close(std::mem::replace(&mut place, Place::Other));
                    place = self.open(kind, rest);
                    (&mut self.doubts, uncertainty)
                }
                (_, Place::Other) => continue,
                ([keyword @ ("setenv" | "presetenv"), name, value], Place::Global) => {
                    if uncertainty.is_some() {
                        variables.remove(*name);
                    } else if *keyword == "setenv" || !variables.contains_key(*name) {
                        variables.insert((*name).to_owned(), (*value).to_owned());
                        self.entries += 1;
                    }
                    continue;
                }
                (["maxconn", limit], Place::Global) => {
                    self.max_connections = limit.parse().ok();
                    continue;
                }
                ([keyword, ..], Place::Global) => {
                    let is_tuning = keyword.starts_with("tune.") || keyword.starts_with("ssl-");
                    if is_neutral(is_tuning || is_in(keyword, NEUTRAL_GLOBALS)) {
                        continue;
                    }
                    (&mut self.doubts, uncertainty.or(Some(unknown(keyword))))
                }
                (words, Place::Defaults(section) | Place::Proxy(section))
                    if is_neutral(is_neutral_in_proxy(words)) =>
                {
                    section.note(words);
                    continue;
                }
                (words, Place::Defaults(section) | Place::Proxy(section)) => {
                    self.entries += usize::from(words[0] == "server");
                    let reason = section.read(words).err().map(|it| unknown(&it));
                    (&mut section.doubts, uncertainty.or(reason))
                }
            };
            if let Some(reason) = reason {
                add_doubt(doubts, doubt(&reason));
            }
        }
        self.close(place);
    }

    fn open(&mut self, kind: &str, words: &[&str]) -> Place {
        self.entries += 1;
        let (name, parent) = match *words {
            ["from", parent] => ("", Some(parent)),
            [name, "from", parent] => (name, Some(parent)),
            _ => (
                words.first().copied().unwrap_or_default(),
                (kind != "defaults").then_some(""),
            ),
        };
        let mut section = parent
            .and_then(|it| self.defaults.get(it))
            .cloned()
            .unwrap_or_default();
        section.name = name.to_owned();
        section.check = section.check.inherited();
        match kind {
            "global" => Place::Global,
            "defaults" => Place::Defaults(section),
            "listen" | "frontend" | "backend" => Place::Proxy(section),
            _ => Place::Other,
        }
    }

    fn close(&mut self, place: Place) {
        match place {
            Place::Proxy(section) => self.proxies.push(section),
            Place::Defaults(mut section) => {
                // Every later section would copy them.
                (section.binds, section.http_rules) = Default::default();
                if !std::mem::take(&mut section.servers).is_empty() {
                    add_doubt(
                        &mut self.doubts,
                        "`defaults` has a `server`, which HAProxy refuses".into(),
                    );
                }
                self.defaults.insert(String::new(), section.clone());
                self.defaults.insert(section.name.clone(), section);
            }
            Place::Global | Place::Other => {}
        }
    }
}

impl Section {
    /// Returns the name of the section whose servers get the connections of this section's `bind`.
    pub(super) fn destination(&self) -> &str {
        let backend = self
            .chosen_backend
            .as_ref()
            .or(self.default_backend.as_ref());
        backend.unwrap_or(&self.name)
    }

    /// Records a line that cannot make the routing wrong by itself.
    fn note(&mut self, words: &[&str]) {
        match *words {
            ["timeout", "connect", time] => self.timeouts.connect = duration(time),
            ["timeout", "check", time] => self.timeouts.check = duration(time),
            ["maxconn", limit] => self.max_connections = limit.parse().ok(),
            ["http-check", "disable-on-404"] => self.keeps_sessions_on_404 = true,
            ["http-request", ref rule @ ..] => self.http_rules.push(rule.join(" ")),
            _ => {}
        }
    }

    /// Applies a line. The error has the keywords that are not understood, and no value, which may be a secret.
    fn read(&mut self, words: &[&str]) -> Result<(), String> {
        match *words {
            ["mode", mode @ ("tcp" | "http")] => self.is_http = mode == "http",
            [state @ ("disabled" | "enabled")] => self.is_disabled = state == "disabled",
            ["bind", address, ref options @ ..] => {
                self.binds.push(address.to_owned());
                let mut options = options.iter();
                while let Some(option) = options.next() {
                    let has_value =
                        is_in(option, NEUTRAL_BIND_WITH_VALUE) && options.next().is_some();
                    if !has_value && !is_in(option, NEUTRAL_BIND_FLAGS) {
                        return Err(format!("bind … {option}"));
                    }
                }
            }
            ["default_backend", name] => self.default_backend = Some(name.to_owned()),
            ["use_backend", name] if !name.contains('%') => {
                self.chosen_backend.get_or_insert_with(|| name.to_owned());
            }
            ["default-server", ref options @ ..] => self.server_options.read(options)?,
            ["server", name, address, ref words @ ..] => {
                let mut options = self.server_options.clone();
                let result = options.read(words);
                self.servers
                    .push(Server::new(name, address, options).ok_or("server")?);
                result?;
            }
            ["option", option, ..] if !is_in(option, CHECK_OPTIONS) => {
                return Err(format!("option {option}"));
            }
            [
                keyword @ ("option" | "http-check" | "tcp-check"),
                action,
                ..,
            ] => {
                let result = self.check.read(words);
                result.ok_or_else(|| format!("{keyword} {action}"))?;
            }
            _ => return Err(words[0].to_owned()),
        }
        Ok(())
    }
}

fn is_neutral_in_proxy(words: &[&str]) -> bool {
    match *words {
        ["timeout", kind, _] => is_in(kind, TIMEOUTS),
        ["option", option, ..] | ["no", "option", option] => is_in(option, NEUTRAL_OPTIONS),
        ["no", "log"] | ["tcp-request", "inspect-delay", _] => true,
        ["http-check", "send-state" | "disable-on-404", ..] => true,
        [keyword, ..] => is_in(keyword, NEUTRAL_KEYWORDS),
        [] => true,
    }
}

fn unknown(keywords: &str) -> String {
    format!(
        "has `{}`, which is mistyped or not evaluated here",
        shortened(keywords)
    )
}

fn add_doubt(doubts: &mut Vec<String>, doubt: String) {
    if doubts.len() < MAX_DOUBTS {
        doubts.push(doubt);
    }
}
