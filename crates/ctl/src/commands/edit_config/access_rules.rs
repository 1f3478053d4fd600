//! Reviews the lines that an edit adds to `pg_hba`.
//!
//! A line counts as invalid only if every supported PostgreSQL refuses it. Messages name lines by number, because a line may contain a password.

use std::net::IpAddr;

use ipnet::IpNet;
use itertools::Itertools;
use primacy_client::secrets::may_contain_secret;
use primacy_config::Map;
use primacy_postgres::{HbaToken, hba_fields};

const HOST_TYPES: [&str; 5] = ["host", "hostssl", "hostnossl", "hostgssenc", "hostnogssenc"];
const METHODS: &str =
    "trust reject scram-sha-256 md5 password gss sspi ident peer ldap radius cert pam bsd oauth";

type Field = Vec<HbaToken>;

pub(super) struct Finding {
    pub(super) is_invalid: bool,
    pub(super) text: String,
}

pub(super) fn review(old: &Map, new: &Map) -> Vec<Finding> {
    let section = new.get("postgresql").and_then(|it| it.as_object());
    let keys = section.into_iter().flat_map(Map::keys);
    keys.filter(|key| key.starts_with("pg_hba"))
        .flat_map(|key| review_list(key, &lines(old, key), &lines(new, key)))
        .collect()
}

fn lines<'a>(config: &'a Map, key: &str) -> Vec<&'a str> {
    let list = config.get("postgresql").and_then(|it| it[key].as_array());
    let items = list.into_iter().flatten();
    items.map(|it| it.as_str().unwrap_or_default()).collect()
}

fn review_list(key: &str, old: &[&str], new: &[&str]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut earlier: Vec<(usize, Rule)> = Vec::new();
    let mut is_continuation = false;
    for (number, line) in (1..).zip(new) {
        let parsed = if is_continuation {
            Ok(None)
        } else {
            Rule::parse(line)
        };
        is_continuation = line.trim_end().ends_with('\\');
        if !old.contains(line) {
            let mut note = |is_invalid, text: &str| {
                let text = format!("line {number} of postgresql.{key} {text}");
                findings.push(Finding { is_invalid, text });
            };
            if let Err(reason) = parsed {
                note(
                    true,
                    &format!("would keep PostgreSQL from starting: {reason}"),
                );
            }
            if let Ok(Some(rule)) = &parsed
                && let Some((first, other)) = earlier.iter().find(|it| it.1.hides(rule))
                && other.authentication != rule.authentication
            {
                note(
                    false,
                    &format!(
                        "has no effect for the clients of line {first} ({} {} {}): the first match decides. To move it up, run `primacy edit-config`",
                        other.kind,
                        other.address,
                        word(other.authentication.first())
                    ),
                );
            }
            if may_contain_secret(line) {
                note(
                    false,
                    "seems to contain a password, which anyone can read if the REST API is unprotected",
                );
            }
        }
        earlier.extend(parsed.ok().flatten().map(|it| (number, it)));
    }
    findings
}

struct Rule {
    kind: String,
    databases: Field,
    roles: Field,
    /// With its mask, or `socket` for the type `local`.
    address: String,
    /// The method and its options.
    authentication: Vec<Field>,
}

impl Rule {
    /// Returns `None` for a line that is no rule, or whose meaning depends on the version or on other files.
    fn parse(line: &str) -> Result<Option<Self>, &'static str> {
        let mut fields = hba_fields(line);
        let at = |index: usize| word(fields.get(index));
        if fields.is_empty()
            || at(0).starts_with("include")
            || line.contains(|it: char| it == '\\' || it.is_control() && it != '\t')
            || line.matches('"').count() % 2 == 1
            || fields
                .iter()
                .flatten()
                .any(|it| !it.is_quoted && it.text.starts_with('@'))
        {
            return Ok(None);
        }
        let is_method = |index| METHODS.split(' ').contains(&at(index));
        let (address, method) = match at(0) {
            "local" => ("socket".to_owned(), 3),
            kind if !HOST_TYPES.contains(&kind) => {
                return Err(
                    "it must begin with a type such as hostssl or local, without quotes around the line",
                );
            }
            _ if at(3).contains('/') || is_method(4) => (at(3).to_owned(), 4),
            _ => (format!("{}/{}", at(3), at(4)), 5),
        };
        if !is_method(method) {
            return Err(
                "it needs a database, a role, an address unless it is local, and a method such as scram-sha-256",
            );
        }
        let (host, bits) = address.split_once('/').unwrap_or((&address, ""));
        if let (4, Ok(host)) = (method, host.parse::<IpAddr>()) {
            let most = if host.is_ipv4() { 32 } else { 128 };
            if !bits
                .trim()
                .parse()
                .is_ok_and(|it: i32| (0..=most).contains(&it))
            {
                return Err("its address needs a valid mask, such as /32 for one IPv4 host");
            }
        }
        if at(3).contains('/') && method == 4 && !is_numeric(host) {
            return Err(
                "only an IP address can have a mask. Correct the address, or give a host name without a mask",
            );
        }
        let kind = at(0).to_owned();
        let authentication = fields.split_off(method);
        if authentication[1..]
            .iter()
            .flatten()
            .any(|it| !it.text.contains('='))
        {
            return Err(
                "options have the form NAME=VALUE, with double quotes around a value that has spaces or commas",
            );
        }
        let [databases, roles] = [1, 2].map(|it| std::mem::take(&mut fields[it]));
        Ok(Some(Rule {
            kind,
            databases,
            roles,
            address,
            authentication,
        }))
    }

    /// Returns whether this rule takes clients for which a later one was meant. An exception before a general rule does not.
    fn hides(&self, later: &Rule) -> bool {
        let overlaps = (self.has_type_of(later) || later.has_type_of(self))
            && (self.has_address_of(later) || later.has_address_of(self));
        let is_exception =
            later.has_names_of(self) && later.has_type_of(self) && later.has_address_of(self);
        let covers = self.has_type_of(later) && self.has_address_of(later);
        self.has_names_of(later) && (covers || overlaps && !is_exception)
    }

    fn has_type_of(&self, other: &Rule) -> bool {
        self.kind == other.kind || self.kind == "host" && other.kind != "local"
    }

    fn has_address_of(&self, other: &Rule) -> bool {
        match [self, other].map(|it| it.address.parse::<IpNet>()) {
            [Ok(own), Ok(other)] => own.contains(&other),
            _ => self.address == "all" || self.address == other.address,
        }
    }

    fn has_names_of(&self, other: &Rule) -> bool {
        let is = |token: &HbaToken, keyword: &str| !token.is_quoted && token.text == keyword;
        let has_all = |field: &Field| field.iter().any(|it| is(it, "all"));
        let has_database =
            |it| self.databases.contains(it) || has_all(&self.databases) && !is(it, "replication");
        other.databases.iter().all(has_database)
            && (has_all(&self.roles) || other.roles.iter().all(|it| self.roles.contains(it)))
    }
}

fn word(field: Option<&Field>) -> &str {
    field.and_then(|it| it.first()).map_or("", |it| &it.text)
}

/// Returns whether PostgreSQL may read the host as an IP address. It also accepts short forms such as `10.0.0`, and the zone of an IPv6 address.
fn is_numeric(host: &str) -> bool {
    let address = host.split_once('%').map_or(host, |it| it.0);
    let numbers = host.split('.').map(|it| it.parse::<u32>().ok());
    let numbers: Vec<u32> = numbers.collect::<Option<_>>().unwrap_or_default();
    address.parse::<IpAddr>().is_ok()
        || (1..4).contains(&numbers.len())
        || numbers.len() == 4 && numbers.iter().all(|it| *it <= 255)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusual_lines_that_postgresql_accepts_are_valid() {
        for line in [
            "# a comment",
            "local all all peer # host",
            "\"host\" a, b \"c d\" samenet \"md5\"",
            "host all all 10.0.0.1 255.255.255.255 md5",
            "host all all 10.1 255.0.0.0 md5",
            "host all all 10/8 md5",
            "host all all 10.0.0.1/+024 md5",
            "host all all fe80::1%1/64 md5",
            "host all all ::1/128 md5,",
            "host all all trust trust",
            "host all all .example.com \"md5",
            "host all all @hosts md5",
            "host all all \\",
            "local all all peer\nlocal all all md5",
            "hostgssenc all /^a all oauth issuer=x scope=\"a b\"",
            "include_dir rules",
            "host all all 10.0.0/24 md5",
            "host all all fe80::1%eth0/64 md5",
        ] {
            assert!(Rule::parse(line).is_ok(), "{line}");
        }
        assert!(review_list("pg_hba", &[], &["host all all \\", "all md5"]).is_empty());
    }

    #[test]
    fn a_new_line_is_compared_with_those_before_it() {
        let old = ["hostssl all all 10.0.0.0/24 md5", "an old mistake"];
        for (line, expected) in [
            ("host all all 10.0.1.5 md5", Some("valid mask")),
            ("host all all 10.0.1.5/33 md5", Some("valid mask")),
            (
                "host all all reports.example/32 md5",
                Some("only an IP address"),
            ),
            ("host all all 10.0.0.256/32 md5", Some("only an IP address")),
            ("\"host all all all md5\"", Some("without quotes")),
            ("host all all all scram-sha256", Some("a method")),
            ("local all all all md5", Some("a method")),
            ("host all", Some("a method")),
            ("host all all all ldap ldapprefix=a b", Some("NAME=VALUE")),
            ("local all all ldap ldapbindpasswd=x", Some("a password")),
            ("hostssl all all 10.0.0.0/24 cert", Some("of line 1")),
            ("host all all 10.0.0.5/32 reject", Some("of line 1")),
            ("host all bob all reject", Some("of line 1")),
            ("host all all all reject", None),
            ("hostssl all all 10.0.0.5/32 md5", None),
            ("hostssl all bob 10.0.1.0/24 password", None),
            ("hostnossl all bob 10.0.0.0/24 reject", None),
            ("hostssl replication bob 10.0.0.0/24 cert", None),
        ] {
            let found = review_list("pg_hba", &old, &[old[0], old[1], line]);
            let text = found.iter().map(|it| &it.text).join("\n");
            assert!(
                expected.map_or(text.is_empty(), |it| text.contains(it)),
                "{line}: {text}"
            );
        }
    }
}
