//! `join` on a host that has joined before.

use super::invitation::{Invitation, Role};
use super::layout::Layout;
use super::record::{Record, Stage};
use super::{new_address, rekey, requirements};
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::procedures::steps::Progress;

/// Returns the record of a host that has one already. It keeps its keys, unless the authorities, the names, or the address are new.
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
    let has_moved = known.address != invitation.address;
    if !is_same && (has_moved || layout.role != Role::Router || *scope != invitation.cluster.scope)
    {
        refuse!(
            "this host belongs to {scope} at {}, and the invitation is for another cluster. To use the invitation, stop {}, and move away {}, {}, and {}",
            known.address,
            layout.unit(),
            layout.config().display(),
            layout.tls.display(),
            layout.state(&known.cluster).display()
        );
    }
    let has_same_keys = known.keys.members == invitation.keys.members;
    let has_new_name = (invitation.client_names.iter()).any(|it| !known.client_names.contains(it));
    let mut stage = record.stage;
    if has_same_keys {
        if !has_new_name && !has_moved {
            invitation.keys = known.keys.clone();
            invitation.client_names = known.client_names.clone();
        }
    } else if is_same && invitation.keys.generation < known.keys.generation {
        refuse!(
            "the invitation has older keys than this host. Run `primacy invite` where `primacy rekey` ran"
        );
    } else if !context.options.is_set("rekey") {
        refuse!(
            "the invitation is from other authorities than this host's certificate. If that is intended, add --rekey"
        );
    } else if stage != Stage::New && !has_moved {
        rekey::require_pause(context, layout).await?;
        stage = if is_same { Stage::Rekeying } else { Stage::New };
        if !is_same && layout.root.is_none() {
            layout.systemctl(&["stop"]).await?;
        }
    }
    if has_moved && stage > Stage::New && layout.config().exists() {
        return new_address::install(context, layout, record, invitation).await;
    }
    let former = record.clone();
    record.invitation = invitation;
    record.site = requirements::site(&context.options)?.or(record.site);
    if former.stage > Stage::New && record.site != former.site {
        let progress = Progress::of(context);
        layout.update_config(
            &former,
            &Record {
                invitation: former.invitation.clone(),
                ..record.clone()
            },
            &progress,
        )?;
    }
    let keeps_certificate = (record.adopted.iter())
        .any(|it| it.parameters.contains_key("ssl_cert_file"))
        && (record.invitation.cluster.adoption.iter()).any(|it| !it.server_root.is_empty());
    if has_new_name && keeps_certificate {
        context.print("PostgreSQL still shows the certificate from before the adoption, without the new names. `primacy init --adopt --new-certificate` replaces it.")?;
    }
    // The record is saved last, so that the next attempt repeats an interrupted reload.
    if former.stage > Stage::New && has_same_keys && (has_new_name || record.site != former.site) {
        layout.write_keys(&record.invitation)?;
        match layout.root {
            None if stage == Stage::Finished => layout.systemctl(&["reload-or-restart"]).await?,
            None => {}
            Some(_) => context.print(format!("Send SIGHUP to the {} now.", layout.role.name()))?,
        }
    }
    record.save(layout, stage)?;
    Ok(record)
}
