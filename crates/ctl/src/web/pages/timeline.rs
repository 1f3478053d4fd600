//! Draws who led and when no member did, with one lane for each member.

use std::collections::BTreeSet;

use jiff::{SignedDuration, Timestamp};
use maud::{Markup, html};
use primacy_client::history::LeaderChange;

use super::parts::formatted;
use crate::web::watched::Picture;

/// The lengths of the timeline in minutes, and the minutes between two labels of its axis.
pub(super) const RANGES: [(u32, &str, i64); 6] = [
    (5, "5 min", 1),
    (60, "1 h", 15),
    (1440, "24 h", 360),
    (10_080, "7 days", 2880),
    (43_200, "30 days", 10_080),
    (525_600, "1 year", 129_600),
];

/// A time in which one member led, or none.
struct Period<'a> {
    leader: Option<&'a str>,
    start: Timestamp,
    end: Timestamp,
}

/// `url` returns the address that selects a change.
pub(super) fn draw(
    picture: &Picture,
    changes: &[LeaderChange],
    selected: Option<&LeaderChange>,
    (minutes, _, step): (u32, &str, i64),
    url: impl Fn(&LeaderChange) -> String,
) -> Markup {
    let (now, length) = (Timestamp::now(), SignedDuration::from_mins(minutes.into()));
    let start = now - length;
    let share = |at: Timestamp| {
        100.0
            * at.duration_since(start)
                .div_duration_f64(length)
                .clamp(0.0, 1.0)
    };
    let percent = |value: f64| format!("{value:.1}%");
    let mut periods = periods(picture, changes, now);
    periods.retain(|it| it.end > start);
    let members = picture
        .overview
        .members
        .iter()
        .map(|it| it.member.name.as_str());
    let lanes: BTreeSet<&str> = members
        .chain(periods.iter().filter_map(|it| it.leader))
        .collect();
    let (offset, step) = (
        i64::from(jiff::ZonedDateTime::now().offset().seconds()),
        step * 60,
    );
    let ticks = (1..).map_while(|index| {
        Timestamp::from_second(((start.as_second() + offset) / step + index) * step - offset).ok()
    });
    let ticks: Vec<Timestamp> = ticks.take_while(|it| *it < now).collect();
    html! {
        div.timeline {
            span {}
            svg.marks role="group" aria-label="Changes of leader" {
                @for change in changes.iter().filter(|it| it.ended() > start) {
                    a.selected[Some(change) == selected] href=(url(change)) data-key=(change.began) {
                        title { (change.sentence()) }
                        circle cx=(percent(share(change.began))) cy="50%" r="6" {}
                    }
                }
            }
            @for lane in lanes.into_iter().map(Some).chain([None]) {
                span.lane.muted[lane.is_none()] { (lane.unwrap_or("no leader")) }
                svg.track role="img" aria-label={ "When " (lane.unwrap_or("no member")) " led" } {
                    @for tick in &ticks { line x1=(percent(share(*tick))) x2=(percent(share(*tick))) y1="0" y2="100%" {} }
                    @for period in periods.iter().filter(|it| it.leader == lane) {
                        // An outage of a second must be visible in a week.
                        @let width = (share(period.end) - share(period.start)).max(0.4);
                        rect.outage[lane.is_none()] x=(percent(share(period.start).min(100.0 - width))) width=(percent(width)) y="20%" height="60%" rx="3" {
                            title { (formatted(period.start, "%F %T")) " to " (formatted(period.end, if period.end == now { "now" } else { "%F %T" })) }
                        }
                    }
                }
            }
            span {}
            svg.axis aria-hidden="true" {
                @for tick in ticks.iter().filter(|it| (4.0..96.0).contains(&share(**it))) {
                    text x=(percent(share(*tick))) y="70%" { (formatted(*tick, if minutes > 1440 { "%b %-d" } else { "%R" })) }
                }
            }
        }
    }
}

/// Leaves out the times of which nothing is known.
fn periods<'a>(
    picture: &'a Picture,
    changes: &'a [LeaderChange],
    now: Timestamp,
) -> Vec<Period<'a>> {
    let cluster = picture.overview.cluster.as_ref();
    let first_entry = picture
        .journal
        .merged
        .slice(Timestamp::MIN, now)
        .iter()
        .find(|it| it.leader.is_some());
    let unchanged = cluster.filter(|it| it.own_history().is_empty());
    let created = unchanged.and_then(|it| it.initialize.system_identifier()?.created_at());
    let mut since = first_entry.map(|it| it.at).or(created);
    let mut periods = Vec::new();
    let mut add =
        |leader, start, end| periods.extend((start < end).then_some(Period { leader, start, end }));
    for change in changes {
        if let (Some(leader), Some(since)) = (&change.from, since) {
            add(Some(leader.as_str()), since, change.began);
        }
        since = change.to.as_ref().map(|_| change.ended());
        add(None, change.began, since.unwrap_or(now));
    }
    let leader = picture.overview.members.iter().find(|it| it.leads);
    let is_recorded = |name: &&str| {
        changes
            .last()
            .is_none_or(|it| it.to.as_deref() == Some(*name))
    };
    let leader = leader.map(|it| it.member.name.as_str()).filter(is_recorded);
    if let Some(since) = since.filter(|_| leader.is_some()) {
        add(leader, since, now);
    }
    periods
}
