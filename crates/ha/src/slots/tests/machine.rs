//! What the machine remembers of replication slots.

use std::collections::BTreeMap;

use jiff::Timestamp;
use primacy_config::{GlobalConfig, TimingLimits};
use primacy_model::{Cluster, Lsn, Observation, Process, ReplicationSlot, SlotKind};
use serde_json::json;

use crate::tests::driver::step_of;
use crate::tests::world::{self, World};
use crate::{
    Action, BackgroundStep, Event, LocalStep, Machine, Moment, PrimarySlots, RenewalResult,
    SlotChange, Step,
};

struct Driver {
    machine: Machine,
    now: Moment,
    cluster: Cluster,
    server: Observation,
    /// Reads are answered from the watch when the machine allows it.
    follows: bool,
}

impl Driver {
    /// The replica `pg2` with a copy of the permanent logical slot `cdc`, and all slots of members.
    fn new() -> Driver {
        let mut world = World::of("pg2");
        let config = world.cluster.config.as_mut().expect("a configuration");
        let slots = json!({"cdc": {"type": "logical", "database": "app", "plugin": "pgoutput"}});
        config.value.insert("slots".into(), slots);
        let physical = |name: &str| ReplicationSlot {
            name: name.into(),
            kind: SlotKind::Physical,
            active: false,
            restart_lsn: Some(Lsn(1)),
            confirmed_flush_lsn: None,
            has_xmin: false,
            catalog_xmin: None,
            lost: false,
            failover: false,
            synced: false,
        };
        let logical = ReplicationSlot {
            kind: SlotKind::Logical {
                database: "app".into(),
                plugin: "pgoutput".into(),
            },
            confirmed_flush_lsn: Some(Lsn(1)),
            catalog_xmin: Some(750),
            ..physical("cdc")
        };
        world.wal().slots = Some(vec![physical("pg1"), physical("pg3"), logical]);
        let now = world::NOW;
        Driver {
            machine: Machine::new(
                world.local,
                GlobalConfig::default(),
                TimingLimits::PATRONI,
                now,
            ),
            now,
            cluster: world.cluster,
            server: world.server,
            follows: false,
        }
    }

    fn step(&mut self, event: Event) -> Vec<Action> {
        self.machine.step(event, self.now, Timestamp::UNIX_EPOCH)
    }

    /// Runs passes until the machine is idle, and returns all actions. Background work does not finish.
    fn rest(&mut self) -> Vec<Action> {
        let mut queue = self.step(Event::Tick);
        let mut seen = Vec::new();
        while !queue.is_empty() {
            let action = queue.remove(0);
            let answer = match &action {
                Action::ReadCluster {
                    followed_within: Some(_),
                    ..
                } if self.follows => Some(Event::ClusterFollowed(self.cluster.clone())),
                Action::ReadCluster { .. } => Some(Event::ClusterRead(Ok(self.cluster.clone()))),
                Action::Observe { sent, .. } => Some(Event::Observed {
                    sent: *sent,
                    observation: Box::new(self.server.clone()),
                }),
                Action::Spawn {
                    step:
                        BackgroundStep::ChangeLogicalSlots { .. }
                        | BackgroundStep::CompareLogicalSlots { .. },
                    ..
                } => None,
                Action::Renew { sent, .. } => Some(Event::Renewed {
                    sent: *sent,
                    result: RenewalResult::Renewed,
                }),
                Action::Write { .. } | Action::Perform { .. } => {
                    self.move_slots(&step_of(&action).expect("a step"));
                    Some(Event::StepDone(crate::StepOutcome::Done))
                }
                _ => None,
            };
            seen.push(action);
            if let Some(event) = answer {
                queue.extend(self.step(event));
            }
        }
        seen
    }

    fn slots(&mut self) -> &mut Vec<ReplicationSlot> {
        let wal = self.server.wal.as_mut().expect("the server answers");
        wal.slots.as_mut().expect("slots were looked at")
    }

    fn move_slots(&mut self, step: &Step) {
        let Step::Local(LocalStep::ChangeSlots(changes)) = step else {
            return;
        };
        for change in changes {
            if let SlotChange::Advance { name, to } = change
                && let Some(slot) = self.slots().iter_mut().find(|slot| slot.name == *name)
            {
                slot.restart_lsn = Some(*to);
            }
        }
    }

    fn another_loop(&mut self) -> Vec<Action> {
        self.now = self.machine.next_regular_pass();
        self.rest()
    }

    fn unready(&self) -> bool {
        self.machine.memory().slots.unready.contains_key("cdc")
    }

    fn compared(&mut self, physical: Option<u64>, logical: Option<u64>) {
        let primary = PrimarySlots {
            physical,
            logical: [("cdc".to_owned(), logical)].into(),
            ..PrimarySlots::default()
        };
        self.step(Event::LogicalSlotsCompared(Ok(primary)));
    }
}

fn asks(actions: &[Action]) -> bool {
    actions.iter().any(|action| {
        let Some(step) = step_of(action) else {
            return false;
        };
        matches!(
            step,
            Step::Background(BackgroundStep::CompareLogicalSlots { .. })
        )
    })
}

#[test]
fn slots_compare_confirms_retained_catalog_rows() {
    for (what, answers, ready) in [
        (
            "the primary holds nothing back for this standby yet",
            vec![(None, Some(700))],
            false,
        ),
        (
            "less is held back than the primary's slot holds",
            vec![(Some(690), Some(700))],
            false,
        ),
        (
            "more is held back than the copy says that it needs",
            vec![(Some(760), Some(700))],
            false,
        ),
        (
            "the primary has no such slot",
            vec![(Some(720), None)],
            false,
        ),
        (
            "held back, between both",
            vec![(Some(720), Some(700))],
            true,
        ),
        (
            "what counts is the primary's slot when holding back began, not where it went since",
            vec![(Some(690), Some(700)), (Some(700), Some(745))],
            true,
        ),
        (
            "transaction numbers went round",
            vec![(Some(4_294_967_290), Some(4_294_967_200))],
            true,
        ),
    ] {
        let mut driver = Driver::new();
        let actions = driver.rest();
        assert!(asks(&actions), "{what}");
        assert!(driver.unready(), "{what}");
        for (physical, logical) in answers {
            driver.compared(physical, logical);
        }
        assert_eq!(!driver.unready(), ready, "{what}");
    }
}

#[test]
fn slots_compare_requires_the_wal_of_a_copy() {
    let mut driver = Driver::new();
    driver.rest();
    let mut primary = PrimarySlots {
        physical: Some(720),
        logical: [("cdc".to_owned(), Some(700))].into(),
        ..PrimarySlots::default()
    };
    primary.findings.without_wal.insert("cdc".into());
    driver.step(Event::LogicalSlotsCompared(Ok(primary)));
    assert!(driver.unready());
}

#[test]
fn slots_compare_once_per_loop() {
    let mut driver = Driver::new();
    assert!(asks(&driver.rest()));
    assert!(!asks(&driver.another_loop()), "it has not answered yet");
    driver.step(Event::LogicalSlotsCompared(Err("no connection".into())));
    assert!(asks(&driver.another_loop()));
    driver.compared(Some(720), Some(700));
    assert!(!asks(&driver.another_loop()), "all is known");
    let Process::Running(mut postmaster) = driver.server.process else {
        panic!("it runs");
    };
    postmaster.pid += 1;
    driver.server.process = Process::Running(postmaster);
    assert!(
        asks(&driver.another_loop()),
        "while it was down nothing was held back"
    );
}

#[test]
fn slots_that_are_incomplete_are_logged_at_a_promotion() {
    let mut driver = Driver::new();
    driver.rest();
    driver.cluster.leader = Some(world::leader("pg2"));
    driver.server.former_primary = true;
    // The slot was created here after its member left, so it starts later than the former leader's.
    driver
        .cluster
        .members
        .retain(|member| member.name != *"pg3");
    driver.cluster.status.retain_slots = vec!["pg3".into()];
    driver.cluster.status.slots = [("pg3".to_owned(), Lsn(0))].into();
    let queue = driver.another_loop();
    let promotes = queue
        .iter()
        .any(|action| matches!(action, Action::StartJob(crate::Job::Promote)));
    let warns = |words: &str| {
        queue
            .iter()
            .any(|action| matches!(action, Action::Log(_, text) if text.contains(words)))
    };
    assert!(promotes, "{queue:#?}");
    assert!(
        warns("might be unsafe to use after promote: cdc"),
        "{queue:#?}"
    );
    assert!(
        warns("are ahead of their position on the former leader: pg3"),
        "{queue:#?}"
    );
}

#[test]
fn slots_turn_on_hot_standby_feedback() {
    let forced = |change: fn(&mut Driver)| {
        let mut driver = Driver::new();
        change(&mut driver);
        driver.rest();
        driver.machine.memory().slots.hot_standby_feedback
    };
    fn tags(driver: &mut Driver, member: usize, tags: serde_json::Value) {
        driver.cluster.members[member].data.tags = primacy_model::Tags::from_json(&tags);
    }
    fn dynamic(driver: &mut Driver, key: &str, value: serde_json::Value) {
        let config = driver.cluster.config.as_mut().expect("a configuration");
        config.value.insert(key.into(), value);
    }
    for (what, change, expected) in [
        (
            "a permanent logical slot",
            (|_| {}) as fn(&mut Driver),
            true,
        ),
        ("none", |d| dynamic(d, "slots", json!({})), false),
        (
            "only a physical one",
            |d| dynamic(d, "slots", json!({"backup": {"type": "physical"}})),
            false,
        ),
        (
            "no slots are used",
            |d| dynamic(d, "postgresql", json!({"use_slots": false})),
            false,
        ),
        (
            "a standby cluster has none",
            |d| dynamic(d, "standby_cluster", json!({"host": "remote"})),
            false,
        ),
    ] {
        assert_eq!(forced(change), expected, "{what}");
    }
    let with_tags = |own: serde_json::Value, third: serde_json::Value| {
        let mut driver = Driver::new();
        let mut world = World::of("pg2");
        world.local.tags = primacy_model::Tags::from_json(&own);
        driver.machine = Machine::new(
            world.local,
            GlobalConfig::default(),
            TimingLimits::PATRONI,
            driver.now,
        );
        tags(&mut driver, 2, third);
        driver.rest();
        driver.machine.memory().slots.hot_standby_feedback
    };
    for (what, own, third, expected) in [
        (
            "a member that may not lead has none",
            json!({"nofailover": true}),
            json!({}),
            false,
        ),
        (
            "but passes on for one that cascades from it",
            json!({"nofailover": true}),
            json!({"replicatefrom": "pg2"}),
            true,
        ),
        (
            "nothing streams here",
            json!({"nostream": true}),
            json!({}),
            false,
        ),
        (
            "its source does not stream",
            json!({"replicatefrom": "pg3"}),
            json!({"nostream": true}),
            false,
        ),
        (
            "members that follow each other reach nobody",
            json!({"replicatefrom": "pg3"}),
            json!({"replicatefrom": "pg2"}),
            false,
        ),
    ] {
        assert_eq!(with_tags(own, third), expected, "{what}");
    }
}

#[test]
fn slots_with_the_same_name_are_logged_once() {
    let mut driver = Driver::new();
    driver.cluster.members.push(world::member("pg-3"));
    driver.cluster.members.push(world::member("pg.3"));
    driver.cluster.members.push(world::member("cdc"));
    let reported = |actions: Vec<Action>| {
        let texts = actions.into_iter().filter_map(|action| match action {
            Action::Log(crate::LogLevel::Error, text) => Some(text),
            _ => None,
        });
        texts.collect::<Vec<_>>()
    };
    let texts = reported(driver.rest());
    assert_eq!(texts.len(), 2, "{texts:?}");
    assert!(
        texts[0].contains("share a replication slot name: pg-3, pg.3"),
        "{texts:?}"
    );
    assert!(texts[1].contains("'cdc' is conflicting"), "{texts:?}");
    assert_eq!(reported(driver.another_loop()), Vec::<String>::new());
}

/// Advancing a slot uses the view from the watch. Creating or dropping one needs a full read.
#[test]
fn slots_change_needs_no_new_cluster_view() {
    let mut driver = Driver::new();
    let config = driver.cluster.config.as_mut().expect("a configuration");
    config.value.remove("slots");
    driver
        .slots()
        .retain(|slot| slot.kind == SlotKind::Physical);
    driver.rest();
    driver.follows = true;
    let read = |action: &Action| {
        matches!(
            action,
            Action::ReadCluster {
                followed_within: None,
                ..
            }
        )
    };
    for position in 2..6 {
        let position = Lsn(position);
        driver.cluster.status.slots = BTreeMap::from([("pg3".to_owned(), position)]);
        let seen = driver.another_loop();
        assert!(!seen.iter().any(read), "{seen:#?}");
        let slot = driver.slots().iter().find(|slot| slot.name == "pg3");
        assert_eq!(slot.and_then(|slot| slot.restart_lsn), Some(position));
    }

    driver.slots().retain(|slot| slot.name != "pg3");
    let seen = driver.another_loop();
    let made = seen.iter().position(|action| {
        matches!(action, Action::Perform { step: LocalStep::ChangeSlots(changes), .. }
            if matches!(changes[..], [SlotChange::CreatePhysical { .. }]))
    });
    let first_read = seen.iter().position(read);
    assert!(first_read.is_some() && first_read < made, "{seen:#?}");
}

#[test]
fn slots_change_waits_for_the_consumer_of_an_unknown_slot() {
    use crate::slots::unknown::may_be_needed;

    type Change = fn(&mut Machine);
    fn cdc(machine: &mut Machine) -> &mut ReplicationSlot {
        let slots = machine
            .server
            .wal
            .as_mut()
            .and_then(|wal| wal.slots.as_mut());
        slots.and_then(|slots| slots.last_mut()).expect("a slot")
    }
    // The change happens after 20 minutes.
    let rows: [(&str, Change, u64, bool); 7] = [
        ("within member_slots_ttl", |_| {}, 29, true),
        ("after it", |_| {}, 30, false),
        ("a consumer connected", |m| cdc(m).active = true, 49, true),
        (
            "a consumer polled",
            |m| cdc(m).confirmed_flush_lsn = Some(Lsn(2)),
            49,
            true,
        ),
        (
            "without member_slots_ttl",
            |m| m.global.member_slots_ttl = None,
            20,
            false,
        ),
        (
            "another member leads",
            |m| m.view.as_mut().unwrap().leader = Some(world::leader("pg1")),
            20,
            false,
        ),
        (
            "it was accounted for",
            |m| m.view.as_mut().unwrap().status.retain_slots = vec!["cdc".into()],
            20,
            false,
        ),
    ];
    let at = |minutes: u64| world::NOW + std::time::Duration::from_secs(60 * minutes);
    for (what, change, minutes, is_kept) in rows {
        let Driver {
            mut machine,
            mut cluster,
            server,
            ..
        } = Driver::new();
        cluster.leader = Some(world::leader("pg2"));
        (machine.view, machine.server) = (Some(cluster.clone()), server);
        let mut warnings = Vec::new();
        machine.note_slot_uses(at(0), &mut warnings);
        change(&mut machine);
        machine.note_slot_uses(at(20), &mut warnings);
        machine.view.as_mut().unwrap().status.retain_slots.clear();
        cdc(&mut machine).active = false;
        machine.note_slot_uses(at(minutes), &mut warnings);
        let slot = cdc(&mut machine).clone();
        let situation = machine.situation(None, at(minutes), Timestamp::UNIX_EPOCH);
        assert_eq!(
            may_be_needed(&situation, &cluster, &slot),
            is_kept,
            "{what}"
        );
        assert_eq!(warnings.len(), 1, "{what}: {warnings:?}");
    }
}
