//! A sole voter returns to a snapshot, or after the other hosts have created an empty store.

use std::time::Duration;

use super::group::{restore, save, wipe};
use super::{TestGroup, eventually, get, is_unavailable, set, short, soon};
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
async fn a_sole_voter_does_not_start_beside_an_empty_store_of_the_other_hosts() {
    let mut group = TestGroup::started(3).await;
    group.wait_for_level().await;
    group.remove(2).await;
    group.remove(1).await;
    set(&*group.store(0), "/k", "former").await;
    for host in 0..3 {
        group.stop(host).await;
    }
    for host in 1..3 {
        wipe(&group, host);
        group.start(host).await;
    }
    set(&*group.store(1), "/k", "new").await;
    let yields = async |group: &TestGroup| {
        let core = group.node(0).core();
        let is_yielding = || core.obstacle().filter(|it| it.contains("different store"));
        eventually("the end of the former store", is_yielding).await;
        let read = group.store(0).read("/k", short()).await;
        assert!(is_unavailable(&read), "{read:?}");
    };

    group.start(0).await;
    yields(&group).await;
    let overview = group.client().overview(soon()).await;
    let majority = &overview.majority;
    assert_eq!((majority.responding(), majority.members.len()), (2, 3));
    let other = format!("not the store on {}.", group.node(0).core().addr);
    let problems = overview.problems();
    assert!(problems[0].text.contains(&other), "{problems:?}");
    group.stop(1).await;
    yields(&group).await;
    let refusal = group.client().remains(soon()).await.unwrap_err();
    assert!(refusal.contains("different embedded stores"), "{refusal}");

    // One host of another store does not stop it, and it has kept its data.
    group.stop(0).await;
    group.start(0).await;
    assert_eq!(get(&*group.store(0), "/k").await.as_deref(), Some("former"));

    // Once it serves, the other store does not stop it.
    group.start(1).await;
    set(&*group.store(1), "/k", "new").await;
    set(&*group.store(0), "/k", "kept").await;

    group.stop(0).await;
    wipe(&group, 0);
    group.start(0).await;
    assert_eq!(get(&*group.store(0), "/k").await.as_deref(), Some("new"));
    assert_eq!(group.client().overview(soon()).await.second_store(), None);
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
