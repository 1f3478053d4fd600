//! Planned work: what a client loses in a site switchover and in a major upgrade. A writer on every server times the outages.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use primacy_testkit::sites::Sites;
use primacy_testkit::{Agent, ClusterBuilder, StoreKind, TestCluster, programs, sql, wait_until};
use serde_json::json;

use crate::{Options, median};

/// The version to upgrade to.
const MAJOR: &str = "17";
const SEGMENT_BYTES: u64 = 1 << 30;

#[derive(Clone, Copy)]
enum Work {
    SiteSwitchover,
    CutLink,
    /// Contains the numbers of tables and of sparse segment files.
    Upgrade(u32, u32),
    /// Contains the numbers of tables and of databases. Plain pg_upgrade converts a copy of the same data.
    Compared(u32, u32),
}

/// Each kind of work with its name and its measures.
const ROWS: [(Work, &str, &[&str]); 6] = [
    (
        Work::SiteSwitchover,
        "site switchover",
        &["write outage, s"],
    ),
    (
        Work::CutLink,
        "site switchover, link cut",
        &["lost commits"],
    ),
    (
        Work::Upgrade(50, 0),
        "major upgrade, 50 tables",
        UPGRADE_MEASURES,
    ),
    (
        Work::Upgrade(50, 1024),
        "major upgrade, 1 TB more",
        UPGRADE_MEASURES,
    ),
    (
        Work::Upgrade(2000, 0),
        "major upgrade, 2,000 tables",
        UPGRADE_MEASURES,
    ),
    (
        Work::Compared(5000, 20),
        "major upgrade, 5,000 tables in 20 databases",
        COMPARED_MEASURES,
    ),
];
const COMPARED_MEASURES: &[&str] = &[
    "write outage, s",
    "its estimate, s",
    "received by a standby, with WAL, MB",
    "pg_upgrade --link alone, s",
];
const UPGRADE_MEASURES: &[&str] = &[
    "write outage, s",
    "its estimate, s",
    "received by a standby, with WAL, MB",
];

/// Prints the table.
///
/// # Errors
/// A run has failed. The table has all other results.
pub(crate) async fn measure(options: &Options) -> Result<()> {
    let mut table =
        "| planned work | | runs | best | median | worst |\n|---|---|---:|---:|---:|---:|\n"
            .to_owned();
    let mut failed = Vec::new();
    for (work, name, measures) in ROWS {
        if !options.only.is_empty() && !options.only.iter().any(|text| name.contains(text)) {
            continue;
        }
        let mut runs = Vec::new();
        for _ in 0..options.faults {
            let builder = || TestCluster::builder(StoreKind::Etcd3, &options.executable);
            let result = match work {
                Work::SiteSwitchover => switch_sites(builder).await,
                Work::CutLink => switch_sites_without_link(builder).await,
                Work::Upgrade(tables, segments) => upgrade(builder(), tables, 1, segments).await,
                Work::Compared(tables, databases) => upgrade(builder(), tables, databases, 0).await,
            };
            eprintln!("{name}: {result:.2?}");
            match result {
                Ok(values) => runs.push(values),
                Err(_) => failed.push(name),
            }
        }
        for (index, measure) in measures.iter().enumerate() {
            let mut values: Vec<f64> = runs.iter().map(|it| it[index]).collect();
            values.sort_by(f64::total_cmp);
            if let (Some(best), Some(worst)) = (values.first(), values.last()) {
                let (count, middle) = (values.len(), median(values.clone()));
                table += &format!(
                    "| {name} | {measure} | {count} | {best:.2} | {middle:.2} | {worst:.2} |\n"
                );
            }
        }
    }
    print!("{table}");
    ensure!(
        failed.is_empty(),
        "runs of {failed:?} have failed, see above"
    );
    Ok(())
}

async fn switch_sites(builder: impl Fn() -> ClusterBuilder) -> Result<Vec<f64>> {
    let sites = Sites::start(builder, 3).await?;
    let writers = sites.writers(0).await?;
    let output = sites.switch_from(0).output().await?;
    ensure!(output.status.success(), "{output:?}");
    sites.wait_progress(&writers).await?;
    let ledger = TestCluster::collect(writers).await?;
    ledger
        .verify_durable(sites.wait_primary_site(1).await?)
        .await?;
    ledger.verify_single_writer()?;
    sites.pass();
    Ok(vec![ledger.longest_outage().as_secs_f64()])
}

/// Counts the acknowledged commits that the primary lacks afterwards, on whichever site it is.
async fn switch_sites_without_link(builder: impl Fn() -> ClusterBuilder) -> Result<Vec<f64>> {
    // The shutdown must give up the silent link before the command does, so that the command compares the sites.
    let parameters = json!({"parameters": {"wal_sender_timeout": "5s"}});
    let sites = Sites::start(|| builder().merge_dynamic("postgresql", &parameters), 3).await?;
    let writers = sites.writers(0).await?;
    let link = sites.cut_link_to(1).await?;
    sites.wait_progress(&writers).await?;
    let output = sites
        .switch_from(0)
        .args(["--timeout", "15"])
        .output()
        .await?;
    ensure!(
        String::from_utf8_lossy(&output.stderr).contains("demoting"),
        "{output:?}"
    );
    sites.wait_progress(&writers).await?;
    drop(link);
    let ledger = TestCluster::collect(writers).await?;
    let port = sites
        .wait_primary_site(usize::from(output.status.success()))
        .await?;
    let lost = ledger.missing(port).await?.len();
    sites.pass();
    Ok(vec![lost as f64])
}

async fn upgrade(
    builder: ClusterBuilder,
    tables: u32,
    databases: u32,
    segments: u32,
) -> Result<Vec<f64>> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/pg-root.sh");
    let output = Command::new(script).arg(MAJOR).output()?;
    ensure!(output.status.success(), "{script}: {output:?}");
    let new = PathBuf::from(String::from_utf8(output.stdout)?.trim());
    let bin_dirs = json!({MAJOR: new});
    // Each member has a network interface of its own, which counts its bytes.
    let cluster = builder
        .on_network()
        .postgresql("bin_dirs", bin_dirs)
        .start()
        .await?;
    let leader = cluster.leader().await?;
    let port = cluster.agents[leader].postgres_port;
    for database in 0..databases {
        let name = if database == 0 {
            "postgres".into()
        } else {
            format!("d{database}")
        };
        if database > 0 {
            sql::execute(port, &format!("create database {name}")).await?;
        }
        let client = sql::connect_to(port, &name, "bench").await?;
        // The ledger is one of the tables.
        for number in u32::from(database == 0)..tables / databases {
            let table = format!(
                "create table t{number} (id int primary key, value text); insert into t{number} select i, i from generate_series(1, 100) i"
            );
            client.batch_execute(&table).await?;
        }
    }
    let plain = (databases > 1)
        .then(|| plain_upgrade(&cluster, port, &new))
        .transpose()?;
    if segments > 0 {
        add_sparse_table(&cluster, port, segments).await?;
    }

    let writers = cluster.direct_writers();
    writers[leader]
        .wait_progress(cluster.timing.failover())
        .await?;
    let standby = &cluster.agents[cluster.others(leader)[0]];
    let before = received_bytes(standby)?;
    // The test kit's own commands have a time limit that many tables exceed.
    let output = tokio::process::Command::from(cluster.scratch().command(&cluster.executable))
        .args(["upgrade", "--to", MAJOR, "--force", "-c"])
        .arg(&cluster.agents[0].config)
        .output()
        .await?;
    ensure!(output.status.success(), "{output:?}");
    let printed = String::from_utf8(output.stdout)?;
    let estimate = (printed.split("stop for about ").nth(1))
        .and_then(|rest| rest.split(' ').next()?.parse().ok())
        .context("the command has printed no estimate")?;
    let received = received_bytes(standby)? - before;
    let leader = cluster.wait_healthy().await?;
    writers[leader]
        .wait_progress(cluster.timing.failover())
        .await?;
    let ledger = TestCluster::collect(writers).await?;
    let port = cluster.agents[leader].postgres_port;
    ledger.verify_durable(port).await?;
    let version = sql::text(port, "show server_version").await?;
    ensure!(version.starts_with(MAJOR), "PostgreSQL {version} runs");
    cluster.pass();
    let values = [
        ledger.longest_outage().as_secs_f64(),
        estimate,
        received as f64 / 1e6,
    ];
    Ok(values.into_iter().chain(plain).collect())
}

/// Returns the seconds that `pg_upgrade --link` needs for a copy of the primary, with as many jobs as the agent uses.
fn plain_upgrade(cluster: &TestCluster, port: u16, new: &Path) -> Result<f64> {
    let script = r#"set -e; old=$1 new=$2 port=$3; mkdir plain; cd plain
        PGPASSWORD='replication secret' "$old/pg_basebackup" -h 127.0.0.1 -p "$port" -U replicator -c fast -D old
        rm old/postgresql*.conf; touch old/postgresql.conf; echo 'local all all trust' > old/pg_hba.conf
        echo | "$old/postgres" --single -D old postgres
        locale=$("$old/psql" -h 127.0.0.1 -p "$port" -U postgres -Atc \
            "select format('-E %s --lc-collate=%s --lc-ctype=%s', current_setting('server_encoding'), datcollate, datctype) \
             || case current_setting('data_checksums') when 'on' then ' -k' else '' end from pg_database where datname = 'template0'")
        "$new/initdb" -U postgres $locale new"#;
    let (old, scratch) = (programs::postgresql_bin_dir()?, cluster.scratch());
    let mut copy = scratch.command("sh");
    copy.args(["-c", script, "sh"])
        .args([&*old, new])
        .arg(port.to_string());
    let output = copy
        .env("PGPASSWORD", sql::SUPERUSER_PASSWORD)
        .current_dir(scratch.path())
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    let jobs = std::thread::available_parallelism()?
        .get()
        .min(8)
        .to_string();
    let mut upgrade = scratch.command(new.join("pg_upgrade"));
    upgrade
        .args([
            "--link", "-U", "postgres", "-d", "old", "-D", "new", "--jobs", &jobs, "-b",
        ])
        .arg(old);
    let began = Instant::now();
    let output = upgrade.current_dir(scratch.path().join("plain")).output()?;
    let seconds = began.elapsed().as_secs_f64();
    ensure!(output.status.success(), "{output:?}");
    std::fs::remove_dir_all(scratch.path().join("plain"))?;
    Ok(seconds)
}

/// Gives every member a table of empty pages, which needs no space on the disk.
async fn add_sparse_table(cluster: &TestCluster, port: u16, segments: u32) -> Result<()> {
    sql::execute(
        port,
        "create table sparse (i int) with (autovacuum_enabled = off)",
    )
    .await?;
    for agent in &cluster.agents {
        let query = "select pg_relation_filepath('sparse')";
        let within = Duration::from_secs(60);
        let first = wait_until("the table", within, || {
            sql::text(agent.postgres_port, query)
        })
        .await?;
        for number in 0..segments {
            let suffix = if number == 0 {
                String::new()
            } else {
                format!(".{number}")
            };
            let path = agent.data_dir().join(format!("{first}{suffix}"));
            File::create(&path)?.set_len(SEGMENT_BYTES)?;
            cluster.scratch().account().own(&path)?;
        }
        let size = sql::text(
            agent.postgres_port,
            "select pg_relation_size('sparse')::text",
        )
        .await?;
        ensure!(
            size.parse() == Ok(u64::from(segments) * SEGMENT_BYTES),
            "{size} bytes"
        );
    }
    Ok(())
}

/// Returns the bytes that the member's machine has received from others.
fn received_bytes(agent: &Agent) -> Result<u64> {
    let pid = agent.pid().context("the agent does not run")?;
    let devices = std::fs::read_to_string(format!("/proc/{pid}/net/dev"))?;
    let counters = devices.lines().filter_map(|line| line.split_once(':'));
    let external = counters.filter(|(name, _)| name.trim() != "lo");
    let bytes = |(_, values): (&str, &str)| values.split_whitespace().next()?.parse::<u64>().ok();
    Ok(external.filter_map(bytes).sum())
}
