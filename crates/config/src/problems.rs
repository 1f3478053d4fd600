//! Finds the problems that the configuration alone shows. The agent, `--validate-config`, `edit-config`, and `check` all use this code.

use itertools::Itertools;
use primacy_model::{Problem, ProblemKind};
use serde_json::{Value, json};

use crate::parameters::{self, Installed};
use crate::scalar::{parse_bool, python_str, same, truthy};
use crate::tree::object;
use crate::{
    ConfigError, CrossSite, DcsSection, Effective, GlobalConfig, GucMap, Map, SynchronousMode,
    TimingLimits, Warning, pitfalls, timing,
};

/// Returns the problems of the cluster-wide configuration. A member's own file may correct them for that member.
pub fn of_cluster(scope: &str, dynamic: &Map) -> Vec<Problem> {
    [of_ignored(scope, dynamic, None), of_effects(scope, dynamic)].concat()
}

/// Returns all warnings about a change of the cluster-wide configuration. Those that the change has not caused come last.
///
/// # Errors
/// As [`GlobalConfig::check`]: the change must be refused.
pub fn of_edit(
    scope: &str,
    old: &Map,
    new: &Map,
    limits: TimingLimits,
) -> Result<Vec<Warning>, ConfigError> {
    let warnings = |dynamic: &Map| -> Result<Vec<Warning>, ConfigError> {
        let mut warnings = GlobalConfig::check(dynamic, limits)?;
        let problems = of_effects(scope, dynamic);
        warnings.extend(problems.iter().map(|it| Warning(it.to_string())));
        warnings.extend(silence_beyond_lease(
            &GlobalConfig::from_dynamic(dynamic, limits).0,
        ));
        Ok(warnings)
    };
    let before = warnings(old).unwrap_or_default();
    let (older, mut caused): (Vec<_>, Vec<_>) = warnings(new)?
        .into_iter()
        .partition(|it| before.contains(it));
    let older = older
        .iter()
        .map(|it| format!("as before this change: {it}"));
    caused.extend(crate::own_roles::lockout(old, new));
    caused.extend(restart_for_slot(old, new, limits));
    caused.extend(older.map(Warning));
    Ok(caused)
}

fn restart_for_slot(old: &Map, new: &Map, limits: TimingLimits) -> Option<Warning> {
    let [old, new] = [old, new].map(|it| GlobalConfig::from_dynamic(it, limits).0);
    // A standby cluster has no logical slots.
    let slots = new
        .standby_cluster
        .is_none()
        .then_some(&new.permanent_slots)?;
    let (name, _) = slots.iter().find(|(name, slot)| {
        slot.kind != primacy_model::SlotKind::Physical && !old.permanent_slots.contains_key(*name)
    })?;
    Some(Warning(format!(
        "the standbys restart in turn to copy the logical slot {name}, unless PostgreSQL synchronizes it. That closes their sessions"
    )))
}

/// Returns the values that a change sets, and that the agents would ignore or replace with a default.
pub fn mistakes_of_edit(old: &Map, new: &Map) -> Vec<Warning> {
    let mistakes = |dynamic: &Map| {
        let mut found = ignored_settings(dynamic);
        found.extend(parameters::ignored::find(dynamic, None).ignored);
        let is_too_long = |key: &&str| timing::get(dynamic, key) > timing::MAX_SECONDS;
        found.extend(
            timing::KEYS
                .into_iter()
                .filter(is_too_long)
                .map(timing::too_long),
        );
        found
    };
    let (before, mut caused) = (mistakes(old), mistakes(new));
    caused.retain(|it| !before.contains(it));
    caused
}

/// This is no problem for `check`, because such a value also serves to turn the fast failover off.
fn silence_beyond_lease(global: &GlobalConfig) -> Option<Warning> {
    let (key, lease) = (global.leader_ttl).map_or(("ttl", global.ttl), |it| ("leader_ttl", it));
    (global.primary_silence_timeout >= lease).then(|| {
        Warning(format!(
            "primary_silence_timeout={} has no effect beyond {key}={}: a silent primary is replaced when its lease expires. Raise {key} too",
            global.primary_silence_timeout.as_secs_f64(),
            lease.as_secs()
        ))
    })
}

/// Returns a finding for each setting of the cluster that certainly has no effect, or another one than it seems to have.
pub fn of_ignored(scope: &str, dynamic: &Map, installed: Option<Installed<'_>>) -> Vec<Problem> {
    let mut dynamic = dynamic.clone();
    // Zalando's operator copies the rules of the members' own files to this key.
    if let Some(Value::Array(rules)) = dynamic.get("pg_hba")
        && installed.is_none_or(|it| {
            let is_in_use = |rule: &Value| it.pg_hba.iter().any(|used| rule == used);
            rules.iter().all(is_in_use)
        })
    {
        dynamic.shift_remove("pg_hba");
    }
    let mut warnings = ignored_settings(&dynamic);
    warnings.extend(parameters::ignored::find(&dynamic, installed).ignored);
    let problem = |it: Warning| Problem::new(ProblemKind::NoEffect, scope, it.0);
    warnings.into_iter().map(problem).collect()
}

/// Returns the warnings about ignored settings other than PostgreSQL's parameters. A timing that is only adjusted is not among them.
pub(crate) fn ignored_settings(dynamic: &Map) -> Vec<Warning> {
    let limits = TimingLimits::EMBEDDED;
    let member = json!({
        "scope": "any", "name": "any", "raft": {}, "restapi": {"listen": "localhost:1"},
        "postgresql": {"listen": "localhost:2", "data_dir": "/", "authentication": {}},
    });
    let refusal = Effective::build(&member, dynamic, limits)
        .err()
        .map(|error| {
            Warning(format!(
                "{error}. Until that is corrected, the agents apply no change below postgresql"
            ))
        });
    // Null requests the default.
    let mut dynamic = dynamic.clone();
    dynamic.retain(|_, value| !value.is_null());
    timing::clamp(&mut dynamic, limits, &mut Vec::new());
    let mut warnings = GlobalConfig::from_dynamic(&dynamic, limits).1;
    warnings.extend(refusal);
    pitfalls::mistakes_of_cluster(&dynamic, &mut warnings);
    warnings
}

/// Returns the problems that the cluster-wide settings cause by taking effect.
fn of_effects(scope: &str, dynamic: &Map) -> Vec<Problem> {
    let global = GlobalConfig::from_dynamic(dynamic, TimingLimits::EMBEDDED).0;
    let postgresql = object(dynamic, "postgresql");
    [
        of_settings(scope, postgresql, &global),
        of_parameters(scope, postgresql, false),
    ]
    .concat()
}

/// Returns the problems of a running member's configuration, without those that its server shows more reliably.
pub fn of_member(effective: &Effective) -> Vec<Problem> {
    of_settings(
        &effective.local.name,
        object(&effective.tree, "postgresql"),
        &effective.global,
    )
}

/// Returns a finding for each of these new parameters of the cluster that the member's own configuration overrides.
pub fn of_own_parameters(member: &str, local: &Value, parameters: &GucMap) -> Vec<Problem> {
    let own = local["postgresql"]["parameters"]
        .as_object()
        .into_iter()
        .flatten();
    own.filter(|(name, value)| !value.is_null() && crate::command_line::find(name).is_none())
        .filter(|(name, value)| parameters.get(name).is_some_and(|it| !same(it, value)))
        .map(|(name, _)| {
            let text = format!("{name} has no effect on {member}: postgresql.parameters in its own file takes precedence");
            Problem::new(ProblemKind::NoEffect, member, text)
        })
        .collect()
}

/// Returns the problems that a new cluster with this configuration would have.
pub fn of_new_cluster(effective: &Effective) -> Vec<Problem> {
    let initdb = object(&effective.tree, "bootstrap").get("initdb");
    let mut options = initdb.and_then(Value::as_array).into_iter().flatten();
    let has_checksums = options.any(|option| option == "data-checksums");
    let mut problems = of_member(effective);
    problems.extend(of_parameters(
        &effective.local.name,
        object(&effective.tree, "postgresql"),
        has_checksums,
    ));
    problems.extend(open_api(&effective.local));
    if let DcsSection::Raft(raft) = &effective.local.dcs
        && raft.create
    {
        let own = raft
            .self_addr
            .iter()
            .filter(|it| !raft.partner_addrs.contains(it));
        problems.extend(of_store_size(own.count() + raft.partner_addrs.len(), true));
    }
    problems
}

/// Returns the problem of a REST API that other hosts can use without any proof. Patroni's default is the same, so it causes no alert.
pub fn open_api(config: &crate::LocalConfig) -> Option<Problem> {
    let host = &config.restapi.listen.host;
    let is_local = host == "localhost"
        || host
            .parse()
            .is_ok_and(|it: std::net::IpAddr| it.is_loopback());
    let text = "anyone who reaches the REST API can change settings, and so run commands as PostgreSQL's user. Set restapi.authentication";
    (!is_local && !config.restapi.is_guarded())
        .then(|| Problem::new(ProblemKind::OpenApi, &config.name, text))
}

/// Returns the problem of a store with an even number of members.
pub fn of_store_size(members: usize, is_embedded: bool) -> Option<Problem> {
    let (store, addition) = match is_embedded {
        true if members > 2 => (
            "the embedded store",
            "a witness or another host as a voting member, or remove one",
        ),
        true => ("the embedded store", "a witness"),
        false => ("the store", "a member"),
    };
    let consequence = match members {
        _ if members == 0 || members % 2 == 1 => return None,
        2 => "the loss of either one stops the primary".to_owned(),
        _ => format!(
            "it survives the loss of {} of them, as with {}",
            members / 2 - 1,
            members - 1
        ),
    };
    let text = format!("{store} has {members} members: {consequence}. Add {addition}");
    Some(Problem::new(ProblemKind::StoreSize, Problem::STORE, text))
}

/// Returns the problem of a server whose `archive_mode` is on, without a command or library.
pub fn archive_unset(member: &str) -> Problem {
    let text = "archive_mode is on, but nothing archives: WAL accumulates. Set archive_command";
    Problem::new(ProblemKind::ArchiveUnset, member, text)
}

/// Returns the problem of a member that pg_rewind cannot repair. `obstacle` includes the remedy.
pub fn no_rewind(member: &str, obstacle: &str) -> Problem {
    let text = format!("a former leader cannot be repaired after a failure: {obstacle}");
    Problem::new(ProblemKind::NoRewind, member, text)
}

fn of_settings(member: &str, postgresql: &Map, global: &GlobalConfig) -> Vec<Problem> {
    let mut problems = Vec::new();
    let parameters = GucMap::from_object(object(postgresql, "parameters"));
    if global.synchronous_mode != SynchronousMode::Off
        && parameters
            .get("synchronous_standby_names")
            .is_some_and(truthy)
    {
        let text = "synchronous_standby_names has no effect: Primacy sets it in synchronous mode. Remove it from postgresql.parameters";
        problems.push(Problem::new(ProblemKind::NoEffect, member, text));
    }
    if global.synchronous_mode == SynchronousMode::Quorum
        && global.synchronous_cross_site == CrossSite::Balanced
    {
        let text = "synchronous_cross_site: balanced has no effect in quorum mode, where any standby may confirm a commit. Use prefer_remote";
        problems.push(Problem::new(ProblemKind::NoEffect, member, text));
    }
    let role = object(object(postgresql, "authentication"), "replication").get("username");
    let role = role.and_then(Value::as_str);
    let rules = postgresql
        .get("pg_hba_primary")
        .or(postgresql.get("pg_hba"));
    if let Some(rules) = rules.and_then(Value::as_array).filter(|it| !it.is_empty())
        && !parameters.contains("hba_file")
        && !rules
            .iter()
            .filter_map(Value::as_str)
            .flat_map(str::lines)
            .any(|rule| may_permit_replication(rule, role))
    {
        let text = format!(
            "postgresql.pg_hba does not let {} connect for replication. Add a line with the database `replication`, which `all` does not include",
            role.unwrap_or("any role")
        );
        problems.push(Problem::new(ProblemKind::NoReplicationRule, member, text));
    }
    problems
}

/// Returns the problems of parameters that other files of PostgreSQL may set as well.
fn of_parameters(member: &str, postgresql: &Map, has_checksums: bool) -> Vec<Problem> {
    let parameters = GucMap::from_object(object(postgresql, "parameters"));
    let is_set = |name| parameters.get(name).is_some_and(truthy);
    let is_off = |name| parameters.get(name).and_then(parse_bool) == Some(false);
    let mut problems = Vec::new();
    if is_set("archive_mode")
        && !is_off("archive_mode")
        && !is_set("archive_command")
        && !is_set("archive_library")
    {
        problems.push(archive_unset(member));
    }
    if postgresql.get("use_pg_rewind").is_some_and(truthy) {
        if is_off("full_page_writes") {
            problems.push(no_rewind(member, "turn on full_page_writes"));
        }
        if is_off("wal_log_hints") && !has_checksums {
            problems.push(no_rewind(
                member,
                "turn on wal_log_hints (needs a restart), unless the data has checksums",
            ));
        }
    }
    problems
}

/// Returns false only if this line of `pg_hba.conf` certainly permits no replication over the network. Included files, groups, and
/// regular expressions may permit it.
fn may_permit_replication(line: &str, role: Option<&str>) -> bool {
    let line = line.split('#').next().unwrap_or_default();
    // A list continues after a comma and a space.
    let line = line.split_whitespace().join(" ").replace(", ", ",");
    let is_role = |name: &str| {
        name == "all"
            || name.starts_with(['+', '@', '/', '"'])
            || role.is_none_or(|role| role == name)
    };
    match line.split(' ').collect::<Vec<_>>().as_slice() {
        [kind, ..] if kind.starts_with("include") => true,
        [kind, databases, roles, rest @ ..] => {
            kind.starts_with("host")
                && databases
                    .split(',')
                    .any(|it| it == "replication" || it.starts_with('@'))
                && roles.split(',').any(is_role)
                && !rest.contains(&"reject")
        }
        _ => false,
    }
}

/// Returns a warning if `bootstrap.dcs` has other values than the cluster.
pub fn ignored_bootstrap_values(
    bootstrap: &Map,
    dynamic: &Map,
    limits: TimingLimits,
) -> Option<Warning> {
    // A new cluster stores the adjusted timings.
    let adjusted = |map: &Map| {
        let mut map = map.clone();
        timing::clamp(&mut map, limits, &mut Vec::new());
        map
    };
    let mut found = Vec::new();
    differences(
        "bootstrap.dcs",
        &adjusted(bootstrap),
        &adjusted(dynamic),
        &mut found,
    );
    let text = format!(
        "{}: bootstrap.dcs is only read for a new cluster. Use `edit-config`",
        found.join("; ")
    );
    (!found.is_empty()).then_some(Warning(text))
}

fn differences(path: &str, file: &Map, cluster: &Map, found: &mut Vec<String>) {
    // A text may contain a secret.
    let is_printable = |value: &Value| value.is_number() || value.is_boolean();
    for (key, value) in file {
        let path = format!("{path}.{key}");
        match (value, cluster.get(key)) {
            (Value::Null, _) => {}
            (Value::Object(below), _) => differences(&path, below, object(cluster, key), found),
            (_, Some(used)) if same(value, used) => {}
            (_, Some(used)) if is_printable(value) && is_printable(used) => {
                found.push(format!(
                    "{path} is {}, but the cluster uses {}",
                    python_str(value),
                    python_str(used)
                ));
            }
            (_, Some(_)) => found.push(format!("{path} differs from the cluster's value")),
            (_, None) => found.push(format!("{path} is not set in the cluster")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn access_rules_are_reported_only_if_they_certainly_refuse_replication() {
        for (line, permits) in [
            ("hostssl\treplication  rep 10.0.0.0 255.0.0.0 md5", true),
            ("host app, replication other, rep all md5", true),
            ("host replication +standbys all cert", true),
            ("include_dir rules.d", true),
            ("host all all all md5 # replication", false),
            ("host \"replication\" rep all md5", false),
            ("host replication other all md5", false),
            ("hostnossl replication all all reject", false),
            ("local replication rep trust", false),
            ("", false),
        ] {
            assert_eq!(may_permit_replication(line, Some("rep")), permits, "{line}");
        }
    }

    #[test]
    fn an_own_file_overrides_only_ordinary_parameters() {
        let own = json!({"shared_buffers": "1GB", "max_connections": 50, "work_mem": "4MB"});
        let new = json!({"shared_buffers": "2GB", "max_connections": 60, "work_mem": "4MB"});
        let new = GucMap::from_object(new.as_object().unwrap());
        let found = of_own_parameters("pg1", &json!({"postgresql": {"parameters": own}}), &new);
        assert!(matches!(&found[..], [it] if it.text.starts_with("shared_buffers")));
    }

    #[test]
    fn differences_in_bootstrap_values_show_no_texts() {
        let map = |value: Value| value.as_object().unwrap().clone();
        let file = map(json!({"ttl": 60, "loop_wait": "10", "postgresql": {"command": "secret"}}));
        let cluster = map(
            json!({"ttl": 30, "loop_wait": 10, "pause": true, "postgresql": {"command": "other"}}),
        );
        assert_eq!(
            ignored_bootstrap_values(&file, &file, TimingLimits::PATRONI),
            None
        );
        assert_eq!(
            ignored_bootstrap_values(&file, &cluster, TimingLimits::PATRONI)
                .unwrap()
                .0,
            "bootstrap.dcs.ttl is 60, but the cluster uses 30; bootstrap.dcs.postgresql.command differs from the cluster's value: \
             bootstrap.dcs is only read for a new cluster. Use `edit-config`"
        );
    }
}
