//! A standby whose `restore_command` is slow, or withheld.

use std::time::Duration;

use primacy_postgres::{FollowChange, RecoveryTarget, Server, TransientSettings};
use tokio::time::{Instant, sleep};

use crate::scratch::{Node, Scratch, soon};
use crate::server_test;

async fn wait_for(node: &Node, sql: &str, expected: &str) {
    let deadline = soon();
    while node.sql(sql) != expected {
        assert!(Instant::now() < deadline, "{sql} is not {expected:?}");
        sleep(Duration::from_millis(20)).await;
    }
}

server_test!(archive, a_withheld_command_returns_with_the_next_agent, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let standby = scratch.standby("pg2", &primary).await;
    let (server, show) = (&standby.server, "SHOW restore_command");
    let hangs = scratch.path("hangs");
    let command = format!(
        "while test -e {}; do sleep 0.1; done; false",
        hangs.display()
    );
    let base = server.settings().data_dir.join("postgresql.base.conf");
    let text = std::fs::read_to_string(&base).unwrap();
    std::fs::write(base, format!("{text}restore_command = '{command}'\n")).unwrap();
    server.reload(soon()).await.unwrap();
    wait_for(&standby, show, &command).await;
    standby.observe().await;

    let transient = TransientSettings {
        withholds_archive: true,
        ..TransientSettings::default()
    };
    assert!(server.set_transient_settings(transient));
    server.apply_transient_settings(soon()).await.unwrap();
    let nobody = RecoveryTarget::default();
    server.refuse_wal(&nobody, soon()).await.unwrap();
    // A sealed standby may copy WAL from another one.
    let target = primary.target();
    server.apply_follow_reload(&target, soon()).await.unwrap();
    wait_for(
        &standby,
        "SELECT status FROM pg_stat_wal_receiver",
        "streaming",
    )
    .await;
    assert_eq!(standby.sql(show), "");
    let change = server.compare_follow(&target, soon()).await.unwrap();
    assert_eq!(change, FollowChange::NoChange);

    let next = Server::new((*server.settings()).clone());
    next.write_files(None, soon()).await.unwrap();
    next.reload(soon()).await.unwrap();
    wait_for(&standby, show, &command).await;

    std::fs::write(&hangs, "").unwrap();
    let deadline = Instant::now() + Duration::from_secs(3);
    let error = next.refuse_wal(&nobody, deadline).await.unwrap_err();
    std::fs::remove_file(hangs).unwrap();
    assert!(error.to_string().contains("restore_command"), "{error}");
});
