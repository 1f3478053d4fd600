//! A voter drops all packets.

use std::assert_matches;

use primacy_dcs::{Condition, Outcome, WatchEvent};
use tokio::time::{Instant, timeout_at};

use super::{TestGroup, put, set, short, soon};
use crate::command::{Answer, RequestId};
use crate::message::{Body, Call, Reply};

#[tokio::test(flavor = "multi_thread")]
async fn a_host_without_a_vote_writes_and_watches_without_any_one_voter() {
    let mut group = TestGroup::started(3).await;
    let outside = group.start_outside().await;
    let store = group.store(outside);
    for silent in 0..3 {
        group.cut(silent, true);
        let key = format!("/k/{silent}");
        // A second application would fail the condition.
        let result = store
            .write(put(&key, "once", Condition::Absent), soon())
            .await;
        assert_matches!(result, Ok(Outcome::Done(_)));

        let (mut events, deadline) = (store.watch(&key), soon());
        loop {
            set(&*group.store((silent + 1) % 3), &key, "changed").await;
            if let Ok(Some(WatchEvent::Put(_))) = timeout_at(short(), events.recv()).await {
                break;
            }
            assert!(Instant::now() < deadline, "the watch reports no change");
        }
        group.cut(silent, false);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_copies_of_a_request_take_one_entry() {
    let group = TestGroup::started(1).await;
    group.wait_for_level().await;
    let core = group.node(0).core();
    let id = RequestId {
        client: "test".into(),
        seq: 0,
        settled: 0,
    };
    let _waiting_copy = core.proposals.answer_to(&id);
    let op = put("/k", "v", Condition::Always).into();
    let call = Call {
        body: Body::Change { id, op },
        forwarded: false,
        group: None,
    };
    let last = || core.standing().unwrap().last_log.unwrap().index;
    let before = last();
    for _ in 0..3 {
        let reply = core.call(call.clone(), soon()).await;
        assert_matches!(reply, Reply::Answer(Answer::Done { .. }));
    }
    assert_eq!(last(), before + 1);
}
