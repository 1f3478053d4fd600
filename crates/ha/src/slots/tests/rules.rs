//! Replication slots.

use std::time::Duration;

use primacy_config::{ClusterType, PermanentSlot, SlotMatcher, StandbyCluster, SynchronousMode};
use primacy_model::{Lsn, ReplicationSlot, SlotKind, Tags, slot_name};
use serde_json::json;

use crate::slots::state::SlotUse;
use crate::tests::world::{NOW, POSITION, World, member};
use crate::{BackgroundStep, Job, LocalStep, LogicalSlotChange, Rule, SlotChange, Step, StoreStep};

fn standby_cluster() -> StandbyCluster {
    StandbyCluster {
        host: Some("remote".into()),
        port: None,
        primary_slot_name: None,
        create_replica_methods: Vec::new(),
        restore_command: None,
        archive_cleanup_command: None,
        application_name: None,
        recovery_min_apply_delay: None,
    }
}

/// Builds the member `me` with `use_slots` and these existing slots.
fn world(me: &str, slots: &[ReplicationSlot]) -> World {
    World::of(me).with(|w| {
        w.global.use_slots = true;
        w.wal().slots = Some(slots.to_vec());
    })
}

fn slot(name: &str, active: bool) -> ReplicationSlot {
    ReplicationSlot {
        name: name.into(),
        kind: SlotKind::Physical,
        active,
        restart_lsn: Some(Lsn(0x100)),
        confirmed_flush_lsn: None,
        has_xmin: false,
        catalog_xmin: None,
        lost: false,
        failover: false,
        synced: false,
    }
}

fn with(slot: ReplicationSlot, change: impl FnOnce(&mut ReplicationSlot)) -> ReplicationSlot {
    let mut slot = slot;
    change(&mut slot);
    slot
}

fn logical_kind() -> SlotKind {
    SlotKind::Logical {
        database: "app".into(),
        plugin: "pgoutput".into(),
    }
}

fn logical(name: &str) -> ReplicationSlot {
    with(slot(name, false), |slot| {
        slot.kind = logical_kind();
        slot.confirmed_flush_lsn = Some(Lsn(0x200));
    })
}

fn permanent(world: &mut World, name: &str, kind: SlotKind) {
    let slot = PermanentSlot {
        kind,
        cluster_type: None,
        allows_failover_option: true,
    };
    world.global.permanent_slots.insert(name.into(), slot);
}

fn tag(world: &mut World, name: &str, tags: serde_json::Value) {
    for member in &mut world.cluster.members {
        if member.name == *name {
            member.data.tags = Tags::from_json(&tags);
        }
    }
    if world.local.name == *name {
        world.local.tags = Tags::from_json(&tags);
    }
}

/// The changes, in words: `+name`, `-name`, `name>lsn`.
fn changes(world: &World) -> Vec<String> {
    match world.step() {
        Step::Local(LocalStep::ChangeSlots(changes)) => changes
            .into_iter()
            .map(|change| match change {
                SlotChange::CreatePhysical { name } => format!("+{name}"),
                SlotChange::Adopt { name } => format!("={name}"),
                SlotChange::Drop { name } => format!("-{name}"),
                SlotChange::Advance { name, to } => format!("{name}>{:x}", to.0),
            })
            .collect(),
        Step::Wait | Step::WaitUntil(_) => Vec::new(),
        step => panic!("{step:?}"),
    }
}

#[test]
fn slots_change_for_members() {
    type Setup = fn(&mut World);
    let rows: [(&str, &str, Setup, &[&str]); 13] = [
        (
            "the leader has one for everybody",
            "pg1",
            |_| {},
            &["+pg2", "+pg3"],
        ),
        (
            "so does a replica, which may lead",
            "pg2",
            |_| {},
            &["+pg1", "+pg3"],
        ),
        (
            "nobody without use_slots",
            "pg1",
            |w| w.global.use_slots = false,
            &[],
        ),
        (
            "none for a member that does not stream",
            "pg1",
            |w| tag(w, "pg3", json!({"nostream": true})),
            &["+pg2"],
        ),
        (
            "one that may not lead has them for those who cascade from it",
            "pg2",
            |w| {
                tag(w, "pg2", json!({"nofailover": true}));
                tag(w, "pg3", json!({"replicatefrom": "pg2"}));
            },
            &["+pg3"],
        ),
        (
            "member_slots_ttl 0: the leader has them for those who stream from it",
            "pg1",
            |w| {
                w.global.member_slots_ttl = None;
                tag(w, "pg3", json!({"replicatefrom": "pg2"}));
            },
            &["+pg2"],
        ),
        (
            "or whose source is away",
            "pg1",
            |w| {
                w.global.member_slots_ttl = None;
                tag(w, "pg3", json!({"replicatefrom": "pg9"}));
            },
            &["+pg2", "+pg3"],
        ),
        (
            "or who name themselves as their source",
            "pg1",
            |w| {
                w.global.member_slots_ttl = None;
                tag(w, "pg3", json!({"replicatefrom": "pg3"}));
            },
            &["+pg2", "+pg3"],
        ),
        (
            "a replica for those who cascade from it",
            "pg2",
            |w| {
                w.global.member_slots_ttl = None;
                tag(w, "pg3", json!({"replicatefrom": "pg2"}));
            },
            &["+pg3"],
        ),
        (
            "but not for the leader",
            "pg2",
            |w| {
                w.global.member_slots_ttl = None;
                tag(w, "pg1", json!({"replicatefrom": "pg2"}));
            },
            &[],
        ),
        (
            "those of absent members, not its own",
            "pg1",
            |w| {
                w.cluster.members.truncate(1);
                w.cluster.status.retain_slots = vec!["pg1".into(), "pg7".into()];
            },
            &["+pg7"],
        ),
        (
            "no absent ones on a member that may not lead",
            "pg2",
            |w| {
                tag(w, "pg2", json!({"nofailover": true}));
                w.cluster.status.retain_slots = vec!["pg7".into()];
            },
            &[],
        ),
        (
            "names that become one slot share it",
            "pg1",
            |w| w.cluster.members.extend([member("x-y"), member("x.y")]),
            &["+pg2", "+pg3", "+x_y"],
        ),
    ];
    for (what, me, setup, expected) in rows {
        let world = world(me, &[]).with(setup);
        assert_eq!(changes(&world), expected, "{what}");
    }
    assert_eq!(slot_name("x-y"), "x_y");
}

#[test]
fn slots_change_for_permanent_slots() {
    type Setup = fn(&mut World);
    let rows: [(&str, &str, Setup, &[&str]); 5] = [
        ("on the leader", "pg1", |_| {}, &["+backup"]),
        ("on every replica", "pg2", |_| {}, &["+backup"]),
        (
            "not on one that may not lead",
            "pg2",
            |w| tag(w, "pg2", json!({"nofailover": true})),
            &[],
        ),
        (
            "not without use_slots",
            "pg1",
            |w| w.global.use_slots = false,
            &[],
        ),
        (
            "never for oneself",
            "pg1",
            |w| permanent(w, "pg1", SlotKind::Physical),
            &["+backup"],
        ),
    ];
    for (what, me, setup, expected) in rows {
        let world = world(me, &[]).with(|w| {
            w.cluster
                .members
                .retain(|member| member.name == *me || member.name == *"pg1");
            w.global.member_slots_ttl = None;
            permanent(w, "backup", SlotKind::Physical);
            setup(w);
        });
        let reported: Vec<String> = changes(&world)
            .into_iter()
            .filter(|change| !change.contains("pg2"))
            .collect();
        assert_eq!(reported, expected, "{what}");
    }
}

#[test]
fn slots_change_depends_on_cluster_type() {
    for (cluster_type, nostream, expected) in [
        (Some(ClusterType::Standby), false, true),
        (Some(ClusterType::Standby), true, false),
        (Some(ClusterType::Primary), true, true),
        (None, true, true),
    ] {
        let world = world("pg2", &[slot("pg1", false), slot("pg3", false)]).with(|w| {
            permanent(w, "backup", SlotKind::Physical);
            permanent(w, "cdc", logical_kind());
            w.global.permanent_slots["backup"].cluster_type = cluster_type;
            tag(w, "pg2", json!({"nostream": nostream}));
            if nostream {
                w.memory.follow.configured =
                    Some((crate::Upstream::Nobody, crate::tests::world::POSTMASTER));
            }
        });
        let step = world.step();
        let reported = format!("{step:?}");
        assert_eq!(
            reported.contains("backup"),
            expected,
            "{cluster_type:?}, {nostream}: {reported}"
        );
        assert!(!reported.contains("cdc"), "{reported}");
    }
}

#[test]
fn slots_change_for_the_upstream_site_ends_while_replay_continues() {
    for (at, advances) in [(Lsn(0x100), true), (POSITION, false)] {
        let upstreams = with(slot("site_shop", false), |it| it.restart_lsn = Some(at));
        let world = world("pg2", &[slot("pg1", false), slot("pg3", false), upstreams]).with(|w| {
            w.global.standby_cluster = Some(standby_cluster());
            w.global.links.others.entry("shop".into()).or_default().name = "shop".into();
            permanent(w, "site_shop", SlotKind::Physical);
            w.wal().replay_lsn = Lsn(POSITION.0 + 0x100);
        });
        let found = changes(&world);
        assert_eq!(
            found.iter().any(|it| it.starts_with("site_shop>")),
            advances,
            "{found:?}"
        );
    }
}

#[test]
fn slots_change_in_a_standby_cluster() {
    for (cluster_type, expected) in [
        (None, true),
        (Some(ClusterType::Standby), true),
        (Some(ClusterType::Primary), false),
    ] {
        // The standby leader, a server in recovery that owns the lock.
        let world = world("pg2", &[slot("pg1", true), slot("pg3", true)]).with(|w| {
            w.global.standby_cluster = Some(standby_cluster());
            w.cluster.leader = Some(crate::tests::world::leader("pg2"));
            w.lease = crate::tests::world::held();
            w.memory.role = primacy_model::Role::StandbyLeader;
            let upstream = crate::Upstream::Remote(crate::Remote {
                connection: primacy_model::ConnUrl::parse("postgres://remote:5432").map(Into::into),
                ..crate::Remote::default()
            });
            w.memory.follow.configured = Some((upstream, crate::tests::world::POSTMASTER));
            permanent(w, "backup", SlotKind::Physical);
            permanent(w, "cdc", logical_kind());
            w.global.permanent_slots["backup"].cluster_type = cluster_type;
            w.cluster.status.slots.insert("cdc".into(), POSITION);
        });
        let expected: &[&str] = if expected { &["+backup"] } else { &[] };
        assert_eq!(changes(&world), expected, "{cluster_type:?}");
    }
}

#[test]
fn slots_change_drops_unneeded_slots() {
    type Setup = fn(&mut World);
    let there =
        |slots: &[ReplicationSlot]| [&[slot("pg2", true), slot("pg3", true)], slots].concat();
    let rows: [(&str, Vec<ReplicationSlot>, Setup, &[&str]); 14] = [
        (
            "one that nobody knows",
            vec![slot("stranger", false)],
            |_| {},
            &["-stranger"],
        ),
        (
            "a logical one as well",
            vec![logical("stranger")],
            |_| {},
            &["-stranger"],
        ),
        (
            "not while it is used",
            vec![slot("stranger", true)],
            |_| {},
            &[],
        ),
        (
            "not in pause",
            vec![slot("stranger", false)],
            |w| w.global.pause = true,
            &[],
        ),
        (
            "not when ignored by name",
            vec![slot("stranger", false), slot("other", false)],
            |w| {
                w.global.ignore_slots = vec![SlotMatcher {
                    name: Some("stranger".into()),
                    ..SlotMatcher::default()
                }];
            },
            &["-other"],
        ),
        (
            "not when ignored by type and plugin",
            vec![logical("stranger"), slot("other", false)],
            |w| {
                w.global.ignore_slots = vec![SlotMatcher {
                    kind: Some("logical".into()),
                    plugin: Some("pgoutput".into()),
                    ..SlotMatcher::default()
                }];
            },
            &["-other"],
        ),
        (
            "not those that Citus made in its database",
            vec![logical("citus_shard_move_slot_1_2"), logical("citus_mine")],
            |w| w.local.citus_databases = vec!["other".into(), "app".into()],
            &["-citus_mine"],
        ),
        (
            "ignored means every attribute given",
            vec![logical("stranger")],
            |w| {
                w.global.ignore_slots = vec![SlotMatcher {
                    name: Some("stranger".into()),
                    database: Some("other".into()),
                    ..SlotMatcher::default()
                }];
            },
            &["-stranger"],
        ),
        (
            "one that lost its WAL, to be made again",
            vec![with(slot("backup", false), |slot| slot.lost = true)],
            |w| permanent(w, "backup", SlotKind::Physical),
            &["-backup"],
        ),
        (
            "not in pause, though lost",
            vec![with(slot("backup", false), |slot| slot.lost = true)],
            |w| {
                permanent(w, "backup", SlotKind::Physical);
                w.global.pause = true;
            },
            &[],
        ),
        (
            "one of another type than wanted, also in pause",
            vec![slot("cdc", false)],
            |w| {
                permanent(w, "cdc", logical_kind());
                w.global.pause = true;
            },
            &["-cdc"],
        ),
        (
            "a permanent one stays on a primary that may not lead",
            vec![slot("backup", false)],
            |w| {
                permanent(w, "backup", SlotKind::Physical);
                tag(w, "pg1", json!({"nofailover": true}));
                w.global.member_slots_ttl = None;
            },
            &[],
        ),
        (
            "one without WAL reserved is made again",
            vec![with(slot("backup", false), |slot| slot.restart_lsn = None)],
            |w| permanent(w, "backup", SlotKind::Physical),
            &["-backup"],
        ),
        (
            "failover slots of PostgreSQL 17 are the server's and their owners'",
            vec![with(logical("native"), |slot| slot.failover = true)],
            |_| {},
            &[],
        ),
    ];
    for (what, slots, setup, expected) in rows {
        let world = world("pg1", &there(&slots)).with(setup);
        assert_eq!(changes(&world), expected, "{what}");
    }
    let world = world("pg1", &there(&[slot("stranger", false)])).with(|w| w.cluster.config = None);
    assert_eq!(
        world.step(),
        Step::Store(StoreStep::WriteConfig(None)),
        "without /config nobody knows what is wanted"
    );
}

#[test]
fn slots_change_keeps_the_slot_of_a_table_copy() {
    let copy = "pg_16390_sync_16384_7301234567890123456";
    let subscription = with(logical("subscription"), |slot| slot.active = true);
    for (what, me, slots, is_dropped) in [
        ("on the leader", "pg1", vec![logical(copy)], false),
        (
            "a similar name",
            "pg1",
            vec![logical("pg_1_sync_x_2")],
            true,
        ),
        ("on a former primary", "pg2", vec![logical(copy)], true),
        (
            "on a standby that publishes",
            "pg2",
            vec![logical(copy), subscription],
            false,
        ),
    ] {
        let changes = changes(&world(me, &slots));
        assert_eq!(
            changes.iter().any(|it| it.starts_with('-')),
            is_dropped,
            "{what}"
        );
    }
}

#[test]
fn slots_foreign_are_kept_until_a_member_needs_them() {
    let existing = [
        slot("pg2", false),
        slot("pg3", true),
        slot("backup", false),
        logical("subscription"),
        slot("former_member", false),
    ];
    let foreign = |names: &'static [&str]| {
        move |w: &mut World| {
            w.server.foreign_slots = names.iter().map(|name| (*name).to_owned()).collect();
        }
    };
    let unknown = &["backup", "subscription"];
    type Setup = fn(&mut World);
    let rows: [(&str, Setup, &[&str]); 5] = [
        ("others still go", |_| {}, &["-former_member"]),
        (
            "nor does another kind of the same name replace them",
            |w| permanent(w, "backup", logical_kind()),
            &["-former_member"],
        ),
        (
            "the configuration takes them over",
            |w| {
                permanent(w, "backup", SlotKind::Physical);
                permanent(w, "subscription", logical_kind());
            },
            &["-former_member", "=backup", "=subscription"],
        ),
        (
            "without slots for members",
            |w| w.global.use_slots = false,
            &["-pg2", "-former_member"],
        ),
        ("not in pause", |w| w.global.pause = true, &[]),
    ];
    for (what, setup, expected) in rows {
        let world = world("pg1", &existing).with(foreign(unknown)).with(setup);
        assert_eq!(changes(&world), expected, "{what}");
    }
    // The slot of a standby that joined the cluster later.
    let world = world("pg1", &existing).with(foreign(&["pg2", "former_member"]));
    assert_eq!(changes(&world), ["-backup", "-subscription", "=pg2"]);
}

#[test]
fn slots_change_ignores_failover_slots_of_postgresql_17() {
    let unsynced = with(logical("native"), |slot| slot.failover = true);
    let synced = with(unsynced.clone(), |slot| slot.synced = true);
    for (what, slot, pause, leader, expected) in [
        (
            "one that stands in the way of synchronization",
            &unsynced,
            false,
            true,
            vec!["-native"],
        ),
        ("one that the server keeps", &synced, false, true, vec![]),
        ("nothing goes in pause", &unsynced, true, true, vec![]),
        (
            "nothing goes while no member leads",
            &unsynced,
            false,
            false,
            vec![],
        ),
    ] {
        let there = [super_slot("pg1"), super_slot("pg3"), slot.clone()];
        let world = world("pg2", &there).with(|w| {
            w.global.pause = pause;
            if !leader {
                w.cluster.leader = None;
                w.global.pause = true;
            }
        });
        assert_eq!(changes(&world), expected, "{what}");
    }
    // A permanent one that the server synchronizes is not copied, moved or replaced.
    let world = world("pg2", &[super_slot("pg1"), super_slot("pg3"), synced]).with(|w| {
        permanent(w, "native", logical_kind());
        w.cluster.status.slots.insert("native".into(), POSITION);
    });
    assert_eq!(world.step(), Step::Wait);
}

fn super_slot(name: &str) -> ReplicationSlot {
    slot(name, false)
}

#[test]
fn slots_change_advances_inactive_slots() {
    type Setup = fn(&mut World);
    let rows: [(&str, &str, Setup, &[&str]); 8] = [
        (
            "to where the leader has them",
            "pg2",
            |w| {
                w.cluster.status.slots.insert("pg3".into(), Lsn(0x300));
            },
            &["pg3>300"],
        ),
        (
            "never back",
            "pg2",
            |w| {
                w.cluster.status.slots.insert("pg3".into(), Lsn(0x80));
            },
            &[],
        ),
        (
            "no further than this server is",
            "pg2",
            |w| {
                w.cluster
                    .status
                    .slots
                    .insert("pg3".into(), Lsn(0x9000_0000));
            },
            &["pg3>5000000"],
        ),
        ("nowhere while nothing is known", "pg2", |_| {}, &[]),
        (
            "for a member that cascades elsewhere, to where it says it is",
            "pg1",
            |w| {
                tag(w, "pg3", json!({"replicatefrom": "pg2"}));
                w.cluster.members[2].data.xlog_location = Some(Lsn(0x400));
                w.cluster.status.slots.insert("pg3".into(), Lsn(0x300));
            },
            &["pg3>400"],
        ),
        (
            "likewise under a leader that does not publish positions",
            "pg2",
            |w| {
                w.cluster.members[0].data.version = Some("3.3.2".into());
                w.cluster.members[2].data.xlog_location = Some(Lsn(0x400));
            },
            &["pg3>400"],
        ),
        (
            "not the one of a member that should be streaming",
            "pg1",
            |w| {
                w.cluster.status.slots.insert("pg3".into(), Lsn(0x300));
            },
            &[],
        ),
        (
            "permanent ones too",
            "pg2",
            |w| {
                permanent(w, "backup", SlotKind::Physical);
                w.wal().slots.as_mut().unwrap().push(slot("backup", false));
                w.cluster.status.slots.insert("backup".into(), Lsn(0x300));
            },
            &["backup>300"],
        ),
    ];
    for (what, me, setup, expected) in rows {
        let others: Vec<_> = ["pg1", "pg2", "pg3"]
            .into_iter()
            .filter(|name| *name != me)
            .map(super_slot)
            .collect();
        let world = world(me, &others).with(setup);
        assert_eq!(changes(&world), expected, "{what}");
    }
}

#[test]
fn slots_change_keeps_wal_for_the_archive() {
    for (what, until, limit, expected) in [
        (
            "the archive is behind",
            0x100_0000,
            Some(1 << 30),
            "pg1>1000000",
        ),
        ("the limit is unknown", 0x100_0000, None, "pg1>1000000"),
        (
            "the limit is reached",
            0x100_0000,
            Some(0x180_0000),
            "pg1>3000000",
        ),
        ("the archive is ahead", 0x600_0000, Some(0), "pg1>5000000"),
    ] {
        let world = world("pg2", &["pg1", "pg3"].map(super_slot)).with(|w| {
            w.wal().retention_limit = limit;
            w.cluster.status.slots.insert("pg1".into(), POSITION);
            w.cluster.status.archived = Some(primacy_model::ArchivedWal {
                system: primacy_model::SystemIdentifier::parse("7710395762296189624").unwrap(),
                timeline: primacy_model::Timeline(1),
                since: Lsn::ZERO,
                until: Lsn(until),
            });
        });
        assert_eq!(changes(&world), [expected], "{what}");
    }
}

#[test]
fn slots_change_drops_a_slot_with_an_old_xmin() {
    type Setup = fn(&mut World);
    let cascading: Setup = |w| tag(w, "pg3", json!({"replicatefrom": "pg2"}));
    let rows: [(&str, &str, &str, Setup, &[&str]); 6] = [
        (
            "of a member that streams from another one",
            "pg1",
            "pg3",
            cascading,
            &["-pg3"],
        ),
        ("of a member, on a replica", "pg2", "pg3", |_| {}, &["-pg3"]),
        (
            "not while no member leads: it may be the next primary's",
            "pg2",
            "pg3",
            |w| {
                w.cluster.leader = None;
                w.global.pause = true;
            },
            &[],
        ),
        (
            "not of a member that is away: that is what member_slots_ttl is for",
            "pg1",
            "pg7",
            |w| w.cluster.status.retain_slots = vec!["pg7".into()],
            &[],
        ),
        (
            "not of a permanent one on the primary",
            "pg1",
            "backup",
            |w| permanent(w, "backup", SlotKind::Physical),
            &[],
        ),
        (
            "of a permanent one on a replica",
            "pg2",
            "backup",
            |w| permanent(w, "backup", SlotKind::Physical),
            &["-backup"],
        ),
    ];
    for (what, me, name, setup, expected) in rows {
        let mut slots: Vec<_> = ["pg1", "pg2", "pg3"]
            .into_iter()
            .filter(|other| *other != me && *other != name)
            .map(super_slot)
            .collect();
        slots.push(with(super_slot(name), |slot| slot.has_xmin = true));
        let world = world(me, &slots).with(setup);
        assert_eq!(changes(&world), expected, "{what}");
    }
}

#[test]
fn slots_change_waits_after_a_failure() {
    let world =
        world("pg1", &[]).with(|w| w.memory.slots.retry_at = Some(NOW + Duration::from_secs(1)));
    assert_eq!(world.step(), Step::Wait);
}

/// `me` with the permanent logical slot `cdc`, the members' slots in place.
fn with_logical(me: &str, existing: &[ReplicationSlot]) -> World {
    let others = ["pg1", "pg2", "pg3"].into_iter().filter(|name| *name != me);
    let mut slots: Vec<_> = others.map(super_slot).collect();
    slots.extend_from_slice(existing);
    world(me, &slots).with(|w| permanent(w, "cdc", logical_kind()))
}

fn work(change: LogicalSlotChange) -> Step {
    Step::Background(BackgroundStep::ChangeLogicalSlots {
        database: "app".into(),
        changes: vec![change],
    })
}

#[test]
fn slots_change_creates_logical_slots_in_the_background() {
    let create = work(LogicalSlotChange::Create {
        name: "cdc".into(),
        plugin: "pgoutput".into(),
        failover: false,
    });
    let missing = with_logical("pg1", &[]);
    assert_eq!(missing.because(Rule::SlotsChange), create);
    let working = with_logical("pg1", &[]).with(|w| {
        w.memory.slots.working_in.insert("app".into());
    });
    assert_eq!(working.step(), Step::Wait, "one at a time in a database");
    let failed = with_logical("pg1", &[]).with(|w| {
        let later = NOW + Duration::from_secs(1);
        w.memory.slots.failed_in.insert("app".into(), later);
    });
    assert_eq!(failed.step(), Step::Wait, "and not at once again");
    assert_eq!(with_logical("pg1", &[logical("cdc")]).step(), Step::Wait);
}

#[test]
fn slots_change_makes_declared_slots_failover_slots() {
    type Setup = fn(&mut World);
    fn patroni(w: &mut World) {
        w.cluster.members[1].data.release = None;
    }
    let rows: [(&str, Setup, Option<bool>); 6] = [
        ("by default", |_| {}, Some(true)),
        ("PostgreSQL 16", |w| w.wal().server_version = 160_000, None),
        (
            "asynchronous",
            |w| w.global.synchronous_mode = SynchronousMode::Off,
            None,
        ),
        (
            "failover: false",
            |w| w.global.permanent_slots["cdc"].allows_failover_option = false,
            Some(false),
        ),
        ("a member with Patroni", patroni, Some(false)),
        (
            "which PostgreSQL supplies with the slot",
            |w| {
                patroni(w);
                w.wal().sync_replication_slots = true;
            },
            Some(true),
        ),
    ];
    for (what, setup, wanted) in rows {
        let leader = |existing: &[ReplicationSlot]| {
            with_logical("pg1", existing)
                .sync("pg1", &[])
                .names("", &[])
                .with(|w| {
                    w.wal().server_version = 170_000;
                    for member in &mut w.cluster.members {
                        member.data.release = Some("0.8.0".into());
                    }
                    setup(w);
                })
        };
        let step = |world: &World| {
            world.inspect(|s| crate::slots::decide(s, &world.cluster, &mut Default::default()))
        };
        let create = LogicalSlotChange::Create {
            name: "cdc".into(),
            plugin: "pgoutput".into(),
            failover: wanted == Some(true),
        };
        assert_eq!(step(&leader(&[])), Some(work(create)), "{what}");
        for present in [false, true] {
            let world = leader(&[with(logical("cdc"), |slot| slot.failover = present)]);
            let change = wanted.filter(|it| *it != present).map(|failover| {
                let name = "cdc".into();
                work(LogicalSlotChange::SetFailover { name, failover })
            });
            assert_eq!(step(&world), change, "{what}");
            assert_eq!(step(&world.with(|w| w.global.pause = true)), None, "{what}");
        }
    }
}

#[test]
fn slots_change_keeps_a_failover_slot_while_it_is_declared() {
    let cdc = [with(logical("cdc"), |slot| slot.failover = true)];
    let removed = |w: &mut World| drop(w.global.permanent_slots.shift_remove("cdc"));
    let standby = || with_logical("pg2", &cdc);
    assert_eq!(changes(&standby()), [""; 0]);
    assert_eq!(changes(&standby().with(removed)), ["-cdc"]);
    for (earlier, sync_replication_slots, is_dropped) in [
        (SlotUse::DeclaredFailover, false, true),
        (SlotUse::DeclaredFailover, true, false),
        (SlotUse::Known, false, false),
    ] {
        let world = with_logical("pg1", &cdc).with(removed).with(|w| {
            w.memory.slots.uses.insert("cdc".into(), earlier);
            w.wal().sync_replication_slots = sync_replication_slots;
        });
        assert_eq!(changes(&world) == ["-cdc"], is_dropped, "{earlier:?}");
    }
}

#[test]
fn slots_change_advances_logical_slots_of_replicas() {
    for (what, published, replayed, expected) in [
        ("to where the primary's is", Some(0x300), 0x500, Some(0x300)),
        (
            "no further than is replayed",
            Some(0x300),
            0x280,
            Some(0x280),
        ),
        ("never back", Some(0x100), 0x500, None),
        ("nowhere while nothing is known", None, 0x500, None),
    ] {
        let world = with_logical("pg2", &[logical("cdc")]).with(|w| {
            w.wal().replay_lsn = Lsn(replayed);
            if let Some(lsn) = published {
                w.cluster.status.slots.insert("cdc".into(), Lsn(lsn));
            }
        });
        let step = expected.map_or(Step::Wait, |lsn| {
            work(LogicalSlotChange::Advance {
                name: "cdc".into(),
                to: Lsn(lsn),
            })
        });
        assert_eq!(world.step(), step, "{what}");
    }
}

#[test]
fn slots_copy_missing_logical_slots() {
    type Setup = fn(&mut World);
    let rows: [(&str, Setup, bool); 14] = [
        ("missing", |_| {}, true),
        (
            "a failover slot",
            |w| w.memory.slots.findings.failover = ["cdc".into()].into(),
            true,
        ),
        (
            "a failover slot that PostgreSQL copies",
            |w| {
                w.memory.slots.findings.failover = ["cdc".into()].into();
                w.wal().sync_replication_slots = true;
            },
            false,
        ),
        (
            "a failover slot in a cascade",
            |w| {
                w.memory.slots.findings.failover = ["cdc".into()].into();
                w.wal().sync_replication_slots = true;
                tag(w, "pg2", json!({"replicatefrom": "pg3"}));
            },
            true,
        ),
        (
            "a new copy would need too much WAL",
            |w| {
                w.wal().slots.as_mut().unwrap().push(logical("cdc"));
                w.memory.slots.findings.without_wal.insert("cdc".into());
                w.memory.slots.findings.far_behind.insert("cdc".into());
            },
            false,
        ),
        (
            "its WAL is gone",
            |w| {
                w.wal().slots.as_mut().unwrap().push(logical("cdc"));
                w.memory.slots.stuck.insert("cdc".into());
            },
            true,
        ),
        (
            "the primary does not have it either",
            |w| w.cluster.status.slots.clear(),
            false,
        ),
        (
            "no member leads",
            |w| {
                w.cluster.leader = None;
                w.global.pause = true;
            },
            false,
        ),
        (
            "nor while a primary without a store relies on this member",
            |w| {
                let leader = crate::FailsafeLeader {
                    name: "pg1".into(),
                    conn_url: "postgres://pg1:5432/postgres".into(),
                    api_url: "http://pg1:8008/patroni".into(),
                    slots: None,
                    ttl: None,
                    is_bridging: false,
                };
                let until = NOW + Duration::from_secs(9);
                w.memory.failsafe.promise = Some(crate::FailsafePromise { leader, until });
            },
            false,
        ),
        (
            "in pause nothing is restarted",
            |w| w.global.pause = true,
            false,
        ),
        (
            "copied a moment ago",
            |w| {
                w.memory
                    .slots
                    .copy_at
                    .insert("cdc".into(), NOW + Duration::from_secs(9));
            },
            false,
        ),
        (
            "the leader is not a primary yet",
            |w| w.cluster.members[0].data.role = Some(primacy_model::Role::Replica),
            false,
        ),
        (
            "a member that may not lead",
            |w| tag(w, "pg2", json!({"nofailover": true})),
            false,
        ),
        (
            "named like a member: the physical one wins",
            |w| {
                w.global.permanent_slots.clear();
                permanent(w, "pg3", logical_kind());
                w.cluster.status.slots.insert("pg3".into(), Lsn(0x80));
            },
            false,
        ),
    ];
    for (what, setup, copied) in rows {
        let world = with_logical("pg2", &[]).with(|w| {
            w.cluster.status.slots.insert("cdc".into(), Lsn(0x300));
            setup(w);
        });
        let step = world.step();
        let stuck = !world.memory.slots.stuck.is_empty();
        let copies = matches!(
            &step,
            Step::StartJob(Job::CopyLogicalSlots { slots, .. }) if slots[0].name == "cdc" && slots[0].stuck == stuck
        );
        assert_eq!(copies, copied, "{what}: {step:?}");
    }
}

#[test]
fn slots_change_drops_a_copy_that_blocks_synchronization() {
    type Setup = fn(&mut World);
    fn cdc(w: &mut World) -> &mut ReplicationSlot {
        w.wal().slots.as_mut().unwrap().last_mut().unwrap()
    }
    fn ignore(w: &mut World) {
        w.global.ignore_slots = vec![SlotMatcher {
            name: Some("cdc".into()),
            ..SlotMatcher::default()
        }];
    }
    let rows: [(&str, Setup, bool); 8] = [
        ("a copy of a failover slot", |_| {}, true),
        (
            "of another slot",
            |w| w.memory.slots.findings.failover.clear(),
            false,
        ),
        (
            "synchronization is off",
            |w| w.memory.slots.findings.synchronizes = false,
            false,
        ),
        ("synchronized", |w| cdc(w).synced = true, false),
        ("in pause", |w| w.global.pause = true, false),
        (
            "cascading",
            |w| tag(w, "pg2", json!({"replicatefrom": "pg3"})),
            false,
        ),
        ("ignored", ignore, false),
        (
            "ignored, and the former primary's original",
            |w| {
                ignore(w);
                cdc(w).failover = true;
            },
            true,
        ),
    ];
    for (what, setup, is_dropped) in rows {
        let world = with_logical("pg2", &[logical("cdc")]).with(|w| {
            w.memory.slots.findings.synchronizes = true;
            w.wal().sync_replication_slots = true;
            w.memory.slots.findings.failover.insert("cdc".into());
            setup(w);
        });
        let drop = SlotChange::Drop { name: "cdc".into() };
        let drops = matches!(world.step(), Step::Local(LocalStep::ChangeSlots(changes)) if changes.contains(&drop));
        assert_eq!(drops, is_dropped, "{what}");
    }
}

#[test]
fn slots_copy_restarts_the_standbys_in_turn() {
    use primacy_model::State::{Restarting, Running};
    for (me, age, other, copies) in [
        ("pg2", 0, Running, true),
        ("pg2", 0, Restarting, false),
        ("pg3", 9, Running, false),
        ("pg3", 10, Running, true),
        ("pg3", 69, Restarting, false),
        ("pg3", 70, Restarting, true),
    ] {
        let world = with_logical(me, &[]).with(|w| {
            w.cluster.status.slots.insert("cdc".into(), Lsn(0x300));
            for member in w
                .cluster
                .members
                .iter_mut()
                .filter(|it| it.name != *me && it.name != *"pg1")
            {
                member.data.state = Some(other);
                member.data.replication_state = Some(primacy_model::ReplicationState::Streaming);
            }
            let at = NOW - Duration::from_secs(age);
            w.memory.slots.published_at.insert("cdc".into(), at);
        });
        let has_begun = matches!(world.step(), Step::StartJob(Job::CopyLogicalSlots { .. }));
        assert_eq!(has_begun, copies, "{me} after {age} s");
    }
}

#[test]
fn slots_copy_waits_until_a_synchronous_standby_is_released() {
    let world = with_logical("pg2", &[]).sync("pg1", &["pg2"]).with(|w| {
        w.cluster.status.slots.insert("cdc".into(), Lsn(0x300));
    });
    assert_eq!(world.because(Rule::SyncLeave), Step::WithdrawFromSync);
}

#[test]
fn slots_compare_until_a_copy_can_be_used() {
    let unready = |change: fn(&mut World)| {
        with_logical("pg3", &[logical("cdc")]).with(|w| {
            tag(w, "pg3", json!({"replicatefrom": "pg2"}));
            w.memory.follow.configured = Some((
                crate::Upstream::Member {
                    name: "pg2".into(),
                    connection: primacy_model::ConnUrl::parse("postgres://pg2:5432/postgres")
                        .unwrap(),
                },
                crate::tests::world::POSTMASTER,
            ));
            w.memory.slots.unready.insert("cdc".into(), None);
            change(w);
        })
    };
    let Step::Background(BackgroundStep::CompareLogicalSlots {
        source,
        physical,
        logical,
    }) = unready(|_| {}).because(Rule::SlotsCompare)
    else {
        panic!("{:?}", unready(|_| {}).step());
    };
    assert_eq!(source.connection.host, "pg1");
    assert_eq!(physical, "pg2", "its WAL comes through that member's slot");
    assert_eq!(logical, ["cdc"]);
    assert_eq!(
        unready(|w| w.memory.slots.comparing = true).step(),
        Step::Wait
    );
    assert_eq!(
        unready(|w| w.memory.slots.compared_at = Some(NOW)).step(),
        Step::Wait
    );
}

#[test]
fn race_better_slots_get_the_lock() {
    let acquires =
        |world: World| matches!(world.step(), Step::Store(StoreStep::AcquireLeader { .. }));
    let unready = |w: &mut World| {
        w.memory.slots.unready.insert("cdc".into(), None);
    };
    let missing = |w: &mut World| {
        permanent(w, "cdc", logical_kind());
        w.cluster.status.slots.insert("cdc".into(), Lsn(1));
    };
    let fresh = |w: &mut World| {
        w.cluster.status.retain_slots = vec!["pg4".into()];
        w.cluster.status.slots.insert("pg4".into(), Lsn(1));
        w.server.wal.as_mut().expect("it runs").slots = Some(vec![slot("pg4", false)]);
    };
    let lacking: [&dyn Fn(&mut World); 3] = [&unready, &missing, &fresh];
    for change in lacking {
        let race = |theirs: u64, seconds: u64| {
            World::unlocked("pg2")
                .peers(&[("pg3", Some(theirs))])
                .with(|w| {
                    w.server.wal.as_mut().expect("it runs").slots = Some(Vec::new());
                    w.memory.race.unlocked_since = Some(NOW - Duration::from_secs(seconds));
                    change(w);
                })
        };
        let until = NOW + Duration::from_secs(2);
        assert_eq!(
            race(POSITION.0, 1).because(Rule::RaceBetterSlots),
            Step::WaitUntil(until)
        );
        // The delay is over, or no other member would win.
        assert!(acquires(race(POSITION.0, 3)));
        assert!(acquires(race(POSITION.0 - 1, 1)));
        assert!(acquires(race(POSITION.0, 1).silence()));
        let preferred = race(POSITION.0, 1).with(|w| {
            w.local.tags = Tags::from_json(&json!({"failover_priority": 2}));
        });
        assert!(acquires(preferred));
        let alone_in_sync = race(POSITION.0, 1).sync("pg1", &["pg2"]);
        assert!(acquires(alone_in_sync));
        let incapable = race(POSITION.0, 1).with(|w| {
            let answers = w.peers.as_mut().expect("answers");
            let answer = answers.get_mut("pg3").and_then(Option::as_mut);
            answer.expect("an answer").watchdog_failed = true;
        });
        assert!(acquires(incapable));
        // The operator's candidate does not wait.
        assert!(acquires(race(POSITION.0, 1).failover(None, Some("pg2"))));
        // A running primary has everything that its consumers received.
        let primary = World::unlocked("pg1")
            .peers(&[("pg2", Some(POSITION.0)), ("pg3", Some(POSITION.0))])
            .with(|w| {
                w.server.wal.as_mut().expect("it runs").slots = Some(Vec::new());
                w.memory.race.unlocked_since = Some(NOW - Duration::from_secs(1));
                change(w);
            });
        assert!(acquires(primary));
        // A standby cluster has no logical slots, and the remote primary is responsible for the physical ones.
        let standby_leader = race(POSITION.0, 1).with(|w| {
            w.global.standby_cluster = Some(standby_cluster());
        });
        assert!(acquires(standby_leader));
    }
}

#[test]
fn race_better_slots_are_not_awaited_by_complete_ones() {
    let here = |w: &mut World, slots: &[ReplicationSlot]| {
        w.server.wal.as_mut().expect("it runs").slots = Some(slots.to_vec());
    };
    let all_here = |w: &mut World| {
        permanent(w, "cdc", logical_kind());
        w.cluster.status.slots.insert("cdc".into(), Lsn(1));
        here(w, &[logical("cdc")]);
    };
    // The former leader had none, either.
    let not_made_yet = |w: &mut World| {
        permanent(w, "cdc", logical_kind());
        here(w, &[]);
    };
    // A physical slot can be created on any member.
    let physical = |w: &mut World| {
        permanent(w, "backup", SlotKind::Physical);
        w.cluster.status.slots.insert("backup".into(), Lsn(1));
        here(w, &[]);
    };
    let setups: [&dyn Fn(&mut World); 3] = [&all_here, &not_made_yet, &physical];
    for setup in setups {
        let world = World::unlocked("pg2")
            .peers(&[("pg3", Some(POSITION.0))])
            .with(|w| {
                w.memory.race.unlocked_since = Some(NOW);
                setup(w);
            });
        assert!(
            matches!(world.step(), Step::Store(StoreStep::AcquireLeader { .. })),
            "{:?}",
            world.decide()
        );
    }
}

#[test]
fn slots_lost_are_reported_and_dropped() {
    let lost = with(slot("backup", false), |slot| slot.lost = true);
    let world = world("pg1", &[lost]).with(|w| permanent(w, "backup", SlotKind::Physical));
    let Step::Local(LocalStep::ChangeSlots(changes)) = world.because(Rule::SlotsLost) else {
        panic!("the slot stays")
    };
    let name = "backup".to_owned();
    assert!(changes.contains(&SlotChange::Drop { name }));
}
