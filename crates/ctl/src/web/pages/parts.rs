//! Pieces that several pages have.

use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use maud::{Markup, html};
use primacy_client::check::causes::{Cause, grouped, is_lost_host};
use primacy_client::operations::Status;
use primacy_model::{Evidence, Problem, ProblemKind};

use crate::web::App;
use crate::web::summary::Health;
use crate::web::watched::Picture;

/// Maximum time for which a page shows the result of the console's last change. The log keeps it.
const RESULT_MAX_AGE: Duration = Duration::from_secs(900);
/// The same for a success during an incident, beside which an old success would mislead.
const SUCCESS_MAX_AGE: Duration = Duration::from_secs(60);

const REPLACEMENT: &str = "Start its host and its agent; it rejoins by itself. If the host is gone, add a new member, and run \
    `primacy forget` for this one. With the embedded store and hand-written files, run `primacy store members remove` with its address first.";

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
    at.to_zoned_datetime(TimeZone::system())
        .strftime(format)
        .to_string()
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

/// Says whether writes work during an incident, and otherwise whether a failover would work now.
pub(super) fn verdict(picture: &Picture) -> Markup {
    let verdict = picture.verdict.as_ref();
    let incident = picture.overview.incident.as_ref();
    let health = match incident.map(|it| &it.writes) {
        Some(writes) if writes.is_alarming() => Health::Critical,
        Some(_) => picture.health.min(Health::Warning),
        None => Health::of_verdict(verdict.and_then(|it| it.works)),
    };
    let writable = picture.overview.members.iter().find(|it| {
        it.leads && (it.document.as_ref()).is_some_and(|it| it.writes == Some(Evidence::Confirmed))
    });
    let writable = writable.map(|it| &it.member.name);
    html! {
        section class={ "card verdict " (health.name()) } data-key="verdict" {
            (symbol(health))
            div {
                @if let Some(incident) = incident {
                    h2 { (incident.headline()) " " (prose(incident.remedy)) }
                }
                @if let Some(verdict) = verdict {
                    @if incident.is_some() { p { (prose(&verdict.sentence)) } } @else { h2 { (prose(&verdict.sentence)) } }
                    @if verdict.notes.is_empty() {
                        p.muted { "Checked at " (clock(verdict.at)) }
                    } @else {
                        details {
                            summary { "Checked at " (clock(verdict.at)) ", with notes" }
                            p.notes { (prose(&verdict.notes)) }
                        }
                    }
                } @else if incident.is_none() {
                    h2 { "Checking whether a failover would work…" }
                    p.muted { "Each member tests its server." }
                }
                @if let (None, Some(name)) = (incident, writable) { p data-key="writes" { "Writes work on " (name) "." } }
            }
        }
    }
}

pub(super) fn findings(findings: &[Problem]) -> Markup {
    let causes = grouped(findings);
    html! {
        @if !causes.is_empty() {
            section.card id="problems" data-key="problems" {
                h2 { "Problems " span.count { (causes.len()) } }
                ul.rows.findings { @for it in &causes { (cause(it)) } }
            }
        }
    }
}

fn cause(
    Cause {
        problem,
        consequences,
    }: &Cause,
) -> Markup {
    let (health, name) = (Health::from(problem.severity), &problem.member);
    html! {
        li.old[health == Health::Healthy] {
            span class={ "badge " (health.name()) } { (symbol(health)) (problem.severity) }
            div {
                @let text = problem.text.strip_prefix(&format!("{name} "));
                p { strong { (name) } @if text.is_none() && !is_lost_host(problem) { ":" } " " (prose(text.unwrap_or(&problem.text))) }
                @for it in consequences { p.muted { "Also, " (prose(&it.text)) } }
                @if is_lost_host(problem) {
                    p { b { "What to do: " } (prose(REPLACEMENT)) }
                } @else if let Some(kind) = ProblemKind::find(&problem.id) {
                    // The text has the remedy for this case, which may differ.
                    details { summary.muted { "In general" } p.muted { (prose(kind.meaning())) " " (prose(kind.remedy())) } }
                }
            }
            p.aside {
                code { (problem.id) }
                @if let Some(since) = problem.since { span { "since " (clock(since)) } }
            }
        }
    }
}

/// Shows the last change that was made in this console, and those that still run.
pub(super) fn jobs(app: &App, picture: &Picture) -> Markup {
    let all = app.jobs.of(&picture.id).into_iter().enumerate();
    let jobs = Vec::from_iter(all.filter(|(index, job)| match &*job.outcome.lock() {
        None => true,
        Some(_) if *index > 0 => false,
        Some((at, it)) if it.status == Status::Done && picture.overview.incident.is_some() => {
            at.elapsed() < SUCCESS_MAX_AGE
        }
        Some((at, _)) => at.elapsed() < RESULT_MAX_AGE,
    }));
    html! {
        @if !jobs.is_empty() {
            section.card data-key="jobs" {
                h2 { "Changes from this console" }
                ul.rows.jobs {
                    @for (_, job) in &jobs {
                        @let outcome = job.outcome.lock().clone().map(|it| it.1);
                        @let state = outcome.as_ref().map_or("running", |it| it.status.name());
                        @let health = match outcome.as_ref().map(|it| it.status) {
                            Some(Status::Done) => Health::Healthy,
                            Some(Status::Refused) => Health::Critical,
                            Some(Status::Unknown) => Health::Warning,
                            Some(Status::Requested) | None => Health::Unknown,
                        };
                        li {
                            span class={ "badge " (health.name()) } { (symbol(health)) (state) }
                            div {
                                p { strong { (job.title) } }
                                @if let Some(outcome) = outcome { p.muted.notes { (outcome.text) } }
                            }
                            p.aside { (clock(job.at)) }
                        }
                    }
                }
            }
        }
    }
}
