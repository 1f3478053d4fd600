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
    let config = library_config(TIMINGS, true).unwrap();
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
    use super::super::{TestGroup, get, set};
    use crate::machine::MAX_ITEM_BYTES;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_append_may_take_longer_than_a_heartbeat() {
        let group = TestGroup::started(3).await;
        // Without optimization, a member needs several heartbeat intervals to decode and store this.
        let value = "x".repeat(MAX_ITEM_BYTES - 100);
        set(&*group.store(0), "/large", &value).await;
        assert!(get(&*group.store(1), "/large").await == Some(value));
    }
}
