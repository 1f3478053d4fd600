//! A console that is stopped during an operation.

use anyhow::{Context, Result, ensure};
use primacy_testkit::{Pid, Signal, StoreKind, processes, wait_until};

use super::{Console, TIMEOUT};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_console_restores_the_setting_of_its_switchover() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded).start().await?;
    cluster.wait_list_true().await?;
    let leader = cluster.leader().await?;
    let candidate = &cluster.agents[3 - leader - cluster.synchronous_standby().await?].name;
    let before = cluster.control_ok(&["show-config"]).await?;
    let mut console = Console::of(&cluster, &["--allow-changes"]).await?;
    let path = format!("/confirm?name=e2e&operation=switchover&member={candidate}");
    console
        .wait_for(&path, "all standbys become synchronous")
        .await?;
    let form = [
        ("confirmation", "e2e"),
        ("leader", &cluster.agents[leader].name),
    ];
    console.post(&path, &form).await?;
    // The switchover takes seconds from here, so the signal arrives before its end.
    wait_until("the temporary setting", TIMEOUT, async || {
        ensure!(console.log().contains("manual undo"));
        Ok(())
    })
    .await?;
    processes::signal(
        Pid::from_raw(console.process.id().try_into()?),
        Signal::SIGTERM,
    );
    let status = wait_until("the end of the console", TIMEOUT, || {
        let status = console.process.try_wait().ok().flatten();
        std::future::ready(status.context("it runs"))
    })
    .await?;
    ensure!(status.success(), "{status}");
    let after = cluster.control_ok(&["show-config"]).await?;
    ensure!(after == before, "{after}");
    cluster.pass();
    Ok(())
}
