//! pg1 has led on timeline 2, which began at 1000, and has published the position 2000.

use primacy_model::{FlushedWal, History, Lsn, MemberName, Tags, Timeline};
use serde_json::json;

use super::{Advice, Choice};
use crate::tests::world::{self, World};

/// Each member has a timeline and a position, or does not run.
fn leaderless(wal: [Option<(u32, u64)>; 3]) -> World {
    World::unlocked("pg1").with(|w| {
        w.cluster.history = History::from_json(r#"[[1, 1000, "no recovery target specified"]]"#);
        w.cluster.status.optime = Lsn(2000);
        w.cluster.status.flushed = Some(FlushedWal {
            conn_url: None,
            system: world::system(),
            primary: "pg1".into(),
            timeline: Timeline(2),
            followers: Default::default(),
            members: Default::default(),
        });
        for (member, wal) in w.cluster.members.iter_mut().zip(wal) {
            member.data.timeline = wal.map(|(timeline, _)| Timeline(timeline));
            member.data.xlog_location = wal.map(|(_, position)| Lsn(position));
        }
    })
}

fn advice(world: &World) -> Option<Advice> {
    Advice::of(&world.cluster, &world.global)
}

fn names(list: &[MemberName]) -> String {
    let names: Vec<_> = list.iter().map(MemberName::as_str).collect();
    names.join(" ")
}

#[test]
fn the_advice_is_the_longest_wal_of_the_last_history() {
    let diverged = |w: &mut World| w.cluster.members[1].data.may_have_diverged = true;
    for (name, world, expected) in [
        (
            "two older disks",
            leaderless([Some((2, 1500)), Some((2, 1500)), Some((2, 2000))]),
            ("pg3", 0, "", ""),
        ),
        (
            "an absent primary",
            leaderless([None, Some((2, 1800)), Some((2, 1500))]),
            ("pg2", 200, "", "pg1"),
        ),
        (
            "a former primary",
            leaderless([None, Some((1, 3000)), Some((2, 1500))]),
            ("pg3", 500, "pg2", "pg1"),
        ),
        (
            "a former primary, and less",
            leaderless([None, Some((1, 3000)), Some((1, 500))]),
            ("pg2", 1000, "pg3", "pg1"),
        ),
        (
            "a promotion that is not in the history",
            leaderless([Some((1, 900)), Some((2, 2000)), Some((3, 2500))]),
            ("pg3", 0, "pg2", ""),
        ),
        (
            "two such promotions",
            leaderless([None, Some((3, 2200)), Some((3, 2500))]),
            ("pg3", 0, "pg2", "pg1"),
        ),
        (
            "a lost promotion",
            leaderless([None, Some((2, 3000)), Some((2, 1500))]).with(diverged),
            ("pg3", 500, "pg2", "pg1"),
        ),
    ] {
        let advice = advice(&world).expect(name);
        let is_recommended = expected.2.is_empty();
        assert_eq!(advice.candidate().is_some(), is_recommended, "{name}");
        let text = advice.text("demo");
        assert_eq!(text.contains("--candidate"), is_recommended, "{text}");
        let it = advice.choice;
        let found = (
            it.candidate.as_str(),
            it.missing.expect(name),
            &*names(&it.different),
            &*names(&it.absent),
        );
        assert_eq!(found, expected, "{name}");
        assert_eq!(it.ahead, [] as [MemberName; 0], "{name}");
    }
    assert_eq!(advice(&leaderless([None; 3])), None);
    assert_eq!(advice(&World::of("pg2")), None);
}

/// pg2 has led last, although it had missed the promotion of pg1. Its key equals that of a primary that was replaced long ago.
#[test]
fn nobody_is_recommended_while_a_member_may_have_other_commits() {
    let world = leaderless([Some((2, 2000)), Some((2, 1400)), None])
        .with(|w| w.cluster.members[1].data.may_have_diverged = true);
    assert_eq!(
        advice(&world).unwrap().text("demo"),
        "No member can be recommended, because each of these may have commits that the others are missing: pg1, pg2. If you can, first \
         start these members, which may have more: pg3. Compare their newest rows, and choose the member whose commits you want to keep. \
         Then run `primacy failover demo`, which asks for that member"
    );
}

#[test]
fn a_tag_does_not_hide_the_member_with_the_most_wal() {
    let tagged = |position| {
        leaderless([Some((2, position)), Some((2, 1500)), None]).with(|w| {
            w.cluster.members[0].data.tags = Tags::from_json(&json!({"nofailover": true}))
        })
    };
    assert_eq!(
        advice(&tagged(1900)).unwrap().text("demo"),
        "pg1 has the most WAL of the running members. A failover to pg1 loses the commits in at least 100 bytes of the last \
         primary's WAL. If you can, first start these members, which may have more: pg3. To continue with pg1, remove its tag nofailover, \
         reload it, wait until `list` shows that, and run `primacy failover demo --candidate pg1`"
    );
    assert_eq!(advice(&tagged(1500)).unwrap().choice.candidate, *"pg2");
}

#[test]
fn the_synchronous_standby_wins_a_tie() {
    let mut world = leaderless([None, Some((2, 2000)), Some((2, 2000))]);
    world.cluster.sync.standbys = vec!["pg3".into()];
    assert_eq!(advice(&world).unwrap().choice.candidate, *"pg3");
}

#[test]
fn another_choice_names_the_members_with_more_wal() {
    let world = leaderless([Some((2, 1500)), Some((2, 1600)), Some((2, 2000))]);
    let choice = |name: &str| Choice::of(&world.cluster, &name.into());
    assert_eq!(names(&choice("pg1").ahead), "pg3 pg2");
    assert!(choice("pg2").shows_loss() && !choice("pg3").shows_loss());
}

#[test]
fn a_position_that_is_unknown_or_too_low_proves_nothing() {
    let world = leaderless([None, Some((2, 1200)), Some((2, 1500))])
        .with(|w| w.cluster.members[1].data.is_replaying_local_wal = true);
    let text = advice(&world).unwrap().text("demo");
    assert!(
        text.contains("may have the most: pg2") && !text.contains("--candidate"),
        "{text}"
    );
    for (candidate, ahead) in [("pg1", "pg3, pg2"), ("pg2", "pg3")] {
        let choice = Choice::of(&world.cluster, &candidate.into());
        assert!(choice.shows_loss() && choice.missing.is_none());
        assert!(
            choice
                .to_string()
                .contains(&format!("may have more WAL: {ahead}")),
            "{choice}"
        );
    }
}

#[test]
fn no_advice_contradicts_that_of_a_restore() {
    let world = leaderless([None, Some((2, 1200)), Some((2, 1500))])
        .with(|w| w.cluster.members[1].data.is_restore = true);
    assert_eq!(advice(&world), None);
    let choice = Choice::of(&world.cluster, &"pg2".into());
    assert_eq!(
        (&*names(&choice.ahead), &*names(&choice.absent)),
        ("pg3", "")
    );
}

#[test]
fn the_advice_is_to_wait_for_a_member_that_recovers() {
    let mut world = leaderless([None, Some((2, 1800)), Some((2, 1500))]);
    world.cluster.members[0].data.state = Some(primacy_model::State::Starting);
    let text = advice(&world).unwrap().text("demo");
    assert!(
        text.starts_with("Wait: PostgreSQL is recovering on pg1."),
        "{text}"
    );
}
