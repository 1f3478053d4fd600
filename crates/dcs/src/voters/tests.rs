use itertools::Itertools;

use super::*;

/// Each word is a host: `V` votes, `C` catches up, `?` is silent, `L` leads, `X` leaves, `W` is a witness, `R` was removed by an
/// operator, `U` has not registered, `S` stops its PostgreSQL. A small letter is its site, and its position is its address.
/// The recorded number of voters may follow after ` =`.
fn seats(text: &str) -> Seats {
    let (text, recorded) = text.split_once(" =").unwrap_or((text, ""));
    let seat = |(number, word): (usize, &str)| Seat {
        host: Host {
            address: number.to_string(),
            name: (!word.contains('U')).then(|| format!("pg{number}")),
            site: word.chars().find(char::is_ascii_lowercase).map(Into::into),
            is_witness: word.contains('W'),
            was_removed: word.contains('R'),
        },
        state: match word.contains('V') {
            true if word.contains('?') => Some(StoreMemberState::Silent),
            true => Some(StoreMemberState::Follower),
            false => word.contains('C').then_some(StoreMemberState::CatchingUp),
        },
        responds: !word.contains('?'),
        leads: word.contains('L'),
        serves: !word.contains(['W', 'S']),
        leaves: word.contains('X'),
    };
    Seats {
        recorded: recorded.parse().ok(),
        all: text.split(' ').enumerate().map(seat).collect(),
    }
}

fn text(changes: &[VoteChange]) -> String {
    let word = |change: &VoteChange| match change {
        VoteChange::Add(it) | VoteChange::Complete(it) => format!("+{it}"),
        VoteChange::Remove(it) => format!("-{it}"),
    };
    changes.iter().map(word).join(" ")
}

#[test]
fn votes_are_odd_and_spread_over_sites() {
    for (hosts, expected, is_unattended) in [
        ("VL .", "", false),
        ("V L", "+1 -0", true),
        ("VL . ?", "", false),
        ("VL . . .", "+1 +2", true),
        ("VU . .", "+1 +2", false),
        ("VL C .", "+1 +2", true),
        ("VL V ? =3", "-1", true),
        ("VL V ?R", "-1", false),
        ("V V R", "+2", false),
        ("V V R .", "+3", true),
        ("V V V? .", "", false),
        ("V V V?X .", "-2 +3", false),
        ("V VL V?X", "-2 -0", false),
        ("VW V V?X", "-2 -0", false),
        ("V V V V", "-3", false),
        ("V V V V V .", "", false),
        ("Va Va Vb c", "+3 -1", true),
        ("Va Va Va b", "+3 -2", true),
        ("Va Va Vb b .", "", false),
        ("Va Vb Vc d", "", false),
        ("V V V a", "", false),
        ("Va a b b Wc", "+2 +4", true),
        ("Va a V?Xb b Vc", "-2 +3", false),
    ] {
        let seats = seats(hosts);
        assert_eq!(text(&seats.changes()), expected, "{hosts}");
        assert_eq!(
            !seats.unattended_changes().is_empty(),
            is_unattended,
            "{hosts}"
        );
    }
}

#[test]
fn the_agents_move_towards_the_recorded_number() {
    for (hosts, expected) in [
        ("VL V V . . =5", "+3 +4"),
        ("VL V V . =5", ""),
        ("VL V V V? V? =5", ""),
        ("V VL =3", "-0"),
        ("V CL =3", "-1"),
        ("Va Va Vb Vc =3", "-1"),
        ("L V R =3", "+0 -1"),
        ("VL R R =1", ""),
        ("VL V R =2", ""),
        ("VL V R . =2", "+3"),
        ("VL V V V . =4", ""),
        ("VL V V V", ""),
    ] {
        assert_eq!(
            text(&seats(hosts).unattended_changes()),
            expected,
            "{hosts}"
        );
    }
}

#[test]
fn a_stop_may_move_a_vote_but_never_reduces_the_voters() {
    for (hosts, expected) in [
        ("V", ""),
        ("V .", "+1 -0"),
        ("V ?", ""),
        ("V VL V?", ""),
        ("V V VL V? V?", ""),
        ("V VL =3", "-0"),
        ("V CL =3", "+1 -0"),
        ("V VL R =2", ""),
        ("V S", ""),
        ("V RL R =1", "+1 -0"),
        ("V VL V? .", "+3 -0"),
        ("V V VL", ""),
        ("V VS VL", ""),
        ("V VS VS", ""),
        ("V VS V?", ""),
        ("V VW V?", ""),
        ("V VL V?U", ""),
    ] {
        assert_eq!(text(&seats(hosts).handover("0")), expected, "{hosts}");
    }
}

#[test]
fn a_stop_ends_the_quorum_if_no_host_can_take_the_vote() {
    for (hosts, expected) in [
        ("V VL V?", true),
        ("V VL V? S", true),
        ("V VL V? .", false),
        ("V VL V", false),
        ("V ?", false),
    ] {
        assert_eq!(seats(hosts).stop_ends_quorum("0"), expected, "{hosts}");
    }
}

fn has_quorum(seats: &Seats) -> bool {
    2 * seats.voters().filter(|it| it.responds).count() > seats.voters().count()
}

/// Returns the state before the first change, and each later one in which the changes may be interrupted.
fn states(seats: &Seats, changes: Vec<VoteChange>) -> Vec<Seats> {
    use StoreMemberState::{CatchingUp, Follower};
    let mut seats = Seats {
        recorded: Some(seats.goal()),
        ..seats.clone()
    };
    let mut passed = vec![seats.clone()];
    for change in changes {
        let (address, steps) = match change {
            VoteChange::Add(it) | VoteChange::Complete(it) => {
                (it, vec![Some(CatchingUp), Some(Follower)])
            }
            VoteChange::Remove(it) => (it, vec![None]),
        };
        for state in steps {
            seats.all[address.parse::<usize>().unwrap()].state = state;
            passed.push(seats.clone());
        }
    }
    passed
}

fn working_stores(kinds: &[&str], hosts: usize) -> impl Iterator<Item = Seats> {
    let all = std::iter::repeat_n(kinds, hosts).multi_cartesian_product();
    all.map(|words| seats(&words.iter().join(" ")))
        .filter(|it| has_quorum(it) && !it.choose().is_empty())
}

#[test]
fn every_step_keeps_the_quorum_and_the_result_is_stable() {
    let kinds = ["V", "Va", "Vb", "V?a", "V?c", "VXb", ".", "a", "c"];
    for seats in working_stores(&kinds, 5) {
        let passed = states(&seats, seats.changes());
        assert!(passed.iter().all(has_quorum), "{seats:?}");
        let last = passed.last().unwrap();
        assert_eq!(last.voters().count() % 2, 1, "{seats:?}");
        assert_eq!(last.changes(), [], "{seats:?}");
    }
}

#[test]
fn the_agents_reach_the_wanted_voters_after_any_interruption() {
    for (hosts, wanted, expected) in [
        (2, 3, 1),
        (3, 3, 3),
        (4, 3, 3),
        (4, 5, 3),
        (5, 3, 3),
        (5, 5, 5),
    ] {
        for mut seats in working_stores(&["Va", "Vb", "V?a", "a", "c"], hosts) {
            seats.recorded = Some(wanted);
            seats.all[1].leads = true;
            let stop = states(&seats, seats.handover("0"));
            if seats.voters().count() == expected {
                assert_eq!(stop.last().unwrap().voters().count(), expected, "{seats:?}");
            }
            for mut interrupted in states(&seats, seats.changes()).into_iter().chain(stop) {
                assert!(has_quorum(&interrupted), "{interrupted:?}");
                for seat in interrupted.all.iter_mut().filter(|it| !it.responds) {
                    seat.responds = true;
                    seat.state = seat.state.and(Some(StoreMemberState::Follower));
                }
                // A host that has not caught up may first be removed, and then added again.
                let settle = |it: &Seats| states(it, it.unattended_changes()).pop().unwrap();
                let last = settle(&settle(&interrupted));
                assert_eq!(last.voters().count(), expected, "{interrupted:?}");
                assert_eq!(last.changes(), [], "{interrupted:?}");
            }
        }
    }
}
