//! Only a recovery replaces a store, and two stores with one password leave each other alone.

use std::fs;
use std::path::PathBuf;

use primacy_dcs::Condition;

use super::group::wipe;
use super::recovery::{recover_empty, wait_until_set_aside};
use super::{TestGroup, eventually, get, is_unavailable, put, set, short, soon};
use crate::contacts::Contacts;
use crate::disk::file_name;
use crate::{RaftClient, RaftConfig, RaftNode};

fn file(group: &TestGroup, host: usize) -> PathBuf {
    group.dirs[host].path().join(file_name(&group.addrs[host]))
}

async fn wait_until_saved(group: &TestGroup, host: usize) {
    let saved = || Contacts::read(&group.config(host)).group;
    eventually("the saved name of the group", saved).await;
}

async fn wait_for_obstacle(group: &TestGroup, host: usize, words: &str) {
    let core = group.node(host).core();
    eventually(words, || core.obstacle().filter(|it| it.contains(words))).await;
}

/// Returns three stopped hosts, of which only the first has a vote.
async fn sole_voter() -> TestGroup {
    let mut group = TestGroup::started(3).await;
    group.wait_for_level().await;
    group.remove(2).await;
    group.remove(1).await;
    set(&*group.store(0), "/k", "former").await;
    for host in 0..3 {
        wait_until_saved(&group, host).await;
    }
    for host in 0..3 {
        group.stop(host).await;
    }
    group
}

/// Only one of the two hosts knows of the former store, by its contacts or by its PostgreSQL data.
#[tokio::test(flavor = "multi_thread")]
async fn hosts_that_have_had_a_store_wait_for_a_recovery() {
    for has_contacts in [true, false] {
        let mut group = sole_voter().await;
        wipe(&group, 2);
        match has_contacts {
            true => fs::remove_file(file(&group, 1)).unwrap(),
            false => wipe(&group, 1),
        }
        let config = RaftConfig {
            had_store: !has_contacts,
            ..group.config(1)
        };
        group.nodes[1] = Some(RaftNode::start(config).await.unwrap());
        group.start(2).await;
        for host in [1, 2] {
            wait_for_obstacle(&group, host, "store recover").await;
        }
        assert!(is_unavailable(&group.store(2).read("/k", short()).await));

        recover_empty(&group, 1).await;
        set(&*group.store(2), "/k", "new").await;
        group.start(0).await;
        wait_until_set_aside(&group, 0).await;
        assert_eq!(get(&*group.store(0), "/k").await.as_deref(), Some("new"));
    }
}

/// Reinstalled hosts cannot know of the former store.
#[tokio::test(flavor = "multi_thread")]
async fn a_second_store_is_reported_and_its_remedy_works() {
    let mut group = sole_voter().await;
    for host in 1..3 {
        wipe(&group, host);
        group.start(host).await;
    }
    set(&*group.store(1), "/k", "new").await;
    group.start(0).await;
    assert_eq!(get(&*group.store(0), "/k").await.as_deref(), Some("former"));
    let problems = group.client().overview(soon()).await.problems();
    let other = format!("not the store on {}.", group.addrs[0]);
    assert!(problems[0].text.contains(&other), "{problems:?}");
    let refusal = group.client().remains(soon()).await.unwrap_err();
    assert!(refusal.contains("different embedded stores"), "{refusal}");

    group.stop(0).await;
    fs::remove_file(file(&group, 0)).unwrap();
    group.start(0).await;
    wait_for_obstacle(&group, 0, "ends in .contacts").await;
    group.stop(0).await;
    wipe(&group, 0);
    group.start(0).await;
    assert_eq!(get(&*group.store(0), "/k").await.as_deref(), Some("new"));
    assert_eq!(group.client().overview(soon()).await.second_store(), None);
}

/// The configuration of the first cluster still lists a host that now serves another one.
#[tokio::test(flavor = "multi_thread")]
async fn an_old_address_does_not_lead_into_another_store() {
    let mut group = sole_voter().await;
    wipe(&group, 2);
    let config = RaftConfig {
        partner_addrs: Vec::new(),
        ..group.config(2)
    };
    group.nodes[2] = Some(RaftNode::start(config).await.unwrap());
    set(&*group.store(2), "/k", "other").await;
    fs::remove_file(file(&group, 1)).unwrap();
    group.start(1).await;
    wait_for_obstacle(&group, 1, "A different store runs on").await;
    for store in [group.client().store(), group.store(1)] {
        let written = store.write(put("/k", "stray", Condition::Always), short());
        assert!(written.await.is_err());
    }

    let client = RaftClient::new(&group.config(1)).unwrap();
    let remains = client.remains(short()).await.unwrap();
    assert_eq!(remains.survivor, group.addrs[1]);
    client.recover(&remains, soon()).await.unwrap();
    set(&*client.store(), "/k", "recovered").await;
    assert_eq!(get(&*group.store(2), "/k").await.as_deref(), Some("other"));
}
