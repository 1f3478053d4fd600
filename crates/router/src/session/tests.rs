use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::effect::Effect;
use super::frame::{self, MAX_WHOLE_BYTES};
use super::kind::Kind;
use super::obstacle::Obstacle;
use super::registry::Phase;
use super::routines::Routines;
use super::script::{Replies, Script};
use super::snapshot::Snapshot;
use super::tracker::{Errand, Interruption, Objection, Progress, Tracker};
use super::transaction::{Course, Loss};
use super::vocabulary::Vocabulary;
use super::words::{self, Place, Stateful};
use super::{passing, signals};
use crate::wire;

fn search(text: &[u8], routines: &Stateful) -> Effect {
    words::search(text, routines, Place::Request, |_| {})
}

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
        "changes computed_name",
    ),
    (
        "DO $$BEGIN EXECUTE 'SET app.' || name || ' = 1'; END$$",
        "changes computed_name",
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
    ("SELECT pg_backup_start('nightly')", "base_backup"),
    ("SELECT 'pg_backup_start(1)', 'query_to_xml(1)'", ""),
    ("SELECT 1 FROM t WHERE a LIKE 'load %' -- setseed(1)", ""),
    (
        "INSERT INTO t VALUES ('Set ''debug'' and execute it', $a$setseed(1)$a$, E'it\\'s; load ''x'' now')",
        "",
    ),
    ("SELECT 'a\\', setseed(1), '--'", "seed"),
    ("SELECT a$b$, setseed(1), c$b$", "seed"),
    (
        "DO $$BEGIN RAISE 'Load ''%'' failed', a; EXECUTE s; END$$",
        "changes",
    ),
    (
        "DO $$BEGIN s := 'UPDATE t'; s := s || ' SET ' || c; EXECUTE s; END$$",
        "changes",
    ),
    (
        "DO $$BEGIN EXECUTE format('SET \"%s\" TO 1', n); END$$",
        "changes computed_name",
    ),
    (
        "DO $$BEGIN EXECUTE 'SET \"' || n || '\" TO 1'; END$$",
        "changes computed_name",
    ),
    (
        "DO $$BEGIN EXECUTE format('-- tenant\n SET %s = 1', n); END$$",
        "changes computed_name",
    ),
    ("DO $$BEGIN EXECUTE 'SELECT setseed(1)'; END$$", "seed"),
    ("DO 'BEGIN PERFORM setseed(1); END'", "seed"),
];

#[test]
fn texts_show_the_weakest_synchronous_commit() {
    use crate::lineage::Durability::*;
    for (text, expected) in [
        ("SHOW synchronous_commit", Replicated),
        ("SET synchronous_commit TO 'remote_apply'", Replicated),
        ("SET synchronous_commit = DEFAULT", Replicated),
        ("SET \"synchronous_commit\" = LOCAL", Local),
        ("BEGIN; SET LOCAL synchronous_commit TO off", Unflushed),
        (
            "SELECT set_config('synchronous_commit', 'on', true)",
            Replicated,
        ),
        (
            "SELECT set_config('synchronous_commit', $1, true)",
            Unflushed,
        ),
    ] {
        let effect = search(text.as_bytes(), &Stateful::default());
        assert_eq!(effect.durability, expected, "{text}");
    }
}

#[test]
fn texts_show_their_effects() {
    for (text, expected) in TEXTS {
        assert_eq!(
            summary(&search(text.as_bytes(), &Stateful::default())),
            *expected,
            "{text}"
        );
    }
    let quoted = format!("SELECT '\"tea set\" {}'", "a ".repeat(1000));
    assert_eq!(
        summary(&search(quoted.as_bytes(), &Stateful::default())),
        ""
    );
    let distant = format!("SET /* {} */ app.x = 1", "-".repeat(2000));
    assert_eq!(
        summary(&search(distant.as_bytes(), &Stateful::default())),
        "changes app.x"
    );
}

#[test]
fn only_explicit_locks_count() {
    for (text, expected) in [
        ("BEGIN LOCK TABLE a, b; END", true),
        ("DO $$BEGIN LOCK s.t IN SHARE MODE; END$$", true),
        ("DO $$BEGIN EXECUTE format('LOCK TABLE %I', t); END$$", true),
        (
            "DO $$BEGIN EXECUTE format('LOCK %I IN EXCLUSIVE MODE', t); END$$",
            true,
        ),
        ("DO $$BEGIN -- once\nLOCK a, b IN SHARE MODE; END$$", true),
        (
            "INSERT INTO notes VALUES ('lock it'); SELECT 'share mode'",
            false,
        ),
        ("SELECT lock FROM t FOR UPDATE SKIP LOCKED", false),
        (
            "INSERT INTO notes VALUES ('lock'), ('Lock the door')",
            false,
        ),
    ] {
        let lock = search(text.as_bytes(), &Stateful::default()).transaction_lock;
        assert_eq!(lock.is_some(), expected, "{text}");
    }
}

#[test]
fn effects_pass_through_routines_to_their_callers() {
    let rows = |rows: &[[&str; 2]]| {
        rows.iter()
            .map(|row| {
                match row[0].strip_prefix("write ") {
                    Some(table) => ["write", table, row[1]],
                    None => ["sql", row[0], row[1]],
                }
                .map(Vec::from)
                .to_vec()
            })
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
        ["write child", "by_name"],
        ["write parent", "insert child"],
        ["run", "BEGIN EXECUTE $1; END"],
        ["", "current_setting('app.read')"],
    ]);
    let first = Routines::analyze(Vec::new(), &definitions);
    let call = |text: &str| summary(&search(text.as_bytes(), &first.named));
    assert_eq!(call("SELECT OUTER()"), "changes app.x");
    assert_eq!(call("SELECT by_name('a.b')"), "changes computed_name");
    assert_eq!(call("SELECT plain()"), "");
    assert_eq!(call("SELECT FROM child"), "");
    assert_eq!(call("SELECT 'by_name'"), "changes");
    assert_eq!(call("SELECT run('SELECT 1')"), "changes computed_name");
    assert_eq!(
        search(b"DELETE FROM parent", &first.named).cause.as_deref(),
        Some("by_name")
    );
    assert!(first.names.iter().eq(["app.read", "app.x"]));
    assert!(!first.implicit.is_stateful());

    definitions.extend(rows(&[
        ["locker", "SELECT pg_advisory_lock(1)"],
        ["", "locker"],
        ["sample", "SELECT setseed(1)"],
    ]));
    let second = Routines::analyze(Vec::new(), &definitions);
    let mut sent = Vocabulary::default();
    sent.add(b"sample");
    for expected in ["changes seed", "changes seed", "changes"] {
        assert_eq!(summary(&second.added_since(&first, &sent)), expected);
        sent.age();
    }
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
const BOUND_COMMIT: [&str; 2] = ["QBEGIN|,P|COMMIT|||,Bp||,S", "CBEGIN|,ZT,1,2,ZT"];
const EXCHANGES: &[(&[&str], &str)] = &[
    (&["QSELECT 1|", "T||,D1,CSELECT 1|,ZI"], "movable"),
    (&["QSELECT 1|", "T||,D1,CSELECT 1|"], "unknown"),
    (&["QBEGIN|"], "movable after BEGIN"),
    (&["QBEGIN|", "EVFATAL|C57P01||"], "movable after BEGIN"),
    (&["QBEGIN|,QINSERT|"], "unknown"),
    (&["QBEGIN; INSERT|"], "unknown"),
    (&["QBEGIN|", "CBEGIN|,ZT"], "transaction"),
    (&["Ps|SELECT|||,DSs|,H", "1,t||,n"], "movable"),
    (&["P|INSERT|||,B||,E|,H", "1,2,CINSERT 0 1|"], "unknown"),
    (&["P|BEGIN|||,B||,E|,P|INSERT|||,B||,E|,S"], "transaction"),
    (&["P|BEGIN|||,B||,E|,S,P|INSERT|||,B||,E|,S"], "unknown"),
    (
        &["QBEGIN|", "CBEGIN|,ZT", "QINSERT|,QUPDATE|"],
        "transaction",
    ),
    (&["QBEGIN|", "CBEGIN|,ZT", "QROLLBACK|"], "transaction"),
    (&["QBEGIN|", "CBEGIN|,ZT", "QROLLBACK|,QINSERT|"], "unknown"),
    (
        &[
            "QBEGIN|",
            "CBEGIN|,ZT",
            "QINSERT|,QCOMMIT|",
            "CINSERT 0 1|,ZT",
        ],
        "unknown",
    ),
    (
        &[
            "QBEGIN|",
            "CBEGIN|,ZT",
            "P|COMMIT|||,B||,E|,H",
            "1,2,CCOMMIT|",
        ],
        "unknown",
    ),
    (
        &[
            "Ps|COMMIT|||,S,QBEGIN|",
            "1,ZI,CBEGIN|,ZT",
            "Ps|SELECT|||,S,B|s|,E|,S",
        ],
        "unknown",
    ),
    (
        &[
            "QBEGIN|",
            "CBEGIN|,ZT",
            "P|COMMIT|||,Bp||,P|SELECT|||,B||,Ep|,S",
        ],
        "unknown",
    ),
    (
        &[
            BOUND_COMMIT[0],
            BOUND_COMMIT[1],
            "P|SELECT|||,Bq||,S",
            "1,2,ZT",
            "Eq|,S",
        ],
        "transaction",
    ),
    (
        &[
            BOUND_COMMIT[0],
            BOUND_COMMIT[1],
            "P|SELECT|||,Bp||,S",
            "1,EVERROR||,ZE",
            "QROLLBACK TO a|",
            "CROLLBACK|,ZT",
            "Ep|,S",
        ],
        "unknown",
    ),
    (
        &[
            BOUND_COMMIT[0],
            BOUND_COMMIT[1],
            "P|SELECT|||,Bp||,S,QROLLBACK TO a|,Ep|,S",
        ],
        "unknown",
    ),
    (
        &[
            BOUND_COMMIT[0],
            BOUND_COMMIT[1],
            "Ps|SELECT|||,P|bad|||,H",
            "1,EVERROR||",
            "Bp|s|,S,QROLLBACK TO a|",
            "ZE,CROLLBACK|,ZT",
            "Ep|,S",
        ],
        "unknown",
    ),
    (&["P|bad|||,QSELECT|,B||,S", "EVERROR||,ZI"], "movable"),
    (&["P|bad|||,H", "EVERROR||", "QSELECT|,S", "ZI"], "movable"),
    (&[COPY, "1,2,G", "d1,c,S", "CCOPY 1|,ZI"], "movable"),
    (&[COPY, "1,2,G", "d1,c", "CCOPY 1|"], "unknown"),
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
                (Loss::Replaceable(_) | Loss::RolledBack, _) => "transaction",
                (Loss::UnknownOutcome | Loss::Commit(_), _) => "unknown",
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
}

/// Cancels when the first `arrived` bytes are held. Returns the tags of the answers with each status, and what is still held.
fn interrupt(tracker: &mut Tracker, requests: &[u8], arrived: usize) -> (String, Vec<u8>) {
    let enter = ["sql", "enter", "SELECT set_config('role', $1, false)"];
    let routines = Routines::analyze(Vec::new(), &[enter.map(Vec::from).to_vec()]);
    let (mut interruption, mut out, mut answered) = (Interruption::default(), Vec::new(), 0);
    let mut end = " waiting";
    for arrived in arrived..=requests.len() {
        let held = &requests[answered..arrived];
        let (length, progress) =
            interruption.answer(&mut tracker.exchange, Some(&routines), held, &mut out);
        answered += length;
        end = match progress {
            Progress::Waiting => continue,
            Progress::Finished => "",
            Progress::Impossible => " closed",
        };
        break;
    }
    let (mut tags, mut rest) = (Vec::new(), &out[..]);
    while let Some((tag, body, after)) = frame::split(rest) {
        tags.push(tag);
        tags.extend(
            body.first()
                .filter(|_| tag == b'Z')
                .map(u8::to_ascii_lowercase),
        );
        rest = after;
    }
    let tags = String::from_utf8_lossy(&tags);
    (format!("{tags}{end}"), requests[answered..].to_vec())
}

const PREPARED: [&str; 2] = [
    "Pb|BEGIN|||,Pr|SET ROLE a|||,Pu|UPDATE t SET a = 1|||,P|SELECT 1|||,S",
    "1,1,1,1,ZI",
];

#[test]
fn a_cancel_fails_no_request_alone_on_which_later_ones_may_rely() {
    for (held, expected, remains) in [
        ("QUPDATE t SET a = 1|", "EZi", "QSELECT|"),
        ("Ps|SELECT|||,DSs|,H,B|s|,E|,QSELECT|,S", "EZi", "QSELECT|"),
        ("QBEGIN|,P|UPDATE|||,B||,E|,S", "CZtEZe", "QCOMMIT|"),
        ("QBEGIN|,QSET LOCAL ROLE a|", "CZtEZe", "QUPDATE|"),
        ("P|BEGIN|||,B||,DP|,E|,S,B|u|,E|,S", "12nCZtEZe", ""),
        ("CSu|,B|b|,E|,P|UPDATE|||,B||,E|,P|END|||,S", "32CEZe", ""),
        ("QBEGIN|", "CZt waiting", ""),
        ("B|u|,E|,H", "E waiting", ""),
        ("CSu|,S", "3Zi", ""),
        ("", " closed", "QSET ROLE a|,QUPDATE|"),
        ("", " closed", "P|SET search_path = a|||,B||,E|,S"),
        ("", " closed", "B|r|,E|,S"),
        ("", " closed", "QSELECT enter('a')|"),
        ("", " closed", "QSELECT pg_advisory_lock(1)|"),
        ("", " closed", "QDISCARD ALL|"),
        ("", " closed", "QBEGIN; UPDATE|"),
        ("", " closed", "Pnew|BEGIN|||,S"),
        ("", " closed", "B|unknown|,E|,S"),
        ("B|u|,E|", "E closed", "B|b|,E|,S"),
        ("Bp|b|,B|u|", "2E closed", "Ep|,S"),
        ("QBEGIN|", "CZt closed", "QSET ROLE a|,QCOMMIT|"),
        ("QBEGIN|", "CZt closed", "QCOMMIT|,QUPDATE|"),
    ] {
        let requests = [messages(held), messages(remains)].concat();
        for arrived in 1..=requests.len() {
            assert_eq!(
                interrupt(&mut play(&PREPARED, 100), &requests, arrived),
                (expected.to_owned(), messages(remains)),
                "{held},{remains} after {arrived} bytes"
            );
        }
    }
}

#[test]
fn a_server_catches_up_with_a_cancel_before_its_next_request() {
    for (held, closes, has_failed_block) in [
        ("QBEGIN|,B|u|,E|,S", &[][..], true),
        ("CSu|,Pu|SELECT|||,S", &["u"], false),
        ("P|SELECT 2|||,S", &[""], false),
    ] {
        let mut tracker = play(&PREPARED, 100);
        interrupt(&mut tracker, &messages(held), 1);
        assert_eq!(tracker.lose_server(), Loss::Harmless(Vec::new()));
        for (is_holding, errand) in [(true, None), (false, Some(Errand::CatchUp))] {
            assert_eq!(tracker.requests(&messages("B||,E|,S"), is_holding), 0);
            assert_eq!(tracker.exchange.errand, errand, "{held}");
        }
        let backlog = &tracker.exchange.backlog;
        assert_eq!(backlog.has_failed_block, has_failed_block, "{held}");
        for name in closes {
            assert!(backlog.closes.contains(&(b'S', name.as_bytes().into())));
        }
    }
}

#[test]
fn a_long_text_is_searched_across_its_pieces() {
    for (tail, expected) in [
        ("", None),
        ("; SET app.tenant = 1", Some(Obstacle::Changed)),
        ("'nice to listen to'", Some(Obstacle::Changed)),
        ("; SELECT setseed(1)", Some(Obstacle::LongRequest)),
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
            assert_eq!(tracker.exchange.state.obstacle(), expected);
            assert_eq!(
                tracker.exchange.state.names().contains(&"app.tenant"),
                tail.contains("tenant")
            );
        }
    }
}

#[test]
fn only_a_text_that_cannot_commit_is_plain() {
    for (kind, texts) in [
        (
            Kind::Plain,
            &[
                "",
                "/* a */ select 1; -- b\n UPDATE t SET a = 1;",
                "ROLLBACK TO a",
            ][..],
        ),
        (Kind::Commit, &["COMMIT", "-- a\n end work ; "]),
        (Kind::Rollback, &["ROLLBACK;", "abort transaction"]),
        (
            Kind::Other,
            &[
                "INSERT; COMMIT",
                "ROLLBACK; INSERT",
                "COMMIT AND CHAIN",
                "PREPARE TRANSACTION 'a'",
                "EXECUTE s",
                "SELECT 'a; b'",
                "/* /* */ SELECT */ COMMIT; SELECT",
                "SELECT;; COMMIT",
            ],
        ),
        (
            Kind::Other,
            &[&format!("SELECT; /* {} */ COMMIT", "a".repeat(2000))],
        ),
    ] {
        texts
            .iter()
            .for_each(|text| assert_eq!(Kind::of(text.as_bytes()), kind, "{text}"));
    }
}

#[test]
fn a_lost_transaction_never_seems_to_commit() {
    let lost = |open: &str| {
        let mut tracker = play(&["QBEGIN|", "CBEGIN|,ZT", open], 100);
        assert_eq!(tracker.lose_server(), Loss::Replaceable(Vec::new()));
        tracker.exchange.course = Course::Lost(b"lost".into());
        let mut answers = Vec::new();
        let must_skip = tracker.exchange.fail_open_requests(b"lost", &mut answers);
        (tracker, answers, must_skip)
    };
    for (open, expected, skips) in [
        ("", "", false),
        ("QINSERT|,P|SELECT|||,B||,E|,S", "Elost,ZE,Elost,ZE", false),
        ("P|SELECT|||,H", "Elost", true),
    ] {
        let (_, answers, must_skip) = lost(open);
        assert_eq!((answers, must_skip), (messages(expected), skips), "{open}");
    }
    for requests in [
        "QROLLBACK; INSERT|",
        "P|SELECT|||,B||,E|,P|COMMIT|||,B||,E|,S",
        "P|ROLLBACK|||,B||,E|,P|INSERT|||",
    ] {
        let mut tracker = lost("").0;
        tracker.requests(&messages(requests), false);
        assert_eq!(tracker.exchange.errand, Some(Errand::Refuse), "{requests}");
    }
    let mut tracker = lost("").0;
    assert_eq!(
        tracker.requests(&messages("QCOMMIT|,QINSERT|"), false),
        messages("QCOMMIT|").len()
    );
    assert_eq!(tracker.responses(&messages("CROLLBACK|,ZI")), 0);
    assert_eq!(tracker.exchange.objection, Some(Objection::Misleading));
}

#[test]
fn the_success_of_a_batch_waits_for_its_commit() {
    const WARNING: &str = "NC01000|RSyncRepWaitForLSN||";
    let unconfirmed = format!("CINSERT 0 1|,3,NC00000||,{WARNING},ZI");
    let insert = "P|INSERT|||,B||,E|,CP|,S";
    for (requests, passing, kept, objection) in [
        (insert, "1,2,CINSERT 0 1|,3,ZI", "", None),
        (insert, "1,2,CINSERT 0 1|,3,EVERROR||", "", None),
        (insert, "1,2", "CINSERT 0 1|", None),
        (insert, "1,2", "CINSERT 0 1|,3,NC57P01||", None),
        (insert, "1,2", "CINSERT 0 1|,3,EVFATAL||", None),
        (insert, "1,2", &unconfirmed, Some(Objection::Unconfirmed)),
        ("P|INSERT|||,B||,E|,H", "1,2,CINSERT 0 1|", "", None),
        ("B||,E|,B||,E|,S", "2,CINSERT 0 1|,2", "CINSERT 0 1|", None),
        ("B||,E|,S,d1,c,H", "2,G,CCOPY 1|", "", None),
        ("B||,E|,S,d1,c,S", "2,G", "CCOPY 1|", None),
    ] {
        for size in [1, 7, 1000] {
            let mut tracker = play(&[requests], size);
            tracker.exchange.policy.confirms_commits = true;
            let bytes = [messages(passing), messages(kept)].concat();
            assert_eq!(
                (
                    feed(&bytes, size, |bytes| tracker.responses(bytes)),
                    tracker.exchange.objection
                ),
                (messages(kept).len(), objection),
                "{requests}: {passing},{kept} in pieces of {size}"
            );
            if objection.is_some() {
                tracker.exchange.is_confirmed = true;
                assert_eq!(tracker.responses(&messages(kept)), messages(kept).len());
                assert!(tracker.is_at_boundary());
                assert_eq!(tracker.responses(&messages(WARNING)), 0, "the next commit");
            }
        }
    }
}

#[test]
fn process_ids_are_translated_in_texts_and_parameters() {
    let is_translated = |text: &str| search(text.as_bytes(), &Stateful::default()).signals;
    assert!(is_translated(
        "SELECT pg_catalog.pg_cancel_backend($1::int);"
    ));
    assert!(!is_translated(
        "INSERT INTO log VALUES ('pg_cancel_backend(7)')"
    ));
    assert!(!is_translated(
        "SELECT pg_cancel_backend(pid) FROM jobs WHERE id = 7"
    ));
    let translate = |tag, body: &[u8]| {
        signals::translate(tag, body, |id| if id == 7 { 1234 } else { id }).unwrap()
    };
    assert_eq!(
        translate(b'Q', b"f(7, '7', 77, a7, $7, 0.7, 007)\0"),
        b"f(1234, '1234', 77, a7, $7, 0.7, 007)\0"
    );
    assert_eq!(
        translate(b'B', b"\0\0\0\0\0\x02\0\0\0\x017\xff\xff\xff\xff\0\0"),
        b"\0\0\0\0\0\x02\0\0\0\x041234\xff\xff\xff\xff\0\0"
    );
    assert_eq!(
        translate(b'B', b"\0s\0\0\x01\0\x01\0\x01\0\0\0\x04\0\0\0\x07\0\0"),
        b"\0s\0\0\x01\0\x01\0\x01\0\0\0\x04\0\0\x04\xd2\0\0"
    );
}

#[test]
fn the_request_after_the_last_idle_transaction_passes() {
    use Phase::{Busy, Held, InTransaction};
    let waiting = [
        (InTransaction, 1),
        (Held, 2),
        (InTransaction, 3),
        (Held, 4),
        (Held, 5),
    ];
    assert_eq!(passing::choose(&waiting, 6), Some(3));
    assert_eq!(passing::choose(&waiting[..3], 6), None);
    assert_eq!(passing::choose(&waiting[..3], 100_000), Some(1));
    assert_eq!(
        passing::choose(&[(Busy, 0), (InTransaction, 1), (Held, 2)], 100_000),
        None
    );
    assert_eq!(
        passing::choose(&[(Held, 1), (InTransaction, 2)], 100_000),
        None
    );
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
            signals::translate(wire::request::BIND, text, |id| id / 2);
            search(text, &Stateful::default()).is_stateful() || Kind::of(text) == Kind::Plain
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
                interrupt(&mut play(&PREPARED, 100), requests, requests.len());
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
