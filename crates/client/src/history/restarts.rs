//! Finds the outages in which the leader has kept its lock: a restart, a crash recovery, or a quick reboot.

use primacy_ha::Rule;
use primacy_model::{JournalEvent as Event, JournalRecord, MemberName};

use super::changes::{LeaderChange, Outage};
use super::doubts::Doubt;
use super::evidence::cites;

/// Reads the entries of one leadership. An outage that lasts until the last entry has no time in `writable`.
pub(super) fn restarts(leader: &MemberName, records: &[JournalRecord]) -> Vec<LeaderChange> {
    let (mut found, mut open) = (Vec::new(), None);
    for record in records.iter().filter(|it| it.member == *leader) {
        let begin = |cause: &str| LeaderChange {
            outage: Outage::Restart,
            from: Some(leader.clone()),
            to: Some(leader.clone()),
            cause: Some(cause.into()),
            began: record.at,
            noticed: record.at,
            is_blocked: true,
            ..LeaderChange::default()
        };
        open = match (&record.event, open) {
            (Some(Event::Unwritable { is_planned: true }), None) => Some(LeaderChange {
                is_planned: true,
                ..begin("an operator requested it")
            }),
            (Some(Event::Unwritable { is_planned: false }), None) => Some(LeaderChange {
                doubt: Some(Doubt::Start),
                ..begin("PostgreSQL crashed, or another program stopped it")
            }),
            (Some(Event::Starting), None) => Some(LeaderChange {
                began_earlier: true,
                ..begin("the agent found PostgreSQL stopped, as after a reboot")
            }),
            (_, Some(change)) if change.is_planned && cites(record, Rule::SwitchoverInvalid) => {
                Some(LeaderChange {
                    cause: Some("a switchover failed".into()),
                    // Commits may have waited for the lost successor before the stop.
                    doubt: Some(Doubt::Start),
                    ..change
                })
            }
            // Only the process that the agent watches has changed, as when its start crosses that of `pg_ctl restart`.
            (Some(Event::Writable), Some(change)) if change.began == record.at => None,
            (Some(Event::Writable), Some(change)) => {
                found.push(LeaderChange {
                    writable: Some(record.at),
                    is_blocked: false,
                    ..change
                });
                None
            }
            // The leader of a standby cluster.
            (Some(Event::StreamBegan), _) => None,
            (_, open) => open,
        };
    }
    // A start alone does not show that the server was a primary.
    found.extend(open.filter(|it| !it.began_earlier));
    found
}
