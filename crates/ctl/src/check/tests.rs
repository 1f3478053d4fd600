use primacy_dcs::{StoreMember, StoreMemberState};
use primacy_model::{Leader, Lsn, MemberData, SyncState, Version};
use serde_json::json;

use super::*;

fn cluster() -> Cluster {
    let member = |number: u8| Member {
        name: format!("pg{number}").as_str().into(),
        version: Version(1),
        session: None,
        data: MemberData {
            seals: true,
            conn_url: Some(format!("postgres://10.0.0.1{number}:5432/postgres")),
            api_url: Some(format!("http://10.0.0.1{number}:8008/patroni")),
            ..MemberData::default()
        },
    };
    Cluster {
        leader: Some(Leader {
            name: "pg1".into(),
            version: Version(1),
            session: None,
        }),
        members: [1, 2, 3].map(member).into(),
        ..Cluster::default()
    }
}

/// Members with these WAL positions. One at 0 does not respond.
fn facts(cluster: &Cluster, positions: [u64; 3]) -> Facts<'_> {
    let response = |(member, position): (&Member, u64)| {
        let key = if cluster.is_led_by(&member.name) {
            "location"
        } else {
            "received_location"
        };
        let facts = MemberFacts {
            status: json!({"xlog": {key: position}}),
            problems: Some(Vec::new()),
            ..MemberFacts::default()
        };
        (
            member.name.clone(),
            (position > 0)
                .then_some(facts)
                .ok_or_else(|| "timeout".to_owned()),
        )
    };
    let synchronous_mode = if cluster.sync.is_active() {
        SynchronousMode::On
    } else {
        SynchronousMode::Off
    };
    Facts {
        scope: "demo",
        cluster,
        global: GlobalConfig {
            synchronous_mode,
            ..GlobalConfig::default()
        },
        members: cluster
            .members
            .iter()
            .zip(positions)
            .map(response)
            .collect(),
        store: StoreFacts::default(),
        now: Timestamp::UNIX_EPOCH,
    }
}

fn works(candidate: &str, seconds: u64, is_lossless: bool) -> Failover {
    Failover::Works {
        candidate: candidate.into(),
        seconds,
        is_lossless,
    }
}

#[test]
fn the_member_with_the_longest_wal_would_take_over() {
    let cluster = cluster();
    let facts = facts(&cluster, [900, 700, 800]);
    let report = judge(&facts, None);
    assert_eq!(
        (report.status(), report.failover),
        (0, works("pg3", 30, false))
    );
    assert_eq!(
        judge(&facts, Some(&"pg2".into())).failover,
        works("pg2", 1, true)
    );
}

#[test]
fn the_rule_that_excludes_each_member_is_named() {
    let mut cluster = cluster();
    cluster.status.optime = Lsn(3_000_000);
    let facts = facts(&cluster, [3_000_000, 10, 0]);
    assert_eq!(
        judge(&facts, None).text(),
        "A failover would fail now: no member can take over.\n\n\
         critical  demo  no member can take over: pg2 is 2 MB behind (maximum_lag_on_failover: 1 MB) [race.lag], \
         pg3 does not respond [race.not-responding] [cluster.no-candidate]\n\
         warning   pg3   the agent of pg3 does not respond: timeout [member.unreachable]\n"
    );
    assert_eq!(judge(&facts, Some(&"pg2".into())).status(), 2);
}

#[test]
fn synchronous_standbys_take_over_fast_and_lose_nothing() {
    let mut cluster = cluster();
    cluster.sync = SyncState {
        leader: Some("pg1".into()),
        standbys: vec!["pg2".into()],
        quorum: 0,
        version: Some(Version(1)),
    };
    assert_eq!(
        judge(&facts(&cluster, [9, 8, 9]), None).failover,
        works("pg2", 2, true)
    );
    cluster.members[2].data.seals = false;
    assert_eq!(
        judge(&facts(&cluster, [9, 8, 9]), None).failover,
        works("pg2", 30, true)
    );
    cluster.sync.quorum = 1;
    cluster.sync.standbys.push("pg3".into());
    let alone = judge(&facts(&cluster, [9, 8, 0]), None).text();
    assert!(alone.contains("[race.votes]"), "{alone}");
}

#[test]
fn the_store_must_survive_the_leaders_host() {
    let cluster = cluster();
    for (first, expected) in [
        (
            "http://10.0.0.11:2379",
            &["store.no-majority", "store.member-silent", "store.slow"][..],
        ),
        (
            "http://10.0.0.21:2379",
            &["store.member-silent", "store.slow"],
        ),
        (
            "http://localhost:2379",
            &["store.member-silent", "store.slow", "store.address"],
        ),
    ] {
        let members = [
            (first, StoreMemberState::Leader),
            ("b:1", StoreMemberState::Follower),
            ("c:1", StoreMemberState::Silent),
        ];
        let members = members
            .map(|(address, state)| StoreMember {
                address: address.into(),
                state,
            })
            .into();
        let mut facts = facts(&cluster, [9, 9, 9]);
        facts.store.majority = Some(Majority {
            members,
            is_embedded: false,
        });
        facts.store.read_time = Duration::from_secs(3);
        let ids: Vec<String> = judge(&facts, None)
            .problems
            .into_iter()
            .map(|it| it.id)
            .collect();
        assert_eq!(ids, expected, "{first}");
    }
}

#[test]
fn haproxy_must_follow_the_new_primary() {
    let sample = include_str!("../../../../packaging/samples/haproxy.cfg");
    let cluster = cluster();
    let address = BTreeSet::from(["10.0.0.12".parse().unwrap()]);
    let addresses = ["db2.example", "10.0.0.12"]
        .map(|host| (host.to_owned(), address.clone()))
        .into();
    for (from, to, status, expected) in [
        ("\n", "\r\n", 0, "within about 33 s"),
        (
            "inter 250ms fall 12 rise 1",
            "inter 3000 fastinter 1s rise 4",
            0,
            "within about 36 s",
        ),
        ("httpchk OPTIONS /primary", "httpchk", 0, "would work"),
        (
            "httpchk OPTIONS /primary",
            "httpchk\n\thttp-check send meth GET uri /master",
            0,
            "would work",
        ),
        (
            "pg2 10.0.0.12:5432",
            "second db2.example:6432",
            0,
            "would work",
        ),
        (
            " on-marked-down shutdown-sessions",
            "",
            1,
            "sessions with a lost primary stay open",
        ),
        (
            "httpchk OPTIONS /primary",
            "tcp-check",
            2,
            "asks the agents for the primary",
        ),
        (
            "server pg2",
            "# server pg2",
            2,
            "pg2 would take over, but HAProxy would not follow",
        ),
        (
            "server pg3",
            "# server pg3",
            2,
            "in primary, pg3 has no `server` line",
        ),
        ("check port 8008", "check", 2, "Set `check port 8008`"),
        (
            "check port 8008",
            "port 8008 check check-ssl",
            2,
            "Remove `check-ssl`",
        ),
    ] {
        assert!(sample.contains(from), "{from}");
        let mut report = judge(&facts(&cluster, [9, 9, 8]), None);
        haproxy::Configuration::parse(&sample.replace(from, to)).judge(
            &cluster,
            &addresses,
            &mut report,
        );
        let text = report.text();
        assert!(
            report.status() == status && text.contains(expected),
            "{to}: {text}"
        );
    }
}

#[test]
fn a_leader_that_is_stopping_is_reported() {
    let cluster = cluster();
    let mut facts = facts(&cluster, [900, 900, 900]);
    let leader = facts.members.values_mut().next().unwrap();
    leader.as_mut().unwrap().status["state"] = json!("stopping");
    let report = judge(&facts, None);
    assert_eq!(report.status(), 2);
    assert!(report.text().contains("the leader pg1 is stopping"));
}
