//! The changes of leader, each with its phases and its journal entries.

use jiff::{SignedDuration, Timestamp};
use maud::{Markup, html};
use primacy_client::history::{LeaderChange, MergedJournal, span, summary};
use primacy_ha::Rule;
use primacy_model::{JournalKind, JournalReason, JournalRecord};

use super::parts::{clock, formatted, prose};
use super::timeline::{self, RANGES};
use crate::render::journal::{answers, sentence};
use crate::web::App;
use crate::web::address::Address;
use crate::web::watched::Picture;

/// Time before and after a change whose entries are shown with it.
const MARGIN: SignedDuration = SignedDuration::from_secs(2);
/// Maximum numbers of journal entries and of changes on the page.
const MAX_ENTRIES: usize = 150;
const MAX_CHANGES: usize = 30;

pub(super) fn content(_: &App, picture: &Picture, address: &Address) -> Markup {
    let changes = picture.changes();
    let selected = match address.change {
        None => changes.last(),
        Some(0) => None,
        // Entries that arrive later may move the start of a change.
        Some(at) => changes
            .iter()
            .min_by_key(|it| it.began.as_millisecond().abs_diff(at)),
    };
    let age = selected.map_or(30, |it| Timestamp::now().duration_since(it.began).as_mins());
    let fits = |minutes: u32| {
        address
            .range
            .map_or(i64::from(minutes) > age, |it| minutes >= it)
    };
    let range = RANGES
        .into_iter()
        .find(|it| fits(it.0))
        .unwrap_or(RANGES[RANGES.len() - 1]);
    let url = |change: i64, range: Option<u32>| match range {
        Some(range) => picture
            .id
            .url_with("history", &[("change", &change), ("range", &range)]),
        None => picture.id.url_with("history", &[("change", &change)]),
    };
    let url_of = |change: &LeaderChange| url(change.began.as_millisecond(), address.range);
    html! {
        section.card data-key="timeline" {
            div.heading {
                h2 { "Who led" }
                nav.segments aria-label="Period" {
                    @for (minutes, label, _) in RANGES {
                        a href=(url(selected.map_or(0, |it| it.began.as_millisecond()), Some(minutes)))
                            aria-current=[(minutes == range.0).then_some("true")] { (label) }
                    }
                }
            }
            (timeline::draw(picture, &changes, selected, range, url_of))
        }
        div.columns.reversed data-key="changes" {
            nav.card.choices aria-label="Changes of leader" {
                h2 { "Changes of leader " span.count { (changes.len()) } }
                @for change in changes.iter().rev().take(MAX_CHANGES) {
                    a href={ (url_of(change)) "#change" } aria-current=[(Some(change) == selected).then_some("true")] {
                        strong {
                            @if change.from == change.to { "Interruption on " }
                            @else if let Some(from) = &change.from { (from) " → " }
                            (change.to.as_deref().unwrap_or("no leader"))
                        }
                        small { (clock(change.began)) @if change.is_planned { " · planned" } }
                    }
                }
                a href={ (url(0, address.range)) "#change" } aria-current=[selected.is_none().then_some("true")] {
                    strong { "Newest journal entries" }
                }
            }
            section.card.change id="change" {
                @if let Some(change) = selected {
                    p.muted { (formatted(change.began, "%A, %F %T")) }
                    h2.sentence { (change.sentence()) }
                    @let present = picture.overview.current_cluster().filter(|_| Some(change) == changes.last());
                    @if picture.journal.changes.contains(change) {
                        @for (question, answer) in &summary(change, present, &jiff::tz::TimeZone::system())[2..] {
                            p { b { (question) ": " } (prose(answer)) }
                        }
                    }
                    @if let Some(note) = &picture.journal.clocks { p.muted { (note) } }
                    (phases(change))
                    @let end = change.to.as_ref().map_or(Ok(Timestamp::MAX), |_| change.ended().checked_add(MARGIN));
                    @let start = change.began.checked_sub(MARGIN).unwrap_or(change.began);
                    @let records = picture.journal.merged.slice(start, end.unwrap_or(Timestamp::MAX));
                    (entries(&records[..records.len().min(MAX_ENTRIES)], records.len()))
                } @else {
                    h2 { "Newest journal entries" }
                    @let records = picture.journal.merged.slice(Timestamp::MIN, Timestamp::MAX);
                    (entries(&records[records.len().saturating_sub(MAX_ENTRIES)..], records.len()))
                }
            }
        }
    }
}

/// Draws the phases on one scale. A repair may take hours, so its bar is cut off at the length of the others.
fn phases(change: &LeaderChange) -> Markup {
    let phases = change.phases();
    let seconds = |at: Timestamp| at.duration_since(change.began).as_secs_f64();
    let total = phases
        .last()
        .map_or(0.0, |it| seconds(it.end))
        .min(2.0 * seconds(change.ended()))
        .max(0.001);
    html! {
        div.phases {
            @for phase in &phases {
                @let start = (100.0 * seconds(phase.start) / total).min(99.0);
                @let width = (100.0 * seconds(phase.end) / total - start).clamp(1.0, 100.0 - start);
                p { (phase.name) small { (phase.meaning) } }
                svg aria-hidden="true" {
                    rect class={ (phase.name.to_lowercase()) @if seconds(phase.end) > total { " cut" } } x=(format!("{start:.1}%")) width=(format!("{width:.1}%")) height="100%" rx="3" {}
                }
                b { (span(phase.end.duration_since(phase.start))) }
            }
        }
    }
}

fn entries(records: &[JournalRecord], total: usize) -> Markup {
    let journal = MergedJournal::new(records.to_vec()).without_idle_passes();
    let entries = journal.entries();
    html! {
        @if records.is_empty() {
            p.empty { "No member that responds has journal entries for this time. Patroni keeps no journal." }
        } @else {
            ol.journal {
                @for run in entries.chunk_by(|a, b| is_detail(a.1) && is_detail(b.1)) {
                    @let first = run[0].1;
                    @if is_detail(first) {
                        li.folded data-key={ "folded" (first.at) (first.member) } {
                            details {
                                summary { (run.len()) @if run.len() == 1 { " more entry" } @else { " more entries" } }
                                ol { @for (members, record) in run { (entry(members, record)) } }
                            }
                        }
                    } @else {
                        (entry(&run[0].0, first))
                    }
                }
            }
            @if total > records.len() {
                p.muted { (total - records.len()) " more entries are not shown. " code { "primacy why" } " prints them." }
            }
        }
    }
}

/// Returns whether an entry is a step or a result that is no milestone of a change of leader, such as a moved slot.
fn is_detail(record: &JournalRecord) -> bool {
    record.event.is_none() && matches!(record.kind, JournalKind::Step | JournalKind::Result)
}

fn entry(members: &str, record: &JournalRecord) -> Markup {
    html! {
        li data-key={ (record.at) (record.member) (record.text) (record.step) } {
            time title=(formatted(record.at, "%F")) { (formatted(record.at, "%T.%3f")) }
            strong { (members) }
            div {
                p { (sentence(record).replacen(" -> ", " → ", 1)) }
                @for reason in &record.reasons { (explained(reason)) }
                @if let Some(answers) = answers(record) { p.muted { (answers) } }
            }
        }
    }
}

fn explained(reason: &JournalReason) -> Markup {
    let summary = html! { code { (reason.rule) } " " (reason.text) };
    match Rule::find(&reason.rule) {
        None => html! { p.muted { (summary) } },
        Some(rule) => html! {
            details {
                summary { (summary) }
                div.rule {
                    p { (prose(rule.condition())) }
                    p { b { "Reason: " } (prose(rule.reason())) }
                    p { b { "What to do: " } (prose(rule.remedy())) }
                }
            }
        },
    }
}
