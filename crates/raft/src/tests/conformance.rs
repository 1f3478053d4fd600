//! The store's contract, faults included.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use primacy_conformance::{
    Fixture, frozen_member, hanging_leader, leader_loss, leases, lost_answers, quorum_loss, reads,
    transactions, watches, writes,
};
use primacy_dcs::Store;
use primacy_testkit::{Disk, Scratch};
use tokio::sync::Mutex;

use super::TestGroup;
use crate::{RaftClient, RaftNode};

/// Three members, and three clients: outside the group, or the members' own.
struct Three {
    group: Mutex<TestGroup>,
    stores: Vec<Arc<dyn Store>>,
    clients: Vec<RaftClient>,
}

impl Three {
    /// Each client uses its own member.
    async fn inside() -> Three {
        let group = TestGroup::started(3).await;
        let stores = (0..3).map(|number| group.store(number)).collect();
        Three {
            group: Mutex::new(group),
            stores,
            clients: Vec::new(),
        }
    }

    /// Each client uses any member that responds.
    async fn outside() -> Three {
        let group = TestGroup::started(3).await;
        let clients: Vec<_> = (0..3).map(|_| group.client()).collect();
        let stores = clients.iter().map(RaftClient::store).collect();
        Three {
            group: Mutex::new(group),
            stores,
            clients,
        }
    }
}

#[async_trait]
impl Fixture for Three {
    fn client(&self, number: usize) -> Arc<dyn Store> {
        self.stores[number].clone()
    }

    fn recovery_timeout(&self) -> Duration {
        Duration::from_secs(30)
    }

    async fn lose_answers(&self, client: usize, lose: bool) {
        self.clients[client].faults().set(false, lose);
    }

    async fn freeze_member(&self, member: usize) {
        self.group.lock().await.cut(member, true);
    }

    async fn thaw_member(&self, member: usize) {
        self.group.lock().await.cut(member, false);
    }

    async fn kill_leader(&self) {
        let mut group = self.group.lock().await;
        let leader = group.wait_for_leader().await;
        group.stop(leader).await;
    }

    async fn lose_quorum(&self) {
        let mut group = self.group.lock().await;
        group.stop(1).await;
        group.stop(2).await;
    }

    async fn restore(&self) {
        let mut group = self.group.lock().await;
        for number in 0..3 {
            if group.nodes[number].is_none() {
                group.start(number).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_keep_the_contract() {
    let three = Three::inside().await;
    writes(&three).await;
    reads(&three).await;
    leases(&three).await;
    watches(&three).await;
    three.group.lock().await.wait_for_level().await;
    transactions(&three).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_keep_the_contract() {
    let three = Three::outside().await;
    writes(&three).await;
    reads(&three).await;
    leases(&three).await;
    watches(&three).await;
    three.group.lock().await.wait_for_level().await;
    transactions(&three).await;
}

mod full {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn lost_answers_are_unknown() {
        lost_answers(&Three::outside().await).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_frozen_member_blocks_no_client() {
        frozen_member(&Three::outside().await).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_leader_may_die() {
        leader_loss(&Three::outside().await).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn without_quorum_nothing_is_claimed() {
        quorum_loss(&Three::outside().await).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn leases_survive_a_hanging_leader_as_root() {
        let scratch = Scratch::new().unwrap();
        let (mut group, mut disks) = (TestGroup::new(3), Vec::new());
        for number in 0..3 {
            let mut config = group.config(number);
            config.data_dir = scratch.path().join(number.to_string());
            std::fs::create_dir(&config.data_dir).unwrap();
            disks.push(Disk::mount_file(&config.data_dir, 64, scratch.account()).unwrap());
            group.nodes[number] = Some(RaftNode::start(config).await.unwrap());
        }
        group.wait_until_whole().await;
        let mut fixture = OnDisks {
            stores: (0..3).map(|number| group.store(number)).collect(),
            group,
            disks,
            hanging: Mutex::default(),
        };
        hanging_leader(&fixture).await;
        for number in 0..3 {
            fixture.group.stop(number).await;
        }
    }
}

/// Three members on disks that can hang. Each client uses its own member, as an agent does.
struct OnDisks {
    group: TestGroup,
    stores: Vec<Arc<dyn Store>>,
    disks: Vec<Disk>,
    hanging: Mutex<usize>,
}

#[async_trait]
impl Fixture for OnDisks {
    fn client(&self, number: usize) -> Arc<dyn Store> {
        self.stores[number].clone()
    }

    async fn hang_leader(&self) {
        let leader = self.group.wait_for_leader().await;
        self.disks[leader].freeze().unwrap();
        *self.hanging.lock().await = leader;
    }

    async fn restore(&self) {
        self.disks[*self.hanging.lock().await].thaw().unwrap();
    }
}
