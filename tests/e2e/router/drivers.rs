//! Real drivers keep their connections and settings through planned stops.
//!
//! Each program inserts the rows 1, 2, 3, … and ends at its first error. So every row before its last one was acknowledged.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use primacy_testkit::{Client, Router, StoreKind, TestCluster, ports, programs, sql, wait_until};
use serde_json::json;

use super::{RowWriter, SOON, Written, pgjdbc_versions, switch_over};

/// The state that each session sets once.
const SETUP: &str = "SET app.tenant = 'blue'; SET work_mem = '7MB'";
const PASSWORD: &str = "app secret";

/// The trigger refuses a row of the role `app` unless its session has that state, and so sees exactly its tenant's row.
const SCHEMA: &str = "
    CREATE ROLE app LOGIN PASSWORD 'app secret';
    CREATE TABLE tenants AS SELECT unnest(ARRAY['blue', 'red']) AS name;
    ALTER TABLE tenants ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON tenants USING (name = current_setting('app.tenant', true));
    GRANT SELECT, INSERT ON tenants, numbered TO app;
    CREATE FUNCTION check_state() RETURNS trigger LANGUAGE plpgsql AS $$
    DECLARE state text := concat((SELECT string_agg(name, ',') FROM tenants), ' ', current_setting('work_mem'));
    BEGIN
        IF current_user = 'app' AND state <> 'blue 7MB' THEN RAISE 'the state of the session is %', state; END IF;
        RETURN NEW;
    END $$;
    CREATE TRIGGER check_state BEFORE INSERT ON numbered FOR EACH ROW EXECUTE FUNCTION check_state()";

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn libpq_and_pgbouncer_through_a_switchover() -> Result<()> {
        let mut bench = Bench::start().await?;
        bench.start_libpq().await?;
        bench.wait_progress().await?;
        switch_over(&bench.cluster).await?;
        bench.finish().await
    }
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn all_drivers_through_ten_switchovers_a_restart_and_a_shutdown() -> Result<()> {
        let mut bench = Bench::start().await?;
        bench.start_libpq().await?;
        bench.start_others()?;
        bench.wait_progress().await?;
        let mut leader = 0;
        for number in 1..=10 {
            leader = switch_over(&bench.cluster).await?;
            let progress = bench.wait_progress().await;
            progress.with_context(|| format!("after switchover {number}"))?;
        }

        let agent = &bench.cluster.agents[leader];
        let response = agent.send("POST", "/restart", &json!({})).await?;
        ensure!(response.status == 200, "restart: {}", response.body);
        bench.wait_progress().await.context("after the restart")?;

        let leader = bench.cluster.wait_healthy().await?;
        bench.cluster.agents[leader].sigterm(SOON).await?;
        bench.wait_progress().await.context("after SIGTERM")?;
        bench.finish().await
    }
}

struct Bench {
    programs: BTreeMap<String, Client>,
    pooler: Option<Client>,
    /// tokio-postgres.
    writer: RowWriter,
    router: Router,
    cluster: TestCluster,
}

impl Bench {
    async fn start() -> Result<Self> {
        let cluster = crate::cluster(StoreKind::Embedded).steady().start().await?;
        let router = Router::start(&cluster).await?;
        let writer = RowWriter::start(router.port, "tokio-postgres").await?;
        sql::execute(router.port, SCHEMA).await?;
        Ok(Self {
            programs: BTreeMap::new(),
            pooler: None,
            writer,
            router,
            cluster,
        })
    }

    /// Starts psql, pgbench, psycopg, and PgBouncer.
    async fn start_libpq(&mut self) -> Result<()> {
        let rows = (1..20_000)
            .map(|n| format!("INSERT INTO numbered VALUES ('psql', {n}); SELECT pg_sleep(0.1);\n"));
        let script = format!("{SETUP};\n{}", rows.collect::<String>());
        let mut psql = self.command(programs::postgresql_bin_dir()?.join("psql"));
        psql.args(["-Xq", "-v", "ON_ERROR_STOP=1", "-o", "/dev/null", "-f"]);
        psql.arg(self.file("psql.sql", &script)?);
        self.run("psql", psql)?;

        let once = format!("\\if :n = 1\n{};\n\\endif", SETUP.replace("; ", ";\n"));
        for (name, mode, before, after) in [
            ("pgbench-simple", "simple", "BEGIN;", "COMMIT;"),
            ("pgbench-extended", "extended", "", ""),
            ("pgbench-prepared", "prepared", "BEGIN;", "COMMIT;"),
            (
                "pgbench-pipeline",
                "prepared",
                "\\startpipeline\nSELECT 1;",
                "\\endpipeline",
            ),
        ] {
            let pgbench = self.pgbench(name, mode, &format!("{once}\n{before}"), after)?;
            self.run(name, pgbench)?;
        }
        let mut pgbench = self.pgbench("pgbench-connect", "simple", "", "")?;
        let options = "-c app.tenant=blue -c work_mem=7MB";
        pgbench.arg("-C").env("PGOPTIONS", options);
        self.run("pgbench-connect", pgbench)?;

        let port = self.start_pooler().await?;
        let mut pgbench = self.pgbench("pgbouncer", "extended", "BEGIN;", "COMMIT;")?;
        pgbench.env("PGPORT", port.to_string());
        self.run("pgbouncer", pgbench)?;

        self.python("psycopg", &["psycopg", "psycopg-pipeline", "psycopg-copy"])
    }

    /// Starts asyncpg, SQLAlchemy, node-postgres, and pgjdbc.
    fn start_others(&mut self) -> Result<()> {
        self.python("sqlalchemy", &["asyncpg", "sqlalchemy"])?;

        let modules = programs::installed_by("program.sh", "node-postgres")?;
        let mut node = self.command("node");
        node.env("NODE_PATH", modules);
        node.arg(self.file("drivers.js", include_str!("drivers.js"))?);
        node.args(["node-postgres", SETUP]);
        self.run("node-postgres", node)?;

        for (name, jar) in pgjdbc_versions()? {
            let mut java = self.command("java");
            java.args(["-XX:TieredStopAtLevel=1", "-cp"]).arg(jar);
            java.arg(self.file(&format!("{name}.java"), include_str!("Drivers.java"))?);
            java.args([name, SETUP]);
            self.run(name, java)?;
        }
        Ok(())
    }

    fn python(&mut self, environment: &str, names: &[&str]) -> Result<()> {
        for name in names {
            let mut python = self.command(programs::from_pypi(environment, "python")?);
            python.args(["-c", include_str!("drivers.py"), name, SETUP]);
            self.run(name, python)?;
        }
        Ok(())
    }

    fn pgbench(&self, name: &str, mode: &str, before: &str, after: &str) -> Result<Command> {
        let script = format!(
            "\\set n :n + 1\n{before}\nINSERT INTO numbered VALUES ('{name}', :n);\n{after}\n\\sleep 100 ms\n"
        );
        let mut pgbench = self.command(programs::postgresql_bin_dir()?.join("pgbench"));
        pgbench.args(["-n", "-T", "3600", "-D", "n=0", "-M", mode, "-f"]);
        pgbench.arg(self.file(&format!("{name}.sql"), &script)?);
        Ok(pgbench)
    }

    /// Starts PgBouncer in transaction mode in front of the router, and returns its port.
    async fn start_pooler(&mut self) -> Result<u16> {
        let port = ports::free()?;
        let users = self.file("users.txt", &format!("\"app\" \"{PASSWORD}\"\n"))?;
        let (router, setup) = (self.router.port, SETUP.replace('\'', "''"));
        let config = format!(
            "[databases]\npostgres = host=127.0.0.1 port={router} connect_query='{setup}'\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
             auth_type = scram-sha-256\nauth_file = {users}\npool_mode = transaction\n"
        );
        let mut command = self.command("pgbouncer");
        command.arg(self.file("pgbouncer.ini", &config)?);
        self.pooler = Some(Client::start(self.cluster.scratch(), "pooler", command)?);
        wait_until("PgBouncer to listen", SOON, async || {
            tokio::net::TcpStream::connect(("127.0.0.1", port)).await?;
            Ok(port)
        })
        .await
    }

    fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = super::client(&self.cluster, self.router.port, program);
        command.envs([("PGUSER", "app"), ("PGPASSWORD", PASSWORD)]);
        command
    }

    fn file(&self, name: &str, text: &str) -> Result<String> {
        let scratch = self.cluster.scratch();
        let path = scratch.path().join(name);
        scratch.account().write(&path, text)?;
        Ok(path.display().to_string())
    }

    fn run(&mut self, name: &str, command: Command) -> Result<()> {
        let client = Client::start(self.cluster.scratch(), name, command)?;
        self.programs.insert(name.to_owned(), client);
        Ok(())
    }

    /// Returns the last number of each writer, from the primary itself.
    async fn last_numbers(&self) -> Result<BTreeMap<String, i64>> {
        let port = self.cluster.agents[self.cluster.leader().await?].postgres_port;
        let rows = sql::rows(port, "SELECT writer, max(number) FROM numbered GROUP BY 1").await?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    /// Returns what the programs have printed. Without an error, only pgbench prints a line, with its version.
    fn errors(&self) -> String {
        let mut errors = String::new();
        for (name, program) in &self.programs {
            let log = program.log();
            for line in log.lines().filter(|line| !line.starts_with("pgbench (")) {
                errors += &format!("\n{name}: {line}");
            }
        }
        errors
    }

    /// Waits until each program has used all its connections again, and fails if one has had an error.
    async fn wait_progress(&self) -> Result<BTreeMap<String, i64>> {
        let before = wait_until("a primary", SOON, || self.last_numbers()).await?;
        let after = wait_until("rows of each program", SOON, async || {
            let now = self.last_numbers().await?;
            let is_stuck = |name: &&String| {
                now.get(*name).unwrap_or(&0) <= &(before.get(*name).unwrap_or(&0) + 6)
            };
            let stuck: Vec<_> = self.programs.keys().filter(is_stuck).collect();
            ensure!(stuck.is_empty() || !self.errors().is_empty(), "{stuck:?}");
            Ok(now)
        })
        .await?;
        let errors = self.errors();
        ensure!(errors.is_empty(), "{errors}");
        Ok(after)
    }

    async fn finish(self) -> Result<()> {
        let last = self.wait_progress().await?;
        let port = self.cluster.agents[self.cluster.leader().await?].postgres_port;
        for name in self.programs.keys() {
            let written = Written {
                name: name.clone(),
                acknowledged: (1..last[name]).collect(),
                ..Written::default()
            };
            written.verify(port).await?;
        }
        let log = self.pooler.as_ref().map(Client::log).unwrap_or_default();
        let connections = log.matches("new connection to server").count();
        ensure!(connections == 1, "PgBouncer has reconnected: {log}");
        let written = self.writer.finish().await?;
        written.verify_undisturbed(port).await?;
        println!("longest wait {:?}, rows {last:?}", written.longest_wait);
        self.cluster.pass();
        Ok(())
    }
}
