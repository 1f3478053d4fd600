//! Pauses or resumes a cluster.

use primacy_model::{Cluster, Member, MemberName};
use primacy_net::Method;
use serde_json::json;

use super::{Outcome, Status};
use crate::Remote;
use crate::http::REQUEST_TIMEOUT;

pub async fn set(remote: &Remote, member: &Member, is_paused: bool) -> Outcome {
    let patch = json!({"pause": is_paused.then_some(true)});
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

/// Returns the members whose agents have not published the pause. A key without a lease is a copy from another store, and has no agent.
pub fn unaware(cluster: &Cluster) -> impl Iterator<Item = &MemberName> {
    let members = cluster.members.iter();
    members
        .filter(|it| it.session.is_some() && !it.data.pause)
        .map(|it| &it.name)
}

/// Returns whether `restore --replace` holds the pause. Its end would let the members continue with the discarded data.
///
/// The setting stays if an operator has given the restore up by `resume`, but the members have then passed its timeline.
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
    use primacy_model::{MemberData, Session, Version};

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
