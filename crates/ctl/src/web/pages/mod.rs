//! The HTML. `maud` escapes every value; nothing here uses `PreEscaped`.

mod cluster;
mod clusters;
pub(super) mod confirm;
mod diagram;
mod history;
mod parts;
mod progress;
pub(super) mod settings;
mod timeline;

use maud::{DOCTYPE, Markup, html};
use primacy_client::global_config;

use self::parts::{badge, banner, clock};
use super::App;
use super::address::{Address, ClusterId, target_of};
use super::summary::Health;
use super::watched::Picture;

pub(super) const NO_SUCH_CLUSTER: &str = "The store has no such cluster.";

/// A page that stays current.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Page {
    Clusters,
    Cluster,
    History,
    Settings,
}

/// Each page with its address and its title.
const PAGES: [(Page, &str, &str); 4] = [
    (Page::Clusters, "clusters", "Clusters"),
    (Page::Cluster, "cluster", "Overview"),
    (Page::History, "history", "History"),
    (Page::Settings, "settings", "Settings"),
];

impl Page {
    pub(super) fn find(name: &str) -> Option<Self> {
        PAGES.iter().find(|it| it.1 == name).map(|it| it.0)
    }

    pub(super) fn document(self, app: &App, address: &Address) -> Markup {
        let (_, name, title) = PAGES[self as usize];
        let cluster = (self != Page::Clusters).then(|| address.cluster());
        let body = html! {
            @if self == Page::Clusters { (clusters::heading(address)) }
            div id="live" data-page=(name) { (self.content(app, address)) }
        };
        frame(app, title, cluster.as_ref(), body)
    }

    /// Returns the part that events replace.
    pub(super) fn content(self, app: &App, address: &Address) -> Markup {
        let draw = match self {
            Page::Clusters => return clusters::content(app, address),
            Page::Cluster => cluster::content,
            Page::History => history::content,
            Page::Settings => settings::content,
        };
        let Some(watched) = app.watches.view(&address.cluster(), &app.stores) else {
            return banner(Health::Unknown, html! { (NO_SUCH_CLUSTER) });
        };
        let picture = watched.picture();
        html! {
            (self.heading(app, &picture))
            @if let Some(since) = picture.overview.store_silent_since {
                (banner(Health::Critical, html! {
                    strong { "The store has not responded since " (clock(since)) "." }
                    " Roles and states are the agents' own reports. Everything else is old, and no change is possible."
                }))
            }
            (draw(app, &picture, address))
        }
    }

    fn heading(self, app: &App, picture: &Picture) -> Markup {
        let id = &picture.id;
        let cluster = picture
            .overview
            .current_cluster()
            .filter(|_| app.allows_changes);
        let button = cluster.map(|it| match (self, global_config(it).pause) {
            (Page::Settings, _) => ("Edit", id.url("edit")),
            (_, true) => (
                "Resume",
                id.url_with("confirm", &[("operation", &"resume")]),
            ),
            (_, false) => ("Pause", id.url_with("confirm", &[("operation", &"pause")])),
        });
        html! {
            div.heading data-key="heading" {
                h1 { (cluster_name(&id.name)) }
                (badge(picture.health))
                @if let count @ 1.. = primacy_client::check::causes::grouped(&picture.overview.findings).len() {
                    a href={ (id.url("cluster")) "#problems" } data-key="problems" { (count) " problem" @if count > 1 { "s" } }
                }
                @if let Some((label, url)) = button { a.button href=(url) data-key=(label) { (label) } }
            }
            nav.tabs aria-label="Pages of the cluster" data-key="tabs" {
                @for (page, name, title) in &PAGES[1..] {
                    a href=(id.url(name)) aria-current=[(*page == self).then_some("page")] { (title) }
                }
            }
        }
    }
}

fn cluster_name(name: &str) -> Markup {
    let target = target_of(name);
    html! {
        (target.scope)
        @if let Some(group) = target.group {
            " " span.tag { @if group == 0 { "coordinator" } @else { "group " (group) } }
        }
    }
}

fn frame(app: &App, title: &str, cluster: Option<&ClusterId>, body: Markup) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { @if let Some(id) = cluster { (id.name) " · " } (title) " · Primacy" }
                link rel="stylesheet" href="console.css";
                link rel="icon" href="icon.svg";
                script src="console.js" defer {}
            }
            body {
                header {
                    nav aria-label="Path" {
                        a.brand href="./" { img src="icon.svg" alt="" width="22" height="22"; "Primacy" }
                        a href="./" { "Clusters" }
                        @if let Some(id) = cluster { a href=(id.url("cluster")) { (id.name) } }
                    }
                    span.mode { @if app.allows_changes { "Changes allowed" } @else { "Read-only" } }
                }
                div id="lost" role="alert" {
                    strong { "The console does not respond, so this page is old." }
                    " If the console was restarted, open the address that it has printed."
                }
                main { (body) }
                footer {
                    "Primacy " (env!("CARGO_PKG_VERSION")) " · Times are in " (jiff::ZonedDateTime::now().strftime("%Z"))
                }
            }
        }
    }
}

pub(super) fn refusal(app: &App, text: &str) -> Markup {
    let body = html! {
        section.card.dialog { h1 { "Not possible" } p { (text) } p { a.button href="./" { "All clusters" } } }
    };
    frame(app, "Not possible", None, body)
}

/// Needs no other request. A browser withholds the cookie after a link from another site, and sends it after the link on this page.
pub(super) fn without_cookie() -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            meta charset="utf-8";
            meta name="color-scheme" content="light dark";
            title { "Primacy" }
            p { "Open the address that " code { "primacy console" } " has printed. It contains a token, which changes with each start." }
            p { "If you have done that already, " a href="" { "continue" } "." }
        }
    }
}
