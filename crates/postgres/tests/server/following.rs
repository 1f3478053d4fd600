//! Creating and starting replicas, and changing their upstream.

use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Stdio};
use std::time::Duration;

use primacy_model::{CustomBootstrap, DataDirectory, Process, ReplicaMethod, Timeline};
use primacy_postgres::{
    BackupProgress, FollowChange, RecoveryTarget, ReplicaRequest, Settings, StopMode,
    WalsenderClient,
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::scratch::{Node, Scratch, mode, soon, until};
use crate::server_test;

server_test!(following, a_base_backup_streams_and_changes_its_source, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let standby = scratch.node("pg2");
    let (progress, seen) = watch::channel(BackupProgress::default());
    let request = ReplicaRequest {
        source: Some(primary.conninfo()),
        progress: Some(progress),
        ..ReplicaRequest::default()
    };
    standby
        .server
        .create_replica(request, until())
        .await
        .unwrap();
    let progress = *seen.borrow();
    assert!(
        progress.total_bytes > 1 << 20 && progress.done_bytes >= progress.total_bytes / 2,
        "{progress:?}"
    );
    assert_eq!(standby.observe().await.process, Process::Absent);

    primary
        .server
        .create_physical_slot("pg2", soon())
        .await
        .unwrap();
    standby.start(Some(&primary)).await;
    let mut target = primary.target();
    let pgpass = standby.server.settings().pgpass.clone();
    assert_eq!(mode(&pgpass), 0o600);
    let change = standby
        .server
        .compare_follow(&target, soon())
        .await
        .unwrap();
    assert_eq!(change, FollowChange::NoChange);
    // A seal has removed the upstream from the file, and the postmaster has not handled the reload yet.
    let file = standby.server.settings().data_dir.join("postgresql.conf");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text + "primary_conninfo = ''\n").unwrap();
    assert_eq!(
        standby
            .server
            .compare_follow(&target, soon())
            .await
            .unwrap(),
        FollowChange::ReloadNeeded(vec!["primary_conninfo".into()])
    );
    target.slot = Some("pg2".into());
    let change = standby
        .server
        .compare_follow(&target, soon())
        .await
        .unwrap();
    assert_eq!(
        change,
        FollowChange::ReloadNeeded(vec!["primary_slot_name".into()])
    );
    standby
        .server
        .apply_follow_reload(&target, soon())
        .await
        .unwrap();
    let seen = standby
        .until("the slot", |seen| {
            let receiver = seen.wal.as_ref().and_then(|wal| wal.receiver.as_ref());
            receiver.is_some_and(|receiver| {
                receiver.status == "streaming" && receiver.slot_name.as_deref() == Some("pg2")
            })
        })
        .await;
    assert!(seen.recovery_signal);
    let wal = seen.wal.unwrap();
    assert!(!wal.is_primary());
    let receiver = wal.receiver.unwrap();
    assert_eq!(receiver.sender_port, Some(primary.server.settings().port));
    assert!(!receiver.conninfo.contains("rep\\pass"));
    let change = standby
        .server
        .compare_follow(&target, soon())
        .await
        .unwrap();
    assert_eq!(change, FollowChange::NoChange);

    // A server that assigns no transaction id leaves the agent's session usable.
    let refused = standby.server.set_synchronous_standby_names(None, soon());
    assert!(refused.await.unwrap_err().to_string().contains("recovery"));
    assert!(standby.observe().await.wal.is_some());

    // A seal cannot write the file, and is given up.
    let aside = file.with_extension("aside");
    std::fs::rename(&file, &aside).unwrap();
    std::fs::create_dir(&file).unwrap();
    let (server, nobody) = (&standby.server, RecoveryTarget::default());
    server.refuse_wal(&nobody, soon()).await.unwrap_err();
    std::fs::remove_dir(&file).unwrap();
    std::fs::rename(&aside, &file).unwrap();
    assert_eq!(
        server.compare_follow(&target, soon()).await.unwrap(),
        FollowChange::ReloadNeeded(vec!["primary_conninfo".into()])
    );
    server.apply_follow_reload(&target, soon()).await.unwrap();

    std::fs::remove_file(&file).unwrap();
    let change = server.compare_follow(&target, soon()).await.unwrap();
    assert_eq!(change, FollowChange::NoChange);
    let repaired = server.repair_files(vec![file.clone()], soon()).await;
    repaired.unwrap();
    assert!(file.exists());

    std::fs::write(&pgpass, "").unwrap();
    let change = standby
        .server
        .compare_follow(&target, soon())
        .await
        .unwrap();
    assert_eq!(change, FollowChange::ReloadNeeded(vec!["passfile".into()]));
    std::fs::remove_file(standby.data_dir.join("standby.signal")).unwrap();
    let change = standby
        .server
        .compare_follow(&target, soon())
        .await
        .unwrap();
    assert_eq!(change, FollowChange::ReloadNeeded(vec!["passfile".into()]));
    assert!(standby.data_dir.join("standby.signal").exists());

    // Replication logins succeed with the right password and fail with a wrong one.
    let replication = primary.server.settings().replication.clone();
    let mut client = WalsenderClient::connect(&primary.conninfo(), &replication, soon())
        .await
        .unwrap();
    let identity = client.identify_system(soon()).await.unwrap();
    assert_eq!(
        Some(identity.system_identifier),
        primary.observe().await.system_identifier
    );
    assert!(client.timeline_history(Timeline(9), soon()).await.is_err());
    assert_eq!(
        client.identify_system(soon()).await.unwrap().timeline,
        identity.timeline
    );
    assert_eq!(
        standby
            .server
            .local_identity(soon())
            .await
            .unwrap()
            .timeline,
        identity.timeline
    );
    let wrong = primacy_postgres::Credentials {
        password: None,
        ..replication
    };
    assert!(
        WalsenderClient::connect(&primary.conninfo(), &wrong, soon())
            .await
            .is_err()
    );
});

server_test!(following, a_standby_starts_with_what_its_primary_had, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let standby = scratch.standby("pg2", &primary).await;
    standby.stop(StopMode::Fast).await;
    let mut settings = (*standby.server.settings()).clone();
    settings
        .command_line
        .retain(|(name, _)| name != "max_connections");
    settings
        .command_line
        .push(("max_connections".into(), "30".into()));
    settings
        .parameters
        .insert("max_connections".into(), "30".into());
    standby.server.replace_settings(settings);
    let started = standby.start(Some(&primary)).await;
    let raised: Vec<_> = started
        .raised
        .iter()
        .map(|raised| (raised.name.as_str(), raised.control.as_str()))
        .collect();
    assert_eq!(raised, [("max_connections", "50")]);
    assert_eq!(standby.sql("SHOW max_connections"), "50");
});

server_test!(
    following,
    what_makes_a_replica_knows_the_kerberos_service,
    {
        let scratch = Scratch::new();
        let node = scratch.node("pg1");
        let seen = scratch.path("seen");
        let script = scratch.path("program");
        let text = format!(
            "#!/bin/sh\necho \"$1 $PGKRBSRVNAME\" >> {}\n[ \"$1\" != method ]\n",
            seen.display()
        );
        std::fs::write(&script, text).unwrap();
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
        let mut settings = (*node.server.settings()).clone();
        settings.krbsrvname = Some("pgservice".into());
        let program = script.display().to_string();
        settings
            .bin_names
            .insert("pg_basebackup".into(), program.clone());
        settings.replica_methods = vec![
            ReplicaMethod {
                name: "method".into(),
                command: format!("{program} method"),
                ..ReplicaMethod::default()
            },
            ReplicaMethod {
                name: "basebackup".into(),
                ..ReplicaMethod::default()
            },
        ];
        node.server.replace_settings(settings);
        let request = ReplicaRequest {
            source: Some(node.conninfo()),
            ..ReplicaRequest::default()
        };
        // The mock copies nothing, so ignore the result.
        let _ = node.server.create_replica(request, until()).await;
        let bootstrap = CustomBootstrap {
            command: format!("{program} method"),
            ..CustomBootstrap::default()
        };
        node.server
            .custom_bootstrap(&bootstrap, &[], until())
            .await
            .unwrap_err();
        let data_dir = node.data_dir.display();
        assert_eq!(
            std::fs::read_to_string(seen).unwrap(),
            format!("method pgservice\n--pgdata={data_dir} pgservice\nmethod pgservice\n")
        );
    }
);

server_test!(following, a_custom_method_may_create_a_links_target, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let standby = scratch.node("pg2");
    let mut settings = (*standby.server.settings()).clone();
    settings.data_dir = scratch.path("link");
    std::os::unix::fs::symlink(scratch.path("volume"), &settings.data_dir).unwrap();
    standby.server.replace_settings(settings.clone());
    let request = ReplicaRequest {
        source: Some(primary.conninfo()),
        ..ReplicaRequest::default()
    };
    let check = || standby.server.check_replica_request(&request, soon());
    let error = check().await.unwrap_err().to_string();
    assert!(error.contains("the target of the link"), "{error}");
    settings.replica_methods = vec![ReplicaMethod {
        name: "snapshot".into(),
        command: "true".into(),
        ..ReplicaMethod::default()
    }];
    standby.server.replace_settings(settings);
    check().await.unwrap();
});

server_test!(
    following,
    the_archive_of_a_method_is_used_until_the_standby_streams,
    {
        let scratch = Scratch::new();
        let primary = scratch.primary("pg1").await;
        let standby = scratch.node("pg2");
        let mut settings = (*standby.server.settings()).clone();
        let (script, archive) = (scratch.path("method"), scratch.path("archive"));
        // The backup's WAL is only in the archive.
        let text = format!(
            r#"set -e
        {} --pgdata={data} --checkpoint=fast --no-sync --dbname="${{4#*=}}"
        mkdir {archive}; mv {data}/pg_wal/0* {archive}
        echo "restore_command = 'cp {archive}/%f \"%p\"'" >> {data}/postgresql.auto.conf"#,
            settings.binary("pg_basebackup").display(),
            data = standby.data_dir.display(),
            archive = archive.display(),
        );
        std::fs::write(&script, text).unwrap();
        settings.replica_methods = vec![ReplicaMethod {
            name: "restore".into(),
            command: format!("sh {}", script.display()),
            ..ReplicaMethod::default()
        }];
        standby.server.replace_settings(settings);
        let request = ReplicaRequest {
            source: Some(primary.conninfo()),
            ..ReplicaRequest::default()
        };
        let server = &standby.server;
        server.create_replica(request, until()).await.unwrap();

        standby.start(Some(&scratch.node("absent"))).await;
        let target = primary.target();
        let command = || standby.sql("SHOW restore_command");
        assert!(command().starts_with("cp "));
        standby.stop(StopMode::Fast).await;
        standby.start(Some(&primary)).await;
        standby
            .until("streaming", |seen| seen.has_needless_archive)
            .await;
        assert!(command().starts_with("cp "));
        let (FollowChange::ReloadNeeded(changed) | FollowChange::RestartNeeded(changed)) =
            server.compare_follow(&target, soon()).await.unwrap()
        else {
            panic!("the standby keeps the command");
        };
        assert_eq!(changed, ["restore_command"]);
        standby.stop(StopMode::Fast).await;
        standby.start(Some(&primary)).await;
        assert_eq!(command(), "");
    }
);

server_test!(following, a_base_backup_drops_the_archive_of_its_source, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    primary.sql("ALTER SYSTEM SET restore_command = 'cp /elsewhere/%f %p'");
    let standby = scratch.node("pg2");
    let request = ReplicaRequest {
        source: Some(primary.conninfo()),
        ..ReplicaRequest::default()
    };
    let server = &standby.server;
    server.create_replica(request, until()).await.unwrap();
    standby.start(Some(&primary)).await;
    assert_eq!(standby.sql("SHOW restore_command"), "");
});

server_test!(following, custom_methods_in_their_order, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let standby = scratch.node("pg2");
    let mut settings = (*standby.server.settings()).clone();
    let arguments = scratch.path("arguments");
    let script = scratch.path("method");
    let text = format!(
        "echo \"$@\" >> {}; mkdir -p {}/junk; exit 1\n",
        arguments.display(),
        standby.data_dir.display()
    );
    std::fs::write(&script, text).unwrap();
    let text = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    settings.replica_methods = vec![
        ReplicaMethod {
            name: "restore".into(),
            command: format!("sh {}", script.display()),
            keep_data: true,
            arguments: [("color", "red"), ("role", "mine"), ("keep_data", "True")]
                .map(text)
                .into(),
            ..ReplicaMethod::default()
        },
        ReplicaMethod {
            name: "basebackup".into(),
            ..ReplicaMethod::default()
        },
    ];
    settings.basebackup_options.arguments =
        ["--checkpoint=fast", "--compress=client-gzip", "--no-sync"]
            .map(str::to_owned)
            .into();
    standby.server.replace_settings(settings);
    let request = ReplicaRequest {
        source: Some(primary.conninfo()),
        ..ReplicaRequest::default()
    };
    let method = standby
        .server
        .create_replica(request, until())
        .await
        .unwrap();
    assert_eq!(method, "basebackup");
    let given = std::fs::read_to_string(arguments).unwrap();
    assert!(
        given.starts_with("--color=red --keep_data=True --scope=batman --role=replica --datadir="),
        "{given}"
    );
    assert!(
        ["--connstring=", "host=127.0.0.1", "keepalives_idle="]
            .iter()
            .all(|it| given.contains(it)),
        "{given}"
    );
    assert!(!given.contains("rep\\pass"), "{given}");
    assert!(!standby.data_dir.join("junk").exists());
    standby.start(Some(&primary)).await;

    // Without a source no method is usable, and the data stays untouched.
    standby.stop(StopMode::Fast).await;
    assert!(
        standby
            .server
            .create_replica(ReplicaRequest::default(), until())
            .await
            .is_err()
    );
    assert_eq!(standby.observe().await.data_directory, DataDirectory::Valid);
    // `keep_data` preserves the data after a failure, also with `no_params`.
    let mut settings = (*standby.server.settings()).clone();
    settings.replica_methods.truncate(1);
    settings.replica_methods[0].no_params = true;
    standby.server.replace_settings(settings);
    let request = ReplicaRequest {
        source: Some(primary.conninfo()),
        ..ReplicaRequest::default()
    };
    assert!(
        standby
            .server
            .create_replica(request, until())
            .await
            .is_err()
    );
    assert!(standby.data_dir.join("junk").exists());
    assert_eq!(standby.observe().await.data_directory, DataDirectory::Valid);
    // A source that is not there: nothing is deleted.
    let request = ReplicaRequest {
        source: Some(primacy_postgres::Conninfo::new("127.0.0.1", 1, "postgres")),
        basebackup_only: true,
        ..ReplicaRequest::default()
    };
    let error = standby.server.create_replica(request, until()).await;
    let error = error.unwrap_err().to_string();
    assert!(error.contains("127.0.0.1:1"), "{error}");
    assert_eq!(standby.observe().await.data_directory, DataDirectory::Valid);
});

server_test!(following, data_is_deleted_only_if_a_copy_is_possible, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let standby = scratch.standby("pg2", &primary).await;
    let request = ReplicaRequest {
        source: Some(primary.conninfo()),
        ..ReplicaRequest::default()
    };
    let problem = async || {
        let checked = standby.server.check_replica_request(&request, soon());
        checked.await.expect_err("a problem").to_string()
    };
    let checked = standby.server.check_replica_request(&request, soon());
    checked.await.unwrap();

    let settings = standby.server.settings();
    let with = |change: fn(&mut Settings)| {
        let mut settings = (*settings).clone();
        change(&mut settings);
        standby.server.replace_settings(settings);
    };
    with(|settings| settings.config_dir = "/nowhere".into());
    assert!(problem().await.contains("/nowhere"));
    with(|settings| {
        let missing = "/nowhere/pg_basebackup".to_owned();
        settings.bin_names.insert("pg_basebackup".into(), missing);
    });
    assert!(problem().await.contains("/nowhere/pg_basebackup"));
    with(|settings| {
        settings.replica_methods = vec![ReplicaMethod {
            name: "restore".into(),
            command: "no-such-program --fast".into(),
            ..ReplicaMethod::default()
        }];
    });
    assert!(problem().await.contains("no-such-program"));
    with(|_| ());

    let space = primary.data_dir.with_file_name("space");
    std::fs::create_dir(&space).unwrap();
    primary.sql(&format!(
        "CREATE TABLESPACE space LOCATION '{}'",
        space.display()
    ));
    let mut mapped = (*settings).clone();
    let mapping = format!("--tablespace-mapping={}=/usr/nowhere", space.display());
    mapped.basebackup_options.arguments.push(mapping);
    standby.server.replace_settings(mapped);
    assert!(problem().await.contains("/usr"));
    with(|_| ());

    let rules = primary.data_dir.join("pg_hba.conf");
    std::fs::write(rules, "local all all trust\n").unwrap();
    primary.sql("SELECT pg_reload_conf()");
    assert!(problem().await.contains("pg_hba.conf"));
    with(|settings| {
        settings.replica_methods = vec![ReplicaMethod {
            name: "wrapper".into(),
            command: "true".into(),
            ..ReplicaMethod::default()
        }];
    });
    assert!(problem().await.contains("pg_hba.conf"));
    with(|_| ());
    standby.stop(StopMode::Fast).await;
    let copied = standby
        .server
        .create_replica(request.clone(), until())
        .await;
    assert!(copied.unwrap_err().to_string().contains("pg_hba.conf"));
    standby.start(Some(&primary)).await;
});

server_test!(following, an_interrupted_copy_leaves_nothing_elsewhere, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let directory = |name: &str| {
        let path = scratch.path(name);
        std::fs::create_dir(&path).unwrap();
        path
    };
    let location = directory("space of pg1");
    primary.sql(&format!(
        "CREATE TABLESPACE t LOCATION '{}'",
        location.display()
    ));
    primary.sql("CREATE TABLE t TABLESPACE t AS SELECT 1 AS a");

    let (tablespace, wal) = (directory("space of pg2"), directory("wal"));
    let standby = scratch.node("pg2");
    let mut settings = (*standby.server.settings()).clone();
    settings.basebackup_options.arguments = vec![
        format!(
            "--tablespace-mapping={}={}",
            location.display(),
            tablespace.display()
        ),
        format!("--waldir={}", wal.display()),
        "--checkpoint=fast".into(),
    ];
    // The first copy loses its connection.
    let script = scratch.path("pg_basebackup");
    let text = format!(
        "#!/bin/sh\n[ \"$1\" = --version ] || [ -e {ran} ] || {{ touch {ran} '{}/1' '{}/1'; exit 1; }}\nexec {} \"$@\"\n",
        tablespace.display(),
        wal.display(),
        settings.binary("pg_basebackup").display(),
        ran = scratch.path("ran").display(),
    );
    std::fs::write(&script, text).unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o700)).unwrap();
    let script = script.display().to_string();
    settings.bin_names.insert("pg_basebackup".into(), script);
    standby.server.replace_settings(settings);

    let copy = async || {
        let request = ReplicaRequest {
            source: Some(primary.conninfo()),
            ..ReplicaRequest::default()
        };
        standby.server.create_replica(request, until()).await
    };
    copy().await.unwrap();
    standby.start(Some(&primary)).await;
    assert_eq!(standby.sql("SELECT a FROM t"), "1");
    standby.stop(StopMode::Fast).await;

    // An operator has emptied the data directory only. The files in the tablespace may belong to any server.
    std::fs::remove_dir_all(&standby.data_dir).unwrap();
    let error = copy().await.unwrap_err().to_string();
    assert!(error.contains("space of pg2"), "{error}");
    std::fs::remove_dir_all(&tablespace).unwrap();
    copy().await.unwrap();
    let old_wal = standby.server.old_wal(soon()).await;
    assert_eq!(old_wal, Some(scratch.path("wal.failed")));
    standby.start(Some(&primary)).await;
});

server_test!(
    following,
    a_stopped_primary_is_read_only_without_its_agent,
    {
        let scratch = Scratch::new();
        let primary = scratch.primary("pg1").await;
        let signal = primary.data_dir.join("standby.signal");
        let stop = async || {
            primary.stop(StopMode::Fast).await;
            primary.server.leave_read_only(soon()).await.unwrap();
        };
        stop().await;
        assert!(signal.exists());
        let seen = primary.observe().await;
        assert!(!seen.recovery_signal, "the agent takes it for a standby");
        primary.start(None).await;
        assert!(!signal.exists());
        primary.sql("CREATE TABLE t ()");

        stop().await;
        let pg_ctl = |arguments: &[&str]| {
            let pg_ctl = primary.server.settings().binary("pg_ctl");
            let mut command = std::process::Command::new(pg_ctl);
            command.arg("-w").arg("-D").arg(&primary.data_dir);
            let status = command.args(arguments).stdout(Stdio::null()).status();
            assert!(status.unwrap().success());
        };
        let log = scratch.path("by-hand.log").display().to_string();
        pg_ctl(&["start", "-l", &log]);
        assert_eq!(primary.sql("SELECT pg_is_in_recovery()"), "t");
        pg_ctl(&["stop"]);
        assert!(primary.observe().await.recovery_signal);
    }
);

/// PostgreSQL cuts it, replaces its umlaut, and separates it from the rest of a title by `: `.
const CLUSTER_NAME: &str =
    "Köln: the shop's: archiver-of-everything-that-happens-in-the-european-data-centers";

pub(crate) fn with_long_cluster_name(node: &Node) {
    let mut settings = (*node.server.settings()).clone();
    settings.scope = CLUSTER_NAME.into();
    let parameters = &mut settings.parameters;
    parameters.insert("cluster_name".into(), CLUSTER_NAME.into());
    for (name, value) in &mut settings.command_line {
        if name == "cluster_name" {
            *value = CLUSTER_NAME.into();
        }
    }
    node.server.replace_settings(settings);
}

async fn until_sql(node: &Node, condition: &str) {
    let deadline = soon();
    while node.sql(&format!("SELECT {condition}")) != "t" {
        assert!(Instant::now() < deadline, "{condition}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Begins a long report.
async fn report(node: &Node, table: &str) -> Child {
    let mut psql = node.psql(&format!(
        "SELECT count(*) FROM {table}; SELECT pg_sleep(600)"
    ));
    let report = psql
        .env("PGAPPNAME", table)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let report = report.spawn().unwrap();
    until_sql(node, &format!("{} = 1", sleeping(table))).await;
    report
}

fn sleeping(table: &str) -> String {
    format!(
        "(SELECT count(*) FROM pg_stat_activity WHERE application_name = '{table}' AND wait_event = 'PgSleep')"
    )
}

async fn until_startup_waits(node: &Node, event: &str) {
    let waits = format!(
        "EXISTS (SELECT FROM pg_stat_activity WHERE backend_type = 'startup' AND wait_event LIKE '{event}')"
    );
    until_sql(node, &waits).await;
}

server_test!(following, what_keeps_replay_from_ending_is_ended, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    for table in ["cleaned", "dropped", "untouched"] {
        primary.sql(&format!(
            "CREATE TABLE {table} AS SELECT generate_series(1, 1000) AS a"
        ));
    }
    primary.sql("ALTER SYSTEM SET max_standby_streaming_delay = -1");
    let standby = scratch.standby("pg2", &primary).await;
    with_long_cluster_name(&standby);
    standby.stop(StopMode::Fast).await;
    standby.start(Some(&primary)).await;
    let server = &standby.server;

    standby.sql("SELECT pg_wal_replay_pause()");
    assert!(server.resume_paused_replay(soon()).await.unwrap());
    assert!(!server.resume_paused_replay(soon()).await.unwrap());

    // Replay waits for a snapshot, and later for a lock.
    let mut reports = vec![report(&standby, "cleaned").await];
    primary.sql("DELETE FROM cleaned");
    primary.sql("VACUUM cleaned");
    until_startup_waits(&standby, "RecoveryConflict%").await;
    for table in ["dropped", "untouched"] {
        reports.push(report(&standby, table).await);
    }
    primary.sql("DROP TABLE dropped");
    let end = primary.sql("SELECT pg_current_wal_flush_lsn()");
    until_sql(&standby, &format!("pg_last_wal_receive_lsn() >= '{end}'")).await;

    server.promote(soon()).await.unwrap();
    server.wake_startup_process(false, soon()).await.unwrap();
    let seen = standby.observe().await;
    assert!(!seen.wal.unwrap().is_primary(), "nothing blocked it");
    let deadline = soon();
    while !standby.observe().await.wal.unwrap().is_primary() {
        assert!(Instant::now() < deadline, "it is still blocked");
        server.wake_startup_process(true, soon()).await.unwrap();
    }
    assert_eq!(standby.sql("SELECT to_regclass('dropped') IS NULL"), "t");
    for (table, left) in [("cleaned", "0"), ("dropped", "0"), ("untouched", "1")] {
        assert_eq!(
            standby.sql(&format!("SELECT {}", sleeping(table))),
            left,
            "{table}"
        );
    }
    // Recovery has ended: nothing is left to wake.
    server.wake_startup_process(true, soon()).await.unwrap();
    for mut report in reports {
        report.kill().unwrap();
        report.wait().unwrap();
    }
});

server_test!(following, a_pinned_page_does_not_block_a_promotion, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    primary
        .sql("CREATE TABLE pinned WITH (autovacuum_enabled = off) AS SELECT generate_series(1, 9)");
    primary.sql("BEGIN; INSERT INTO pinned VALUES (0); ROLLBACK");
    primary.sql("ALTER SYSTEM SET max_standby_streaming_delay = -1");
    let standby = scratch.standby("pg2", &primary).await;
    let mut psql = standby.psql("SELECT pg_sleep(600) FROM pinned");
    let mut reader = psql.env("PGAPPNAME", "pinned").spawn().unwrap();
    until_sql(&standby, &format!("{} = 1", sleeping("pinned"))).await;
    primary.sql("VACUUM pinned");
    primary.sql("CREATE TABLE later ()");
    until_startup_waits(&standby, "Buffer%").await;
    standby
        .until("the blocked replay", |seen| {
            seen.wal.as_ref().is_some_and(|wal| wal.replay_awaits_query)
        })
        .await;

    let (server, deadline) = (&standby.server, soon());
    server.promote(deadline).await.unwrap();
    while !standby.observe().await.wal.unwrap().is_primary() {
        assert!(Instant::now() < deadline, "it is still blocked");
        server.wake_startup_process(true, soon()).await.unwrap();
    }
    assert!(!reader.wait().unwrap().success());
});

server_test!(following, received_wal_is_reported_with_its_timeline, {
    let signal = |pid, signal| kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
    let scratch = Scratch::new();
    let former = scratch.primary("pg1").await;
    let successor = scratch.standby("pg2", &former).await;
    until_sql(
        &former,
        "EXISTS (SELECT FROM pg_stat_replication WHERE state = 'streaming')",
    )
    .await;
    former.stop(StopMode::Fast).await;
    successor.server.promote(soon()).await.unwrap();
    successor.until_primary().await;
    let history = |node: &Node| node.data_dir.join("pg_wal/00000002.history");
    std::fs::copy(history(&successor), history(&former)).unwrap();

    // Replay stops after it has requested the new timeline, and before any of that arrives.
    let postmaster = successor.pid().await;
    signal(postmaster, Signal::STOP);
    former.start(Some(&successor)).await;
    until_startup_waits(&former, "RecoveryWal%").await;
    let startup = former.sql("SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'");
    let startup = startup.parse().unwrap();
    signal(startup, Signal::STOP);
    signal(postmaster, Signal::CONT);
    let has_backlog = "pg_last_wal_receive_lsn() > pg_last_wal_replay_lsn()";
    until_sql(&former, has_backlog).await;
    // After an immediate stop, the WAL can end inside a record, and replay would never reach its end.
    successor.stop(StopMode::Fast).await;
    until_sql(&former, "NOT EXISTS (SELECT FROM pg_stat_wal_receiver)").await;

    let timeline = async || former.observe().await.wal.unwrap().timeline_in_use();
    let before_replay = timeline().await;
    signal(startup, Signal::CONT);
    until_sql(&former, &format!("NOT {has_backlog}")).await;
    assert_eq!([before_replay, timeline().await], [Some(Timeline(2)); 2]);
});

server_test!(following, the_startup_process_is_woken, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let standby = scratch.standby("pg2", &primary).await;
    // The startup process reads this setting only after a signal.
    standby.sql("ALTER SYSTEM SET recovery_min_apply_delay = '1h'");
    standby
        .server
        .wake_startup_process(false, soon())
        .await
        .unwrap();
    let deadline = soon();
    let delayed =
        "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'RecoveryApplyDelay')";
    while standby.sql(delayed) != "t" {
        assert!(Instant::now() < deadline, "it has not read its files");
        primary.sql("SELECT txid_current()");
        sleep(Duration::from_millis(20)).await;
    }
    // A delayed standby replays at once what it has, and is promoted.
    standby.server.promote(soon()).await.unwrap();
    standby.until_primary().await;
});
