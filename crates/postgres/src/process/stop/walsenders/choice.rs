//! Chooses, without I/O, the walsenders that a shutdown does not wait for.
//!
//! The successor must receive the shutdown checkpoint. Any physical consumer may pass the WAL on to it, so all reachable ones stay until a
//! successor has been served directly. A consumer that is disconnected gets the rest of the WAL from the next primary.

use crate::Successors;

#[derive(Clone, Debug)]
pub(super) struct Consumer {
    pub(super) application: String,
    /// A description of the consumer, if it is a logical one.
    pub(super) logical: Option<String>,
    pub(super) progress: Progress,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// The consumer takes WAL, or has not been measured yet.
    Receiving,
    /// The consumer has all that the shutdown has written so far.
    Served,
    /// WAL or a confirmation is outstanding, and nothing moves.
    Stalled,
    /// The consumer's host was lost before the stop, or has been silent for too long since.
    HostLost,
    /// The connection has ended, and the consumer may lack WAL.
    Disconnected,
}

/// Why a walsender is ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    HostLost,
    /// PostgreSQL writes the shutdown checkpoint only after each logical consumer has confirmed all WAL, which some never do.
    DelaysCheckpoint,
    Unneeded,
}

/// Returns for each consumer why its walsender must end now, or `None` if the shutdown waits for it.
pub(super) fn choose(
    consumers: &[&Consumer],
    successors: &Successors,
    is_checkpoint_overdue: bool,
) -> Vec<Option<Reason>> {
    let is_served = |name: &String| {
        consumers.iter().any(|consumer| {
            consumer.logical.is_none()
                && consumer.progress == Progress::Served
                && consumer.application.eq_ignore_ascii_case(name)
        })
    };
    let is_successor_served = match successors {
        Successors::Unknown => false,
        Successors::Itself => true,
        Successors::OneOf(names) => names.iter().any(is_served),
    };
    let reason = |consumer: &&Consumer| match consumer.progress {
        Progress::Disconnected => None,
        Progress::HostLost => Some(Reason::HostLost),
        _ if consumer.logical.is_some() => {
            is_checkpoint_overdue.then_some(Reason::DelaysCheckpoint)
        }
        Progress::Stalled => is_successor_served.then_some(Reason::Unneeded),
        Progress::Receiving | Progress::Served => None,
    };
    consumers.iter().map(reason).collect()
}

#[cfg(test)]
mod tests {
    use super::Progress::*;
    use super::*;

    const LOST: Option<Reason> = Some(Reason::HostLost);
    const UNNEEDED: Option<Reason> = Some(Reason::Unneeded);

    fn physical(name: &str, progress: Progress) -> Consumer {
        Consumer {
            application: name.into(),
            logical: None,
            progress,
        }
    }

    fn one_of(names: &[&str]) -> Successors {
        Successors::OneOf(names.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn a_stalled_standby_stays_until_a_successor_is_served() {
        let (named, either) = (&one_of(&["PG2"]), &one_of(&["pg2", "pg3"]));
        let (cascaded, unknown, itself) =
            (&one_of(&["pg4"]), &Successors::Unknown, &Successors::Itself);
        #[rustfmt::skip]
        let rows = [
            ("a stalled bystander", named, [Served, Stalled], [None, UNNEEDED]),
            ("a slow bystander", named, [Served, Receiving], [None, None]),
            ("a lost bystander", named, [Receiving, HostLost], [None, LOST]),
            ("a slow successor", named, [Receiving, Stalled], [None, None]),
            ("a stalled successor", named, [Stalled, Served], [None, None]),
            ("a lost successor", named, [HostLost, Stalled], [LOST, None]),
            ("after the end of a lost successor", named, [Disconnected, Stalled], [None, None]),
            ("a successor in a cascade", cascaded, [Served, Stalled], [None, None]),
            ("the agent stops", either, [Stalled, Served], [UNNEEDED, None]),
            ("the agent stops, and all are lost", either, [HostLost, HostLost], [LOST, LOST]),
            ("no known successor", unknown, [Served, Stalled], [None, None]),
            ("a lost host without a successor", unknown, [HostLost, Served], [LOST, None]),
            ("a restart", itself, [Stalled, Receiving], [UNNEEDED, None]),
        ];
        for (what, successors, [pg2, pg3], expected) in rows {
            let consumers = [&physical("pg2", pg2), &physical("pg3", pg3)];
            for is_overdue in [false, true] {
                assert_eq!(
                    choose(&consumers, successors, is_overdue),
                    expected,
                    "{what}"
                );
            }
        }
    }

    #[test]
    fn a_logical_consumer_stays_until_the_checkpoint_is_overdue() {
        for (progress, is_overdue, expected) in [
            (Stalled, false, None),
            (Served, false, None),
            (HostLost, false, LOST),
            (Receiving, true, Some(Reason::DelaysCheckpoint)),
            (Served, true, Some(Reason::DelaysCheckpoint)),
            (Disconnected, true, None),
        ] {
            // Its name does not make it the successor.
            let feed = Consumer {
                logical: Some("slot feed".into()),
                ..physical("pg2", progress)
            };
            let consumers = [&feed, &physical("pg3", Stalled)];
            let chosen = choose(&consumers, &one_of(&["pg2"]), is_overdue);
            assert_eq!(chosen, [expected, None], "{progress:?}");
        }
    }
}
