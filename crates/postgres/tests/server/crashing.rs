//! Stops of a server that has crashed.

mod full {
    use primacy_postgres::{StopMode, StopPolicy, StopRequest};
    use tokio::time::{Duration, sleep, timeout_at};

    use crate::scratch::{Scratch, soon};

    crate::server_test!(
        crashing::full,
        the_last_commit_is_found_after_files_that_ended_early,
        {
            let scratch = Scratch::new();
            let node = scratch.primary("one").await;
            node.sql("CREATE TABLE notes (note text)");
            for _ in 0..3 {
                node.sql("INSERT INTO notes VALUES ('quiet')");
                node.sql("SELECT pg_switch_wal()");
            }
            node.sql("INSERT INTO notes SELECT repeat('x', 1000) FROM generate_series(1, 9000)");
            let position = || node.sql("SELECT pg_current_wal_insert_lsn() - '0/0'");
            let before: u64 = position().parse().unwrap();
            node.sql("INSERT INTO notes VALUES ('last')");
            let after: u64 = position().parse().unwrap();
            node.stop(StopMode::Immediate).await;
            let end = node.server.end_of_commits(soon()).await.unwrap().unwrap();
            assert!((before + 1..=after).contains(&end.0), "{end}");
        }
    );

    crate::server_test!(
        crashing::full,
        a_fast_shutdown_ends_during_crash_recovery,
        {
            let scratch = Scratch::new();
            let node = scratch.primary("one").await;
            node.sql("CREATE TABLE replayed AS SELECT 1");
            // The signal must arrive before replay begins. PostgreSQL first syncs each file.
            node.sql("ALTER SYSTEM SET fsync = on");
            node.sql("SELECT pg_reload_conf()");
            for number in 0..50_000 {
                std::fs::write(node.data_dir.join(format!("file{number}")), "").unwrap();
            }
            assert!(
                node.try_sql("COPY (SELECT) TO PROGRAM 'kill -9 $PPID'")
                    .is_err()
            );
            let recovery = async {
                let log = || std::fs::read_to_string(scratch.path("one.log")).unwrap();
                while !log().contains("was interrupted") {
                    sleep(Duration::from_millis(5)).await;
                }
            };
            timeout_at(soon(), recovery)
                .await
                .expect("a crash recovery");

            let request = StopRequest {
                mode: StopMode::Fast,
                checkpoint: false,
                timeout: None,
                events: None,
            };
            let policy = StopPolicy {
                hang_timeout: Duration::from_secs(3600),
                ..StopPolicy::default()
            };
            let stop = node
                .server
                .stop_announced(request, &policy, async { Ok(()) });
            timeout_at(soon(), stop)
                .await
                .expect("the end of the shutdown")
                .unwrap();
            node.start(None).await;
            node.until_primary().await;
            assert_eq!(node.sql("SELECT count(*) FROM replayed"), "1");
        }
    );
}
