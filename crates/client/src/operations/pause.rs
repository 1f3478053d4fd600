//! Pauses or resumes a cluster.

use primacy_config::{Map, scalar};
use primacy_model::{Cluster, Member, MemberData, MemberName, ReplicationState, State, Version};
use primacy_net::Method;
use serde_json::{Value, json};

use super::{Outcome, Status};
use crate::Remote;
use crate::http::REQUEST_TIMEOUT;
use crate::long_operation::{RequiredLeader, review_edit};

/// The key of the configuration in which `rekey` records the leader, until the pause ends.
pub(crate) const REKEY: &str = "x-primacy-rekey";

pub async fn set(remote: &Remote, cluster: &Cluster, member: &Member, is_paused: bool) -> Outcome {
    let patch = match patch_for(remote, cluster, is_paused).await {
        Ok(patch) => patch,
        Err(reason) => return Outcome::new(Status::Refused, reason),
    };
    match Outcome::of(
        remote
            .members
            .send(
                member,
                Method::PATCH,
                "config",
                Some(&patch),
                REQUEST_TIMEOUT,
            )
            .await,
    ) {
        // The response is the whole configuration, which may contain passwords.
        done if done.status == Status::Done => Outcome {
            text: format!(
                "cluster management is {}",
                if is_paused { "paused" } else { "resumed" }
            ),
            ..done
        },
        other => other,
    }
}

/// The command reviews its own change, because Patroni and earlier releases accept any.
async fn patch_for(remote: &Remote, cluster: &Cluster, is_paused: bool) -> Result<Value, String> {
    let stored = cluster
        .config
        .clone()
        .map(|it| it.value)
        .unwrap_or_default();
    let mut edited = stored.clone();
    edited.insert("pause".into(), is_paused.into());
    let mut patch = scalar::difference(&stored, &reviewed(remote, cluster, edited).await?);
    patch.insert("pause".into(), is_paused.then_some(true).into());
    Ok(patch.into())
}

/// Returns the configuration to store, or fails if it ends a pause that must last.
pub(super) async fn reviewed(
    remote: &Remote,
    cluster: &Cluster,
    mut edited: Map,
) -> Result<Map, String> {
    let authority = remote.members.authority().await;
    if let Some(RequiredLeader { member, refusal }) =
        review_edit(cluster, &mut edited, authority.as_deref())?
    {
        let response = remote.get(&member, "liveness", REQUEST_TIMEOUT).await;
        response.or(Err(refusal))?;
    }
    Ok(edited)
}

/// Returns the patch that records the leader and the members' CA at the beginning of a change of keys.
pub fn before_rekey(leader: &Member, authority: Option<&str>) -> Value {
    json!({REKEY: {"leader": leader.name, "api_url": leader.data.api_url, "authority": authority}})
}

/// Returns the subject of the CA that an unfinished change of keys replaces. Release 0.4.0 records none.
pub(crate) fn replaced_authority(cluster: &Cluster) -> Option<&str> {
    cluster.config.as_ref()?.value.get(REKEY)?["authority"].as_str()
}

/// Returns whether these settings, which an agent may have saved, are from an unfinished change of keys.
pub fn is_for_rekey(settings: &Map) -> bool {
    settings.contains_key(REKEY) && settings.get("pause").and_then(scalar::parse_bool) == Some(true)
}

/// Returns the member that has led last, while the pause for a change of keys lasts.
pub fn rekeyed_leader(cluster: &Cluster) -> Option<Member> {
    let record = cluster
        .config
        .as_ref()?
        .value
        .get(REKEY)
        .filter(|_| crate::global_config(cluster).pause)?;
    let recorded = record["leader"].as_str()?;
    // An operator may switch over during the round. A leader with the former certificates loses its lock, and stays a primary.
    let promoted = cluster
        .own_history()
        .last()
        .and_then(|it| it.new_leader.as_deref());
    let name = cluster
        .leader_name()
        .cloned()
        .unwrap_or_else(|| promoted.unwrap_or(recorded).into());
    let api_url = match cluster.member(&name) {
        Some(member) => member.data.api_url.clone(),
        None => record["api_url"]
            .as_str()
            .filter(|_| name.as_str() == recorded)
            .map(Into::into),
    };
    Some(Member {
        name,
        version: Version(0),
        session: None,
        data: MemberData {
            api_url,
            ..MemberData::default()
        },
    })
}

/// Fails while the pause must last.
pub async fn require_resumable(remote: &Remote, cluster: &Cluster) -> Result<(), String> {
    patch_for(remote, cluster, false).await.map(drop)
}

/// Returns whether no member leads, and all running members still stream. Their primary may then run without its agent, which nothing
/// fences in a pause. Standbys also seem to stream from a lost host, until `wal_receiver_timeout`.
pub fn has_unmanaged_primary(cluster: &Cluster) -> bool {
    let members = cluster.members.iter().map(|it| &it.data);
    let mut running = members
        .filter(|it| it.state == Some(State::Running))
        .peekable();
    cluster.is_unlocked()
        && crate::global_config(cluster).standby_cluster.is_none()
        && running.peek().is_some()
        && running.all(|it| it.replication_state == Some(ReplicationState::Streaming))
}

/// What an operator must do if [`has_unmanaged_primary`].
pub const UNMANAGED_PRIMARY_REMEDY: &str = "Start that primary's agent. To fail over instead, first make sure that its PostgreSQL or its host is down, because two primaries would run otherwise.";

/// Returns why no member can become the leader, if `store migrate` has closed this store. The end of a pause does not open it.
pub fn closed_store(cluster: &Cluster) -> Option<String> {
    let leader = cluster.leader_member()?;
    leader.data.extra.contains_key("stands_for").then(|| {
        format!(
            "no member can become the leader in this DCS, because `primacy store migrate` has given its leader lock to the placeholder {}",
            leader.name
        )
    })
}

/// What an operator must do in a [`closed_store`].
pub const CLOSED_STORE_REMEDY: &str = "Complete the move, or use the configuration of the other DCS for the agents and for this command.";

/// Returns the members whose agents have not published the pause. A key without a lease is a copy from another store, and has no agent.
pub fn unaware(cluster: &Cluster) -> impl Iterator<Item = &MemberName> {
    let members = cluster.members.iter();
    members
        .filter(|it| it.session.is_some() && !it.data.pause)
        .map(|it| &it.name)
}

/// Returns whether `restore --replace` holds the pause. Its end would let the members continue with the discarded data.
///
/// The setting stays if the `resume` of an earlier release has given the restore up, but the members have then passed its timeline.
pub fn is_for_restore(cluster: &Cluster) -> bool {
    let global = crate::global_config(cluster);
    let lowest = cluster
        .members
        .iter()
        .filter_map(|it| it.data.timeline)
        .min();
    let discarded = global.backup.discarded_timeline;
    global.pause && discarded.is_some() && lowest <= discarded
}

#[cfg(test)]
mod tests {
    use primacy_model::Session;

    use super::*;

    #[test]
    fn a_pause_is_for_a_restore_while_a_member_may_have_the_discarded_data() {
        for (pause, discarded, timelines, expected) in [
            (true, Some(2), [None, Some(2)], true),
            (true, Some(2), [Some(3), Some(2)], true),
            (true, Some(2), [None, None], true),
            (true, Some(2), [None, Some(3)], false),
            (true, None, [None, None], false),
            (false, Some(2), [Some(2), Some(2)], false),
        ] {
            let member = |timeline: Option<u32>| Member {
                name: "pg1".into(),
                version: Version(1),
                session: None,
                data: MemberData {
                    timeline: timeline.map(primacy_model::Timeline),
                    ..MemberData::default()
                },
            };
            let config = json!({"pause": pause, "backup": {"discarded_timeline": discarded}});
            let cluster = Cluster {
                members: timelines.map(member).into(),
                config: Some(primacy_model::DynamicConfig {
                    value: config.as_object().unwrap().clone(),
                    version: Version(1),
                }),
                ..Cluster::default()
            };
            assert_eq!(is_for_restore(&cluster), expected, "{config} {timelines:?}");
        }
    }

    #[test]
    fn only_a_member_with_an_agent_can_miss_the_pause() {
        let member = |name: &str, has_lease: bool, pause| Member {
            name: name.into(),
            version: Version(1),
            session: has_lease.then(|| Session(name.into())),
            data: MemberData {
                pause,
                ..MemberData::default()
            },
        };
        let cluster = Cluster {
            members: vec![
                member("paused", true, true),
                member("late", true, false),
                member("copy", false, false),
            ],
            ..Cluster::default()
        };
        assert_eq!(
            Vec::from_iter(unaware(&cluster).map(MemberName::as_str)),
            ["late"]
        );
    }
}
