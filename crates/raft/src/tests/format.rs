//! What release 0.1.0 has stored, and how its members and those of this release work together.

use std::assert_matches;
use std::net::TcpListener;
use std::process::Command;

use primacy_dcs::{Change, Outcome, Renewal, StoreError, Unchanged};
use primacy_model::Session;

use super::{TestGroup, eventually, get, set, soon};
use crate::disk::Disk;
use crate::members::MemberChange;

/// Release 0.1.0 has written these files: a snapshot, entries after it, and a lease of ten minutes.
const FILES: [(&str, &[u8]); 3] = [
    (
        "127.61.0.1:2380",
        include_bytes!("format1/127.61.0.1_2380.raft.gz"),
    ),
    (
        "127.61.0.2:2380",
        include_bytes!("format1/127.61.0.2_2380.raft.gz"),
    ),
    (
        "127.61.0.3:2380",
        include_bytes!("format1/127.61.0.3_2380.raft.gz"),
    ),
];

fn format_1() -> TestGroup {
    let mut group = TestGroup::new(3);
    for (number, (address, compressed)) in FILES.into_iter().enumerate() {
        let dir = group.dirs[number].path();
        let file = dir.join(format!("{}.raft", address.replace(':', "_")));
        let source = dir.join("compressed");
        std::fs::write(&source, compressed).unwrap();
        let unpacked = Command::new("gzip").arg("-dc").arg(&source).output();
        std::fs::write(file, unpacked.unwrap().stdout).unwrap();
        std::fs::remove_file(source).unwrap();
        group.addrs[number] = address.into();
    }
    group
}

async fn write_all(group: &TestGroup, key: &str) -> Result<Outcome, StoreError> {
    let absent = Unchanged {
        key: key.into(),
        version: None,
    };
    let change = Change::Put {
        value: "together".into(),
        lease: None,
    };
    let store = group.store(0);
    store
        .write_all(&[absent], &[(key.into(), change)], soon())
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn files_of_release_0_1_0_are_read_completely() {
    // The addresses are part of the files: one process at a time can use them.
    let _alone = eventually("the addresses", || {
        TcpListener::bind("127.61.0.9:2380").ok()
    })
    .await;
    let mut group = format_1();
    for number in 0..3 {
        group.start(number).await;
    }
    let read = group.store(1).read("/", soon()).await.unwrap();
    let keys: Vec<(&str, &str)> = read
        .entries
        .iter()
        .map(|entry| (&*entry.key, str::from_utf8(&entry.value).unwrap()))
        .collect();
    assert_eq!(
        keys,
        [
            ("/service/demo/config", r#"{"ttl":30,"loop_wait":10}"#),
            ("/service/demo/initialize", "7000000000000000001"),
            ("/service/demo/leader", "pg1"),
            ("/service/demo/status", r#"{"optime":30}"#),
        ]
    );
    let lease = Session("0000000000000023".into());
    assert_eq!(read.entries[2].lease.as_ref(), Some(&lease));
    let renewal = group.store(2).renew_lease(&lease, soon()).await.unwrap();
    assert_ne!(renewal, Renewal::Expired);

    // The group goes on with what this release adds, and an older one would refuse the files from then on.
    group.wait_for_level().await;
    let written = write_all(&group, "/new").await;
    assert_matches!(written, Ok(Outcome::Done(_)));
    for number in 0..3 {
        group.stop(number).await;
        let members = group.config(number).members();
        let disk = Disk::open(group.dirs[number].path(), &group.addrs[number], &members);
        assert_eq!(disk.unwrap().format().unwrap(), 2);
    }
}

/// One member is not upgraded yet.
#[tokio::test(flavor = "multi_thread")]
async fn new_features_wait_for_the_last_old_member() {
    let mut group = TestGroup::new(4);
    let new = group.addrs.pop().unwrap();
    for number in 0..3 {
        let mut config = group.config(number);
        config.level = u32::from(number < 2);
        group.nodes[number] = Some(crate::RaftNode::start(config).await.unwrap());
    }
    group.nodes.pop();
    group.wait_until_whole().await;
    set(&*group.store(0), "/k", "1").await;
    let old = group.addrs[2].clone();
    group.wait_until_behind(&old).await;
    let refused = write_all(&group, "/new").await.unwrap_err().to_string();
    assert!(refused.contains(&old), "{refused}");
    let add = MemberChange::Add(new);
    let refused = group.client().change_members(&add, soon()).await;
    let reason = refused.unwrap_err();
    assert!(reason.contains(&old), "{reason}");

    group.stop(2).await;
    group.start(2).await;
    group.wait_for_level().await;
    let written = write_all(&group, "/new").await;
    assert_matches!(written, Ok(Outcome::Done(_)));
    assert_eq!(
        get(&*group.store(2), "/new").await.as_deref(),
        Some("together")
    );
}

/// An operator goes back to the old release on one host: with a backup of its file, or without a file.
#[tokio::test(flavor = "multi_thread")]
async fn an_old_release_in_an_upgraded_group_is_named() {
    let mut group = TestGroup::started(3).await;
    group.wait_for_level().await;
    let overview = group.client().overview(soon()).await;
    assert_eq!(overview.needed_upgrade(), None);
    assert_eq!(
        overview.releases[&group.addrs[2]],
        env!("CARGO_PKG_VERSION")
    );
    let upgrade = format!(
        "{} runs an older release than the store needs: upgrade it",
        group.addrs[2]
    );
    for has_file in [true, false] {
        group.stop(2).await;
        if !has_file {
            super::group::wipe(&group, 2);
        }
        let mut config = group.config(2);
        config.level = 0;
        group.nodes[2] = Some(crate::RaftNode::start(config).await.unwrap());
        let problems = group.client().overview(soon()).await.problems();
        let texts: Vec<&str> = problems.iter().map(|it| it.text.as_str()).collect();
        assert_eq!(
            texts,
            [format!("the embedded store is incomplete: {upgrade}")]
        );
    }
    group.stop(1).await;
    let loss = group.client().overview(soon()).await.loss().unwrap();
    assert!(
        loss.text.contains(&group.addrs[1]) && loss.text.ends_with(&upgrade),
        "{loss}"
    );
}

/// Otherwise the lost host would block all membership changes forever.
#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_was_lost_before_the_upgrade_can_be_removed() {
    let mut group = TestGroup::new(3);
    for number in 0..3 {
        let mut config = group.config(number);
        config.level = u32::from(number < 2);
        group.nodes[number] = Some(crate::RaftNode::start(config).await.unwrap());
    }
    group.wait_until_whole().await;
    let old = group.addrs[2].clone();
    group.wait_until_behind(&old).await;
    let remove = MemberChange::Remove(old.clone());
    let refused = group.client().change_members(&remove, soon()).await;
    // The old member may lead, and refuses with a different message.
    let reason = refused.unwrap_err();
    assert!(reason.contains(&old), "{reason}");
    group.stop(2).await;
    group
        .client()
        .change_members(&remove, soon())
        .await
        .unwrap();
    group.wait_for_level().await;
    let written = write_all(&group, "/new").await;
    assert_matches!(written, Ok(Outcome::Done(_)));

    // It returns, still with the old release.
    let mut config = group.config(2);
    config.level = 0;
    group.nodes[2] = Some(crate::RaftNode::start(config).await.unwrap());
    group.stop(1).await;
    group.start(1).await;
    set(&*group.store(0), "/k", "goes on").await;
    assert_eq!(
        group.client().store().members(soon()).await.unwrap().len(),
        2
    );
}
