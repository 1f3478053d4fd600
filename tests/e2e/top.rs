//! `primacy top` on real clusters, in a terminal of tmux.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::{StoreKind, TestCluster, wait_until};
use tokio::process::Command;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_act_and_silence_is_shown() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Embedded)
        .members(2)
        .start()
        .await?;
    let piped = cluster.control(&["top"]).await?;
    ensure!(
        String::from_utf8_lossy(&piped.stderr).contains("needs a terminal"),
        "{piped:?}"
    );

    open(&cluster).await?;
    wait_shown(&cluster, " s, ttl ").await?;
    use_all_keys(&cluster).await?;
    wait_shown(&cluster, "start: promote").await?;

    // The store loses its majority with this member.
    cluster.agents[1].kill_node().await?;
    wait_shown(&cluster, "pg2 does not respond").await?;
    wait_shown(&cluster, "the store does not respond, so no failover").await?;
    press(&cluster, &["P"], "Not possible while the store").await?;
    press(&cluster, &["q"], "exit status 0").await?;
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patroni_is_shown_and_operated() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Etcd3)
        .members(2)
        .patroni(&[0, 1])
        .start()
        .await?;
    open(&cluster).await?;
    wait_shown(&cluster, "observed: primary, running").await?;
    use_all_keys(&cluster).await?;
    cluster.pass();
    Ok(())
}

async fn use_all_keys(cluster: &TestCluster) -> Result<()> {
    let leader = cluster.leader().await?;
    let (old, new) = (&cluster.agents[leader], &cluster.agents[1 - leader]);
    let (select_old, select_new) = if leader == 0 {
        ("Up", "Down")
    } else {
        ("Down", "Up")
    };
    wait_shown(cluster, &format!("{} Leader running", old.name)).await?;
    wait_shown(cluster, &format!("{} Sync Standby streaming", new.name)).await?;

    press(cluster, &[select_old, "I"], "The leader is selected").await?;
    press(cluster, &["R"], "It is the PRIMARY").await?;
    press(cluster, &["Enter"], "cancelled").await?;

    press(
        cluster,
        &[select_new, "S"],
        &format!("from {} to {}?", old.name, new.name),
    )
    .await?;
    press(cluster, &["y"], &format!("{} Leader running", new.name)).await?;
    wait_shown(cluster, &format!("{} Sync Standby streaming", old.name)).await?;

    press(cluster, &["P", "y"], "e2e PAUSED").await?;
    wait_shown(cluster, "Pause the cluster: done").await?;
    press(cluster, &["P", "y"], "e2e leader").await?;
    wait_shown(cluster, "Resume the cluster: done").await?;

    let postmaster = old.postmaster_pid();
    press(
        cluster,
        &[select_old, "R", "y"],
        &format!("Restart {}: done: restarted", old.name),
    )
    .await?;
    ensure!(
        old.postmaster_pid() != postmaster,
        "PostgreSQL was not restarted"
    );
    cluster.wait_healthy().await?;
    press(
        cluster,
        &["I", "y"],
        &format!("Reinitialize {}: requested: reinit", old.name),
    )
    .await
}

/// Starts a tmux server of this test. It ends with the cluster's other processes.
async fn open(cluster: &TestCluster) -> Result<()> {
    let (primacy, config) = (
        cluster.executable.display(),
        cluster.agents[0].config.display(),
    );
    let line = format!("{primacy} top -c {config} --interval 0.2; echo exit status $?; read line");
    tmux(
        cluster,
        &[
            "new-session",
            "-d",
            "-x",
            "160",
            "-y",
            "150",
            "sh",
            "-c",
            &line,
        ],
    )
    .await
    .map(drop)
}

async fn press(cluster: &TestCluster, keys: &[&str], expected: &str) -> Result<()> {
    tmux(cluster, &[&["send-keys"], keys].concat()).await?;
    wait_shown(cluster, expected).await
}

async fn wait_shown(cluster: &TestCluster, text: &str) -> Result<()> {
    wait_until(text, TEST_TIMEOUT, async || {
        let screen = tmux(cluster, &["capture-pane", "-p"]).await?;
        let words = Vec::from_iter(screen.split_whitespace()).join(" ");
        ensure!(words.contains(text), "{screen}");
        Ok(())
    })
    .await
}

async fn tmux(cluster: &TestCluster, arguments: &[&str]) -> Result<String> {
    let output = Command::from(cluster.scratch().command("tmux"))
        .args(["-u", "-f", "/dev/null", "-S", "tmux.socket"])
        .args(arguments)
        .envs(cluster.store.environment())
        .output()
        .await
        .context("tmux is missing: `make test-full` installs it")?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
