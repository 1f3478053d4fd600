use itertools::iproduct;
use primacy_model::{Leader, MemberData, Version};

use super::*;

const TTL: Duration = Duration::from_secs(10);

fn led_by(name: Option<&str>) -> Cluster {
    Cluster {
        leader: name.map(|it| Leader {
            name: it.into(),
            version: Version(1),
            session: None,
        }),
        ..Cluster::default()
    }
}

/// Each state of the directories, with the step of a repetition and that of `--abort`.
fn states() -> Vec<(Directories, Step, AbortStep)> {
    use AbortStep::{End, PutBack, TakeBack};
    use Data::{AtTarget, Other, Unused};
    use Step::{Exchange, Follow, Promote};
    let (all, rest) = (
        Exchange { sets_aside: true },
        Exchange { sets_aside: false },
    );
    let (undone, stays) = (End { is_undone: true }, End { is_undone: false });
    let rows = [
        // Nothing has moved. The former data may be missing, or an earlier restore.
        (true, false, Other, all, undone),
        (true, false, Unused, all, undone),
        (true, false, AtTarget, all, undone),
        // Between the two renames.
        (true, true, Unused, rest, PutBack),
        // The cluster was resumed there, and the agent has filled the data directory.
        (true, true, Other, rest, stays),
        (true, true, AtTarget, rest, stays),
        // The copy is in place. Then it is promoted, or has become a standby.
        (false, true, AtTarget, Promote, TakeBack),
        (false, true, Other, Follow, stays),
        // An operator has deleted something.
        (false, true, Unused, Follow, PutBack),
        (false, false, AtTarget, Promote, undone),
        (false, false, Other, Follow, undone),
        (false, false, Unused, Follow, undone),
    ];
    let state = |(has_copy, has_before, data, step, abort)| {
        let directories = Directories {
            has_copy,
            has_before,
            data,
        };
        (directories, step, abort)
    };
    rows.map(state).into()
}

#[test]
fn the_table_has_every_state() {
    let all = [Data::Unused, Data::AtTarget, Data::Other];
    for (has_copy, has_before, data) in iproduct!([false, true], [false, true], all) {
        let state = Directories {
            has_copy,
            has_before,
            data,
        };
        assert!(states().iter().any(|it| it.0 == state), "{state:?}");
    }
}

#[test]
fn each_state_is_continued_unless_another_member_leads() {
    for (state, step, _) in states() {
        let next = |leader| next_step(state, &led_by(leader), &"pg1".into());
        assert_eq!(next(None), Ok(step), "{state:?}");
        assert_eq!(next(Some("pg1")), Ok(step), "{state:?}");
        let expected = match step {
            Step::Follow => Ok(step),
            _ => Err(Obstacle::OtherLeader("pg2".into())),
        };
        assert_eq!(next(Some("pg2")), expected, "{state:?}");
    }
}

#[test]
fn each_state_is_undone_until_the_point_of_no_return() {
    for (state, _, step) in states() {
        assert_eq!(next_abort_step(false, state), step, "{state:?}");
        assert_eq!(next_abort_step(true, state), AbortStep::Refuse);
    }
}

#[test]
fn a_standby_gets_one_new_copy_if_it_cannot_rewind() {
    use ProblemKind::{CopyFailed, Diverged, StartFailed};
    use StandbyStep::{Fail, Follows, Reinitialize, Wait};
    let failure = Problem::new(CopyFailed, "pg2", "text");
    // The state, the timeline that it streams, a problem, and the seconds of `waited` and of `copied`.
    for (state, streams, problem, waited, copied, expected) in [
        (Some("running"), Some(3), None, 0, None, Follows),
        (Some("running"), Some(4), None, 0, None, Follows),
        (Some("running"), Some(3), Some(Diverged), 0, None, Follows),
        (Some("running"), Some(2), None, 99, None, Wait),
        (Some("running"), None, None, 99, None, Wait),
        (None, None, None, 99, None, Wait),
        (Some("stopped"), None, None, 10, None, Wait),
        (Some("stopped"), None, None, 11, None, Reinitialize),
        (Some("running"), None, Some(Diverged), 0, None, Reinitialize),
        (None, None, Some(StartFailed), 0, None, Reinitialize),
        (Some("stopped"), None, Some(Diverged), 99, Some(50), Wait),
        (Some("stopped"), None, Some(CopyFailed), 0, None, Wait),
        (Some("stopped"), None, Some(CopyFailed), 99, Some(10), Wait),
        (Some("starting"), None, Some(CopyFailed), 99, Some(11), Wait),
        (
            Some("stopped"),
            None,
            Some(CopyFailed),
            99,
            Some(11),
            Fail(&failure),
        ),
    ] {
        let member = Member {
            name: "pg2".into(),
            version: Version(1),
            session: None,
            data: MemberData {
                problems: Vec::from_iter(problem.map(|it| Problem::new(it, "pg2", "text"))),
                ..MemberData::default()
            },
        };
        let status = Status {
            state: state.map(String::from),
            streams: streams.is_some(),
            timeline: streams.map(Timeline),
            ..Status::default()
        };
        let standby = Standby {
            member: &member,
            status: &status,
            waited: Duration::from_secs(waited),
            copied: copied.map(Duration::from_secs),
        };
        assert_eq!(
            next_standby_step(&standby, Timeline(3), TTL),
            expected,
            "{state:?} {streams:?} {problem:?} {waited} {copied:?}"
        );
    }
}
