//! The long poll of routers.

use serde_json::json;

use super::bench::{Bench, section};
use super::*;

async fn poll(bench: &Bench, seen: &Value) -> Value {
    let request = json!({"v": 1, "router": "a", "address": "10.0.0.5:5000", "seen": seen});
    let (code, text) = bench.ask("POST", "/routing", Some(request)).await;
    assert_eq!(code, 200, "{text}");
    serde_json::from_str(&text).unwrap()
}

#[tokio::test]
async fn the_claim_lasts_during_a_stop_and_ends_with_the_lease() {
    let bench = Bench::new(primary(), section()).await;
    let first = poll(&bench, &Value::Null).await;
    assert_eq!(first["leader"], true);
    assert!(first["lease_ms"].as_u64() > Some(0), "{first}");
    assert_eq!(first["routers"], json!(["10.0.0.5:5000"]));

    let stopping = primary().with(|it| it.state = State::Stopping);
    bench.published.send_replace(Arc::new(stopping.clone()));
    assert_eq!(poll(&bench, &first["seq"]).await["seq"], first["seq"]);

    let release = async {
        while !bench.ask("GET", "/routing", None).await.1.contains("5000") {}
        let released = stopping.with(|it| it.lease_until = None);
        bench.published.send_replace(Arc::new(released));
    };
    let (last, ()) = tokio::join!(poll(&bench, &first["seq"]), release);
    assert_eq!(last["leader"], false);
    assert_eq!(last["lease_ms"], Value::Null);
}

#[tokio::test]
async fn only_a_seal_against_a_silent_leader_is_reported() {
    let sealed = replica().with(|it| it.sealed = Some(Version(7)));
    let bench = Bench::new(sealed.clone(), section()).await;
    let response = poll(&bench, &Value::Null).await;
    assert_eq!(response["sealed"], false);
    assert_eq!(response["readable"], true);
    let silent = sealed.with(|it| it.leader_silent_since = Some(Instant::now()));
    bench.published.send_replace(Arc::new(silent));
    assert_eq!(poll(&bench, &response["seq"]).await["sealed"], true);
}

#[test]
fn open_polls_are_limited() {
    use crate::routers::{MAX_POLLS, Routers};

    let routers = Routers::default();
    let poll = || routers.poll(Default::default(), [127, 0, 0, 1].into());
    let mut open: Vec<_> = std::iter::from_fn(poll).take(2 * MAX_POLLS).collect();
    assert_eq!(open.len(), MAX_POLLS);
    open.pop();
    assert!(poll().is_some());
}
