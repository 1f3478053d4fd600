//! Lost commits are counted and saved before diverged data is erased.

use std::assert_matches;
use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use primacy_model::{LostCommits, Lsn, Process, Promotion, Saved};
use primacy_postgres::{RewindOutcome, RewindSource, SalvageRequest, Server, Settings, StopMode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::scratch::{Node, Scratch, free_port, mode, soon, until};
use crate::server_test;

const TABLES: &str = "CREATE TYPE mood AS ENUM ('ok', 'sad');
    CREATE FUNCTION big() RETURNS text LANGUAGE sql AS $$SELECT string_agg(md5(random()::text), '') FROM generate_series(1, 400)$$;
    CREATE TABLE orders (id serial PRIMARY KEY, gone int, note text, doc jsonb, tags int[], mood mood, at timestamptz DEFAULT clock_timestamp());
    INSERT INTO orders (note) SELECT CASE WHEN i <= 100 THEN big() END FROM generate_series(1, 3000) i;
    ALTER TABLE orders DROP gone, ADD later int DEFAULT 5, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
    CREATE TABLE accounts (id int PRIMARY KEY, balance float8); INSERT INTO accounts SELECT i, 0 FROM generate_series(1, 5000) i;
    CREATE TABLE nokey AS SELECT generate_series(1, 5000) v;
    CREATE TABLE parts (id int, k int) PARTITION BY LIST (k); CREATE TABLE p0 PARTITION OF parts FOR VALUES IN (0);
    CREATE TABLE p1 PARTITION OF parts FOR VALUES IN (1); INSERT INTO parts SELECT i, 0 FROM generate_series(1, 3000) i;
    CREATE TABLE long (v int)";

/// Returns rounds of every kind of change, for psql.
fn work(rounds: std::ops::Range<u32>) -> String {
    let round = |round: u32| {
        let (n, hot) = (200 + round * 7 % 2800, 1 + round % 20);
        format!(
            r#"INSERT INTO orders (note, doc, tags, mood) VALUES (E'a\tb\n\\.\n",', '{{"a": null}}', '[2:3]={{1,NULL}}', 'ok'), ('', NULL, NULL, NULL);
INSERT INTO orders (note) VALUES (big());
UPDATE orders SET mood = 'sad' WHERE id = {hot};
UPDATE orders SET note = big() WHERE id = {n};
DELETE FROM orders WHERE id = {n} + 1;
UPDATE accounts SET balance = balance + random() WHERE id = {hot};
UPDATE accounts SET id = -id WHERE id = {n};
INSERT INTO accounts VALUES ({n} + 1, 1), ({n} + 9000, 1) ON CONFLICT (id) DO UPDATE SET balance = random();
SELECT FROM accounts WHERE id = {hot} FOR KEY SHARE;
COPY nokey FROM STDIN;
{n}
7
\.
DELETE FROM nokey WHERE v = {n};
UPDATE parts SET k = 1 - k WHERE id = {n};
BEGIN; INSERT INTO nokey VALUES (-1); SAVEPOINT s; DELETE FROM nokey WHERE v = {n} + 1; ROLLBACK TO s; INSERT INTO nokey VALUES (-2); COMMIT;
BEGIN; DELETE FROM orders WHERE id = {n} + 2; INSERT INTO nokey VALUES (-3); ROLLBACK;
SELECT lo_from_bytea(0, 'large');
"#
        )
    };
    rounds.map(round).collect()
}

fn psql(node: &Node) -> Command {
    let settings = node.server.settings();
    let mut command = Command::new(settings.binary("psql"));
    command.args([
        "-XAtq",
        "-U",
        "boss",
        "-d",
        "postgres",
        "-h",
        &settings.local.host(),
    ]);
    command.args(["-p", &settings.port.to_string()]);
    command
}

/// A psql that continues after errors, such as deadlocks.
struct Session(Child);

impl Session {
    fn new(node: &Node, script: &str) -> Self {
        let mut session = Session(
            psql(node)
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .spawn()
                .unwrap(),
        );
        session.send(script);
        session
    }

    fn send(&mut self, script: &str) {
        writeln!(self.0.stdin.as_ref().unwrap(), "{script}").unwrap();
    }

    fn finish(mut self) {
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

async fn wait_for(node: &Node, condition: &str) {
    let deadline = soon();
    while node.try_sql(&format!("SELECT {condition}")).as_deref() != Ok("t") {
        assert!(Instant::now() < deadline, "never true: {condition}");
        sleep(Duration::from_millis(20)).await;
    }
}

async fn catch_up(standby: &Node, primary: &Node) {
    let end = primary.sql("SELECT pg_current_wal_flush_lsn()");
    wait_for(standby, &format!("pg_last_wal_replay_lsn() >= '{end}'")).await;
}

/// Returns a primary with these tables, and its standby.
async fn pair(scratch: &Scratch, tables: &str) -> (Node, Node) {
    let old = scratch.primary("pg1").await;
    old.sql("ALTER SYSTEM SET max_prepared_transactions = 2");
    old.sql("ALTER SYSTEM SET autovacuum = off");
    // The former is PostgreSQL 12's.
    let keeps = ["wal_keep_segments = 100", "wal_keep_size = '1GB'"];
    assert!(
        keeps
            .iter()
            .any(|it| old.try_sql(&format!("ALTER SYSTEM SET {it}")).is_ok())
    );
    old.stop(StopMode::Fast).await;
    old.start(None).await;
    old.sql(tables);
    let new = scratch.standby("pg2", &old).await;
    (old, new)
}

async fn promote(standby: &Node, primary: &Node) {
    catch_up(standby, primary).await;
    standby.server.promote(soon()).await.unwrap();
    standby.until_primary().await;
    standby.server.checkpoint(soon()).await.unwrap();
}

/// Returns a crashed primary that has lost three commits in the table `t`, and its successor.
async fn three_lost(scratch: &Scratch) -> (Node, Node) {
    let (old, new) = pair(scratch, "CREATE TABLE t AS SELECT generate_series(1, 3) v").await;
    promote(&new, &old).await;
    for sql in [
        "INSERT INTO t VALUES (4)",
        "UPDATE t SET v = 20 WHERE v = 2",
        "DELETE FROM t WHERE v = 3",
    ] {
        old.sql(sql);
    }
    old.stop(StopMode::Immediate).await;
    (old, new)
}

fn request(leader: &Node) -> SalvageRequest {
    SalvageRequest {
        leader: leader.conninfo(),
        leader_name: "pg2".into(),
        has_diverged: true,
        cancel: Default::default(),
    }
}

async fn salvage(node: &Node, leader: &Node) -> LostCommits {
    node.server
        .salvage(&request(leader), |_| async { None })
        .await
        .unwrap()
}

/// Rewinds as the agent does, and waits until the server has caught up.
async fn rewind(node: &Node, leader: &Node) -> Option<LostCommits> {
    let source = RewindSource {
        conninfo: leader.conninfo(),
        checkpoint_confirmed: true,
    };
    let mut lost = None;
    let salvage = async {
        lost = node
            .server
            .salvage(&request(leader), |_| async { None })
            .await
    };
    let outcome = node.server.rewind_after(salvage, &source, until()).await;
    assert_eq!(outcome.unwrap(), RewindOutcome::Rewound);
    node.start(Some(leader)).await;
    leader.sql("CREATE TABLE after_rewind (); DROP TABLE after_rewind");
    catch_up(node, leader).await;
    lost
}

fn configure(node: &Node, change: impl FnOnce(&mut Settings)) {
    let mut settings = Settings::clone(&node.server.settings());
    change(&mut settings);
    node.server.replace_settings(settings);
}

fn directory(lost: &LostCommits) -> &Path {
    Path::new(lost.directory.as_ref().unwrap())
}

fn report(lost: &LostCommits) -> Value {
    serde_json::from_slice(&std::fs::read(directory(lost).join("report.json")).unwrap()).unwrap()
}

fn gaps(lost: &LostCommits) -> String {
    report(lost)["incomplete"].to_string()
}

/// Runs `load.sql`. Returns the new schema, and psql's errors.
fn load(lost: &LostCommits, leader: &Node) -> (String, String) {
    let output = psql(leader)
        .args(["-f", "load.sql"])
        .current_dir(directory(lost))
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{errors}");
    let name = directory(lost).file_name().unwrap().to_str().unwrap();
    (
        format!("salvage_{}", name.replace('-', "_").to_lowercase()),
        errors,
    )
}

/// The number of equal rows, by table and hash.
type Dump = BTreeMap<(String, String), i64>;

fn dump(node: &Node, schema: &str, suffix: &str) -> Dump {
    let tables = node.sql(&format!(
        "SELECT oid::regclass, relname FROM pg_class WHERE relkind = 'r' AND relname LIKE '%{suffix}' \
         AND (relnamespace = '{schema}'::regnamespace OR relname = 'pg_largeobject')"
    ));
    let own_columns = if suffix.is_empty() { 0 } else { 3 };
    let mut dump = Dump::new();
    for (table, name) in tables.lines().filter_map(|it| it.split_once('|')) {
        let sql = format!(
            "SELECT md5(regexp_replace(t::text, '^\\(([^,]*,){{{own_columns}}}', '')) FROM ONLY {table} t"
        );
        for hash in node.sql(&sql).lines() {
            *dump
                .entry((name.trim_end_matches(suffix).into(), hash.into()))
                .or_default() += 1;
        }
    }
    dump
}

fn sum(report: &Value, pointer: &str) -> i64 {
    let tables = report["tables"].as_array().unwrap().iter();
    tables.filter_map(|it| it.pointer(pointer)?.as_i64()).sum()
}

/// Forks a primary under load. Checks that no saved row is wrong and no new row is missing. Returns the report, and the number of old rows
/// that are missing.
async fn fork_under_load(is_leader_busy: bool) -> (Value, i64) {
    let scratch = Scratch::new();
    let (old, new) = pair(&scratch, TABLES).await;
    let mut long = Session::new(&old, "BEGIN; INSERT INTO long VALUES (1);");
    let _never = Session::new(&old, "BEGIN; INSERT INTO long VALUES (-1);");
    wait_for(
        &old,
        "count(backend_xid) = 2 FROM pg_stat_activity WHERE state = 'idle in transaction'",
    )
    .await;
    old.sql("BEGIN; INSERT INTO long VALUES (3); PREPARE TRANSACTION 'p'");
    for sql in [
        "SELECT pg_switch_wal()",
        "CHECKPOINT",
        "SELECT pg_switch_wal()",
    ] {
        old.sql(sql);
    }
    let load_file = scratch.path("work.sql");
    std::fs::write(
        &load_file,
        work(100..5000).replace("'large');", "'large'), pg_sleep(0.02);"),
    )
    .unwrap();
    let background = Session::new(&old, &format!("\\i {}", load_file.display()));
    wait_for(&new, "count(*) > 3 FROM pg_largeobject_metadata").await;
    promote(&new, &old).await;
    let at_fork = dump(&new, "public", "");

    long.send("INSERT INTO long VALUES (2); COMMIT;");
    long.finish();
    old.sql("COMMIT PREPARED 'p'");
    Session::new(
        &old,
        &(work(0..20) + "VACUUM nokey, accounts, orders;\n" + &work(10..40)),
    )
    .finish();
    drop(background);
    wait_for(&old, "count(*) = 1 FROM pg_stat_activity WHERE application_name = 'psql' AND pid <> pg_backend_pid()").await;
    let at_end = dump(&old, "public", "");
    old.stop(StopMode::Immediate).await;
    if is_leader_busy {
        Session::new(&new, &(work(0..15) + "VACUUM;\n" + &work(60..100))).finish();
    }

    let lost = rewind(&old, &new).await.unwrap();
    assert_eq!(
        (lost.saved, lost.prepared),
        (Saved::Rows, 1),
        "{}",
        gaps(&lost)
    );
    assert_eq!(mode(directory(&lost)), 0o700);
    assert_eq!(dump(&old, "public", ""), dump(&new, "public", ""));
    let (schema, errors) = load(&lost, &new);
    assert_eq!(errors, "");
    let (new_rows, old_rows) = (dump(&new, &schema, "_new"), dump(&new, &schema, "_old"));
    let mut missing_old = 0;
    let dumps = [&at_fork, &old_rows, &new_rows, &at_end];
    let rows = std::collections::BTreeSet::from_iter(dumps.iter().flat_map(|it| it.keys()));
    for row in rows {
        let [at_fork, old, new, at_end] = dumps.map(|it| it.get(row).copied().unwrap_or(0));
        assert!(old <= at_fork && new <= at_end, "a wrong row: {row:?}");
        assert!(
            at_fork - old + new >= at_end,
            "a new row is missing: {row:?}"
        );
        missing_old += at_fork - old + new - at_end;
    }
    let report = report(&lost);
    assert_eq!(report["prepared"][0]["gid"], "p");
    assert_eq!(report["catalogs"][0]["name"], "pg_largeobject_metadata");
    assert!(
        sum(&report, "/new/rows/update") > 0 && sum(&report, "/old/rows/delete") > 0,
        "{report}"
    );
    (report, missing_old)
}

server_test!(salvaging, the_rows_are_the_difference_to_an_idle_leader, {
    let (report, missing_old) = fork_under_load(false).await;
    assert_eq!(missing_old, 0, "{report}");
    assert_eq!(sum(&report, "/new/rows/conflict"), 0, "{report}");
});

server_test!(salvaging, a_busy_leader_yields_no_wrong_row, {
    let (report, missing_old) = fork_under_load(true).await;
    let counted =
        sum(&report, "/missing_old_rows/update") + sum(&report, "/missing_old_rows/delete");
    assert!(
        (1..=counted).contains(&missing_old),
        "{missing_old} in {report}"
    );
    assert!(sum(&report, "/new/rows/conflict") > 0, "{report}");
});

server_test!(salvaging, changed_tables_are_named_and_have_their_rows, {
    let scratch = Scratch::new();
    let tables = ["emptied", "packed", "widened", "dropped"]
        .map(|it| format!("CREATE TABLE {it} AS SELECT 1 v;"));
    let (old, new) = pair(&scratch, &tables.concat()).await;
    promote(&new, &old).await;
    for sql in [
        "CREATE TYPE fresh_type AS ENUM ('2'); CREATE TABLE fresh AS SELECT '2'::fresh_type v",
        "TRUNCATE emptied; INSERT INTO emptied VALUES (2)",
        "INSERT INTO packed VALUES (2)",
        "VACUUM FULL packed",
        "INSERT INTO widened VALUES (2)",
        "ALTER TABLE widened ADD w int",
        "DROP TABLE dropped",
        "CREATE ROLE reporter PASSWORD 'not for files'",
    ] {
        old.sql(sql);
    }
    // The leader gives the same OIDs and transaction ids to other objects.
    new.sql("CREATE TABLE other AS SELECT 9 v");
    old.stop(StopMode::Fast).await;
    let lost = rewind(&old, &new).await.unwrap();
    let report = report(&lost);
    let names = |list: &str| {
        Vec::from_iter(
            report[list]
                .as_array()
                .unwrap()
                .iter()
                .map(|it| it["name"].as_str().unwrap()),
        )
    };
    assert_eq!((lost.count, lost.saved), (Some(8), Saved::Rows), "{report}");
    assert_eq!(
        names("changed_tables"),
        [
            "public.emptied",
            "public.fresh",
            "public.packed",
            "public.widened"
        ]
    );
    assert_eq!(names("dropped_tables"), ["public.dropped"]);
    assert!(
        names("catalogs").contains(&"pg_authid") && names("tables").len() == 4,
        "{report}"
    );
    let (schema, errors) = load(&lost, &new);
    assert_eq!(errors, "");
    for table in ["emptied", "fresh", "packed", "widened"] {
        assert_eq!(
            new.sql(&format!(
                "SELECT salvage_operation, v FROM {schema}.{table}_new"
            )),
            "written|2"
        );
    }
});

server_test!(salvaging, names_encodings_and_tablespaces_do_not_matter, {
    let scratch = Scratch::new();
    let (old, new) = pair(&scratch, "SELECT").await;
    let database = "it's \"a\\b\" c=d";
    let table = "\"../x\n\\! false'\"";
    let sql = |node: &Node, sql: &str| {
        let target = format!(
            "dbname='{}' client_encoding=UTF8",
            database.replace('\\', "\\\\").replace('\'', "\\'")
        );
        let output = psql(node)
            .args(["-d", &target, "-c", sql])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    old.sql(&format!(
        "CREATE DATABASE \"{}\" TEMPLATE template0 ENCODING 'LATIN1' LC_COLLATE 'C' LC_CTYPE 'C'",
        database.replace('"', "\"\"")
    ));
    sql(
        &old,
        &format!("CREATE TABLE {table} (\"ä,\n\" text, salvage_xid int); CREATE TABLE nothing ()"),
    );
    promote(&new, &old).await;
    // Two servers on one host cannot share a tablespace, so it is part of what is lost.
    let space = scratch.path("space");
    std::fs::create_dir(&space).unwrap();
    old.sql(&format!(
        "CREATE TABLESPACE space LOCATION '{}'",
        space.display()
    ));
    sql(
        &old,
        &format!("INSERT INTO {table} VALUES ('ü', 1); INSERT INTO nothing DEFAULT VALUES"),
    );
    sql(&old, "CREATE TABLE far TABLESPACE space AS SELECT 7 v");
    for setting in [
        "logging_collector = on",
        "DateStyle = German",
        "default_transaction_isolation = serializable",
    ] {
        old.sql(&format!("ALTER SYSTEM SET {setting}"));
    }
    old.stop(StopMode::Fast).await;
    let wal = scratch.path("wal");
    std::fs::rename(old.data_dir.join("pg_wal"), &wal).unwrap();
    std::os::unix::fs::symlink(&wal, old.data_dir.join("pg_wal")).unwrap();
    let mut altered = std::fs::OpenOptions::new()
        .append(true)
        .open(old.data_dir.join("postgresql.auto.conf"))
        .unwrap();
    writeln!(
        altered,
        "ssl = on\nshared_preload_libraries = 'nosuch'\nrestore_command = 'sleep 600'"
    )
    .unwrap();

    let lost = salvage(&old, &new).await;
    assert_eq!(lost.saved, Saved::Rows, "{}", gaps(&lost));
    let (schema, errors) = load(&lost, &new);
    assert_eq!(errors, "");
    let rows = format!(
        "SELECT \"ä,\n\", x.salvage_xid, v FROM {schema}.x_false_new x, {schema}.nothing_new, {schema}.far_new"
    );
    assert_eq!(sql(&new, &rows), "ü|1|7\n");
});

server_test!(salvaging, without_lost_commits_no_directory_appears, {
    let scratch = Scratch::new();
    let (old, new) = pair(&scratch, "CREATE TABLE t (v int)").await;
    let healthy = SalvageRequest {
        has_diverged: false,
        ..request(&old)
    };
    new.stop(StopMode::Fast).await;
    assert_eq!(new.server.salvage(&healthy, |_| async { None }).await, None);
    new.start(Some(&old)).await;
    promote(&new, &old).await;
    old.sql("BEGIN; INSERT INTO t VALUES (1); ROLLBACK");
    old.stop(StopMode::Fast).await;
    let began = Instant::now();
    assert_eq!(salvage(&old, &new).await.count, Some(0));
    println!("counting took {:?}", began.elapsed());
    assert_eq!(rewind(&old, &new).await.unwrap().directory, None);
    assert!(!scratch.path("pg1.salvage").exists());
});

server_test!(
    salvaging,
    after_a_confirmed_promotion_only_the_wal_is_kept,
    {
        let scratch = Scratch::new();
        let (old, new) = three_lost(&scratch).await;
        let (history, _) = new
            .server
            .local_history(primacy_model::Timeline(2), soon())
            .await
            .unwrap()
            .unwrap();
        let fork = history[0].switch_lsn;
        let began = Instant::now();
        let lost = old
            .server
            .salvage(&request(&new), |_| async {
                Some((Promotion::Confirmed, fork))
            })
            .await
            .unwrap();
        println!("counting and keeping took {:?}", began.elapsed());
        assert_eq!(
            (lost.count, lost.saved, lost.may_be_missed()),
            (Some(3), Saved::Wal, false)
        );
        let segment = report(&lost)["wal"][0].as_str().unwrap().to_owned();
        let read = |directory: &Path| std::fs::read(directory.join(&segment)).unwrap();
        assert!(read(directory(&lost)) == read(&old.data_dir.join("pg_wal")));
        assert_eq!(
            old.server.salvage(&request(&new), |_| async { None }).await,
            None,
            "it is saved once"
        );
        assert_eq!(old.server.lost_commits(), 3);

        configure(&old, |it| it.salvage.keep = Duration::ZERO);
        assert_eq!(old.server.salvaged(soon()).await.unwrap()[0].lost, lost);
        configure(&old, |it| it.salvage.keep = Duration::from_nanos(1));
        assert!(
            old.server.salvaged(soon()).await.unwrap().is_empty() && !directory(&lost).exists()
        );

        // An earlier promotion proves nothing about this one.
        let earlier = async { Some((Promotion::Confirmed, Lsn(fork.0 - 8))) };
        assert_eq!(
            old.server
                .salvage(&request(&new), |_| earlier)
                .await
                .unwrap()
                .saved,
            Saved::Rows
        );
    }
);

server_test!(
    salvaging,
    the_content_shows_where_two_timelines_of_one_number_differ,
    {
        let scratch = Scratch::new();
        let (old, new) = pair(&scratch, "CREATE TABLE t (v int)").await;
        let twin = scratch.standby("pg3", &old).await;
        // Both servers create timeline 2, at the same position.
        old.stop(StopMode::Fast).await;
        for node in [&new, &twin] {
            node.server.promote(soon()).await.unwrap();
            node.until_primary().await;
        }
        twin.sql("INSERT INTO t VALUES (1)");
        twin.sql("SELECT pg_switch_wal()");
        let standby = scratch.standby("pg4", &twin).await;
        standby.sql("SELECT pg_wal_replay_pause()");
        twin.sql("INSERT INTO t VALUES (2)");
        let end = twin.sql("SELECT pg_current_wal_flush_lsn()");
        wait_for(&standby, &format!("pg_last_wal_receive_lsn() >= '{end}'")).await;
        standby.stop(StopMode::Immediate).await;
        // Its base backup has no WAL from the time of the fork.
        let lost = salvage(&standby, &new).await;
        assert_eq!(
            (lost.count, lost.saved),
            (None, Saved::Wal),
            "{}",
            gaps(&lost)
        );

        twin.stop(StopMode::Fast).await;
        twin.start(Some(&old)).await;
        twin.server.promote(soon()).await.unwrap();
        twin.until_primary().await;
        twin.sql("SELECT pg_switch_wal()");
        twin.sql("INSERT INTO t VALUES (3)");
        twin.stop(StopMode::Immediate).await;
        let lost = salvage(&twin, &new).await;
        assert_eq!(
            (lost.count, lost.saved),
            (Some(3), Saved::Rows),
            "{}",
            gaps(&lost)
        );
        assert_eq!(sum(&report(&lost), "/new/rows/insert"), 3);
    }
);

server_test!(
    salvaging,
    commits_are_found_if_the_histories_name_a_fork_after_the_local_wal,
    {
        let scratch = Scratch::new();
        let (old, new) = pair(&scratch, "CREATE TABLE t (v int)").await;
        let twin = scratch.standby("pg3", &old).await;
        old.stop(StopMode::Fast).await;
        for node in [&new, &twin] {
            node.server.promote(soon()).await.unwrap();
            node.until_primary().await;
        }
        twin.sql("INSERT INTO t VALUES (1)");
        twin.stop(StopMode::Fast).await;
        // The leader ends its own timeline 2 in a segment of which the twin has no file.
        for _ in 0..4 {
            new.sql("INSERT INTO t VALUES (2)");
            new.sql("SELECT pg_switch_wal()");
        }
        new.stop(StopMode::Fast).await;
        new.start(Some(&old)).await;
        new.server.promote(soon()).await.unwrap();
        new.until_primary().await;
        let lost = salvage(&twin, &new).await;
        assert_eq!((lost.count, lost.saved), (Some(1), Saved::Rows), "{lost:?}");
    }
);

server_test!(
    salvaging,
    a_standby_has_the_rows_that_it_has_not_replayed,
    {
        let scratch = Scratch::new();
        let (old, new) = pair(&scratch, "CREATE TABLE t (v int)").await;
        let standby = scratch.standby("pg3", &old).await;
        promote(&new, &old).await;
        old.sql("INSERT INTO t VALUES (1)");
        catch_up(&standby, &old).await;
        standby.sql("SELECT pg_wal_replay_pause()");
        old.sql("INSERT INTO t VALUES (2)");
        let end = old.sql("SELECT pg_current_wal_flush_lsn()");
        wait_for(&standby, &format!("pg_last_wal_receive_lsn() >= '{end}'")).await;
        let lost = rewind(&standby, &new).await.unwrap();
        assert_eq!(
            (lost.count, sum(&report(&lost), "/new/rows/insert")),
            (Some(2), 2),
            "{}",
            gaps(&lost)
        );
        assert_eq!(standby.sql("SELECT count(*) FROM t"), "0");
    }
);

/// Replaces one of PostgreSQL's programs by a shell script, in which `$REAL` is the program.
fn replace_program(scratch: &Scratch, settings: &mut Settings, name: &str, script: &str) {
    let path: PathBuf = scratch.path(name);
    let real = settings.binary(name);
    std::fs::write(
        &path,
        format!(
            "#!/bin/sh\nREAL={}\n{script}\nexec $REAL \"$@\"\n",
            real.display()
        ),
    )
    .unwrap();
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
    settings
        .bin_names
        .insert(name.into(), path.display().to_string());
}

server_test!(salvaging, the_report_names_what_a_fault_has_prevented, {
    let scratch = Scratch::new();
    let (old, new) = three_lost(&scratch).await;
    old.server.crash_recovery(until()).await.unwrap();
    let usual = old.server.settings();
    let with = async |change: &dyn Fn(&mut Settings), request: SalvageRequest| {
        let _ = std::fs::remove_dir_all(scratch.path("pg1.salvage"));
        let mut settings = Settings::clone(&usual);
        change(&mut settings);
        old.server.replace_settings(settings);
        let lost = old
            .server
            .salvage(&request, |_| async { None })
            .await
            .unwrap();
        assert_eq!(old.observe().await.process, Process::Absent);
        assert!(lost.may_be_missed());
        lost
    };
    let expect = |lost: LostCommits, count, saved, reason: &str| {
        assert_eq!((lost.count, lost.saved), (count, saved), "{}", gaps(&lost));
        assert!(gaps(&lost).contains(reason), "{}", gaps(&lost));
        report(&lost)
    };

    let lost = with(&|it| it.salvage.max_size = 0, request(&new)).await;
    expect(lost, Some(3), Saved::Nothing, "max_size");
    let lost = with(&|it| it.salvage.max_size = 1 << 20, request(&new)).await;
    expect(lost, Some(3), Saved::SomeRows, "max_size");
    let lost = with(
        &|it| _ = it.bin_names.insert("pg_waldump".into(), "nosuch".into()),
        request(&new),
    )
    .await;
    expect(lost, None, Saved::Wal, "cannot run");
    let nowhere = new.conninfo().with("port", &free_port().to_string());
    let lost = with(
        &|_| {},
        SalvageRequest {
            leader: nowhere,
            ..request(&new)
        },
    )
    .await;
    expect(lost, None, Saved::Wal, "cannot talk to PostgreSQL");
    let lost = with(&|it| it.superuser.password = None, request(&new)).await;
    let report = expect(lost, Some(3), Saved::SomeRows, "old-rows");
    assert_eq!(
        report["tables"][0]["new"]["rows"],
        json!({"insert": 1, "update": 1})
    );
    assert_eq!(
        report["tables"][0]["missing_old_rows"],
        json!({"update": 1, "delete": 1})
    );

    // A file takes the place of the directory, which no permission could prevent for every user.
    std::fs::remove_dir_all(scratch.path("pg1.salvage")).unwrap();
    std::fs::write(scratch.path("pg1.salvage"), "").unwrap();
    let lost = with(
        &|it| it.salvage_fallback = Some(scratch.path("other")),
        request(&new),
    )
    .await;
    assert!(lost.saved == Saved::Rows && directory(&lost).starts_with(scratch.path("other")));
    let lost = with(&|_| {}, request(&new)).await;
    assert_eq!((lost.count, &lost.directory), (Some(3), &None));
    assert_eq!(old.server.salvaged(soon()).await.unwrap()[0].lost, lost);
    std::fs::remove_file(scratch.path("pg1.salvage")).unwrap();

    configure(&old, |settings| {
        settings.salvage.timeout = Duration::from_secs(4);
        replace_program(
            &scratch,
            settings,
            "pg_waldump",
            "case $* in *Standby*) exec sleep 600;; esac",
        );
    });
    expect(
        rewind(&old, &new).await.unwrap(),
        Some(3),
        Saved::Wal,
        "did not end in time",
    );
    assert_eq!(old.sql("SELECT sum(v) FROM t"), "6");
});

server_test!(
    salvaging,
    a_new_agent_stops_the_private_server_and_begins_again,
    {
        let scratch = Scratch::new();
        let (old, new) = three_lost(&scratch).await;
        // The first agent waits for the leader, with its private server running.
        let lock = Session::new(&new, "BEGIN; LOCK t;");
        wait_for(
            &new,
            "count(*) = 1 FROM pg_locks WHERE relation = 't'::regclass",
        )
        .await;
        let (server, first) = (old.server.clone(), request(&new));
        let mut interrupted =
            Box::pin(async move { server.salvage(&first, |_| async { None }).await });
        tokio::select! {
            lost = &mut interrupted => panic!("it did not wait: {lost:?}"),
            () = wait_for(&new, "count(*) = 1 FROM pg_locks WHERE NOT granted") => {}
        }
        drop(lock);

        let restarted = Node {
            server: Server::new(Settings::clone(&old.server.settings())),
            data_dir: old.data_dir.clone(),
        };
        let seen = restarted.observe().await;
        assert!(
            matches!(seen.process, Process::SingleUser(_))
                && seen.wal.is_none()
                && seen.former_primary,
            "{seen:?}"
        );
        let unfinished = restarted.server.salvaged(soon()).await.unwrap().remove(0);
        assert_eq!(
            (unfinished.is_finished, unfinished.lost.saved),
            (false, Saved::Wal)
        );
        restarted.server.stop_private_server().await.unwrap();
        let lost = rewind(&restarted, &new).await.unwrap();
        assert_eq!(
            (lost.saved, &lost.directory),
            (Saved::Rows, &unfinished.lost.directory)
        );
        let (schema, _) = load(&lost, &new);
        let rows = |side| {
            new.sql(&format!(
                "SELECT salvage_operation, v FROM {schema}.t_{side} ORDER BY v"
            ))
        };
        assert_eq!(
            [rows("new"), rows("old")],
            ["insert|4\nupdate|20", "update|2\ndelete|3"]
        );
    }
);

/// Returns a stopped primary and its successor. Three lost commits, and the checkpoint two segments before them, are only in `archive`.
/// Like WAL-G, the `restore_command` keeps changing files beside its target.
async fn three_lost_in_archive(scratch: &Scratch, archive: &Path) -> (Node, Node) {
    let (old, new) = pair(scratch, "CREATE TABLE t (v int)").await;
    let fill_segments = |count| {
        for _ in 0..count {
            old.sql("INSERT INTO t VALUES (1)");
            old.sql("SELECT pg_switch_wal()");
        }
    };
    fill_segments(2);
    old.sql("INSERT INTO t VALUES (1)");
    promote(&new, &old).await;
    fill_segments(3);
    old.sql(&format!(
        "ALTER SYSTEM SET restore_command = 'd=$(dirname %p)/.ahead; mkdir -p $d; rm -f $d/*; touch $d/%f; cp {}/%f %p'",
        archive.display()
    ));
    old.stop(StopMode::Fast).await;
    let control = old.server.control_file(soon()).await.unwrap();
    let needed = control
        .fields
        .get("Latest checkpoint's REDO WAL file")
        .unwrap();
    std::fs::create_dir(archive).unwrap();
    for entry in std::fs::read_dir(old.data_dir.join("pg_wal"))
        .unwrap()
        .flatten()
    {
        let name = entry.file_name().into_string().unwrap();
        if name.len() == needed.len() && name < *needed {
            std::fs::rename(entry.path(), archive.join(name)).unwrap();
        }
    }
    (old, new)
}

server_test!(salvaging, a_rewind_reads_removed_wal_from_the_archive, {
    let scratch = Scratch::new();
    let (old, new) = three_lost_in_archive(&scratch, &scratch.path("archive")).await;
    assert_eq!(rewind(&old, &new).await.unwrap().count, Some(3));
    assert_eq!(old.sql("SELECT count(*) FROM t"), "3");
});

server_test!(salvaging, only_complete_archived_wal_is_counted, {
    let scratch = Scratch::new();
    let archive = scratch.path("archive");
    let (old, new) = three_lost_in_archive(&scratch, &archive).await;
    let files = std::fs::read_dir(&archive).unwrap().flatten();
    let name = files.map(|it| it.file_name()).max().unwrap();
    let whole = std::fs::read(archive.join(&name)).unwrap();
    std::fs::write(archive.join(&name), &whole[..8192]).unwrap();
    let source = RewindSource {
        conninfo: new.conninfo(),
        checkpoint_confirmed: true,
    };
    let outcome = old.server.rewind(&source, until()).await.unwrap();
    assert_matches!(outcome, RewindOutcome::Failed(_));
    assert!(!old.data_dir.join("pg_wal").join(&name).exists());

    // Before a new copy, the salvage fetches the files itself.
    std::fs::write(archive.join(&name), whole).unwrap();
    assert_eq!(salvage(&old, &new).await.count, Some(3));
    assert!(!old.data_dir.join("pg_wal/.ahead").exists());
});
