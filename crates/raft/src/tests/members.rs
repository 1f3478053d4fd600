//! The group changes while it works.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::{BasicNode, EntryPayload, Membership};
use primacy_dcs::{Condition, Outcome, StoreMemberState};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::group::{restore, save, wipe};
use super::{TestGroup, eventually, get, put, set, soon};
use crate::config::node_id;
use crate::disk::Disk;
use crate::level::LEVEL;
use crate::members::{MemberChange, voters};
use crate::types::{Entry, LogId};
use crate::{RaftClient, RaftConfig};

impl TestGroup {
    /// Starts a host that is not a member yet.
    async fn start_new(&mut self) -> usize {
        // A member that restarts from now on lists one more partner. A member of a group that is less than a second old would still refuse it.
        for node in self.nodes.iter().flatten() {
            node.core().announce_group();
        }
        let more = TestGroup::new(1);
        self.dirs.extend(more.dirs);
        self.addrs.extend(more.addrs);
        self.nodes.push(None);
        let number = self.nodes.len() - 1;
        self.start(number).await;
        let core = self.node(number).core();
        eventually("a wait outside", || {
            core.obstacle().filter(|it| it.contains("not a member"))
        })
        .await;
        number
    }

    async fn change(&self, change: MemberChange) -> Result<(), String> {
        self.client().change_members(&change, soon()).await
    }

    pub(super) async fn add(&self, number: usize) {
        let added = self
            .change(MemberChange::Add(self.addrs[number].clone()))
            .await;
        added.unwrap();
    }

    pub(super) async fn remove(&self, number: usize) {
        let removed = self
            .change(MemberChange::Remove(self.addrs[number].clone()))
            .await;
        removed.unwrap();
    }

    fn voters(&self, number: usize) -> BTreeSet<String> {
        let membership = self.node(number).core().membership();
        membership.iter().flat_map(voters).collect()
    }
}

/// Counts up in a key of its own, and remembers what was acknowledged.
struct Writer {
    stop: Arc<AtomicBool>,
    task: JoinHandle<Vec<String>>,
}

impl Writer {
    fn start(config: &RaftConfig) -> Writer {
        let store = RaftClient::new(config).unwrap().store();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut acknowledged = Vec::new();
            for number in 0.. {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                let key = format!("/written/{number:06}");
                let write = put(&key, "x", Condition::Always);
                let deadline = Instant::now() + Duration::from_secs(10);
                if let Ok(Outcome::Done(_)) = store.write(write, deadline).await {
                    acknowledged.push(key);
                }
            }
            acknowledged
        });
        Writer { stop, task }
    }

    /// Stops, and checks that everything is there.
    async fn finish(self, group: &TestGroup, number: usize) {
        self.stop.store(true, Ordering::Relaxed);
        let acknowledged = self.task.await.unwrap();
        let snapshot = group.store(number).read("/written/", soon()).await.unwrap();
        let kept: BTreeSet<String> = snapshot
            .entries
            .into_iter()
            .map(|entry| entry.key)
            .collect();
        let lost: Vec<_> = acknowledged
            .iter()
            .filter(|key| !kept.contains(*key))
            .collect();
        assert!(
            !acknowledged.is_empty() && lost.is_empty(),
            "lost: {lost:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_become_five_and_four_and_lose_nothing() {
    let mut group = TestGroup::started(3).await;
    group.wait_for_level().await;
    let writer = Writer::start(&group.config(0));
    for _ in 0..2 {
        let new = group.start_new().await;
        // The new host uses the store through the others.
        set(&*group.store(new), "/outside", &new.to_string()).await;
        group.add(new).await;
        assert_eq!(
            get(&*group.store(new), "/outside").await,
            Some(new.to_string())
        );
    }
    eventually("votes", || {
        (0..5).all(|it| group.voters(it).len() == 5).then_some(())
    })
    .await;
    // Two of five may be lost.
    let leader = group.wait_for_leader().await;
    let second = (leader + 1) % 5;
    group.stop(leader).await;
    group.stop(second).await;
    set(&*group.store((leader + 2) % 5), "/k", "goes on").await;
    group.start(second).await;
    let removed = leader;
    let client = RaftClient::new(&group.config(second)).unwrap();
    let change = MemberChange::Remove(group.addrs[removed].clone());
    client.change_members(&change, soon()).await.unwrap();
    // The removed member returns, detects its removal, and uses the store from outside.
    group.start(removed).await;
    let core = group.node(removed).core();
    eventually("the reason", || {
        core.obstacle().filter(|it| it.contains("was removed"))
    })
    .await;
    assert_eq!(
        get(&*group.store(removed), "/k").await.as_deref(),
        Some("goes on")
    );
    let members = client.store().members(soon()).await.unwrap();
    assert_eq!(members.len(), 4, "{members:?}");
    assert!(
        members
            .iter()
            .all(|it| it.state != StoreMemberState::Silent),
        "{members:?}"
    );
    writer.finish(&group, second).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_is_removed_and_returns() {
    let group = TestGroup::started(3).await;
    group.wait_for_level().await;
    let writer = Writer::start(&group.config(0));
    let leader = group.wait_for_leader().await;
    group.remove(leader).await;
    let core = group.node(leader).core();
    eventually("the reason", || {
        core.obstacle().filter(|it| it.contains("was removed"))
    })
    .await;
    set(&*group.store(leader), "/k", "from outside").await;
    group.add(leader).await;
    eventually("a vote", || (group.voters(leader).len() == 3).then_some(())).await;
    group.wait_until_whole().await;
    writer.finish(&group, leader).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_that_would_stop_the_store_are_refused() {
    let mut group = TestGroup::started(3).await;
    group.wait_for_level().await;
    let leader = group.wait_for_leader().await;
    let (lost, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let silent = group.change(MemberChange::Add("127.0.0.1:1".into())).await;
    assert!(silent.unwrap_err().contains("127.0.0.1:1 does not respond"));
    let mut foreign = TestGroup::started(1).await;
    set(&*foreign.store(0), "/k", "foreign").await;
    let refused = group
        .change(MemberChange::Add(foreign.addrs[0].clone()))
        .await;
    assert!(refused.unwrap_err().contains("has data of another store"));
    foreign.stop(0).await;
    group.stop(lost).await;
    let refused = group
        .change(MemberChange::Remove(group.addrs[other].clone()))
        .await;
    let reason = refused.unwrap_err();
    assert!(reason.contains(&group.addrs[lost]), "{reason}");
    // The lost host is replaced by one with another address.
    let client = RaftClient::new(&group.config(leader)).unwrap();
    let change = MemberChange::Remove(group.addrs[lost].clone());
    client.change_members(&change, soon()).await.unwrap();
    let new = group.start_new().await;
    let change = MemberChange::Add(group.addrs[new].clone());
    client.change_members(&change, soon()).await.unwrap();
    group.stop(leader).await;
    set(&*group.store(other), "/k", "goes on").await;
    assert_eq!(
        get(&*group.store(new), "/k").await.as_deref(),
        Some("goes on")
    );
}

/// Whatever step the leader of the store dies in, the change can be completed, and nothing is lost.
#[tokio::test(flavor = "multi_thread")]
async fn the_leader_dies_during_a_change() {
    let mut group = TestGroup::started(3).await;
    group.wait_for_level().await;
    let writer = Writer::start(&group.config(0));
    let new = group.start_new().await;
    for delay in [0, 5, 20, 50, 200] {
        for change in [MemberChange::Add, MemberChange::Remove] {
            let client = group.client();
            let change = change(group.addrs[new].clone());
            let changing =
                tokio::spawn(async move { client.change_members(&change, soon()).await });
            tokio::time::sleep(Duration::from_millis(delay)).await;
            let leader = group.wait_for_leader().await;
            if leader != new {
                group.stop(leader).await;
                group.start(leader).await;
            }
            changing.await.unwrap().unwrap();
        }
    }
    set(&*group.store(new), "/k", "goes on").await;
    writer.finish(&group, 0).await;
}

/// The window is one message, so the test writes the files that a power cut leaves: the leader has one entry more than the other voter.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_of_two_loses_power_while_it_removes_itself() {
    for received in [0, 1] {
        let mut group = TestGroup::started(2).await;
        group.wait_for_level().await;
        set(&*group.store(0), "/k", "kept").await;
        let leaver = group.wait_for_leader().await;
        let heir = 1 - leaver;
        group.stop(leaver).await;
        group.stop(heir).await;
        let id = |host: usize| node_id(&group.addrs[host]);
        let node = |host: usize| (id(host), BasicNode::new(&group.addrs[host]));
        let steps = [
            Membership::new(
                vec![[id(0), id(1)].into(), [id(heir)].into()],
                BTreeMap::from([node(0), node(1)]),
            ),
            Membership::new(vec![[id(heir)].into()], BTreeMap::from([node(heir)])),
        ];
        let open = |host: usize| {
            Disk::open(group.dirs[host].path(), &group.addrs[host], &group.addrs).unwrap()
        };
        let mut log: Vec<Entry> = open(leaver).entries(..).unwrap();
        let shared = log.len() + received;
        for membership in steps {
            let last = log.last().unwrap().log_id;
            log.push(Entry {
                log_id: LogId::new(last.leader_id, last.index + 1),
                payload: EntryPayload::Membership(membership.unwrap()),
            });
        }
        let encode = |it: &Entry| (it.log_id.index, serde_json::to_vec(it).unwrap());
        let log: Vec<_> = log.iter().map(encode).collect();
        open(heir).append(&log[..shared], LEVEL).unwrap();
        open(leaver).append(&log[..=shared], LEVEL).unwrap();

        group.start_joined(leaver).await;
        group.start_joined(heir).await;
        eventually("the removal", || {
            (group.voters(heir).len() == 1).then_some(())
        })
        .await;
        for host in [heir, leaver] {
            assert_eq!(
                get(&*group.store(host), "/k").await.as_deref(),
                Some("kept")
            );
        }
    }
}

/// Five hosts of which at least three are members, and what happens to them at random.
struct RandomChanges {
    group: TestGroup,
    members: BTreeSet<usize>,
    random: StdRng,
}

impl RandomChanges {
    async fn run(seed: u64, steps: usize) {
        println!("seed {seed}");
        let mut group = TestGroup::started(3).await;
        group.wait_for_level().await;
        let writer = Writer::start(&group.config(0));
        for _ in 0..2 {
            group.start_new().await;
        }
        let mut test = RandomChanges {
            group,
            members: (0..3).collect(),
            random: StdRng::seed_from_u64(seed),
        };
        for _ in 0..steps {
            test.step().await;
        }
        let (group, members) = (test.group, test.members);
        let expected: BTreeSet<String> =
            members.iter().map(|it| group.addrs[*it].clone()).collect();
        eventually("the same members everywhere", || {
            let agrees = |member: &usize| group.voters(*member) == expected;
            members.iter().all(agrees).then_some(())
        })
        .await;
        for host in 0..5 {
            set(&*group.store(host), "/k", &host.to_string()).await;
        }
        writer.finish(&group, 0).await;
    }

    async fn step(&mut self) {
        let host = self.random.random_range(0..5);
        match self.random.random_range(0..5) {
            0 | 1 => self.change_members().await,
            2 => {
                println!("{host} is cut off");
                self.group.cut(host, true);
                self.write().await;
                self.group.cut(host, false);
            }
            3 => {
                println!("{host} loses its file");
                self.group.stop(host).await;
                wipe(&self.group, host);
                self.write().await;
                self.group.start(host).await;
            }
            _ => {
                println!("{host} gets an old file");
                self.group.stop(host).await;
                let saved = save(&self.group, host);
                self.group.start(host).await;
                self.wait_until_settled(host).await;
                self.change_members().await;
                self.group.stop(host).await;
                restore(&self.group, host, &saved);
                self.group.start(host).await;
            }
        }
        for host in 0..5 {
            self.wait_until_settled(host).await;
        }
    }

    /// Adds or removes a member. The leader may die in the middle of it.
    async fn change_members(&mut self) {
        let others = (0..5).filter(|host| !self.members.contains(host));
        let joins = others.choose(&mut self.random);
        let leaves = self.members.iter().copied().choose(&mut self.random);
        let (host, change): (usize, fn(String) -> MemberChange) = match (joins, leaves) {
            (Some(host), _) if self.members.len() == 3 || self.random.random() => {
                self.members.insert(host);
                (host, MemberChange::Add)
            }
            (_, Some(host)) => {
                self.members.remove(&host);
                (host, MemberChange::Remove)
            }
            _ => return,
        };
        let change = change(self.group.addrs[host].clone());
        println!("{change:?}");
        let client = self.group.client();
        let changing = tokio::spawn(async move {
            let deadline = soon();
            while let Err(reason) = client.change_members(&change, deadline).await {
                // A member that has just been started may not respond in time.
                assert!(Instant::now() < deadline, "{change:?}: {reason}");
            }
        });
        if self.random.random() {
            let delay = self.random.random_range(0..300);
            tokio::time::sleep(Duration::from_millis(delay)).await;
            let leader = self.group.wait_for_leader().await;
            if leader != host {
                println!("{leader} is restarted after {delay} ms");
                self.group.stop(leader).await;
                self.group.start(leader).await;
            }
        }
        changing.await.unwrap();
    }

    async fn write(&self) {
        let store = self.group.client().store();
        set(&*store, "/k", "written meanwhile").await;
    }

    /// Waits until a host votes, or knows that it is not a member.
    async fn wait_until_settled(&self, host: usize) {
        let is_member = self.members.contains(&host);
        eventually("a settled host", || {
            let status = self.group.node(host).status();
            let is_settled = match is_member {
                true => matches!(status.state, "follower" | "leader"),
                false => self.group.node(host).core().is_outside(),
            };
            is_settled.then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn random_changes_lose_nothing() {
    RandomChanges::run(seed().unwrap_or(1), 4).await;
}

mod long {
    #[tokio::test(flavor = "multi_thread")]
    async fn random_changes_lose_nothing() {
        super::RandomChanges::run(super::seed().unwrap_or_else(rand::random), 60).await;
    }
}

/// Returns the seed in `PRIMACY_TEST_SEED`, which repeats a sequence.
fn seed() -> Option<u64> {
    std::env::var("PRIMACY_TEST_SEED").ok()?.parse().ok()
}
