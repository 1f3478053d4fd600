//! The configured timings take effect.

use std::time::Duration;

use primacy_config::local::RaftTimings;
use tokio::net::TcpListener;

use super::TestGroup;
use crate::handshake::Identity;
use crate::node::library_config;

const TIMINGS: RaftTimings = RaftTimings {
    append_entries_period: Duration::from_millis(70),
    min_timeout: Duration::from_millis(400),
    max_timeout: Duration::from_millis(1400),
    connection_timeout: Duration::from_millis(90),
};

#[test]
fn the_consensus_library_has_the_configured_timings() {
    let config = library_config(TIMINGS).unwrap();
    let reported = (
        config.heartbeat_interval,
        config.election_timeout_min,
        config.election_timeout_max,
    );
    assert_eq!(reported, (70, 200, 700), "halves of the whole silence");
}

#[tokio::test]
async fn a_silent_member_is_awaited_for_the_configured_time() {
    let mut config = TestGroup::new(1).config(0);
    config.timings = TIMINGS;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let dialled = Identity::new(&config, None).dial(&address).await;
    let reported = dialled.map(drop).unwrap_err().to_string();
    assert!(reported.contains("no answer within 90ms"), "{reported}");
}

mod full {
    use std::time::Duration;

    use super::super::{TestGroup, eventually, get, set};
    use crate::machine::MAX_ITEM_BYTES;

    /// Stops the leader, and waits for its successor. Each write of the two other members takes this long. With `is_second_behind`, the
    /// second of them is missing an entry, so only the first can win.
    async fn elect(write_millis: [u64; 2], is_second_behind: bool) {
        let mut group = TestGroup::started(3).await;
        group.wait_for_level().await;
        let old = group.wait_for_leader().await;
        let others = [(old + 1) % 3, (old + 2) % 3];
        if is_second_behind {
            group.cut(others[1], true);
            set(&*group.store(old), "/k", "1").await;
        }
        for (member, millis) in others.into_iter().zip(write_millis) {
            let disk = &group.node(member).core().incarnation().disk;
            *disk.write_delay.lock() = Duration::from_millis(millis);
        }
        for member in 0..3 {
            group.cut(member, true);
        }
        group.stop(old).await;
        for member in others {
            group.cut(member, false);
        }
        let what = format!("a leader with writes of {write_millis:?} ms");
        eventually(&what, || group.leader()).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_election_ends_on_slow_disks() {
        let cases = [[160, 160], [300, 300], [1000, 1000], [0, 600]];
        futures_util::future::join_all(cases.map(|millis| elect(millis, false))).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_longer_log_wins_on_slow_disks() {
        let cases = [[300, 300], [600, 0], [0, 600]];
        futures_util::future::join_all(cases.map(|millis| elect(millis, true))).await;
    }

    /// Writes and reads while each write of the two followers takes this long.
    async fn serve(write_millis: [u64; 2]) {
        let group = TestGroup::started(3).await;
        group.wait_for_level().await;
        let leader = group.wait_for_leader().await;
        let followers = [(leader + 1) % 3, (leader + 2) % 3];
        for (member, millis) in followers.into_iter().zip(write_millis) {
            let disk = &group.node(member).core().incarnation().disk;
            *disk.write_delay.lock() = Duration::from_millis(millis);
        }
        let terms = || followers.map(|it| group.node(it).status().term);
        let before = terms();
        for value in ["1", "2", "3", "4"] {
            set(&*group.store(leader), "/k", value).await;
            let read = get(&*group.store(followers[1]), "/k").await;
            assert_eq!(read.as_deref(), Some(value));
            let applied = group.node(leader).status().applied;
            let has_applied = || group.node(followers[1]).status().applied >= applied;
            eventually("a slow copy", || has_applied().then_some(())).await;
        }
        assert_eq!(terms(), before, "with writes of {write_millis:?} ms");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_follower_with_a_slow_disk_begins_no_election() {
        futures_util::future::join_all([[0, 1200], [1200, 1200]].map(serve)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_append_may_take_longer_than_a_heartbeat() {
        let group = TestGroup::started(3).await;
        // Without optimization, a member needs several heartbeat intervals to decode and store this.
        let value = "x".repeat(MAX_ITEM_BYTES - 100);
        set(&*group.store(0), "/large", &value).await;
        assert!(get(&*group.store(1), "/large").await == Some(value));
    }
}
