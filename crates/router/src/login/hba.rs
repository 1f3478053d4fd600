//! Finds the line of `pg_hba.conf` that applies to a client, as PostgreSQL would.
//!
//! Some lines need what only the server has: its resolver, its interfaces, or its regular expressions. Skipping such a line could reach a
//! more permissive one. So the client must pass each line that might be its own, up to one that certainly matches.

use std::net::IpAddr;

/// A row of `pg_hba_file_rules`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rule {
    /// The file and line, for messages.
    pub(super) place: String,
    pub(super) kind: String,
    pub(super) databases: Vec<Vec<u8>>,
    pub(super) users: Vec<Vec<u8>>,
    pub(super) address: String,
    pub(super) netmask: String,
    pub(super) method: String,
    pub(super) needs_certificate: bool,
}

/// The facts about a connection that select a line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Applicant<'a> {
    pub(super) address: IpAddr,
    pub(super) is_encrypted: bool,
    pub(super) user: &'a [u8],
    /// `None` for physical replication.
    pub(super) database: Option<&'a [u8]>,
    /// The role itself, and all roles of which it is a direct or indirect member. Empty if the role does not exist.
    pub(super) roles: &'a [Vec<u8>],
}

/// The index of the line to apply, or of the first line that prevents a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Selection {
    Line(usize),
    Undecidable(usize),
    None,
}

/// Ordered so that `min` means "and", and `max` means "or".
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Match {
    No,
    Maybe,
    Yes,
}

impl From<bool> for Match {
    fn from(matches: bool) -> Self {
        if matches { Match::Yes } else { Match::No }
    }
}

pub(super) fn select(rules: &[Rule], applicant: &Applicant<'_>) -> Selection {
    let mut possible = Vec::new();
    for (index, rule) in rules.iter().enumerate() {
        match rule.matches(applicant) {
            Match::No => {}
            Match::Maybe => possible.push(index),
            Match::Yes if possible.is_empty() => return Selection::Line(index),
            Match::Yes => {
                possible.push(index);
                let ranked = possible
                    .iter()
                    .map(|&at| Some((rules[at].strictness()?, at)));
                let strictest = ranked
                    .collect::<Option<Vec<_>>>()
                    .into_iter()
                    .flatten()
                    .max();
                return strictest.map_or(Selection::Undecidable(possible[0]), |(_, at)| {
                    Selection::Line(at)
                });
            }
        }
    }
    possible
        .first()
        .map_or(Selection::None, |&first| Selection::Undecidable(first))
}

/// Returns whether the rules say nothing about this address that a router could apply.
pub(super) fn ignores(rules: &[Rule], applicant: &Applicant<'_>) -> bool {
    match select(rules, applicant) {
        Selection::None => true,
        Selection::Undecidable(_) => false,
        Selection::Line(index) => {
            let Rule {
                method,
                address,
                netmask,
                ..
            } = &rules[index];
            method == "ident"
                || method == "reject"
                    && (address == "all"
                        || netmask
                            .parse()
                            .is_ok_and(|mask: IpAddr| mask.is_unspecified()))
        }
    }
}

/// Returns false only if the rules certainly admit none of the logins that a router at this address makes for its clients.
/// A line that names only `own_role` is not for clients.
pub(super) fn may_admit_clients(rules: &[Rule], address: IpAddr, own_role: Option<&[u8]>) -> bool {
    let has_all = |names: &[Vec<u8>]| names.iter().any(|it| it == b"all");
    [true, false].into_iter().any(|is_encrypted| {
        let decide = |rule: &Rule| {
            let applies = rule.has_kind(is_encrypted).min(rule.has_address(address));
            let is_for_clients = rule.databases.iter().any(|it| it != b"replication")
                && rule.users.iter().any(|it| Some(&it[..]) != own_role);
            match applies {
                Match::No => None,
                _ if rule.takes_password() => is_for_clients.then_some(true),
                Match::Yes if has_all(&rule.databases) && has_all(&rule.users) => Some(false),
                _ => None,
            }
        };
        rules.iter().find_map(decide).unwrap_or(false)
    })
}

impl Rule {
    pub(super) fn takes_password(&self) -> bool {
        self.strictness().is_some() || self.is_delegated()
    }

    /// Returns whether another service checks the password.
    pub(super) fn is_delegated(&self) -> bool {
        matches!(self.method.as_str(), "ldap" | "pam") && !self.needs_certificate
    }

    /// Ranks the methods so that a client that passes one would also pass the lower ones. Other methods cannot be compared.
    fn strictness(&self) -> Option<usize> {
        let mut methods = ["trust", "password", "md5", "scram-sha-256"].into_iter();
        methods.position(|method| method == self.method && !self.needs_certificate)
    }

    fn has_kind(&self, is_encrypted: bool) -> Match {
        match self.kind.as_str() {
            // The router offers no GSSAPI encryption.
            "local" | "hostgssenc" => Match::No,
            "host" | "hostnogssenc" => Match::Yes,
            "hostssl" => is_encrypted.into(),
            "hostnossl" => (!is_encrypted).into(),
            _ => Match::Maybe,
        }
    }

    fn matches(&self, applicant: &Applicant<'_>) -> Match {
        let kind = self.has_kind(applicant.is_encrypted);
        let database = self
            .databases
            .iter()
            .map(|name| applicant.has_database(name));
        let user = self.users.iter().map(|name| applicant.has_user(name));
        kind.min(database.max().unwrap_or(Match::Maybe))
            .min(user.max().unwrap_or(Match::Maybe))
            .min(self.has_address(applicant.address))
    }

    fn has_address(&self, client: IpAddr) -> Match {
        use IpAddr::{V4, V6};
        match (
            self.address.parse(),
            self.netmask.parse(),
            client.to_canonical(),
        ) {
            // A mask need not be contiguous.
            (Ok(V4(network)), Ok(V4(mask)), V4(client)) => (network & mask == client & mask).into(),
            (Ok(V6(network)), Ok(V6(mask)), V6(client)) => (network & mask == client & mask).into(),
            (Ok(V4(_)), Ok(V4(_)), V6(_)) | (Ok(V6(_)), Ok(V6(_)), V4(_)) => Match::No,
            _ if self.address == "all" => Match::Yes,
            _ => Match::Maybe,
        }
    }
}

impl Applicant<'_> {
    fn has_database(&self, name: &[u8]) -> Match {
        let Some(database) = self.database else {
            return (name == b"replication").into();
        };
        match name {
            b"all" => Match::Yes,
            b"sameuser" => (database == self.user).into(),
            b"samerole" | b"samegroup" => self.is_member(database),
            b"replication" => Match::No,
            [b'/', ..] => Match::Maybe,
            _ => (name == database).into(),
        }
    }

    fn has_user(&self, name: &[u8]) -> Match {
        match name {
            b"all" => Match::Yes,
            // PostgreSQL's catalog lookup decides how an overlong name compares.
            [b'+', role @ ..] if role.len() > 63 => Match::Maybe,
            [b'+', role @ ..] => self.is_member(role),
            [b'/', ..] => Match::Maybe,
            _ => (name == self.user).into(),
        }
    }

    fn is_member(&self, role: &[u8]) -> Match {
        self.roles.iter().any(|own| own == role).into()
    }
}
