//! The lines of `pg_hba.conf` for the superuser, the replication role, and the routers' role of a cluster of `primacy init`.
//!
//! PostgreSQL applies the first line that matches, and libpq tries again without TLS. So the lines end with a rejection: otherwise, a
//! later one for `all` would admit these roles without a certificate.

use itertools::Itertools;
use primacy_model::{Problem, ProblemKind};
use serde_json::Value;

use crate::{Map, Warning};

/// Returns the lines for a new cluster. They name no host, so no join changes them.
pub fn rules(roles: [&str; 3]) -> Vec<String> {
    let [superuser, replicator, _] = roles;
    let local = [
        format!("local all {superuser} peer map=primacy-local"),
        format!("local replication {replicator} peer map=primacy-local"),
    ];
    let replication = [format!(
        "hostssl replication {replicator} all cert map=primacy"
    )];
    [
        &local[..],
        &logins(roles, "all"),
        &replication,
        &rejections(roles),
    ]
    .concat()
}

/// `pg_rewind` and the routers need one database. In any other, their roles could use the privileges of `PUBLIC`.
fn logins([superuser, replicator, router]: [&str; 3], address: &str) -> [String; 2] {
    [
        format!("hostssl all {superuser} {address} cert map=primacy"),
        format!("hostssl postgres {replicator},{router} {address} cert map=primacy"),
    ]
}

fn rejections(roles: [&str; 3]) -> [String; 2] {
    let roles = roles.join(",");
    [
        format!("local all,replication {roles} reject"),
        format!("host all,replication {roles} all reject"),
    ]
}

/// Returns the roles and the address of the line with which releases up to 0.4.0 admit all three roles to each database.
fn wide_line(line: &Value) -> Option<([&str; 3], &str)> {
    match line.as_str()?.split_whitespace().collect_vec()[..] {
        ["hostssl", "all", roles, address, "cert", "map=primacy"] => {
            Some((roles.split(',').collect_array()?, address))
        }
        _ => None,
    }
}

/// Returns the lines that replace those of an earlier release, or `None` if there are none. All other lines keep their order.
fn restricted(settings: &Map) -> Option<Vec<Value>> {
    let lines = settings.get("postgresql")?["pg_hba"].as_array()?;
    let (roles, _) = lines.iter().find_map(wide_line)?;
    let is_own = |line: &Value| line.as_str().is_some_and(|it| it.contains("map=primacy"));
    let (own, later) = lines.split_at(lines.iter().rposition(is_own)? + 1);
    let own = own.iter().flat_map(|line| match wide_line(line) {
        Some((roles, address)) => logins(roles, address).map(Value::from).to_vec(),
        None => vec![line.clone()],
    });
    let all = own
        .chain(rejections(roles).map(Value::from))
        .chain(later.iter().cloned());
    Some(all.unique_by(Value::to_string).collect())
}

/// Replaces the lines of an earlier release in the cluster's settings.
pub fn restrict(settings: &mut Map) {
    if let Some(lines) = restricted(settings) {
        settings["postgresql"]["pg_hba"] = lines.into();
    }
}

pub fn problem(scope: &str, settings: &Map) -> Option<Problem> {
    let text = "pg_hba admits the replication and router roles to every database, and later lines may admit the superuser without a certificate. \
        Run `primacy edit-config --restrict-roles`";
    restricted(settings).map(|_| Problem::new(ProblemKind::WideRoles, scope, text))
}

/// Warns of a change that leaves none of the lines of `init` in a list. `--apply` and `--replace` replace a list as a whole.
pub(crate) fn lockout(old: &Map, new: &Map) -> Option<Warning> {
    let has_lines = |settings: &Map, key: &str, word: &str| {
        let lines = settings.get("postgresql").and_then(|it| it[key].as_array());
        let lines = lines.into_iter().flatten().filter_map(Value::as_str);
        lines.flat_map(str::split_whitespace).contains(&word)
    };
    let (key, word) = [("pg_hba", "map=primacy"), ("pg_ident", "primacy-member")]
        .into_iter()
        .find(|(key, word)| has_lines(old, key, word) && !has_lines(new, key, word))?;
    Some(Warning(format!(
        "postgresql.{key} loses its lines with `{word}`. Without the lines of `primacy init`, members and routers cannot log in, \
         and a failover can fail. Keep those lines first, and add yours with --append"
    )))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const RELEASED: &str = "local all su peer map=primacy-local; local replication rep peer map=primacy-local; \
        hostssl all su,rep,router all cert map=primacy; hostssl replication rep all cert map=primacy";

    fn settings(lines: &str) -> Map {
        let section = json!({"pg_hba": lines.split("; ").collect_vec()});
        Map::from_iter([("postgresql".to_owned(), section)])
    }

    #[test]
    fn only_the_loss_of_the_own_lines_is_a_lockout() {
        let new = rules(["su", "rep", "router"]).join("; ");
        let foreign = "host replication rep all md5; host all all all md5";
        for (before, after, expected) in [
            (RELEASED, foreign, true),
            (RELEASED, new.as_str(), false),
            (foreign, foreign, false),
        ] {
            assert_eq!(
                lockout(&settings(before), &settings(after)).is_some(),
                expected,
                "{after}"
            );
        }
    }

    #[test]
    fn released_lines_become_those_of_a_new_cluster() {
        let new = rules(["su", "rep", "router"]).join("; ");
        let around =
            |own: &str| format!("host replication rep barman md5; {own}; host all all all trust");
        let narrowed = |own: &str| own.replace("all cert", "10.0.0.0/24 cert");
        for (before, after) in [
            (around(RELEASED), around(&new)),
            (narrowed(RELEASED), narrowed(&new)),
            // An earlier release has set up a second site from the new lines.
            (format!("{RELEASED}; {new}"), new.clone()),
        ] {
            let mut found = settings(&before);
            assert!(problem("shop", &found).is_some());
            restrict(&mut found);
            assert_eq!(found, settings(&after));
            assert!(problem("shop", &found).is_none());
        }
        assert_eq!(restricted(&settings("hostssl all a,b,c all cert")), None);
    }
}
