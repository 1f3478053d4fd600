//! The question before a change. The operator answers with the name of the cluster.

use maud::{Markup, html};
use primacy_client::check::Report;
use primacy_client::operations::Action;

use super::frame;
use super::parts::{banner, findings, prose, verdict};
use crate::web::App;
use crate::web::address::ClusterId;
use crate::web::summary::Health;
use crate::web::watched::Picture;

/// The form is sent to the address of this page, which names the operation.
pub(in crate::web) fn operation(
    app: &App,
    picture: &Picture,
    action: &Action,
    dry_run: Option<&Report>,
) -> Markup {
    let (title, consequence, leader) = (
        &action.title,
        &action.consequence,
        action.cluster.leader_name(),
    );
    let body = html! {
        form.card.dialog method="post" {
            h1 { (title) }
            p { (prose(consequence)) }
            @if let Some(report) = dry_run {
                (banner(Health::of_verdict(report.works()), html! { strong { (prose(&report.sentence())) } }))
                @for line in report.notes().lines() { p { (prose(line)) } }
                (findings(&report.problems))
            } @else {
                (verdict(picture))
                (findings(&picture.overview.findings))
            }
            input type="hidden" name="leader" value=[leader];
            (question(&picture.id, title, html! { a.button href=(picture.id.url("cluster")) { "Cancel" } }))
        }
    };
    frame(app, title, Some(&picture.id), body)
}

pub(in crate::web) fn edit(
    app: &App,
    id: &ClusterId,
    text: &str,
    version: u64,
    difference: &str,
    warnings: &[String],
) -> Markup {
    let class = |line: &str| match line.bytes().next() {
        Some(b'+') => "added",
        Some(b'-') => "removed",
        Some(b'@') => "muted",
        _ => "",
    };
    let body = html! {
        form.card.dialog method="post" action=(id.url("store")) {
            h1 { "Change the settings of " (id.name) }
            pre.difference { @for line in difference.lines().skip(2) { span class=(class(line)) { (line) "\n" } } }
            @for line in warnings {
                (banner(Health::Warning, prose(line)))
            }
            input type="hidden" name="version" value=(version);
            input type="hidden" name="settings" value=(text);
            (question(id, "Store the settings", html! {
                button name="back" value="true" formaction=(id.url("edit")) formnovalidate { "Back to the editor" }
                a.button href=(id.url("settings")) { "Cancel" }
            }))
        }
    };
    frame(app, "Change the settings", Some(id), body)
}

fn question(id: &ClusterId, action: &str, ways_back: Markup) -> Markup {
    html! {
        div.question {
            label for="confirmation" { "To confirm, type the name of the cluster: " strong { (id.name) } }
            input id="confirmation" name="confirmation" data-name=(id.name) autocomplete="off" autocapitalize="none" spellcheck="false" required autofocus;
            div.buttons { button.primary { (action) } (ways_back) }
        }
    }
}
