//! A disk is full, or a file is damaged: the error says what to do, and nothing acknowledged is lost.

use std::assert_matches;

use primacy_testkit::{Disk, Scratch};
use tokio::time::Instant;

use super::group::{restore, save, wipe};
use super::{TestGroup, eventually, get, set, soon};
use crate::{RaftError, RaftNode};

/// Room for the few megabytes that the test writes.
const DISK_MEGABYTES: u32 = 64;

#[tokio::test(flavor = "multi_thread")]
async fn a_member_waits_for_space_and_returns_as_root() {
    let scratch = Scratch::new().unwrap();
    let dir = scratch.path().join("disk");
    std::fs::create_dir(&dir).unwrap();
    let disk = Disk::mount(&dir, DISK_MEGABYTES, scratch.account()).unwrap();
    let mut group = TestGroup::new(3);
    for number in 0..3 {
        let mut config = group.config(number);
        if number == 0 {
            config.data_dir = dir.clone();
        }
        group.nodes[number] = Some(RaftNode::start(config).await.unwrap());
    }
    group.wait_until_whole().await;
    disk.fill().unwrap();
    // The file has free space in itself, which lasts for a while.
    let value = "x".repeat(100_000);
    let mut count = 0;
    let core = group.node(0).core();
    let obstacle = loop {
        if let Some(obstacle) = core.obstacle().filter(|it| it.contains("free some space")) {
            break obstacle;
        }
        set(&*group.store(1), &format!("/k/{count}"), &value).await;
        count += 1;
        assert!(count < 2000, "the disk is not full: {:?}", core.obstacle());
    };
    assert!(!obstacle.contains("::"), "it names a type: {obstacle}");
    // Its agent uses the store through the other members.
    set(&*group.store(0), "/meanwhile", "1").await;
    let read = get(&*group.store(0), "/meanwhile").await;
    assert_eq!(read.as_deref(), Some("1"));
    // It responds between its attempts, but never counts as a voter.
    let (client, deadline) = (group.client(), soon());
    loop {
        let overview = client.overview(soon()).await;
        assert_eq!(overview.majority.responding(), 2, "{overview:?}");
        if overview.problems()[0].text.contains("free some space") {
            break;
        }
        assert!(
            Instant::now() < deadline,
            "no problem names the disk: {overview:?}"
        );
    }
    disk.free().unwrap();
    eventually("a working disk", || {
        core.standing().ok().filter(|it| it.is_able())
    })
    .await;
    group.wait_until_whole().await;
    group.stop(1).await;
    for number in 0..count {
        let kept = get(&*group.store(0), &format!("/k/{number}")).await;
        assert!(kept.is_some_and(|kept| kept == value), "{number} is lost");
    }
    group.stop(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncated_file_is_replaced_by_the_data_of_the_others() {
    let mut group = TestGroup::started(3).await;
    for number in 0..20 {
        set(&*group.store(0), &format!("/k/{number}"), "kept").await;
    }
    let damaged = group.wait_for_leader().await;
    group.stop(damaged).await;
    let whole = save(&group, damaged);
    for length in [100, 5000, whole.len() / 2, whole.len() - 1] {
        restore(&group, damaged, &whole[..length]);
        let error = RaftNode::start(group.config(damaged)).await.err().unwrap();
        assert_matches!(error, RaftError::Damaged { .. });
        let text = error.to_string();
        assert!(text.contains("move the file away"), "{text}");
        assert_eq!(save(&group, damaged), &whole[..length]);
    }
    wipe(&group, damaged);
    group.start(damaged).await;
    group.wait_until_whole().await;
    group.stop((damaged + 1) % 3).await;
    for number in 0..20 {
        let kept = get(&*group.store(damaged), &format!("/k/{number}")).await;
        assert_eq!(kept.as_deref(), Some("kept"), "{number}");
    }
}
