use serde_json::Value;

use crate::scalar::{parse_bool, parse_int_in, python_str};
use crate::settings::{self, Kind};

/// A parameter that only the cluster-wide configuration sets, because it must not be lower on a standby than
/// on the primary, or that the agent itself sets.
pub(crate) struct Enforced {
    pub(crate) name: &'static str,
    /// First version that knows it, in the form of `server_version_num`.
    pub(crate) since: u32,
    /// Also on the postmaster's command line, where nothing can override it.
    pub(crate) on_command_line: bool,
}

impl Enforced {
    fn key(&self) -> String {
        format!("postgresql.parameters.{}", self.name)
    }

    /// The value without a configuration. `None`: the agent sets it.
    pub(crate) fn default(&self) -> Option<&'static Value> {
        settings::default_of(&self.key())
    }

    /// Returns a value of the cluster-wide configuration as it is used: an integer without a unit becomes a number. Returns
    /// `None` if the value is not accepted.
    pub(crate) fn check(&self, value: &Value) -> Option<Value> {
        let within = |min: i64, max: i64, unit| {
            let is_within =
                parse_int_in(value, unit).is_some_and(|number| (min..=max).contains(&number));
            let number = || parse_int_in(value, None).map_or_else(|| value.clone(), Value::from);
            is_within.then(number)
        };
        let accepted = match settings::find(&self.key())?.kind.value() {
            Kind::Number(min) => return within(*min, i64::MAX, None),
            Kind::NumberIn(min, max) => return within(*min, *max, None),
            Kind::Size(min) => {
                let unit = Some("MB");
                return within(parse_int_in(&Value::from(*min), unit)?, i64::MAX, unit);
            }
            Kind::AnyCase(words) => words.contains(&python_str(value).to_lowercase().as_str()),
            Kind::Bool => parse_bool(value).is_some(),
            // The only word is `on`.
            _ => parse_bool(value) == Some(true),
        };
        accepted.then(|| value.clone())
    }
}

/// In the order of the postmaster's command line.
pub(crate) const ENFORCED: [Enforced; 15] = [
    enforced("listen_addresses", 90_100),
    enforced("port", 90_100),
    enforced("cluster_name", 90_500),
    enforced("wal_level", 90_100),
    enforced("hot_standby", 90_100),
    enforced("max_connections", 90_100),
    enforced("max_wal_senders", 90_100),
    Enforced {
        on_command_line: false,
        ..enforced("wal_keep_segments", 90_100)
    },
    Enforced {
        on_command_line: false,
        ..enforced("wal_keep_size", 130_000)
    },
    enforced("max_prepared_transactions", 90_100),
    enforced("max_locks_per_transaction", 90_100),
    enforced("track_commit_timestamp", 90_500),
    enforced("max_replication_slots", 90_400),
    enforced("max_worker_processes", 90_400),
    enforced("wal_log_hints", 90_400),
];

const fn enforced(name: &'static str, since: u32) -> Enforced {
    Enforced {
        name,
        since,
        on_command_line: true,
    }
}

/// The rule for a parameter, whatever the case of its name.
pub(crate) fn find(name: &str) -> Option<&'static Enforced> {
    ENFORCED
        .iter()
        .find(|enforced| enforced.name.eq_ignore_ascii_case(name))
}
