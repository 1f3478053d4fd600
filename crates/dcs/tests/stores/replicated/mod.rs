//! The fixture of a store with three real servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use primacy_conformance::Fixture;
use primacy_dcs::{Entry, Store};
use primacy_model::Session;
use primacy_testkit::servers::Servers;

pub(crate) struct Replicated<S, C> {
    pub(crate) cluster: S,
    pub(crate) clients: [Arc<C>; 3],
    /// Cuts the responses to the first client, if it uses a relay.
    pub(crate) cut: Option<Arc<AtomicBool>>,
}

/// What differs between the stores. See [`Fixture`].
#[async_trait]
pub(crate) trait Peculiarities: Sync {
    const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
    /// Whether other clients see which lease a key has, and not only that it has one.
    const SHOWS_LEASES: bool = true;

    async fn hang_disk(&self, _server: usize) {
        panic!("this store cannot let a disk hang")
    }
}

#[async_trait]
impl<S: Servers, C: Store + 'static> Fixture for Replicated<S, C>
where
    Self: Peculiarities,
{
    fn client(&self, number: usize) -> Arc<dyn Store> {
        self.clients[number].clone()
    }

    fn recovery_timeout(&self) -> Duration {
        Self::RECOVERY_TIMEOUT
    }

    fn shows(&self, entry: &Entry, lease: &Session) -> bool {
        (entry.lease.as_ref()).is_some_and(|shown| shown == lease || !Self::SHOWS_LEASES)
    }

    async fn lose_answers(&self, client: usize, lose: bool) {
        assert_eq!(client, 0, "only the first client uses the relay");
        self.cut.as_ref().unwrap().store(lose, Ordering::SeqCst);
    }

    async fn freeze_member(&self, member: usize) {
        self.cluster.freeze(member);
    }

    async fn thaw_member(&self, member: usize) {
        self.cluster.thaw(member);
    }

    async fn hang_leader(&self) {
        self.hang_disk(self.cluster.leader().await.unwrap()).await;
    }

    async fn kill_leader(&self) {
        let leader = self.cluster.leader().await.unwrap();
        self.cluster.kill(leader).unwrap();
    }

    async fn lose_quorum(&self) {
        let leader = self.cluster.leader().await.unwrap();
        self.cluster.kill(leader).unwrap();
        self.cluster.freeze((leader + 1) % 3);
    }

    async fn restore(&self) {
        for server in 0..3 {
            self.cluster.thaw(server);
            if let Ok(disk) = self.cluster.disk(server) {
                let _ = disk.thaw();
            }
        }
        self.cluster.start_all().unwrap();
    }
}
