use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::cancel::refuse_held;
use super::frame::{self, MAX_WHOLE_BYTES};
use super::obstacle::Obstacle;
use super::routines::Routines;
use super::script::{Replies, Script};
use super::snapshot::Snapshot;
use super::tracker::{Loss, Tracker};
use super::words::{Effect, Stateful, search};
use crate::wire;

fn summary(effect: &Effect) -> String {
    let flags = [(effect.changes, "changes"), (effect.reverts, "reverts")];
    let flags = flags
        .into_iter()
        .filter(|flag| flag.0)
        .map(|flag| flag.1.to_owned());
    let parameters = effect
        .name_parameters
        .iter()
        .map(|number| format!("${number}"));
    let obstacle = effect.obstacle.map(|obstacle| obstacle.id().to_owned());
    flags
        .chain(effect.names.clone())
        .chain(parameters)
        .chain(obstacle)
        .collect::<Vec<_>>()
        .join(" ")
}

const TEXTS: &[(&str, &str)] = &[
    (
        "UPDATE t SET temp = 1, role = 'tea set', kind = 'load' WHERE a = 'set'",
        "",
    ),
    (
        "INSERT INTO t VALUES (1) ON CONFLICT (a) DO UPDATE SET a = 2",
        "",
    ),
    ("SELECT pg_advisory_xact_lock(1), temp FROM pg_settings", ""),
    (
        "SET TRANSACTION READ ONLY; SET LOCAL work_mem = '1MB'; SET CONSTRAINTS ALL DEFERRED",
        "",
    ),
    ("set App.Tenant = 1", "changes app.tenant"),
    (
        "SET SESSION /* a /* b */ c */ \"app\" . \"x\" TO 1",
        "changes app.x",
    ),
    ("-- update the tenant\nSET app.x = 1", "changes app.x"),
    ("UPDATE t SET a = 1; SET ROLE admin", "changes"),
    ("SET LOCAL app.x = 1", "app.x"),
    ("RESET app.x", "reverts app.x"),
    ("SET seed = 0.5", "changes seed"),
    (
        "INSERT INTO notes VALUES ('Reset café.', 'reset a.b now')",
        "reverts",
    ),
    (
        "SELECT pg_catalog.set_config('app.x', 'a, true)', false)",
        "changes app.x",
    ),
    ("SELECT set_config('app.x'::text, f(1, 2), TRUE)", "app.x"),
    (
        "SELECT set_config('app.x', $a$, true)$a$, false)",
        "changes app.x",
    ),
    ("SELECT set_config($2, $1, false)", "changes $2"),
    ("SELECT set_config('app.' || name, $1, true)", ""),
    (
        "SELECT set_config('app.' || name, '1', false)",
        "changes computed_name",
    ),
    (
        "DO $$BEGIN EXECUTE format('SET %I = 1', name); END$$",
        "computed_name",
    ),
    (
        "DO $$BEGIN EXECUTE 'SET app.' || name || ' = 1'; END$$",
        "computed_name",
    ),
    (
        "DO $$BEGIN EXECUTE 'UPDATE ' || t || ' SET ' || c || ' = 1'; END$$",
        "",
    ),
    (
        "DO $$BEGIN IF op = 'UPDATE' THEN SET app.x = 1; END IF; END$$",
        "changes app.x",
    ),
    ("DO $$BEGIN LOAD 'auto_explain'; END$$", "library"),
    ("SELECT pg_try_advisory_lock_shared(1)", "changes"),
    ("SELECT 1 INTO TEMP t", "changes"),
    ("CREATE TABLE pg_temp.t AS SELECT 1", "changes"),
    ("DECLARE c CURSOR WITH HOLD FOR SELECT 1", "changes"),
    ("SELECT dblink_connect ('x')", "dblink"),
];

#[test]
fn texts_show_their_effects() {
    for (text, expected) in TEXTS {
        assert_eq!(
            summary(&search(text.as_bytes(), &Stateful::new())),
            *expected,
            "{text}"
        );
    }
    let quoted = format!("SELECT '\"tea set\" {}'", "a ".repeat(1000));
    assert_eq!(summary(&search(quoted.as_bytes(), &Stateful::new())), "");
    let distant = format!("SET /* {} */ app.x = 1", "-".repeat(2000));
    assert_eq!(
        search(distant.as_bytes(), &Stateful::new()).obstacle,
        Some(Obstacle::ComputedName)
    );
}

#[test]
fn effects_pass_through_routines_to_their_callers() {
    let rows = |rows: &[[&str; 2]]| {
        rows.iter()
            .map(|row| row.map(Vec::from).to_vec())
            .collect::<Vec<_>>()
    };
    let mut definitions = rows(&[
        ["outer", "SELECT inner_one()"],
        [
            "inner_one",
            "SELECT set_config('app.x', '1', false), outer()",
        ],
        ["by_name", "SELECT set_config($1, '1', false)"],
        ["plain", "BEGIN UPDATE t SET a = 1; END"],
        ["", "plain"],
    ]);
    let first = Routines::analyze(Vec::new(), &definitions);
    let call = |text: &str| summary(&search(text.as_bytes(), &first.named));
    assert_eq!(call("SELECT OUTER()"), "changes app.x");
    assert_eq!(call("SELECT by_name('a.b')"), "changes computed_name");
    assert_eq!(call("SELECT plain()"), "");
    assert!(!first.implicit.is_stateful());

    definitions.extend(rows(&[
        ["locker", "SELECT pg_advisory_lock(1)"],
        ["", "locker"],
    ]));
    let second = Routines::analyze(Vec::new(), &definitions);
    assert_eq!(summary(&second.added_since(&first)), "changes");
    assert_eq!(second.implicit_causes, ["locker"]);
}

/// Encodes messages that are separated by commas. Each is a tag and a body, in which `|` stands for a zero byte.
fn messages(text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for message in text.split(',').filter(|message| !message.is_empty()) {
        let message = message.replace('|', "\0");
        wire::put(
            &mut bytes,
            message.as_bytes()[0],
            &[&message.as_bytes()[1..]],
        );
    }
    bytes
}

/// Offers `bytes` in pieces of `size`, and returns the number of bytes that were kept back.
fn feed(bytes: &[u8], size: usize, mut scan: impl FnMut(&[u8]) -> usize) -> usize {
    let mut kept = Vec::new();
    for piece in bytes.chunks(size) {
        kept.extend(piece);
        kept.drain(..scan(&kept));
    }
    kept.len()
}

/// Plays requests and responses in turn.
fn play(turns: &[&str], size: usize) -> Tracker {
    let mut tracker = Tracker::default();
    for (turn, text) in turns.iter().enumerate() {
        feed(&messages(text), size, |bytes| match turn % 2 {
            0 => tracker.requests(bytes, false),
            _ => tracker.responses(bytes),
        });
    }
    tracker
}

const COPY: &str = "P|COPY t FROM STDIN|||,B||,E|,S";
const EXCHANGES: &[(&[&str], &str)] = &[
    (&["QSELECT 1|", "T||,D1,CSELECT 1|,ZI"], "movable"),
    (&["QSELECT 1|", "T||,D1,CSELECT 1|"], "unknown"),
    (&["QBEGIN|"], "movable after BEGIN"),
    (&["QBEGIN|", "EVFATAL|C57P01||"], "movable after BEGIN"),
    (&["QBEGIN|,QINSERT|"], "unknown"),
    (&["QBEGIN; INSERT|"], "unknown"),
    (&["QBEGIN|", "CBEGIN|,ZT"], "transaction"),
    (&["Ps|SELECT|||,DSs|,H", "1,t||,n"], "movable"),
    (&["P|INSERT|||,B||,E|,H", "1,2,CINSERT 0 1|"], "transaction"),
    (&["P|bad|||,QSELECT|,B||,S", "EVERROR||,ZI"], "movable"),
    (&["P|bad|||,H", "EVERROR||", "QSELECT|,S", "ZI"], "movable"),
    (&[COPY, "1,2,G", "d1,c,S", "CCOPY 1|,ZI"], "movable"),
    (&[COPY, "1,2,G", "d1,c", "CCOPY 1|"], "transaction"),
    (&[COPY, "1,2,G", "d1,c,S", "EVERROR||,ZI"], "movable"),
    (
        &[COPY, "1,2,G", "d1,c,S", "EVERROR||,ZI", "QINSERT|", "ZI"],
        "unknown",
    ),
    (&[COPY, "1,2,G,EVERROR||,ZI", "d1,c,S", "ZI"], "movable"),
    (&["QCOPY|", "G,EVERROR||,ZI", "d1,c"], "movable"),
    (&["QSET LOCAL a = 1|", "CSET|,ZI"], "movable"),
    (&["QRESET ALL|", "CRESET|,ZI"], "movable"),
    (&["QSET a = 1|", "CSET|,ZI"], "changed"),
    (&["QCALL p()|", "CCALL|,ZI"], "changed"),
    (&["Ps|SELECT pg_advisory_lock(1)|||,S", "1,ZI"], "movable"),
    (
        &[
            "Ps|SELECT pg_advisory_lock(1)|||,S",
            "1,ZI",
            "B|s|,E|,S",
            "2,CSELECT 1|,ZI",
        ],
        "changed",
    ),
    (
        &[
            "Ps|SELECT pg_advisory_lock(1)|||,S",
            "1,ZI",
            "QEXECUTE s|",
            "CSELECT 1|,ZI",
        ],
        "changed",
    ),
    (&["QSELECT|", "NC57P01||,CSELECT 0|,ZI"], "movable"),
    (&["", "CSELECT 1|"], "unspeakable"),
    (&["?"], "unspeakable"),
];

#[test]
fn the_loss_of_a_server_is_judged_alike_in_any_split() {
    for (turns, expected) in EXCHANGES {
        for size in [1, 2, 3, 5, 7, 11, 1000] {
            let mut tracker = play(turns, size);
            let actual = match (tracker.lose_server(), tracker.exchange.state.obstacle()) {
                (Loss::Harmless(_), Some(obstacle)) => obstacle.id(),
                (Loss::Harmless(again), None) if again.is_empty() => "movable",
                (Loss::Harmless(again), None) if again == messages("QBEGIN|") => {
                    "movable after BEGIN"
                }
                (Loss::Harmless(_), None) => "repeats another request",
                (Loss::Transaction, _) => "transaction",
                (Loss::UnknownOutcome, _) => "unknown",
                (Loss::Unspeakable, _) => "unspeakable",
            };
            assert_eq!(actual, *expected, "{turns:?} in pieces of {size}");
        }
    }
}

#[test]
fn a_hold_forwards_only_what_ends_the_open_transaction() {
    for (turns, passing, held) in [
        (&[][..], "", "QSELECT|"),
        (&[], "X", ""),
        (&["P|a|||,B||"], "E|,S", "P|b|||,B||,E|,S"),
        (&["QBEGIN|", "CBEGIN|,ZT"], "QCOMMIT|", "QBEGIN|"),
        (&[COPY, "1,2,G"], "d1,c,S", "QSELECT|"),
    ] {
        let bytes = [messages(passing), messages(held)].concat();
        assert_eq!(
            play(turns, 100).requests(&bytes, true),
            messages(passing).len(),
            "{turns:?}"
        );
    }
    let held = messages("P|a|||,B||,E|,S,QSELECT|");
    assert_eq!(
        held[refuse_held(&held, &mut Vec::new())..],
        messages("QSELECT|")
    );
    assert_eq!(refuse_held(&messages("P|a|||,H"), &mut Vec::new()), 0);
}

#[test]
fn a_long_text_is_searched_across_its_pieces() {
    for (tail, expected) in [
        ("", None),
        ("; SET app.tenant = 1", Some(Obstacle::LongRequest)),
    ] {
        for shift in [2, 9, 16] {
            let bytes = messages(&format!(
                "Q{}{tail}|",
                "~".repeat(MAX_WHOLE_BYTES + 65536 - 24 + shift)
            ));
            let mut tracker = Tracker::default();
            assert_eq!(
                feed(&bytes, 65536, |bytes| tracker.requests(bytes, false)),
                0
            );
            assert_eq!(tracker.exchange.state.known_obstacle(), expected);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    /// A client pipelines transactions, and servers answer, are held, and are lost at random.
    #[test]
    fn no_write_arrives_twice_or_leaves_its_transaction(events in prop::collection::vec(0..10_u8, 0..120)) {
        let mut tracker = Tracker::default();
        let (mut unsent, mut unanswered, mut written) = (Vec::new(), Vec::new(), Vec::new());
        let (mut is_holding, mut is_in_transaction) = (false, false);
        for (number, event) in events.into_iter().enumerate() {
            match event {
                0 => unsent.extend(messages(&format!("QBEGIN|,QINSERT {number}|,QCOMMIT|"))),
                1 => is_holding = !is_holding,
                2 => match tracker.lose_server() {
                    Loss::Harmless(again) => {
                        unsent.splice(..0, again);
                        unanswered.clear();
                        is_in_transaction = false;
                    }
                    _ => break,
                },
                3..=5 => if let Some((_, text, rest)) = frame::split(&unsent) {
                    let length = unsent.len() - rest.len();
                    if tracker.requests(&unsent[..length], is_holding) == length {
                        prop_assert!(!(is_holding && text == b"BEGIN\0"));
                        unanswered.push(text.to_vec());
                        written.extend(text.starts_with(b"INSERT").then(|| text.to_vec()));
                        unsent.drain(..length);
                    }
                },
                _ => if !unanswered.is_empty() {
                    let text = unanswered.remove(0);
                    prop_assert_eq!(is_in_transaction, text != b"BEGIN\0");
                    is_in_transaction = text != b"COMMIT\0";
                    tracker.responses(&messages(if is_in_transaction { "CBEGIN|,ZT" } else { "CCOMMIT|,ZI" }));
                },
            }
        }
        prop_assert!(written.windows(2).all(|pair| pair[0] != pair[1]));
    }
}

mod fuzz {
    use super::*;

    #[test]
    #[ignore = "make fuzz"]
    fn words() {
        let samples: Vec<&[u8]> = TEXTS.iter().map(|(text, _)| text.as_bytes()).collect();
        primacy_fuzz::bytes(&samples, |text| {
            search(text, &Stateful::new()).is_stateful()
        });
    }

    /// `##` separates the bytes of the client from those of the server.
    #[test]
    #[ignore = "make fuzz"]
    fn frames() {
        let by_name = [
            "P|SELECT set_config($1)|||,B|||||,DP|,E|,S",
            "1,2,T||a|123456789012345678,D||,CSELECT 1|,ZI",
        ];
        let samples: Vec<Vec<u8>> = EXCHANGES
            .iter()
            .map(|(turns, _)| *turns)
            .chain([&by_name[..]])
            .map(|turns| {
                let side = |first| {
                    turns
                        .iter()
                        .skip(first)
                        .step_by(2)
                        .flat_map(|text| messages(text))
                        .collect::<Vec<_>>()
                };
                [side(0), b"##".to_vec(), side(1)].concat()
            })
            .collect();
        primacy_fuzz::bytes(
            &samples.iter().map(Vec::as_slice).collect::<Vec<_>>(),
            |input| {
                let (requests, responses) =
                    input.split_at(input.windows(2).position(|pair| pair == b"##").unwrap_or(0));
                let mut responses = responses.get(2..).unwrap_or_default();
                let mut tracker = Tracker::default();
                feed(requests, 7, |bytes| tracker.requests(bytes, false));
                feed(responses, 7, |bytes| tracker.responses(bytes));
                refuse_held(requests, &mut Vec::new());
                let mut replies = Replies::new(&Script::new());
                while let Some((tag, body, rest)) = frame::split(responses) {
                    replies.take(tag, body);
                    responses = rest;
                }
                let _ = Snapshot::read(replies.finish());
                tracker.lose_server() != Loss::Unspeakable
            },
        );
    }
}
