//! Reads a past time as people, PostgreSQL's log, and `date` write it.
//!
//! A misread time restores the wrong data. So each word must be understood, and a text with two possible meanings is refused.

use itertools::Itertools;
use jiff::civil::{Date, DateTime, Time};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};
use jiff::{SignedDuration, Timestamp};

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];
const UTC: [&str; 3] = ["utc", "gmt", "z"];

#[derive(Default)]
struct Parts<'a> {
    year: Option<i16>,
    month: Option<i8>,
    day: Option<i8>,
    weekday: Option<i8>,
    clock: Option<&'a str>,
    is_afternoon: Option<bool>,
    zone: Option<&'a str>,
    /// `today` or `yesterday`.
    days_ago: Option<i64>,
}

/// The error names the part that is missing or was not understood.
pub(crate) fn parse(text: &str, now: Timestamp) -> Result<Timestamp, String> {
    if let Ok(time) = text.trim().parse() {
        return Ok(time);
    }
    if let Some(duration) = text.trim().to_lowercase().strip_suffix(" ago") {
        return ago(duration, now)
            .ok_or_else(|| format!("{duration:?} is no duration such as '10 minutes'"));
    }
    if let Some(seconds) = text.trim().strip_prefix('@') {
        let time = number(seconds, 1..=11).and_then(|it| Timestamp::from_second(it).ok());
        return time.ok_or_else(|| format!("{seconds:?} is no number of seconds since 1970"));
    }
    let parts = Parts::read(text)?;
    let date = match (parts.days_ago, parts.year, parts.month, parts.day) {
        (None, Some(year), Some(month), Some(day)) => Date::new(year, month, day),
        (Some(days), None, None, None) => {
            // The day is that of the given zone. A missing one is reported below.
            let name = parts.zone.unwrap_or("UTC");
            let zone = match TimeZone::get(name) {
                Ok(zone) if name.contains('/') => zone,
                _ => offset(name, Offset::UTC.to_datetime(now))?.to_time_zone(),
            };
            zone.to_datetime(now)
                .date()
                .checked_sub(jiff::Span::new().days(days))
        }
        _ => return Err("it needs a date, such as 2026-01-31".into()),
    };
    let date = date.map_err(|_| "that date does not exist")?;
    if parts
        .weekday
        .is_some_and(|it| it != date.weekday().to_monday_one_offset())
    {
        return Err(format!("{date} is a {}", date.strftime("%A")));
    }
    let local = date.to_datetime(parts.time()?);
    let Some(zone) = parts.zone else {
        let own = TimeZone::system();
        return Err(format!(
            "it needs a zone, such as UTC or +01. That of this host, in which `primacy why` prints times, is {}",
            own.iana_name()
                .map_or_else(|| own.to_offset(now).to_string(), String::from)
        ));
    };
    offset(zone, local)?
        .to_timestamp(local)
        .map_err(|it| it.to_string())
}

/// Reads a time of day in UTC, such as `03:00`, `03:00:00 UTC`, or `3am`.
pub(crate) fn minute_of_day(text: &str) -> Option<u16> {
    let parts = Parts::read(text).ok()?;
    let time = parts.time().ok()?;
    let has_date = parts.days_ago.is_some()
        || parts.year.is_some()
        || parts.month.or(parts.day).or(parts.weekday).is_some();
    let is_utc = parts
        .zone
        .is_none_or(|it| is_utc(it) || numeric_offset(it) == Some(Offset::UTC));
    (is_utc && !has_date && time.second() == 0)
        .then(|| time.hour() as u16 * 60 + time.minute() as u16)
}

/// Days and weeks have 24 and 168 hours.
fn ago(duration: &str, now: Timestamp) -> Option<Timestamp> {
    let span: jiff::Span = duration.trim().parse().ok()?;
    let duration = span
        .to_duration(jiff::SpanRelativeTo::days_are_24_hours())
        .ok()?;
    now.checked_sub(duration).ok().filter(|it| *it <= now)
}

fn number<T: std::str::FromStr>(text: &str, digits: std::ops::RangeInclusive<usize>) -> Option<T> {
    let is_number = digits.contains(&text.len()) && text.bytes().all(|it| it.is_ascii_digit());
    is_number.then(|| text.parse().ok())?
}

/// Returns `None` if the part already has a value.
fn set<T>(part: &mut Option<T>, value: T) -> Option<()> {
    part.replace(value).is_none().then_some(())
}

impl<'a> Parts<'a> {
    fn read(text: &'a str) -> Result<Self, String> {
        let mut parts = Parts::default();
        for word in text.split_whitespace() {
            parts
                .add(word.trim_end_matches(','))
                .ok_or_else(|| format!("{word:?} is not understood here"))?;
        }
        Ok(parts)
    }

    fn add(&mut self, word: &'a str) -> Option<()> {
        let lower = word.to_ascii_lowercase();
        let position = |names: &[&str]| {
            let index = names.iter().position(|it| *it == lower || it[..3] == lower);
            index.map(|it| it as i8 + 1)
        };
        if let Some(month) = position(&MONTHS) {
            return set(&mut self.month, month);
        }
        if let Some(weekday) = position(&WEEKDAYS) {
            return set(&mut self.weekday, weekday);
        }
        if lower == "am" || lower == "pm" {
            return set(&mut self.is_afternoon, lower == "pm");
        }
        if lower == "today" || lower == "yesterday" {
            return set(&mut self.days_ago, i64::from(lower == "yesterday"));
        }
        // Go writes `+0000 UTC`.
        if is_utc(word) && self.zone.and_then(numeric_offset) == Some(Offset::UTC) {
            return Some(());
        }
        if !word.starts_with(|it: char| it.is_ascii_digit()) {
            return set(&mut self.zone, word);
        }
        if let Some(year) = number(word, 4..=4) {
            return set(&mut self.year, year);
        }
        if let Some(day) = number(word, 1..=2) {
            return set(&mut self.day, day);
        }
        if matches!(word.get(4..5), Some("-" | "/")) && !word[..4].contains(':') {
            let (date, rest) = word
                .split_once(['T', 't'])
                .map_or((word, None), |it| (it.0, Some(it.1)));
            let (year, month, day) = date.split(['-', '/']).collect_tuple()?;
            set(&mut self.year, number(year, 4..=4)?)?;
            set(&mut self.month, number(month, 1..=2)?)?;
            set(&mut self.day, number(day, 1..=2)?)?;
            return rest.map_or(Some(()), |it| self.add(it));
        }
        let end = word.find(|it: char| !it.is_ascii_digit() && !":.,".contains(it));
        let (clock, rest) = word.split_at(end.unwrap_or(word.len()));
        if !clock.contains(':') && !["am", "pm"].iter().any(|it| rest.eq_ignore_ascii_case(it)) {
            return None;
        }
        set(&mut self.clock, clock)?;
        if rest.is_empty() {
            Some(())
        } else {
            self.add(rest)
        }
    }

    fn time(&self) -> Result<Time, String> {
        let clock = self.clock.ok_or("it needs a time of day, such as 14:30")?;
        let read = || {
            let (hour, rest) = clock.split_once(':').unwrap_or((clock, "00"));
            let hour: u8 = match (number(hour, 1..=2)?, self.is_afternoon) {
                (hour, None) => hour,
                (hour @ 1..=12, Some(is_afternoon)) => hour % 12 + 12 * u8::from(is_afternoon),
                _ => return None,
            };
            format!("{hour:02}:{rest}").parse().ok()
        };
        read().ok_or_else(|| format!("{clock:?} is no time of day"))
    }
}

fn is_utc(zone: &str) -> bool {
    UTC.iter().any(|it| zone.eq_ignore_ascii_case(it))
}

/// `+1`, `+01`, `-0330`, `+05:30`.
fn numeric_offset(zone: &str) -> Option<Offset> {
    let (sign, digits) = zone.split_at_checked(1)?;
    let (hours, minutes) = match digits.split_once(':') {
        None if digits.len() == 4 => digits.split_at_checked(2)?,
        split => split.unwrap_or((digits, "00")),
    };
    let (hours, minutes): (i32, i32) = (number(hours, 1..=2)?, number(minutes, 2..=2)?);
    let seconds = (hours < 16 && minutes < 60).then_some(hours * 3600 + minutes * 60)?;
    match sign {
        "+" => Offset::from_seconds(seconds).ok(),
        "-" => Offset::from_seconds(-seconds).ok(),
        _ => None,
    }
}

/// Returns the offsets with which a zone's clocks have shown this time: none or two when they were set.
fn offsets_in(zone: &TimeZone, local: DateTime) -> Vec<Offset> {
    match zone.to_ambiguous_timestamp(local).offset() {
        AmbiguousOffset::Unambiguous { offset } => vec![offset],
        AmbiguousOffset::Fold { before, after } => vec![before, after],
        AmbiguousOffset::Gap { .. } => Vec::new(),
    }
}

fn offset(zone: &str, local: DateTime) -> Result<Offset, String> {
    let unknown = || {
        format!(
            "{zone:?} is not known as a zone at that time. Write an offset such as +01, or a name such as Europe/Berlin"
        )
    };
    if let Some(offset) = numeric_offset(zone).or(is_utc(zone).then_some(Offset::UTC)) {
        return Ok(offset);
    }
    let offsets = match zone.contains('/') {
        true => offsets_in(&TimeZone::get(zone).map_err(|_| unknown())?, local),
        false if zone.bytes().all(|it| it.is_ascii_alphabetic()) => meanings(zone, local),
        false => return Err(unknown()),
    };
    match offsets[..] {
        [offset] => Ok(offset),
        [] if zone.contains('/') => Err(format!("the clocks of {zone} have skipped that time")),
        [] => Err(unknown()),
        _ => Err(format!(
            "{zone} is ambiguous at that time. Write the offset in its place: {}",
            offsets.iter().join(" or ")
        )),
    }
}

/// Returns the offsets that an abbreviation may stand for. People also write that of the winter in the summer.
fn meanings(abbreviation: &str, local: DateTime) -> Vec<Offset> {
    let half_year = SignedDuration::from_hours(182 * 24);
    let mut found = Vec::new();
    let (mut in_summer, database) = (Vec::new(), jiff::tz::db());
    for zone in database
        .available()
        .filter_map(|it| database.get(it.as_str()).ok())
    {
        let has_it = |at: &Timestamp| {
            zone.to_offset_info(*at)
                .abbreviation()
                .eq_ignore_ascii_case(abbreviation)
        };
        let times = offsets_in(&zone, local)
            .into_iter()
            .filter_map(|it| it.to_timestamp(local).ok())
            .collect_vec();
        match (times.iter().copied().find(has_it), times.first()) {
            (Some(at), _) => found.push(zone.to_offset(at)),
            (None, Some(at))
                if zone.to_offset_info(*at).dst().is_dst()
                    && at.checked_sub(half_year).is_ok_and(|it| has_it(&it)) =>
            {
                in_summer.push(zone.to_offset(*at));
            }
            _ => {}
        }
    }
    if !found.is_empty() {
        found.extend(in_summer);
    }
    found.into_iter().sorted().dedup().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn now() -> Timestamp {
        "2025-01-31T13:40:00Z".parse().unwrap()
    }

    #[test]
    fn forms_of_one_time() {
        for text in [
            "2025-01-31T13:30:00Z",
            "20250131T143000+0100",
            "2025-01-31 14:30+01",
            "2025-01-31 14:30+1",
            "2025-01-31  14:30  +01:00",
            "2025-1-31 9:30-04",
            "2025-01-31T9:30-4",
            "2025-01-31 13:30UTC",
            "2025-01-31 13:30:00 utc",
            "2025-01-31 13:30:00.000 GMT",
            "2025-01-31 14:30:00.000 CET",
            "2025-01-31 22:30 JST",
            "2025-01-31 14:30 Europe/Berlin",
            "2025-01-31 19:00 +0530",
            "Fri Jan 31 14:30:00 CET 2025",
            "Fri Jan 31 08:30:00 AM EST 2025",
            "Fri 31 Jan 2025 01:30:00 PM UTC",
            "Fri, 31 Jan 2025 14:30:00 +0100",
            "January 31, 2025 1:30pm UTC",
            "10 minutes ago",
            "600s ago",
            "10 Minutes Ago",
            "today 13:30 UTC",
            "Today 14:30 Europe/Berlin",
            "2025/01/31 13:30:00 +0000 UTC",
            "@1738330200",
        ] {
            assert_eq!(
                parse(text, now()),
                Ok("2025-01-31T13:30:00Z".parse().unwrap()),
                "{text}"
            );
        }
    }

    #[test]
    fn a_time_is_never_guessed() {
        for (text, expected) in [
            ("2024-10-27 02:30:00.123 CEST", "2024-10-27T00:30:00.123Z"),
            ("2024-10-27 02:30 CET", "2024-10-27T01:30:00Z"),
            ("2025-01-31 12:30 am UTC", "2025-01-31T00:30:00Z"),
            ("1 day ago", "2025-01-30T13:40:00Z"),
            ("yesterday 14:30 UTC", "2025-01-30T14:30:00Z"),
            ("yesterday 14:30+13", "2025-01-31T01:30:00Z"),
            ("today 14:30", "needs a zone"),
            ("2025-01-31 14:30 +0100 UTC", "is not understood"),
            (
                "2024-10-27 02:30 Europe/Berlin",
                "ambiguous at that time. Write the offset in its place: +02 or +01",
            ),
            ("2024-03-31 02:30 Europe/Berlin", "skipped"),
            ("2024-07-31 14:30 CET", "+01 or +02"),
            ("2025-01-31 14:30 CEST", "\"CEST\" is not known"),
            ("2025-01-31 14:30 CST", "ambiguous"),
            ("2025-01-31 14:30 IST", "ambiguous"),
            ("2025-01-31 14:30 UTC+1", "\"UTC+1\" is not known"),
            ("2025-01-31 14:30 UTC +1", "\"+1\" is not understood"),
            ("2025-01-31 14:30", "needs a zone"),
            ("2025-01-31 UTC", "needs a time of day"),
            ("14:30 UTC", "needs a date"),
            ("01/02/2025 14:30 UTC", "\"01/02/2025\" is not understood"),
            ("2025-02-30 14:30 UTC", "does not exist"),
            ("2025-01-31 14:30 pm UTC", "no time of day"),
            ("Thu Jan 31 14:30:00 UTC 2025", "is a Friday"),
            ("1 month ago", "no duration"),
            ("-1 hour ago", "no duration"),
        ] {
            let found = parse(text, now()).map_or_else(|it| it, |it| it.to_string());
            assert!(found.contains(expected), "{text}: {found}");
        }
    }

    #[test]
    fn forms_of_the_daily_time() {
        for text in [
            "03:00",
            "3:00",
            "03:00 UTC",
            "03:00:00",
            "03:00+00",
            "3am",
            "3:00 AM",
        ] {
            assert_eq!(minute_of_day(text), Some(180), "{text}");
        }
        for text in [
            "3",
            "24:00",
            "03:00 CET",
            "03:00+01",
            "03:00:30",
            "Mon 03:00",
            "",
        ] {
            assert_eq!(minute_of_day(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_text_is_read_or_refused(text in "[0-9:.,+ Té/a-z-]{0,30}") {
            let _ = (parse(&text, now()), minute_of_day(&text));
        }
    }
}
