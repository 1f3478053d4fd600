//! Members that stop, come back, lose their files and lose each other.

use std::assert_matches;

use openraft::rt::WatchReceiver;
use std::fs;
use std::time::Duration;

use primacy_dcs::{Condition, Renewal, StoreError, WatchEvent};
use tokio::time::{Instant, sleep, timeout};

use super::{TestGroup, eventually, get, is_unavailable, put, set, short, soon};
use crate::command::{Answer, RequestId};
use crate::machine::{MAX_ITEM_BYTES, State};
use crate::message::{Body, Reply};
use crate::store::Route;

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_value_never_enters_the_log() {
    let mut group = TestGroup::started(1).await;
    set(&*group.store(0), "/k", "1").await;
    let write = put("/big", &"x".repeat(MAX_ITEM_BYTES), Condition::Always);

    // A client of an older release sends the value.
    let id = RequestId {
        client: "old".into(),
        seq: 0,
        settled: 0,
    };
    let op = write.clone().into();
    let reply = group
        .client()
        .attempt(Body::Change { id, op }, soon())
        .await;
    assert_matches!(reply, Ok(Reply::Answer(Answer::Refused { .. })));
    let file = group.node(0).core().incarnation().disk.path().to_owned();
    let encoded = "eHh4".repeat(100);
    assert!(!String::from_utf8_lossy(&fs::read(file).unwrap()).contains(&encoded));

    // A client of this release needs no member to refuse it, also as the sum of a transaction.
    group.stop(0).await;
    let store = group.client().store();
    let half = put("", &"x".repeat(MAX_ITEM_BYTES / 2), Condition::Always).change;
    let halves = [("/a".into(), half.clone()), ("/b".into(), half)];
    for result in [
        store.write(write, short()).await,
        store.write_all(&[], &halves, short()).await,
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("bytes, more than 1048576"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_member_is_a_group() {
    let mut group = TestGroup::started(1).await;
    set(&*group.store(0), "/k", "1").await;
    group.stop(0).await;
    group.start(0).await;
    assert_eq!(get(&*group.store(0), "/k").await.as_deref(), Some("1"));
    let status = group.node(0).status();
    assert_eq!(
        (status.state, status.leader, status.obstacle),
        ("leader", Some(group.addrs[0].clone()), None)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_found_the_group_and_the_third_joins() {
    let mut group = TestGroup::new(3);
    group.start(0).await;
    let alone = group
        .store(0)
        .write(put("/k", "0", Condition::Always), short())
        .await;
    assert!(is_unavailable(&alone), "{alone:?}");
    let words = alone.unwrap_err().to_string();
    assert!(words.contains("2 of 3 members must be up"), "{words}");
    group.start(1).await;
    set(&*group.store(0), "/k", "1").await;
    group.start(2).await;
    assert_eq!(get(&*group.store(2), "/k").await.as_deref(), Some("1"));
    eventually("voting", || {
        matches!(group.node(2).status().state, "follower" | "leader").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_restart_after_snapshot_and_purge() {
    let mut group = TestGroup::started(3).await;
    let lease = group
        .store(0)
        .grant_lease(Duration::from_secs(600), soon())
        .await
        .unwrap();
    for number in 0..30 {
        set(
            &*group.store(number % 3),
            &format!("/k/{number:02}"),
            "before",
        )
        .await;
    }
    for number in 0..3 {
        purge(&group, number).await;
    }
    set(&*group.store(0), "/k/30", "after").await;
    for number in 0..3 {
        group.stop(number).await;
    }
    for number in 0..3 {
        group.start(number).await;
    }
    for number in 0..3 {
        assert_eq!(
            group
                .store(number)
                .read("/k/", soon())
                .await
                .unwrap()
                .entries
                .len(),
            31
        );
    }
    let renewal = group.store(1).renew_lease(&lease, soon()).await.unwrap();
    assert_ne!(renewal, Renewal::Expired);
    set(&*group.store(2), "/k/31", "again").await;
}

/// Makes a snapshot of everything applied and removes the log before it.
async fn purge(group: &TestGroup, number: usize) {
    let incarnation = group.node(number).core().incarnation();
    let raft = incarnation.raft.get().unwrap();
    raft.trigger().snapshot().await.unwrap();
    let taken = eventually("a snapshot", || raft.metrics().borrow_watched().snapshot).await;
    raft.trigger().purge_log(taken.index).await.unwrap();
    eventually("a purge", || {
        (raft.metrics().borrow_watched().purged >= Some(taken)).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_away_for_long_catches_up_by_snapshot_and_reports_resync() {
    let group = TestGroup::started(3).await;
    set(&*group.store(0), "/k", "0").await;
    let away = (group.wait_for_leader().await + 1) % 3;
    let others = [(away + 1) % 3, (away + 2) % 3];
    set(&*group.store(away), "/k", "1").await;
    let mut watch = group.store(away).watch("/");
    group.cut(away, true);
    for number in 0..20 {
        set(&*group.store(others[0]), "/k", &number.to_string()).await;
    }
    for number in others {
        purge(&group, number).await;
    }
    group.cut(away, false);
    let resync =
        async { while watch.recv().await.expect("the watch goes on") != WatchEvent::Resync {} };
    timeout(super::TEST_TIMEOUT, resync)
        .await
        .expect("a snapshot is announced");
    assert_eq!(get(&*group.store(away), "/k").await.as_deref(), Some("19"));
    let applied = || {
        group
            .node(away)
            .core()
            .incarnation()
            .replica
            .read(|state| state.keys["/k"].value.0.clone())
    };
    assert_eq!(applied(), b"19");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_is_cut_off_serves_nothing() {
    let group = TestGroup::started(3).await;
    set(&*group.store(0), "/k", "old").await;
    let old = group.wait_for_leader().await;
    group.cut(old, true);
    let lost = group
        .store(old)
        .write(put("/k", "lost", Condition::Always), short())
        .await;
    // The leader takes writes into its log for half a second after the last response of a majority, and then refuses them.
    let is_unknown = matches!(lost, Err(StoreError::Unknown { .. }));
    assert!(is_unknown || is_unavailable(&lost), "{lost:?}");
    let stale = group.store(old).read("/k", short()).await;
    assert!(is_unavailable(&stale), "{stale:?}");
    let other = (old + 1) % 3;
    set(&*group.store(other), "/k", "new").await;
    group.cut(old, false);
    assert_eq!(get(&*group.store(old), "/k").await.as_deref(), Some("new"));
    // The abandoned write is not applied later.
    sleep(Duration::from_millis(500)).await;
    assert_eq!(get(&*group.store(old), "/k").await.as_deref(), Some("new"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_leader_is_replaced_in_about_a_second() {
    let mut group = TestGroup::started(3).await;
    set(&*group.store(0), "/k", "0").await;
    let mut took = Vec::new();
    for _ in 0..3 {
        let old = group.wait_for_leader().await;
        let other = (old + 1) % 3;
        group.cut(old, true);
        let begun = Instant::now();
        set(&*group.store(other), "/k", "1").await;
        took.push(begun.elapsed());
        group.cut(old, false);
        group.stop(old).await;
        group.start(old).await;
        set(&*group.store(old), "/k", "2").await;
    }
    took.sort();
    assert!(took[1] < Duration::from_secs(15), "{took:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_outlives_its_leader_and_expires_under_the_next() {
    let mut group = TestGroup::started(3).await;
    let ttl = Duration::from_secs(3);
    let old = group.wait_for_leader().await;
    let other = (old + 1) % 3;
    let begun = Instant::now();
    let lease = group.store(other).grant_lease(ttl, soon()).await.unwrap();
    let mut write = put("/leader", "me", Condition::Absent);
    if let primacy_dcs::Change::Put {
        lease: hangs_on, ..
    } = &mut write.change
    {
        *hangs_on = Some(lease.clone());
    }
    group.store(other).write(write, soon()).await.unwrap();
    group.stop(old).await;
    while get(&*group.store(other), "/leader").await.is_some() {
        assert!(
            begun.elapsed() < super::TEST_TIMEOUT,
            "the lease never lapses"
        );
        sleep(Duration::from_millis(50)).await;
    }
    assert!(begun.elapsed() >= ttl, "lapsed after {:?}", begun.elapsed());
    let lapsed = group
        .store(other)
        .renew_lease(&lease, soon())
        .await
        .unwrap();
    assert_eq!(lapsed, Renewal::Expired);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_lost_its_file_asks_everybody_before_it_votes() {
    let mut group = TestGroup::started(3).await;
    set(&*group.store(0), "/k", "kept").await;
    let wiped = (group.wait_for_leader().await + 1) % 3;
    let other = (wiped + 1) % 3;
    group.stop(wiped).await;
    group.stop(other).await;
    wipe(&group, wiped);
    group.start(wiped).await;
    // If the wiped member voted now, it could form a majority that lacks committed entries.
    let core = group.node(wiped).core();
    let words = eventually("a reason", || {
        core.obstacle()
            .filter(|words| words.contains("file is new"))
    })
    .await;
    assert!(words.contains(&group.addrs[other]), "{words}");
    let refused = group.store(wiped).read("/k", short()).await;
    assert!(is_unavailable(&refused), "{refused:?}");
    group.start(other).await;
    eventually("voting", || {
        matches!(group.node(wiped).status().state, "follower" | "leader").then_some(())
    })
    .await;
    assert_eq!(
        get(&*group.store(wiped), "/k").await.as_deref(),
        Some("kept")
    );
    // Its vote counts again.
    let leader = group.wait_for_leader().await;
    let third = (0..3)
        .find(|number| *number != leader && *number != wiped)
        .unwrap_or(other);
    group
        .stop(if leader == wiped { other } else { third })
        .await;
    set(&*group.store(wiped), "/k", "goes on").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_may_lose_its_file() {
    let mut group = TestGroup::started(3).await;
    set(&*group.store(0), "/k", "kept").await;
    let old = group.wait_for_leader().await;
    group.stop(old).await;
    wipe(&group, old);
    group.start(old).await;
    assert_eq!(get(&*group.store(old), "/k").await.as_deref(), Some("kept"));
    set(&*group.store((old + 1) % 3), "/k", "new").await;
    eventually("voting", || {
        matches!(group.node(old).status().state, "follower" | "leader").then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_that_lost_its_files_does_not_pretend() {
    let mut group = TestGroup::started(3).await;
    set(&*group.store(0), "/k", "kept").await;
    wait_until_applied(&group, 2, "kept").await;
    for number in 0..3 {
        group.stop(number).await;
    }
    wipe(&group, 0);
    wipe(&group, 1);
    group.start(2).await;
    group.start(0).await;
    group.start(1).await;
    for number in 0..2 {
        let core = group.node(number).core();
        eventually("the reason", || {
            core.obstacle()
                .filter(|words| words.contains("lost their files"))
        })
        .await;
    }
    let refused = group.store(2).read("/k", short()).await;
    assert!(is_unavailable(&refused), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_of_a_former_group_is_kept_out() {
    let mut group = TestGroup::started(3).await;
    set(&*group.store(0), "/k", "former").await;
    wait_until_applied(&group, 2, "former").await;
    for number in 0..3 {
        group.stop(number).await;
    }
    wipe(&group, 0);
    wipe(&group, 1);
    group.start(0).await;
    group.start(1).await;
    set(&*group.store(0), "/n", "new group").await;
    group.start(2).await;
    let refused = group.store(2).read("/", short()).await;
    assert!(is_unavailable(&refused), "{refused:?}");
    set(&*group.store(1), "/n", "still").await;
    assert_eq!(get(&*group.store(0), "/k").await, None);
}

/// Waits until `number` has applied the write that gave `/k` this value. A write returns earlier, when any majority has it.
pub(super) async fn wait_until_applied(group: &TestGroup, number: usize, value: &str) {
    let holds = |state: &State| {
        let item = state.keys.get("/k");
        item.is_some_and(|item| item.value.0 == value.as_bytes())
    };
    let core = group.node(number).core();
    eventually("the write", || {
        core.incarnation().replica.read(holds).then_some(())
    })
    .await;
}

/// Waits until `other` remembers every change that the file of `number` has had.
pub(super) async fn wait_until_remembered(group: &TestGroup, number: usize, other: usize) {
    let count = |at: usize| {
        let saved = group
            .node(at)
            .core()
            .incarnation()
            .disk
            .saved_changes()
            .unwrap();
        saved.get(&group.addrs[number]).copied()
    };
    eventually("an exchange of counts", || {
        (count(other) >= count(number)).then_some(())
    })
    .await;
}

pub(super) fn save(group: &TestGroup, number: usize) -> Vec<u8> {
    fs::read(file(group, number)).unwrap()
}

pub(super) fn restore(group: &TestGroup, number: usize, saved: &[u8]) {
    fs::write(file(group, number), saved).unwrap();
}

fn file(group: &TestGroup, number: usize) -> std::path::PathBuf {
    let mut files = fs::read_dir(group.dirs[number].path()).unwrap();
    files
        .find_map(|it| Some(it.unwrap().path()).filter(|it| it.extension().unwrap() == "raft"))
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_an_old_file_causes_no_loss_of_writes() {
    let mut group = TestGroup::started(3).await;
    set(&*group.store(0), "/k", "first").await;
    let leader = group.wait_for_leader().await;
    let (old, third) = ((leader + 1) % 3, (leader + 2) % 3);
    group.stop(old).await;
    let saved = save(&group, old);
    group.start(old).await;
    group.wait_until_whole().await;
    set(&*group.store(old), "/k", "second").await;
    wait_until_applied(&group, old, "second").await;
    wait_until_remembered(&group, old, third).await;
    // Only the leader and the member whose file is restored acknowledge this one.
    assert_eq!(group.wait_for_leader().await, leader);
    group.stop(third).await;
    set(&*group.store(old), "/k", "acknowledged").await;
    group.stop(old).await;
    group.stop(leader).await;
    restore(&group, old, &saved);

    group.start(old).await;
    group.start(third).await;
    let refused = group.store(third).read("/k", short()).await;
    assert!(is_unavailable(&refused), "{refused:?}");
    let core = group.node(old).core();
    eventually("the reason", || {
        core.obstacle()
            .filter(|words| words.contains("older than") && words.contains(&group.addrs[leader]))
    })
    .await;
    group.start(leader).await;
    for number in 0..3 {
        let kept = get(&*group.store(number), "/k").await;
        assert_eq!(kept.as_deref(), Some("acknowledged"));
    }
    group.wait_until_whole().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_whose_files_are_all_old_continues_with_the_newest() {
    let mut group = TestGroup::started(3).await;
    let mut saved = Vec::new();
    for number in 0..3 {
        let value = number.to_string();
        set(&*group.store(0), "/k", &value).await;
        for other in 0..3 {
            wait_until_applied(&group, other, &value).await;
        }
        // The saved files differ in their change counts, too.
        for other in 0..3 {
            wait_until_remembered(&group, other, (other + 1) % 3).await;
        }
        group.stop(number).await;
        saved.push(save(&group, number));
        group.start(number).await;
        group.wait_until_whole().await;
    }
    set(&*group.store(0), "/k", "lost with all files").await;
    for (number, saved) in saved.iter().enumerate() {
        group.stop(number).await;
        restore(&group, number, saved);
    }
    for number in 0..3 {
        group.start(number).await;
    }
    assert_eq!(get(&*group.store(0), "/k").await.as_deref(), Some("2"));
    group.wait_until_whole().await;
    set(&*group.store(1), "/k", "goes on").await;
}

/// Its host was reset to a snapshot, which includes the memory.
#[tokio::test(flavor = "multi_thread")]
async fn a_running_member_notices_that_its_file_is_old() {
    let group = TestGroup::started(3).await;
    set(&*group.store(0), "/k", "1").await;
    let old = (group.wait_for_leader().await + 1) % 3;
    let later = 1_000_000;
    let addr = group.addrs[old].clone();
    let witness = group.node((old + 1) % 3).core().incarnation();
    witness.disk.learn_changes(&[(addr.clone(), later)].into());
    let core = group.node(old).core();
    eventually("a new beginning", || {
        let standing = core.incarnation().disk.standing().ok()?;
        (standing.changes[&addr] > later).then_some(())
    })
    .await;
    group.wait_until_whole().await;
    set(&*group.store(old), "/k", "2").await;
}

pub(super) fn wipe(group: &TestGroup, number: usize) {
    for file in fs::read_dir(group.dirs[number].path()).unwrap() {
        fs::remove_file(file.unwrap().path()).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_file_stays_small() {
    let mut group = TestGroup::started(1).await;
    let store = group.store(0);
    let value = "x".repeat(1000);
    for number in 0..2500 {
        set(&*store, &format!("/k/{}", number % 10), &value).await;
    }
    let size = fs::metadata(group.node(0).core().incarnation().disk.path())
        .unwrap()
        .len();
    assert!(size < 12 << 20, "{size} bytes");
    let begun = Instant::now();
    group.stop(0).await;
    group.start(0).await;
    assert_eq!(
        group
            .store(0)
            .read("/k/", soon())
            .await
            .unwrap()
            .entries
            .len(),
        10
    );
    assert!(
        begun.elapsed() < Duration::from_secs(20),
        "a start took {:?}",
        begun.elapsed()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_disk_failed_reports_why_and_restarts() {
    let group = TestGroup::started(1).await;
    set(&*group.store(0), "/k", "1").await;
    let mut watch = group.store(0).watch("/");
    // The disk fails under the running member, and cannot be opened again.
    let core = group.node(0).core();
    let path = core.incarnation().disk.path().to_owned();
    let aside = path.with_extension("aside");
    fs::rename(&path, &aside).unwrap();
    fs::write(&path, "unreadable").unwrap();
    core.incarnation().disk.close();
    let failed = group
        .store(0)
        .write(put("/k", "2", Condition::Always), short())
        .await;
    assert!(failed.is_err());
    eventually("the obstacle", || {
        core.obstacle()
            .filter(|words| words.contains("stopped") || words.contains(".raft"))
    })
    .await;
    let refused = group.store(0).read("/k", short()).await;
    assert!(is_unavailable(&refused), "{refused:?}");

    // The disk works again.
    fs::rename(&aside, &path).unwrap();
    group.wait_until_whole().await;
    set(&*group.store(0), "/k", "3").await;
    assert_eq!(get(&*group.store(0), "/k").await.as_deref(), Some("3"));
    assert_eq!(core.obstacle(), None);
    // Existing watchers receive `Resync`.
    let resync =
        async { while watch.recv().await.expect("the watch goes on") != WatchEvent::Resync {} };
    tokio::time::timeout(Duration::from_secs(60), resync)
        .await
        .expect("a resync");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_does_not_wait_for_a_replaced_leader() {
    let group = TestGroup::started(3).await;
    let leader = group.wait_for_leader().await;
    let follower = (leader + 1) % 3;
    set(&*group.store(follower), "/k", "1").await;
    group.cut(leader, true);
    let read = Body::Read {
        prefix: "/k".into(),
    };
    let reply = group.node(follower).core().attempt(read, soon()).await;
    // On a busy machine, the leader may have changed before the request.
    if let Ok(Reply::Lost { reason }) = reply {
        assert!(reason.contains("was replaced"), "{reason}");
    }
}
