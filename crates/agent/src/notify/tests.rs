use itertools::Itertools;
use primacy_client::check::causes;
use primacy_config::local::NotifyFormat;
use primacy_model::{
    Cluster, Leader, Member, MemberData, Problem, ProblemKind, Severity, Verdict, Version,
};
use serde_json::Value;

use super::*;

const NAMES: [&str; 3] = ["pg1", "pg2", "pg3"];

/// Three agents that run their choosers once a second, with the member keys between them.
struct World {
    cluster: Cluster,
    /// `None` for a member that is down, or has no command.
    choosers: [Option<Chooser>; 3],
    own: [Vec<Problem>; 3],
    has_store: [bool; 3],
    is_paused: bool,
    is_demoted: [bool; 3],
    acknowledged: Vec<&'static str>,
    expected: Vec<&'static str>,
    start: Instant,
    second: u32,
}

fn member(name: &str) -> Member {
    Member {
        name: name.into(),
        version: Version(1),
        session: None,
        data: MemberData::default(),
    }
}

fn problem(kind: ProblemKind, member: &str) -> Problem {
    Problem {
        since: Some(Timestamp::UNIX_EPOCH),
        ..Problem::new(kind, member, "text")
    }
}

/// Returns the findings of the check after one of three voting members is lost.
fn without(name: &str) -> Vec<Problem> {
    vec![
        causes::absent(name),
        Problem::new(ProblemKind::Indispensable, "pg2", "text"),
        Problem::new(ProblemKind::StoreNoMajority, Problem::STORE, "text").about("pg1"),
    ]
}

impl World {
    fn new() -> Self {
        let mut world = World {
            cluster: Cluster::default(),
            choosers: NAMES.map(|_| Some(Chooser::default())),
            own: Default::default(),
            is_paused: false,
            is_demoted: [false; 3],
            acknowledged: Vec::new(),
            expected: Vec::new(),
            has_store: [true; 3],
            start: Instant::now(),
            second: 0,
        };
        world.cluster.members = NAMES.map(member).into();
        world.cluster.status.retain_slots = NAMES.map(String::from).into_iter().collect();
        world.lead(Some("pg1"));
        world.expect(5, &[]);
        world
    }

    fn lead(&mut self, name: Option<&str>) {
        self.cluster.leader = name.map(|name| Leader {
            name: name.into(),
            version: Version(1),
            session: None,
        });
    }

    fn stop(&mut self, index: usize) {
        self.choosers[index] = None;
        self.cluster.members.retain(|it| it.name != *NAMES[index]);
    }

    fn start(&mut self, index: usize) {
        self.choosers[index] = Some(Chooser::default());
        self.cluster.members.push(member(NAMES[index]));
    }

    fn judge(&mut self, problems: Option<Vec<Problem>>) {
        self.cluster.members[0].data.verdict = problems.map(|problems| Verdict {
            at: Timestamp::UNIX_EPOCH,
            works: !problems.iter().any(|it| it.severity == Severity::Critical),
            text: String::new(),
            problems,
        });
    }

    /// Returns the messages of these seconds.
    fn run(&mut self, seconds: u32) -> Vec<String> {
        let mut messages = Vec::new();
        for (_, index) in (0..seconds).cartesian_product(0..3) {
            self.second += u32::from(index == 0);
            let wall = Timestamp::from_second(self.second.into()).unwrap();
            let (me, has_store) = (NAMES[index].into(), self.has_store[index]);
            let facts = Facts {
                me: &me,
                cluster: has_store.then_some(&self.cluster),
                own: &self.own[index],
                scope: "shop",
                is_paused: self.is_paused,
                is_demoted: self.is_demoted[index],
                is_primary: self.cluster.is_led_by(&me) && !self.is_demoted[index],
                acknowledged: self.acknowledged.clone(),
                expected: self.expected.clone(),
                now: self.start + Duration::from_secs(self.second.into()),
                wall,
            };
            if let Some(chooser) = &mut self.choosers[index]
                && let Some((news, entries)) = chooser.next(&facts)
            {
                chooser.sent.merge(&entries, wall);
                messages.push(format!("{me}: {}", abridged(news)));
            }
            let mut keys = self.cluster.members.iter_mut().filter(|_| has_store);
            if let Some(Member { data, .. }) = keys.find(|it| it.name == me) {
                data.problems.clone_from(&self.own[index]);
                data.notified = self.choosers[index].as_ref().map(|it| it.sent.clone());
                let read = MemberData::from_json(&data.to_json());
                assert_eq!(read.notified, data.notified);
            }
        }
        messages
    }

    #[track_caller]
    fn expect(&mut self, seconds: u32, messages: &[&str]) {
        assert_eq!(self.run(seconds), messages);
    }
}

fn abridged(news: News) -> String {
    let word = |event| match event {
        Event::Problem { cause, .. } => {
            let Problem { id, severity, .. } = cause.problem;
            match ProblemKind::find(&id).unwrap().severity() == severity {
                true => format!("+{id}"),
                false => format!("+{id} ({severity})"),
            }
        }
        Event::Resolved { id, .. } => format!("-{id}"),
        Event::Expired { id, .. } => format!("{id} expired"),
        Event::Left { member, .. } => format!("{member} has left"),
        Event::NoFailover(_) => "NoFailover".into(),
        other => format!("{other:?}"),
    };
    match news {
        News::Leader { from, to } => format!("{} to {to}", from.name),
        News::Problems(events) => events.into_iter().map(word).join(" "),
    }
}

#[test]
fn a_quiet_cluster_and_short_or_acknowledged_problems_send_nothing() {
    let mut world = World::new();
    world.expect(3600, &[]);
    for _ in 0..10 {
        world.own[1] = vec![problem(ProblemKind::NotStreaming, "pg2")];
        world.expect(25, &[]);
        world.own[1].clear();
        world.expect(2, &[]);
    }
    world.cluster.config = Some(primacy_model::DynamicConfig {
        value: [("acknowledged_problems".into(), "member.clock".into())]
            .into_iter()
            .collect(),
        version: Version(1),
    });
    world.own[1] = vec![problem(ProblemKind::Clock, "pg2")];
    world.expect(100, &[]);
}

#[test]
fn the_problems_of_one_fault_share_a_message_and_so_do_their_ends() {
    let mut world = World::new();
    world.own[2] = vec![problem(ProblemKind::DiskSpace, "pg3")];
    world.expect(10, &[]);
    world.own[2].push(problem(ProblemKind::CannotWrite, "pg3"));
    world.expect(19, &[]);
    world.expect(600, &["pg1: +postgres.cannot-write +postgres.disk-space"]);
    world.own[2].pop();
    world.expect(10, &[]);
    world.own[2].pop();
    world.expect(600, &["pg1: -postgres.cannot-write -postgres.disk-space"]);
}

#[test]
fn a_warning_that_becomes_critical_is_sent_again() {
    let mut world = World::new();
    world.own[1] = vec![problem(ProblemKind::StepFails, "pg2")];
    world.expect(40, &["pg1: +member.step-fails"]);
    world.own[1][0].severity = Severity::Critical;
    world.expect(40, &["pg1: +member.step-fails (critical)"]);
    for severity in [Severity::Warning, Severity::Critical] {
        world.own[1][0].severity = severity;
        world.expect(100, &[]);
    }
}

#[test]
fn a_lost_standby_gives_one_message_and_ends_none_of_its_problems() {
    let mut world = World::new();
    world.own[2] = vec![problem(ProblemKind::DiskSpace, "pg3")];
    world.expect(40, &["pg1: +postgres.disk-space"]);
    world.own[0] = vec![problem(ProblemKind::StoreMemberSilent, Problem::STORE)];
    world.expect(10, &[]);
    world.cluster.members[0].data.release = Some("0.8.0".into());
    world.stop(2);
    world.expect(35, &[]);
    world.judge(Some(without("pg3")));
    world.expect(600, &["pg1: +member.stopped (critical) NoFailover"]);
    world.start(2);
    world.own[0].clear();
    world.expect(40, &[]);
    world.judge(Some(Vec::new()));
    world.expect(600, &["pg1: -member.stopped"]);
}

#[test]
fn a_full_disk_hides_its_consequences_and_ends_only_with_free_space() {
    let mut world = World::new();
    world.own[0] = vec![problem(ProblemKind::CannotWrite, "pg1")];
    world.expect(40, &["pg1: +postgres.cannot-write"]);
    world.own[0].push(problem(ProblemKind::StoreMemberSilent, Problem::STORE));
    let indispensable = Problem::new(ProblemKind::Indispensable, Problem::STORE, "text");
    world.judge(Some(vec![indispensable]));
    world.expect(600, &[]);
    world.own[0] = vec![problem(ProblemKind::DiskSpace, "pg1")];
    world.expect(20, &[]);
    world.judge(Some(Vec::new()));
    world.expect(600, &["pg1: +postgres.disk-space"]);
    world.own[0].clear();
    world.expect(600, &["pg1: -postgres.cannot-write -postgres.disk-space"]);
}

#[test]
fn a_member_whose_slot_expires_is_not_called_recovered() {
    let mut world = World::new();
    world.stop(2);
    world.expect(1800, &["pg1: +member.stopped"]);
    world.cluster.status.retain_slots.retain(|it| it != "pg3");
    world.expect(600, &["pg1: pg3 has left"]);
}

#[test]
fn restarts_and_a_change_of_leader_repeat_no_problem() {
    let mut world = World::new();
    let failed = vec![problem(ProblemKind::BackupFailed, "shop")];
    world.own[0].clone_from(&failed);
    world.expect(40, &["pg1: +backup.failed"]);
    for index in [2, 1] {
        world.stop(index);
        world.expect(20, &[]);
        world.start(index);
        world.expect(5, &[]);
    }
    world.own[0].clear();
    world.lead(None);
    world.expect(100, &[]);
    world.lead(Some("pg3"));
    world.stop(0);
    world.expect(20, &["pg3: pg1 to pg3"]);
    world.start(0);
    world.expect(20, &[]);
    world.own[2] = failed;
    world.expect(600, &[]);
    world.own[2].clear();
    world.expect(600, &["pg3: -backup.failed"]);
}

#[test]
fn only_a_verdict_ends_a_finding_of_the_check() {
    let mut world = World::new();
    world.judge(Some(vec![Problem::new(
        ProblemKind::Differs,
        "pg2",
        "text",
    )]));
    world.expect(40, &["pg1: +member.differs"]);
    world.judge(None);
    world.expect(600, &[]);
    world.judge(Some(Vec::new()));
    world.expect(600, &["pg1: -member.differs"]);
}

#[test]
fn a_flapping_problem_stays_open() {
    let (mut world, mut messages) = (World::new(), Vec::new());
    for _ in 0..30 {
        world.own[1] = vec![problem(ProblemKind::ReplayLag, "pg2")];
        messages.extend(world.run(120));
        world.own[1].clear();
        messages.extend(world.run(120));
    }
    let (start, end) = ("pg1: +replica.replay-lag", "pg1: -replica.replay-lag");
    assert_eq!(messages, [start, end, start]);
    world.expect(3600, &[end]);
}

#[test]
fn a_critical_problem_that_keeps_returning_is_sent_again_after_five_minutes() {
    let (mut world, start) = (World::new(), "pg1: +postgres.hang");
    let mut hang = |seconds, pause| {
        world.own[1] = vec![problem(ProblemKind::Hang, "pg2")];
        let mut messages = world.run(seconds);
        world.own[1].clear();
        messages.extend(world.run(pause));
        messages
    };
    assert_eq!(hang(60, 120), [start, "pg1: -postgres.hang"]);
    assert_eq!(hang(60, 60), [start]);
    assert!(hang(60, 600).is_empty());
    assert_eq!(hang(3000, 10), [start]);
}

#[test]
fn without_the_store_each_member_sends_and_the_end_comes_once() {
    let mut world = World::new();
    world.has_store = [false; 3];
    world.own = NAMES.map(|it| vec![problem(ProblemKind::StoreUnreachable, it)]);
    let each = [
        "pg1: Isolated +store.unreachable",
        "pg2: Isolated +store.unreachable (warning)",
        "pg3: Isolated +store.unreachable (warning)",
    ];
    assert_eq!(world.run(600), each);
    (world.has_store, world.own) = ([true; 3], Default::default());
    let end = "pg1: -store.unreachable -store.unreachable -store.unreachable";
    world.expect(600, &[end]);
}

#[test]
fn another_member_sends_for_a_leader_without_a_command() {
    let mut world = World::new();
    world.choosers[0] = None;
    world.own[0] = vec![problem(ProblemKind::DiskSpace, "pg1")];
    world.expect(40, &["pg2: +postgres.disk-space"]);
    world.lead(Some("pg3"));
    world.expect(5, &["pg3: pg1 to pg3"]);
    world.lead(Some("pg1"));
    world.expect(5, &["pg2: pg3 to pg1"]);
}

#[test]
fn the_next_member_sends_for_a_leader_whose_command_keeps_failing() {
    let mut world = World::new();
    world.own[2] = vec![problem(ProblemKind::DiskSpace, "pg3")];
    world.own[0] = vec![problem(ProblemKind::NotifyFails, "pg1")];
    world.expect(2, &[]);
    // The leader delivers nothing, and its key stays.
    let key = world.cluster.members[0].clone();
    world.stop(0);
    world.cluster.members.push(key);
    world.has_store[0] = false;
    world.expect(80, &[]);
    world.expect(600, &["pg2: +notify.fails +postgres.disk-space"]);
}

#[tokio::test]
async fn the_text_of_a_member_stays_text() {
    let directory = tempfile::tempdir().unwrap();
    let [output, trace] = ["output", "trace"].map(|it| directory.path().join(it));
    let text = format!(
        "\"a\" 'b' \\ $(touch {0}) `touch {0}`\n~!c\n.\r\n\u{1b}[2J",
        trace.display()
    );
    let events = [Event::Problem {
        cause: Problem {
            text: text.clone(),
            ..problem(ProblemKind::StartFailed, "pg\n2")
        }
        .into(),
        is_recurring: false,
    }];
    let receive = async |format| {
        let input = message::render(format, "shop", "pg1", &events);
        let command = format!("cat > '{}'", output.display());
        (delivery::run(&command, &input, Duration::from_secs(60)).await).unwrap();
        std::fs::read_to_string(&output).unwrap()
    };
    let expected = format!(
        "PostgreSQL cluster shop, reported by pg1:\nProblem (critical) of pg\\n2: \"a\" 'b' \\ $(touch {0}) `touch {0}`\\n~!c\\n.\\r\\n\\u001b[2J \
         [postgres.start-failed]",
        trace.display()
    );
    assert_eq!(receive(NotifyFormat::Text).await, format!("{expected}\n"));
    let document: Value = serde_json::from_str(&receive(NotifyFormat::Json).await).unwrap();
    assert_eq!(document["text"], expected);
    assert_eq!(document["events"][0]["text"], text);
    assert!(!trace.exists());
}

#[tokio::test]
async fn an_error_has_no_part_of_the_command_or_of_its_output() {
    let limit = Duration::from_secs(60);
    let error = delivery::run("echo TOKEN; echo TOKEN >&2; exit 22", "", limit).await;
    let expected = "notify.command has failed (exit status: 22)";
    assert_eq!(error.unwrap_err().to_string(), expected);
}

#[tokio::test]
async fn a_command_that_hangs_is_killed_with_its_children() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("pid");
    let command = format!("sleep 600 & echo $! > '{}'; wait", file.display());
    // The input is larger than a pipe's buffer, and nobody reads it.
    let result = delivery::run(&command, &"x".repeat(1 << 20), Duration::from_secs(3)).await;
    assert!(matches!(result, Err(DeliveryError::Timeout)));
    let pid = std::fs::read_to_string(file).unwrap();
    let stat = || std::fs::read_to_string(format!("/proc/{}/stat", pid.trim()));
    primacy_testkit::wait_until(
        "the end of the child",
        Duration::from_secs(60),
        async || {
            anyhow::ensure!(!stat().is_ok_and(|it| !it.contains(") Z ")));
            Ok(())
        },
    )
    .await
    .unwrap();
}

#[test]
fn a_problem_that_ends_with_a_time_limit_or_with_its_member_is_not_called_resolved() {
    let mut world = World::new();
    world.own[0] = vec![problem(ProblemKind::RouterLost, "shop")];
    world.own[2] = vec![problem(ProblemKind::DiskSpace, "pg3")];
    world.expect(300, &["pg1: +router.lost +postgres.disk-space"]);
    world.own[0].clear();
    world.expect(100, &["pg1: router.lost expired"]);
    world.stop(2);
    world.expect(100, &["pg1: +member.stopped"]);
    world.cluster.status.retain_slots.retain(|it| it != "pg3");
    world.expect(100, &["pg1: pg3 has left pg3 has left"]);
}

#[test]
fn a_member_that_is_removed_at_once_has_not_resolved_its_problem() {
    let mut world = World::new();
    world.own[2] = vec![problem(ProblemKind::DiskSpace, "pg3")];
    world.expect(300, &["pg1: +postgres.disk-space"]);
    world.stop(2);
    world.cluster.status.retain_slots.retain(|it| it != "pg3");
    world.expect(100, &["pg1: pg3 has left"]);
}

#[test]
fn maintenance_mode_resolves_no_problem_and_hides_no_outage() {
    let mut world = World::new();
    world.own[0] = vec![problem(ProblemKind::BackupFailed, "shop")];
    world.expect(40, &["pg1: +backup.failed"]);
    world.is_paused = true;
    world.own[0].clear();
    world.expect(300, &[]);
    world.lead(None);
    world.expect(40, &["pg1: +cluster.no-leader"]);
    world.lead(Some("pg1"));
    world.expect(100, &["pg1: -cluster.no-leader"]);
    world.lead(None);
    world.expect(40, &["pg1: +cluster.no-leader"]);
    world.lead(Some("pg1"));
    world.is_paused = false;
    world.expect(100, &["pg1: -backup.failed"]);
}

#[test]
fn a_primary_that_has_bridged_an_outage_of_the_store_reports_its_stop() {
    let mut world = World::new();
    world.has_store = [false; 3];
    world.own[0] = vec![problem(ProblemKind::StoreUnreachable, "pg1")];
    world.expect(300, &["pg1: Isolated +store.unreachable"]);
    world.is_demoted[0] = true;
    world.expect(300, &["pg1: Isolated +cluster.no-leader"]);
    (world.has_store, world.is_demoted) = ([true; 3], [false; 3]);
    world.own[0].clear();
    world.expect(300, &["pg1: -store.unreachable -cluster.no-leader"]);
}

#[test]
fn a_standby_that_is_cut_off_sends_a_warning_about_itself() {
    let mut world = World::new();
    world.has_store[2] = false;
    world.own[2] = vec![
        problem(ProblemKind::StoreNoMajority, Problem::STORE),
        problem(ProblemKind::RouterLost, "shop"),
    ];
    world.expect(600, &["pg3: Isolated +store.no-majority (warning)"]);
}

#[test]
fn a_lost_witness_is_critical_and_hides_no_loss_of_the_majority() {
    let mut world = World::new();
    world.own[0] = vec![problem(ProblemKind::StoreMemberSilent, Problem::STORE)];
    world.judge(Some(without("pg3").split_off(2)));
    world.expect(600, &["pg1: +store.member-silent (critical) NoFailover"]);
    world.has_store = [false; 3];
    world.own[0] = vec![problem(ProblemKind::StoreNoMajority, Problem::STORE)];
    world.expect(600, &["pg1: Isolated +store.no-majority"]);
}

#[test]
fn a_patch_night_sends_only_its_changes_of_leader() {
    let mut world = World::new();
    world.acknowledged = NAMES.into();
    world.own[0] = vec![problem(ProblemKind::Versions, "shop")];
    for index in [2, 1] {
        world.own[index] = vec![problem(ProblemKind::Outdated, NAMES[index])];
        world.expect(100, &[]);
        world.stop(index);
        world.judge(Some(without(NAMES[index])));
        world.expect(600, &[]);
        world.own[index].clear();
        world.start(index);
        world.judge(Some(Vec::new()));
    }
    world.expect(5, &[]);
    world.lead(Some("pg2"));
    world.stop(0);
    world.expect(600, &["pg2: pg1 to pg2"]);
    world.acknowledged.clear();
    world.expect(600, &["pg2: +member.stopped"]);
}

#[test]
fn an_acknowledgement_hides_no_second_failure() {
    let night = || {
        let mut world = World::new();
        world.acknowledged = NAMES.into();
        world.stop(2);
        world.expect(600, &[]);
        world
    };
    let no_candidate = vec![problem(ProblemKind::NoCandidate, "shop")];
    let mut world = night();
    world.own[0].clone_from(&no_candidate);
    world.expect(600, &["pg1: +cluster.no-candidate"]);

    let mut world = night();
    world.own[1] = vec![problem(ProblemKind::CannotWrite, "pg2")];
    world.expect(600, &["pg1: +postgres.cannot-write"]);

    let mut world = night();
    world.stop(1);
    world.own[0].clone_from(&no_candidate);
    let expected = "pg1: +member.stopped +cluster.no-candidate +member.stopped";
    world.expect(600, &[expected]);

    // With two members, the work itself leaves no candidate.
    let mut world = night();
    world.stop(1);
    world.cluster.status.retain_slots.retain(|it| it != "pg2");
    world.own[0] = no_candidate;
    world.expect(600, &[]);
}

#[test]
fn a_member_is_missed_after_an_acknowledgement_that_has_outlasted_its_slot() {
    let mut world = World::new();
    (world.acknowledged, world.expected) = (vec!["pg3"], vec!["pg3"]);
    world.stop(2);
    world.expect(1800, &[]);
    world.cluster.status.retain_slots.retain(|it| it != "pg3");
    world.expect(600, &[]);
    world.acknowledged.clear();
    world.expect(3600, &["pg1: +member.stopped"]);
    world.expected.clear();
    world.expect(600, &["pg1: pg3 has left"]);
}
