//! Computes the changes of `/config` that an operator requests: a site's role, and its links. Commands only read, call, and write.
//!
//! A change is a patch as in `PATCH /config`, where null removes a key.

use jiff::Timestamp;
use primacy_config::Map;
use primacy_model::link::{
    Links, OTHERS_KEY, OWN_KEY, Purpose, SWITCH_KEY, Site, SiteReport, SiteRole, slot,
};
use primacy_model::{NO_ARCHIVE, slot_name};
use serde_json::{Value, json};

const SECTION: &str = "standby_cluster";
/// The key of `/config` that keeps the settings of an archive which the site must no longer use.
const FORMER_ARCHIVE: &str = "x-primacy-former-archive";

/// Makes a site a primary site. With `production`, the promotion is a test or a copy beside that site. Otherwise it supersedes all others.
pub fn promote(config: &Map, production: Option<&Site>, now: Timestamp) -> Map {
    let mut patch = with_term(config, production, now);
    if let Some(own) = patch.get_mut(OWN_KEY) {
        own["purpose"] = json!(production.map_or(Purpose::Production, |_| Purpose::Test));
    }
    patch
}

/// Makes a site a primary site, and leaves the purpose of that promotion to its leader.
pub fn leave_standby(config: &Map) -> Map {
    let mut patch = Map::from_iter([(SECTION.into(), Value::Null)]);
    if config.contains_key(SWITCH_KEY) {
        patch.insert(SWITCH_KEY.into(), Value::Null);
    }
    patch
}

/// Returns a promotion without its purpose. A test takes the term of its upstream, because releases before 0.8.0 compare only the terms.
fn with_term(config: &Map, writable_upstream: Option<&Site>, now: Timestamp) -> Map {
    let mut patch = leave_standby(config);
    let links = Links::of(config);
    if !links.own.name.is_empty() {
        // At least the Unix time, so that this promotion outranks one that happened during a partition.
        let lowest = links.own.term.max(now.as_second().unsigned_abs());
        let later = links.others.values().map(|it| it.term.saturating_add(1));
        let term = writable_upstream.map_or(later.fold(lowest, u64::max), |it| it.term);
        patch.insert(OWN_KEY.into(), json!({"term": term}));
    }
    patch
}

/// Returns the linked site that was promoted last, beside which a test runs.
pub fn production(links: &Links) -> Option<&Site> {
    links.others.values().max_by_key(|it| it.term)
}

/// Returns whether another promotion may turn a test into a failover. A repeated command must not stop a site that accepts writes.
pub fn can_supersede(links: &Links, reports: &[SiteReport]) -> bool {
    links.own.purpose == Some(Purpose::Test)
        && !reports.is_empty()
        && reports.iter().all(|it| it.role != SiteRole::Primary)
}

#[derive(Debug)]
pub struct Demotion {
    pub patch: Map,
    /// The linked site that this one will follow.
    pub upstream: Option<SiteReport>,
}

/// Makes a site a standby cluster. `section` has the operator's part of `standby_cluster`, and a link supplies the rest. `port` is that
/// of the local servers.
///
/// Returns `None` if `section` names no upstream, and no linked site can be meant.
pub fn demote(
    config: &Map,
    mut section: Map,
    reports: &[SiteReport],
    port: Option<u16>,
) -> Option<Demotion> {
    let links = Links::of(config);
    let is_explicit = names_upstream(&section);
    let mut patch = Map::new();
    let upstream = choose_upstream(&links, &section, reports);
    if let Some((site, report)) = &upstream {
        if !is_explicit {
            section.insert("host".into(), site.hosts.join(",").into());
            section.insert("port".into(), json!(port));
        }
        section
            .entry("primary_slot_name")
            .or_insert_with(|| slot(&links.own.name).into());
        // A site that is not promoted yet still streams from its slot.
        if report.role == SiteRole::Primary && config.get("slots").is_some_and(Value::is_object) {
            patch.insert("slots".into(), json!({slot(&site.name): null}));
        }
    } else if !is_explicit {
        return None;
    }
    patch.extend(standby_record(config));
    patch.insert(SECTION.into(), section.into());
    Some(Demotion {
        patch,
        upstream: upstream.map(|(_, report)| report),
    })
}

/// Records that a site is a standby cluster, which its leader would otherwise do a moment later.
pub fn standby_record(config: &Map) -> Map {
    let has_record = !Links::of(config).own.name.is_empty();
    let record = (OWN_KEY.into(), json!({"purpose": Purpose::Standby}));
    Map::from_iter(has_record.then_some(record))
}

/// Returns whether these settings of `standby_cluster` name a source of WAL.
pub fn names_upstream(section: &Map) -> bool {
    ["host", "port", "restore_command"]
        .iter()
        .any(|key| section.contains_key(*key))
}

/// Returns whether the servers fetch WAL from an archive of their own site.
pub fn reads_archive(config: &Map) -> bool {
    dynamic_command(config).is_some()
}

fn dynamic_command(config: &Map) -> Option<&str> {
    config.get("postgresql")?["recovery_conf"]["restore_command"].as_str()
}

/// Returns the site that `section` names. The default is a writable site, or the only linked site if that does not respond.
fn choose_upstream<'a>(
    links: &'a Links,
    section: &Map,
    reports: &[SiteReport],
) -> Option<(&'a Site, SiteReport)> {
    let hosts = section
        .get("host")
        .and_then(Value::as_str)
        .unwrap_or_default();
    let candidates = links.others.values().filter_map(|site| {
        let report = reports.iter().find(|it| it.name == site.name);
        let is_meant = match report.map(|it| it.role) {
            _ if names_upstream(section) => hosts
                .split(',')
                .any(|host| site.hosts.iter().any(|it| it == host)),
            Some(SiteRole::Primary) => true,
            Some(SiteRole::Unknown) => links.others.len() == 1,
            Some(SiteRole::ReadOnly | SiteRole::Standby) | None => false,
        };
        let unknown = || SiteReport {
            name: site.name.clone(),
            ..SiteReport::default()
        };
        is_meant.then(|| (site, report.cloned().unwrap_or_else(unknown)))
    });
    candidates.max_by_key(|(_, report)| report.term)
}

/// Returns the settings without the site's own archive, or `None` if its servers read none. `command` is the `restore_command` of one
/// member, which may come from its local configuration file.
///
/// The archive of a demoted site may have a timeline that the site has given up. PostgreSQL prefers the archive to the upstream, whose
/// files of the same names have other content.
pub fn without_archive(config: &Map, command: Option<&str>) -> Option<Map> {
    let mut changed = config.clone();
    if reads_archive(config) {
        primacy_config::scalar::patch(&mut changed, &stop_archive(config));
    }
    // The command of this section overrides the local ones.
    let section = changed.get_mut(SECTION)?.as_object_mut()?;
    if command.is_some_and(|it| Some(it) != dynamic_command(config)) {
        section.entry("restore_command").or_insert("false".into());
    }
    (changed != *config).then_some(changed)
}

fn stop_archive(config: &Map) -> Map {
    let postgresql = config.get("postgresql").unwrap_or(&Value::Null);
    let former = json!({
        "restore_command": postgresql["recovery_conf"]["restore_command"],
        "archive_command": postgresql["parameters"]["archive_command"],
        "backup": config.get("backup"),
    });
    let stopped = json!({"recovery_conf": {"restore_command": null}, "parameters": {"archive_command": NO_ARCHIVE}});
    let mut patch = Map::from_iter([
        (FORMER_ARCHIVE.into(), former),
        ("postgresql".into(), stopped),
    ]);
    // The schedule stays, so that the missing archive is a problem after the next promotion.
    if config.get("backup").is_some_and(Value::is_object) {
        patch.insert("backup".into(), json!({"results": null}));
    }
    patch
}

#[derive(Debug)]
pub struct NewLink {
    pub primary_patch: Map,
    /// The keys that replace those in the standby site's copy of the settings.
    pub standby_records: Map,
}

/// Links a primary site to the new standby site `name`, whose first member is `host`.
pub fn link(primary: &Site, name: &str, host: &str) -> NewLink {
    let standby = Site {
        name: name.into(),
        hosts: vec![host.into()],
        term: primary.term,
        purpose: Some(Purpose::Standby),
        revision: 0,
    };
    let records = |own: &Site, other: &Site| {
        Map::from_iter([
            (OWN_KEY.into(), json!(own)),
            (OTHERS_KEY.into(), json!({slot_name(&other.name): other})),
        ])
    };
    let mut primary_patch = records(primary, &standby);
    primary_patch.insert("slots".into(), json!({slot(name): {"type": "physical"}}));
    NewLink {
        primary_patch,
        standby_records: records(&standby, primary),
    }
}

/// Returns the command with which `scope` ends its link to the site `name`, and drops that site's slot.
pub fn unlink(scope: &str, name: &str) -> String {
    format!(
        "primacy edit-config {scope} -s {OTHERS_KEY}.{}=null -s slots.{}=null",
        slot_name(name),
        slot(name)
    )
}

/// Copies the records into a replacement of all settings that has none. A file of settings does not express the wish to end a link,
/// or to forget the damage of a backup.
pub fn keep_records(stored: &Map, replacement: &mut Map) {
    if let Some(results) = stored.get("backup").and_then(|it| it.get("results"))
        && let backup @ (Value::Null | Value::Object(_)) =
            replacement.entry("backup").or_insert(Value::Null)
    {
        // The results in a file are those of the day on which it was saved.
        backup["results"] = results.clone();
    }
    let is_record = |key: &String| [OWN_KEY, OTHERS_KEY].contains(&key.as_str());
    if !replacement.keys().any(is_record) {
        replacement.extend(stored.clone().into_iter().filter(|(key, _)| is_record(key)));
    }
}
