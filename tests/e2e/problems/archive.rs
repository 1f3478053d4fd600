//! An archive whose host is down.

use anyhow::{Result, ensure};
use primacy_model::ProblemKind;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::sql;
use serde_json::json;

use super::{execute, members, wait, wait_ended, wait_shown};
use crate::procedures::shell;

const COMMAND: &str = "test -e ../../down && exit 255; exit 1";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standbys_stream_without_an_archive_that_would_end_them() -> Result<()> {
    let builder = members(2)
        .witness()
        .dynamic("synchronous_mode_strict", json!(true));
    let cluster = builder
        .postgresql("recovery_conf", json!({"restore_command": COMMAND}))
        .start()
        .await?;
    let first = cluster.leader().await?;
    shell(&cluster, first, "touch ../down")?;
    cluster
        .control_ok(&["restart", SCOPE, &cluster.agents[first].name, "--force"])
        .await?;
    wait_shown(
        &cluster,
        1 - first,
        ProblemKind::RestoreFails,
        "exit status: 255",
    )
    .await?;
    execute(&cluster, first, &["CREATE TABLE confirmed (id int)"]).await?;

    cluster.switch_over().await?;
    cluster.wait_healthy().await?;
    wait_shown(
        &cluster,
        first,
        ProblemKind::RestoreFails,
        "exit status: 255",
    )
    .await?;
    shell(&cluster, first, "rm ../down")?;
    wait_ended(&cluster, first, ProblemKind::RestoreFails).await?;
    wait(&cluster, "the command to return", async || {
        ensure!(
            sql::text(cluster.agents[first].postgres_port, "SHOW restore_command").await?
                == COMMAND
        );
        Ok(())
    })
    .await?;
    cluster.pass();
    Ok(())
}
