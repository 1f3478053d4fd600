//! `join` on a host that has joined before.

use super::invitation::{Invitation, Role};
use super::layout::Layout;
use super::record::{Record, Stage};
use super::rekey;
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;

/// Returns the record of a host that has one already. It keeps its keys, unless the authorities are new.
pub(super) async fn refreshed(
    context: &mut Context,
    layout: &Layout,
    mut record: Record,
    mut invitation: Invitation,
) -> Result<Record, Failure> {
    let known = &record.invitation;
    let (scope, is_same) = (
        &known.cluster.scope,
        known.cluster.id == invitation.cluster.id,
    );
    // A router follows a cluster that `init --restore` has created again.
    if known.address != invitation.address
        || !is_same && (layout.role != Role::Router || *scope != invitation.cluster.scope)
    {
        refuse!(
            "this host belongs to {scope} at {}, and the invitation is for another cluster or address. To use the invitation, stop {}, and move away {}, {}, and {}",
            known.address,
            layout.unit(),
            layout.config().display(),
            layout.tls.display(),
            layout.state(&known.cluster).display()
        );
    }
    let mut stage = record.stage;
    if known.keys.members == invitation.keys.members {
        invitation.keys = known.keys.clone();
    } else if is_same && invitation.keys.generation < known.keys.generation {
        refuse!(
            "the invitation has older keys than this host. Run `primacy invite` where `primacy rekey` ran"
        );
    } else if !context.options.is_set("rekey") {
        refuse!(
            "the invitation is from other authorities than this host's certificate. If that is intended, add --rekey"
        );
    } else if stage != Stage::New {
        rekey::require_pause(context, layout).await?;
        stage = if is_same { Stage::Rekeying } else { Stage::New };
        if !is_same && layout.root.is_none() {
            layout.systemctl(&["stop"]).await?;
        }
    }
    record.invitation = invitation;
    record.save(layout, stage)?;
    Ok(record)
}
