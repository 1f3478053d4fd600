//! A sole voter returns to a snapshot.

use std::time::Duration;

use super::group::{restore, save};
use super::{TestGroup, eventually, get, set};
use crate::disk::PersistentState;
use crate::sole_voter::reason_to_wait;

/// Three hosts have got votes since the snapshot, or the only vote has moved.
#[tokio::test(flavor = "multi_thread")]
async fn a_longer_history_from_an_old_file_never_replaces_the_store() {
    for hosts in [3, 2] {
        let mut group = TestGroup::started(1).await;
        group.wait_for_level().await;
        group.stop(0).await;
        let snapshot = save(&group, 0);
        group.start_joined(0).await;
        for _ in 1..hosts {
            let new = group.start_outside().await;
            group.add(new).await;
        }
        if hosts == 2 {
            group.remove(0).await;
        }
        group.stop(0).await;
        set(&*group.store(1), "/k", "acknowledged").await;
        let real = group.node(1).status();
        for other in 1..hosts {
            group.stop(other).await;
        }

        restore(&group, 0, &snapshot);
        for _ in 0..real.term + 5 {
            group.stop(0).await;
            group.start_joined(0).await;
            for _ in 0..5 {
                set(&*group.store(0), "/k", "stray").await;
            }
        }
        let stray = group.node(0).status();
        assert!(stray.term > real.term && stray.applied > real.applied);

        for other in 1..hosts {
            group.start_joined(other).await;
        }
        let core = group.node(0).core();
        let has_rejoined =
            || core.is_outside() || core.membership().is_some_and(|it| it.nodes().count() == 3);
        eventually("the end of the old file", || has_rejoined().then_some(())).await;
        for host in 0..hosts {
            let kept = get(&*group.store(host), "/k").await;
            assert_eq!(kept.as_deref(), Some("acknowledged"), "{host} of {hosts}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_voter_waits_for_the_other_hosts_after_its_boot() {
    let group = TestGroup::started(1).await;
    let mut own = group.node(0).core().standing().unwrap();
    own.lost.insert("lost:1".into());
    let silent = |address: &str| (address.to_owned(), None);
    let running = ("c:1".to_owned(), Some(PersistentState::default()));
    for (others, hosts, uptime, waits) in [
        (vec![silent("b:1")], "b:1", 20, true),
        (vec![silent("b:1")], "b:1", 60, false),
        (vec![silent("b:1"), running.clone()], "b:1 c:1", 20, true),
        (
            vec![silent("forgotten:1"), running.clone()],
            "c:1",
            20,
            false,
        ),
        (vec![silent("lost:1")], "lost:1", 20, false),
        (vec![silent("b:1")], "", 20, true),
        (vec![silent("b:1"), running], "", 20, false),
        (vec![], "", 20, false),
    ] {
        let hosts = hosts.split_whitespace().map(String::from).collect();
        let reason = reason_to_wait(
            &group.addrs[0],
            &own,
            &others,
            &hosts,
            Duration::from_secs(uptime),
        );
        assert_eq!(reason.is_some(), waits, "{others:?} after {uptime} s");
    }
}
