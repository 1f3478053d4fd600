//! Maintains `/history`. It identifies stale primaries, so the leader writes it as soon as it observes its promotion.

use primacy_model::{Cluster, History, HistoryEntry, Lsn, ReplicationState, Timeline};

use crate::decision::{LocalStep, Step};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

pub(crate) fn decide(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let wal = s.wal()?;
    let timeline = wal.timeline?;
    if cluster.status.optime > wal.flush_lsn {
        // Update `/status` first: its position is from the previous timeline, beyond the switch point. Otherwise `/history` would
        // disqualify the members on the old timeline, and that position would disqualify those on the new one.
        return None;
    }
    if s.memory.promotion.history_done == Some(timeline) && cluster.history.is_some()
        || has_just_failed(s)
    {
        return None;
    }
    let right = match cluster
        .history
        .as_ref()
        .and_then(|history| history.entries.last())
    {
        None => timeline == Timeline(1),
        Some(last) => {
            last.timeline.next() == timeline
                && !cluster.own_history().is_empty()
                && last.timestamp.is_some()
                && last.new_leader.is_some()
        }
    };
    if right {
        return None;
    }
    why.summary("writing the history of timelines");
    why.record(
        Rule::HistoryWrite,
        format!("/history does not lead up to timeline {timeline}"),
    );
    Some(Step::Local(LocalStep::WriteHistory(timeline)))
}

/// Empties a `/history` that the WAL of the remote primary contradicts, as after a test of a standby cluster. At the next promotion, all
/// members would count as diverged.
pub(crate) fn forget_abandoned(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    let wal = s.wal()?;
    let (timeline, end) = cluster.left_timeline_before(wal.timeline_in_use(), wal.position())?;
    if wal.replication_state() != Some(ReplicationState::Streaming) || has_just_failed(s) {
        return None;
    }
    why.summary("clearing the history of abandoned timelines");
    why.record(
        Rule::HistoryWrite,
        format!(
            "/history ends timeline {timeline} at {end}, but the remote primary has continued it"
        ),
    );
    // The first timeline has an empty history.
    Some(Step::Local(LocalStep::WriteHistory(Timeline(1))))
}

fn has_just_failed(s: &Situation<'_>) -> bool {
    let failed_at = s.memory.promotion.history_failed_at;
    failed_at.is_some_and(|at| s.now.since(at) < s.global.loop_wait)
}

/// Builds `/history` from the local history file. The last entry gets the time and leader of this promotion. Older entries keep their
/// stored values.
pub fn merge(
    lines: &[(Timeline, Lsn, String)],
    promoted_at: &str,
    me: &str,
    stored: Option<&History>,
    keep_newest: usize,
) -> History {
    let mut entries: Vec<HistoryEntry> = lines
        .iter()
        .map(|(timeline, switch_lsn, reason)| {
            let known = stored.and_then(|stored| {
                stored
                    .entries
                    .iter()
                    .find(|entry| entry.timeline == *timeline && entry.switch_lsn == *switch_lsn)
            });
            HistoryEntry {
                timeline: *timeline,
                switch_lsn: *switch_lsn,
                reason: reason.clone(),
                timestamp: known.and_then(|entry| entry.timestamp.clone()),
                new_leader: known.and_then(|entry| entry.new_leader.clone()),
            }
        })
        .collect();
    if let Some(last) = entries.last_mut()
        && (last.timestamp.is_none() || last.new_leader.is_none())
    {
        last.timestamp = Some(promoted_at.to_owned());
        last.new_leader = Some(me.to_owned());
    }
    if keep_newest > 0 && entries.len() > keep_newest {
        entries.drain(..entries.len() - keep_newest);
    }
    History {
        entries: entries.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_entry_is_dated_and_old_ones_keep_what_is_stored() {
        let stored = History::from_json(r#"[[1,100,"r","t1","a"],[2,150,"other","t","x"]]"#);
        let lines = [
            (Timeline(1), Lsn(100), "r".to_owned()),
            (Timeline(2), Lsn(200), "s".to_owned()),
        ];
        let merged = merge(&lines, "t2", "b", stored.as_ref(), 0);
        assert_eq!(
            merged.to_json(),
            r#"[[1,100,"r","t1","a"],[2,200,"s","t2","b"]]"#
        );
        assert_eq!(
            merge(&lines, "t2", "b", None, 1).to_json(),
            r#"[[2,200,"s","t2","b"]]"#
        );
    }
}
