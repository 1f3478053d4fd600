//! The weekly period, in local time, in which a drill may begin an outage.

use std::fmt;
use std::time::Duration;

use jiff::ZonedDateTime;
use jiff::civil::{DateTime, Time, Weekday};

/// Time between two readings of the clock. One long sleep would miss a change of the clock.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

const DAY_NAMES: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];

pub(super) struct Window {
    text: String,
    /// The days on which the window opens. It closes on the next day if `end` is before `start`.
    days: Vec<Weekday>,
    start: Time,
    end: Time,
}

impl Window {
    /// Parses `02:00-04:00`, `Sat,Sun 02:00-04:00`, or `Mon-Fri 23:00-01:00`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let (ranges, times) = text.rsplit_once(' ').unwrap_or(("Mon-Sun", text));
        let mut days = Vec::new();
        for range in ranges.split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let (first, last) = (weekday(first)?, weekday(last)?);
            days.extend(first.cycle_forward().take_while(|day| *day != last));
            days.push(last);
        }
        let (start, end) = times.split_once('-')?;
        let time = |text| Time::strptime("%H:%M", text).ok();
        let (start, end) = (time(start)?, time(end)?);
        (start != end).then(|| Window {
            text: text.to_owned(),
            days,
            start,
            end,
        })
    }

    pub(super) fn is_open(&self) -> bool {
        self.contains(ZonedDateTime::now().datetime())
    }

    /// Waits until the window is open, which takes less than a week.
    pub(super) async fn opened(&self) {
        while !self.is_open() {
            tokio::time::sleep(CLOCK_INTERVAL).await;
        }
    }

    fn contains(&self, at: DateTime) -> bool {
        let opened_today = self.days.contains(&at.weekday()) && at.time() >= self.start;
        let opened_yesterday = self.days.contains(&at.weekday().previous());
        match self.start < self.end {
            true => opened_today && at.time() < self.end,
            false => opened_today || (opened_yesterday && at.time() < self.end),
        }
    }
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn weekday(text: &str) -> Option<Weekday> {
    let mut days = DAY_NAMES.iter().zip(Weekday::Monday.cycle_forward());
    days.find_map(|(name, day)| name.eq_ignore_ascii_case(text.trim()).then_some(day))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_includes_its_start_and_may_span_midnight() {
        // 2027-01-03 is a Sunday.
        for (window, at, expected) in [
            ("02:00-04:00", "2027-01-03T02:00", true),
            ("02:00-04:00", "2027-01-03T04:00", false),
            ("sat, sun 2:00-4:00", "2027-01-03T03:00", true),
            ("Mon-Fri 02:00-04:00", "2027-01-03T03:00", false),
            ("Fri-Mon 02:00-04:00", "2027-01-03T03:00", true),
            ("Sun 23:00-01:00", "2027-01-03T23:30", true),
            ("Sun 23:00-01:00", "2027-01-04T00:30", true),
            ("Sun 23:00-01:00", "2027-01-03T00:30", false),
        ] {
            let contains = Window::parse(window).unwrap().contains(at.parse().unwrap());
            assert_eq!(contains, expected, "{window} at {at}");
        }
    }

    #[test]
    fn invalid_windows_are_refused() {
        for text in [
            "",
            "Sun",
            "02:00",
            "02:00-02:00",
            "So 02:00-03:00",
            "02:00-25:00",
        ] {
            assert!(Window::parse(text).is_none(), "{text}");
        }
    }
}
