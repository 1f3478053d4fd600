//! Settles the votes in the store after a host has joined, or has changed its address or site.

use primacy_client::store_deadline;
use primacy_dcs::{Host, Roster};
use primacy_model::Cluster;

use super::invitation::Role;
use super::record::Record;
use crate::Failure;
use crate::context::Context;
use crate::embedded::embedded;
use crate::procedures::steps::Progress;
use crate::procedures::voters;

/// Lets the agent of a new host start at the address of a replaced one.
pub(super) async fn reuse_address(context: &Context, record: &Record) -> Result<(), Failure> {
    let address = voters::address(
        &record.invitation.address,
        record.invitation.cluster.store_port,
    );
    Ok(Host::set_replaced(
        &*embedded(context)?.store(),
        &address,
        false,
        store_deadline(),
    )
    .await?)
}

/// Returns whether the store knows other hosts, and not this one.
pub(super) async fn is_unknown(context: &Context, record: &Record) -> Result<bool, Failure> {
    let invitation = &record.invitation;
    let address = voters::address(&invitation.address, invitation.cluster.store_port);
    let roster = Roster::read(&*embedded(context)?.store(), store_deadline()).await?;
    Ok(!roster.hosts.is_empty() && roster.hosts.iter().all(|it| it.address != address))
}

/// Returns whether the store survives the loss of a voter.
pub(super) async fn settle(
    context: &Context,
    record: &Record,
    cluster: &Cluster,
) -> Result<bool, Failure> {
    let port = record.invitation.cluster.store_port;
    let own = Host {
        address: voters::address(&record.invitation.address, port),
        name: Some(record.name.to_string()),
        site: record.site.clone(),
        is_witness: record.invitation.role == Role::Witness,
        was_removed: false,
    };
    Host::set_removed(
        &*embedded(context)?.store(),
        &own.address,
        false,
        store_deadline(),
    )
    .await?;
    let mut seats = voters::survey(context, cluster, port, Some(own.clone())).await?;
    // This host takes the place that `store members remove` has left among five voters.
    if let Some(wanted) = seats.recorded.as_mut().filter(|it| it.is_multiple_of(2)) {
        *wanted += 1;
        Roster::set_wanted_voters(&*embedded(context)?.store(), *wanted, store_deadline()).await?;
    }
    for seat in &mut seats.all {
        let host = &seat.host;
        if host.address == own.address {
            // The store waits for a witness that is still starting.
            seat.responds = true;
            continue;
        }
        let is_replaced =
            !seat.responds && (&host.name, host.is_witness) == (&own.name, own.is_witness);
        if is_replaced {
            Host::set_replaced(
                &*embedded(context)?.store(),
                &host.address,
                true,
                store_deadline(),
            )
            .await?;
        }
        seat.leaves = is_replaced
            || (record.former_addresses.iter()).any(|it| voters::address(it, port) == host.address);
    }
    voters::settle(context, &seats).await?;
    let chosen = seats.choose();
    if own.is_witness && chosen.len() > 1 && chosen.iter().all(|it| it.host.address != own.address)
    {
        let count = chosen.len();
        let mut text = format!(
            "This witness is not a voting member, because {count} hosts vote already. It gets a vote when you remove one of them."
        );
        if chosen.iter().any(|it| it.host.site.is_some()) {
            text += " It also gets a vote if another availability zone has two voting members, and --site names a zone that has none.";
        }
        Progress::of(context).step(text);
    }
    Ok(chosen.len() > 1)
}
