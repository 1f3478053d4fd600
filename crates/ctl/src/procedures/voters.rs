//! Changes the voters of a cluster of `init` when a host joins or is forgotten.

use itertools::Itertools;
use primacy_client::store_deadline;
use primacy_config::DcsSection;
use primacy_dcs::{Host, Roster, Seats, VoteChange};
use primacy_model::{Cluster, Member};
use tokio::time::Instant;

use super::steps::Progress;
use crate::Failure;
use crate::context::Context;
use crate::embedded::{CHANGE_TIMEOUT, embedded};

/// Returns the store's port, which all hosts share, if `init` or `join` has written the configuration.
pub(super) fn store_port(context: &Context) -> Option<u16> {
    match context.store_section().ok()? {
        DcsSection::Raft(section) if section.is_generated() => Some(section.self_addr?.port),
        _ => None,
    }
}

/// Returns a host's address as the store spells it.
pub(super) fn address(host: &str, port: u16) -> String {
    primacy_config::HostPort {
        host: host.to_lowercase(),
        port,
    }
    .to_string()
}

/// Asks all hosts: the `new` one, the registered ones, and the members, whose release may not register them.
pub(super) async fn survey(
    context: &Context,
    cluster: &Cluster,
    port: u16,
    new: Option<Host>,
) -> Result<Seats, Failure> {
    let client = embedded(context)?;
    let host = |member: &Member| {
        Some(Host {
            address: address(&member.data.connection()?.host, port),
            name: Some(member.name.to_string()),
            site: member.data.site.clone(),
            ..Host::default()
        })
    };
    let mut roster = Roster::read(&*client.store(), store_deadline()).await?;
    roster.hosts = new
        .into_iter()
        .chain(roster.hosts)
        .chain(cluster.members.iter().filter_map(host))
        .unique_by(|it| it.address.clone())
        .collect();
    Ok(client.seats(&roster, cluster).await)
}

/// Gives the chosen hosts their votes, and forgets the hosts that leave.
pub(super) async fn settle(context: &Context, seats: &Seats) -> Result<(), Failure> {
    let (client, progress) = (embedded(context)?, Progress::of(context));
    for change in seats.changes() {
        client
            .change_vote(seats, &change, Instant::now() + CHANGE_TIMEOUT)
            .await
            .map_err(Failure::refused)?;
        progress.step(match change {
            VoteChange::Add(it) | VoteChange::Complete(it) => {
                format!("{it} has a vote in the store.")
            }
            VoteChange::Remove(it) => format!("{it} no longer has a vote."),
        });
    }
    for seat in seats.all.iter().filter(|it| it.leaves) {
        Host::forget(&*client.store(), &seat.host.address, store_deadline()).await?;
    }
    for seat in seats.choose().iter().filter(|it| !it.responds) {
        progress.step(format!(
            "{} has a vote, and does not respond. If it is lost, run `primacy forget {}`.",
            seat.host.address,
            seat.host.label()
        ));
    }
    Ok(())
}
