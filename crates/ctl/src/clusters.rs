use primacy_client::members::{RoleFilter, of_role};
use primacy_client::{Remote, Target, store_deadline};
use primacy_model::{CitusGroup, Cluster, Member, Problem};

use crate::Failure;
use crate::context::Context;
use crate::render::{Format, View};

/// The subject of a command: one cluster, or all groups of a Citus cluster if no group is named.
pub(crate) enum Clusters {
    One(Box<Cluster>),
    /// In ascending order. The first is always the coordinator group 0, even if it has no keys.
    Groups(Vec<(u32, Cluster)>),
}

impl Clusters {
    pub(crate) async fn read(
        context: &Context,
        remote: &Remote,
        target: &Target,
    ) -> Result<Self, Failure> {
        if target.group.is_some() || context.configured_group().is_none() {
            return Ok(Clusters::One(Box::new(remote.read(target).await?)));
        }
        let cluster = remote.cluster(target);
        let mut groups = cluster.read_groups(store_deadline()).await?;
        groups.entry(CitusGroup::COORDINATOR).or_default();
        let groups = groups.into_iter().map(|(group, it)| (group.0, it));
        Ok(Clusters::Groups(groups.collect()))
    }

    /// Returns the cluster whose settings apply. For Citus, that is the coordinator group.
    pub(crate) fn main(&self) -> &Cluster {
        match self {
            Clusters::One(cluster) => cluster,
            Clusters::Groups(groups) => &groups[0].1,
        }
    }

    /// Returns the problems that the members publish.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        match self {
            Clusters::One(cluster) => cluster.problems(),
            Clusters::Groups(groups) => {
                Problem::distinct(groups.iter().flat_map(|(_, it)| it.problems()).collect())
            }
        }
    }

    /// The members of a role, the coordinator's first.
    pub(crate) fn of_role(&self, wanted: RoleFilter) -> Vec<Member> {
        match self {
            Clusters::One(cluster) => of_role(cluster, wanted),
            Clusters::Groups(groups) => {
                let members = groups.iter().flat_map(|(_, group)| of_role(group, wanted));
                members.collect()
            }
        }
    }

    /// The first member of that name or, without one, of that role: the leader unless a role is given.
    pub(crate) fn find(&self, name: Option<&str>, role: Option<&str>) -> Option<Member> {
        let wanted = match name {
            Some(_) => RoleFilter::Any,
            None => role.map_or(RoleFilter::Leader, RoleFilter::parse),
        };
        let mut members = self.of_role(wanted).into_iter();
        members.find(|member| name.is_none_or(|name| member.name == *name))
    }

    pub(crate) fn view(&self, target: &Target) -> View<'_> {
        match self {
            Clusters::One(cluster) => View::of(target, cluster),
            Clusters::Groups(groups) => View::Groups(groups),
        }
    }
}

/// The group of a Citus cluster's coordinator.
pub(crate) const COORDINATOR: u32 = 0;

impl Context {
    /// Draws the members of all clusters that a command is about.
    pub(crate) fn show_all(&mut self, target: &Target, clusters: &Clusters) -> Result<(), Failure> {
        self.show(target, clusters.view(target), Format::Pretty)
    }
}
