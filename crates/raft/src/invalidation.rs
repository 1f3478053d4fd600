//! Marks each cluster's `/sync` as part of a recovery, so that no agent ever reads the recovered keys without that mark.
//!
//! The agents retry all the time, so one could promote its server before a command has written the mark. The marks are ordinary log
//! entries in a leader epoch of their own, which every release applies alike.

use openraft::EntryPayload;
use primacy_model::{SyncState, Version};

use crate::command::{Action, Blob, Command, Condition, Op, RequestId};
use crate::disk::{Disk, DiskError};
use crate::machine::State;
use crate::types::Entry;

/// Returns the commands that mark the clusters in this file. The first one must get the log index `index`.
pub(crate) fn commands(disk: &Disk, group: &str, index: u64) -> Result<Vec<Command>, DiskError> {
    let keys = final_state(disk)?.keys;
    let clusters = keys
        .keys()
        .filter_map(|key| key.strip_suffix("/initialize"));
    let marks = (0..).zip(clusters).map(|(seq, cluster)| {
        let key = format!("{cluster}/sync");
        let text = keys
            .get(&key)
            .map(|it| String::from_utf8_lossy(&it.value.0));
        let mut sync = SyncState::from_json(&text.unwrap_or_default(), Version(0));
        sync.is_recovered = true;
        Action::Serve {
            id: RequestId {
                client: group.to_owned(),
                seq,
                settled: seq,
            },
            op: Op::Put {
                key,
                value: Blob(sync.to_json().into_bytes()),
                lease: None,
                condition: Condition::Always,
            },
        }
    });
    let mut actions: Vec<Action> = marks.collect();
    if !actions.is_empty() {
        let group = group.to_owned();
        actions.insert(0, Action::Lead { group });
    }
    let command = |action| Command {
        reign: index,
        at: 0,
        action,
        level: 0,
    };
    Ok(actions.into_iter().map(command).collect())
}

/// Returns the state after all entries of the file, because the new group keeps also those that are not known to be committed.
fn final_state(disk: &Disk) -> Result<State, DiskError> {
    let snapshot = disk.snapshot()?;
    let applied = snapshot.as_ref().and_then(|it| it.meta.last_log_id);
    let mut state = snapshot.map(|it| it.state).unwrap_or_default();
    for entry in disk.entries::<Entry>(applied.map_or(0, |it| it.index + 1)..)? {
        if let EntryPayload::Normal(command) = entry.payload {
            state.apply(entry.log_id.index, command, &mut Vec::new());
        }
    }
    Ok(state)
}
