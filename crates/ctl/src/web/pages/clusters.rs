//! The first page: one row for each cluster, the worst first.

use maud::{Markup, html};
use primacy_client::check::causes::is_lost_host;
use primacy_model::readable_size;
use tokio::time::Instant;

use super::cluster_name;
use super::parts::{age, badge, banner, clock, prose, symbol};
use crate::web::App;
use crate::web::address::{Address, ClusterId};
use crate::web::fleet::{Listed, Listing};
use crate::web::summary::Health;

const STATES: [Health; 5] = [
    Health::Critical,
    Health::Unknown,
    Health::Warning,
    Health::Paused,
    Health::Healthy,
];

struct Row<'a> {
    health: Health,
    id: ClusterId,
    listed: &'a Listed,
}

pub(super) fn heading(address: &Address) -> Markup {
    html! {
        div.heading {
            h1 { "Clusters" }
            form role="search" action="./" {
                input id="filter" type="search" name="filter" value=(address.filter) autocomplete="off" aria-label="Filter"
                    placeholder="Filter by name, member, or problem" aria-keyshortcuts="/";
            }
        }
    }
}

pub(super) fn content(app: &App, address: &Address) -> Markup {
    let listings: Vec<_> = app.stores.iter().map(|it| it.listing.lock()).collect();
    let labels: Vec<String> = app.stores.iter().map(|it| it.label()).collect();
    // One moment for the whole page: otherwise, rows could be healthy below a banner that calls them old.
    let now = Instant::now();
    let mut rows = Vec::new();
    for (store, listing) in listings.iter().enumerate() {
        rows.extend(listing.clusters.iter().map(|(name, listed)| Row {
            health: listing.health(listed.shown(), now),
            id: ClusterId {
                store,
                name: name.clone(),
            },
            listed,
        }));
    }
    let counts = STATES.map(|state| {
        (
            state,
            rows.iter().filter(|it| it.matches(state.name())).count(),
        )
    });
    let (total, filter) = (rows.len(), address.filter.to_lowercase());
    rows.retain(|row| filter.trim().is_empty() || row.matches(&filter));
    rows.sort_by(|a, b| (a.health, &a.id.name).cmp(&(b.health, &b.id.name)));
    html! {
        @for (listing, label) in listings.iter().zip(&labels) { (state_of_store(listing, label, now)) }
        nav.tiles aria-label="Clusters by state" data-key="tiles" {
            a href="./" aria-current=[filter.is_empty().then_some("true")] { b { (total) } span { "all" } }
            @for (state, count) in counts {
                @if count > 0 || ![Health::Unknown, Health::Paused].contains(&state) {
                    a class=[(count > 0).then(|| state.name())] href={ "./?filter=" (state.name()) }
                        aria-current=[(filter == state.name()).then_some("true")] {
                        b { (count) } span { (symbol(state)) (state.name()) }
                    }
                }
            }
        }
        section.card data-key="clusters" {
            @if rows.is_empty() {
                p.empty {
                    @if total > 0 { "No cluster matches the filter." }
                    @else { "No cluster is known in " (labels.join(", ")) ". Check the store and the namespace in the configuration." }
                }
            } @else {
                table.fleet {
                    thead { tr {
                        th { "State" } th { "Cluster" } th { "Leader" } th.number { "Running" } th { "Replication" }
                        th.number { "Lag" } th { "Versions" } th { "New leader" } th { "Problems" }
                    } }
                    tbody { @for row in &rows { (row.draw(labels.get(row.id.store).filter(|_| labels.len() > 1))) } }
                }
            }
        }
    }
}

fn state_of_store(listing: &Listing, label: &str, now: Instant) -> Markup {
    let error = listing.error.as_deref().unwrap_or_default();
    match (listing.confirmed_at, &listing.refusal) {
        (None, _) if error.is_empty() => banner(
            Health::Unknown,
            html! { "Waiting for the store " (label) "…" },
        ),
        (confirmed_at, _) if !listing.is_current(now) => banner(
            Health::Critical,
            html! {
                strong {
                    "The store " (label) " does not respond"
                    @if let Some(at) = confirmed_at { ". Its rows are from " (clock(at)) } "."
                }
                " The page of a cluster still asks its agents. " span.muted { (error) }
            },
        ),
        (_, Some(refusal)) => html! {
            p.muted.remark title=(refusal) {
                "The store " (label) " does not list its clusters. Only those of the configuration files are shown."
            }
        },
        (_, None) => html! {},
    }
}

impl Row<'_> {
    /// Returns whether the row has each word of the filter. The name of a state means that state.
    fn matches(&self, filter: &str) -> bool {
        let summary = self.listed.shown();
        let mut texts = vec![&*self.id.name, &summary.agents];
        texts.extend(summary.members.iter().map(|it| it.name.as_str()));
        texts.extend(summary.findings.iter().flat_map(|it| [&*it.text, &it.id]));
        let text = texts.join(" ").to_lowercase();
        filter
            .split_whitespace()
            .all(|word| match STATES.iter().find(|it| it.name() == word) {
                Some(Health::Paused) => summary.is_paused,
                Some(state) => self.health == *state,
                None => {
                    text.contains(word) || summary.mode.split(' ').any(|it| it.starts_with(word))
                }
            })
    }

    fn draw(&self, store: Option<&String>) -> Markup {
        let (summary, postgresql) = (self.listed.shown(), &self.listed.postgresql);
        let (url, (running, members)) = (self.id.url("cluster"), summary.running);
        html! {
            tr.old[self.health == Health::Unknown] data-key=(url) {
                td { (badge(self.health)) }
                th scope="row" {
                    a href=(url) { (cluster_name(&self.id.name)) }
                    @if let Some(store) = store { small { (store) } }
                }
                td { (summary.leader.as_deref().unwrap_or("none")) }
                td.number { (running) " of " (members) }
                td { (summary.mode) @if summary.is_paused && self.health != Health::Paused { ", paused" } }
                td.number { @if let Some(lag) = summary.lag { (readable_size(lag)) } }
                td { (summary.agents) @if let Some(it) = postgresql { small { "PostgreSQL " (it) } } }
                td { @if let Some(at) = summary.last_change { (age(at)) } }
                td.problem {
                    @if let [first, others @ ..] = &summary.findings[..] {
                        span {
                            @if !others.is_empty() { span.count { (summary.findings.len()) } " " }
                            @if is_lost_host(first) && !first.text.contains(&first.member) { (first.member) " " }
                            (prose(&first.text))
                        }
                    }
                    @if let Some((at, works)) = summary.checked {
                        small { "A failover would " @if works { "work" } @else { "fail" } ", checked " (age(at)) }
                    }
                }
            }
        }
    }
}
