use itertools::Itertools;

use super::*;

/// Each word is a host: `V` votes, `C` catches up, `?` is silent, `L` leads, `X` leaves, `W` is a witness, `R` was removed by an
/// operator, `U` has not registered, `S` stops its PostgreSQL. A small letter is its site, and its position is its address.
fn seats(text: &str) -> Seats {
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
        ("VL V ?", "-1", true),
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
fn a_vote_is_handed_over_only_if_a_member_needs_the_store() {
    for (hosts, expected) in [
        ("V", ""),
        ("V .", "+1 -0"),
        ("V ?", ""),
        ("V VL V?", "-2 -0"),
        ("V VL V? .", "+3 -0"),
        ("V V VL", ""),
        ("V VS VL", "-0 -1"),
        ("V VS VS", ""),
        ("V VS V?", ""),
        ("V VW V?", ""),
        ("V VL V?U", ""),
    ] {
        assert_eq!(text(&seats(hosts).handover("0")), expected, "{hosts}");
    }
}

#[test]
fn every_step_keeps_the_quorum_and_the_result_is_stable() {
    let has_quorum =
        |it: &Seats| 2 * it.voters().filter(|it| it.responds).count() > it.voters().count();
    let kinds = ["V", "Va", "Vb", "V?a", "V?c", "VXb", ".", "a", "c"];
    for words in std::iter::repeat_n(kinds, 5).multi_cartesian_product() {
        let mut seats = seats(&words.join(" "));
        if !has_quorum(&seats) || seats.choose().is_empty() {
            continue;
        }
        for change in seats.changes() {
            let (address, state) = match change {
                VoteChange::Add(it) | VoteChange::Complete(it) => {
                    (it, Some(StoreMemberState::Follower))
                }
                VoteChange::Remove(it) => (it, None),
            };
            seats.all[address.parse::<usize>().unwrap()].state = state;
            assert!(has_quorum(&seats), "{words:?}");
        }
        assert_eq!(seats.voters().count() % 2, 1, "{words:?}");
        assert_eq!(seats.changes(), [], "{words:?}");
    }
}
