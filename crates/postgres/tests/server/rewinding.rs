//! Promotion, divergence, rewind.

use std::assert_matches;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use primacy_model::{DataDirectory, Timeline};
use primacy_postgres::{
    Divergence, LocalAddress, RecoveryTarget, ReplicaRequest, RewindOutcome, RewindSource, Server,
    StartRequest, StopMode, WalMarker,
};
use tokio::time::{Instant, sleep};

use crate::scratch::{Node, Scratch, mode, soon, until};
use crate::server_test;

/// Returns a primary that crashed with unreplicated WAL, and its promoted successor.
async fn crashed_and_succeeded(scratch: &Scratch) -> (Node, Node) {
    let old = scratch.primary("pg1").await;
    let new = scratch.standby("pg2", &old).await;
    new.server.promote(soon()).await.unwrap();
    new.until_primary().await;
    old.sql("CREATE TABLE lost AS SELECT generate_series(1, 1000)");
    old.stop(StopMode::Immediate).await;
    new.server.checkpoint(soon()).await.unwrap();
    (old, new)
}

server_test!(
    rewinding,
    a_value_that_postgresql_cannot_start_with_does_not_prevent_the_return,
    {
        let scratch = Scratch::new();
        let (old, new) = crashed_and_succeeded(&scratch).await;
        let mut settings = (*old.server.settings()).clone();
        let name = "shared_preload_libraries";
        settings.parameters.insert(name.into(), "nosuch".into());
        let restart_agent = || Node {
            server: Server::new(settings.clone()),
            data_dir: old.data_dir.clone(),
        };

        // Each step has a new agent, so that it cannot rely on the settings that an earlier step has read.
        let recovered = restart_agent();
        recovered.server.write_files(None, soon()).await.unwrap();
        recovered.server.crash_recovery(until()).await.unwrap();

        let rewound = restart_agent();
        let source = RewindSource {
            conninfo: new.conninfo(),
            checkpoint_confirmed: true,
        };
        let outcome = rewound.server.rewind(&source, until()).await.unwrap();
        assert_eq!(outcome, RewindOutcome::Rewound);
        assert_eq!(rewound.start(Some(&new)).await.raised[0].name, name);
        rewound.server.remember_working_settings(soon()).await;
        rewound.stop(StopMode::Fast).await;

        let copied = restart_agent();
        copied.server.wipe_data_directory(soon()).await.unwrap();
        let request = ReplicaRequest {
            source: Some(new.conninfo()),
            ..ReplicaRequest::default()
        };
        copied
            .server
            .create_replica(request, until())
            .await
            .unwrap();
        assert_eq!(copied.start(Some(&new)).await.raised[0].name, name);
    }
);

server_test!(rewinding, an_old_primary_that_ran_on_is_rewound, {
    let scratch = Scratch::new();
    let old = scratch.primary("pg1").await;
    let new = scratch.standby("pg2", &old).await;
    assert_eq!(
        new.server.check_divergence(&old.conninfo(), soon()).await,
        Divergence::Same
    );
    assert!(old.server.can_rewind(soon()).await);

    // Create a read-only file, such as a private key.
    let set_mode = |path: &Path, mode| {
        let mode = std::fs::Permissions::from_mode(mode);
        std::fs::set_permissions(path, mode).unwrap();
    };
    let directory = |node: &Node| node.data_dir.join("private");
    for node in [&old, &new] {
        std::fs::create_dir(directory(node)).unwrap();
        let file = directory(node).join("server.key");
        std::fs::write(&file, "a key").unwrap();
        set_mode(&file, 0o400);
    }
    set_mode(&directory(&old), 0o500);

    new.server.promote(soon()).await.unwrap();
    new.until_primary().await;
    old.sql("CREATE TABLE lost AS SELECT generate_series(1, 1000)");
    new.sql("CREATE TABLE kept AS SELECT 1");
    old.stop(StopMode::Fast).await;
    assert_eq!(
        old.server.check_divergence(&new.conninfo(), soon()).await,
        Divergence::Diverged
    );
    old.server
        .mark_wal(WalMarker::Diverged, soon())
        .await
        .unwrap();
    assert!(old.observe().await.diverged);

    let source = RewindSource {
        conninfo: new.conninfo(),
        checkpoint_confirmed: false,
    };
    let outcome = loop {
        match old.server.rewind(&source, until()).await.unwrap() {
            RewindOutcome::SourceNotReady(_) => {
                tokio::time::sleep(std::time::Duration::from_millis(50)).await
            }
            outcome => break outcome,
        }
        // The rewind user is not a superuser, so it cannot request the checkpoint itself.
        new.server.checkpoint(soon()).await.unwrap();
    };
    assert_eq!(outcome, RewindOutcome::Rewound);
    assert_eq!(mode(&directory(&old)), 0o500);
    assert_eq!(mode(&directory(&old).join("server.key")), 0o400);
    set_mode(&directory(&old), 0o700);
    old.start(Some(&new)).await;
    let seen = old
        .until("streaming on the new timeline", |seen| {
            let wal = seen.wal.as_ref();
            let receiver = wal.and_then(|wal| wal.receiver.as_ref());
            receiver.is_some_and(|receiver| {
                receiver.status == "streaming" && receiver.timeline == Some(Timeline(2))
            })
        })
        .await;
    assert!(!seen.diverged, "the mark is not in what pg_rewind copies");
    assert!(!seen.wal.unwrap().is_primary());
    old.server
        .mark_wal(WalMarker::Diverged, soon())
        .await
        .unwrap();
    old.server
        .unmark_wal(WalMarker::Diverged, soon())
        .await
        .unwrap();
    assert!(!old.observe().await.diverged);
    assert_eq!(
        old.sql("SELECT count(*) FROM pg_class WHERE relname = 'lost'"),
        "0"
    );
    let (history, _) = new
        .server
        .local_history(Timeline(2), soon())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(history[0].timeline, Timeline(1));
    assert_eq!(
        old.server.check_divergence(&new.conninfo(), soon()).await,
        Divergence::Same
    );
});

server_test!(
    rewinding,
    a_switched_over_primary_follows_without_a_rewind,
    {
        let scratch = Scratch::new();
        let old = scratch.primary("pg1").await;
        let new = scratch.standby("pg2", &old).await;
        old.stop(StopMode::Fast).await;
        let shutdown = old
            .server
            .control_file(soon())
            .await
            .unwrap()
            .data
            .checkpoint_lsn;
        new.until("the shutdown checkpoint", |seen| {
            seen.wal
                .as_ref()
                .is_some_and(|wal| wal.replay_lsn > shutdown)
        })
        .await;
        new.server.promote(soon()).await.unwrap();
        new.until_primary().await;
        assert_eq!(
            old.server.check_divergence(&new.conninfo(), soon()).await,
            Divergence::SameToEnd
        );
        old.start(Some(&new)).await;
        old.until("streaming", |seen| {
            seen.wal.as_ref().is_some_and(|wal| wal.receiver.is_some())
        })
        .await;
    }
);

server_test!(
    rewinding,
    timelines_of_one_number_and_history_are_told_apart_by_their_wal,
    {
        let scratch = Scratch::new();
        let one = scratch.primary("pg1").await;
        let other = scratch.standby("pg2", &one).await;
        let absent = scratch.standby("pg3", &one).await;
        absent.stop(StopMode::Immediate).await;
        one.stop(StopMode::Fast).await;
        let shutdown = one.server.control_file(soon()).await.unwrap().data;
        other
            .until("the shutdown checkpoint", |seen| {
                let wal = seen.wal.as_ref();
                wal.is_some_and(|wal| wal.replay_lsn > shutdown.checkpoint_lsn)
            })
            .await;
        // Both members independently start timeline 2 at the end of timeline 1.
        other.server.promote(soon()).await.unwrap();
        other.until_primary().await;
        other.stop(StopMode::Immediate).await;
        one.start(Some(&other)).await;
        one.server.promote(soon()).await.unwrap();
        one.until_primary().await;
        one.sql("CREATE TABLE kept AS SELECT generate_series(1, 1000)");
        other.server.crash_recovery(until()).await.unwrap();
        assert_eq!(
            other.server.check_divergence(&one.conninfo(), soon()).await,
            Divergence::Diverged
        );
        let source = RewindSource {
            conninfo: one.conninfo(),
            checkpoint_confirmed: true,
        };
        one.server.checkpoint(soon()).await.unwrap();
        let outcome = other.server.rewind(&source, until()).await.unwrap();
        assert_matches!(&outcome, RewindOutcome::Failed(why) if why.contains("two members created timeline"));

        // After a further promotion, the histories name a fork, but not the first one.
        other.start(Some(&absent)).await;
        other.server.promote(soon()).await.unwrap();
        other.until_primary().await;
        let outcome = other.server.rewind(&source, until()).await.unwrap();
        assert_matches!(&outcome, RewindOutcome::Failed(why) if why.contains("because two members created timeline 2"));

        // The source has removed the segment of the fork, and only the archive has it.
        let segment = one.sql("SELECT pg_walfile_name(pg_switch_wal() - 1)");
        let archive = scratch.path("archive");
        std::fs::create_dir(&archive).unwrap();
        let path = one.data_dir.join("pg_wal").join(&segment);
        std::fs::rename(path, archive.join(&segment)).unwrap();
        let outcome = other.server.rewind(&source, until()).await.unwrap();
        assert_matches!(&outcome, RewindOutcome::Failed(why) if why.contains("which the source has removed"));
        let settings = other.data_dir.join("postgresql.base.conf");
        let text = std::fs::read_to_string(&settings).unwrap();
        let command = format!("restore_command = 'cp {}/%f %p'", archive.display());
        std::fs::write(settings, format!("{text}{command}\n")).unwrap();
        let outcome = other.server.rewind(&source, until()).await.unwrap();
        assert_matches!(&outcome, RewindOutcome::Failed(why) if why.contains("because two members created timeline 2"));
    }
);

/// Returns a stopped primary, and two standbys that were both promoted at the end of its WAL.
async fn twins(scratch: &Scratch) -> (Node, Node, Node) {
    let old = scratch.primary("pg1").await;
    let shop = scratch.standby("pg2", &old).await;
    let west = scratch.standby("pg3", &old).await;
    old.stop(StopMode::Fast).await;
    let shutdown = old.server.control_file(soon()).await.unwrap().data;
    for node in [&shop, &west] {
        node.until("the shutdown checkpoint", |seen| {
            let wal = seen.wal.as_ref();
            wal.is_some_and(|wal| wal.replay_lsn > shutdown.checkpoint_lsn)
        })
        .await;
        node.server.promote(soon()).await.unwrap();
        node.until_primary().await;
        node.sql("CREATE TABLE t AS SELECT generate_series(1, 100)");
    }
    (old, shop, west)
}

server_test!(rewinding, the_fork_of_two_sites_is_found_by_content, {
    let scratch = Scratch::new();
    let (old, shop, west) = twins(&scratch).await;
    // The histories now suggest that the sites share timeline 2.
    shop.stop(StopMode::Fast).await;
    shop.start(Some(&old)).await;
    shop.server.promote(soon()).await.unwrap();
    shop.until_primary().await;
    let remote = shop.conninfo();
    let own = west.server.local_position(soon()).await.unwrap();
    let history = west.server.local_history(own.timeline, soon()).await;
    let promoted_at = history.unwrap().unwrap().0[0].switch_lsn;
    let mut settings = (*shop.server.settings()).clone();
    let announcement = r#"{"site": {"name": "shop"}}"#;
    (settings.parameters).insert(primacy_model::link::PARAMETER.into(), announcement.into());
    shop.server.replace_settings(settings);
    shop.server.write_files(None, soon()).await.unwrap();
    shop.server.reload(soon()).await.unwrap();
    let deadline = soon();
    let answer = loop {
        match (west
            .server
            .ask_site(&remote, Some((own.timeline, own.lsn)), soon()))
        .await
        {
            Err(_) if Instant::now() < deadline => sleep(Duration::from_millis(50)).await,
            answer => break answer.unwrap(),
        }
    };
    assert_eq!(answer.fork, Some((Timeline(1), promoted_at)));
    assert_eq!(
        west.server.shares_timeline(&remote, soon()).await,
        Some(false)
    );
    assert_eq!(
        old.server.shares_timeline(&remote, soon()).await,
        Some(true)
    );
});

server_test!(rewinding, the_own_archive_of_a_site_confirms_no_twin, {
    let scratch = Scratch::new();
    let (_old, shop, west) = twins(&scratch).await;
    west.stop(StopMode::Fast).await;
    let wal = shop.data_dir.join("pg_wal");
    let removed = shop.sql("SELECT pg_walfile_name(pg_switch_wal())");
    shop.sql("CREATE TABLE later ()");
    std::fs::remove_file(wal.join(removed)).unwrap();
    let settings = west.data_dir.join("postgresql.auto.conf");
    let text = std::fs::read_to_string(&settings).unwrap();
    let archive = west.data_dir.join("pg_wal");
    let command = format!("restore_command = 'cp {}/%f %p'", archive.display());
    std::fs::write(settings, format!("{text}{command}\n")).unwrap();
    west.server.set_has_own_archive(true);
    let found = (west
        .server
        .check_remote_divergence(&shop.conninfo(), soon()))
    .await;
    assert_eq!(found, Divergence::Unverifiable);
});

server_test!(rewinding, a_comparison_needs_a_record_and_no_sql_login, {
    let scratch = Scratch::new();
    let old = scratch.primary("pg1").await;
    let new = scratch.standby("pg2", &old).await;
    let twin = scratch.standby("pg3", &old).await;
    old.stop(StopMode::Fast).await;
    let shutdown = old.server.control_file(soon()).await.unwrap().data;
    for node in [&old, &twin] {
        let mut settings = (*node.server.settings()).clone();
        settings.rewind.as_mut().unwrap().username = Some("nobody".into());
        node.server.replace_settings(settings);
    }
    for node in [&new, &twin] {
        node.until("the shutdown checkpoint", |seen| {
            let wal = seen.wal.as_ref();
            wal.is_some_and(|wal| wal.replay_lsn > shutdown.checkpoint_lsn)
        })
        .await;
    }
    let leader = new.conninfo();
    let compare = async |node: &Node| node.server.check_divergence(&leader, soon()).await;
    assert_eq!(compare(&old).await, Divergence::Undecided, "a standby");
    let by_standby = old.server.check_remote_divergence(&leader, soon()).await;
    assert_eq!(by_standby, Divergence::SameToEnd);

    // A standby has received the timeline of a test, and has not replayed up to its start.
    let history = twin.data_dir.join("pg_wal/00000002.history");
    twin.sql("SELECT pg_wal_replay_pause()");
    std::fs::write(&history, "1\t0/1\tno recovery target specified\n").unwrap();
    let by_standby = twin.server.check_remote_divergence(&leader, soon()).await;
    assert_eq!(by_standby, Divergence::Contradicted);
    std::fs::remove_file(history).unwrap();
    twin.sql("SELECT pg_wal_replay_resume()");

    // Both timelines 2 end with a shutdown checkpoint at the start of the same segment.
    for node in [&new, &twin] {
        node.server.promote(soon()).await.unwrap();
        node.until_primary().await;
        node.sql("CREATE TABLE t ()");
        node.sql("SELECT pg_switch_wal()");
        node.stop(StopMode::Fast).await;
    }
    new.start(Some(&old)).await;
    let by_standby = twin.server.check_remote_divergence(&leader, soon()).await;
    assert_eq!(by_standby, Divergence::Undecided, "it may only lag");
    new.server.promote(soon()).await.unwrap();
    new.until_primary().await;
    assert_eq!(compare(&twin).await, Divergence::Diverged);
    assert_eq!(compare(&old).await, Divergence::SameToEnd);

    let wal = new.data_dir.join("pg_wal");
    for segment in files(&wal, "").iter().filter(|it| it.len() == 24) {
        if segment.starts_with("00000002") {
            std::fs::remove_file(wal.join(segment)).unwrap();
        }
    }
    assert_eq!(compare(&old).await, Divergence::Unverifiable);
});

server_test!(
    rewinding,
    a_crashed_primary_is_rewound_and_a_lost_source_is_told_apart,
    {
        let scratch = Scratch::new();
        let (old, new) = crashed_and_succeeded(&scratch).await;

        let nowhere = primacy_postgres::Conninfo::new("127.0.0.1", 1, "postgres");
        let source = RewindSource {
            conninfo: nowhere,
            checkpoint_confirmed: true,
        };
        let outcome = old.server.rewind(&source, until()).await.unwrap();
        assert_matches!(outcome, RewindOutcome::SourceNotReady(_));
        let source = RewindSource {
            conninfo: new.conninfo(),
            checkpoint_confirmed: true,
        };
        let outcome = old.server.rewind(&source, until()).await.unwrap();
        assert_eq!(outcome, RewindOutcome::Rewound);
        old.start(Some(&new)).await;
        assert_eq!(
            old.sql("SELECT count(*) FROM pg_class WHERE relname = 'lost'"),
            "0"
        );
    }
);

server_test!(
    rewinding,
    wal_that_the_source_wrote_while_it_was_copied_is_not_missed,
    {
        let scratch = Scratch::new();
        let (old, new) = crashed_and_succeeded(&scratch).await;
        let early = new.sql("SELECT pg_walfile_name_offset(pg_current_wal_flush_lsn())");
        new.sql("CREATE TABLE kept AS SELECT generate_series(1, 1000)");
        // Write WAL that stays unflushed for a while, but that the rewound server must replay.
        new.sql("ALTER SYSTEM SET wal_writer_delay = '10s'");
        new.sql("SELECT pg_reload_conf()");
        new.sql("SELECT pg_logical_emit_message(false, '', 'not flushed')");
        let source = RewindSource {
            conninfo: new.conninfo(),
            checkpoint_confirmed: true,
        };
        let outcome = old.server.rewind(&source, until()).await.unwrap();
        assert_eq!(outcome, RewindOutcome::Rewound);

        // As if that segment had been copied before the table was made.
        let (segment, offset) = early.trim_matches(['(', ')']).split_once(',').unwrap();
        let segment = old.server.settings().data_dir.join("pg_wal").join(segment);
        let mut wal = std::fs::read(&segment).unwrap();
        wal[offset.parse().unwrap()..].fill(0);
        std::fs::write(&segment, wal).unwrap();
        assert_eq!(
            old.server.check_divergence(&new.conninfo(), soon()).await,
            Divergence::SameToEnd
        );
        new.server.checkpoint(soon()).await.unwrap();
        old.start(Some(&new)).await;
        old.until("streaming", |seen| {
            seen.wal.as_ref().is_some_and(|wal| wal.receiver.is_some())
        })
        .await;
        assert_eq!(old.sql("SELECT count(*) FROM kept"), "1000");
    }
);

/// Replaces pg_rewind with a script. `$REAL` is the path of the real program.
fn stand_in(scratch: &Scratch, node: &Node, script: &str) {
    let mut settings = (*node.server.settings()).clone();
    settings.bin_names.clear();
    let real = settings.binary("pg_rewind");
    let path = scratch.path("stand-in");
    let text = format!("#!/bin/bash\nREAL={}\n{script}", real.display());
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700)).unwrap();
    let name = path.display().to_string();
    settings.bin_names.insert("pg_rewind".into(), name);
    node.server.replace_settings(settings);
}

server_test!(rewinding, pg_rewind_knows_the_kerberos_service, {
    let scratch = Scratch::new();
    let (old, new) = crashed_and_succeeded(&scratch).await;
    let mut settings = (*old.server.settings()).clone();
    settings.krbsrvname = Some("pgservice".into());
    old.server.replace_settings(settings);
    let fails = r#"[[ $1 == --help ]] && exit; echo "error: no $PGKRBSRVNAME" >&2; exit 1"#;
    stand_in(&scratch, &old, fails);
    let source = RewindSource {
        conninfo: new.conninfo(),
        checkpoint_confirmed: true,
    };
    let outcome = old.server.rewind(&source, until()).await.unwrap();
    assert_matches!(&outcome, RewindOutcome::Failed(why) if why.contains("error: no pgservice"));
});

// According to PostgreSQL's documentation, a partly rewound data directory cannot be recovered.
server_test!(
    rewinding,
    an_interrupted_rewind_is_marked_until_a_new_copy_is_made,
    {
        let scratch = Scratch::new();
        let (old, new) = crashed_and_succeeded(&scratch).await;
        let source = RewindSource {
            conninfo: new.conninfo(),
            checkpoint_confirmed: true,
        };
        // A rewind that fails before it writes leaves the data valid.
        let fails =
            r#"[[ $1 == --help ]] && exit; echo "error: no space left on device" >&2; exit 1"#;
        stand_in(&scratch, &old, fails);
        let outcome = old.server.rewind(&source, until()).await.unwrap();
        assert_matches!(outcome, RewindOutcome::Failed(_));
        assert_eq!(old.observe().await.data_directory, DataDirectory::Valid);

        let killed = r#"
        [[ $1 == --help ]] && exec "$REAL" --help
        exec 3< <(exec "$REAL" "$@" 2>&1 > /dev/null)
        real=$!
        while read -r line <&3; do
            echo "$line" >&2
            if [[ $line == *"need to copy"* ]]; then kill -9 $real; exit 1; fi
        done"#;
        stand_in(&scratch, &old, killed);
        let outcome = old.server.rewind(&source, until()).await.unwrap();
        assert_matches!(&outcome, RewindOutcome::Failed(why) if why.contains("while it wrote"));
        let seen = old.observe().await.data_directory;
        let text = format!("{seen:?}");
        assert!(
            matches!(seen, DataDirectory::HalfRewound(_)) && text.contains("pg1.rewind"),
            "{text}"
        );

        let request = ReplicaRequest {
            source: Some(new.conninfo()),
            ..ReplicaRequest::default()
        };
        old.server.create_replica(request, until()).await.unwrap();
        assert_eq!(old.observe().await.data_directory, DataDirectory::Valid);
        assert!(!scratch.path("pg1.rewind").exists());
    }
);

/// Returns the names of the files with this suffix, without the suffix.
fn files(directory: &Path, end: &str) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let name = |entry: std::fs::DirEntry| {
        let name = entry.file_name().to_str()?.strip_suffix(end)?.to_owned();
        Some(name)
    };
    let mut names: Vec<_> = entries.filter_map(name).collect();
    names.sort();
    names
}

/// How the data directory of a former primary is used again.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Return {
    Rewind,
    NewCopy,
    /// The primary was shut down, and nothing diverged.
    Standby,
}

/// The archive is unavailable while a primary fills WAL segments and fails. It is available again after the former primary
/// follows its successor.
async fn archive_gap(how: Return) {
    let scratch = Scratch::new();
    let archive = scratch.path("archive");
    std::fs::create_dir(&archive).unwrap();
    let dir = archive.display();
    let mut settings = scratch.settings("pg1");
    let command = format!("test -e {dir}/open && test ! -e {dir}/%f && cp %p {dir}/%f");
    for (name, value) in [("archive_mode", "on"), ("archive_command", &command)] {
        settings.parameters.insert(name.into(), value.into());
    }
    if how == Return::NewCopy {
        let restore = format!("cp {dir}/%f %p");
        settings
            .recovery_conf
            .insert("restore_command".into(), restore);
    }
    let old = Node {
        data_dir: settings.data_dir.clone(),
        server: Server::new(settings),
    };
    old.server.initdb(&[], until()).await.unwrap();
    old.start(None).await;
    old.server.post_bootstrap(None, until()).await.unwrap();
    // A promotion leaves a timeline history and a partial segment to archive.
    old.stop(StopMode::Immediate).await;
    let alone = StartRequest {
        recovery: Some(RecoveryTarget::default()),
        ..StartRequest::default()
    };
    old.server.start(alone).await.unwrap();
    old.server.promote(soon()).await.unwrap();
    old.until_primary().await;
    let marker = WalMarker::FormerPrimary;
    old.server.unmark_wal(marker, soon()).await.unwrap();

    let new = scratch.standby("pg2", &old).await;
    for table in ["a", "b", "c"] {
        old.sql(&format!("CREATE TABLE {table} AS SELECT 1"));
        old.sql("SELECT pg_switch_wal()");
    }
    let written = old.sql("SELECT pg_current_wal_lsn()").parse().unwrap();
    new.until("the WAL", |seen| {
        let wal = seen.wal.as_ref();
        wal.is_some_and(|wal| wal.replay_lsn >= written)
    })
    .await;
    if how == Return::Standby {
        old.stop(StopMode::Fast).await;
        let shutdown = old.server.control_file(soon()).await.unwrap().data;
        new.until("the shutdown checkpoint", |seen| {
            let wal = seen.wal.as_ref();
            wal.is_some_and(|wal| wal.replay_lsn > shutdown.checkpoint_lsn)
        })
        .await;
    }
    new.server.promote(soon()).await.unwrap();
    new.until_primary().await;
    if how != Return::Standby {
        old.sql("CREATE TABLE lost AS SELECT 1");
        old.stop(StopMode::Immediate).await;
    }
    new.server.checkpoint(soon()).await.unwrap();
    let status = old.data_dir.join("pg_wal/archive_status");
    let waiting = files(&status, ".ready");
    for end in [".history", ".partial", "4"] {
        let found = waiting.iter().any(|file| file.ends_with(end));
        assert!(found, "{end} in {waiting:?}");
    }

    match how {
        Return::Rewind => {
            let source = RewindSource {
                conninfo: new.conninfo(),
                checkpoint_confirmed: true,
            };
            let outcome = old.server.rewind(&source, until()).await.unwrap();
            assert_eq!(outcome, RewindOutcome::Rewound);
        }
        Return::NewCopy => {
            let request = ReplicaRequest {
                source: Some(new.conninfo()),
                ..ReplicaRequest::default()
            };
            old.server.create_replica(request, until()).await.unwrap();
        }
        Return::Standby => {}
    }
    old.start(Some(&new)).await;
    old.until("streaming", |seen| {
        seen.wal.as_ref().is_some_and(|wal| wal.receiver.is_some())
    })
    .await;
    old.server.unmark_wal(marker, soon()).await.unwrap();
    let kept = scratch.path("pg1.unarchived");
    let error = old.server.archive_kept_wal().await.unwrap_err().to_string();
    assert!(error.contains("pg1.unarchived"), "{error}");

    std::fs::write(archive.join("open"), "").unwrap();
    if how == Return::NewCopy {
        // Nothing overwrites what another member archived under the same name, and nothing is archived twice.
        let [theirs, ours] = ["3", "4"].map(|end| {
            let segment = |file: &&String| file.len() == 24 && file.ends_with(end);
            waiting.iter().find(segment).unwrap()
        });
        std::fs::write(archive.join(theirs), vec![1; 16 << 20]).unwrap();
        let place = files(&kept, "").remove(0);
        std::fs::copy(kept.join(place).join(ours), archive.join(ours)).unwrap();
        let error = old.server.archive_kept_wal().await.unwrap_err().to_string();
        assert!(
            error.contains("1 WAL files") && error.contains(theirs),
            "{error}"
        );
        std::fs::remove_file(archive.join(theirs)).unwrap();
    }
    old.server.archive_kept_wal().await.unwrap();
    let archived = files(&archive, "");
    for file in &waiting {
        assert!(
            archived.contains(file),
            "{how:?}: {file} is not in {archived:?}"
        );
    }
    assert!(!kept.exists(), "{how:?}: copies are left");
}

server_test!(rewinding, wal_that_waits_for_the_archive_survives, {
    for how in [Return::Rewind, Return::NewCopy, Return::Standby] {
        archive_gap(how).await;
    }
});

server_test!(rewinding, missing_requirements_are_found, {
    let scratch = Scratch::new();
    let node = scratch.primary("pg1").await;
    let problems = async || node.server.rewind_problems(soon()).await.unwrap();
    assert_eq!(problems().await, [""; 0]);

    node.sql("ALTER SYSTEM SET full_page_writes = off");
    node.sql("SELECT pg_reload_conf()");
    node.sql("REVOKE EXECUTE ON FUNCTION pg_stat_file(text, boolean) FROM rewinder");
    let mut settings = (*node.server.settings()).clone();
    let missing = "/nowhere/pg_rewind".to_owned();
    settings.bin_names.insert("pg_rewind".into(), missing);
    node.server.replace_settings(settings.clone());
    let found = problems().await;
    let expected = ["/nowhere/pg_rewind", "full_page_writes", "pg_stat_file"];
    assert_eq!(found.len(), expected.len(), "{found:?}");
    for (problem, expected) in found.iter().zip(expected) {
        assert!(problem.contains(expected), "{problem}");
    }

    settings.bin_names.clear();
    settings.rewind.as_mut().unwrap().username = Some("nobody".into());
    node.server.replace_settings(settings);
    let found = problems().await;
    assert!(found[1].contains("nobody does not exist"), "{found:?}");
});

server_test!(rewinding, a_standby_learns_why_it_does_not_stream, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let standby = scratch.standby("pg2", &primary).await;
    let server = &standby.server;
    let problem = async || server.streaming_problem(false, soon()).await.unwrap();
    // A request that waited 3 s for the WAL of this idle primary would keep the slot from the standby's receiver.
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(3);
    assert_eq!(
        server.streaming_problem(false, deadline).await.unwrap(),
        None
    );
    let restart = async |slot: Option<&str>| {
        standby.stop(StopMode::Fast).await;
        let target = RecoveryTarget {
            slot: slot.map(str::to_owned),
            ..primary.target()
        };
        let request = StartRequest {
            recovery: Some(target),
            ..StartRequest::default()
        };
        standby.server.start(request).await.unwrap();
        problem().await.expect("a problem")
    };
    let found = restart(Some("gone")).await;
    assert!(found.contains("slot \"gone\" does not exist"), "{found}");

    standby.stop(StopMode::Fast).await;
    primary.sql("ALTER SYSTEM SET wal_keep_size = 0");
    primary.sql("SELECT pg_reload_conf()");
    // The copy ended at a segment boundary, and the next file may not exist before something is written.
    primary.sql("CREATE TABLE t ()");
    let first = primary.sql("SELECT pg_walfile_name(pg_current_wal_lsn())");
    while primary.data_dir.join("pg_wal").join(&first).exists() {
        primary.sql("INSERT INTO t DEFAULT VALUES; SELECT pg_switch_wal()");
        primary.sql("CHECKPOINT");
    }
    standby.start(Some(&primary)).await;
    let found = restart(None).await;
    let expected = ["has already been removed", "run `reinit`"];
    assert!(expected.iter().all(|text| found.contains(text)), "{found}");

    let rules = primary.data_dir.join("pg_hba.conf");
    std::fs::write(rules, "local all all trust\n").unwrap();
    primary.sql("SELECT pg_reload_conf()");
    let found = restart(None).await;
    assert!(found.contains("pg_hba.conf"), "{found}");
});

server_test!(
    rewinding,
    a_standby_without_local_replication_sessions_is_judged_by_what_it_replayed,
    {
        let scratch = Scratch::new();
        let node = scratch.primary("pg1").await;
        node.stop(StopMode::Fast).await;
        let mut settings = (*node.server.settings()).clone();
        settings.local_replication = LocalAddress::Unix(scratch.path("elsewhere"));
        node.server.replace_settings(settings);
        let request = StartRequest {
            recovery: Some(RecoveryTarget::default()),
            ..StartRequest::default()
        };
        node.server.start(request).await.unwrap();
        let deadline = soon();
        let position = loop {
            if let Some(position) = node.server.local_position(soon()).await {
                break position;
            }
            assert!(Instant::now() < deadline, "the replay does not end");
            sleep(Duration::from_millis(50)).await;
        };
        // The shutdown checkpoint, which another member may lack, is part of it.
        let replayed = node.sql("SELECT pg_last_wal_replay_lsn()");
        assert_eq!(position.lsn, replayed.parse().unwrap());
        assert!(position.in_recovery);
    }
);

server_test!(
    rewinding,
    a_standby_without_local_replication_sessions_is_judged_on_the_timeline_that_it_replays,
    {
        let scratch = Scratch::new();
        let old = scratch.primary("pg1").await;
        let new = scratch.standby("pg2", &old).await;
        let standby = scratch.standby("pg3", &new).await;
        let mut settings = (*standby.server.settings()).clone();
        settings.local_replication = LocalAddress::Unix(scratch.path("elsewhere"));
        standby.server.replace_settings(settings);

        new.server.promote(soon()).await.unwrap();
        new.until_primary().await;
        new.sql("CREATE TABLE t ()");
        let created = "SELECT count(*) FROM pg_class WHERE relname = 't'";
        standby
            .until("the table", |_| standby.sql(created) == "1")
            .await;

        // The control file still names timeline 1.
        let deadline = soon();
        let verdict = loop {
            let verdict = standby
                .server
                .check_divergence(&new.conninfo(), soon())
                .await;
            if verdict != Divergence::Undecided || Instant::now() > deadline {
                break verdict;
            }
            sleep(Duration::from_millis(50)).await;
        };
        assert_eq!(verdict, Divergence::Same);
    }
);

server_test!(rewinding, the_padding_of_a_wal_switch_is_no_divergence, {
    use std::os::unix::fs::FileExt;

    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let standby = scratch.standby("pg2", &primary).await;
    // The primary may write another record at any time.
    let name = loop {
        let name = primary
            .sql("SELECT pg_walfile_name(pg_switch_wal()) FROM pg_create_restore_point('a')");
        let end = primary.sql("SELECT pg_current_wal_lsn()");
        let replayed =
            format!("SELECT least(pg_last_wal_replay_lsn(), pg_last_wal_receive_lsn()) >= '{end}'");
        let deadline = soon();
        while standby.sql(&replayed) != "t" {
            assert!(Instant::now() < deadline, "the switch was not replayed");
            sleep(Duration::from_millis(20)).await;
        }
        if standby
            .sql("SELECT pg_last_wal_replay_lsn()")
            .ends_with("00000")
        {
            break name;
        }
    };
    let path = standby.data_dir.join("pg_wal").join(name);
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(b"old bytes", file.metadata().unwrap().len() - 100)
        .unwrap();
    let found = standby
        .server
        .check_divergence(&primary.conninfo(), soon())
        .await;
    assert_matches!(found, Divergence::Same | Divergence::SameToEnd);
});
