//! The tests that every store must pass, whatever it is made of. They panic where it breaks the contract
//! of [`Store`].
//!
//! A store's own tests make a [`Fixture`] and call the suites that it can take part in:
//! [`writes`], [`reads`], [`leases`] and [`watches`] need nothing but clients, [`transactions`] a store that has them; [`lost_answers`],
//! [`frozen_member`], [`hanging_leader`], [`leader_loss`] and [`quorum_loss`] need the hooks that make things go wrong.
//! A suite works below a prefix of its own, so that several can run on one store, but one at a time.

mod faults;
mod leases;
mod watches;
mod writes;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use primacy_dcs::{Change, Condition, Entry, Outcome, Store, StoreError, Write};
use primacy_model::{Session, Version};
use tokio::time::{Instant, sleep};

pub use faults::{frozen_member, hanging_leader, leader_loss, lost_answers, quorum_loss};
pub use leases::leases;
pub use watches::watches;
pub use writes::{reads, transactions, writes};

/// A store with several clients and fault injection.
///
/// The hooks affect the servers or the network, never the clients. Each returns once it has taken effect. The fixture chooses the member
/// numbers.
#[async_trait]
pub trait Fixture: Send + Sync {
    /// The store as seen by one of three clients, `0..3`: always the same client for the same number.
    fn client(&self, number: usize) -> Arc<dyn Store>;

    /// A short time to live that the store grants as it is, and long enough for some requests on a busy machine.
    fn ttl(&self) -> Duration {
        Duration::from_secs(4)
    }

    /// How long a key may outlive its lease, and how long the store may take to work again after a fault.
    fn recovery_timeout(&self) -> Duration {
        Duration::from_secs(20)
    }

    /// Whether a client sees that a key that another client wrote is attached to this lease.
    fn shows(&self, entry: &Entry, lease: &Session) -> bool {
        entry.lease.as_ref() == Some(lease)
    }

    /// Whether a lease exists in the store while it has no key. Otherwise, granting and renewing such a lease needs no request.
    fn stores_empty_leases(&self) -> bool {
        true
    }

    /// Starts or stops dropping the responses to this client. Its requests still arrive.
    async fn lose_answers(&self, _client: usize, _lose: bool) {
        panic!("this fixture cannot lose answers")
    }

    /// Freezes a member: it keeps its connections and does not respond.
    async fn freeze_member(&self, _member: usize) {
        panic!("this fixture cannot freeze a member")
    }

    /// Lets a frozen member go on.
    async fn thaw_member(&self, _member: usize) {
        panic!("this fixture cannot thaw a member")
    }

    /// Lets the disk of the member that leads the store hang. The member keeps its connections, and may still respond.
    async fn hang_leader(&self) {
        panic!("this fixture cannot let a disk hang")
    }

    /// Kills the store's leader. The others keep a quorum.
    async fn kill_leader(&self) {
        panic!("this fixture cannot kill the leader")
    }

    /// Stops enough members to lose the quorum. At least one remains, and every client can reach it.
    async fn lose_quorum(&self) {
        panic!("this fixture cannot lose its quorum")
    }

    /// Undoes [`Fixture::hang_leader`], [`Fixture::kill_leader`] and [`Fixture::lose_quorum`]: all members run. Need
    /// not wait until the store works again.
    async fn restore(&self) {
        panic!("this fixture cannot be restored")
    }
}

/// Time by which a call may exceed its deadline, for scheduling on a busy machine.
const SCHEDULING_MARGIN: Duration = Duration::from_secs(5);

/// The deadline of a call that is expected to succeed.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);

fn soon() -> Instant {
    Instant::now() + CALL_TIMEOUT
}

/// Returns a unique prefix.
fn scratch(suite: &str) -> String {
    format!("/conformance/{suite}-{:08x}", rand::random::<u32>())
}

fn put(key: &str, value: &str, condition: Condition) -> Write {
    let change = Change::Put {
        value: value.into(),
        lease: None,
    };
    Write {
        key: key.into(),
        change,
        condition,
    }
}

fn put_leased(key: &str, value: &str, lease: &Session) -> Write {
    let change = Change::Put {
        value: value.into(),
        lease: Some(lease.clone()),
    };
    Write {
        key: key.into(),
        change,
        condition: Condition::Always,
    }
}

fn delete(key: &str, condition: Condition) -> Write {
    Write {
        key: key.into(),
        change: Change::Delete,
        condition,
    }
}

/// Writes, and must not fail.
async fn write(store: &dyn Store, write: Write) -> Outcome {
    let what = format!("{write:?}");
    store
        .write(write, soon())
        .await
        .unwrap_or_else(|error| panic!("{what}: {error}"))
}

/// Writes, and panics unless the write is applied.
async fn done(store: &dyn Store, what: Write) -> Version {
    let text = format!("{what:?}");
    match write(store, what).await {
        Outcome::Done(version) => version,
        Outcome::ConditionFailed => panic!("{text}: the condition should have held"),
    }
}

/// Reads, and must not fail.
async fn read(store: &dyn Store, prefix: &str) -> Vec<Entry> {
    match store.read(prefix, soon()).await {
        Ok(snapshot) => snapshot.entries,
        Err(error) => panic!("cannot read {prefix}: {error}"),
    }
}

async fn value(store: &dyn Store, key: &str) -> Option<String> {
    let entries = read(store, key).await;
    let entry = entries.into_iter().find(|entry| entry.key == key)?;
    Some(String::from_utf8(entry.value).expect("the suite writes text"))
}

/// Makes a call with a deadline, and asserts that the deadline is kept.
async fn within<T, F: Future<Output = Result<T, StoreError>>>(
    time: Duration,
    what: &str,
    call: impl FnOnce(Instant) -> F,
) -> Result<T, StoreError> {
    let begin = Instant::now();
    let answer = call(begin + time).await;
    let took = begin.elapsed();
    assert!(
        took < time + SCHEDULING_MARGIN,
        "{what} had {time:?} and took {took:?}"
    );
    answer
}

/// Waits for the store to work again: tries until a write is done.
async fn until_writable(fixture: &dyn Fixture, store: &dyn Store, key: &str) {
    let limit = Instant::now() + fixture.recovery_timeout();
    loop {
        let attempt = store.write(
            put(key, "works", Condition::Always),
            Instant::now() + CALL_TIMEOUT / 5,
        );
        match attempt.await {
            Ok(_) => return,
            Err(error) if Instant::now() > limit => panic!("the store does not recover: {error}"),
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
}
