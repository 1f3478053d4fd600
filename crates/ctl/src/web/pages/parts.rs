//! Pieces that several pages have.

use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use maud::{Markup, html};

use crate::top::overview::Finding;
use crate::web::App;
use crate::web::summary::Health;
use crate::web::watched::Picture;

/// Number of the console's own changes that a page shows.
const MAX_JOBS: usize = 3;
/// Maximum time for which a page shows the result of one. The log keeps it.
const RESULT_MAX_AGE: Duration = Duration::from_secs(900);

/// Each state has a symbol of its own, so that none is shown by color alone.
pub(super) fn symbol(health: Health) -> Markup {
    html! { span class={ "symbol " (health.name()) } aria-hidden="true" {} }
}

pub(super) fn badge(health: Health) -> Markup {
    html! { span class={ "badge " (health.name()) } { (symbol(health)) (health.name()) } }
}

pub(super) fn banner(health: Health, text: Markup) -> Markup {
    html! { div class={ "banner " (health.name()) } { (symbol(health)) p { (text) } } }
}

/// Returns a text whose commands stand in backticks.
pub(super) fn prose(text: &str) -> Markup {
    html! {
        @for (index, part) in text.split('`').enumerate() {
            @if index % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

pub(super) fn formatted(at: Timestamp, format: &str) -> String {
    at.to_zoned(TimeZone::system()).strftime(format).to_string()
}

/// Returns a time, with its date unless that is today.
pub(super) fn clock(at: Timestamp) -> String {
    let is_today = formatted(at, "%F") == formatted(Timestamp::now(), "%F");
    formatted(at, if is_today { "%T" } else { "%F %T" })
}

pub(super) fn age(at: Timestamp) -> String {
    match Timestamp::now().duration_since(at).as_mins() {
        ..1 => "just now".to_owned(),
        minutes @ 1..120 => format!("{minutes} min ago"),
        minutes @ 120..2880 => format!("{} h ago", minutes / 60),
        minutes => format!("{} days ago", minutes / 1440),
    }
}

/// Answers whether a failover would work now.
pub(super) fn verdict(picture: &Picture) -> Markup {
    let verdict = picture.verdict.as_ref();
    let health = verdict.map_or(Health::Unknown, |it| Health::of_verdict(&it.sentence));
    html! {
        section class={ "card verdict " (health.name()) } data-key="verdict" {
            (symbol(health))
            div {
                @if let Some(verdict) = verdict {
                    h2 { (prose(&verdict.sentence)) }
                    @if verdict.notes.is_empty() {
                        p.muted { "Checked at " (clock(verdict.at)) }
                    } @else {
                        details {
                            summary { "Checked at " (clock(verdict.at)) ", with notes" }
                            p.notes { (prose(&verdict.notes)) }
                        }
                    }
                } @else if picture.overview.store_silent_since.is_some() {
                    h2 { "Without the store, a failover cannot be predicted." }
                } @else {
                    h2 { "Checking whether a failover would work…" }
                    p.muted { "Each member tests its server." }
                }
            }
        }
    }
}

pub(super) fn findings(findings: &[Finding]) -> Markup {
    html! {
        @if !findings.is_empty() {
            section.card id="problems" data-key="problems" {
                h2 { "Problems " span.count { (findings.len()) } }
                ul.rows.findings {
                    @for finding in findings {
                        @let health = Health::from(finding.severity);
                        li.old[health == Health::Healthy] {
                            span class={ "badge " (health.name()) } { (symbol(health)) (finding.severity) }
                            div {
                                @let text = finding.text.strip_prefix(&format!("{} ", finding.subject));
                                @let separator = if text.is_some() || finding.kind.is_none() { " " } else { ": " };
                                p { strong { (finding.subject) } (separator) (prose(text.unwrap_or(&finding.text))) }
                                @if let Some(kind) = finding.kind { p.muted { "What to do: " (prose(kind.remedy())) } }
                            }
                            p.aside {
                                @if let Some(kind) = finding.kind { code { (kind.id()) } }
                                @if let Some(since) = finding.since { span { "since " (clock(since)) } }
                            }
                        }
                    }
                }
            }
        }
    }
}

/// Shows the last changes that were made in this console.
pub(super) fn jobs(app: &App, picture: &Picture) -> Markup {
    let mut jobs = app.jobs.of(&picture.id);
    jobs.retain(|job| match &*job.outcome.lock() {
        Some(outcome) => outcome.at.elapsed() < RESULT_MAX_AGE,
        None => true,
    });
    html! {
        @if !jobs.is_empty() {
            section.card data-key="jobs" {
                h2 { "Changes from this console" }
                ul.rows.jobs {
                    @for job in jobs.iter().take(MAX_JOBS) {
                        @let outcome = job.outcome.lock().clone();
                        @let (health, state) = match outcome.as_ref().map(|it| it.has_succeeded) {
                            Some(true) => (Health::Healthy, "done"),
                            Some(false) => (Health::Critical, "failed"),
                            None => (Health::Unknown, "running"),
                        };
                        li {
                            span class={ "badge " (health.name()) } { (symbol(health)) (state) }
                            div {
                                p { strong { (job.title) } }
                                @if let Some(outcome) = outcome { p.muted.notes { (outcome.text()) } }
                            }
                            p.aside { (clock(job.at)) }
                        }
                    }
                }
            }
        }
    }
}
