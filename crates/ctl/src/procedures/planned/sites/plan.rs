//! Decides the steps of a site switchover from the snapshots of both sites, and computes their configurations.
//!
//! The two `/config` keys are the whole state, and each is written by compare-and-set. A site is promoted by three requests in this
//! order: a read of its own key, a write of a new [`Marker`] to the other site's key, and the removal of `standby_cluster` on the version
//! that was read. Of two commands with opposite directions, the marker of one makes the promotion of the other fail.
//!
//! So while a site has the marker of its own demotion, no command has promoted the other site, or can do so with an earlier read.

use itertools::Itertools;
use primacy_config::scalar::{patch, python_str};
use primacy_config::{Map, SynchronousMode};
use primacy_ha::link::changes;
use primacy_model::{
    Lsn, Member, MemberName, NO_ARCHIVE, SlotKind, SyncState, Version, link, readable_size,
    slot_name, truthy,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::procedures::planned::require;
use crate::procedures::planned::snapshot::Snapshot;

/// Lag at which the target would prolong the outage noticeably: one WAL segment.
const MAX_LAG_BYTES: u64 = 16 << 20;

const SECTION: &str = "standby_cluster";

/// The work that the configurations leave to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Demote,
    /// Both sites are read-only.
    Promote,
    Finish,
}

/// The value of `site_switchover` in the configuration of the site that is not promoted. Its leader deletes a leftover one.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Marker {
    /// Random, so that each write changes the key's version in every store.
    pub(super) id: String,
    /// The primary that was demoted. It may have WAL that no other member has.
    primary: Option<String>,
    /// The slot from which the other site streamed.
    slot: Option<String>,
}

impl Marker {
    fn in_config(config: &Map) -> Option<Self> {
        Marker::deserialize(config.get(link::SWITCH_KEY)?).ok()
    }

    pub(super) fn of(site: &Snapshot) -> Option<Self> {
        Self::in_config(&site.cluster.config.as_ref()?.value)
    }
}

pub(super) fn stage(source: &Snapshot, target: &Snapshot) -> Result<Stage, String> {
    let (from, to) = (&source.name, &target.name);
    for site in [source, target] {
        stored(site)?;
    }
    if let Some(name) = source
        .statuses
        .keys()
        .find(|it| target.statuses.contains_key(*it))
    {
        return Err(format!(
            "both sites have a member {name}. --to must name the file of the other site, whose members have other names"
        ));
    }
    let identifier = source.cluster.initialize.system_identifier();
    require!(
        identifier.is_some() && identifier == target.cluster.initialize.system_identifier(),
        "{from} and {to} have different system identifiers: neither is a copy of the other"
    );
    match (is_standby(source), is_standby(target)) {
        (false, true) => Ok(Stage::Demote),
        (true, false) => Ok(Stage::Finish),
        (true, true)
            if [source, target]
                .into_iter()
                .any(|it| former_primary(it).is_some()) =>
        {
            Ok(Stage::Promote)
        }
        (true, true) => Err(format!(
            "{from} and {to} are both standby clusters, and no switchover between them has begun. If they follow a third site, \
             use its configuration file. Otherwise run `primacy promote-cluster` for one of them"
        )),
        (false, false) => Err(format!(
            "neither {from} nor {to} is a standby cluster, so both may have accepted writes. Decide whose commits to give up, and \
             run `primacy demote-cluster` there"
        )),
    }
}

/// Returns why the source must not be demoted now.
pub(super) fn require_ready(source: &Snapshot, target: &Snapshot) -> Result<(), String> {
    require!(
        stage(source, target)? == Stage::Demote,
        "another client has demoted {}",
        source.name
    );
    for site in [source, target] {
        site.require_unpaused()?;
        site.leader()?;
    }
    for name in source.statuses.keys() {
        source.status(name)?;
    }
    let (leader, primary) = source.leader()?;
    require!(
        primary.is_primary,
        "the leader {} is not promoted yet",
        leader.name
    );
    let section = target.global.standby_cluster.as_ref();
    require!(
        section.is_none_or(|it| it.recovery_min_apply_delay.is_none()),
        "{} delays its replay. Remove standby_cluster.recovery_min_apply_delay there",
        target.name
    );
    for Member { name, .. } in possible_leaders(target) {
        let status = target.status(name)?;
        require!(
            status.streams && status.timeline == primary.timeline && !status.is_replay_paused,
            "{name} does not stream, or does not replay. `primacy check` for {} prints the reason",
            target.name
        );
        let lag = status.replayed.behind(primary.position);
        require!(
            lag < MAX_LAG_BYTES,
            "{name} is {} behind {}. Wait until it is less than {} behind",
            readable_size(lag),
            leader.name,
            readable_size(MAX_LAG_BYTES)
        );
    }
    addresses(target).map(drop)
}

pub(super) fn warnings(source: &Snapshot, target: &Snapshot) -> Vec<String> {
    let (from, to) = (&source.name, &target.name);
    let config = |site| stored(site).map(|it| it.0).unwrap_or_default();
    let (ours, theirs) = (config(source), config(target));
    let mut warnings = Vec::new();
    let mut promoted = theirs.clone();
    promoted.shift_remove(SECTION);
    let limits = primacy_config::TimingLimits::EMBEDDED;
    let future = primacy_config::GlobalConfig::from_dynamic(&promoted, limits).0;
    if future.synchronous_mode != source.global.synchronous_mode {
        warnings.push(format!("{to} has another synchronous_mode than {from}"));
    }
    let is_strict =
        future.synchronous_mode != SynchronousMode::Off && future.synchronous_mode_strict;
    if is_strict && target.standbys().next().is_none() {
        warnings.push(format!(
            "commits will wait, because {to} has synchronous_mode_strict and no standby"
        ));
    }
    let archives = |config: &Map| {
        let mode = config
            .get("postgresql")
            .map(|it| &it["parameters"]["archive_mode"]);
        mode.is_some_and(|it| {
            it == "always" || primacy_config::scalar::parse_bool(it) == Some(true)
        })
    };
    if archives(&ours) != archives(&theirs) {
        warnings.push(format!("{to} has another archive_mode than {from}"));
    }
    warnings.extend(server_differences(from, &ours, to, &theirs));
    let slots = source.global.permanent_slots.iter();
    let mut logical = slots
        .filter(|(_, it)| it.kind != SlotKind::Physical)
        .map(|it| it.0);
    let logical = logical.join(", ");
    if !logical.is_empty() {
        warnings.push(format!(
            "logical slots do not move, and {from} drops them: {logical}. Let their consumers catch up first"
        ));
    }
    if slot_for(source, target).is_none() {
        warnings.push(format!(
            "use_slots is off, so {to} may remove WAL that {from} still needs"
        ));
    }
    let section = theirs.get(SECTION).and_then(Value::as_object);
    let keys = section.into_iter().flat_map(Map::keys);
    let mut other = keys.filter(|it| !["host", "port", "primary_slot_name"].contains(&it.as_str()));
    let other = other.join(", ");
    if !other.is_empty() {
        warnings.push(format!(
            "these settings of {SECTION} are deleted in {to}, and are not copied to {from}: {other}"
        ));
    }
    warnings
}

/// Describes what clients would notice in the section `postgresql`. Values and rules may contain secrets, so it prints none.
fn server_differences(from: &str, ours: &Map, to: &str, theirs: &Map) -> Vec<String> {
    let [ours, theirs] = [ours, theirs].map(|it| it.get("postgresql").unwrap_or(&Value::Null));
    let parameter = |section: &Value, name: &str| section["parameters"].get(name).map(python_str);
    let mut warnings = Vec::new();
    let archives =
        |section| parameter(section, "archive_command").is_some_and(|it| it != NO_ARCHIVE);
    if archives(ours) && !archives(theirs) {
        warnings.push(format!(
            "{from} archives its WAL, and {to} does not. Enable backups in {to} after the switch"
        ));
    }
    let names = [ours, theirs]
        .into_iter()
        .filter_map(|it| it["parameters"].as_object())
        .flat_map(Map::keys);
    let names = names.filter(|it| !["archive_mode", "archive_command"].contains(&it.as_str()));
    let names = names
        .filter(|it| parameter(ours, it) != parameter(theirs, it))
        .sorted()
        .dedup()
        .join(", ");
    if !names.is_empty() {
        warnings.push(format!(
            "these parameters differ between {from} and {to}: {names}"
        ));
    }
    for key in ["pg_hba", "pg_ident"] {
        let [ours, theirs] =
            [ours, theirs].map(|it| it[key].as_array().map_or(&[][..], Vec::as_slice));
        let missing = ours
            .iter()
            .positions(|it| !theirs.contains(it))
            .map(|it| it + 1)
            .join(", ");
        if !missing.is_empty() {
            warnings.push(format!(
                "{to} lacks these lines of postgresql.{key} in {from}: {missing}"
            ));
        }
    }
    warnings
}

/// Returns the standbys that together have each commit which the demoted primary has acknowledged. The marker keeps the members from
/// changing `/sync`, and a primary keeps its `synchronous_standby_names` until it has stopped.
fn synchronous_standbys(site: &Snapshot) -> &[MemberName] {
    let sync = &site.cluster.sync;
    match former_primary(site).is_some_and(|it| sync.has_leader(&it)) {
        true => &sync.standbys,
        false => &[],
    }
}

/// Returns whether this is a demoted primary whose WAL is not needed. It has lost the lock, so no member could stream that WAL.
fn is_replaced(site: &Snapshot, name: &MemberName) -> bool {
    let standbys = synchronous_standbys(site);
    former_primary(site).as_ref() == Some(name)
        && !site.cluster.is_led_by(name)
        && !site.status(name).is_ok_and(|it| it.is_primary)
        && !standbys.is_empty()
        && standbys.iter().all(|it| site.status(it).is_ok())
}

/// Returns the end of the source's WAL, if that can no longer grow, and if the target has it even after a failover.
pub(super) fn require_all_wal(source: &Snapshot, target: &Snapshot) -> Result<Lsn, String> {
    for site in [source, target] {
        site.require_unpaused()?;
        // An agent that has not read the configuration yet could still promote its server.
        let (leader, status) = site.leader()?;
        require!(
            status.is_standby_leader,
            "{} is not a standby leader yet",
            leader.name
        );
    }
    let mut holders = Vec::from_iter(source.statuses.keys().map(|name| (source, name.clone())));
    holders.extend(
        [source, target]
            .into_iter()
            .filter_map(|it| Some((it, former_primary(it)?))),
    );
    holders.retain(|(site, name)| !is_replaced(site, name));
    let mut end = (None, Lsn::ZERO);
    for (site, name) in holders {
        let status = site.status(&name)?;
        require!(!status.is_primary, "{name} still accepts writes");
        // A member that cannot lead has only WAL of others, and may delay its replay. Others withdraw only until their WAL has matched.
        let may_have_led = possible_leaders(site).any(|it| it.name == name)
            || (site.cluster.member(&name)).is_some_and(|it| it.data.withdrawn.is_some())
            || former_primary(site).as_ref() == Some(&name);
        require!(
            !may_have_led || !status.is_replaying_local_wal && status.timeline.is_some(),
            "{name} has not found the end of its WAL yet"
        );
        end = end.max((status.timeline, status.position));
    }
    let (timeline, position) = end;
    for Member { name, .. } in possible_leaders(target) {
        let status = target.status(name)?;
        require!(
            status.timeline == timeline,
            "{name} is on another timeline than {}",
            source.name
        );
        require!(
            status.replayed >= position,
            "{name} lacks {} of the WAL of {}",
            readable_size(status.replayed.behind(position)),
            source.name
        );
    }
    Ok(position)
}

/// Returns why the demoted source must not be promoted again. `own_ids` are the markers of this run that no promotion has followed.
pub(super) fn require_revocable(
    source: &Snapshot,
    target: Option<&Snapshot>,
    own_ids: &[String],
) -> Result<(), String> {
    require!(
        Marker::of(source).is_some_and(|it| own_ids.contains(&it.id))
            && target.is_none_or(is_standby),
        "the other site may have been promoted"
    );
    // With synchronous standbys, an ordinary failover follows.
    require!(
        source.cluster.leader_name() == former_primary(source).as_ref()
            || !synchronous_standbys(source).is_empty(),
        "its former primary no longer leads"
    );
    Ok(())
}

/// Returns the first `/sync` of a target that has all WAL. Without it, no member could replace a leader that is lost just after its
/// promotion. The promotion changes such a key too, so the compare-and-set fails once there can be new commits.
pub(super) fn first_sync(target: &Snapshot) -> Option<SyncState> {
    let limits = primacy_config::TimingLimits::EMBEDDED;
    let future = primacy_config::GlobalConfig::from_dynamic(&promoted(target).ok()?.0, limits).0;
    let leader = target.cluster.leader_member()?;
    let standbys = possible_leaders(target).filter(|it| {
        let (own, theirs) = (leader.data.site.as_deref(), it.data.site.as_deref());
        it.name != leader.name
            && !it.data.tags.nosync()
            && it.replicates_from().is_none()
            && future.synchronous_cross_site.prefers(own, theirs)
    });
    let standbys = standbys
        .map(|it| it.name.clone())
        .sorted()
        .take(future.synchronous_node_count as usize)
        .collect_vec();
    let is_needed = future.synchronous_mode == SynchronousMode::On
        && !target.cluster.sync.is_active()
        && !standbys.is_empty();
    is_needed.then(|| SyncState {
        leader: Some(leader.name.clone()),
        standbys,
        ..SyncState::default()
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Source,
    Target,
}

impl Side {
    pub(super) fn other(self) -> Side {
        self.choose(Side::Target, Side::Source)
    }

    pub(super) fn choose<T>(self, source: T, target: T) -> T {
        match self {
            Side::Source => source,
            Side::Target => target,
        }
    }
}

/// The command that gives one site a primary after an interrupted switch.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Remedy {
    /// Both are standby clusters, and this one has the most WAL.
    Promote(Side),
    /// This is a standby cluster, and the other site's store or all its servers do not respond.
    PromoteIfAlone(Side),
    /// This is the primary site, and no member leads it.
    Failover(Side, MemberName),
}

/// A site is `None` if its store does not respond.
pub(super) fn remedy(source: Option<&Snapshot>, target: Option<&Snapshot>) -> Option<Remedy> {
    let best = |site: &Snapshot| {
        let running =
            possible_leaders(site).filter_map(|it| Some((site.status(&it.name).ok()?, it)));
        running
            .map(|(status, it)| ((status.timeline, status.position), it.name.clone()))
            .max()
    };
    let sides = [Side::Source, Side::Target].into_iter();
    let known = Vec::from_iter(sides.filter_map(|side| Some((side, side.choose(source, target)?))));
    if let Some(&(side, primary)) = known.iter().find(|it| !is_standby(it.1)) {
        return match best(primary) {
            Some((_, name)) => primary
                .cluster
                .is_unlocked()
                .then_some(Remedy::Failover(side, name)),
            None => side
                .other()
                .choose(source, target)
                .filter(|it| is_standby(it))
                .map(|_| Remedy::PromoteIfAlone(side.other())),
        };
    }
    let &(side, _) = known
        .iter()
        .max_by_key(|it| best(it.1).map(|(end, _)| end))?;
    Some(if known.len() == 2 {
        Remedy::Promote(side)
    } else {
        Remedy::PromoteIfAlone(side)
    })
}

/// Returns why the target accepts no writes yet.
pub(super) fn require_primary(site: &Snapshot) -> Result<(), String> {
    let (leader, status) = site.leader()?;
    require!(status.is_primary, "{} is not promoted yet", leader.name);
    Ok(())
}

pub(super) fn require_following(source: &Snapshot, target: &Snapshot) -> Result<(), String> {
    let timeline = target.leader()?.1.timeline;
    source.leader()?;
    for Member { name, .. } in possible_leaders(source).filter(|it| !it.data.tags.nostream()) {
        let status = source.status(name)?;
        require!(
            status.streams && status.timeline == timeline,
            "{name} does not stream the WAL of {} yet",
            target.name
        );
    }
    Ok(())
}

pub(super) fn is_standby(site: &Snapshot) -> bool {
    site.global.standby_cluster.is_some()
}

fn former_primary(site: &Snapshot) -> Option<MemberName> {
    Marker::of(site)?.primary.map(MemberName::new)
}

fn possible_leaders(site: &Snapshot) -> impl Iterator<Item = &Member> {
    let members = site.cluster.members.iter();
    members.filter(|it| !it.data.tags.nofailover() || site.cluster.is_led_by(&it.name))
}

/// Returns the host and the port of each server that may become the site's primary.
pub(super) fn addresses(site: &Snapshot) -> Result<Vec<(String, u16)>, String> {
    let address = |member| primacy_client::members::address(member).map_err(|it| it.to_string());
    possible_leaders(site)
        .map(address)
        .map_ok(|it| (it.host, it.port))
        .collect()
}

/// Returns the slot on the target for the source. If the target's own slot is named after its cluster, as `invite` does, so is this one.
/// Otherwise it has the name of a member, because sites may have the same scope.
pub(super) fn slot_for(source: &Snapshot, target: &Snapshot) -> Option<String> {
    let present = target
        .global
        .standby_cluster
        .as_ref()
        .and_then(|it| it.primary_slot_name.as_ref());
    let name = match present == Some(&link::slot(&target.name)) {
        true => source.name.as_str(),
        false => source.statuses.keys().next()?,
    };
    (source.global.use_slots && target.global.use_slots).then(|| link::slot(name))
}

fn stored(site: &Snapshot) -> Result<(Map, Version), String> {
    let missing = || {
        format!(
            "the store has no configuration of {}. Check scope and namespace",
            site.name
        )
    };
    let config = site.cluster.config.as_ref().ok_or_else(missing)?;
    Ok((config.value.clone(), config.version))
}

/// Returns the source's configuration with a new marker, and the version that it replaces.
pub(super) fn marked(
    source: &Snapshot,
    target: &Snapshot,
    id: &str,
) -> Result<(Map, Version), String> {
    let (mut config, version) = stored(source)?;
    let section = target.global.standby_cluster.as_ref();
    let primary = match is_standby(source) {
        true => former_primary(source),
        false => source.cluster.leader_name().cloned(),
    };
    let marker = Marker {
        id: id.into(),
        primary: primary.map(|it| it.to_string()),
        slot: section
            .and_then(|it| it.primary_slot_name.as_deref())
            .map(slot_name),
    };
    config.insert(link::SWITCH_KEY.into(), json!(marker));
    Ok((config, version))
}

/// Like [`marked`], and makes the source follow the target.
pub(super) fn demoted(
    source: &Snapshot,
    target: &Snapshot,
    id: &str,
) -> Result<(Map, Version), String> {
    let (mut config, version) = marked(source, target, id)?;
    let (hosts, ports): (Vec<_>, Vec<_>) = addresses(target)?.into_iter().unzip();
    let port = match ports.iter().all_equal_value() {
        Ok(port) => json!(port),
        Err(_) => json!(ports.iter().join(",")),
    };
    let mut section = json!({"host": hosts.join(","), "port": port});
    if let Some(slot) = slot_for(source, target) {
        section["primary_slot_name"] = slot.into();
    }
    config.insert(SECTION.into(), section);
    let record = changes::standby_record(&config);
    patch(&mut config, &record);
    Ok((config, version))
}

pub(super) fn promoted(site: &Snapshot) -> Result<(Map, Version), String> {
    let (mut config, version) = stored(site)?;
    let promotion = changes::promote(&config, None, jiff::Timestamp::now());
    patch(&mut config, &promotion);
    Ok((config, version))
}

/// Removes the marker `id`, and the slot that it names. Nothing would advance that slot, so it would retain WAL without limit.
pub(super) fn remove_marker(config: &mut Map, id: &str) {
    if let Some(marker) = Marker::in_config(config).filter(|it| it.id == id) {
        config.shift_remove(link::SWITCH_KEY);
        marker.slot.iter().for_each(|it| remove_slot(config, it));
    }
}

/// Returns the spelling of `slots` that takes effect.
fn slots_key(config: &Map) -> &'static str {
    let mut old_names = ["permanent_replication_slots", "permanent_slots"].into_iter();
    old_names
        .find(|key| config.get(*key).is_some_and(truthy))
        .unwrap_or("slots")
}

pub(super) fn add_slot(config: &mut Map, name: &str) {
    let slots = config.entry(slots_key(config)).or_insert(Value::Null);
    if !slots.is_object() {
        *slots = json!({});
    }
    slots[name] = json!({"type": "physical"});
}

pub(super) fn remove_slot(config: &mut Map, name: &str) {
    let key = slots_key(config);
    if let Some(Value::Object(slots)) = config.get_mut(key)
        && slots.shift_remove(name).is_some()
        && slots.is_empty()
    {
        config.shift_remove(key);
    }
}
