//! The section `backup` of the cluster's configuration.

use primacy_model::{BackupResults, Timeline};
use serde_json::Value;

use crate::tree::object;
use crate::{Map, Warning};

const WEEKDAYS: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupConfig {
    /// The minute of the day, in UTC.
    pub daily: Option<u16>,
    /// The day of the restore test. Monday is 0.
    pub verify: Option<u8>,
    pub results: BackupResults,
    /// Unix seconds, or 0.
    pub restored_at: i64,
    pub discarded_timeline: Option<Timeline>,
}

impl BackupConfig {
    pub(crate) fn parse(dynamic: &Map, warnings: &mut Vec<Warning>) -> Self {
        let get = |key| {
            object(dynamic, "backup")
                .get(key)
                .filter(|it| !it.is_null())
        };
        let daily = get("daily").map(|value| {
            // YAML 1.1 reads an unquoted 13:30 as 810. It leaves a time with a leading zero a text.
            let number = value
                .as_u64()
                .filter(|it| (60..24 * 60).contains(it))
                .map(|it| it as u16);
            number
                .or_else(|| Self::minute_of_day(value.as_str()?))
                .unwrap_or_else(|| {
                    warnings.push(Warning(
                        "backup.daily is not a time such as '03:00': backups are taken at 00:00"
                            .into(),
                    ));
                    0
                })
        });
        let verify = get("verify").map(|value| {
            value.as_str().and_then(Self::weekday).map_or_else(
                || {
                    warnings.push(Warning(
                        "backup.verify is not a day such as sunday: restores are tested on Mondays"
                            .into(),
                    ));
                    0
                },
                |it| it.0,
            )
        });
        let results = get("results").and_then(|it| serde_json::from_value(it.clone()).ok());
        BackupConfig {
            daily,
            verify,
            results: results.unwrap_or_default(),
            restored_at: get("restored_at").and_then(Value::as_i64).unwrap_or(0),
            discarded_timeline: get("discarded_timeline")
                .and_then(Value::as_u64)
                .and_then(Timeline::known),
        }
    }

    /// Reads `sunday` or `Sun`. Returns the number and the name of the day.
    pub fn weekday(text: &str) -> Option<(u8, &'static str)> {
        (0..).zip(WEEKDAYS).find(|(_, name)| {
            text.eq_ignore_ascii_case(name) || text.eq_ignore_ascii_case(&name[..3])
        })
    }

    /// Reads `HH:MM`.
    pub fn minute_of_day(text: &str) -> Option<u16> {
        let (hour, minute) = text.split_once(':')?;
        let (hour, minute): (u16, u16) = (hour.parse().ok()?, minute.parse().ok()?);
        (hour < 24 && minute < 60).then(|| hour * 60 + minute)
    }
}
