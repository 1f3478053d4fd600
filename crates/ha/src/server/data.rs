//! What a member does if its data directory is empty, damaged, or another cluster's.

use primacy_model::{Cluster, DataDirectory, Initialize};

use crate::decision::{Exit, Job, Step, StopMode, StopReason, StoreStep};
use crate::leader::repair;
use crate::race::new_store;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;
use crate::{bootstrap, rewind};

/// The data directory is empty or cannot be read.
pub(crate) fn data_directory(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    let reason = match &s.server.data_directory {
        DataDirectory::Valid => return None,
        // The control file is gone. The server may still commit, so it must stop before another member can lead.
        DataDirectory::Foreign(text) if s.server.process.is_alive() && !s.global.pause => {
            Some(text)
        }
        DataDirectory::Foreign(text) => {
            why.record(
                Rule::DataNotPostgresql,
                "files that are not a PostgreSQL cluster are never touched",
            );
            why.summary(format!("waiting: {text}"));
            if cluster.is_led_by(s.me()) {
                return Some(Step::Store(StoreStep::ReleaseLeader { optime: None }));
            }
            return Some(Step::Wait);
        }
        DataDirectory::HalfRewound(text) => {
            return Some(half_rewound(s, cluster, text, why));
        }
        DataDirectory::Incomplete(text) => {
            return Some(bootstrap::incomplete_data_directory(s, cluster, text, why));
        }
        // The rules in `hang` handle a running server.
        DataDirectory::Hanging(_) if s.server.process.is_alive() => return None,
        DataDirectory::Unreadable(text) | DataDirectory::Hanging(text) => Some(text),
        DataDirectory::Empty => None,
    };
    if s.server.process.is_alive() {
        let gone = "the data directory is gone under the running server";
        why.record(Rule::DataMissing, reason.map_or(gone, String::as_str));
        why.summary("stopping PostgreSQL, its data directory is gone");
        return Some(Step::StartJob(Job::Stop {
            mode: StopMode::Immediate,
            checkpoint: false,
            timeout: Some(s.global.retry_timeout),
            reason: StopReason::StaleData,
        }));
    }
    if cluster.is_led_by(s.me()) {
        why.record(Rule::DataMissing, "no data directory, and I own the lock");
        why.summary("released leader key voluntarily as data dir empty");
        return Some(Step::Store(StoreStep::ReleaseLeader { optime: None }));
    }
    if let Some(text) = reason {
        why.summary(format!("data directory is not accessible: {text}"));
        return Some(Step::Wait);
    }
    if s.global.pause {
        why.summary("PAUSE: running with empty data directory");
        return Some(Step::Wait);
    }
    Some(bootstrap::empty_data_directory(s, cluster, why))
}

/// Handles the data after an interrupted pg_rewind. Unlike Patroni, the agent never starts it, because PostgreSQL documents it as
/// unrecoverable. A second pg_rewind does not help: the source's WAL has already replaced the local WAL that it reads.
pub(crate) fn half_rewound(
    s: &Situation<'_>,
    cluster: &Cluster,
    text: &str,
    why: &mut Reasons,
) -> Step {
    why.record(
        Rule::DivergenceRewindInterrupted,
        "pg_rewind was interrupted while it wrote: the data can be neither started nor rewound again",
    );
    if cluster.is_led_by(s.me()) {
        why.summary(format!("released leader key voluntarily: {text}"));
        return Step::Store(StoreStep::ReleaseLeader { optime: None });
    }
    let replaced = s.local.remove_on_rewind_failure || s.local.remove_on_divergence;
    if replaced
        && !s.global.pause
        && !s.server.process.is_alive()
        && let Some(step) = rewind::reinitialize_diverged(s, cluster, why)
    {
        return step;
    }
    why.summary(format!("{text}: reinitialize this member"));
    Step::Wait
}

/// Checks that the data belongs to this cluster.
pub(crate) fn system_identifier(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    let Some(mine) = &s.server.system_identifier else {
        if matches!(s.server.data_directory, DataDirectory::Hanging(_)) {
            // The identifier was known before the disk hung, and the other rules still apply to a running server.
            return None;
        }
        why.record(
            Rule::DataUnreadableIdentifier,
            "the system identifier in global/pg_control cannot be read. If that file is damaged, run `primacy reinit` for this member",
        );
        why.summary(match s.server.control {
            Some(_) => format!("system ID is invalid, {} needs to be reinitialized", s.me()),
            None => "waiting for the control file to be read".into(),
        });
        if s.server.control.is_some() && !s.server.process.is_alive() && cluster.is_led_by(s.me()) {
            return Some(Step::Store(StoreStep::ReleaseLeader { optime: None }));
        }
        return Some(Step::Wait);
    };
    match &cluster.initialize {
        Initialize::Done(theirs) if theirs != mine => {
            why.record(
                Rule::DataSystemIdentifier,
                format!("system identifier {mine}, the cluster's is {theirs}"),
            );
            if s.global.pause {
                if cluster.is_led_by(s.me()) {
                    why.summary(
                        "PAUSE: released leader key voluntarily due to the system ID mismatch",
                    );
                    return Some(Step::Store(StoreStep::ReleaseLeader { optime: None }));
                }
                return None;
            }
            let reason = format!(
                "system ID mismatch, node {} belongs to a different cluster: its data directory has {mine}, the \
                 cluster has {theirs}; point postgresql.data_dir to another directory, or change scope",
                s.me()
            );
            Some(Step::Exit(Exit { code: 1, reason }))
        }
        Initialize::Done(_) => None,
        _ if cluster.is_unlocked() && !s.global.pause && !new_store::needs_operator(s) => {
            why.record(
                Rule::BootstrapExistingData,
                "this member has data, and the store has no such cluster: the store is new or was emptied, or scope has changed",
            );
            why.summary(format!(
                "initializing the cluster with the data of {}",
                s.me()
            ));
            Some(Step::Store(StoreStep::WriteInitialize {
                identifier: mine.clone(),
                over: repair::initialize_precondition(&cluster.initialize),
            }))
        }
        _ => None,
    }
}
