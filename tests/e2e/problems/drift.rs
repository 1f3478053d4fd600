//! Changes behind the agent's back: to its files, to the leader's data, and to a host's certificate.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Failover, Scratch, Signal, processes};

use super::*;

const SETTINGS: &str = "SELECT concat_ws(' ', current_setting('primary_conninfo'), current_setting('primary_slot_name'), \
    current_setting('recovery_min_apply_delay'), current_setting('restore_command'), current_setting('work_mem'))";

fn set_mode(path: &Path, mode: u32) -> std::io::Result<()> {
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

fn append(path: &Path, line: &str) -> std::io::Result<()> {
    fs::write(path, fs::read_to_string(path)? + line)
}

/// Waits until the file has this content again, and PostgreSQL can use it.
async fn wait_restored(cluster: &TestCluster, path: &Path, content: &str) -> Result<()> {
    wait(cluster, &path.display().to_string(), async || {
        contains(&fs::read_to_string(path)?, content)?;
        let mode = path.metadata()?.permissions().mode() & 0o777;
        ensure!(mode == 0o600, "mode {mode:o}");
        Ok(())
    })
    .await
}

async fn wait_settings(cluster: &TestCluster, member: usize, expected: &str) -> Result<()> {
    wait(cluster, "the settings", async || {
        let found = sql::text(cluster.agents[member].postgres_port, SETTINGS).await?;
        ensure!(found == expected, "{found}");
        Ok(())
    })
    .await
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_standby_gets_its_files_and_settings_back() -> Result<()> {
        let builder = members(2).steady();
        let builder = builder.dynamic("synchronous_mode_strict", true.into());
        let cluster = builder.start().await?;
        let (leader, writer) = (cluster.leader().await?, cluster.writer().await?);
        let standby = 1 - leader;
        let agent = &cluster.agents[standby];
        let (postmaster, data) = (agent.postmaster_pid(), agent.data_dir());
        let settings = sql::text(agent.postgres_port, SETTINGS).await?;

        let names = [
            "postgresql.conf",
            "postgresql.base.conf",
            "pg_hba.conf",
            "standby.signal",
            "patroni.dynamic.json",
        ];
        let (pgpass, conf) = (agent.dir.join("pgpass"), data.join(names[0]));
        let paths = names
            .map(|it| data.join(it))
            .into_iter()
            .chain([pgpass.clone()]);
        let files = paths.map(|path| Ok((fs::read_to_string(&path)?, path)));
        let files: Vec<(String, PathBuf)> = files.collect::<Result<_>>()?;
        files
            .iter()
            .try_for_each(|(_, path)| fs::remove_file(path))?;
        for (content, path) in &files {
            wait_restored(&cluster, path, content).await?;
        }
        set_mode(&pgpass, 0o644)?;
        set_mode(&conf, 0)?;
        for (content, path) in &files {
            wait_restored(&cluster, path, content).await?;
        }

        append(
            &conf,
            "recovery_min_apply_delay = '1h'\nwork_mem = '77MB'\n",
        )?;
        execute(&cluster, standby, &["SELECT pg_reload_conf()"]).await?;
        wait(&cluster, "the end of the edit", async || {
            ensure!(fs::read_to_string(&conf)? == files[0].0);
            Ok(())
        })
        .await?;
        wait_settings(&cluster, standby, &settings).await?;
        let altered = [
            "ALTER SYSTEM SET primary_conninfo = ''",
            "SELECT pg_reload_conf()",
        ];
        execute(&cluster, standby, &altered).await?;
        wait_logged(
            &cluster,
            standby,
            "sets primary_conninfo, which Primacy manages",
        )
        .await?;
        wait_settings(&cluster, standby, &settings).await?;
        writer.wait_progress(cluster.timing.recovery()).await?;
        ensure!(agent.postmaster_pid() == postmaster, "restarted");
        wait_printed(&cluster, "why --limit 1000", "[data.repair-files]").await?;

        let ledger = TestCluster::collect([writer]).await?;
        cluster.finish(ledger).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edited_access_rules_and_edits_in_a_pause_stay_and_are_reported() -> Result<()> {
    let mut cluster = members(2).steady().start().await?;
    cluster.synchronous_standby().await?;
    let leader = cluster.leader().await?;
    let (data, standby) = (cluster.agents[leader].data_dir(), 1 - leader);
    let (rule, line) = ("host app all all reject\n", "work_mem = '77MB'\n");
    append(&data.join("pg_hba.conf"), rule)?;
    wait_shown(&cluster, leader, ProblemKind::ChangedFile, "pg_hba.conf on").await?;
    let limit = cluster.timing.recovery();
    cluster.agents[standby].sigterm(limit).await?;
    wait(&cluster, "asynchronous commits", async || {
        let port = cluster.agents[leader].postgres_port;
        let names = sql::text(port, "SHOW synchronous_standby_names").await?;
        ensure!(names.is_empty(), "{names}");
        Ok(())
    })
    .await?;
    cluster.start_agent(standby)?;
    cluster.wait_healthy().await?;
    contains(&fs::read_to_string(data.join("pg_hba.conf"))?, rule)?;
    cluster.control_ok(&["reload", SCOPE, "--force"]).await?;
    wait_ended(&cluster, leader, ProblemKind::ChangedFile).await?;

    cluster.control_ok(&["pause", "--wait", SCOPE]).await?;
    let conf = data.join("postgresql.conf");
    append(&conf, line)?;
    let pgpass = cluster.agents[standby].dir.join("pgpass");
    fs::remove_file(&pgpass)?;
    wait_restored(&cluster, &pgpass, "replicator").await?;
    wait_reported(
        &cluster,
        leader,
        ProblemKind::ChangedFile,
        "postgresql.conf on",
    )
    .await?;
    contains(&fs::read_to_string(&conf)?, line)?;
    cluster.control_ok(&["resume", "--wait", SCOPE]).await?;
    wait(&cluster, "the end of the edit", async || {
        ensure!(!fs::read_to_string(&conf)?.contains(line));
        Ok(())
    })
    .await?;
    cluster.pass();
    Ok(())
}

/// The key of the frozen standby outlasts the test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_does_not_keep_a_silent_standby_synchronous() -> Result<()> {
    let cluster = members(3)
        .steady()
        .dynamic("ttl", 600.into())
        .start()
        .await?;
    let (writer, standby) = (
        cluster.writer().await?,
        cluster.synchronous_standby().await?,
    );
    cluster.control_ok(&["pause", "--wait", SCOPE]).await?;
    let server = cluster.agents[standby].node().server;
    let signal = |signal| {
        server
            .iter()
            .for_each(|pid| processes::signal(*pid, signal))
    };
    signal(Signal::SIGSTOP);
    // PostgreSQL itself would notice the silence after `wal_sender_timeout`, a minute.
    let replaced = wait_until(
        "another standby",
        std::time::Duration::from_secs(30),
        async || {
            ensure!(cluster.synchronous_standby().await? != standby);
            Ok(())
        },
    );
    let replaced = replaced.await;
    let progress = writer
        .wait_progress(std::time::Duration::from_secs(10))
        .await;
    signal(Signal::SIGCONT);
    replaced.and(progress)?;
    cluster.control_ok(&["resume", "--wait", SCOPE]).await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reinit_announces_the_stop_and_the_start() -> Result<()> {
    let callbacks = json!({"on_start": "echo called", "on_stop": "echo called"});
    let builder = members(2).steady().postgresql("callbacks", callbacks);
    let cluster = builder.start().await?;
    let standby = 1 - cluster.wait_healthy().await?;
    wait_logged(&cluster, standby, "called on_start replica").await?;
    let agent = &cluster.agents[standby];
    let before = agent.log().len();
    let reinit = ["reinit", SCOPE, &agent.name, "--force", "--wait"];
    cluster.control_ok(&reinit).await?;
    wait(&cluster, "both callbacks", async || {
        let log = agent.log();
        let calls = log[before..]
            .lines()
            .filter_map(|it| it.strip_prefix("called "));
        let calls = Vec::from_iter(calls.filter_map(|it| it.strip_suffix(SCOPE)));
        ensure!(
            calls == ["on_stop replica ", "on_start replica "],
            "{calls:?}"
        );
        Ok(())
    })
    .await?;
    cluster.pass();
    Ok(())
}

/// A file stands for the virtual IP address. The first leader's server keeps running without its control file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_usable_control_file_gives_up_lock_and_address() -> Result<()> {
    let scratch = Scratch::new()?;
    let (script, holders) = (scratch.path().join("vip"), scratch.path().join("holders"));
    scratch.account().create_dir(&holders)?;
    let text =
        "case $1.$2 in on_stop.*) rm -f $file;; *.primary) touch $file;; *) rm -f $file;; esac";
    let text = format!("file={}/${{PWD##*/}}\n{text}\n", holders.display());
    scratch.account().write(&script, &text)?;
    let command = format!("sh {}", script.display());
    let callbacks = json!({"on_start": command, "on_stop": command, "on_role_change": command});
    let builder = members(3).postgresql("callbacks", callbacks);
    let cluster = builder.failover(Failover::Lease).start().await?;
    let writer = cluster.writer().await?;
    type Damage = fn(&Path) -> std::io::Result<()>;
    let damages: [(Damage, bool, &str); 4] = [
        (|it| fs::remove_file(it), false, "no global/pg_control"),
        (|it| fs::write(it, [0; 8192]), true, "pg_control"),
        (|it| fs::write(it, [0x5a; 8192]), true, "pg_control"),
        (|it| fs::write(it, ""), true, "pg_control"),
    ];
    for (damage, is_killed, cause) in damages {
        let old = cluster.wait_healthy().await?;
        cluster.synchronous_standby().await?;
        let agent = &cluster.agents[old];
        damage(&agent.data_dir().join("global/pg_control"))?;
        if is_killed {
            agent.sigkill_postmaster()?;
        }
        let new = cluster.wait_new_leader(old).await?;
        let server = agent.node().server;
        ensure!(!server.into_iter().any(processes::alive), "two primaries");
        wait(&cluster, "one holder of the address", async || {
            let found = fs::read_dir(&holders)?.map(|it| Ok(it?.file_name()));
            let found: Vec<_> = found.collect::<Result<_>>()?;
            ensure!(found == [cluster.agents[new].name.as_str()], "{found:?}");
            Ok(())
        })
        .await?;
        wait_printed(&cluster, "check", cause).await?;
        let advice = format!("reinit {SCOPE} {}", agent.name);
        wait_printed(&cluster, "check", &advice).await?;
        let (status, text) = run(&cluster, &format!("{advice} --force")).await?;
        ensure!(status == 0, "{text}");
    }
    cluster.wait_healthy().await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_keeps_its_certificate_through_a_rewind_and_a_clone() -> Result<()> {
    let mut cluster = members(3).failover(Failover::Lease).start().await?;
    for agent in &cluster.agents {
        let mut openssl = cluster.scratch().command("openssl");
        let line = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout server.key -out server.crt -subj";
        openssl
            .args(line.split(' '))
            .arg(format!("/CN={}", agent.name));
        ensure!(
            openssl
                .current_dir(agent.data_dir())
                .output()?
                .status
                .success()
        );
    }
    let old = cluster.leader().await?;
    let (name, data) = (
        cluster.agents[old].name.clone(),
        cluster.agents[old].data_dir(),
    );
    let read = || ["server.crt", "server.key"].map(|it| fs::read_to_string(data.join(it)).ok());
    let own = read();

    execute(&cluster, old, &["create table only_here (id int)"]).await?;
    crate::rewind::diverge(&cluster, old).await?;
    cluster.agents[old].kill_node().await?;
    cluster.wait_new_leader(old).await?;
    cluster.start_agent(old)?;
    wait_logged(&cluster, old, "running pg_rewind").await?;
    cluster.wait_healthy().await?;
    ensure!(read() == own, "the rewind has replaced the certificate");

    let before = cluster.agents[old].log().len();
    cluster
        .control_ok(&["reinit", SCOPE, &name, "--force", "--wait"])
        .await?;
    cluster.wait_healthy().await?;
    contains(
        &cluster.agents[old].log()[before..],
        "replica has been created",
    )?;
    ensure!(read() == own, "the clone has replaced the certificate");
    cluster.pass();
    Ok(())
}
