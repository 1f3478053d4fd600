//! The lines `server` and `default-server`.

use std::time::Duration;

use super::words::is_in;

/// Options that do not decide which server gets a connection. A `backup` gets them if it is the only one that passes its check.
const NEUTRAL_FLAGS: &str = "backup no-backup non-stick stick no-ssl ssl-reuse no-ssl-reuse tls-tickets no-tls-tickets no-sslv3 \
    no-tlsv10 no-tlsv11 no-agent-check tfo no-tfo";
const NEUTRAL_WITH_VALUE: &str = "cookie downinter error-limit guid id init-addr init-state maxconn maxqueue minconn on-error \
    on-marked-up pool-low-conn pool-max-conn pool-purge-delay resolve-net resolve-opts resolve-prefer resolvers slowstart \
    ssl-min-ver tcp-ut";

#[derive(Clone)]
pub(super) struct Server {
    pub(super) name: String,
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) options: Options,
}

#[derive(Clone, Default)]
pub(super) struct Options {
    pub(super) is_checked: bool,
    pub(super) check_host: Option<String>,
    pub(super) check_port: Option<u16>,
    pub(super) checks_with_tls: bool,
    pub(super) skips_verification: bool,
    pub(super) authority: Option<String>,
    pub(super) certificate: Option<String>,
    verified_name: Option<String>,
    server_name: Option<String>,
    is_disabled: bool,
    has_no_weight: bool,
    pub(super) sends_proxy_header: bool,
    pub(super) closes_sessions: bool,
    interval: Option<Duration>,
    fast_interval: Option<Duration>,
    rise: Option<u16>,
    fall: Option<u16>,
}

impl Server {
    /// Returns `None` for an address without a fixed port, such as a Unix socket.
    pub(super) fn new(name: &str, address: &str, options: Options) -> Option<Self> {
        let mut families = ["ipv4@", "ipv6@"].into_iter();
        let bare = families.find_map(|it| address.strip_prefix(it));
        let (host, port) = bare.unwrap_or(address).rsplit_once(':')?;
        if host.contains(['@', '/']) || port.starts_with('+') {
            return None;
        }
        Some(Server {
            name: name.to_owned(),
            host: host.trim_matches(['[', ']']).to_owned(),
            port: port.parse().ok()?,
            options,
        })
    }
}

impl Options {
    /// Applies the options of one line. The error is the first one that is not understood; the others still apply.
    pub(super) fn read<'a>(&mut self, words: &[&'a str]) -> Result<(), &'a str> {
        let (mut words, mut result) = (words.iter().copied(), Ok(()));
        while let Some(option) = words.next() {
            if self.set(option, &mut words).is_none() {
                result = result.and(Err(option));
            }
        }
        result
    }

    fn set<'a>(&mut self, option: &str, rest: &mut impl Iterator<Item = &'a str>) -> Option<()> {
        let is_on = !option.starts_with("no-");
        match option {
            "check" | "no-check" => self.is_checked = is_on,
            "check-ssl" | "no-check-ssl" => self.checks_with_tls = is_on,
            "send-proxy" | "send-proxy-v2" | "no-send-proxy" | "no-send-proxy-v2" => {
                self.sends_proxy_header = is_on;
            }
            "disabled" | "enabled" => self.is_disabled = option == "disabled",
            "addr" => self.check_host = Some(rest.next()?.to_owned()),
            "port" => self.check_port = Some(rest.next()?.parse().ok()?),
            "verify" => {
                let mode = rest.next().filter(|it| is_in(it, "none required"))?;
                self.skips_verification = mode == "none";
            }
            "ca-file" => self.authority = Some(rest.next()?.to_owned()),
            "crt" => self.certificate = Some(rest.next()?.to_owned()),
            "verifyhost" => self.verified_name = Some(rest.next()?.to_owned()),
            "check-sni" => self.server_name = Some(rest.next()?.to_owned()),
            "weight" => self.has_no_weight = rest.next()?.parse::<u16>().ok()? == 0,
            "on-marked-down" => {
                rest.next().filter(|it| *it == "shutdown-sessions")?;
                self.closes_sessions = true;
            }
            "observe" => _ = rest.next().filter(|it| *it == "layer4")?,
            "inter" => self.interval = Some(duration(rest.next()?)?),
            "fastinter" => self.fast_interval = Some(duration(rest.next()?)?),
            "rise" => self.rise = Some(rest.next()?.parse().ok()?),
            "fall" => self.fall = Some(rest.next()?.parse().ok()?),
            _ if is_in(option, NEUTRAL_WITH_VALUE) => _ = rest.next()?,
            _ => is_in(option, NEUTRAL_FLAGS).then_some(())?,
        }
        Some(())
    }

    /// Returns the name that the agent's certificate must have. Without one, HAProxy verifies only the chain.
    pub(super) fn required_name(&self) -> Option<&str> {
        self.server_name
            .as_deref()
            .or(self.verified_name.as_deref())
    }

    /// Returns why the server never gets a connection.
    pub(super) fn exclusion(&self) -> Option<&'static str> {
        match (self.is_disabled, self.has_no_weight) {
            (true, _) => Some("is disabled"),
            (_, true) => Some("has `weight 0`"),
            _ => None,
        }
    }

    /// Returns the time until HAProxy has seen a change of the role, with HAProxy's defaults.
    pub(super) fn check_time(&self) -> Duration {
        let interval = self.interval.unwrap_or(Duration::from_secs(2));
        let checks = self.fall.unwrap_or(3).max(self.rise.unwrap_or(2));
        interval + self.fast_interval.unwrap_or(interval) * checks.saturating_sub(1).into()
    }
}

fn duration(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let milliseconds = match unit {
        "" | "ms" => 1,
        "s" => 1000,
        "m" => 60_000,
        _ => return None,
    };
    let milliseconds = number.parse::<u32>().ok()?.checked_mul(milliseconds)?;
    Some(Duration::from_millis(milliseconds.into()))
}
