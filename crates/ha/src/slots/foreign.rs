//! Slots that were on a server before Patroni or Primacy managed it. They may belong to backup tools, to subscribers, or to
//! standbys that join the cluster later, so the agent keeps them ([`Observation::foreign_slots`]). A foreign slot is
//! adopted as soon as a member or the configuration needs a slot of its name and kind. From then on it is treated like one
//! that the agent created, and goes with the member or the configuration.
//!
//! [`Observation::foreign_slots`]: primacy_model::Observation::foreign_slots

use std::collections::BTreeMap;

use primacy_model::ReplicationSlot;

use super::SlotChange;
use super::wanted::DesiredSlot;
use crate::situation::Situation;

pub(super) fn is_foreign(s: &Situation<'_>, name: &str) -> bool {
    s.server.foreign_slots.contains(name)
}

pub(super) fn adoptions(
    s: &Situation<'_>,
    existing: &[ReplicationSlot],
    wanted: &BTreeMap<String, DesiredSlot>,
) -> impl Iterator<Item = SlotChange> {
    existing
        .iter()
        .filter(|slot| is_foreign(s, &slot.name))
        .filter(|slot| {
            wanted
                .get(&slot.name)
                .is_some_and(|wanted| wanted.kind == slot.kind)
        })
        .map(|slot| SlotChange::Adopt {
            name: slot.name.clone(),
        })
}
