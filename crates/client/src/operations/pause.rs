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

#[cfg(test)]
mod tests {
    use primacy_model::{MemberData, Session, Version};

    use super::*;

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
