//! Finds the lines of `pg_hba.conf` whose clients cannot log in through this router. This module does no I/O.
//!
//! The result is only advice, because those clients may be meant to connect directly. It is public, so it quotes no client's address.

use std::net::{IpAddr, Ipv4Addr};

use itertools::{Itertools, iproduct};

use super::hba::{Applicant, Rule, Selection, select};
use super::refusal::shown;

/// Limits the work for a file with thousands of lines to some milliseconds. Only its first lines are examined then.
const MAX_COMPARISONS: usize = 50_000;
/// Maximum remedies, and lines for each. Every request to an agent contains them.
const MAX_LISTED: usize = 10;
/// Stand for the names that only `all` matches.
const ANY_USER: &[u8] = b"\0user";
const ANY_DATABASE: &[u8] = b"\0database";

/// How the router reaches one server.
pub(super) struct Passage<'a> {
    /// The address that the server sees.
    pub(super) address: IpAddr,
    pub(super) own_role: Option<&'a [u8]>,
    pub(super) has_tls: bool,
    /// The router encrypts its connections even if the client does not.
    pub(super) requires_tls: bool,
}

impl Passage<'_> {
    /// Returns a sentence for each remedy, with the lines that need it.
    pub(super) fn blocked_rules(&self, rules: &[Rule]) -> Vec<String> {
        // Memberships are not known here, so a named role counts as a member of each admitted group.
        let admitted = rules
            .iter()
            .filter(|it| it.takes_password())
            .flat_map(|it| &it.users);
        let groups = Vec::from_iter(
            admitted
                .filter_map(|it| it.strip_prefix(b"+"))
                .unique()
                .map(Vec::from),
        );
        // `primacy init` rejects the cluster's own roles in one line.
        let own_roles = rules
            .iter()
            .find(|it| it.method == "reject" && self.is_named_in(it))
            .map_or(&[][..], |it| &it.users);
        let lines = rules
            .iter()
            .enumerate()
            .filter(|(_, it)| self.is_for_clients(it, own_roles));
        let logins = lines.flat_map(|(index, it)| {
            iproduct!([index], &it.databases, &it.users, [self.has_tls, false])
        });
        let logins = logins.filter(|(_, database, ..)| **database != b"replication");
        let blocked = logins
            .take(MAX_COMPARISONS / rules.len().max(1))
            .filter_map(|(index, database, user, is_encrypted)| {
                let (user, roles) = match &user[..] {
                    b"all" => (ANY_USER, Vec::new()),
                    [b'+', group @ ..] => (ANY_USER, vec![group.to_vec()]),
                    name => (name, groups.clone()),
                };
                let rule = &rules[index];
                let client = Applicant {
                    address: match rule.address.as_str() {
                        "samenet" => self.address,
                        other => other.parse().unwrap_or(Ipv4Addr::UNSPECIFIED.into()),
                    },
                    is_encrypted,
                    user,
                    database: Some(match &database[..] {
                        b"all" => ANY_DATABASE,
                        b"sameuser" | b"samerole" | b"samegroup" => user,
                        name => name,
                    }),
                    roles: &[roles, vec![user.to_vec()]].concat(),
                };
                Some((self.remedy(rules, index, &client)?, &rule.place))
            });
        let blocked = blocked.unique().collect_vec();
        let sentence = |remedy: &String| {
            let mut places = blocked.iter().filter(|it| it.0 == *remedy).map(|it| it.1);
            let listed = places.by_ref().take(MAX_LISTED).join(", ");
            let more = places.next().map_or("", |_| ", and others");
            format!("Clients of {listed}{more} cannot use this router: {remedy}.")
        };
        blocked
            .iter()
            .map(|it| &it.0)
            .unique()
            .take(MAX_LISTED)
            .map(sentence)
            .collect()
    }

    fn is_named_in(&self, rule: &Rule) -> bool {
        rule.users.iter().any(|it| Some(&it[..]) == self.own_role)
    }

    /// Excludes the lines for the server's own host, and for the cluster's own roles.
    fn is_for_clients(&self, rule: &Rule, own_roles: &[Vec<u8>]) -> bool {
        let is_local = rule.kind == "local"
            || ["localhost", "samehost"].contains(&rule.address.as_str())
            || rule
                .address
                .parse()
                .is_ok_and(|it: IpAddr| it.is_loopback());
        let is_own = self.is_named_in(rule) && (rule.users.len() == 1 || !rule.takes_password())
            || rule.method == "cert" && rule.users.iter().all(|it| own_roles.contains(it));
        !is_local && !is_own && rule.method != "reject"
    }

    /// Returns what a client of this line needs. Returns `None` if it passes, or if another line decides about it.
    fn remedy(&self, rules: &[Rule], index: usize, client: &Applicant<'_>) -> Option<String> {
        let rule = &rules[index];
        match select(rules, client) {
            Selection::Undecidable(at) if at == index => {
                return Some("it cannot evaluate host names, samenet, or regular expressions. Use address ranges and plain names".into());
            }
            Selection::Line(at) if at == index => {}
            _ => return None,
        }
        if !rule.takes_password() {
            return Some("it passes on only passwords, so they must connect directly".into());
        }
        match self.select(rules, client) {
            Selection::Line(at) if at == index => None,
            _ if rule.is_delegated() => Some(format!(
                "with {}, the same line must also cover {}",
                rule.method, self.address
            )),
            Selection::Line(at) if rules[at].takes_password() && !rules[at].is_delegated() => None,
            _ => Some(self.addition(rule)),
        }
    }

    /// Returns the line that the server applies to the router's login for this client.
    fn select(&self, rules: &[Rule], client: &Applicant<'_>) -> Selection {
        select(
            rules,
            &Applicant {
                address: self.address,
                is_encrypted: client.is_encrypted || self.requires_tls,
                ..*client
            },
        )
    }

    /// Returns the remedy if the router's address explains this refusal of the server.
    pub(super) fn explain(
        &self,
        rules: &[Rule],
        client: &Applicant<'_>,
        refusal: &str,
    ) -> Option<String> {
        let Selection::Line(index) = select(rules, client) else {
            return None;
        };
        let is_cause = match self.select(rules, client) {
            Selection::None => true,
            Selection::Line(at) => !rules[at].takes_password(),
            // Each translation names the file.
            Selection::Undecidable(_) => refusal.contains("pg_hba.conf"),
        };
        let rule = &rules[index];
        is_cause.then(|| {
            format!(
                "{} admits the client, but not the router; {}",
                rule.place,
                self.addition(rule)
            )
        })
    }

    fn addition(&self, rule: &Rule) -> String {
        let name = |name: &Vec<u8>| match shown(name) {
            name if name.contains([' ', ',', '#', '"', '@']) => {
                format!("\"{}\"", name.replace('"', "\"\""))
            }
            name => name,
        };
        format!(
            "add `{} {} {} {} {}` to postgresql.pg_hba, before any line that rejects it",
            if self.requires_tls {
                "hostssl"
            } else {
                &rule.kind
            },
            rule.databases.iter().map(name).join(","),
            rule.users.iter().map(name).join(","),
            ipnet::IpNet::from(self.address),
            // `trust` would admit every user of the router's host. `md5` also admits SCRAM.
            if rule.method == "scram-sha-256" {
                "scram-sha-256"
            } else {
                "md5"
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::login::tests::rules;

    #[test]
    fn lines_whose_clients_cannot_pass_are_named_with_their_remedy() {
        for (text, requires_tls, expected) in [
            (
                "host shop ann APP md5; host postgres monitor all md5",
                true,
                "`hostssl shop ann 10.0.0.20/32 md5`",
            ),
            ("host shop ann APP md5; hostssl all all OWN md5", true, ""),
            (
                "host shop ann APP md5; hostssl all all OWN md5",
                false,
                "`host shop ann ",
            ),
            (
                "hostnossl all all all reject; host shop ann APP md5; hostssl all all OWN md5",
                false,
                "",
            ),
            ("hostnossl all all all md5", true, "`hostssl all all "),
            (
                "host all all APP trust; host shop all OWN md5",
                true,
                "all all 10.0.0.20/32 md5`",
            ),
            ("host all ann APP md5; host all +staff OWN md5", true, ""),
            (
                "host sameuser +staff APP md5; host all all all reject",
                true,
                "sameuser +staff",
            ),
            (
                "host all all app.example md5; host all all OWN md5",
                true,
                "host names",
            ),
            (
                "host all all app.example md5; host all all all md5",
                true,
                "",
            ),
            (
                "hostssl all postgres all cert; host all postgres,router all reject",
                true,
                "",
            ),
            ("hostssl shop ann all cert", true, "connect directly"),
            (
                "host all all APP ldap; host all all OWN ldap",
                true,
                "the same line",
            ),
            (
                "hostssl all postgres,router all cert; host replication all APP md5",
                true,
                "",
            ),
            (
                "local all all all peer; host all all 127.0.0.1/255.255.255.255 ident",
                true,
                "",
            ),
        ] {
            let passage = Passage {
                address: [10, 0, 0, 20].into(),
                own_role: Some(b"router"),
                has_tls: true,
                requires_tls,
            };
            let text = text
                .replace("APP", "10.0.0.14/255.255.255.255")
                .replace("OWN", "10.0.0.20/255.255.255.255");
            let found = passage.blocked_rules(&rules(&text));
            assert_eq!(
                found.len(),
                usize::from(!expected.is_empty()),
                "{text}: {found:?}"
            );
            assert!(found.concat().contains(expected), "{text}: {found:?}");
        }
    }
}
