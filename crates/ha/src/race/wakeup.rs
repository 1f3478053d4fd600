//! Chooses the members to which a new leader sends `POST /wakeup`.

use primacy_model::{Cluster, Member, MemberName};

/// The first major version of Patroni that has `POST /wakeup`.
const WAKEUP_SINCE: u32 = 5;

/// Returns the members that stream from `leader` directly, and would notice it up to two seconds late. Only Patroni waits that long
/// after a lost race, and Primacy's agents, which publish a release, watch the leader key.
pub fn members_to_wake<'a>(
    cluster: &'a Cluster,
    leader: &'a MemberName,
) -> impl Iterator<Item = &'a Member> {
    cluster.members.iter().filter(move |member| {
        let data = &member.data;
        let version = data.version.as_deref().unwrap_or_default();
        let major = version.split('.').next().and_then(|it| it.parse().ok());
        let relay = data.tags.replicatefrom().and_then(|it| cluster.member(it));
        member.name != *leader
            && data.release.is_none()
            && major >= Some(WAKEUP_SINCE)
            && !data.tags.nostream()
            && relay.is_none_or(|it| it.name == *leader || it.name == member.name)
    })
}

#[cfg(test)]
mod tests {
    use primacy_model::MemberData;
    use serde_json::json;

    use super::*;
    use crate::tests::world::World;

    #[test]
    fn only_direct_standbys_with_patroni_5_are_woken() {
        let tagged = |tags| json!({"version": "5.0.0", "tags": tags});
        for (key, expected) in [
            (json!({"version": "5.0.0"}), true),
            (json!({"version": "10.1.0"}), true),
            (json!({"version": "4.1.6"}), false),
            (json!({}), false),
            (tagged(json!({"nostream": true})), false),
            (tagged(json!({"replicatefrom": "pg2"})), false),
            (tagged(json!({"replicatefrom": "pg1"})), true),
            (tagged(json!({"replicatefrom": "pg3"})), true),
            (tagged(json!({"replicatefrom": "gone"})), true),
        ] {
            let mut cluster = World::of("pg1").cluster;
            cluster.members[2].data = MemberData::from_json(&key.to_string());
            let leader = "pg1".into();
            let is_woken = |it: &Cluster| members_to_wake(it, &leader).any(|it| it.name == *"pg3");
            assert_eq!(is_woken(&cluster), expected, "{key}");
            cluster.members[2].data.release = Some("0.8.0".into());
            assert!(!is_woken(&cluster), "{key}");
        }
    }
}
