use std::time::{Duration, Instant};

use primacy_client::Target;
use primacy_client::observe::snapshot::{MemberResponse, Snapshot};
use primacy_model::{Cluster, DynamicConfig, Leader, Member, MemberData, Version};
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::KeyCode;
use serde_json::json;

use super::view::{Effect, View};
use super::{Extras, draw};

/// pg1 leads, pg2 lags and reports a problem, and pg3 does not respond.
fn snapshot() -> Snapshot {
    let member = |name: &str| Member {
        name: name.into(),
        version: Version(1),
        session: None,
        data: MemberData::default(),
    };
    let mut snapshot = Snapshot::default();
    snapshot.update_store(Ok(Cluster {
        leader: Some(Leader {
            name: "pg1".into(),
            version: Version(1),
            session: None,
        }),
        members: ["pg1", "pg2", "pg3"].map(member).into(),
        ..Cluster::default()
    }));
    let primary = json!({"role": "primary", "state": "running", "xlog": {"location": 0x300_0000}});
    let replica = json!({
        "role": "replica", "state": "running", "replication_state": "streaming", "timeline": 2,
        "xlog": {"received_location": 0x2FF_FC00, "replayed_location": 0x200_0000},
        "problems": [{"id": "some.id", "severity": "warning", "member": "pg2", "text": "replay\u{1b}waits"}],
    });
    for (name, document) in [("pg1", primary), ("pg2", replica)] {
        snapshot.update_member(
            &name.into(),
            Ok(MemberResponse {
                document: Some(primacy_model::api::StatusDocument::from_json(&document)),
                routers: vec![primacy_model::routing::RouterStatus {
                    address: "10.0.0.5:5000".into(),
                    ..Default::default()
                }],
                ..MemberResponse::default()
            }),
        );
    }
    snapshot.update_member(&"pg3".into(), Err("refused".into()));
    snapshot
}

fn screen(view: &mut View, snapshot: &Snapshot, width: u16, height: u16) -> String {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal
        .draw(|frame| draw::draw(frame, view, snapshot, &Extras::default()))
        .unwrap();
    Vec::from_iter(terminal.backend().to_string().split_whitespace()).join(" ")
}

#[test]
fn members_and_problems_are_shown_with_and_without_the_store() {
    let mut snapshot = snapshot();
    for (leader, role) in [("leader pg1", "Replica"), ("leader unknown", "replica")] {
        let screen = screen(&mut View::default(), &snapshot, 80, 24);
        for text in [
            leader,
            &format!("pg2 {role} streaming 2 0/2FFFC00 1.0 kB 16.0 MB"),
            "warning pg2 replay waits [some.id]",
            "warning pg3 does not respond: refused",
            "Routers: 1",
            "10.0.0.5:5000: 0 sessions; a switchover would close none",
            "q quit",
        ] {
            assert!(screen.contains(text), "no {text:?} in {screen}");
        }
        snapshot.update_store(Err("timeout".into()));
    }
}

#[test]
fn only_y_confirms_and_read_only_never_acts() {
    let snapshot = snapshot();
    let target = Target {
        scope: "demo".into(),
        group: None,
    };
    for key in ['S', 'P', 'R', 'I'] {
        for (is_read_only, answer, expected) in [
            (false, KeyCode::Char('y'), true),
            (false, KeyCode::Enter, false),
            (false, KeyCode::Char(key), false),
            (true, KeyCode::Char('y'), false),
        ] {
            let mut view = View::new(&target, is_read_only);
            let performs = [KeyCode::Down, KeyCode::Char(key), answer]
                .map(|key| matches!(view.press(key.into(), &snapshot), Effect::Perform(_)));
            assert_eq!(performs, [false, false, expected], "{key} {answer}");
        }
    }
}

#[test]
fn question_is_visible_in_a_small_terminal() {
    let (mut view, snapshot) = (View::default(), snapshot());
    view.press(KeyCode::Char('R').into(), &snapshot);
    assert!(screen(&mut view, &snapshot, 30, 5).contains("[y/N]"));
    screen(&mut view, &snapshot, 1, 1);
}

#[test]
fn refusal_of_an_asynchronous_standby_names_the_way_and_ends_with_the_roles() {
    let (mut view, mut snapshot, start) = (View::default(), snapshot(), Instant::now());
    let mut cluster = snapshot.cluster.clone().unwrap();
    cluster.config = Some(DynamicConfig {
        value: json!({"synchronous_mode": true})
            .as_object()
            .unwrap()
            .clone(),
        version: Version(1),
    });
    snapshot.update_store(Ok(cluster.clone()));
    view.expire_message(&snapshot, start);
    for key in [KeyCode::Down, KeyCode::Char('S')] {
        view.press(key.into(), &snapshot);
    }
    let mut is_shown = |snapshot: &Snapshot, minutes: u64| {
        view.expire_message(snapshot, start + Duration::from_secs(60 * minutes));
        screen(&mut view, snapshot, 120, 24).contains("primacy switchover --candidate")
    };
    assert!(is_shown(&snapshot, 1));
    cluster.leader.as_mut().unwrap().name = "pg3".into();
    snapshot.update_store(Ok(cluster));
    assert!(is_shown(&snapshot, 2));
    assert!(!is_shown(&snapshot, 3));
}
