use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use async_trait::async_trait;
use primacy_dcs::{MemoryStore, Snapshot, Store, WatchEvent, Write};
use primacy_ha::{Event, RenewalResult};
use primacy_model::{MemberData, Status};
use tokio::sync::mpsc;

use super::*;

const TTL: Duration = Duration::from_secs(20);
const LOOP_WAIT: Duration = Duration::from_secs(5);

fn soon() -> Instant {
    Instant::now() + TTL
}

fn at(position: u64) -> MemberData {
    MemberData {
        xlog_location: Some(primacy_model::Lsn(position)),
        ..MemberData::default()
    }
}

#[tokio::test(start_paused = true)]
async fn member_keys_do_not_extend_the_leader_lease() {
    for leads in [false, true] {
        let store = ClusterStore::new(MemoryStore::new(), "service", "demo");
        let leases = StoreKeys::leases(store.clone(), "pg1".into());
        assert!(
            leases
                .acquire(KeyWrite::CreateLeader, TTL, soon())
                .await
                .unwrap()
        );
        for second in 0..=21 {
            leases
                .publish(at(second), None, leads, TTL, soon())
                .await
                .unwrap();
            let read = leases.view(Some(LOOP_WAIT), soon()).await;
            assert!(!matches!(read, Event::ClusterRead(Err(_))));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let cluster = store.read(soon()).await.unwrap();
        assert!(cluster.member("pg1").is_some(), "leads: {leads}");
        assert_eq!(cluster.leader, None, "leads: {leads}");
        // A renewal alone does not restore an expired key.
        assert_eq!(
            leases.renew(false, TTL, soon()).await,
            RenewalResult::Expired
        );
    }
}

#[tokio::test(start_paused = true)]
async fn lease_adopt_needs_an_existing_key() {
    let store = ClusterStore::new(MemoryStore::new(), "service", "demo");
    let before = StoreKeys::leases(store.clone(), "pg1".into());
    assert!(
        before
            .acquire(KeyWrite::CreateLeader, TTL, soon())
            .await
            .unwrap()
    );
    let leases = StoreKeys::leases(store.clone(), "pg1".into());
    assert_eq!(
        leases.renew(true, TTL, soon()).await,
        RenewalResult::Renewed
    );
    assert!(store.read(soon()).await.unwrap().leader.is_some());

    leases.release(None, soon()).await.unwrap();
    assert_eq!(
        leases.renew(true, TTL, soon()).await,
        RenewalResult::Expired
    );
    assert_eq!(store.read(soon()).await.unwrap().leader, None);
    // A leader that relied on failsafe promises creates the key again.
    assert_eq!(
        leases.renew(false, TTL, soon()).await,
        RenewalResult::Renewed
    );
    assert!(store.read(soon()).await.unwrap().leader.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_member_that_led_stays_one() {
    let store = ClusterStore::new(MemoryStore::new(), "service", "demo");
    let leases = StoreKeys::leases(store.clone(), "pg1".into());
    leases
        .publish(at(1), None, false, TTL, soon())
        .await
        .unwrap();
    assert!(
        leases
            .acquire(KeyWrite::CreateLeader, TTL, soon())
            .await
            .unwrap()
    );
    leases
        .publish(at(1), None, true, TTL, soon())
        .await
        .unwrap();
    let cluster = store.read(soon()).await.unwrap();
    let shared = cluster.leader.as_ref().unwrap().session.clone();
    assert_eq!(cluster.member("pg1").unwrap().session, shared);

    leases.release(None, soon()).await.unwrap();
    for _ in 0..10 {
        tokio::time::sleep(LOOP_WAIT).await;
        leases
            .publish(at(1), None, false, TTL, soon())
            .await
            .unwrap();
    }
    let cluster = store.read(soon()).await.unwrap();
    assert_eq!(cluster.leader, None);
    assert!(cluster.member("pg1").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_member_with_nothing_to_write_sends_one_request_per_loop() {
    for leads in [false, true] {
        let store = Arc::new(Counting {
            store: MemoryStore::new(),
            requests: AtomicU32::new(0),
        });
        let cluster = ClusterStore::new(store.clone(), "service", "demo");
        let other = StoreKeys::leases(
            ClusterStore::new(store.store.client(), "service", "demo"),
            "pg2".into(),
        );
        let mut watch = cluster.watch();
        let mut hear = async |leases: &Leases<StoreKeys>| {
            tokio::time::sleep(LOOP_WAIT / 2).await;
            while let Ok(event) = watch.try_recv() {
                leases.keys().watched(event);
            }
        };
        let leases = StoreKeys::leases(cluster, "pg1".into());
        if leads {
            assert!(
                leases
                    .acquire(KeyWrite::CreateLeader, TTL, soon())
                    .await
                    .unwrap()
            );
        }
        // A pass of the machine that has nothing new to publish.
        let pass = async || {
            let before = store.requests.load(Ordering::Relaxed);
            if leads {
                assert_eq!(
                    leases.renew(false, TTL, soon()).await,
                    RenewalResult::Renewed
                );
            }
            let view = leases.view(Some(LOOP_WAIT), soon()).await;
            leases
                .publish(at(1), None, leads, TTL, soon())
                .await
                .unwrap();
            tokio::time::sleep(LOOP_WAIT / 2).await;
            let requests = store.requests.load(Ordering::Relaxed) - before;
            (view, requests)
        };
        for _ in 0..3 {
            hear(&leases).await;
            pass().await;
        }
        for _ in 0..5 {
            hear(&leases).await;
            assert!(
                matches!(pass().await, (Event::ClusterUnchanged, 1)),
                "leads: {leads}"
            );
        }

        for position in 1..5 {
            other
                .publish(at(position), None, false, TTL, soon())
                .await
                .unwrap();
            hear(&leases).await;
            let (view, requests) = pass().await;
            let now = other.keys().store.read(soon()).await.unwrap();
            assert!(
                matches!((view, requests), (Event::ClusterFollowed(view), 1) if view == now),
                "leads: {leads}"
            );
        }

        // The watch is late.
        other
            .publish(at(5), None, false, TTL, soon())
            .await
            .unwrap();
        let read = async |why: &str| {
            let (view, _) = pass().await;
            let now = other.keys().store.read(soon()).await.unwrap();
            assert!(
                matches!(view, Event::ClusterRead(Ok(view)) if view == now),
                "leads: {leads}, {why}"
            );
        };
        read("the watch is late").await;
        hear(&leases).await;
        assert!(
            matches!(pass().await, (Event::ClusterUnchanged, 1)),
            "leads: {leads}"
        );

        leases.keys().watched(WatchEvent::Resync);
        read("the watch has a gap").await;
        let absent = Expected::Absent;
        let written = other
            .keys()
            .store
            .write_failover("{}", absent, soon())
            .await;
        assert!(written.is_ok());
        hear(&leases).await;
        read("the operator asks for something").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_publishes_its_position_in_one_request() {
    let store = Arc::new(Counting {
        store: MemoryStore::new(),
        requests: AtomicU32::new(0),
    });
    let leases = StoreKeys::leases(
        ClusterStore::new(store.clone(), "service", "demo"),
        "pg1".into(),
    );
    let other = ClusterStore::new(store.store.client(), "service", "demo");
    assert!(
        leases
            .acquire(KeyWrite::CreateLeader, TTL, soon())
            .await
            .unwrap()
    );
    let publish = async |position: u64| {
        let before = store.requests.load(Ordering::Relaxed);
        let status = Status {
            optime: primacy_model::Lsn(position),
            ..Status::default()
        };
        let reported = leases.publish(at(position), Some(status), true, TTL, soon());
        reported.await.unwrap();
        store.requests.load(Ordering::Relaxed) - before
    };
    let reported = async || {
        let cluster = other.read(soon()).await.unwrap();
        let member = cluster.member("pg1").unwrap();
        (
            cluster.status.optime.0,
            member.data.xlog_location.unwrap().0,
        )
    };
    // The member key has no lease yet.
    publish(1).await;
    for position in 2..5 {
        assert_eq!(publish(position).await, 1);
        assert_eq!(reported().await, (position, position));
    }
    // The member's position is published already.
    leases
        .publish(at(5), None, true, TTL, soon())
        .await
        .unwrap();
    assert_eq!(publish(5).await, 1);
    assert_eq!(reported().await, (5, 5));
    // Another member leads.
    other.release_leader(&"pg1".into(), soon()).await.unwrap();
    publish(6).await;
    assert_eq!(reported().await, (5, 6));
}

#[tokio::test(start_paused = true)]
async fn a_release_waits_for_earlier_writes_and_a_write_of_sync_does_not() {
    use primacy_ha::{StepOutcome, StoreStep};
    let store = ClusterStore::new(MemoryStore::new(), "service", "demo");
    let leases = StoreKeys::leases(store, "pg1".into());
    let earlier = leases.turn().await;
    let queue = |step| Arc::clone(&leases).queue_step(step, TTL, Default::default(), soon());
    assert_eq!(
        queue(StoreStep::WriteSync(Default::default())).await,
        StepOutcome::Done
    );
    let mut release = Box::pin(queue(StoreStep::ReleaseLeader { optime: None }));
    assert!(tokio::time::timeout(LOOP_WAIT, &mut release).await.is_err());
    drop(earlier);
    assert_eq!(release.await, StepOutcome::Done);
}

struct Counting {
    store: Arc<MemoryStore>,
    requests: AtomicU32,
}

impl Counting {
    fn counted(&self) -> &MemoryStore {
        self.requests.fetch_add(1, Ordering::Relaxed);
        &self.store
    }
}

#[async_trait]
impl Store for Counting {
    async fn read(&self, prefix: &str, deadline: Instant) -> Result<Snapshot, StoreError> {
        self.counted().read(prefix, deadline).await
    }

    async fn write(&self, write: Write, deadline: Instant) -> Result<Outcome, StoreError> {
        self.counted().write(write, deadline).await
    }

    async fn write_both(
        &self,
        conditional: Write,
        always: Write,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let store = self.counted();
        store.write_both(conditional, always, deadline).await
    }

    async fn grant_lease(&self, ttl: Duration, by: Instant) -> Result<Session, StoreError> {
        self.counted().grant_lease(ttl, by).await
    }

    async fn renew_lease(
        &self,
        lease: &Session,
        by: Instant,
    ) -> Result<primacy_dcs::Renewal, StoreError> {
        self.counted().renew_lease(lease, by).await
    }

    async fn revoke_lease(&self, lease: &Session, by: Instant) -> Result<(), StoreError> {
        self.counted().revoke_lease(lease, by).await
    }

    async fn delete_prefix(&self, prefix: &str, by: Instant) -> Result<(), StoreError> {
        self.counted().delete_prefix(prefix, by).await
    }

    fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent> {
        self.store.watch(prefix)
    }

    fn kind(&self) -> &'static str {
        "counted"
    }
}
