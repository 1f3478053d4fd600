//! Times and durations as text.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

pub fn time(at: Timestamp, zone: &TimeZone, date: bool) -> String {
    let format = if date {
        "%Y-%m-%d %H:%M:%S.%3f"
    } else {
        "%H:%M:%S.%3f"
    };
    at.to_zoned_datetime(zone.clone())
        .strftime(format)
        .to_string()
}

/// `1.4 s`, `2 min 5 s`, `3 h 10 min`.
pub fn span(duration: SignedDuration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        ..60 => format!("{:.1} s", duration.as_secs_f64()),
        60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        _ => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
    }
}
