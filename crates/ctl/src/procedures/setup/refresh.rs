//! `join` on a host that has joined before.

mod choice;

use itertools::Itertools;
use jiff::Timestamp;

use self::choice::{Choice, Facts, Refusal, choose};
use super::invitation::{Invitation, Role};
use super::keys::validity;
use super::layout::Layout;
use super::record::{Record, Stage};
use super::{new_address, rekey, requirements};
use crate::Failure;
use crate::context::Context;
use crate::procedures::steps::Progress;

/// Returns the record of a host that has one already.
pub(super) async fn refreshed(
    context: &mut Context,
    layout: &Layout,
    mut record: Record,
    mut invitation: Invitation,
) -> Result<Record, Failure> {
    let known = &record.invitation;
    // Copies of the former roots still expire, so only a request extends them.
    if let Some(keys) = invitation.extended_keys.take()
        && (context.options.is_set("renew") || known.keys.early_end().is_none())
    {
        invitation.keys = keys;
    }
    let facts = compare(context, &record, &invitation)?;
    let choice = choose(facts).map_err(|it| explained(it, layout, known))?;
    // Each member lists itself first.
    if invitation
        .contacts
        .iter()
        .sorted()
        .eq(known.contacts.iter().sorted())
    {
        invitation.contacts.clone_from(&known.contacts);
    }
    let mut stage = record.stage;
    match choice {
        Choice::Keep => {
            invitation.keys = known.keys.clone();
            invitation.client_names = known.client_names.clone();
        }
        Choice::Reissue | Choice::Replace => {}
        Choice::Rekey => {
            rekey::require_pause(context, layout).await?;
            rekey::protect_pause(context, layout).await?;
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
    let needs_reload = match choice {
        _ if former.stage == Stage::New => false,
        Choice::Reissue => {
            layout.renew_keys(&record.invitation)?;
            true
        }
        Choice::Keep if stage != Stage::Rekeying => {
            layout.write_lost_keys(&record.invitation, &Progress::of(context))?
                || record.site != former.site
        }
        _ => false,
    };
    if needs_reload {
        match layout.root {
            // A service that the operator has stopped stays so.
            None if stage == Stage::Finished => {
                layout.systemctl(&["try-reload-or-restart"]).await?
            }
            None => {}
            Some(_) => context.print(format!("Send SIGHUP to the {} now.", layout.role.name()))?,
        }
    }
    if choice == Choice::Reissue {
        context.print(renewal_text(
            layout,
            &former.invitation,
            &record.invitation,
        )?)?;
    }
    record.save(layout, stage)?;
    Ok(record)
}

fn compare(context: &Context, record: &Record, invitation: &Invitation) -> Result<Facts, Failure> {
    let (known, now) = (&record.invitation, Timestamp::now());
    let (present, offered) = (
        validity(&known.keys.host)?,
        validity(&invitation.keys.host)?,
    );
    Ok(Facts {
        is_other_cluster: known.cluster.id != invitation.cluster.id,
        is_other_scope: known.cluster.scope != invitation.cluster.scope,
        is_router: invitation.role == Role::Router,
        has_moved: known.address != invitation.address,
        has_new_name: (invitation.client_names.iter()).any(|it| !known.client_names.contains(it)),
        has_other_authorities: validity(&known.keys.members)?.subject
            != validity(&invitation.keys.members)?.subject,
        is_older_generation: invitation.keys.generation < known.keys.generation,
        is_unused: record.stage == Stage::New,
        wants_rekey: context.options.is_set("rekey"),
        wants_renewal: context.options.is_set("renew"),
        is_due: known.keys.is_due(now)? && offered.end > present.end,
        is_installed: known.keys.host == invitation.keys.host,
        is_outdated: offered.start < present.start || offered.end < now,
        ends_early: invitation.keys.early_end().is_some(),
    })
}

fn renewal_text(layout: &Layout, former: &Invitation, new: &Invitation) -> Result<String, Failure> {
    let mut text = format!(
        "The {} at {} has a new certificate, valid until {}.",
        layout.role.name(),
        new.address,
        validity(&new.keys.host)?.end.strftime("%F")
    );
    if let (Some(end), None) = (former.keys.early_end(), new.keys.early_end()) {
        text += &format!(
            "\nIts CAs now last 100 years, but earlier copies of {} expire on {}. Replace them once, for HAProxy, Prometheus, and applications.",
            layout.tls.join("all.pem").display(),
            end.strftime("%F")
        );
    }
    Ok(text)
}

fn explained(refusal: Refusal, layout: &Layout, known: &Invitation) -> Failure {
    Failure::refused(match refusal {
        Refusal::OtherScope | Refusal::OtherCluster => format!(
            "this host belongs to {} at {}, and the invitation is for another cluster. {}. Only to give up this host's cluster and data, stop {}, and move away {}, {}, and {}",
            known.cluster.scope,
            known.address,
            match refusal {
                Refusal::OtherScope => "Run `primacy invite` on a member of this host's cluster",
                _ => "If `init` has run again on a rebuilt host, that cluster is empty: wipe that host, and invite it from a surviving member",
            },
            layout.unit(),
            layout.config().display(),
            layout.tls.display(),
            layout.state(&known.cluster).display()
        ),
        Refusal::OlderKeys => "the invitation has older keys than this host. Run `primacy invite` where `primacy rekey` ran".into(),
        Refusal::NeedsRekey => "the invitation is from other authorities than this host's certificate. If that is intended, add --rekey".into(),
        Refusal::Outdated => "the invitation has expired, or is older than this host's certificate. Run `primacy invite` again".into(),
        Refusal::CannotRenew => "the invitation is from a release that cannot renew certificates. Upgrade Primacy on that member".into(),
    })
}
