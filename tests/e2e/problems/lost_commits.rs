//! A former primary saves the commits that its successor lacks, and the manual's commands get their rows back.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Disk, Failover, Pid, Scratch, Signal, processes, programs, why};

use super::*;

const MANUAL: &str = include_str!("../../../docs/operate/lost-commits.md");
/// The number of commits that each scenario loses.
const LOST: usize = 20;
const ITEMS: &str = "SELECT string_agg(item, ',' ORDER BY item) FROM orders";

fn asynchronous() -> ClusterBuilder {
    members(3)
        .failover(Failover::Lease)
        .dynamic("synchronous_mode", json!(false))
}

async fn in_shop(cluster: &TestCluster, member: usize, statement: &str) -> Result<String> {
    let client = sql::connect_to(cluster.agents[member].postgres_port, "shop", "test").await?;
    let rows =
        tokio::time::timeout(cluster.timing.recovery(), client.query(statement, &[])).await??;
    Ok(rows
        .first()
        .and_then(|it| it.get::<_, Option<String>>(0))
        .unwrap_or_default())
}

async fn wait_items(cluster: &TestCluster, expected: &str) -> Result<()> {
    wait(cluster, "equal data on all members", async || {
        for member in 0..cluster.agents.len() {
            let items = in_shop(cluster, member, ITEMS).await?;
            ensure!(items == expected, "{items} on member {member}");
        }
        Ok(())
    })
    .await
}

/// Lets the primary acknowledge commits that no standby receives, and kills its host. Returns it, its successor, and all acknowledged items.
async fn lose_commits(cluster: &mut TestCluster) -> Result<(usize, usize, String)> {
    let old = cluster.wait_healthy().await?;
    execute(cluster, old, &["CREATE DATABASE shop"]).await?;
    in_shop(
        cluster,
        old,
        "CREATE TABLE orders (id serial PRIMARY KEY, item text)",
    )
    .await?;
    in_shop(cluster, old, "INSERT INTO orders (item) VALUES ('first')").await?;
    wait_items(cluster, "first").await?;
    let port = cluster.agents[old].postgres_port;
    for sender in sql::rows(port, "SELECT pid FROM pg_stat_replication").await? {
        processes::signal(Pid::from_raw(sender.get(0)), Signal::SIGSTOP);
    }
    let client = sql::connect_to(port, "shop", "test").await?;
    client
        .batch_execute("SET synchronous_commit = local")
        .await?;
    client
        .batch_execute("UPDATE orders SET item = item")
        .await?;
    for number in 1..LOST {
        let insert = format!("INSERT INTO orders (item) VALUES ('lost {number}')");
        client.batch_execute(&insert).await?;
    }
    let items = in_shop(cluster, old, ITEMS).await?;
    cluster.agents[old].kill_node().await?;
    let new = cluster.wait_new_leader(old).await?;
    Ok((old, new, items))
}

/// No commit of autovacuum changes the count.
fn without_autovacuum(builder: ClusterBuilder) -> ClusterBuilder {
    builder.merge_dynamic("postgresql", &json!({"parameters": {"autovacuum": "off"}}))
}

fn salvage_directory(cluster: &TestCluster, member: usize) -> Result<PathBuf> {
    let parent = cluster.agents[member].data_dir().with_extension("salvage");
    let found = std::fs::read_dir(parent)?.collect::<Result<Vec<_>, _>>()?;
    ensure!(found.len() == 1, "{found:?}");
    Ok(found[0].path())
}

async fn wait_answer(cluster: &TestCluster, question: &str, text: &str) -> Result<()> {
    wait(cluster, text, async || {
        contains(
            why::answer(&cluster.control_ok(&["why"]).await?, question)?,
            text,
        )
    })
    .await
}

/// Runs the commands of the manual's section on the former primary, with the names of this cluster. Returns their output.
fn follow_manual(cluster: &TestCluster, old: usize, new: usize) -> Result<String> {
    let (_, section) = MANUAL
        .split_once("\n## Get lost commits back\n")
        .context("no section")?;
    let lines = section.lines().take_while(|it| !it.starts_with("## "));
    let commands = Vec::from_iter(lines.filter_map(|it| it.strip_prefix("    postgres@pg1$ ")));
    let directory = salvage_directory(cluster, old)?;
    let name = directory.file_name().context("no name")?.to_string_lossy();
    let leader = format!("-h 127.0.0.1 -p {}", cluster.agents[new].postgres_port);
    let script = commands
        .join("\n")
        .replace(
            "/var/lib/postgresql/shop/data.salvage/1-0_50A3F10",
            &directory.to_string_lossy(),
        )
        .replace("1_0_50a3f10", &name.replace('-', "_").to_lowercase())
        .replace("-h pg2", &leader);
    let output = (cluster.scratch().command("bash"))
        .args(["-ec", &script])
        .env(
            "PATH",
            format!(
                "{}:/usr/bin:/bin",
                programs::postgresql_bin_dir()?.display()
            ),
        )
        .envs([
            ("PGUSER", sql::SUPERUSER),
            ("PGPASSWORD", sql::SUPERUSER_PASSWORD),
        ])
        .output()?;
    ensure!(output.status.success(), "{script}\n{output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_switchover_leaves_a_synchronous_failover_confirmed() -> Result<()> {
    let builder = crate::cluster(StoreKind::Etcd3).failover(Failover::Lease);
    let mut cluster = builder
        .dynamic("standby_silence_timeout", json!(0))
        .start()
        .await?;
    let (old, new, _) = lose_commits(&mut cluster).await?;
    wait_printed(&cluster, "history", &cluster.agents[new].name).await?;
    wait_printed(&cluster, "switchover --force", "Successfully").await?;
    wait_printed(&cluster, "history", &cluster.agents[3 - old - new].name).await?;
    cluster.start_agent(old)?;
    wait_logged(&cluster, old, "can have seen such commits succeed").await?;
    cluster.pass();
    Ok(())
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_manual_gets_each_acknowledged_row_back() -> Result<()> {
        let mut cluster = without_autovacuum(asynchronous()).start().await?;
        let (old, new, items) = lose_commits(&mut cluster).await?;
        wait_answer(&cluster, "To do", "Its disk has any missing commits").await?;
        cluster.start_agent(old)?;
        cluster.wait_healthy().await?;
        wait_items(&cluster, "first").await?;

        let had = format!("{} had {LOST} commits", cluster.agents[old].name);
        let place = salvage_directory(&cluster, old)?;
        let lacks = format!(
            "that {} lacks, in orders. The rows are in {}",
            cluster.agents[new].name,
            place.display()
        );
        wait_shown(&cluster, old, ProblemKind::LostCommits, &lacks).await?;
        wait_answer(&cluster, "Commits", &had).await?;
        wait_metric(&cluster, old, "primacy_lost_commits_total", |it| {
            it == LOST as f64
        })
        .await?;

        let printed = follow_manual(&cluster, old, new)?;
        contains(&printed, &format!("INSERT 0 {}", LOST - 1))?;
        wait_items(&cluster, &items).await?;
        wait_ended(&cluster, old, ProblemKind::LostCommits).await?;
        wait_answer(&cluster, "To do", "unless you have done so").await?;
        cluster.pass();
        Ok(())
    }
}

/// Both kinds of failover leave the evidence in the successor's journal.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_synchronous_failover_keeps_only_the_wal() -> Result<()> {
    for failover in [Failover::Fast, Failover::Lease] {
        let mut cluster = without_autovacuum(members(3).failover(failover))
            .start()
            .await?;
        let (old, ..) = lose_commits(&mut cluster).await?;
        cluster.start_agent(old)?;
        cluster.wait_healthy().await?;
        let place = salvage_directory(&cluster, old)?;
        let had = format!(
            "no synchronous commit is missing: {} had {LOST} commits",
            cluster.agents[old].name
        );
        wait_answer(&cluster, "Commits", &had).await?;
        wait_answer(
            &cluster,
            "Commits",
            &format!("The WAL is in {}", place.display()),
        )
        .await?;
        ensure!(!place.join("load.sql").exists());
        wait_predicted(&cluster).await?;
        wait_answer(&cluster, "To do", "nothing").await?;
        cluster.pass();
    }
    Ok(())
}

/// Without pg_rewind, the data has had no crash recovery.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_copy_saves_the_rows_first() -> Result<()> {
    for is_automatic in [true, false] {
        let settings = json!({"use_pg_rewind": false, "remove_data_directory_on_diverged_timelines": is_automatic});
        let builder = asynchronous().merge_dynamic("postgresql", &settings);
        let mut cluster = without_autovacuum(builder).start().await?;
        let (old, new, items) = lose_commits(&mut cluster).await?;
        cluster.start_agent(old)?;
        if !is_automatic {
            wait_logged(&cluster, old, "cannot be repaired automatically").await?;
            let reinit = format!("reinit {SCOPE} {} --force", cluster.agents[old].name);
            wait_printed(&cluster, &reinit, "Success").await?;
        }
        wait_logged(&cluster, old, "The rows are in").await?;
        cluster.wait_healthy().await?;
        follow_manual(&cluster, old, new)?;
        wait_items(&cluster, &items).await?;
        cluster.pass();
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_that_is_killed_at_each_step_begins_again() -> Result<()> {
    // The program kills its agent twice: while it counts, and while it looks for the places.
    let shared = Scratch::new()?;
    let (path, real) = (
        shared.path().join("pg_waldump"),
        programs::postgresql_bin_dir()?.join("pg_waldump"),
    );
    let script = format!(
        "#!/bin/sh\nfor it in Transaction Standby; do case $* in *$it*) mkdir {}/done$it && kill -KILL $PPID && exit;; esac; done\nexec {} \"$@\"\n",
        shared.path().display(),
        real.display()
    );
    shared.account().write(&path, &script)?;
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755))?;
    let names = json!({"pg_waldump": path});
    let mut cluster = without_autovacuum(asynchronous())
        .postgresql("bin_name", names)
        .start()
        .await?;
    let (old, new, items) = lose_commits(&mut cluster).await?;
    let within = cluster.timing.recovery();
    for _ in 0..2 {
        cluster.start_agent(old)?;
        cluster.agents[old].wait_exit(within).await?;
    }
    // The agent waits for the old rows, while its private server runs.
    let lock = sql::connect_to(cluster.agents[new].postgres_port, "shop", "test").await?;
    lock.batch_execute("BEGIN; LOCK orders").await?;
    cluster.start_agent(old)?;
    wait(&cluster, "the request for old rows", async || {
        ensure!(in_shop(&cluster, new, "SELECT mode FROM pg_locks WHERE NOT granted").await? != "");
        Ok(())
    })
    .await?;
    cluster.agents[old].sigkill().await?;
    lock.batch_execute("COMMIT").await?;
    ensure!(
        cluster.agents[old].postmaster_pid().is_some(),
        "no private server runs"
    );

    cluster.start_agent(old)?;
    ensure!(cluster.wait_healthy().await? == new);
    wait_reported(&cluster, old, ProblemKind::LostCommits, "The rows are in").await?;
    ensure!(
        !cluster.agents[old].log().contains("reinitialize"),
        "it was not rewound"
    );
    follow_manual(&cluster, old, new)?;
    wait_items(&cluster, &items).await?;
    cluster.pass();
    Ok(())
}

/// The rewind fails after the rows are saved, and an operator then returns to the former primary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_that_have_returned_are_no_longer_reported() -> Result<()> {
    let builder = asynchronous().members(2).witness();
    let builder = builder.postgresql("rewind", json!(["no-such-option"]));
    let builder = builder.postgresql("remove_data_directory_on_rewind_failure", json!(false));
    let mut cluster = without_autovacuum(builder).start().await?;
    let (old, new, items) = lose_commits(&mut cluster).await?;
    cluster.start_agent(old)?;
    wait_reported(&cluster, old, ProblemKind::LostCommits, "The rows are in").await?;
    wait_printed(&cluster, "list", ProblemKind::Diverged.id()).await?;
    cluster.agents[new].kill_node().await?;
    let name = &cluster.agents[old].name;
    let command = format!("failover {SCOPE} --candidate {name}");
    wait_printed(&cluster, "list", &command).await?;
    wait_printed(&cluster, &format!("{command} --force"), "Successfully").await?;
    let ended = format!("problem ended [{}]", ProblemKind::LostCommits.id());
    wait_logged(&cluster, old, &ended).await?;
    ensure!(in_shop(&cluster, old, ITEMS).await? == items);
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_does_not_prevent_the_repair_as_root() -> Result<()> {
    let mut cluster = without_autovacuum(asynchronous()).start().await?;
    let (old, ..) = lose_commits(&mut cluster).await?;
    let place = cluster.agents[old].data_dir().with_extension("salvage");
    std::fs::create_dir(&place)?;
    let disk = Disk::mount(&place, 1, cluster.scratch().account())?;
    disk.fill()?;
    cluster.start_agent(old)?;
    cluster.wait_healthy().await?;
    wait_shown(
        &cluster,
        old,
        ProblemKind::LostCommits,
        "Nothing could be saved",
    )
    .await?;
    wait_answer(&cluster, "Commits", &format!("had {LOST} commits")).await?;
    wait_logged(&cluster, old, "No space left on device").await?;
    drop(disk);
    cluster.pass();
    Ok(())
}
