//! PostgreSQL's own regression and isolation suites: directly, through the router, and through the router during switchovers.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::client::output;
use primacy_testkit::{Router, StoreKind, TestCluster, programs, sql};
use serde_json::json;

use super::{client, switch_over};

/// Maximum time for a whole suite. It takes a few minutes on a busy machine.
const SUITE_TIMEOUT: Duration = Duration::from_secs(1500);

/// The words of tests that observe what the reference lists under "What differs after a move", or what any promotion resets.
const NOTICES_A_MOVE: [&str; 11] = [
    "serial ",
    "serial,",
    "serial)",
    "as identity",
    "nextval",
    "currval",
    "lastval",
    "pg_backend_pid",
    "pg_prepared_statements",
    "pg_stat_",
    "create tablespace",
];

/// A cluster with a router, and one of the suites.
struct Suite {
    cluster: TestCluster,
    router: Router,
    runner: PathBuf,
    input: PathBuf,
    output: PathBuf,
}

impl Suite {
    /// `name` is `regress` or `isolation`.
    async fn start(name: &str, runner: &str) -> Result<Self> {
        let bin = programs::postgresql_bin_dir()?;
        let major = programs::major_version(&bin)?.to_string();
        let input = programs::installed_by("postgres-suites.sh", &major)?.join(name);
        let parameters = json!({"parameters": {"max_connections": 100, "max_prepared_transactions": 10, "allow_in_place_tablespaces": "on"}});
        let cluster = crate::cluster(StoreKind::Embedded)
            .members(2)
            .steady()
            .merge_dynamic("postgresql", &parameters)
            .start()
            .await?;
        let output = cluster.scratch().path().join(name);
        cluster.scratch().account().create_dir(&output)?;
        Ok(Self {
            router: Router::start(&cluster).await?,
            cluster,
            runner: bin.join("../lib/pgxs/src/test").join(name).join(runner),
            input,
            output,
        })
    }

    /// Runs the suite's program, and returns the differences if a test has failed.
    async fn run(&self, port: u16, arguments: &[&str]) -> Result<Option<String>> {
        let mut command = client(&self.cluster, port, &self.runner);
        command.current_dir(&self.output).env("LANG", "C.UTF-8");
        // A standby needs this setting to start with the suite's tablespace, but the expected results assume the default.
        command.env("PGOPTIONS", "-c allow_in_place_tablespaces=off");
        command.arg("--bindir").arg(programs::postgresql_bin_dir()?);
        command
            .arg("--inputdir")
            .arg(&self.input)
            .arg("--dlpath")
            .arg(&self.input);
        command.arg("--max-connections=2").args(arguments);
        let result = output(command, SUITE_TIMEOUT).await?;
        ensure!(matches!(result.status.code(), Some(0 | 1)), "{result:?}");
        let differences = || std::fs::read_to_string(self.output.join("regression.diffs"));
        Ok((!result.status.success()).then(differences).transpose()?)
    }

    async fn must_pass(&self, port: u16, arguments: &[&str]) -> Result<()> {
        let differences = self.run(port, arguments).await?;
        ensure!(differences.is_none(), "{}", differences.unwrap_or_default());
        Ok(())
    }

    async fn direct_port(&self) -> Result<u16> {
        Ok(self.cluster.agents[self.cluster.leader().await?].postgres_port)
    }

    /// Runs a schedule directly, which shows that the suite fits this server, and then through the router.
    async fn pass_both_ways(self, schedule: &str) -> Result<()> {
        let schedule = format!("--schedule={}", self.input.join(schedule).display());
        let direct = self.direct_port().await?;
        self.must_pass(direct, &[&schedule])
            .await
            .context("directly")?;
        sql::execute(direct, "DROP DATABASE IF EXISTS regression").await?;
        sql::execute(direct, "DROP TABLESPACE IF EXISTS regress_tblspace").await?;
        self.must_pass(self.router.port, &[&schedule])
            .await
            .context("through the router")?;
        self.router.pass()?;
        self.cluster.pass();
        Ok(())
    }

    /// Runs tests in the existing database during a series of switchovers. Returns their number, and whether a test has failed.
    async fn run_while_moving(&self, tests: &[&str]) -> Result<(usize, bool)> {
        let is_done = Cell::new(false);
        let run = async {
            let differences = self.run(self.router.port, &in_existing(tests)).await;
            is_done.set(true);
            differences
        };
        let switch = async {
            let mut count = 0;
            while !is_done.get() {
                switch_over(&self.cluster).await?;
                count += 1;
            }
            Ok(count)
        };
        let (differences, count) = tokio::try_join!(run, switch)?;
        let Some(differences) = differences else {
            return Ok((count, false));
        };
        // The differences of each test begin with the command that has found them, whose last argument is the result.
        for part in differences.split("\ndiff ") {
            let command = part.lines().next().unwrap_or_default();
            let result = Path::new(command.rsplit(' ').next().unwrap_or_default());
            self.verify_closed(result)
                .with_context(|| part.to_owned())?;
        }
        Ok((count, true))
    }

    /// Checks that a result is an expected one, up to the error with which the router has closed the session.
    fn verify_closed(&self, result: &Path) -> Result<()> {
        let test = result.file_stem().unwrap_or_default().to_string_lossy();
        let text = read_lossy(result)?;
        let (before, error) = text
            .rsplit_once("FATAL:  ")
            .with_context(|| format!("{test} differs in an open session"))?;
        let error = error.lines().next().unwrap_or_default();
        // With `VERBOSITY sqlstate`, psql prints only the code.
        let logged = match error {
            "57P01" => "closed the session",
            text => text,
        };
        let is_logged = self.router.log().replace('\\', "").contains(logged);
        ensure!(is_logged, "the router has not closed {test}");
        let alternatives = (0..10).map(|number| format!("{test}_{number}.out"));
        let mut expected = (alternatives.chain([format!("{test}.out")]))
            .filter_map(|name| read_lossy(&self.input.join("expected").join(name)).ok());
        ensure!(
            expected.any(|it| it.starts_with(before)),
            "{test} differs before its session was closed"
        );
        println!("{test}: {error}");
        Ok(())
    }

    /// Checks that the reference lists each reason for which the router has closed a session.
    async fn verify_reasons(&self) -> Result<()> {
        const REFERENCE: &str = include_str!("../../../docs/reference/router.md");
        for line in self.router.get("/metrics").await?.body.lines() {
            if line.starts_with("primacy_router_closed_sessions_total") {
                let reason = line.split('"').nth(1).unwrap_or_default();
                ensure!(REFERENCE.contains(&format!("`{reason}`")), "{line}");
            }
        }
        Ok(())
    }
}

fn in_existing<'a>(tests: &[&'a str]) -> Vec<&'a str> {
    [&["--use-existing"], tests].concat()
}

fn read_lossy(path: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(path)?).into_owned())
}

/// A copy of the database `regression`, and the names of the roles at that time.
struct Checkpoint {
    roles: String,
}

impl Checkpoint {
    async fn take(port: u16) -> Result<Self> {
        sql::execute(port, "DROP DATABASE IF EXISTS earlier").await?;
        // With the default strategy, the tables of the copy get other plans after a switchover.
        sql::execute(
            port,
            "CREATE DATABASE earlier TEMPLATE regression STRATEGY file_copy",
        )
        .await?;
        let roles = sql::text(
            port,
            "SELECT string_agg(quote_literal(rolname), ',') FROM pg_roles",
        )
        .await?;
        Ok(Self { roles })
    }

    /// Removes what a test that was cut short has left behind.
    async fn restore(self, port: u16) -> Result<()> {
        let in_regression = sql::connect_to(port, "regression", "test").await?;
        for row in sql::rows(
            port,
            "SELECT format('ROLLBACK PREPARED %L', gid) FROM pg_prepared_xacts",
        )
        .await?
        {
            in_regression.batch_execute(row.get(0)).await?;
        }
        drop(in_regression);
        sql::execute(port, "DROP DATABASE regression WITH (FORCE)").await?;
        sql::execute(port, "ALTER DATABASE earlier RENAME TO regression").await?;
        let new = format!(
            "SELECT format('DROP OWNED BY %1$I; DROP ROLE %1$I', rolname) FROM pg_roles WHERE rolname NOT IN ({})",
            self.roles
        );
        for row in sql::rows(port, &new).await? {
            sql::execute(port, row.get(0)).await?;
        }
        Ok(())
    }
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_regression_suite_passes() -> Result<()> {
        let suite = Suite::start("regress", "pg_regress").await?;
        suite.pass_both_ways("parallel_schedule").await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_isolation_suite_passes() -> Result<()> {
        let suite = Suite::start("isolation", "pg_isolation_regress").await?;
        suite.pass_both_ways("isolation_schedule").await
    }

    /// The tests of one line of the schedule do not depend on each other, but later lines need their results. So a line whose test was
    /// cut short is undone, and repeated without switchovers.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn switchovers_change_the_regression_suite_only_by_closed_sessions() -> Result<()> {
        let suite = Suite::start("regress", "pg_regress").await?;
        // Without a test, the program only creates the database.
        suite.must_pass(suite.router.port, &[]).await?;
        let notices_a_move = |test: &&str| {
            let text = read_lossy(&suite.input.join(format!("sql/{test}.sql")));
            let text = text.unwrap_or_default().to_lowercase();
            NOTICES_A_MOVE.iter().any(|word| text.contains(word))
        };
        let (mut switchovers, mut moved) = (0, 0);
        let schedule = read_lossy(&suite.input.join("parallel_schedule"))?;
        for line in schedule.lines().filter_map(|it| it.strip_prefix("test:")) {
            let (still, moving): (Vec<_>, Vec<_>) =
                line.split_whitespace().partition(notices_a_move);
            suite
                .must_pass(suite.router.port, &in_existing(&still))
                .await?;
            if moving.is_empty() {
                continue;
            }
            let checkpoint = Checkpoint::take(suite.direct_port().await?).await?;
            let (count, was_cut_short) = suite.run_while_moving(&moving).await?;
            (switchovers, moved) = (switchovers + count, moved + moving.len());
            if was_cut_short {
                checkpoint.restore(suite.direct_port().await?).await?;
                suite
                    .must_pass(suite.router.port, &in_existing(&moving))
                    .await?;
            }
        }
        let moves = suite.router.metric("primacy_router_moves_total").await?;
        println!("{moved} tests ran during {switchovers} switchovers, with {moves} moves");
        ensure!(moves > 0.0, "no session has moved");
        suite.verify_reasons().await?;
        suite.router.pass()?;
        suite.cluster.pass();
        Ok(())
    }
}
