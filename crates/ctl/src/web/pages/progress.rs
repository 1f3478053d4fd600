//! Work that takes a while: copies, restarts, a switchover, and a major upgrade.

use itertools::Itertools;
use maud::{Markup, html};
use primacy_model::{Cluster, Member, State, UpgradePhase};

use crate::render::upgrade::{activity, meaning};

const PHASES: [UpgradePhase; 5] = [
    UpgradePhase::Preparing,
    UpgradePhase::Converting,
    UpgradePhase::Staging,
    UpgradePhase::Committed,
    UpgradePhase::Finished,
];

struct Work {
    title: String,
    detail: String,
    /// Steps that are done, and all steps.
    steps: Option<(usize, usize)>,
}

pub(super) fn draw(cluster: &Cluster) -> Markup {
    let all = work(cluster);
    html! {
        @if !all.is_empty() {
            section.card data-key="progress" {
                h2 { "In progress or pending" }
                ul.rows.work {
                    @for work in all {
                        li {
                            div { p { strong { (work.title) } } p.muted { (work.detail) } }
                            @if let Some((done, all)) = work.steps {
                                p.aside { progress value=(done) max=(all) {} span { (done) " of " (all) } }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn work(cluster: &Cluster) -> Vec<Work> {
    let mut all = Vec::new();
    let mut add = |title: String, detail: String, steps| {
        all.push(Work {
            title,
            detail,
            steps,
        })
    };
    let names = |is_wanted: fn(&Member) -> bool| {
        Vec::from_iter(
            cluster
                .members
                .iter()
                .filter(|it| is_wanted(it))
                .map(|it| it.name.as_str()),
        )
    };
    if let Some(record) = cluster.upgrade_record().filter(|it| !it.phase.is_over()) {
        let members = cluster.members.iter();
        let members = members
            .filter_map(|it| Some(format!("{}: {}", it.name, activity(record, cluster, it)?)));
        let phase = format!("{}: {}", record.phase.as_str(), meaning(record.phase));
        let done = PHASES.iter().position(|it| *it == record.phase);
        add(
            format!("Upgrade from PostgreSQL {} to {}", record.from, record.to),
            [phase].into_iter().chain(members).join(" · "),
            done.map(|done| (done, PHASES.len() - 1)),
        );
    }
    for name in names(|it| it.data.state == Some(State::CreatingReplica)) {
        add(
            format!("{name} makes a new copy of the data"),
            "The copy begins after a checkpoint of its source.".into(),
            None,
        );
    }
    let pending =
        names(|it| it.data.pending_restart.is_some() || it.data.state == Some(State::Restarting));
    if !pending.is_empty() {
        let count = cluster.members.len();
        add(
            "Restarts".into(),
            format!("Still to restart: {}", pending.join(", ")),
            Some((count - pending.len(), count)),
        );
    }
    for member in &cluster.members {
        if let Some(restart) = &member.data.scheduled_restart {
            add(
                format!("Restart of {}", member.name),
                format!("Scheduled for {}", restart.schedule),
                None,
            );
        }
    }
    if let Some(request) = &cluster.failover {
        let kind = if request.is_switchover() {
            "Switchover"
        } else {
            "Failover"
        };
        let when = request
            .scheduled_at
            .as_ref()
            .map(|it| format!("Scheduled for {}", it.text()));
        add(
            format!(
                "{kind} to {}",
                request.candidate.as_deref().unwrap_or("any candidate")
            ),
            when.unwrap_or_else(|| "Requested".into()),
            None,
        );
    }
    all
}
