//! Gives a host another address, and keeps its data.

use primacy_client::global_config;
use primacy_client::long_operation::pause_advice;
use primacy_dcs::Majority;
use tokio::time::Instant;

use super::invitation::{Invitation, Role, endpoint};
use super::layout::Layout;
use super::record::{Record, Stage};
use super::requirements;
use super::trial::{self, Trial};
use crate::Failure;
use crate::context::Context;
use crate::embedded::STATUS_TIMEOUT;
use crate::error::refuse;
use crate::host::LocalMember;
use crate::procedures::steps::Progress;

/// Stops the service, and installs the invitation. `join` then continues as on a new host, and moves the vote.
pub(super) async fn install(
    context: &mut Context,
    layout: &Layout,
    known: Record,
    mut invitation: Invitation,
) -> Result<Record, Failure> {
    let former = &known.invitation.address;
    requirements::own_address(layout, &invitation.address)?;
    invitation
        .contacts
        .retain(|it| it != former || layout.role == Role::Router);
    let mut record = Record {
        invitation,
        // An earlier move may not have reached the vote.
        former_addresses: [&known.former_addresses[..], std::slice::from_ref(former)].concat(),
        site: requirements::site(&context.options)?.or(known.site.clone()),
        ..known.clone()
    };
    if let Some(trial) = trial::try_cluster(context, layout, &record).await? {
        require_dispensable(layout, &known, &trial).await?;
    }
    let first_port = requirements::ports(&known.invitation)[0];
    if layout.root.is_none() {
        layout.systemctl(&["stop"]).await?;
    } else if std::net::TcpListener::bind((former.as_str(), first_port))
        .is_err_and(|it| it.kind() == std::io::ErrorKind::AddrInUse)
    {
        refuse!("stop the {} first", layout.role.name());
    }
    if layout.role == Role::Member {
        // An agent that could not start has left PostgreSQL at the former address.
        layout.load(context)?;
        LocalMember::of(context)?
            .pg_ctl(&["stop", "--mode=fast"])
            .await?;
    }
    layout.write_keys(&record)?;
    layout.update_config(&known, &record, &Progress::of(context))?;
    if layout.root.is_none() {
        // The service may have failed again and again without its address.
        let _ = layout.systemctl(&["reset-failed"]).await;
    }
    let is_local = |address: &str| std::net::TcpListener::bind((address, 0)).is_ok();
    if layout.role == Role::Member && former.parse::<std::net::IpAddr>().is_ok() && is_local(former)
    {
        Progress::of(context).step(format!("This host still has {former}, and its connections may use it. Stop {} while you remove that address.", layout.unit()));
    }
    record.save(layout, Stage::Installed)?;
    Ok(record)
}

async fn require_dispensable(
    layout: &Layout,
    known: &Record,
    Trial {
        remote, cluster, ..
    }: &Trial,
) -> Result<(), Failure> {
    if layout.role == Role::Member && cluster.is_led_by(&known.name) {
        refuse!(
            "{} leads, and a new address stops its PostgreSQL. Run `primacy switchover` first",
            known.name
        );
    }
    if layout.role == Role::Member && global_config(cluster).pause {
        refuse!(
            "the cluster is paused, so PostgreSQL would not start again. {}",
            pause_advice(cluster)
        );
    }
    let own = endpoint(
        &known.invitation.address,
        known.invitation.cluster.store_port,
    );
    let store = Majority::of(remote.store.as_ref(), Instant::now() + STATUS_TIMEOUT).await;
    if store.is_none_or(|it| it.voters().filter(|it| it.address != own).count() < it.needed()) {
        refuse!("the store has no majority without {own}. Start or add its other members first");
    }
    Ok(())
}
