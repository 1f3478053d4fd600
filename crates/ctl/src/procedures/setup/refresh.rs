//! `join` on a host that has joined before.

mod choice;

use self::choice::{Choice, Facts, Refusal, choose};
use super::invitation::{Invitation, Role};
use super::layout::Layout;
use super::record::{Record, Stage};
use super::{new_address, rekey, requirements};
use crate::Failure;
use crate::context::Context;
use crate::procedures::steps::Progress;

/// Returns the record of a host that has one already. It keeps its keys, unless the authorities, the names, or the address are new.
pub(super) async fn refreshed(
    context: &mut Context,
    layout: &Layout,
    mut record: Record,
    mut invitation: Invitation,
) -> Result<Record, Failure> {
    let known = &record.invitation;
    let facts = Facts {
        is_other_cluster: known.cluster.id != invitation.cluster.id,
        is_other_scope: known.cluster.scope != invitation.cluster.scope,
        is_router: layout.role == Role::Router,
        has_moved: known.address != invitation.address,
        has_new_name: (invitation.client_names.iter()).any(|it| !known.client_names.contains(it)),
        has_other_authorities: known.keys.members != invitation.keys.members,
        is_older_generation: invitation.keys.generation < known.keys.generation,
        is_unused: record.stage == Stage::New,
        wants_rekey: context.options.is_set("rekey"),
    };
    let choice = choose(facts).map_err(|it| explained(it, layout, known))?;
    let mut stage = record.stage;
    match choice {
        Choice::Keep => {
            invitation.keys = known.keys.clone();
            invitation.client_names = known.client_names.clone();
        }
        Choice::Reissue | Choice::Replace => {}
        Choice::Rekey => {
            rekey::require_pause(context, layout).await?;
            stage = Stage::Rekeying;
        }
        Choice::BeginAgain => {
            stage = Stage::New;
            if layout.root.is_none() {
                layout.systemctl(&["stop"]).await?;
            }
        }
    }
    if facts.has_moved && stage > Stage::New && layout.config().exists() {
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
    if facts.has_new_name && keeps_certificate {
        context.print("PostgreSQL still shows the certificate from before the adoption, without the new names. `primacy init --adopt --new-certificate` replaces it.")?;
    }
    // The record is saved last, so that the next attempt repeats an interrupted reload.
    if former.stage > Stage::New
        && !facts.has_other_authorities
        && (facts.has_new_name || record.site != former.site)
    {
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

fn explained(refusal: Refusal, layout: &Layout, known: &Invitation) -> Failure {
    Failure::refused(match refusal {
        Refusal::OtherCluster => format!(
            "this host belongs to {} at {}, and the invitation is for another cluster. To use the invitation, stop {}, and move away {}, {}, and {}",
            known.cluster.scope,
            known.address,
            layout.unit(),
            layout.config().display(),
            layout.tls.display(),
            layout.state(&known.cluster).display()
        ),
        Refusal::OlderKeys => "the invitation has older keys than this host. Run `primacy invite` where `primacy rekey` ran".into(),
        Refusal::NeedsRekey => "the invitation is from other authorities than this host's certificate. If that is intended, add --rekey".into(),
    })
}
