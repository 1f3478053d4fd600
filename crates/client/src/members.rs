use std::io::ErrorKind;
use std::time::Duration;

use itertools::Itertools;
use primacy_model::{Cluster, ConnUrl, Member, MemberData, Role, Version};
use primacy_net::{Staggered, Uri, connect_to};

use crate::Error;

/// Maximum time to look for a member that responds. After it, the request itself finds out.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Which members a command is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoleFilter {
    Leader,
    Primary,
    StandbyLeader,
    Replica,
    Any,
}

impl RoleFilter {
    /// Reads the name of a role, which has been checked before; anything else is `any`.
    pub fn parse(name: &str) -> Self {
        match name {
            "leader" => RoleFilter::Leader,
            "primary" => RoleFilter::Primary,
            "standby-leader" => RoleFilter::StandbyLeader,
            "replica" | "standby" => RoleFilter::Replica,
            _ => RoleFilter::Any,
        }
    }
}

/// Returns the holder of the leader key, with empty data if it has no member key.
pub fn leader(cluster: &Cluster) -> Option<Member> {
    let name = cluster.leader_name()?;
    Some(cluster.member(name).cloned().unwrap_or_else(|| Member {
        name: name.clone(),
        version: Version(0),
        session: None,
        data: MemberData::default(),
    }))
}

/// The members of a role, in the order of the store.
pub fn of_role(cluster: &Cluster, wanted: RoleFilter) -> Vec<Member> {
    // During its promotion, the leader is neither the primary nor a standby leader.
    let leader_unless = |role: Role| {
        leader(cluster).filter(|it| ![Some(role), Some(Role::Promoted)].contains(&it.data.role))
    };
    match wanted {
        RoleFilter::Leader => leader(cluster).into_iter().collect(),
        RoleFilter::Primary => leader_unless(Role::StandbyLeader).into_iter().collect(),
        RoleFilter::StandbyLeader => leader_unless(Role::Primary).into_iter().collect(),
        RoleFilter::Replica => {
            let others = cluster
                .members
                .iter()
                .filter(|member| !cluster.is_led_by(&member.name));
            others.cloned().collect()
        }
        RoleFilter::Any => cluster.members.clone(),
    }
}

/// Returns the members in the order in which to try a request: the leader first, unless its host is silent.
pub async fn responsive_first(cluster: &Cluster) -> Vec<Member> {
    let mut members: Vec<Member> = leader(cluster).into_iter().collect();
    members.extend(of_role(cluster, RoleFilter::Replica));
    members.retain(|member| member.data.api_url.is_some());
    let all = &members;
    let probes =
        Staggered::new((0..all.len()).map(|index| async move {
            host_responds(&all[index]).await.map(|()| index).ok_or(())
        }));
    if let Ok(first) = probes.first_success().await {
        members.rotate_left(first);
    }
    members
}

/// A refusal counts as a response, because it does not delay the request.
async fn host_responds(member: &Member) -> Option<()> {
    let url: Uri = member.data.api_url.as_ref()?.parse().ok()?;
    match connect_to(url.authority()?.as_str(), PROBE_TIMEOUT).await {
        Err(error) if error.kind() == ErrorKind::TimedOut => None,
        _ => Some(()),
    }
}

/// Returns the address of a member's PostgreSQL server.
pub fn address(member: &Member) -> Result<ConnUrl, Error> {
    let name = &member.name;
    let text = || format!("member {name} publishes no usable conn_url: look at its log");
    member
        .data
        .connection()
        .ok_or_else(|| Error::refused(text()))
}

/// `a, b`.
pub fn names(members: &[Member]) -> String {
    members.iter().map(|member| member.name.as_str()).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use primacy_model::Leader;

    fn cluster(leader: Option<&str>, members: &[(&str, Role)]) -> Cluster {
        let version = Version(1);
        Cluster {
            leader: leader.map(|name| Leader {
                name: name.into(),
                version,
                session: None,
            }),
            members: members
                .iter()
                .map(|(name, role)| Member {
                    name: (*name).into(),
                    version,
                    session: None,
                    data: MemberData {
                        role: Some(*role),
                        ..MemberData::default()
                    },
                })
                .collect(),
            ..Cluster::default()
        }
    }

    #[test]
    fn roles_choose_members() {
        use Role::{Primary, Replica, StandbyLeader};
        let primary = cluster(Some("b"), &[("a", Replica), ("b", Primary)]);
        let standby = cluster(Some("b"), &[("a", Replica), ("b", StandbyLeader)]);
        let unled = cluster(None, &[("a", Replica), ("b", Replica)]);
        let ghost = cluster(Some("x"), &[("a", Replica)]);
        for (cluster, role, expected) in [
            (&primary, "leader", "b"),
            (&primary, "primary", "b"),
            (&primary, "standby-leader", ""),
            (&primary, "replica", "a"),
            (&primary, "standby", "a"),
            (&primary, "any", "a, b"),
            (&standby, "leader", "b"),
            (&standby, "primary", ""),
            (&standby, "standby-leader", "b"),
            (&unled, "leader", ""),
            (&unled, "replica", "a, b"),
            (&ghost, "leader", "x"),
            (&ghost, "primary", "x"),
            (&ghost, "any", "a"),
        ] {
            assert_eq!(
                names(&of_role(cluster, RoleFilter::parse(role))),
                expected,
                "{role} of {cluster:?}"
            );
        }
    }
}
