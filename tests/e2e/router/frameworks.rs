//! The habits of real frameworks and drivers, across a planned stop and a crash.
//!
//! Each program prints a line after each round, and ends at an error that it does not expect.

use anyhow::{Result, ensure};
use primacy_testkit::{Client, Router, Signal, TestCluster, processes, programs, sql, wait_until};
use serde_json::json;

use super::{SOON, client, crash, restart, start_alone, wait_true};

const SCHEMA: &str = "CREATE TABLE work (id serial PRIMARY KEY); CREATE TABLE late (); CREATE TABLE wider AS SELECT 1 AS id;
    CREATE ROLE web; CREATE USER gate NOINHERIT PASSWORD 'super secret' IN ROLE web; CREATE SCHEMA tenant AUTHORIZATION web CREATE TABLE t (x int);
    CREATE USER migrator SUPERUSER PASSWORD 'super secret'";

const PDO: &str = r#"<?php $db = new PDO("pgsql:");
    while (true) { $db->prepare("INSERT INTO work SELECT FROM pg_sleep(0.05)")->execute(); $db->lastInsertId(); echo "round\n"; }"#;
const DBD_PG: &str = r#"use DBI; $| = 1; my $db = DBI->connect("dbi:Pg:", "", "", {RaiseError => 1});
    while (1) { $db->do("INSERT INTO work SELECT FROM pg_sleep(0.05)"); $db->last_insert_id(undef, undef, "work", undef); print "round\n" }"#;
const POSTGRES_JS: &str = r#"const sql = require("postgres")({user: "gate", max: 1});
    (async () => { for (;;) {
        await sql.begin(async sql => { await sql`SET LOCAL ROLE web`; await sql`INSERT INTO tenant.t SELECT ${1}::int FROM pg_sleep(0.05)`; });
        console.log("round");
    } })()"#;
/// Its inserts run only after the move.
const KNEX: &str = r#"const knex = require("knex")({client: "pg", connection: {}, pool: {min: 2, max: 2}});
    const start = async () => (await knex.raw("SELECT pg_postmaster_start_time()::text AS t, pg_sleep(0.05)")).rows[0].t;
    (async () => { for (const [first] = await Promise.all([start(), start()]); ; console.log("round")) {
        if (await start() === first) continue;
        await knex.raw("INSERT INTO late SELECT FROM pg_sleep(5)").timeout(500, {cancel: true}).catch(error => { if (!error.timeout) throw error; });
    } })()"#;
const ACTIVE_RECORD: &str = r#"require "active_record"; $stdout.sync = true; ActiveRecord::Base.establish_connection(adapter: "postgresql")
    class Wider < ActiveRecord::Base; self.table_name = "wider"; end
    loop { Wider.where(id: 1).to_a; sleep 0.05; puts "round" }"#;
const MIGRATION: &str = r#"require "active_record"; $stdout.sync = true; ActiveRecord::Migration.verbose = false
    ActiveRecord::Base.establish_connection(adapter: "postgresql", username: "migrator")
    class Endless < ActiveRecord::Migration::Current
        disable_ddl_transaction!
        def up; loop { execute "SELECT pg_sleep(0.05)"; puts "round" }; end
    end
    ActiveRecord::Migrator.new(:up, [Endless.new("Endless", 1)], ActiveRecord::SchemaMigration).migrate"#;
const HIKARI: &str = r#"class Main { public static void main(String[] arguments) throws Exception {
    System.setProperty("org.slf4j.simpleLogger.defaultLogLevel", "warn");
    var pool = new com.zaxxer.hikari.HikariDataSource();
    pool.setJdbcUrl("jdbc:postgresql://127.0.0.1:" + System.getenv("PGPORT") + "/postgres?user=postgres");
    pool.setPassword(System.getenv("PGPASSWORD"));
    pool.setMaximumPoolSize(16);
    pool.setAutoCommit(false);
    for (int thread = 0; thread < 8; thread++) new Thread(() -> { for (;;) try (var outer = pool.getConnection()) {
        outer.prepareStatement("INSERT INTO work SELECT FROM pg_sleep(0.03)").execute();
        try (var inner = pool.getConnection()) { inner.prepareStatement("INSERT INTO work SELECT").execute(); inner.commit(); }
        outer.commit();
        System.out.println("round");
    } catch (Exception error) { throw new RuntimeException(error); } }).start();
} }"#;

// These lose their server in a statement, swallow the error, and must not be able to commit.
const PSYCOPG: &str = r#"import contextlib, psycopg
db = psycopg.connect()
for step in [lambda: db.execute("INSERT INTO late SELECT FROM pg_sleep(%s)", [600]), db.commit]:
    with contextlib.suppress(psycopg.errors.SerializationFailure):
        print("no error:", step())
while db.execute("SELECT pg_sleep(0.05)"):
    print("round", flush=True)"#;
const ASYNCPG: &str = r#"import asyncio, asyncpg, contextlib
async def main():
    db = await asyncpg.connect()
    with contextlib.suppress(asyncpg.SerializationError):
        async with db.transaction():
            with contextlib.suppress(asyncpg.SerializationError):
                await db.execute("INSERT INTO late SELECT FROM pg_sleep($1)", 600)
        print("no error")
    while await db.execute("SELECT pg_sleep($1)", 0.05):
        print("round", flush=True)
asyncio.run(main())"#;
const NODE_POSTGRES: &str = r#"const db = new (require("pg").Client)(), assert = require("assert");
    (async () => {
        await db.connect();
        await db.query("BEGIN");
        await assert.rejects(db.query("INSERT INTO late SELECT FROM pg_sleep($1)", [600]), {code: "40001"});
        await assert.rejects(db.query("COMMIT"), {code: "40001"});
        while (await db.query("SELECT pg_sleep(0.05)")) console.log("round");
    })()"#;
const PGJDBC: &str = r#"import java.sql.*; class Main { public static void main(String[] arguments) throws Exception {
    // The option replaces two SET commands. If the router read the state between them, it would not read it again within a second.
    var url = "jdbc:postgresql://127.0.0.1:" + System.getenv("PGPORT") + "/?assumeMinServerVersion=9.0";
    var db = DriverManager.getConnection(url, "postgres", System.getenv("PGPASSWORD"));
    for (int warm = 0; warm < 20; warm++) db.prepareStatement("SELECT").execute();
    db.setAutoCommit(false);
    for (int step = 0; step < 2; step++) try {
        if (step == 0) db.prepareStatement("INSERT INTO late SELECT FROM pg_sleep(600)").execute(); else db.commit();
        System.out.println("no error");
    } catch (SQLException error) { if (!error.getSQLState().equals("40001")) throw error; }
    while (db.prepareStatement("SELECT pg_sleep(0.05)").execute()) System.out.println("round");
} }"#;

/// Starts programs, each of which has a name, an interpreter, and a text.
fn start(
    cluster: &TestCluster,
    router: &Router,
    texts: &[(&str, &str, &str)],
) -> Result<Vec<Client>> {
    let start = |&(name, interpreter, text): &(&str, &str, &str)| {
        let path = cluster.scratch().path().join(name);
        let program = if interpreter == "python" {
            programs::from_pypi("sqlalchemy", "python")?
        } else {
            interpreter.into()
        };
        let mut command = client(cluster, router.port, program);
        cluster.scratch().account().write(&path, text)?;
        let jars = ["postgresql", "HikariCP", "slf4j-api", "slf4j-simple"]
            .map(|jar| format!("/usr/share/java/{jar}.jar"));
        command
            .env("CLASSPATH", jars.join(":"))
            .env(
                "NODE_PATH",
                programs::installed_by("program.sh", "node-postgres")?,
            )
            .arg(path);
        Client::start(cluster.scratch(), name, command)
    };
    texts.iter().map(start).collect()
}

async fn wait_rounds(programs: &[Client]) -> Result<()> {
    for program in programs {
        let before = program.log().lines().count();
        let has_failed = || program.log().lines().any(|line| !"round".starts_with(line));
        wait_until("three more rounds", SOON, async || {
            ensure!(has_failed() || program.log().lines().count() >= before + 3);
            Ok(())
        })
        .await?;
        ensure!(!has_failed(), "{}", program.log().replace("round\n", ""));
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn all_drivers_keep_their_habits_through_a_planned_stop() -> Result<()> {
        let (cluster, router, direct) = start_alone(SCHEMA, json!({})).await?;
        let programs = start(
            &cluster,
            &router,
            &[
                ("migration.rb", "ruby", MIGRATION),
                ("model.rb", "ruby", ACTIVE_RECORD),
                ("pdo.php", "php", PDO),
                ("dbd.pl", "perl", DBD_PG),
                ("role.js", "node", POSTGRES_JS),
                ("timeout.js", "node", KNEX),
                ("Main.java", "java", HIKARI),
            ],
        )?;
        wait_rounds(&programs).await?;
        sql::execute(direct, "ALTER TABLE wider ADD y int").await?;
        restart(&cluster).await?;
        wait_rounds(&programs[1..]).await?;
        ensure!(
            sql::rows(direct, "TABLE late").await?.is_empty(),
            "Knex has cancelled nothing"
        );
        wait_until("the migration to stop without its lock", SOON, async || {
            ensure!(
                programs[0].log().contains("held an advisory lock"),
                "{}",
                programs[0].log().replace("round\n", "")
            );
            Ok(())
        })
        .await?;
        cluster.pass();
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn all_drivers_report_a_lost_transaction_and_continue() -> Result<()> {
        let (cluster, router, direct) =
            start_alone(SCHEMA, json!({"lost_transaction": "error"})).await?;
        let programs = start(
            &cluster,
            &router,
            &[
                ("blocking.py", "python", PSYCOPG),
                ("awaiting.py", "python", ASYNCPG),
                ("lost.js", "node", NODE_POSTGRES),
                ("Main.java", "java", PGJDBC),
            ],
        )?;
        let sleepers = "FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        wait_true(direct, &format!("count(*) = {} {sleepers}", programs.len())).await?;
        let pid = sql::text(direct, &format!("SELECT pid::text {sleepers}")).await?;
        let writer = crash(&router, direct, &format!("pid = {pid}")).await?;
        processes::signal(writer, Signal::SIGCONT);
        wait_rounds(&programs).await?;
        ensure!(sql::rows(direct, "TABLE late").await?.is_empty());
        cluster.pass();
        Ok(())
    }
}
