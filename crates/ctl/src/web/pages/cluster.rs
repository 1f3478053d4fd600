//! The overview of one cluster.

use itertools::Itertools;
use maud::{Markup, html};
use primacy_client::observe::overview::MemberOverview;
use primacy_client::secrets::masked;
use primacy_config::yaml;
use primacy_model::readable_size;

use super::parts::{age, clock, findings, jobs, prose, verdict};
use super::{diagram, progress};
use crate::web::App;
use crate::web::address::Address;
use crate::web::lag::LagHistory;
use crate::web::summary::agent;
use crate::web::watched::{Picture, postgresql};

/// Smallest height of the lag's chart in bytes. Otherwise, the few kilobytes of a healthy standby would look like a mountain.
const MIN_SCALE: u64 = 1 << 20;

pub(super) fn content(app: &App, picture: &Picture, _: &Address) -> Markup {
    let (id, overview) = (&picture.id, &picture.overview);
    let listing = app.stores[id.store].listing.lock();
    let listed = listing.clusters.get(&id.name);
    html! {
        (jobs(app, picture))
        (verdict(picture))
        div.columns data-key="replication" {
            section.card.replication {
                h2 { "Replication " @if let Some(it) = listed.filter(|it| !it.summary.mode.is_empty()) { span.tag { (it.summary.mode) } } }
                (diagram::draw(overview))
            }
            div.stack {
                section.card {
                    h2 { "Largest lag" }
                    @if let Some(listed) = listed { (lag_chart(&listed.lag)) }
                }
                @if let Some(sites) = picture.verdict.as_ref().map(|it| &it.linked_sites).filter(|it| !it.is_empty()) {
                    section.card { h2 { "Disaster recovery" } @for site in sites { p { (site.to_string()) } } }
                }
                @if let Some(lines) = picture.verdict.as_ref().map(|it| it.backups.lines()).filter(|it| !it.is_empty()) {
                    section.card { h2 { "Backups" } @for line in &lines { p { (prose(line)) } } }
                }
                section.card {
                    h2 { "Last change of leader" }
                    @if let Some(change) = picture.changes().last() {
                        p { (change.sentence()) }
                        p.muted { (age(change.began)) " · " a href=(id.url("history")) { "Show the history" } }
                    } @else {
                        p.muted { "None is recorded." }
                    }
                }
            }
        }
        // What comes and goes by itself is below the diagram, which must stay in its place during a failover.
        (findings(&overview.findings))
        @if let Some(cluster) = overview.current_cluster() { (progress::draw(cluster)) }
        section.card data-key="members" {
            h2 { "Members " span.count { (overview.members.len()) } }
            table.members {
                thead { tr {
                    th { "Member" } th { "Role" } th { "State" } th.number { "Timeline" } th.number { "WAL position" }
                    th.number { "Receive lag" } th.number { "Replay lag" } th { "Versions" } td {}
                } }
                tbody { @for member in &overview.members { (row(app, picture, member)) } }
            }
        }
    }
}

fn row(app: &App, picture: &Picture, it: &MemberOverview) -> Markup {
    let (name, data) = (&it.member.name, &it.member.data);
    let may_change =
        app.allows_changes && picture.overview.current_cluster().is_some() && !it.is_silent;
    let operations = [
        ("switchover", "Switch over"),
        ("restart", "Restart"),
        ("reinit", "Reinit"),
    ];
    let operations = operations
        .into_iter()
        .filter(|(operation, _)| may_change && (*operation == "restart" || !it.leads));
    let tags = (!data.tags.is_empty()).then(|| yaml::to_flow(&masked("", &data.tags.to_json())));
    html! {
        tr data-key=(name) {
            th scope="row" {
                (name)
                @if !it.notes.is_empty() { small { (it.notes) } }
                @if let Some(tags) = tags { small { "tags " (tags) } }
            }
            td data-label="Role" { (it.role) }
            td.failing[it.is_silent] data-label="State" { (it.state) }
            td.number data-label="Timeline" { (it.timeline) }
            td.number data-label="WAL position" { (it.position) }
            td.number data-label="Receive lag" { (it.receive_lag) }
            td.number data-label="Replay lag" { (it.replay_lag) }
            td {
                @if let Some(version) = postgresql(it) { "PostgreSQL " (version) }
                @if let Some(agent) = agent(data) { small { (agent) } }
            }
            td.actions {
                @for (operation, label) in operations {
                    a.button href=(picture.id.url_with("confirm", &[("operation", &operation), ("member", name)]))
                        aria-label={ (label) ": " (name) } data-key=(operation) { (label) }
                }
            }
        }
    }
}

fn lag_chart(history: &LagHistory) -> Markup {
    let Some(peak) = history.points.iter().flatten().max() else {
        return html! { p.muted { "No standby reports a position." } };
    };
    let (scale, count) = ((*peak).max(MIN_SCALE), history.points.len());
    let (mut line, mut area) = (String::new(), String::new());
    // A time without a sample is a gap.
    for (is_known, run) in &history
        .points
        .iter()
        .enumerate()
        .chunk_by(|it| it.1.is_some())
    {
        let run: Vec<(usize, f64)> = run
            .map(|(x, it)| {
                (
                    x,
                    98.0 - 94.0 * it.unwrap_or_default() as f64 / scale as f64,
                )
            })
            .collect();
        if let (true, [(first, _), ..], [.., (last, y)]) = (is_known, &run[..], &run[..]) {
            let (points, end) = (
                run.iter().map(|(x, y)| format!("{x},{y:.1}")).join(" "),
                last + 1,
            );
            line += &format!("M{points} {end},{y:.1}");
            area += &format!("M{points} {end},{y:.1}V100H{first}Z");
        }
    }
    html! {
        p.figure { b { (readable_size(*peak)) } span.muted { " at most" } }
        div.chart {
            span { (readable_size(scale)) }
            svg viewBox={ "0 0 " (count) " 100" } preserveAspectRatio="none" aria-hidden="true" {
                path.area d=(area) {} path.line d=(line) {}
            }
        }
        p.ends { span { (clock(history.since)) } span { "now" } }
    }
}
