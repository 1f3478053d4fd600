//! Finds addresses of PostgreSQL that cannot belong to the member that publishes them.

use crate::{Cluster, Member, Problem, ProblemKind, State};

/// Returns a problem for each running member whose address another one publishes too. The key of a stopped member may be left over
/// from a change of its name.
pub fn shared_addresses(cluster: &Cluster) -> Vec<Problem> {
    let address = |member: &Member| {
        let url = member.data.connection()?;
        let address = format!("{}:{}", url.host.to_lowercase(), url.port);
        (member.data.state == Some(State::Running)).then_some((address, member.name.to_string()))
    };
    let addresses: Vec<_> = cluster.members.iter().filter_map(address).collect();
    let problem = |(address, name): &(String, String)| {
        let owners = addresses.iter().filter(|(other, _)| other == address);
        let owners: Vec<&str> = owners.map(|(_, name)| name.as_str()).collect();
        let text = format!(
            "{} publish the same address {address}, so standbys and clients reach the wrong server after a failover. \
             Correct postgresql.connect_address",
            owners.join(" and ")
        );
        (owners.len() > 1).then(|| Problem::new(ProblemKind::Address, name, text))
    };
    addresses.iter().filter_map(problem).collect()
}
