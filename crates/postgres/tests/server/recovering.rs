//! Standbys and starts that cannot make progress by themselves.

use std::fs::{File, FileTimes};
use std::time::{Duration, SystemTime};

use primacy_postgres::{Conninfo, Divergence, RecoveryTarget, StartRequest, StopMode};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout_at};

use crate::scratch::{Scratch, soon, until};
use crate::server_test;

server_test!(recovering, a_receiver_that_cannot_log_in_is_ended, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let standby = scratch.standby("pg2", &primary).await;
    // The upstream accepts connections and never responds.
    let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = upstream.local_addr().unwrap().port();
    let target = RecoveryTarget {
        primary: Some(Conninfo::new("127.0.0.1", port, "postgres")),
        ..RecoveryTarget::default()
    };
    standby
        .server
        .apply_follow_reload(&target, soon())
        .await
        .unwrap();
    let _first = timeout_at(soon(), upstream.accept()).await.unwrap();

    let receiver =
        || standby.sql("SELECT pid FROM pg_stat_activity WHERE backend_type = 'walreceiver'");
    let hanging = receiver();
    let reconnect = async |timeout| standby.server.reconnect(timeout, soon()).await.unwrap();
    reconnect(Duration::from_secs(600)).await;
    assert_eq!(receiver(), hanging, "ended before its time");
    let second = async {
        loop {
            reconnect(Duration::from_millis(100)).await;
            tokio::select! {
                _ = upstream.accept() => break,
                () = sleep(Duration::from_millis(200)) => {}
            }
        }
    };
    timeout_at(soon(), second).await.expect("a new connection");
});

server_test!(recovering, lock_files_that_name_no_process_are_removed, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let sockets = primary.sql("SHOW unix_socket_directories");
    let port = primary.server.settings().port;
    let locks = [
        primary.data_dir.join("postmaster.pid"),
        primary
            .data_dir
            .join(sockets)
            .join(format!(".s.PGSQL.{port}.lock")),
    ];
    let damage = |content: &[u8], age: u64| {
        for lock in &locks {
            std::fs::write(lock, content).unwrap();
            let times = FileTimes::new().set_modified(SystemTime::now() - Duration::from_secs(age));
            File::open(lock).unwrap().set_times(times).unwrap();
        }
    };
    for content in [&b""[..], &[0; 100], b"\xff garbage\n"] {
        primary.stop(StopMode::Immediate).await;
        damage(content, 60);
        if content.is_empty() {
            primary.server.crash_recovery(until()).await.unwrap();
        }
        primary.start(None).await;
    }
    // Another postmaster may be about to fill a new file.
    primary.stop(StopMode::Fast).await;
    damage(b"", 0);
    primary.server.kill_leftovers(soon()).await.unwrap();
    assert!(locks[0].exists());
});

server_test!(recovering, wal_that_was_not_replayed_is_compared, {
    let scratch = Scratch::new();
    let old = scratch.primary("pg1").await;
    let new = scratch.standby("pg2", &old).await;
    let ahead = scratch.standby("pg3", &old).await;
    ahead.sql("SELECT pg_wal_replay_pause()");
    new.server.promote(soon()).await.unwrap();
    new.until_primary().await;
    old.sql("CREATE TABLE t AS SELECT generate_series(1, 10000)");
    let end = old.observe().await.wal.unwrap().flush_lsn;
    ahead
        .until("the WAL", |seen| {
            seen.wal.as_ref().is_some_and(|wal| wal.receive_lsn >= end)
        })
        .await;
    ahead.stop(StopMode::Immediate).await;

    let compare = async |primary: Conninfo| ahead.server.check_divergence(&primary, soon()).await;
    assert_eq!(compare(old.conninfo()).await, Divergence::SameToEnd);
    assert_eq!(
        compare(new.conninfo()).await,
        Divergence::Same,
        "only up to the replayed position"
    );

    // Without hot_standby, the server replays all of it and never accepts connections.
    let mut settings = (*ahead.server.settings()).clone();
    settings
        .command_line
        .push(("hot_standby".into(), "off".into()));
    settings.pg_ctl_timeout = Duration::ZERO;
    ahead.server.replace_settings(settings);
    let alone = StartRequest {
        recovery: Some(RecoveryTarget::default()),
        ..StartRequest::default()
    };
    ahead.server.start(alone).await.unwrap();
    assert_eq!(compare(old.conninfo()).await, Divergence::SameToEnd);
    assert_eq!(compare(new.conninfo()).await, Divergence::Diverged);
});
