use itertools::iproduct;
use primacy_model::{DynamicConfig, Leader, MemberData, Version};
use serde_json::json;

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
fn states() -> Vec<(Directories, Result<Step, Obstacle>, AbortStep)> {
    use AbortStep::{End, LacksFormerData, PutBack};
    use Obstacle::{LacksCopy, Occupied};
    use Step::{Exchange, Follow, Promote};
    const ALL: Step = Exchange { sets_aside: true };
    const REST: Step = Exchange { sets_aside: false };
    const UNDONE: AbortStep = End { is_undone: true };
    const STAYS: AbortStep = End { is_undone: false };
    const BACK: AbortStep = PutBack { stops: false };
    const STOP: AbortStep = PutBack { stops: true };
    // The copy, the former data, and the data directory.
    let rows = [
        // Nothing has moved. The former data may be missing, or an earlier restore.
        (Whole, Absent, Other, Ok(ALL), UNDONE),
        (Whole, Absent, Vacant, Ok(ALL), UNDONE),
        (Whole, Absent, AtTarget, Ok(ALL), UNDONE),
        // The former data leaves, has left, and the copy arrives. `--abort` passes the same states backwards.
        (Whole, Partial, Vacant, Ok(ALL), BACK),
        (Whole, Whole, Vacant, Ok(REST), BACK),
        (Partial, Whole, Vacant, Ok(REST), BACK),
        // The copy is in place. Then it is promoted, or has become a standby.
        (Absent, Whole, AtTarget, Ok(Promote), STOP),
        (Absent, Whole, Other, Ok(Follow), STAYS),
        // An operator has removed the former data.
        (Partial, Absent, Vacant, Ok(REST), LacksFormerData),
        (Absent, Absent, AtTarget, Ok(Promote), LacksFormerData),
        // An operator has removed the copy.
        (Absent, Absent, Other, Ok(Follow), UNDONE),
        (Absent, Absent, Vacant, Err(LacksCopy), UNDONE),
        (Absent, Partial, Vacant, Err(LacksCopy), BACK),
        (Absent, Whole, Vacant, Err(LacksCopy), BACK),
        (Absent, Partial, Other, Err(LacksCopy), STAYS),
        (Absent, Partial, AtTarget, Err(LacksCopy), STAYS),
        // An operator or an agent has filled the data directory. Nothing may overwrite that.
        (Whole, Whole, Other, Err(Occupied), STAYS),
        (Whole, Whole, AtTarget, Err(Occupied), STAYS),
        (Whole, Partial, Other, Err(Occupied), STAYS),
        (Whole, Partial, AtTarget, Err(Occupied), STAYS),
        (Partial, Whole, Other, Err(Occupied), STAYS),
        (Partial, Whole, AtTarget, Err(Occupied), STAYS),
        (Partial, Absent, Other, Err(Occupied), UNDONE),
        (Partial, Absent, AtTarget, Err(Occupied), UNDONE),
        // No step leaves both in parts.
        (Partial, Partial, Vacant, Err(Occupied), STAYS),
        (Partial, Partial, Other, Err(Occupied), STAYS),
        (Partial, Partial, AtTarget, Err(Occupied), STAYS),
    ];
    let state =
        |(copy, before, data, step, abort)| (Directories { copy, before, data }, step, abort);
    rows.map(state).into()
}

#[test]
fn the_table_has_every_state() {
    let parts = [Absent, Partial, Whole];
    for (copy, before, data) in iproduct!(parts, parts, [Vacant, AtTarget, Other]) {
        let state = Directories { copy, before, data };
        assert!(states().iter().any(|it| it.0 == state), "{state:?}");
    }
}

#[test]
fn each_state_is_continued_unless_another_member_leads() {
    for (state, step, _) in states() {
        let next = |leader| next_step(false, state, &led_by(leader), &"pg1".into());
        assert_eq!(next(None), step, "{state:?}");
        assert_eq!(next(Some("pg1")), step, "{state:?}");
        let expected = match step {
            Ok(Step::Follow) | Err(_) => step,
            Ok(_) => Err(Obstacle::OtherLeader("pg2".into())),
        };
        assert_eq!(next(Some("pg2")), expected, "{state:?}");
    }
}

#[test]
fn each_state_is_undone_until_the_point_of_no_return() {
    for (state, _, step) in states() {
        assert_eq!(next_abort_step(false, state), step, "{state:?}");
    }
}

#[test]
fn no_file_moves_after_the_point_of_no_return() {
    for (state, step, _) in states() {
        let expected = match step {
            Ok(Step::Promote) => Step::Promote,
            _ => Step::Follow,
        };
        let next = next_step(true, state, &led_by(None), &"pg1".into());
        assert_eq!(next, Ok(expected), "{state:?}");
        assert_eq!(next_abort_step(true, state), AbortStep::Refuse);
    }
}

#[test]
fn promoted_data_is_started_only_during_the_pause_of_its_restore() {
    let promoted = Directories {
        copy: Absent,
        before: Whole,
        data: Other,
    };
    for (is_final, pause, discarded, leader, expected) in [
        (true, true, Some(1), None, true),
        (true, true, Some(1), Some("pg1"), true),
        (true, true, Some(1), Some("pg2"), false),
        (true, true, None, None, false),
        (true, false, Some(1), None, false),
        (false, true, Some(1), None, false),
    ] {
        let config = json!({"pause": pause, "backup": {"discarded_timeline": discarded}});
        let cluster = Cluster {
            config: Some(DynamicConfig {
                value: config.as_object().unwrap().clone(),
                version: Version(1),
            }),
            ..led_by(leader)
        };
        let starts = may_start_promoted(is_final, promoted, &cluster, &"pg1".into());
        assert_eq!(starts, expected, "{is_final} {config} {leader:?}");
    }
}

#[test]
fn a_copy_of_the_latest_data_is_outdated_while_production_continues() {
    for (state, ..) in states() {
        let is_untouched = (state.copy, state.before) == (Whole, Absent);
        assert_eq!(is_outdated(&Target::Latest, state, false), is_untouched);
        assert_eq!(is_outdated(&Target::Now, state, false), is_untouched);
        assert!(!is_outdated(&Target::Latest, state, true));
        assert!(!is_outdated(&Target::Xid(7), state, false));
    }
}

#[test]
fn the_announced_format_counts_and_not_the_release() {
    for (release, restore_format, is_capable) in [
        (None, None, false),
        (Some("0.2.0"), None, false),
        (Some("0.3.0"), None, true),
        (Some("9.1.0"), Some(RESTORE_FORMAT), true),
        (Some("9.1.0"), Some(RESTORE_FORMAT + 1), false),
    ] {
        let data = MemberData {
            release: release.map(String::from),
            restore_format,
            ..MemberData::default()
        };
        let cluster = Cluster {
            members: vec![member(data)],
            ..Cluster::default()
        };
        assert_eq!(incapable(&cluster).is_none(), is_capable, "{release:?}");
    }
}

fn member(data: MemberData) -> Member {
    Member {
        name: "pg2".into(),
        version: Version(1),
        session: None,
        data,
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
        let member = member(MemberData {
            problems: Vec::from_iter(problem.map(|it| Problem::new(it, "pg2", "text"))),
            ..MemberData::default()
        });
        let status = Status {
            state: state.and_then(State::parse).map(Word::Known),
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
