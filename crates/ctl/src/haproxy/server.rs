//! The lines `server` and `default-server`.

use std::time::Duration;

use super::configuration::Timeouts;
use super::words::is_in;

/// Options that do not decide which server gets a connection.
const NEUTRAL_FLAGS: &str = "non-stick stick no-ssl ssl-reuse no-ssl-reuse tls-tickets no-tls-tickets no-sslv3 \
    no-tlsv10 no-tlsv11 no-agent-check tfo no-tfo";
const NEUTRAL_WITH_VALUE: &str = "cookie error-limit guid id init-addr init-state maxconn maxqueue minconn on-error \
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
    /// It gets connections only if no other server passes its check.
    pub(super) is_backup: bool,
    /// The line that another section lacks for this server.
    omission: Option<String>,
    /// The time from a result of the health check to its effect on the sessions.
    pub(super) verdict_time: Duration,
    is_disabled: bool,
    has_no_weight: bool,
    pub(super) sends_proxy_header: bool,
    pub(super) closes_sessions: bool,
    interval: Option<Duration>,
    fast_interval: Option<Duration>,
    down_interval: Option<Duration>,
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

    /// Returns this server with the health check of its line in `claims`.
    pub(super) fn checked_as(&self, claim: &Server) -> Self {
        let (own, other) = (&self.options, &claim.options);
        let options = Options {
            check_host: other.check_host.clone().or(Some(claim.host.clone())),
            check_port: other.check_port.or(Some(claim.port)),
            verdict_time: own.rise_time().max(own.fall_time(Duration::ZERO)),
            is_disabled: own.is_disabled || other.is_disabled,
            has_no_weight: own.has_no_weight || other.has_no_weight,
            sends_proxy_header: own.sends_proxy_header,
            closes_sessions: own.closes_sessions,
            ..other.clone()
        };
        Server {
            options,
            ..self.clone()
        }
    }

    pub(super) fn excluded(&self, omission: String) -> Self {
        let mut server = self.clone();
        server.options.omission = Some(omission);
        server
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
            "backup" | "no-backup" => self.is_backup = is_on,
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
            "downinter" => self.down_interval = Some(duration(rest.next()?)?),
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
    pub(super) fn exclusion(&self) -> Option<&str> {
        match (self.is_disabled, self.has_no_weight) {
            (true, _) => Some("is disabled"),
            (_, true) => Some("has `weight 0`"),
            _ => self.omission.as_deref(),
        }
    }

    /// Returns the longest time until HAProxy has marked the server as up.
    pub(super) fn rise_time(&self) -> Duration {
        let further = self.rise.unwrap_or(2).saturating_sub(1);
        self.down_interval.unwrap_or(self.interval()) + self.fast_interval() * further.into()
    }

    /// Returns the longest time until HAProxy has marked the server as down, if each check takes `wait`.
    pub(super) fn fall_time(&self, wait: Duration) -> Duration {
        let further = self.fall.unwrap_or(3).saturating_sub(1);
        self.interval() + wait + (self.fast_interval() + wait) * further.into()
    }

    /// Returns how long a check waits for a host that drops packets, or that accepts the connection and stalls.
    pub(super) fn check_timeout(&self, timeouts: Timeouts) -> Duration {
        let connect = timeouts
            .connect
            .unwrap_or(Duration::MAX)
            .min(self.interval());
        timeouts.check.map_or(self.interval(), |it| it.max(connect))
    }

    fn interval(&self) -> Duration {
        self.interval.unwrap_or(Duration::from_secs(2))
    }

    fn fast_interval(&self) -> Duration {
        self.fast_interval.unwrap_or(self.interval())
    }
}

pub(super) fn duration(text: &str) -> Option<Duration> {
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
