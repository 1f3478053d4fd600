use std::time::Duration;

use indexmap::IndexMap;
use jiff::Timestamp;
use jiff::civil::Date;
use primacy_model::SlotKind;
use primacy_model::link::{Links, Site};
use serde_json::Value;

use crate::parameters::{self, values::recovery_parameter};
use crate::problems::ignored_settings;
use crate::scalar::{
    parse_bool, parse_int, parse_int_in, parse_real, python_repr, python_str, truthy,
};
use crate::{ConfigError, Map, TimingLimits, Warning, pitfalls, settings, timing};

/// Minimum of `primary_silence_timeout`: the members exchange two messages in this time.
const PRIMARY_SILENCE_TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// Maximum of `drain_timeout`, so that no deadline overflows.
const DRAIN_TIMEOUT_MAX: Duration = Duration::from_secs(86_400);

/// The cluster-wide settings, the same for every member.
#[derive(Clone, Debug, PartialEq)]
pub struct GlobalConfig {
    /// Lifetime of the leader lock.
    pub ttl: Duration,
    /// A shorter lifetime of the leader lock. Primacy only.
    pub leader_ttl: Option<Duration>,
    /// Time between two passes.
    pub loop_wait: Duration,
    /// Budget for the retries of one operation on the store or on PostgreSQL.
    pub retry_timeout: Duration,
    /// Set by [`GlobalConfig::limit_lease`], for this member only.
    pub limited: Option<timing::LeaseLimit>,
    /// Maximum lag of a candidate behind the leader's last known position, in bytes.
    pub maximum_lag_on_failover: u64,
    /// Lag in bytes above which a synchronous standby is replaced. `None` means no limit.
    pub maximum_lag_on_syncnode: Option<u64>,
    /// How many of the newest timelines `/history` keeps. 0: all.
    pub max_timelines_history: usize,
    /// Maximum time for a failed primary to recover before a failover.
    pub primary_start_timeout: Duration,
    /// `primary_start_timeout` is set. Otherwise a failover may replace a long crash recovery.
    pub has_primary_start_timeout: bool,
    /// Maximum time for a primary to stop in synchronous mode before it is killed. `None` means no limit.
    pub primary_stop_timeout: Option<Duration>,
    /// Maximum time for which a primary may leave a probe unanswered before it steps down. Zero means no limit. Primacy only.
    pub primary_hang_timeout: Duration,
    /// `primary_hang_timeout` is set. Otherwise a primary that certainly hangs is replaced earlier.
    pub has_primary_hang_timeout: bool,
    /// Maximum time for which commits wait for a synchronous standby that has gone silent. Zero: until it loses its member key.
    pub standby_silence_timeout: Duration,
    /// Maximum silence of the primary's host before synchronous standbys replace it. Zero: they wait for its lease.
    pub primary_silence_timeout: Duration,
    /// The operator has chosen `primary_silence_timeout`.
    pub has_primary_silence_timeout: bool,
    /// Maximum time for which a planned stop waits for the transactions of routers. Zero turns draining off.
    pub drain_timeout: Duration,
    pub backup: crate::BackupConfig,
    /// Until when the work on each member sends no notification.
    pub acknowledged_members: IndexMap<String, Timestamp>,
    /// Time by which the leader race is delayed while WAL still arrives. Zero disables the delay.
    pub primary_race_backoff: Duration,
    /// Off in a standby cluster, whatever is configured.
    pub synchronous_mode: SynchronousMode,
    /// Never fall back to asynchronous.
    pub synchronous_mode_strict: bool,
    /// How many synchronous standbys are wanted.
    pub synchronous_node_count: u32,
    pub synchronous_cross_site: CrossSite,
    /// Keep the primary running while the store is unreachable, if every member responds.
    pub failsafe_mode: bool,
    /// `failsafe_mode` is not set: the members bridge a short outage of the store.
    pub bridges_outages: bool,
    /// Members behind the known timeline are no candidates.
    pub check_timeline: bool,
    /// Maintenance: observe, do not act.
    pub pause: bool,
    /// How long the slot of a member that is gone is kept. `None`: drop at once.
    pub member_slots_ttl: Option<Duration>,
    /// Set when this whole cluster follows another one.
    pub standby_cluster: Option<StandbyCluster>,
    pub links: Links,
    pub use_slots: bool,
    /// Whether the leader sets `synchronized_standby_slots`. `None`: it sets a default, which the operator's value overrides.
    pub manage_synchronized_standby_slots: Option<bool>,
    /// Slots to keep through failovers, by name.
    pub permanent_slots: IndexMap<String, PermanentSlot>,
    /// Slots to leave alone.
    pub ignore_slots: Vec<SlotMatcher>,
}

/// How commits wait for standbys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum SynchronousMode {
    /// Commits do not wait.
    #[default]
    Off,
    /// Commits wait for all named standbys.
    On,
    /// Commits wait for a quorum of the named standbys.
    Quorum,
}

/// The sites from which synchronous standbys come. "Local" is the site of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum CrossSite {
    #[default]
    Any,
    PreferRemote,
    RemoteOnly,
    PreferLocal,
    LocalOnly,
    /// One standby of each site in turn.
    Balanced,
}

impl CrossSite {
    /// Returns whether a standby in this site may be synchronous at all.
    pub fn admits(self, leader: Option<&str>, standby: Option<&str>) -> bool {
        !matches!(self, Self::RemoteOnly | Self::LocalOnly) || self.prefers(leader, standby)
    }

    /// Returns whether a standby in this site is a first choice. A leader without a site has no preference.
    pub fn prefers(self, leader: Option<&str>, standby: Option<&str>) -> bool {
        leader.is_none()
            || match self {
                Self::Any | Self::Balanced => true,
                Self::PreferRemote | Self::RemoteOnly => standby.is_some() && standby != leader,
                Self::PreferLocal | Self::LocalOnly => standby == leader,
            }
    }
}

/// The remote primary that a standby cluster follows. At least one of host, port and restore command is
/// set.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct StandbyCluster {
    /// Remote address; a comma-separated list is allowed.
    pub host: Option<String>,
    /// Remote port, or one for each host, separated by commas; the default is 5432.
    pub port: Option<String>,
    /// Slot to use on the remote side, as configured. `None`: no slot.
    pub primary_slot_name: Option<String>,
    /// The name with which a member streams from the remote primary. `None`: its own.
    pub application_name: Option<String>,
    /// Clone methods of all members; empty: `basebackup`.
    pub create_replica_methods: Vec<String>,
    /// Overrides `recovery_conf` on all members.
    pub restore_command: Option<String>,
    /// Overrides `recovery_conf` on all members.
    pub archive_cleanup_command: Option<String>,
    /// Applies only to the member that follows the remote primary.
    pub recovery_min_apply_delay: Option<String>,
}

/// A replication slot that the cluster keeps on every potential leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PermanentSlot {
    /// Physical, or logical with database and plugin.
    pub kind: SlotKind,
    /// The type of cluster that the slot is meant for. `None` means both.
    pub cluster_type: Option<ClusterType>,
    /// A logical slot may be a failover slot of PostgreSQL. Only `failover: false` forbids that.
    pub allows_failover_option: bool,
}

/// Value of `cluster_type` of a permanent slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterType {
    /// A cluster with its own primary.
    Primary,
    /// A standby cluster.
    Standby,
}

/// Matches slots that the agent must ignore. An absent field matches anything.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SlotMatcher {
    pub name: Option<String>,
    /// `physical` or `logical`.
    pub kind: Option<String>,
    /// Database of a logical slot.
    pub database: Option<String>,
    /// Output plugin of a logical slot.
    pub plugin: Option<String>,
}

impl GlobalConfig {
    /// Returns whether the leader's value of `synchronized_standby_slots` overrides the operator's.
    pub fn enforces_standby_slots(&self) -> bool {
        self.manage_synchronized_standby_slots == Some(true)
            && self.synchronous_mode != SynchronousMode::Off
            && self.use_slots
    }

    /// Returns the entries of `standby_cluster.host`.
    pub fn upstream_hosts(&self) -> impl Iterator<Item = &str> {
        let list = self.standby_cluster.iter().flat_map(|it| &it.host);
        list.flat_map(|it| it.split(',')).map(str::trim)
    }

    /// Returns the linked site that this standby cluster follows. The only linked site may also be reached through a proxy.
    pub fn upstream_site(&self) -> Option<&Site> {
        let sites = &self.links.others;
        sites.values().find(|site| {
            self.upstream_hosts()
                .any(|host| sites.len() == 1 || site.hosts.iter().any(|it| it == host))
        })
    }

    /// Returns the maximum `fencing.safety_margin`. With a larger one, the fence could kill a leader whose renewal may still succeed: a
    /// renewal starts `loop_wait` after the previous one and may take `retry_timeout`.
    pub fn longest_fencing_margin(&self) -> Duration {
        self.lease_time()
            .saturating_sub(self.loop_wait + self.retry_timeout)
            .min(self.leader_ttl.map_or(self.ttl, timing::renewal_interval))
    }

    /// Parses an updated dynamic configuration. If a timing is not a number, all three timings keep their current values, and
    /// [`crate::Effective::build`] reports the error. The number of synchronous standbys does not fall to its default either. The other
    /// keys are applied in any case.
    pub fn followed_by(&self, dynamic: &Map, limits: TimingLimits) -> (GlobalConfig, Vec<Warning>) {
        let mut dynamic = dynamic.clone();
        if timing::check(&dynamic).is_err() {
            let timings = [self.ttl, self.loop_wait, self.retry_timeout];
            for (key, value) in timing::KEYS.into_iter().zip(timings) {
                dynamic.insert(key.into(), value.as_secs().into());
            }
        }
        if let Some(count) = dynamic.get_mut("synchronous_node_count")
            && self.synchronous_node_count > 1
            && !count.is_null()
            && parse_int(count).is_none()
        {
            *count = self.synchronous_node_count.into();
        }
        GlobalConfig::from_dynamic(&dynamic, limits)
    }

    /// Checks a dynamic configuration before it is stored. Returns what the members would ignore or adjust.
    ///
    /// # Errors
    /// The members would refuse the configuration as a whole: a timing is not a number.
    pub fn check(dynamic: &Map, limits: TimingLimits) -> Result<Vec<Warning>, ConfigError> {
        timing::check(dynamic)?;
        let mut warnings = ignored_settings(dynamic);
        let parameters = parameters::ignored::find(dynamic, None);
        warnings.extend(parameters.ignored.into_iter().chain(parameters.doubtful));
        timing::clamp(&mut dynamic.clone(), limits, &mut warnings);
        pitfalls::risks_of_cluster(dynamic, &mut warnings);
        Ok(warnings)
    }

    /// Parses the dynamic configuration. An invalid value yields its default and a warning.
    pub fn from_dynamic(dynamic: &Map, limits: TimingLimits) -> (GlobalConfig, Vec<Warning>) {
        let mut warnings = Vec::new();
        let mut dynamic = dynamic.clone();
        timing::clamp(&mut dynamic, limits, &mut warnings);
        let standby_cluster = dynamic
            .get("standby_cluster")
            .and_then(|section| StandbyCluster::parse(section, &mut warnings));
        let permanent_slots = permanent_slots(&dynamic, &mut warnings);
        let ignore_slots = ignore_slots(&dynamic, &mut warnings);
        let mut read = Reader {
            dynamic: &dynamic,
            warnings,
        };

        let [ttl, loop_wait, retry_timeout] = timing::KEYS.map(|key| read.whole_seconds(key));
        let strict = read.switch("synchronous_mode_strict", "a boolean", true);
        let node_count = read.int("synchronous_node_count").max(strict.into()).max(0);
        let stop_timeout = read.whole_seconds("primary_stop_timeout");
        let global = GlobalConfig {
            ttl,
            leader_ttl: timing::leader_ttl(&dynamic, &mut read.warnings),
            loop_wait,
            retry_timeout,
            limited: None,
            maximum_lag_on_failover: natural(read.int("maximum_lag_on_failover")),
            maximum_lag_on_syncnode: positive(read.int("maximum_lag_on_syncnode")),
            max_timelines_history: usize::try_from(read.int("max_timelines_history")).unwrap_or(0),
            primary_start_timeout: read.whole_seconds("primary_start_timeout"),
            has_primary_start_timeout: settings::spellings("primary_start_timeout")
                .any(|key| dynamic.get(key).is_some_and(|value| !value.is_null())),
            primary_stop_timeout: Some(stop_timeout).filter(|it| !it.is_zero()),
            primary_hang_timeout: read.whole_seconds("primary_hang_timeout"),
            has_primary_hang_timeout: dynamic
                .get("primary_hang_timeout")
                .is_some_and(|it| !it.is_null()),
            standby_silence_timeout: read.seconds("standby_silence_timeout"),
            primary_silence_timeout: match read.seconds("primary_silence_timeout") {
                Duration::ZERO => Duration::ZERO,
                timeout => timeout.max(PRIMARY_SILENCE_TIMEOUT_MIN),
            },
            has_primary_silence_timeout: dynamic
                .get("primary_silence_timeout")
                .is_some_and(|it| !it.is_null()),
            backup: crate::BackupConfig::parse(&dynamic, &mut read.warnings),
            acknowledged_members: acknowledged_members(&dynamic, &mut read.warnings),
            drain_timeout: read.seconds("drain_timeout").min(DRAIN_TIMEOUT_MAX),
            primary_race_backoff: read.whole_seconds("primary_race_backoff"),
            synchronous_mode: match read.synchronous_mode() {
                _ if standby_cluster.is_some() => SynchronousMode::Off,
                mode => mode,
            },
            synchronous_mode_strict: strict,
            synchronous_node_count: u32::try_from(node_count).unwrap_or(u32::MAX),
            synchronous_cross_site: read.cross_site(),
            failsafe_mode: read.bool("failsafe_mode"),
            bridges_outages: read.dynamic.get("failsafe_mode").is_none_or(Value::is_null),
            check_timeline: read.bool("check_timeline"),
            pause: read.bool("pause"),
            member_slots_ttl: read.member_slots_ttl(),
            standby_cluster,
            links: Links::of(&dynamic),
            use_slots: match dynamic.get("postgresql").and_then(|p| p.get("use_slots")) {
                None => true,
                Some(value) => parse_bool(value).unwrap_or(false),
            },
            manage_synchronized_standby_slots: read
                .optional_bool("manage_synchronized_standby_slots"),
            permanent_slots,
            ignore_slots,
        };
        (global, read.warnings)
    }
}

fn natural(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}

fn positive(number: i64) -> Option<u64> {
    u64::try_from(number).ok().filter(|number| *number > 0)
}

/// Parses individual keys and collects warnings about invalid values.
struct Reader<'a> {
    dynamic: &'a Map,
    warnings: Vec<Warning>,
}

impl Reader<'_> {
    /// The old name counts only when the new one is absent.
    fn int(&mut self, key: &'static str) -> i64 {
        let default = settings::default_of_known(key).and_then(parse_int);
        let default = default.unwrap_or(0);
        let dynamic = self.dynamic;
        let given = settings::spellings(key).find_map(|key| Some((key, dynamic.get(key)?)));
        let Some((key, value)) = given else {
            return default;
        };
        parse_int(value).unwrap_or_else(|| {
            self.warn(
                key,
                value,
                "an integer without a unit",
                &default.to_string(),
            );
            default
        })
    }

    fn whole_seconds(&mut self, key: &'static str) -> Duration {
        let duration = Duration::from_secs(natural(self.int(key)));
        self.limited(key, duration)
    }

    fn limited(&mut self, key: &str, duration: Duration) -> Duration {
        let maximum = Duration::from_secs(natural(timing::MAX_SECONDS));
        if duration > maximum {
            self.warnings.push(timing::too_long(key));
        }
        duration.min(maximum)
    }

    /// Seconds, also with a fraction.
    fn seconds(&mut self, key: &str) -> Duration {
        let duration = |value: &Value| Duration::try_from_secs_f64(parse_real(value)?).ok();
        let default = settings::default_of_known(key)
            .and_then(duration)
            .unwrap_or_default();
        let Some(value) = self.dynamic.get(key) else {
            return default;
        };
        let duration = duration(value).unwrap_or_else(|| {
            let default_text = default.as_secs_f64().to_string();
            self.warn(key, value, "a number of seconds", &default_text);
            default
        });
        self.limited(key, duration)
    }

    fn bool(&mut self, key: &str) -> bool {
        self.switch(key, "a boolean", false)
    }

    fn optional_bool(&mut self, key: &str) -> Option<bool> {
        let is_set = self.dynamic.get(key).is_some_and(|it| !it.is_null());
        is_set.then(|| self.bool(key))
    }

    /// Reads a boolean. An unreadable value means off, as in Patroni, unless the setting `protects_commits`: a typing error must not
    /// weaken replication.
    fn switch(&mut self, key: &str, expected: &str, protects_commits: bool) -> bool {
        let default = settings::default_of_known(key);
        let Some(value) = self.dynamic.get(key).or(default) else {
            return false;
        };
        parse_bool(value).unwrap_or_else(|| {
            if truthy(value) {
                self.warn(
                    key,
                    value,
                    expected,
                    if protects_commits { "on" } else { "off" },
                );
            }
            protects_commits && truthy(value)
        })
    }

    fn synchronous_mode(&mut self) -> SynchronousMode {
        match self.dynamic.get("synchronous_mode") {
            Some(value) if python_str(value).eq_ignore_ascii_case("quorum") => {
                SynchronousMode::Quorum
            }
            _ if self.switch("synchronous_mode", "true, false, or quorum", true) => {
                SynchronousMode::On
            }
            _ => SynchronousMode::Off,
        }
    }

    fn cross_site(&mut self) -> CrossSite {
        let key = "synchronous_cross_site";
        let Some(value) = self.dynamic.get(key).filter(|value| !value.is_null()) else {
            return CrossSite::Any;
        };
        match value.as_str().map(str::to_lowercase).as_deref() {
            Some("any") => CrossSite::Any,
            Some("prefer_remote") => CrossSite::PreferRemote,
            Some("remote_only") => CrossSite::RemoteOnly,
            Some("prefer_local") => CrossSite::PreferLocal,
            Some("local_only") => CrossSite::LocalOnly,
            Some("balanced") => CrossSite::Balanced,
            _ => {
                let expected =
                    "any, prefer_remote, remote_only, prefer_local, local_only, or balanced";
                self.warn(key, value, expected, "any");
                CrossSite::Any
            }
        }
    }

    fn member_slots_ttl(&mut self) -> Option<Duration> {
        let key = "member_slots_ttl";
        let default = settings::default_of_known(key).unwrap_or(&Value::Null);
        let given = self.dynamic.get(key).unwrap_or(default);
        let seconds = parse_int_in(given, Some("s")).or_else(|| {
            let default_text = python_str(default);
            self.warn(key, given, "a duration such as 30min", &default_text);
            parse_int_in(default, Some("s"))
        });
        let duration = Duration::from_secs(seconds.and_then(positive)?);
        Some(self.limited(key, duration))
    }

    fn warn(&mut self, key: &str, value: &Value, expected: &str, default: &str) {
        let value = python_repr(value);
        self.warnings.push(Warning(format!(
            "{key} in the dynamic configuration is {value}: expected {expected}; {default} is used"
        )));
    }
}

/// Parses the permanent slots from the first non-empty key among the three aliases.
fn permanent_slots(dynamic: &Map, warnings: &mut Vec<Warning>) -> IndexMap<String, PermanentSlot> {
    let mut slots = IndexMap::new();
    let given = ["permanent_replication_slots", "permanent_slots", "slots"]
        .into_iter()
        .find_map(|key| dynamic.get(key).filter(|value| truthy(value)));
    let Some(Value::Object(given)) = given else {
        return slots;
    };
    for (name, value) in given {
        if !is_slot_name(name) {
            warnings.push(Warning(format!(
                "Invalid permanent replication slot name '{name}'"
            )));
            warnings.push(Warning(
                "Slot name may only contain lower case letters, numbers, and the underscore chars"
                    .into(),
            ));
            continue;
        }
        match PermanentSlot::parse(value) {
            Some(slot) => {
                slots.insert(name.clone(), slot);
            }
            None => warnings.push(Warning(format!(
                "Bad value for slot '{name}' in permanent_slots: {}",
                python_str(value)
            ))),
        }
    }
    slots
}

fn acknowledged_members(dynamic: &Map, warnings: &mut Vec<Warning>) -> IndexMap<String, Timestamp> {
    let end = |value: &Value| {
        // A time without a date would return every day.
        let (time, offset) = primacy_model::parse_time(value.as_str()?, Date::MIN)?;
        offset
            .filter(|_| time.date() != Date::MIN)?
            .to_timestamp(time)
            .ok()
    };
    let mut refuse = |key: &str| {
        warnings.push(Warning(format!(
            "{key} has no effect: each member's name needs a date, a time, and a UTC offset, such as `pg2: 2027-03-14 06:00+01`"
        )));
    };
    let mut ends = IndexMap::new();
    match dynamic.get("acknowledged_members") {
        None | Some(Value::Null) => {}
        Some(Value::Object(entries)) => {
            for (name, value) in entries.iter().filter(|it| !it.1.is_null()) {
                match end(value) {
                    Some(end) => _ = ends.insert(name.clone(), end),
                    None => refuse(&format!("acknowledged_members.{}", name.escape_debug())),
                }
            }
        }
        Some(_) => refuse("acknowledged_members"),
    }
    ends
}

/// Parses `ignore_slots`. An invalid entry matches every slot, so that the agent never drops a slot that the operator meant to keep.
fn ignore_slots(dynamic: &Map, warnings: &mut Vec<Warning>) -> Vec<SlotMatcher> {
    let mut unclear = |value: &Value| {
        warnings.push(Warning(format!(
            "ignore_slots in the dynamic configuration is or has {}: expected a list of mappings with name, type, database \
             and plugin; no slot is dropped meanwhile",
            python_repr(value)
        )));
        SlotMatcher::default()
    };
    match dynamic.get("ignore_slots") {
        Some(Value::Array(matchers)) => matchers
            .iter()
            .map(|value| SlotMatcher::parse(value).unwrap_or_else(|| unclear(value)))
            .collect(),
        Some(value) if truthy(value) => vec![unclear(value)],
        _ => Vec::new(),
    }
}

/// Returns a value as text, unless Python treats it as false.
fn text_in(map: &Map, key: &str) -> Option<String> {
    map.get(key).filter(|value| truthy(value)).map(python_str)
}

fn is_slot_name(name: &str) -> bool {
    (1..=63).contains(&name.len())
        && name
            .bytes()
            .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_'))
}

impl PermanentSlot {
    fn parse(value: &Value) -> Option<PermanentSlot> {
        let physical = PermanentSlot {
            kind: SlotKind::Physical,
            cluster_type: None,
            allows_failover_option: true,
        };
        if !truthy(value) {
            return Some(physical);
        }
        let spec = value.as_object()?;
        let text = |key: &str| text_in(spec, key);
        let logical = match (text("database"), text("plugin")) {
            (Some(database), Some(plugin)) => Some(SlotKind::Logical { database, plugin }),
            _ => None,
        };
        let kind = match spec.get("type") {
            None => logical.unwrap_or(SlotKind::Physical),
            Some(kind) if kind == "physical" => SlotKind::Physical,
            Some(kind) if kind == "logical" => logical?,
            Some(_) => return None,
        };
        let cluster_type = match text("cluster_type").as_deref() {
            Some("primary") => Some(ClusterType::Primary),
            Some("standby") => Some(ClusterType::Standby),
            _ => None,
        };
        Some(PermanentSlot {
            kind,
            cluster_type,
            allows_failover_option: spec.get("failover").and_then(parse_bool) != Some(false),
        })
    }
}

impl StandbyCluster {
    /// `None` unless one of host, port and restore command is set.
    fn parse(value: &Value, warnings: &mut Vec<Warning>) -> Option<StandbyCluster> {
        let section = value.as_object()?;
        let text = |key: &str| text_in(section, key);
        ["host", "port", "restore_command"]
            .into_iter()
            .find_map(text)?;
        let methods = match section.get("create_replica_methods") {
            Some(Value::Array(methods)) => methods.iter().map(python_str).collect(),
            _ => Vec::new(),
        };
        let port = text("port").filter(|ports| {
            let valid = crate::address::is_port_list(ports);
            if !valid {
                warnings.push(Warning(format!(
                    "standby_cluster.port is '{ports}': expected a port, or one for each host; 5432 is used"
                )));
            }
            valid
        });
        // An invalid value would prevent PostgreSQL from reloading and from starting.
        let name = "recovery_min_apply_delay";
        let delay = section
            .get(name)
            .filter(|value| truthy(value))
            .and_then(|value| recovery_parameter(name, value, warnings));
        Some(StandbyCluster {
            host: text("host"),
            port,
            primary_slot_name: text("primary_slot_name"),
            application_name: text("application_name"),
            create_replica_methods: methods,
            restore_command: text("restore_command"),
            archive_cleanup_command: text("archive_cleanup_command"),
            recovery_min_apply_delay: delay,
        })
    }
}

/// The built-in defaults.
impl Default for GlobalConfig {
    fn default() -> Self {
        GlobalConfig::from_dynamic(&Map::new(), TimingLimits::PATRONI).0
    }
}

impl SlotMatcher {
    fn parse(value: &Value) -> Option<SlotMatcher> {
        let matcher = value.as_object()?;
        let text = |key: &str| text_in(matcher, key);
        Some(SlotMatcher {
            name: matcher
                .get("name")
                .filter(|name| !name.is_null())
                .map(python_str),
            kind: text("type"),
            database: text("database"),
            plugin: text("plugin"),
        })
    }

    /// Whether the slot is one to leave alone.
    pub fn matches(&self, name: &str, kind: &SlotKind) -> bool {
        let (type_, database, plugin) = match kind {
            SlotKind::Physical => ("physical", None, None),
            SlotKind::Logical { database, plugin } => {
                ("logical", Some(database.as_str()), Some(plugin.as_str()))
            }
        };
        let accepts = |wanted: &Option<String>, actual: Option<&str>| {
            wanted
                .as_deref()
                .is_none_or(|wanted| Some(wanted) == actual)
        };
        accepts(&self.name, Some(name))
            && accepts(&self.kind, Some(type_))
            && accepts(&self.database, database)
            && accepts(&self.plugin, plugin)
    }
}
