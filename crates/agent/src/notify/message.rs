//! The text and the JSON document of a notification. The fields of the document are an interface.

use itertools::Itertools;
use primacy_client::check::causes::Cause;
use primacy_client::escape;
use primacy_config::local::NotifyFormat;
use primacy_model::{MemberName, Problem};
use serde_json::{Value, json};

use super::leader_change::Explanation;

#[derive(Debug, PartialEq)]
pub(super) enum Event {
    Leader {
        from: MemberName,
        to: MemberName,
        explanation: Explanation,
    },
    Problem {
        cause: Cause,
        is_recurring: bool,
    },
    Resolved {
        id: String,
        member: String,
    },
    /// A problem that is reported only for a limited time is gone, so its cause may remain.
    Expired {
        id: String,
        member: String,
    },
    /// The cluster has stopped waiting for an absent member.
    Left {
        id: String,
        member: String,
    },
    /// The sentence of the leader's regular check, which has found that a failover would fail.
    NoFailover(String),
    /// The sender cannot read the store, so the other events are only its own view.
    Isolated,
    Test,
}

/// Returns the standard input of the command.
pub(super) fn render(format: NotifyFormat, scope: &str, sender: &str, events: &[Event]) -> String {
    let heading = format!("PostgreSQL cluster {scope}, reported by {sender}:");
    // Each line begins with our own words, because `mail` obeys a line that begins with a tilde or has only a dot.
    let lines = [heading]
        .into_iter()
        .chain(events.iter().flat_map(Event::lines));
    let text = lines.map(|it| escape::line(&it)).join("\n");
    match format {
        NotifyFormat::Text => text + "\n",
        NotifyFormat::Json => {
            let events = events.iter().map(Event::document).collect_vec();
            json!({"text": text, "cluster": scope, "sender": sender, "events": events}).to_string()
                + "\n"
        }
    }
}

impl Event {
    fn lines(&self) -> Vec<String> {
        match self {
            Event::Leader { from, to, explanation: Explanation { summary, .. } } => {
                let mut lines = vec![format!("The leader has changed from {from} to {to}.")];
                lines.extend((summary.iter()).map(|(label, answer)| format!("{label}: {answer}")));
                let unknown = "The cause is unknown. Run `primacy why` on a member.";
                lines.extend(summary.is_empty().then(|| unknown.to_owned()));
                lines
            }
            Event::Problem {
                cause: Cause { problem, consequences },
                is_recurring,
            } => {
                let Problem {
                    severity, member, ..
                } = problem;
                let mut lines = vec![format!("Problem ({severity}) of {member}: {problem}")];
                lines.extend(consequences.iter().map(|it| format!("Also, {it}")));
                let again = "This problem has returned, so its end is reported only after it has been gone for an hour.";
                lines.extend(is_recurring.then(|| again.to_owned()));
                lines
            }
            Event::Resolved { id, member } => {
                vec![format!(
                    "Resolved: the problem [{id}] of {member} has ended."
                )]
            }
            Event::Expired { id, member } => vec![format!(
                "The problem [{id}] of {member} is no longer reported. Primacy reports this problem only for a limited time, \
                 so make sure that its cause is fixed."
            )],
            Event::Left { id, member } => vec![format!(
                "The member {member} has not returned. The cluster no longer waits for it, because it was removed with `primacy forget`, \
                 or has been absent for member_slots_ttl [{id}]"
            )],
            Event::NoFailover(text) => vec![text.clone()],
            Event::Isolated => vec![
                "This member cannot reach the DCS, so it reports only on itself. The other members may be working without it. Before you act, run `primacy check` on one of them."
                    .to_owned(),
            ],
            Event::Test => vec!["This is a test of notify.command.".to_owned()],
        }
    }

    fn document(&self) -> Value {
        match self {
            Event::Leader {
                from,
                to,
                explanation: it,
            } => json!({
                "type": "leader", "from": from, "to": to, "planned": it.is_planned,
                "downtime_seconds": it.downtime.map(|it| it.as_millis() as f64 / 1000.0), "lost_commits": it.lost_commits,
            }),
            Event::Problem { cause, .. } => {
                let mut document = problem_document(&cause.problem);
                document["consequences"] =
                    cause.consequences.iter().map(problem_document).collect();
                document
            }
            Event::NoFailover(text) => json!({"type": "no-failover", "text": text}),
            Event::Resolved { id, member } => {
                json!({"type": "resolved", "id": id, "member": member})
            }
            Event::Expired { id, member } => json!({"type": "expired", "id": id, "member": member}),
            Event::Left { id, member } => json!({"type": "left", "id": id, "member": member}),
            Event::Isolated => json!({"type": "isolated"}),
            Event::Test => json!({"type": "test"}),
        }
    }
}

fn problem_document(it: &Problem) -> Value {
    json!({"type": "problem", "id": it.id, "member": it.member, "severity": it.severity, "text": it.text})
}
