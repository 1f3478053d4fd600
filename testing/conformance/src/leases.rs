//! A leased key exists exactly as long as its lease.

use std::time::Duration;

use primacy_dcs::{Condition, Renewal, Store, Write};
use primacy_model::Session;
use tokio::time::{Instant, sleep};

use crate::{Fixture, done, put, put_leased, read, scratch, soon, value};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Keys vanish with their lease and not before; renewing keeps them; an expired lease stays expired.
pub async fn leases(fixture: &dyn Fixture) {
    expiry(fixture).await;
    renewal(fixture).await;
    revocation(fixture).await;
    other_lease(fixture).await;
}

async fn grant(fixture: &dyn Fixture, store: &dyn Store) -> Session {
    store
        .grant_lease(fixture.ttl(), soon())
        .await
        .expect("a lease can be had")
}

/// Grants a lease that does not expire even on a slow machine.
pub(super) async fn grant_lasting(fixture: &dyn Fixture, store: &dyn Store) -> Session {
    store
        .grant_lease(fixture.ttl() + fixture.recovery_timeout(), soon())
        .await
        .expect("a lease can be had")
}

async fn renew(store: &dyn Store, lease: &Session) -> Renewal {
    store
        .renew_lease(lease, soon())
        .await
        .expect("a renewal is answered")
}

/// Without renewals the key is deleted, but not early, and the owner learns of the expiry.
async fn expiry(fixture: &dyn Fixture) {
    let (owner, other, key) = (fixture.client(0), fixture.client(1), scratch("expiry"));
    let lease = grant(fixture, &*owner).await;
    done(&*owner, put_leased(&key, "alive", &lease)).await;
    assert!(fixture.shows(&read(&*other, &key).await[0], &lease));
    let begin = Instant::now();
    assert!(matches!(
        renew(&*owner, &lease).await,
        Renewal::Renewed { .. }
    ));
    while value(&*other, &key).await.is_some() {
        assert!(
            begin.elapsed() < fixture.ttl() + fixture.recovery_timeout(),
            "the key outlives its lease"
        );
        sleep(POLL_INTERVAL).await;
    }
    assert!(
        begin.elapsed() >= fixture.ttl(),
        "expired after {:?} already",
        begin.elapsed()
    );
    assert_eq!(renew(&*owner, &lease).await, Renewal::Expired);
    let error = owner
        .write(put_leased(&key, "again", &lease), soon())
        .await
        .unwrap_err();
    assert!(
        error.is_lease_expired(),
        "a put on an expired lease must report that, not: {error}"
    );
    assert_eq!(value(&*other, &key).await, None);
    owner
        .revoke_lease(&lease, soon())
        .await
        .expect("revoking what is gone is a success");
}

async fn renewal(fixture: &dyn Fixture) {
    let (store, key) = (fixture.client(0), scratch("renewal"));
    let lease = grant(fixture, &*store).await;
    done(&*store, put_leased(&key, "alive", &lease)).await;
    let begin = Instant::now();
    while begin.elapsed() < fixture.ttl() * 2 {
        sleep(fixture.ttl() / 4).await;
        assert!(matches!(
            renew(&*store, &lease).await,
            Renewal::Renewed { .. }
        ));
        assert!(
            value(&*fixture.client(1), &key).await.is_some(),
            "a renewed lease keeps its key"
        );
    }
    store
        .revoke_lease(&lease, soon())
        .await
        .expect("a lease can be revoked");
}

async fn revocation(fixture: &dyn Fixture) {
    let (store, base) = (fixture.client(0), scratch("revocation"));
    let lease = grant_lasting(fixture, &*store).await;
    let kept = grant_lasting(fixture, &*store).await;
    for key in ["a", "b"] {
        done(&*store, put_leased(&format!("{base}/{key}"), "x", &lease)).await;
    }
    done(&*store, put_leased(&format!("{base}/kept"), "x", &kept)).await;
    store
        .revoke_lease(&lease, soon())
        .await
        .expect("a lease can be revoked");
    let left: Vec<String> = read(&*store, &base)
        .await
        .into_iter()
        .map(|e| e.key)
        .collect();
    assert_eq!(
        left,
        [format!("{base}/kept")],
        "a lease takes its keys with it and no others"
    );
    assert_eq!(renew(&*store, &lease).await, Renewal::Expired);
    store
        .revoke_lease(&kept, soon())
        .await
        .expect("a lease can be revoked");
}

/// A put moves a key to another lease, or removes its lease.
async fn other_lease(fixture: &dyn Fixture) {
    let (store, base) = (fixture.client(0), scratch("other"));
    let (moved, freed) = (format!("{base}/moved"), format!("{base}/freed"));
    let old = grant_lasting(fixture, &*store).await;
    let new = grant_lasting(fixture, &*store).await;
    let version = done(&*store, put_leased(&moved, "x", &old)).await;
    done(&*store, put_leased(&freed, "x", &old)).await;
    let moving = Write {
        condition: Condition::Version(version),
        ..put_leased(&moved, "x", &new)
    };
    done(&*store, moving).await;
    done(&*store, put(&freed, "x", Condition::Always)).await;
    store
        .revoke_lease(&old, soon())
        .await
        .expect("a lease can be revoked");
    let entries = read(&*store, &base).await;
    assert_eq!(entries.len(), 2, "neither key hangs on the old lease");
    assert_eq!(
        (&entries[0].lease, &entries[1].lease),
        (&None, &Some(new.clone()))
    );
    store
        .revoke_lease(&new, soon())
        .await
        .expect("a lease can be revoked");
    assert_eq!(value(&*store, &moved).await, None);
    assert!(value(&*store, &freed).await.is_some());
}
