//! Detects walsenders that may not belong to the member whose name they carry.
//!
//! PostgreSQL identifies standbys only by `application_name`. A member of a standby cluster with the same name could confirm a commit that
//! only the other site has. So a member is not synchronous while its name is ambiguous.

use primacy_model::{MemberName, WalSender, WalStatus, slot_name};

use crate::situation::Situation;

/// Returns whether another server may be confirming commits under this name: two servers stream with it, or one uses a slot that is not the
/// member's. A reconnecting member also appears twice until its old connection, which confirms nothing, is closed.
pub(crate) fn is_ambiguous(s: &Situation<'_>, wal: &WalStatus, name: &MemberName) -> bool {
    let own = slot_name(name);
    let is_foreign = |sender: &WalSender| {
        s.global.use_slots && sender.slot.as_ref().is_some_and(|slot| *slot != own)
    };
    let bearers = wal.senders.iter().filter(|sender| {
        matches!(sender.state.as_str(), "streaming" | "catchup")
            && name.matches_application_name(&sender.application_name)
    });
    let bearers: Vec<&WalSender> = bearers.collect();
    bearers.len() > 1 || bearers.into_iter().any(is_foreign)
}
