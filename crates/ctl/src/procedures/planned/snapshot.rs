//! The keys of a cluster, together with what each member reports now. Member keys alone can be `loop_wait` old.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use primacy_client::long_operation::pause_advice;
pub(super) use primacy_client::status::Status;
use primacy_client::{Remote, global_config};
use primacy_config::GlobalConfig;
use primacy_model::{Cluster, Member, MemberName};

use super::{Site, require};

pub(super) struct Snapshot {
    /// The cluster's name in messages.
    pub(super) name: String,
    pub(super) cluster: Cluster,
    pub(super) global: GlobalConfig,
    /// The status of each member whose server runs, or the reason why there is none.
    pub(super) statuses: BTreeMap<MemberName, Result<Status, String>>,
}

impl Snapshot {
    pub(super) async fn read(site: &Site) -> Result<Self, String> {
        let cluster = site.remote.read(&site.target).await;
        let cluster = cluster.map_err(|error| format!("cannot read {}: {error}", site.name))?;
        let ask = async |it: &Member| (it.name.clone(), running_status(&site.remote, it).await);
        let statuses = join_all(cluster.members.iter().map(ask)).await;
        Ok(Snapshot {
            name: site.name.clone(),
            global: global_config(&cluster),
            statuses: statuses.into_iter().collect(),
            cluster,
        })
    }

    pub(super) fn status(&self, name: &MemberName) -> Result<&Status, String> {
        match self.statuses.get(name) {
            Some(status) => status.as_ref().map_err(String::clone),
            None => Err(format!("{name} has left {}. Start its agent", self.name)),
        }
    }

    pub(super) fn leader(&self) -> Result<(&Member, &Status), String> {
        let missing = || {
            format!(
                "{} has no leader. `primacy why` prints the reason",
                self.name
            )
        };
        let leader = self.cluster.leader_member().ok_or_else(missing)?;
        Ok((leader, self.status(&leader.name)?))
    }

    pub(super) fn standbys(&self) -> impl Iterator<Item = &Member> {
        let members = self.cluster.members.iter();
        members.filter(|it| !self.cluster.is_led_by(&it.name))
    }

    pub(super) fn require_unpaused(&self) -> Result<(), String> {
        let name = &self.name;
        require!(
            !self.global.pause,
            "{name} is paused. {}",
            pause_advice(&self.cluster)
        );
        Ok(())
    }
}

/// Returns the status of a member whose server runs.
pub(super) async fn running_status(remote: &Remote, member: &Member) -> Result<Status, String> {
    let name = &member.name;
    let status = Status::read(remote, member).await;
    let status = status.map_err(|error| format!("{name} does not respond: {error}"))?;
    let state = (status.state.as_ref()).map_or("unknown".into(), ToString::to_string);
    require!(
        status.is_running,
        "{name} is in the state '{state}'. `primacy list` shows its problems"
    );
    Ok(status)
}

#[cfg(test)]
pub(super) mod tests {
    use primacy_model::{
        DynamicConfig, Initialize, Leader, Lsn, MemberData, Tags, Timeline, Version,
    };
    use serde_json::{Value, json};

    use super::*;

    pub(crate) const POSITION: Lsn = Lsn(1 << 30);

    impl Snapshot {
        /// Returns a healthy cluster that its first member leads.
        pub(crate) fn of(name: &str, members: &[&str], config: Value) -> Self {
            let version = Version(1);
            let member = |name: &&str| Member {
                name: (*name).into(),
                version,
                session: None,
                data: MemberData {
                    conn_url: Some(format!("postgres://{name}.example:5432/postgres")),
                    ..MemberData::default()
                },
            };
            let cluster = Cluster {
                initialize: Initialize::parse("7723714821217398639"),
                config: config
                    .as_object()
                    .cloned()
                    .map(|value| DynamicConfig { value, version }),
                leader: Some(Leader {
                    name: members[0].into(),
                    version,
                    session: None,
                }),
                members: members.iter().map(member).collect(),
                ..Cluster::default()
            };
            let global = global_config(&cluster);
            let status = |it: &Member| {
                let leads = cluster.is_led_by(&it.name);
                let is_primary = leads && global.standby_cluster.is_none();
                let status = Status {
                    is_primary,
                    is_standby_leader: leads && !is_primary,
                    timeline: Some(Timeline(3)),
                    position: POSITION,
                    replayed: POSITION,
                    streams: !is_primary,
                    ..Status::default()
                };
                (it.name.clone(), Ok(status))
            };
            Snapshot {
                name: name.into(),
                statuses: cluster.members.iter().map(status).collect(),
                cluster,
                global,
            }
        }

        pub(crate) fn edit(&mut self, member: &str) -> &mut Status {
            let status = self.statuses.get_mut(&MemberName::from(member));
            status.unwrap().as_mut().unwrap()
        }

        pub(crate) fn tag(&mut self, member: &str, tag: &str) {
            let mut members = self.cluster.members.iter_mut();
            let member = members.find(|it| it.name == *member).unwrap();
            member.data.tags = Tags::from_json(&json!({tag: true}));
        }

        pub(crate) fn remove(&mut self, member: &str) {
            self.cluster.members.retain(|it| it.name != *member);
            self.statuses.remove(&MemberName::from(member));
        }
    }

    /// Asserts success if `expected` is empty, and otherwise an error that contains it.
    #[track_caller]
    pub(crate) fn assert_obstacle<T>(result: Result<T, String>, expected: &str) {
        let obstacle = result.err().unwrap_or_default();
        let is_expected = obstacle.contains(expected) && obstacle.is_empty() == expected.is_empty();
        assert!(is_expected, "expected {expected:?}, got {obstacle:?}");
    }
}
