//! The health check of a section: one connection, one request, and the conditions on its response.

use std::ops::RangeInclusive;

use super::verdict::OWN_NAME;
use super::words::is_in;

/// Limits that bound the memory of the sections that inherit a check.
const MAX_REQUEST_BYTES: usize = 1024;
const MAX_EXPECTATIONS: usize = 4;

/// The statuses that an HTTP check accepts if it has no `expect`.
const USUAL_STATUSES: RangeInclusive<u16> = 200..=399;

/// Options of `expect` that change only the log, or the state of a server that gets no connection.
const NEUTRAL_OPTIONS: &str = "comment error-status tout-status on-success on-error status-code";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Http,
    Tcp,
}

#[derive(Clone, Default)]
pub(super) struct HealthCheck {
    /// From `option httpchk` or `option tcp-check`.
    protocol: Option<Protocol>,
    /// The protocol of the `http-check` or `tcp-check` lines.
    rules: Option<Protocol>,
    is_inherited: bool,
    /// The section that has the rules also has `option httpchk`.
    has_option: bool,
    has_connect: bool,
    has_send: bool,
    /// The path is the name of each server.
    pub(super) asks_by_name: bool,
    pub(super) host: Option<String>,
    pub(super) port: Option<u16>,
    /// `None` if the server's line decides.
    pub(super) uses_tls: Option<bool>,
    /// Method, path, and version.
    start_line: [Option<String>; 3],
    /// The headers of an HTTP check, or the whole request of a TCP check.
    text: String,
    expectations: Vec<Expectation>,
}

#[derive(Clone)]
struct Expectation {
    is_negated: bool,
    pattern: Pattern,
}

#[derive(Clone)]
enum Pattern {
    Status(Vec<RangeInclusive<u16>>),
    Text(String),
}

impl HealthCheck {
    /// Returns the check for a section that has this one in its `defaults`.
    pub(super) fn inherited(&self) -> Self {
        HealthCheck {
            is_inherited: true,
            ..self.clone()
        }
    }

    /// Applies a line that starts with `option`, `http-check`, or `tcp-check`. Returns `None` if it is not understood.
    pub(super) fn read(&mut self, words: &[&str]) -> Option<()> {
        // The HTTP rules of a section replace all those of its `defaults`. What becomes of TCP rules is not known.
        let is_known = !self.is_inherited || self.rules != Some(Protocol::Tcp);
        if self.is_inherited {
            *self = HealthCheck {
                protocol: self.protocol,
                ..HealthCheck::default()
            };
        }
        match *words {
            ["option", "tcp-check"] => self.protocol = Some(Protocol::Tcp),
            ["option", "httpchk", ref rest @ ..] => {
                (self.protocol, self.has_option) = (Some(Protocol::Http), true);
                let skipped = usize::from(rest.len() == 1);
                for (index, word) in rest.iter().enumerate() {
                    self.set_start_line(skipped + index, word)?;
                }
            }
            ["option", ..] => self.protocol = None,
            ["http-check", action, ref rest @ ..] => self.rule(Protocol::Http, action, rest)?,
            ["tcp-check", action, ref rest @ ..] => self.rule(Protocol::Tcp, action, rest)?,
            _ => return None,
        }
        is_known.then_some(())
    }

    fn set_start_line(&mut self, index: usize, word: &str) -> Option<()> {
        *self.start_line.get_mut(index)? = Some(word.to_owned());
        (!word.contains(char::is_whitespace)).then_some(())
    }

    fn rule(&mut self, protocol: Protocol, action: &str, words: &[&str]) -> Option<()> {
        let is_consistent = self.rules.replace(protocol).is_none_or(|it| it == protocol);
        let may_send = self.expectations.is_empty() && self.text.len() < MAX_REQUEST_BYTES;
        match (action, protocol, words) {
            ("connect", ..) if may_send && !self.has_send && !self.has_connect => {
                self.connect(words)?
            }
            ("send", Protocol::Http, _) if may_send && !self.has_send => self.send(words)?,
            ("send", Protocol::Tcp, [data] | [data, "comment", _]) if may_send => {
                self.has_send = true;
                self.text.push_str(data);
            }
            ("expect", ..) if self.expectations.len() < MAX_EXPECTATIONS => {
                self.expectations.push(Expectation::new(protocol, words)?);
            }
            ("comment", ..) => {}
            _ => return None,
        }
        is_consistent.then_some(())
    }

    fn connect(&mut self, words: &[&str]) -> Option<()> {
        self.has_connect = true;
        let uses_tls = words.contains(&"ssl");
        self.uses_tls = (uses_tls || !words.contains(&"default")).then_some(uses_tls);
        let mut words = words.iter();
        while let Some(word) = words.next() {
            match *word {
                "addr" => self.host = Some((*words.next()?).to_owned()),
                "port" => self.port = Some(words.next()?.parse().ok()?),
                "comment" => _ = words.next()?,
                "default" | "ssl" | "linger" => {}
                _ => return None,
            }
        }
        Some(())
    }

    fn send(&mut self, words: &[&str]) -> Option<()> {
        self.has_send = true;
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let value = words.next()?;
            match *word {
                "meth" => self.set_start_line(0, value)?,
                "uri" => self.set_start_line(1, value)?,
                "uri-lf" if *value == OWN_NAME => self.asks_by_name = true,
                "ver" => self.set_start_line(2, value)?,
                "hdr" if self.text.len() < MAX_REQUEST_BYTES => {
                    // With a percent sign, HAProxy computes the value.
                    let content = words.next().filter(|it| !it.contains('%'))?;
                    self.text += &format!("{value}: {content}\r\n");
                }
                "comment" => {}
                _ => return None,
            }
        }
        Some(())
    }

    /// Returns the bytes that HAProxy sends, or `None` if it asks no agent.
    pub(super) fn request(&self) -> Option<String> {
        let part = |index: usize, default| self.start_line[index].as_deref().unwrap_or(default);
        match self.protocol? {
            Protocol::Tcp => (self.rules == Some(Protocol::Tcp)).then(|| self.text.clone()),
            Protocol::Http => Some(format!(
                "{} {} {}\r\n{}connection: close\r\n\r\n",
                part(0, "OPTIONS"),
                part(1, "/"),
                part(2, "HTTP/1.0"),
                self.text
            )),
        }
    }

    /// Returns why the effect of the rules depends on HAProxy's release.
    pub(super) fn ambiguity(&self) -> Option<&'static str> {
        match (self.protocol?, self.rules?) {
            (protocol, rules) if protocol != rules => Some("mixes HTTP and TCP checks"),
            (Protocol::Http, _) if !self.has_option && !self.has_send => Some(
                "has `http-check` lines but inherits `option httpchk`, so HAProxy 2.6 sends no request. Repeat the option there",
            ),
            _ => None,
        }
    }

    /// Returns whether the check looks for the word by which a status names the primary.
    pub(super) fn expects_primary(&self) -> bool {
        self.expectations.iter().any(|it| match &it.pattern {
            Pattern::Text(text) => {
                !it.is_negated && (text.contains("primary") || text.contains("master"))
            }
            Pattern::Status(_) => false,
        })
    }

    /// Returns the unmet condition if this response does not pass the check.
    pub(super) fn judge(&self, response: &str) -> Result<(), String> {
        let status = status(response);
        let searched = match self.protocol {
            Some(Protocol::Tcp) => response,
            _ => response.split_once("\r\n\r\n").map_or("", |(_, body)| body),
        };
        let usual = [Expectation {
            is_negated: false,
            pattern: Pattern::Status(vec![USUAL_STATUSES]),
        }];
        let expectations = match self.protocol {
            Some(Protocol::Http) if self.expectations.is_empty() => &usual[..],
            _ => &self.expectations,
        };
        for Expectation {
            is_negated,
            pattern,
        } in expectations
        {
            match pattern {
                Pattern::Status(codes) => {
                    let status = status.ok_or("the response is not HTTP")?;
                    if codes.iter().any(|it| it.contains(&status)) == *is_negated {
                        return Err(format!("it responds with status {status}"));
                    }
                }
                Pattern::Text(_) if searched.is_empty() => {
                    return Err("the response has no body in which `expect` could search".into());
                }
                Pattern::Text(text) if searched.contains(text) == *is_negated => {
                    let verb = if *is_negated { "contains" } else { "lacks" };
                    return Err(format!("the response {verb} `{text}`"));
                }
                Pattern::Text(_) => {}
            }
        }
        Ok(())
    }
}

impl Expectation {
    fn new(protocol: Protocol, mut words: &[&str]) -> Option<Self> {
        while let [option, _, rest @ ..] = words
            && is_in(option, NEUTRAL_OPTIONS)
        {
            words = rest;
        }
        let (is_negated, kind, text) = match *words {
            ["!", kind, text] => (true, kind, text),
            [kind, text] => (kind.starts_with('!'), kind.trim_start_matches('!'), text),
            _ => return None,
        };
        let range = |text: &str| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            Some(first.parse::<u16>().ok()?..=last.parse::<u16>().ok()?)
        };
        let pattern = match (kind, protocol) {
            ("status", Protocol::Http) => {
                Pattern::Status(text.split(',').map(range).collect::<Option<_>>()?)
            }
            ("string", _) => Pattern::Text(text.to_owned()),
            ("rstring", _) if !text.contains(|it| r"\.+*?()|[]{}^$".contains(it)) => {
                Pattern::Text(text.to_owned())
            }
            _ => return None,
        };
        Some(Expectation {
            is_negated,
            pattern,
        })
    }
}

fn status(response: &str) -> Option<u16> {
    response
        .strip_prefix("HTTP/")?
        .split(' ')
        .nth(1)?
        .parse()
        .ok()
}
