//! A standby whose `restore_command` is slow or withheld, and a former primary whose archive is unavailable.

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

mod full {
    use primacy_model::{ArchivedWal, Lsn, Timeline};
    use primacy_postgres::{
        Error, ReplicaRequest, RewindOutcome, RewindSource, StartRequest, StopMode,
    };

    use super::*;
    use crate::scratch::until;

    server_test!(archive::full, the_only_copy_of_a_wal_file_stays, {
        let scratch = Scratch::new();
        let archive = scratch.path("archive");
        let old = scratch.primary("pg1").await;
        let new = scratch.standby("pg2", &old).await;
        old.sql("ALTER SYSTEM SET archive_mode = on");
        let command = format!("cp %p {}/%f", archive.display());
        old.sql(&format!("ALTER SYSTEM SET archive_command = '{command}'"));
        old.stop(StopMode::Fast).await;
        old.start(None).await;
        new.server.promote(soon()).await.unwrap();
        new.until_primary().await;
        new.server.checkpoint(soon()).await.unwrap();
        old.sql("CREATE TABLE t AS SELECT 1");
        let file = old.sql("SELECT pg_walfile_name(pg_switch_wal())");
        old.stop(StopMode::Immediate).await;
        // No file can be copied or moved there, as if `pg_wal` were a mount point beside a full disk.
        std::fs::write(scratch.path("pg1.unarchived"), "").unwrap();

        let source = RewindSource {
            conninfo: new.conninfo(),
            checkpoint_confirmed: true,
        };
        let clone = ReplicaRequest {
            source: Some(new.conninfo()),
            ..ReplicaRequest::default()
        };
        let follow = StartRequest {
            recovery: Some(new.target()),
            ..StartRequest::default()
        };
        let control = old.server.control_file(soon()).await.unwrap().data;
        let record = |timeline, since| ArchivedWal {
            system: control.system_identifier.clone().unwrap(),
            timeline: Timeline(timeline),
            since: Lsn(since),
            until: Lsn(since),
        };
        // The leader runs Patroni, has not replaced this member's record yet, or is missing the file.
        for published in [None, Some(record(1, 0)), Some(record(2, 1 << 32))] {
            old.server.set_archived_by_leader(published, None);
            for refused in [
                old.server.start(follow.clone()).await.map(drop),
                old.server.rewind(&source, until()).await.map(drop),
                (old.server.create_replica(clone.clone(), until()).await).map(drop),
            ] {
                assert!(
                    matches!(&refused, Err(Error::OnlyCopyOfWal(text)) if text.contains(&file)),
                    "{refused:?}"
                );
            }
        }

        // Without a leader it may start, because it may be needed. A reload must not give it an upstream afterwards.
        let alone = StartRequest {
            recovery: Some(RecoveryTarget::default()),
            ..StartRequest::default()
        };
        old.server.start(alone).await.unwrap();
        let marker = primacy_postgres::WalMarker::FormerPrimary;
        old.server.unmark_wal(marker, soon()).await.unwrap_err();
        let change = old.server.compare_follow(&new.target(), soon()).await;
        assert!(
            matches!(change, Ok(FollowChange::RestartNeeded(_))),
            "{change:?}"
        );
        old.stop(StopMode::Fast).await;
        let refused = old.server.start(follow).await;
        assert!(
            matches!(refused, Err(Error::OnlyCopyOfWal(_))),
            "{refused:?}"
        );

        std::fs::create_dir(&archive).unwrap();
        let outcome = old.server.rewind(&source, until()).await.unwrap();
        assert_eq!(outcome, RewindOutcome::Rewound);
        assert!(archive.join(file).exists());
    });
}
