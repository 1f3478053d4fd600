//! Repairs the files of a running server that another program has changed.

use primacy_model::{ChangedFile, FileChange};

use crate::decision::{LocalStep, LogLevel, Step};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

/// Decides on a repair. Call it only if there is nothing else to do, so that it delays no failover.
pub(crate) fn repair(s: &Situation<'_>, may_have_leader: bool, why: &mut Reasons) -> Option<Step> {
    // A repair that fails, or that another program undoes at once, must let the pass end, because that publishes the member key.
    let repaired_at = s.memory.start.files_repaired_at;
    if s.wal().is_none() && !s.is_closed_standby()
        || s.server.restore
        || repaired_at.is_some_and(|at| s.now.since(at) < s.global.loop_wait / 2)
    {
        return None;
    }
    let is_repaired = |file: &&ChangedFile| match file.change {
        FileChange::Replication if !s.is_primary() && may_have_leader => true,
        FileChange::Replication | FileChange::Other => !s.global.pause,
        FileChange::EditedRules => false,
    };
    let files = s.server.changed_files.iter().filter(is_repaired);
    let paths = Vec::from_iter(files.map(|file| file.path.clone()));
    if paths.is_empty() {
        return None;
    }
    let names = Vec::from_iter(paths.iter().map(|path| path.to_string_lossy())).join(", ");
    why.record_and_log(
        Rule::DataRepairFiles,
        LogLevel::Warning,
        format!(
            "repairing {names}, which someone else has changed or deleted. To change what Primacy manages, use `primacy edit-config`"
        ),
    );
    why.summary(format!("repairing {names}"));
    Some(Step::Local(LocalStep::RepairFiles(paths)))
}
