//! Recovery from the permanent loss of a majority.

use openraft::rt::WatchReceiver;
use tokio::time::Instant;

use super::group::{restore, save, wait_until_applied, wait_until_remembered, wipe};
use super::{TestGroup, eventually, get, is_unavailable, set, short, soon};
use crate::join::ask;
use crate::members::MemberChange;
use crate::{Backup, RaftClient};

pub(super) async fn wait_until_set_aside(group: &TestGroup, number: usize) {
    let copy = group
        .node(number)
        .core()
        .incarnation()
        .disk
        .path()
        .with_extension("former");
    eventually("a copy of the former file", || copy.exists().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_three_founds_a_new_group() {
    let mut group = TestGroup::started(3).await;
    group.wait_for_level().await;
    let client = group.client();
    set(&*client.store(), "/k", "kept").await;
    for key in ["/a/initialize", "/b/initialize"] {
        set(&*client.store(), key, "1").await;
    }
    set(&*client.store(), "/a/sync", r#"{"leader":"pg1"}"#).await;
    let refused = client.remains(soon()).await.unwrap_err();
    assert!(refused.contains("nothing to recover"), "{refused}");

    let survivor = group.wait_for_leader().await;
    let (first, second) = ((survivor + 1) % 3, (survivor + 2) % 3);
    group.stop(first).await;
    group.stop(second).await;
    let mut lost = vec![group.addrs[first].clone(), group.addrs[second].clone()];
    lost.sort();
    let remains = client.remains(short()).await.unwrap();
    assert_eq!(remains.survivor, group.addrs[survivor]);
    assert_eq!((&remains.lost, remains.others.len()), (&lost, 0));
    client.recover(&remains, soon()).await.unwrap();
    assert_eq!(get(&*client.store(), "/k").await.as_deref(), Some("kept"));
    for (key, leader) in [("/a/sync", Some("pg1")), ("/b/sync", None)] {
        let text = get(&*client.store(), key).await.unwrap();
        let sync = primacy_model::SyncState::from_json(&text, primacy_model::Version(0));
        assert!(
            sync.is_recovered && sync.leader == leader.map(Into::into),
            "{text}"
        );
    }
    set(&*client.store(), "/k", "new").await;

    // The lost members come back. They were a majority of the former group, and must not go on with it.
    group.start(first).await;
    group.start(second).await;
    for number in [first, second] {
        wait_until_set_aside(&group, number).await;
        assert_eq!(
            get(&*group.store(number), "/k").await.as_deref(),
            Some("new")
        );
    }
    // Without the survivor, they neither revive the former group nor create another one.
    for number in [survivor, first, second] {
        group.stop(number).await;
    }
    group.start(first).await;
    group.start(second).await;
    let core = group.node(first).core();
    eventually("the reason", || {
        core.obstacle()
            .filter(|it| it.contains("reaches no host that has"))
    })
    .await;
    assert!(is_unavailable(
        &group.store(first).read("/k", short()).await
    ));
    group.start(survivor).await;
    let add = MemberChange::Add(group.addrs[first].clone());
    client.change_members(&add, soon()).await.unwrap();
    eventually("a vote", || {
        matches!(group.node(first).status().state, "follower" | "leader").then_some(())
    })
    .await;
    group.stop(survivor).await;
    group.start(survivor).await;
    assert_eq!(
        get(&*group.store(survivor), "/k").await.as_deref(),
        Some("new")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_were_only_cut_off_give_way() {
    let group = TestGroup::started(3).await;
    group.wait_for_level().await;
    set(&*group.store(0), "/k", "former").await;
    let alone = group.wait_for_leader().await;
    let other = (alone + 1) % 3;
    let mut config = group.config(alone);
    config.partner_addrs.clear();
    let client = RaftClient::new(&config).unwrap();
    // The members do not reach each other.
    for number in [other, (alone + 2) % 3] {
        group.node(number).core().faults.set(true, true);
    }
    let remains = client.remains(short()).await.unwrap();
    assert_eq!(
        (remains.survivor.as_str(), remains.lost.len()),
        (&*group.addrs[alone], 2)
    );
    client.recover(&remains, soon()).await.unwrap();
    set(&*client.store(), "/k", "new").await;
    for number in [other, (alone + 2) % 3] {
        group.node(number).core().faults.set(false, false);
    }
    wait_until_set_aside(&group, other).await;
    assert_eq!(
        get(&*group.store(other), "/k").await.as_deref(),
        Some("new")
    );
}

/// A member with an old file waits for all others, and one of them is lost.
#[tokio::test(flavor = "multi_thread")]
async fn a_majority_that_responds_but_cannot_decide_is_recovered() {
    let mut group = TestGroup::started(3).await;
    group.wait_for_level().await;
    group.stop(1).await;
    let old = save(&group, 1);
    group.start(1).await;
    set(&*group.store(0), "/k", "kept").await;
    for number in [0, 1] {
        wait_until_applied(&group, number, "kept").await;
    }
    wait_until_remembered(&group, 1, 0).await;
    group.stop(2).await;
    group.stop(1).await;
    restore(&group, 1, &old);
    group.start(1).await;
    let client = group.client();
    let remains = client.remains(soon()).await.unwrap();
    assert!(remains.obstacle.is_some());
    assert_eq!(remains.survivor, group.addrs[0]);
    client.recover(&remains, soon()).await.unwrap();
    assert_eq!(get(&*group.store(1), "/k").await.as_deref(), Some("kept"));
}

/// With several survivors, the one with the newest data founds the group.
#[tokio::test(flavor = "multi_thread")]
async fn the_newest_data_survives() {
    let mut group = TestGroup::started(5).await;
    group.wait_for_level().await;
    group.stop(0).await;
    let old = save(&group, 0);
    set(&*group.store(1), "/k", "acknowledged").await;
    restore(&group, 0, &old);
    let (newest, lost) = (1, [2, 3, 4]);
    let holds = || {
        let incarnation = group.node(newest).core().incarnation();
        incarnation
            .replica
            .read(|state| state.keys.contains_key("/k"))
    };
    eventually("the write", || holds().then_some(())).await;
    for number in lost {
        group.stop(number).await;
    }
    group.start(0).await;
    // The survivor remembers a failed connection for a moment, and would refuse to give up one more member.
    let (core, deadline) = (group.node(newest).core(), soon());
    while ask(core, vec![group.addrs[0].clone()]).await[0].1.is_none() {
        assert!(Instant::now() < deadline, "the survivor has no contact");
        tokio::task::yield_now().await;
    }
    let client = group.client();
    let remains = client.remains(short()).await.unwrap();
    assert_eq!(remains.survivor, group.addrs[newest]);
    assert_eq!(remains.others, [group.addrs[0].clone()]);
    client.recover(&remains, soon()).await.unwrap();
    for number in [0, 1] {
        let kept = get(&*group.store(number), "/k").await;
        assert_eq!(kept.as_deref(), Some("acknowledged"));
    }
    let refused = group.store(0).read("/k", short()).await;
    assert!(!is_unavailable(&refused), "{refused:?}");
}

/// All files are lost except that of an offline member. The others create a new group from a backup.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_group_gets_a_backup() {
    let mut group = TestGroup::started(3).await;
    group.wait_for_level().await;
    let client = group.client();
    let store = client.store();
    for (key, value) in [
        ("/service/a/config", "{}"),
        ("/service/a/initialize", "7"),
        ("/service/a/sync", "pg1"),
        ("/service/b/history", "[]"),
    ] {
        set(&*store, key, value).await;
    }
    let backup = client.backup(soon()).await.unwrap();
    assert_eq!(Backup::parse(&backup.text()).as_ref(), Ok(&backup));
    let keys: Vec<&str> = backup.keys.keys().map(String::as_str).collect();
    let expected = [
        "/service/a/config",
        "/service/a/initialize",
        "/service/b/history",
    ];
    assert_eq!(keys, expected);

    for number in 0..3 {
        group.stop(number).await;
    }
    wipe(&group, 0);
    wipe(&group, 1);
    group.start(0).await;
    group.start(1).await;
    // The first client may expect the former store.
    let client = group.client();
    let store = client.store();
    set(&*store, "/service/a/config", "newer").await;
    group.wait_until_behind(&group.addrs[2]).await;
    let restored = client.restore(&backup, soon()).await.unwrap();
    assert_eq!(restored.kept, ["/service/a/config"]);
    assert_eq!(restored.written, expected[1..]);
    for (key, value) in [("config", "newer"), ("initialize", "7")] {
        let found = get(&*store, &format!("/service/a/{key}")).await;
        assert_eq!(found.as_deref(), Some(value));
    }
    assert_eq!(get(&*store, "/service/a/sync").await, None);
    // The last member may run an older release, which could not know that its group was replaced.
    let reason = restored.exclusion.unwrap_err();
    assert!(reason.contains(&group.addrs[2]), "{reason}");

    group.start(2).await;
    let core = group.node(0).core();
    let level = || core.incarnation().replica.read(|state| state.level);
    eventually("an agreement on the release", || {
        (level() > 0).then_some(())
    })
    .await;
    let restored = client.restore(&backup, soon()).await.unwrap();
    assert_eq!((restored.written.len(), restored.exclusion), (0, Ok(())));
    wait_until_set_aside(&group, 2).await;

    set(&*store, "/service/a/initialize", "8").await;
    let refused = client.restore(&backup, soon()).await.unwrap_err();
    assert!(refused.contains("belongs to another cluster"), "{refused}");
}

/// The log or the snapshot that a new member copies begins with the name of the former group.
#[tokio::test(flavor = "multi_thread")]
async fn new_hosts_get_a_vote_after_a_recovery() {
    for has_snapshot in [false, true] {
        let mut group = TestGroup::started(2).await;
        group.wait_for_level().await;
        for number in 0..40 {
            set(&*group.store(0), "/k", &number.to_string()).await;
        }
        if has_snapshot {
            let raft = group
                .node(0)
                .core()
                .incarnation()
                .raft
                .get()
                .unwrap()
                .clone();
            raft.trigger().snapshot().await.unwrap();
            let last = eventually("a snapshot", || raft.metrics().borrow_watched().snapshot).await;
            raft.trigger().purge_log(last.index).await.unwrap();
            eventually("a shorter log", || raft.metrics().borrow_watched().purged).await;
        }
        group.stop(1).await;
        let client = group.client();
        let remains = client.remains(short()).await.unwrap();
        client.recover(&remains, soon()).await.unwrap();
        let new = group.start_outside().await;
        let add = MemberChange::Add(group.addrs[new].clone());
        client.change_members(&add, soon()).await.unwrap();
        set(&*group.store(new), "/k", "with both votes").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_has_lost_its_vote_begins_an_empty_store() {
    let mut group = TestGroup::started(1).await;
    group.wait_for_level().await;
    set(&*group.store(0), "/k", "outdated").await;
    let (heir, other) = (group.start_outside().await, group.start_outside().await);
    let client = RaftClient::new(&group.joined_config(heir)).unwrap();
    for change in [MemberChange::Add, MemberChange::Remove] {
        client
            .change_members(&change(group.addrs[heir].clone()), soon())
            .await
            .unwrap();
    }
    wait_until_set_aside(&group, heir).await;
    set(&*group.store(heir), "/k", "lost").await;
    group.stop(0).await;
    let core = group.node(heir).core();
    eventually("the loss", || {
        core.obstacle().filter(|it| it.contains("store recover"))
    })
    .await;
    let remains = client.remains(short()).await.unwrap();
    assert!(!remains.has_data());
    client.recover(&remains, soon()).await.unwrap();
    assert_eq!(get(&*group.store(other), "/k").await, None);

    // A host without a vote passes the news on.
    group.stop(heir).await;
    group.start(0).await;
    wait_until_set_aside(&group, 0).await;
}

/// Recovers the store on a host that has just started. A probe may still fail because of the earlier connection.
pub(super) async fn recover_empty(group: &TestGroup, heir: usize) {
    let (client, deadline) = (RaftClient::new(&group.config(heir)).unwrap(), soon());
    loop {
        let remains = client.remains(short()).await.unwrap();
        assert!(!remains.has_data());
        match client.recover(&remains, deadline).await {
            Ok(()) => return,
            Err(reason) => assert!(Instant::now() < deadline, "{reason}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_has_missed_its_removal_is_no_base_for_a_recovery() {
    let mut group = TestGroup::started(3).await;
    group.wait_for_level().await;
    let last_but_one = group.wait_for_leader().await;
    let (stale, last) = ((last_but_one + 1) % 3, (last_but_one + 2) % 3);
    set(&*group.store(stale), "/k", "outdated").await;
    group.stop(stale).await;
    for number in [stale, last_but_one] {
        let change = MemberChange::Remove(group.addrs[number].clone());
        group
            .client()
            .change_members(&change, soon())
            .await
            .unwrap();
    }
    group.stop(last).await;
    group.start_joined(stale).await;
    recover_empty(&group, stale).await;
    assert_eq!(get(&*group.store(stale), "/k").await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_whose_name_was_lost_is_given_up_too() {
    let mut group = TestGroup::started(1).await;
    let heir = group.start_outside().await;
    group.stop(0).await;
    group.stop(heir).await;
    group.dirs[heir] = tempfile::tempdir().unwrap();
    group.start_joined(heir).await;
    recover_empty(&group, heir).await;
    set(&*group.store(heir), "/k", "new").await;
    group.start_joined(0).await;
    assert_eq!(get(&*group.store(0), "/k").await.as_deref(), Some("new"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_joined_after_the_recovery_ends_the_former_store() {
    let mut group = TestGroup::started(1).await;
    let heir = group.start_outside().await;
    let former_config = group.joined_config(0);
    group.stop(0).await;
    recover_empty(&group, heir).await;
    let new = TestGroup::new(1);
    let config = crate::RaftConfig {
        partner_addrs: vec![group.addrs[heir].clone()],
        ..new.joined_config(0)
    };
    let later = crate::RaftNode::start(config).await.unwrap();
    let knows_recovery = || !later.core().given_up.lock().is_empty() && later.core().is_outside();
    eventually("news of the recovery", || knows_recovery().then_some(())).await;
    group.stop(heir).await;
    group.nodes[0] = Some(crate::RaftNode::start(former_config).await.unwrap());
    wait_until_set_aside(&group, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_later_of_two_separate_recoveries_wins() {
    let mut group = TestGroup::started(2).await;
    group.wait_for_level().await;
    for (survivor, value) in [(0, "earlier"), (1, "later")] {
        group.stop(0).await;
        group.stop(1).await;
        group.start(survivor).await;
        let client = group.client();
        let remains = client.remains(soon()).await.unwrap();
        client.recover(&remains, soon()).await.unwrap();
        set(&*client.store(), "/k", value).await;
    }
    group.start(0).await;
    assert_eq!(get(&*group.store(0), "/k").await.as_deref(), Some("later"));
}
