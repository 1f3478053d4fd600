//! Major upgrades, from the version of the other tests to a newer one.

use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use primacy_model::{Process, UpgradeConversion, UpgradeStep, chain};
use primacy_postgres::{
    CheckScope, Error, FindingLevel, ReplicaRequest, Server, Settings, StopMode, UpgradePlan,
};
use primacy_testkit::programs;
use tokio::io::AsyncReadExt;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::scratch::{Node, Scratch, done_in_scratch, mode, soon, until};

const ID: &str = "test";
const SCHEMA: &str = "create extension amcheck; create extension pg_trgm; create extension pg_visibility; create extension hstore;
    create table near (id int primary key, note text); create index on near using gin (note gin_trgm_ops);
    create table far (id int primary key, note text) tablespace far; create unlogged table fleeting (id int primary key);
    insert into near select i, md5(i::text) from generate_series(1, 5000) i; insert into far table near;
    insert into far select 0, string_agg(note, '') from near; insert into fleeting select id from near;
    select lo_from_bytea(4711, 'large')";
const CONTENT: &str = "select md5(string_agg(note, '' order by id, note)) || encode(lo_get(4711), 'escape') \
                       from (table near union all table far) rows";

fn source() -> u32 {
    programs::major_version(&programs::postgresql_bin_dir().unwrap()).unwrap()
}

fn target() -> (u32, PathBuf) {
    programs::upgrade_target().unwrap()
}

/// Like `server_test!`, for a test with a path of its own.
fn run(name: &str, test: impl Future<Output = ()>) {
    if !done_in_scratch(&format!("upgrading::{name}")) {
        tokio::runtime::Runtime::new().unwrap().block_on(test);
    }
}

fn node(scratch: &Scratch, name: &str, change: impl FnOnce(&mut Settings)) -> Node {
    let mut settings = scratch.settings(name);
    settings.bin_dirs.extend([target()]);
    settings.parameters.shift_remove("wal_keep_size");
    for (name, value) in [
        ("wal_level", "logical"),
        ("max_prepared_transactions", "2"),
        ("password_encryption", "scram-sha-256"),
    ] {
        settings.parameters.insert(name.into(), value.into());
    }
    change(&mut settings);
    Node {
        data_dir: settings.data_dir.clone(),
        server: Server::new(settings),
    }
}

fn plan(node: &Node) -> UpgradePlan {
    let settings = node.server.settings();
    UpgradePlan {
        id: ID.into(),
        to: target().0,
        physical_slots: vec!["one".into(), "two".into()],
        own_slot: settings.name.clone(),
        recreate_slots: Vec::new(),
        member_slots: vec!["one".into(), "two".into()],
        log_directory: None,
        target: Settings::clone(&settings),
    }
}

/// Starts `one` with the schema, and `two` as its standby with the tablespace in another place.
async fn pair(
    scratch: &Scratch,
    change_one: impl FnOnce(&mut Settings),
    change_two: impl FnOnce(&mut Settings),
) -> (Node, Node) {
    let one = node(scratch, "one", change_one);
    one.server.initdb(&[], until()).await.unwrap();
    one.start(None).await;
    one.server.post_bootstrap(None, until()).await.unwrap();
    let places = ["far-one", "far-two"].map(|name| scratch.path(name).display().to_string());
    std::fs::create_dir(&places[0]).unwrap();
    one.sql(&format!("create tablespace far location '{}'", places[0]));
    one.sql(SCHEMA);
    one.sql("select pg_create_physical_replication_slot('two', true)");
    let two = node(scratch, "two", |settings| {
        let options = &mut settings.basebackup_options.arguments;
        options.push(format!("--tablespace-mapping={}={}", places[0], places[1]));
        options.extend(["--checkpoint=fast".into(), "--no-sync".into()]);
        change_two(settings);
    });
    let request = ReplicaRequest {
        source: Some(one.conninfo()),
        ..ReplicaRequest::default()
    };
    two.server.create_replica(request, until()).await.unwrap();
    two.start(Some(&one)).await;
    write_and_replicate(&one, &two).await;
    (one, two)
}

async fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = soon();
    while !condition() {
        assert!(Instant::now() < deadline, "{what} did not come");
        sleep(Duration::from_millis(10)).await;
    }
}

async fn write_and_replicate(primary: &Node, standby: &Node) {
    primary.sql("update near set note = md5(note) where id < 500; update far set note = md5(note) where id = 1");
    let content = primary.sql(CONTENT);
    eventually("the change", || standby.sql(CONTENT) == content).await;
}

async fn prepare_and_stop(one: &Node, two: &Node) {
    for (node, is_leader) in [(one, true), (two, false)] {
        node.server
            .prepare_upgrade(&plan(node), is_leader, &until())
            .await
            .unwrap();
    }
    one.stop(StopMode::Fast).await;
}

async fn convert(node: &Node, plan: &UpgradePlan) -> Result<(UpgradeConversion, Vec<u8>), Error> {
    let converted = node
        .server
        .convert_upgrade(plan, &watch::Sender::default(), &until())
        .await?;
    let (mut file, length) = node.server.open_upgrade_files(ID, soon()).await?;
    let mut package = Vec::new();
    assert_eq!(file.read_to_end(&mut package).await.unwrap() as u64, length);
    Ok((converted, package))
}

async fn stage(node: &Node, converted: &UpgradeConversion, package: &[u8]) -> Result<(), String> {
    let (plan, until) = (plan(node), until());
    let staged = node
        .server
        .stage_upgrade(&plan, converted, package, &until)
        .await;
    staged.map_err(|error| chain(&error))
}

/// Returns the entries beside the data directories and in the tablespaces.
fn directories(scratch: &Scratch) -> Vec<String> {
    let places = ["", "far-one", "far-two"].map(|name| scratch.path(name));
    let entries = places
        .iter()
        .flat_map(|place| std::fs::read_dir(place).unwrap());
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.filter(|name| !name.starts_with(".s.PGSQL")).collect();
    names.sort();
    names
}

fn assert_intact(node: &Node) {
    let settings = node.server.settings();
    let mut check = Command::new(settings.binary("pg_amcheck"));
    check.args([
        "--heapallindexed",
        "-U",
        "boss",
        "-h",
        &settings.local.host(),
    ]);
    let output = check
        .args(["-p", &settings.port.to_string(), "postgres"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(
        node.sql("select count(*) from pg_check_visible('near')"),
        "0"
    );
}

fn slots(node: &Node) -> String {
    node.sql("select string_agg(slot_name, ' ' order by slot_name) from pg_replication_slots")
}

#[test]
fn a_primary_and_its_standby_are_upgraded_without_a_copy() {
    run(
        "a_primary_and_its_standby_are_upgraded_without_a_copy",
        async {
            let scratch = Scratch::new();
            let wal = |name: &str| format!("--waldir={}", scratch.path(name).display());
            for directory in ["volume/data", "etc"] {
                std::fs::create_dir_all(scratch.path(directory)).unwrap();
            }
            symlink("volume/data", scratch.path("two")).unwrap();
            let unusual_primary = |settings: &mut Settings| {
                let options = &mut settings.initdb_options.arguments;
                options.extend(
                    ["-k", "-g", "--wal-segsize=4", "-EUTF8", "--no-sync"].map(str::to_owned),
                );
                options.push(wal("wal-one"));
                if source() >= 15 {
                    options.extend(["--locale-provider=icu".into(), "--icu-locale=sv".into()]);
                }
            };
            let unusual_standby = |settings: &mut Settings| {
                settings.basebackup_options.arguments.push(wal("wal-two"));
                settings.config_dir = scratch.path("etc");
            };
            let (one, two) = pair(&scratch, unusual_primary, unusual_standby).await;
            one.sql("vacuum near");
            one.sql("alter system set work_mem = '7MB'");
            one.sql("select pg_create_logical_replication_slot('feed', 'test_decoding')");
            for node in [&one, &two] {
                std::fs::create_dir(node.data_dir.join("tls")).unwrap();
                std::fs::write(node.data_dir.join("tls/key"), &node.server.settings().name)
                    .unwrap();
            }
            // A table of 1 TB, in sparse segments.
            one.sql("create table huge (id int)");
            write_and_replicate(&one, &two).await;
            for node in [&one, &two] {
                let first = node
                    .data_dir
                    .join(node.sql("select pg_relation_filepath('huge')"));
                let others = (1..1024).map(|segment| first.with_extension(segment.to_string()));
                for segment in others.chain([first.clone()]) {
                    std::fs::File::create(segment)
                        .unwrap()
                        .set_len(1 << 30)
                        .unwrap();
                }
            }
            let mut leader = plan(&one);
            leader.recreate_slots.push("feed".into());
            let before = directories(&scratch);
            let report = one
                .server
                .check_upgrade(&leader, CheckScope::LeaderWithRehearsal, &until())
                .await;
            println!("{report:#?}");
            // PostgreSQL 17.12 gives each column an option that the earlier release 18.6 does not know.
            if report
                .findings
                .iter()
                .any(|it| it.text.contains("pg_attver"))
            {
                one.sql("update pg_attribute set attoptions = null where attrelid >= 16384");
            } else {
                assert!(!report.is_refused() && report.estimate_seconds.is_some());
            }
            assert_eq!(directories(&scratch), before);

            one.server
                .prepare_upgrade(&leader, true, &until())
                .await
                .unwrap();
            two.server
                .prepare_upgrade(&plan(&two), false, &until())
                .await
                .unwrap();
            one.sql("update near set note = 'last' where id = 7");
            let content = one.sql(CONTENT);
            let table = |node: &Node| {
                let file = node
                    .data_dir
                    .join(node.sql("select pg_relation_filepath('far')"));
                file.metadata().unwrap().ino()
            };
            let inodes = [&one, &two].map(table);
            if source() >= 17 {
                one.sql("select pg_replication_slot_advance('feed', pg_current_wal_lsn())");
            }
            let began = Instant::now();
            one.stop(StopMode::Fast).await;
            let (converted, package) = convert(&one, &leader).await.unwrap();
            println!(
                "converted after {:.1?}: {} bytes",
                began.elapsed(),
                package.len()
            );
            let error = stage(&two, &converted, &package[..package.len() - 1])
                .await
                .unwrap_err();
            assert!(error.contains("the download is damaged"), "{error}");
            assert!(two.server.exchange_upgrade(ID, &until()).await.is_err());
            stage(&two, &converted, &package).await.unwrap();
            println!("staged after {:.1?}", began.elapsed());
            assert_eq!(two.sql(CONTENT), content);
            for node in [&one, &two] {
                node.server.exchange_upgrade(ID, &until()).await.unwrap();
                assert!(node.server.undo_upgrade(None, &until()).await.is_err());
            }
            one.start(None).await;
            println!("started after {:.1?}", began.elapsed());

            // Another agent, whose `bin_dir` is still the old one.
            let restarted = Server::new(Settings {
                bin_dir: Some(programs::postgresql_bin_dir().unwrap()),
                ..Settings::clone(&two.server.settings())
            });
            assert_eq!(restarted.check(soon()).await.unwrap() / 10_000, target().0);
            two.start(Some(&one)).await;
            assert_eq!([&one, &two].map(table), inodes);
            assert_eq!([&one, &two].map(slots), ["feed two", "one"]);
            assert_eq!(one.sql("select count(*) from fleeting"), "5000");
            assert_eq!(one.sql("show work_mem"), "7MB");
            for node in [&one, &two] {
                let name = node.server.settings().name.clone();
                assert_eq!(node.sql(CONTENT), content);
                assert_eq!(node.sql("show data_checksums"), "on");
                assert_eq!(node.sql("select pg_relation_size('huge') >> 30"), "1024");
                assert_eq!(
                    std::fs::read_to_string(node.data_dir.join("tls/key")).unwrap(),
                    name
                );
                let wal = node.data_dir.join("pg_wal").read_link().unwrap();
                assert_eq!(wal, scratch.path(&format!("wal-{name}")));
                let file = mode(&node.data_dir.join("base/1/1259"));
                assert_eq!(file, mode(&node.data_dir) & 0o640);
                node.server.clean_up_upgrade(&until()).await.unwrap();
                assert!(!wal.join("before_upgrade").exists());
            }
            assert_eq!(mode(&one.data_dir), 0o750);
            assert_eq!(
                std::fs::read_dir(scratch.path("volume")).unwrap().count(),
                1
            );
            let (parts, others): (Vec<_>, Vec<_>) = directories(&scratch)
                .into_iter()
                .partition(|it| it.starts_with("PG_"));
            assert!(
                parts
                    .iter()
                    .all(|part| part.starts_with(&format!("PG_{}_", target().0)))
            );
            assert!(
                others.iter().all(|name| before.contains(name)),
                "{others:?}"
            );

            one.sql("drop table huge");
            write_and_replicate(&one, &two).await;
            let changes = one.sql("select count(*) from pg_logical_slot_get_changes('feed', null, null) where data like '%UPDATE%'");
            assert_eq!(changes, "500");
            one.server.analyze_after_upgrade(&until()).await.unwrap();
            assert_ne!(
                one.sql("select count(*) from pg_stats where tablename = 'near'"),
                "0"
            );
            let work = one.server.work_after_upgrade(soon()).await.unwrap();
            assert!(
                work.contains(&"in postgres: ALTER EXTENSION amcheck UPDATE".to_owned()),
                "{work:?}"
            );
            one.sql("alter extension amcheck update");
            let version = one.sql("select extversion from pg_extension where extname = 'amcheck'");
            one.sql("update pg_extension set extversion = '0.1' where extname = 'amcheck'");
            let work = one
                .server
                .work_after_upgrade(soon())
                .await
                .unwrap()
                .join("\n");
            let advice = format!("amcheck has no update path from version 0.1 to {version}");
            assert!(work.contains(&advice) && !work.contains("ALTER"), "{work}");
            write_and_replicate(&one, &two).await;
            let history = one
                .server
                .test_archive_after_upgrade(Some("echo 1 > %p"), &until())
                .await;
            assert!(
                history
                    .unwrap_err()
                    .to_string()
                    .contains("00000002.history")
            );
            one.server
                .test_archive_after_upgrade(Some("false"), &until())
                .await
                .unwrap();
            assert_intact(&one);
            two.server.promote(soon()).await.unwrap();
            two.until_primary().await;
            assert_eq!(
                two.sql("insert into fleeting values (1); select count(*) from fleeting")
                    .lines()
                    .last(),
                Some("1")
            );
            assert_intact(&two);
        },
    );
}

/// Undoes the upgrade, and asserts that the old version works again with all its rows.
async fn undo(scratch: &Scratch, one: &Node, two: &Node, before: &[String]) {
    for node in [one, two, one] {
        let logs = Some(scratch.path("etc/logs"));
        node.server.undo_upgrade(logs, &until()).await.unwrap();
    }
    assert_eq!(directories(scratch), before);
    if one.observe().await.process == Process::Absent {
        one.start(None).await;
    }
    assert!(
        one.sql("show server_version")
            .starts_with(&source().to_string())
    );
    assert_eq!(one.sql("select count(*) from fleeting"), "5000");
    two.sql("select pg_wal_replay_resume()");
    write_and_replicate(one, two).await;
}

/// Returns the pg_upgrade that works on this data directory.
fn pg_upgrade(data_dir: &Path) -> Option<rustix::process::Pid> {
    let processes = procfs::process::all_processes().unwrap().flatten();
    let mut processes = processes.filter(|process| {
        let arguments = process.cmdline().unwrap_or_default();
        let old = format!("--old-datadir {}", data_dir.display());
        arguments.join(" ").contains(&old)
    });
    rustix::process::Pid::from_raw(processes.next()?.pid)
}

mod full {
    use super::*;

    #[test]
    fn an_upgrade_is_undone_after_each_step() {
        run("full::an_upgrade_is_undone_after_each_step", async {
            let scratch = Scratch::new();
            std::fs::create_dir(scratch.path("etc")).unwrap();
            let (one, two) = pair(&scratch, |_| {}, |_| {}).await;
            let (before, leader) = (directories(&scratch), plan(&one));

            prepare_and_stop(&one, &two).await;
            undo(&scratch, &one, &two, &before).await;

            // pg_upgrade is killed while its old server runs, which outlives it.
            prepare_and_stop(&one, &two).await;
            let kill = async {
                one.until("the old server", |seen| {
                    matches!(seen.process, Process::SingleUser(_))
                })
                .await;
                let pid = pg_upgrade(&one.data_dir).unwrap();
                rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
            };
            let (result, ()) = tokio::join!(convert(&one, &leader), kill);
            assert!(result.unwrap_err().to_string().contains("SIGKILL"));
            assert!(convert(&one, &leader).await.is_err());
            undo(&scratch, &one, &two, &before).await;
            assert!(scratch.path("etc/logs/pg_upgrade_internal.log").exists());

            // The job is dropped while the new server runs.
            prepare_and_stop(&one, &two).await;
            let is_restoring = || std::fs::read_dir(scratch.path("far-one")).unwrap().count() == 2;
            tokio::select! {
                result = convert(&one, &leader) => panic!("it ended first: {:?}", result.err()),
                () = eventually("the new tablespace", is_restoring) => {}
            }
            undo(&scratch, &one, &two, &before).await;

            // The standby lacks one change, which leaves the sizes of its files as they are.
            two.sql("select pg_wal_replay_pause()");
            one.sql("update near set note = 'missed' where id = 1");
            prepare_and_stop(&one, &two).await;
            let (converted, package) = convert(&one, &leader).await.unwrap();
            let error = stage(&two, &converted, &package).await.unwrap_err();
            assert!(error.contains("replay is paused"), "{error}");
            assert!(two.server.exchange_upgrade(ID, &until()).await.is_err());
            two.sql("select pg_wal_replay_resume()");
            stage(&two, &converted, &package).await.unwrap();
            let marker = two.server.upgrade_marker(soon()).await.unwrap().unwrap();
            assert_eq!(marker.step, UpgradeStep::Staged);
            undo(&scratch, &one, &two, &before).await;
            assert_eq!(two.sql("select count(*) from far"), "5001");
        });
    }

    #[test]
    fn the_checks_refuse_with_a_remedy_and_leave_nothing() {
        run(
            "full::the_checks_refuse_with_a_remedy_and_leave_nothing",
            async {
                let scratch = Scratch::new();
                let (one, two) = pair(&scratch, |_| {}, |_| {}).await;
                let refuses = async |node: &Node, plan: UpgradePlan, scope, problems: &[&str]| {
                    let before = directories(&scratch);
                    let report = node.server.check_upgrade(&plan, scope, &until()).await;
                    let refusals = report
                        .findings
                        .iter()
                        .filter(|it| it.level == FindingLevel::Refusal);
                    let refusals: Vec<_> = refusals.collect();
                    println!("{refusals:#?}");
                    assert_eq!(refusals.len(), problems.len());
                    for (refusal, problem) in refusals.iter().zip(problems) {
                        assert!(
                            refusal.text.contains(problem) && refusal.remedy.is_some(),
                            "{problem}"
                        );
                    }
                    assert_eq!(directories(&scratch), before);
                };
                refuses(&two, plan(&two), CheckScope::Member, &[]).await;
                // An operator's directory with the name of the marker is left alone.
                std::fs::create_dir(scratch.path("two.upgrade")).unwrap();
                assert_eq!(two.server.upgrade_marker(soon()).await.unwrap(), None);
                two.server.undo_upgrade(None, &until()).await.unwrap();
                refuses(
                    &two,
                    plan(&two),
                    CheckScope::Member,
                    &["two.upgrade exists"],
                )
                .await;
                std::fs::remove_dir(scratch.path("two.upgrade")).unwrap();
                let same = UpgradePlan {
                    to: source(),
                    ..plan(&one)
                };
                refuses(&one, same, CheckScope::Member, &["cannot be upgraded"]).await;
                for (name, value, problem) in [
                    ("shared_preload_libraries", "missing", "\"missing\""),
                    ("session_preload_libraries", "missing", "\"missing\""),
                    ("no_such_parameter", "1", "no_such_parameter"),
                    ("ssl", "on", "server.crt"),
                ] {
                    let mut changed = plan(&two);
                    changed.target.parameters.insert(name.into(), value.into());
                    refuses(&two, changed, CheckScope::Member, &[problem]).await;
                }

                one.sql("begin; prepare transaction 'open'");
                one.sql("create database closed allow_connections false");
                let inside = one.data_dir.join("inside");
                for directory in [&inside, &scratch.path("one.old")] {
                    std::fs::create_dir(directory).unwrap();
                }
                one.sql(&format!(
                    "create tablespace inside location '{}'",
                    inside.display()
                ));
                let mut unknown = plan(&one);
                unknown.recreate_slots.push("typo".into());
                let problems = [
                    "inside the data directory",
                    "one.old exists",
                    "open",
                    "closed",
                    "typo",
                ];
                two.stop(StopMode::Fast).await;
                refuses(&one, unknown, CheckScope::Leader, &problems).await;
                assert!(
                    one.server
                        .prepare_upgrade(&plan(&one), true, &until())
                        .await
                        .is_err()
                );
                one.server.undo_upgrade(None, &until()).await.unwrap();
                std::fs::remove_dir(scratch.path("one.old")).unwrap();
                for sql in [
                    "rollback prepared 'open'",
                    "drop database closed",
                    "drop tablespace inside",
                ] {
                    one.sql(sql);
                }

                one.sql("set check_function_bodies = off; create function gone() returns int language c as 'hstore', 'hstore_in'; \
                     update pg_proc set probin = '$libdir/gone' where proname = 'gone'");
                refuses(&one, plan(&one), CheckScope::Member, &["$libdir/gone"]).await;
                one.sql("drop function gone; create table kinds (kind regproc)");
                refuses(
                    &one,
                    plan(&one),
                    CheckScope::LeaderWithRehearsal,
                    &["public.kinds.kind"],
                )
                .await;
                // `pg_upgrade --check` accepts a view on a column that the new version lacks.
                let (view, column) = match source() < 17 {
                    true => ("pg_stat_bgwriter", "checkpoints_timed"),
                    false => ("pg_stat_wal", "wal_write"),
                };
                one.sql(&format!(
                    "drop table kinds; create view monitor as select {column} from {view}"
                ));
                refuses(&one, plan(&one), CheckScope::LeaderWithRehearsal, &[column]).await;
            },
        );
    }
}
