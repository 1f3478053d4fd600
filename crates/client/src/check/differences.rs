//! Compares the profile of the leader with that of a member that may take over.
//!
//! Only losses count. A candidate may have more than the leader, such as a higher limit or a rule for the readers of a standby.

use std::collections::BTreeSet;

use itertools::Itertools;
use primacy_config::scalar::same_setting;
use primacy_model::{AccessRule, Member, Problem, ProblemKind, Profile, ProfileSetting};

use super::Facts;

/// Maximum differences in the text of one problem.
const MAX_LISTED: usize = 6;

impl Facts<'_> {
    /// Returns a problem for each member that may take over and differs from the leader. Omits what `known` already reports.
    pub(super) fn differences(&self, known: &[Problem]) -> Vec<Problem> {
        let Some((leader, ours)) = self
            .cluster
            .leader_name()
            .and_then(|it| Some((it, self.profile(it)?)))
        else {
            return Vec::new();
        };
        let is_overridden = |member: &str, setting: &str| {
            let mut problems = known
                .iter()
                .filter(|it| it.member == member || *it.member == **leader);
            problems.any(|it| it.is_about(ProblemKind::Overridden, setting))
        };
        let hosts = Vec::from_iter(self.members.keys().filter_map(|it| self.profile(it)));
        let copied = self.members.keys().filter_map(|name| {
            let host = other_host(self.profile(name)?, &hosts)?;
            let text = format!(
                "{name} has the TLS certificate of another member's host, {host}, so clients with `sslmode=verify-full` refuse its \
                 PostgreSQL. Install its own certificate and private key, and run `primacy reload`"
            );
            Some(Problem::new(ProblemKind::Differs, name, text))
        });
        let problem = |Member { name, .. }: &Member| {
            let found = compare(ours, self.profile(name)?, &hosts, |setting| {
                is_overridden(name, setting)
            });
            let more = match found.len().saturating_sub(MAX_LISTED) {
                0 => String::new(),
                count => format!("; and {count} more"),
            };
            let list = found.iter().take(MAX_LISTED).join("; ");
            let text = format!("{name} differs from the leader {leader}: {list}{more}");
            (!found.is_empty()).then(|| Problem::new(ProblemKind::Differs, name, text))
        };
        Problem::joined(
            copied
                .chain(self.possible_leaders().filter_map(problem))
                .collect(),
        )
    }
}

fn compare(
    leader: &Profile,
    candidate: &Profile,
    hosts: &[&Profile],
    is_known: impl Fn(&str) -> bool,
) -> Vec<String> {
    let mut found = Vec::from_iter(access_rules(leader, candidate));
    if let (Some(ours), Some(theirs)) = (&leader.user_mappings, &candidate.user_mappings) {
        let missing = ours.iter().find(|it| !theirs.contains(it));
        found.extend(missing.map(|it| format!("pg_ident.conf lacks `{it}`")));
    }
    found.extend(certificate(leader, candidate).filter(|_| other_host(leader, hosts).is_none()));
    // A resource that only one profile has belongs to an object that is being created or dropped.
    for (name, ours) in leader
        .resources
        .iter()
        .filter(|(_, it)| *it != Profile::UNSET)
    {
        if let Some(theirs) = candidate.resources.get(name).filter(|it| *it != ours) {
            found.push(format!("{name} is {theirs} instead of {ours}"));
        }
    }
    for (name, ours) in leader.settings.iter().filter(|(name, _)| !is_known(name)) {
        found.extend(setting(name, ours, candidate.settings.get(name)));
    }
    found.extend(
        candidate
            .replay_limit
            .iter()
            .map(|it| format!("it delays replay with `{it}`, and needs the tag nofailover")),
    );
    found
}

fn setting(name: &str, ours: &ProfileSetting, theirs: Option<&ProfileSetting>) -> Option<String> {
    // The candidate may already have the value that the leader gets with its restart.
    if ours.pending_restart {
        return None;
    }
    let Some(theirs) = theirs else {
        return (ours.is_visible && name.contains('.') && !ours.value.is_empty())
            .then(|| format!("{name} is not set"));
    };
    let [a, b] = [ours, theirs].map(|it| it.value.as_str());
    // A server that has not loaded an extension takes its parameters for strings, and its profile withholds their values.
    if ours.vartype != theirs.vartype && [a, b].contains(&"set") {
        return None;
    }
    let is_same = a.eq_ignore_ascii_case(b)
        || same_setting(&ours.vartype, ours.unit.as_deref(), &a.into(), &b.into());
    let is_higher_limit = name.starts_with("max_")
        && matches!((a.parse::<u64>(), b.parse::<u64>()), (Ok(a), Ok(b)) if b > a);
    let is_lost = ours.is_altered && !theirs.is_altered;
    let cause = match (theirs.pending_restart, is_lost) {
        (true, _) => " until a restart",
        (false, true) => " (ALTER SYSTEM is not replicated)",
        (false, false) => "",
    };
    let [a, b] = [a, b].map(|it| if it.is_empty() { "empty" } else { it });
    ((ours.is_visible || is_lost) && !is_same && !is_higher_limit)
        .then(|| format!("{name} is {b} instead of {a}{cause}"))
}

/// Returns the first rule with which the leader admits clients that the candidate may refuse.
fn access_rules(leader: &Profile, candidate: &Profile) -> Option<String> {
    let (ours, theirs) = (
        leader.access_rules.as_ref()?,
        candidate.access_rules.as_ref()?,
    );
    // Each host may list itself, or all others. The agents test their own replication logins.
    let is_about_members = |rule: &AccessRule| {
        rule.host.as_ref().is_some_and(|host| {
            (leader.addresses.contains(host) || candidate.addresses.contains(host))
                && (rule.is_replication || !super::is_local(host))
        })
    };
    let mut admitting = ours
        .iter()
        .enumerate()
        .filter(|(_, it)| !it.rejects && !is_about_members(it));
    admitting.find_map(|(index, rule)| {
        let Some(place) = theirs.iter().position(|it| it == rule) else {
            return Some(format!("pg_hba.conf lacks `{}`", rule.text));
        };
        let reject = theirs[..place]
            .iter()
            .find(|it| it.rejects && !ours[..index].contains(it) && !is_about_members(it))?;
        Some(format!(
            "pg_hba.conf has `{}` before `{}`",
            reject.text, rule.text
        ))
    })
}

/// Returns whether a name in a certificate is that of this member's host.
fn is_own(name: &str, own: &Profile) -> bool {
    let label = |name: &str| name.split('.').next().unwrap_or_default().to_lowercase();
    match name.parse::<std::net::IpAddr>() {
        Ok(_) => own.addresses.contains(name),
        Err(_) => own.addresses.iter().any(|it| label(it) == label(name)),
    }
}

/// Returns the one of the `hosts` that a member's certificate names in place of its own. A clone has the files of its source.
fn other_host<'a>(member: &'a Profile, hosts: &[&Profile]) -> Option<&'a str> {
    let names = member.certificate_names.as_ref()?.iter();
    let mut names = names.map(String::as_str).filter(|it| !super::is_local(it));
    let fits = (names.clone()).any(|it| it.starts_with("*.") || is_own(it, member));
    names.find(|name| !fits && hosts.iter().any(|it| is_own(name, it)))
}

/// Returns the names that only the leader's certificate has. Names of single hosts are expected, if the candidate has as many.
fn certificate(leader: &Profile, candidate: &Profile) -> Option<String> {
    let (ours, theirs) = (
        leader.certificate_names.as_ref()?,
        candidate.certificate_names.as_ref()?,
    );
    let only = |names: &BTreeSet<String>, others: &BTreeSet<String>, own: &Profile| {
        let has_wildcard = |name: &str| {
            name.split_once('.')
                .is_some_and(|(_, domain)| others.contains(&format!("*.{domain}")))
        };
        names
            .difference(others)
            .filter(|it| !is_own(it, own) && !has_wildcard(it))
            .cloned()
            .collect_vec()
    };
    let (missing, added) = (only(ours, theirs, leader), only(theirs, ours, candidate));
    (missing.len() > added.len()).then(|| {
        format!(
            "PostgreSQL's certificate is not valid for {}",
            missing.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn only_losses_for_clients_are_differences() {
        let rule = |text: &str, host: Option<&str>| json!({"text": text, "host": host, "rejects": text.ends_with("reject")});
        let (app, reject) = (rule("app md5", None), rule("all reject", None));
        let rules = |list: &[&Value]| json!({"access_rules": list});
        let setting = |name: &str, value: &str, flag: &str| json!({"settings": {name: {"value": value, "vartype": "integer", "unit": "ms", flag: true, "is_visible": name != "work_mem"}}});
        let names = |names: &[&str]| json!({"certificate_names": names});
        let state = |state: &str| json!({"resources": {"extension postgis": state}});
        for (leader, candidate, expected) in [
            (rules(&[&app]), rules(&[]), "pg_hba.conf lacks `app md5`"),
            (rules(&[]), rules(&[&app]), ""),
            (rules(&[&app]), json!({}), ""),
            (rules(&[&app]), rules(&[&app, &reject]), ""),
            (
                rules(&[&app, &reject]),
                rules(&[&reject, &app]),
                "pg_hba.conf has `all reject` before `app md5`",
            ),
            (
                rules(&[
                    &rule("own", Some("10.0.0.1")),
                    &rule("other", Some("10.0.0.2")),
                ]),
                rules(&[]),
                "",
            ),
            (
                rules(&[&rule("client", Some("10.0.0.9"))]),
                rules(&[]),
                "pg_hba.conf lacks `client`",
            ),
            (
                json!({"user_mappings": ["m a b"]}),
                json!({"user_mappings": []}),
                "pg_ident.conf lacks `m a b`",
            ),
            (
                setting("lock_timeout", "5s", ""),
                setting("lock_timeout", "5000", ""),
                "",
            ),
            (
                setting("lock_timeout", "5s", ""),
                setting("lock_timeout", "0", ""),
                "lock_timeout is 0 instead of 5s",
            ),
            (
                setting("max_connections", "90", ""),
                setting("max_connections", "100", ""),
                "",
            ),
            (
                setting("max_connections", "90", "pending_restart"),
                setting("max_connections", "50", ""),
                "",
            ),
            (
                setting("max_connections", "90", ""),
                setting("max_connections", "50", "pending_restart"),
                "max_connections is 50 instead of 90 until a restart",
            ),
            (
                setting("work_mem", "9", ""),
                setting("work_mem", "4", "is_altered"),
                "",
            ),
            (
                setting("work_mem", "9", "is_altered"),
                setting("work_mem", "4", "is_altered"),
                "",
            ),
            (
                setting("work_mem", "9", "is_altered"),
                setting("work_mem", "4", ""),
                "work_mem is 4 instead of 9 (ALTER SYSTEM is not replicated)",
            ),
            (
                setting("app.key", "set", ""),
                json!({}),
                "app.key is not set",
            ),
            (
                json!({"settings": {"cron.jobs": {"value": "set", "vartype": "string", "unit": null, "is_visible": true}}}),
                setting("cron.jobs", "5", ""),
                "",
            ),
            (
                state("installed"),
                state("missing"),
                "extension postgis is missing instead of installed",
            ),
            (state("installed"), json!({}), ""),
            (state(Profile::UNSET), state("set"), ""),
            (
                names(&["db1.example", "10.0.0.1", "a1"]),
                names(&["db2.example", "a2"]),
                "",
            ),
            (
                names(&["db1.example", "db.example"]),
                names(&["*.example"]),
                "",
            ),
            (
                names(&["db1.example", "db.example"]),
                names(&["db2.example"]),
                "PostgreSQL's certificate is not valid for db.example",
            ),
            // The leader has the wrong certificate.
            (
                names(&["db2.example", "10.0.0.2"]),
                names(&["db2.example"]),
                "",
            ),
            (
                names(&["db1.example", "db2.example"]),
                names(&["db1.example", "db2.example"]),
                "",
            ),
            (names(&["db.example"]), names(&["db.example"]), ""),
        ] {
            let profile = |document: &Value, number: u8| Profile {
                addresses: [format!("db{number}"), format!("10.0.0.{number}")].into(),
                ..serde_json::from_value(document.clone()).unwrap()
            };
            let hosts = [&profile(&leader, 1), &profile(&candidate, 2)];
            let found = compare(hosts[0], hosts[1], &hosts, |_| false);
            assert_eq!(found.join("; "), expected, "{leader} {candidate}");
        }
    }

    #[test]
    fn a_certificate_of_any_other_member_is_found() {
        let host = |number: u8, names: &[&str]| Profile {
            addresses: [format!("db{number}"), "localhost".into()].into(),
            certificate_names: Some(names.iter().map(|it| it.to_string()).collect()),
            ..Profile::default()
        };
        for (names, expected) in [
            (&["db3.example", "localhost"][..], Some("db3.example")),
            (&["db2.example", "db3.example"], None),
            (&["*.example", "db3.example"], None),
            (&["db.example"], None),
        ] {
            let hosts = [&host(1, &[]), &host(2, names), &host(3, &[])];
            assert_eq!(other_host(hosts[1], &hosts), expected);
        }
    }
}
