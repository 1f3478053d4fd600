//! Starting, stopping, restarting.

use std::path::PathBuf;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use primacy_model::{ControlState, DataDirectory, Process, Readiness, Timeline};
use primacy_postgres::{
    Error, LocalAddress, ObserveOptions, Server, Settings, StartRequest, StartedState, StopEvent,
    StopMode, StopRequest, Stopped, WalMarker, kill_now, postmaster_death, relay_server_log,
    relay_server_log_by, start_error,
};
use tokio::sync::mpsc;

use crate::scratch::{LONG, Node, Scratch, free_port, mode, soon, until};
use crate::server_test;

server_test!(life, a_server_from_initdb_to_the_end, {
    let scratch = Scratch::new();
    let node = scratch.node("pg1");
    assert_eq!(
        node.server.check(soon()).await.unwrap() / 10_000,
        node.server.binaries_version(soon()).await.unwrap()
    );
    let seen = node.observe().await;
    assert_eq!(seen.data_directory, DataDirectory::Empty);
    assert_eq!(seen.process, Process::Absent);
    assert!(seen.control.is_none());

    let initialized = node.server.initdb(&[], until()).await.unwrap();
    let seen = node.observe().await;
    assert_eq!(seen.data_directory, DataDirectory::Valid);
    assert_eq!(seen.control.unwrap().state, ControlState::ShutDown);
    assert_eq!(seen.system_identifier, initialized.system_identifier);
    assert!(seen.major_version.is_some());

    let started = node.start(None).await;
    assert_eq!(started.state, StartedState::Ready);
    assert_eq!(started.raised, []);
    let seen = node.observe().await;
    assert_eq!(seen.process, Process::Running(started.identity));
    assert_eq!(seen.readiness, Readiness::Accepting);
    assert_eq!(seen.system_identifier, initialized.system_identifier);
    let wal = seen.wal.unwrap();
    assert_eq!(wal.timeline, Some(Timeline(1)));
    assert!(wal.flush_lsn.known().is_some());
    assert!(wal.postmaster_start_time.is_some());
    assert_eq!(wal.slots, Some(vec![]));
    assert_eq!(wal.synchronous_commit, "on");

    // These backups let a copy of the data directory restore configuration files that are stored elsewhere.
    for name in [
        "postgresql.conf",
        "postgresql.base.conf",
        "pg_hba.conf",
        "pg_ident.conf",
    ] {
        let read = |name: &str| std::fs::read_to_string(node.data_dir.join(name)).unwrap();
        assert_eq!(read(&format!("{name}.backup")), read(name), "{name}");
    }

    // The postmaster has its own session, is not a child of this process, and inherits none of its open files.
    let process = procfs::process::Process::new(started.identity.pid).unwrap();
    let stat = process.stat().unwrap();
    assert_ne!(stat.ppid, std::process::id() as i32);
    assert_ne!(
        stat.session,
        procfs::process::Process::myself()
            .unwrap()
            .stat()
            .unwrap()
            .session
    );
    let command_line = process.cmdline().unwrap();
    assert_eq!(
        command_line[1..3],
        ["-D".to_owned(), node.data_dir.display().to_string()]
    );
    assert_eq!(
        command_line[3],
        format!("--config-file={}/postgresql.conf", node.data_dir.display())
    );
    assert!(command_line[4].starts_with("--listen_addresses="));
    let own_stdout = std::fs::read_link("/proc/self/fd/1").unwrap();
    for fd in process.fd().unwrap().flatten() {
        let target = std::fs::read_link(format!("/proc/{}/fd/{}", started.identity.pid, fd.fd));
        let null = own_stdout.as_os_str() == "/dev/null";
        assert!(
            null || target.ok() != Some(own_stdout.clone()),
            "descriptor {} is our stdout",
            fd.fd
        );
    }
    assert_eq!(mode(&node.data_dir.join("pg_hba.conf")), 0o600);

    // Another agent takes over, without a restart.
    let other = Server::new((*node.server.settings()).clone());
    let again = other.start(StartRequest::default()).await.unwrap();
    assert_eq!(again.identity, started.identity);

    let (events, mut seen) = mpsc::channel(8);
    let request = StopRequest {
        mode: StopMode::Fast,
        checkpoint: true,
        timeout: Some(LONG),
        events: Some(events),
    };
    let stopped = other.stop(request).await.unwrap();
    assert_eq!(
        stopped,
        Stopped {
            was_running: true,
            mode: Some(StopMode::Fast)
        }
    );
    let control = node.server.control_file(soon()).await.unwrap().data;
    assert_eq!(control.state, ControlState::ShutDown);
    let checkpoint = StopEvent::CheckpointWritten {
        checkpoint_lsn: control.checkpoint_lsn,
        previous_lsn: Some(control.checkpoint_lsn),
        timeline: Some(Timeline(1)),
    };
    for expected in [StopEvent::NoBackends, checkpoint, StopEvent::Stopped] {
        assert_eq!(seen.recv().await, Some(expected));
    }
    assert_eq!(node.observe().await.process, Process::Absent);

    // Restart, and the other modes.
    for mode in [StopMode::Smart, StopMode::Immediate] {
        node.start(None).await;
        assert!(node.observe().await.wal.is_some());
        node.stop(mode).await;
        assert_eq!(node.observe().await.process, Process::Absent);
    }
    let request = StopRequest {
        mode: StopMode::Fast,
        checkpoint: true,
        timeout: Some(LONG),
        events: None,
    };
    let stopped = node.server.stop(request).await.unwrap();
    assert_eq!(
        stopped,
        Stopped {
            was_running: false,
            mode: None
        }
    );
});

server_test!(
    life,
    a_fast_stop_ends_clients_and_a_stuck_one_is_escalated,
    {
        let scratch = Scratch::new();
        let node = scratch.primary("pg1").await;
        let stuck = node.pid().await;
        let pid: i32 = node
            .sql("SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
            .parse()
            .unwrap();
        // A suspended checkpointer blocks a fast shutdown.
        let stop = nix::sys::signal::Signal::SIGSTOP;
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), stop).unwrap();
        let (events, mut seen) = mpsc::channel(8);
        let timeout = Some(Duration::from_secs(2));
        let request = StopRequest {
            mode: StopMode::Fast,
            checkpoint: false,
            timeout,
            events: Some(events),
        };
        let stopped = node.server.stop(request).await.unwrap();
        assert!(stopped.was_running);
        assert_ne!(stopped.mode, Some(StopMode::Fast));
        assert_eq!(seen.recv().await, Some(StopEvent::NoBackends));
        assert_eq!(seen.recv().await, Some(StopEvent::Stopped));
        assert_eq!(
            node.observe().await.control.unwrap().state,
            ControlState::InProduction
        );
        assert!(!std::path::Path::new(&format!("/proc/{stuck}/exe")).exists());
    }
);

server_test!(life, a_server_that_cannot_start_says_why, {
    let scratch = Scratch::new();
    let node = scratch.node("pg1");
    node.server.initdb(&[], until()).await.unwrap();
    let mut settings = (*node.server.settings()).clone();
    settings.parameters.insert("work_mem".into(), "much".into());
    node.server.replace_settings(settings);
    match node.server.start(StartRequest::default()).await {
        Err(Error::Exited { detail }) => assert!(detail.contains("work_mem"), "{detail}"),
        other => panic!("{other:?}"),
    }
    let mut settings = (*node.server.settings()).clone();
    settings.bin_dir = Some("/no/such/directory".into());
    node.server.replace_settings(settings);
    let error = node.server.check(soon()).await.unwrap_err().to_string();
    assert!(error.contains("/no/such/directory/postgres"), "{error}");
});

server_test!(life, a_server_is_found_although_its_port_setting_changed, {
    let scratch = Scratch::new();
    let node = scratch.primary("pg1").await;
    let old = node.server.settings();
    let mut settings = (*old).clone();
    settings.port = free_port();
    settings.listen_addresses = "127.0.0.1,127.0.0.2".into();
    settings.local = LocalAddress::Tcp("127.0.0.2".into());
    settings.local_replication = LocalAddress::Unix(scratch.path("elsewhere"));
    let (port, addresses) = (settings.port.to_string(), settings.listen_addresses.clone());
    settings.command_line[0].1 = addresses.clone();
    settings.command_line[1].1 = port.clone();
    settings.parameters.insert("port".into(), port);
    settings
        .parameters
        .insert("listen_addresses".into(), addresses);
    // Simulate a newly started agent.
    let server = Server::new(settings.clone());
    server.replace_settings(settings.clone());
    let seen = server.observe(ObserveOptions::default(), soon()).await;
    assert_eq!(seen.readiness, Readiness::Accepting);
    assert!(seen.wal.is_some());
    assert!(server.listens_elsewhere());
    assert_eq!(server.settings().port, old.port);
    assert_eq!(
        server.settings().local_replication,
        LocalAddress::Unix(scratch.path(""))
    );

    node.stop(StopMode::Fast).await;
    let started = server.start(StartRequest::default()).await.unwrap();
    assert_eq!(started.state, StartedState::Ready);
    let seen = server.observe(ObserveOptions::default(), soon()).await;
    assert!(seen.wal.is_some());
    assert!(!server.listens_elsewhere());
    assert_eq!(server.settings().port, settings.port);
});

server_test!(life, a_server_is_found_after_the_clock_was_set, {
    let scratch = Scratch::new();
    let node = scratch.primary("pg1").await;
    let process = node.observe().await.process;
    assert!(process.is_alive());
    // Simulate a clock that was set forward by an hour after the start.
    let pid_file = node.data_dir.join("postmaster.pid");
    let text = std::fs::read_to_string(&pid_file).unwrap();
    let started = text.lines().nth(2).unwrap();
    let earlier = (started.parse::<i64>().unwrap() - 3600).to_string();
    std::fs::write(&pid_file, text.replacen(started, &earlier, 1)).unwrap();
    std::os::unix::fs::symlink(scratch.path(""), scratch.path("link")).unwrap();
    let up = std::env::current_dir().unwrap();
    let up = up.components().skip(1).map(|_| "..");
    let from_here: PathBuf = up.collect();
    let root = node.data_dir.strip_prefix("/").unwrap();
    for spelling in [
        node.data_dir.clone(),
        scratch.path("link/pg1/"),
        from_here.join(root),
    ] {
        let mut settings = scratch.settings("pg1");
        settings.data_dir = spelling.clone();
        let server = Server::new(settings);
        let seen = server.observe(ObserveOptions::default(), soon()).await;
        assert_eq!(seen.process, process, "{}", spelling.display());
        assert_eq!(server.kill_leftovers(soon()).await.unwrap(), 0);
    }

    // A copied `postmaster.pid` does not make the server belong to the copy.
    let copy = scratch.settings("copy");
    std::fs::create_dir(&copy.data_dir).unwrap();
    std::fs::copy(&pid_file, copy.data_dir.join("postmaster.pid")).unwrap();
    let server = Server::new(copy);
    let seen = server.observe(ObserveOptions::default(), soon()).await;
    assert_eq!(seen.process, Process::Absent);

    // The server is still recognized after its PID file is deleted.
    std::fs::remove_file(&pid_file).unwrap();
    assert_eq!(node.observe().await.process, process);
    assert_eq!(node.server.kill_leftovers(soon()).await.unwrap(), 0);
    assert_eq!(node.sql("SELECT 1"), "1");
});

server_test!(life, a_postmaster_begins_once_everybody_knows_of_it, {
    let scratch = Scratch::new();
    let node = scratch.node("pg1");
    node.server.initdb(&[], until()).await.unwrap();
    let pid_file = node.data_dir.join("postmaster.pid");
    for may_begin in [false, true] {
        let (sender, mut spawned) = mpsc::unbounded_channel();
        let request = StartRequest {
            spawned: Some(sender),
            timeout: Some(LONG),
            ..StartRequest::default()
        };
        let server = node.server.clone();
        let start = tokio::spawn(async move { server.start(request).await });
        let spawning = spawned.recv().await.unwrap();
        let waits = procfs::process::Process::new(spawning.identity.pid).unwrap();
        assert_eq!(
            waits.stat().unwrap().starttime,
            spawning.identity.start_ticks
        );
        assert_ne!(waits.exe().unwrap().file_name().unwrap(), "postgres");
        assert!(!pid_file.exists());
        if may_begin {
            spawning.begin.send(()).unwrap();
            assert_eq!(start.await.unwrap().unwrap().identity, spawning.identity);
            assert_eq!(waits.exe().unwrap().file_name().unwrap(), "postgres");
        } else {
            drop(spawning.begin);
            start.await.unwrap().unwrap_err();
            let ended = postmaster_death(spawning.identity);
            tokio::time::timeout(LONG, ended).await.unwrap();
            assert!(!pid_file.exists());
        }
    }
});

server_test!(life, crash_recovery_brings_a_clean_end, {
    let scratch = Scratch::new();
    let node = scratch.primary("pg1").await;
    node.sql("CREATE TABLE t AS SELECT 1 AS a");
    node.stop(StopMode::Immediate).await;
    assert_eq!(
        node.observe().await.control.unwrap().state,
        ControlState::InProduction
    );
    node.server.crash_recovery(until()).await.unwrap();
    assert_eq!(
        node.observe().await.control.unwrap().state,
        ControlState::ShutDown
    );
    node.start(None).await;
    assert_eq!(node.sql("SELECT a FROM t"), "1");
    assert!(node.server.crash_recovery(until()).await.is_err());
});

#[test]
fn nothing_runs_as_root() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let scratch = Scratch::new();
    let node = scratch.node("pg1");
    let error = runtime.block_on(node.server.check(soon())).unwrap_err();
    assert!(matches!(error, Error::RunningAsRoot { .. }), "{error}");
}

server_test!(
    life,
    a_promotion_that_outlives_its_agent_is_known_to_the_next_one,
    {
        let scratch = Scratch::new();
        let primary = scratch.primary("pg1").await;
        let (standby, end) = standby_that_is_being_promoted(&scratch, &primary).await;
        let next = Server::new((*standby.server.settings()).clone());
        let seen = next.observe(ObserveOptions::default(), soon()).await;
        assert!(seen.promoting && !seen.wal.unwrap().is_primary());

        std::fs::write(&end, "").unwrap();
        standby.until_primary().await;
        let seen = next.observe(ObserveOptions::default(), soon()).await;
        assert!(!seen.promoting && seen.wal.unwrap().is_primary());
        assert!(!standby.data_dir.join("primacy.promoting").exists());
    }
);

server_test!(
    life,
    w1_a_standby_that_was_a_primary_is_known_to_the_next_agent,
    {
        let scratch = Scratch::new();
        let primary = scratch.primary("pg1").await;
        let standby = scratch.standby("pg2", &primary).await;
        assert!(!primary.observe().await.former_primary && !standby.observe().await.former_primary);

        // The former primary is marked after either shutdown mode, and the marker survives a restart.
        for mode in [StopMode::Immediate, StopMode::Fast] {
            primary.stop(mode).await;
            primary.start(Some(&standby)).await;
            let next = Server::new((*primary.server.settings()).clone());
            let seen = next.observe(ObserveOptions::default(), soon()).await;
            assert!(seen.former_primary, "{mode:?}: {seen:?}");
        }
        let marker = WalMarker::FormerPrimary;
        primary.server.unmark_wal(marker, soon()).await.unwrap();
        primary.stop(StopMode::Fast).await;
        primary.start(Some(&standby)).await;
        assert!(!primary.observe().await.former_primary);
    }
);

server_test!(life, a_promotion_ends_with_its_postmaster, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let (standby, end) = standby_that_is_being_promoted(&scratch, &primary).await;
    standby.stop(StopMode::Immediate).await;
    std::fs::write(&end, "").unwrap();
    assert!(standby.data_dir.join("primacy.promoting").exists());
    standby.start(Some(&primary)).await;
    let seen = standby.observe().await;
    assert!(!seen.promoting && !seen.wal.unwrap().is_primary());
});

/// Returns a standby whose promotion finishes when the returned file is created.
async fn standby_that_is_being_promoted(scratch: &Scratch, of: &Node) -> (Node, PathBuf) {
    let standby = scratch.standby("pg2", of).await;
    assert!(!standby.observe().await.promoting);
    let end = scratch.path("end");
    let command = format!("until [ -e {} ]; do sleep 0.1; done", end.display());
    standby.sql(&format!(
        "ALTER SYSTEM SET recovery_end_command = '{command}'"
    ));
    standby.server.reload(soon()).await.unwrap();
    let in_force = || standby.sql("SHOW recovery_end_command") == command;
    standby.until("the command", |_| in_force()).await;
    standby.server.promote(soon()).await.unwrap();
    assert!(standby.observe().await.promoting);
    (standby, end)
}

/// Not a test: the process that copies the log of a server, as `primacy agent` starts it.
#[test]
fn relay() {
    if std::env::var_os("PRIMACY_RELAY").is_some() {
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(async { relay_server_log().unwrap() });
    }
}

/// Relays the log of this process's servers to its standard error.
fn copy_log(settings: &mut Settings) {
    let executable = std::env::current_exe().unwrap().display().to_string();
    relay_server_log_by(Box::leak(Box::new([
        "/usr/bin/env",
        "PRIMACY_RELAY=1",
        &*String::leak(executable),
        "--exact",
        "life::relay",
        "--nocapture",
    ])));
    settings.server_log = None;
}

fn parent(pid: i32) -> i32 {
    let process = procfs::process::Process::new(pid).unwrap();
    process.stat().unwrap().ppid
}

server_test!(life, a_failed_start_is_explained_by_the_end_of_the_log, {
    let scratch = Scratch::new();
    let node = scratch.node("pg1");
    node.server.initdb(&[], until()).await.unwrap();
    let mut working = (*node.server.settings()).clone();
    copy_log(&mut working);
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    for (changes, reason) in [
        (vec![("shared_preload_libraries", "nosuch")], "\"nosuch\""),
        (vec![("ssl", "on"), ("ssl_cert_file", "no.crt")], "no.crt"),
        // The collector takes over before PostgreSQL listens.
        (
            vec![("logging_collector", "on"), ("port", &port)],
            "127.0.0.1",
        ),
    ] {
        let mut settings = working.clone();
        for (name, value) in changes {
            settings.parameters.insert(name.into(), value.into());
            for (given, old) in &mut settings.command_line {
                if given == name {
                    *old = value.into();
                }
            }
        }
        node.server.replace_settings(settings);
        match node.server.start(StartRequest::default()).await {
            Err(Error::Exited { detail }) => assert!(detail.contains(reason), "{detail}"),
            other => panic!("{reason}: {other:?}"),
        }
    }

    // A server does not depend on the process that copies its log, nor on its agent.
    node.server.replace_settings(working);
    let started = node.start(None).await;
    let log = std::fs::read_link(format!("/proc/{}/fd/2", started.identity.pid)).unwrap();
    let reads =
        |pid: &i32| std::fs::read_link(format!("/proc/{pid}/fd/0")).ok() == Some(log.clone());
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    let relay = processes
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .find(reads)
        .expect("a process that reads the log");
    assert_eq!(parent(relay), std::process::id() as i32);
    for signal in [Signal::SIGTERM, Signal::SIGHUP, Signal::SIGKILL] {
        kill(Pid::from_raw(relay), signal).unwrap();
        let noise =
            "DO $$ BEGIN FOR i IN 1..3000 LOOP RAISE LOG '%', repeat('x', 100); END LOOP; END $$";
        node.sql(noise);
    }
    node.stop(StopMode::Fast).await;
});

server_test!(
    life,
    a_value_that_postgresql_cannot_start_with_does_not_keep_it_down,
    {
        let scratch = Scratch::new();
        let node = scratch.primary("pg1").await;
        node.server.remember_working_settings(soon()).await;
        let working = (*node.server.settings()).clone();
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port().to_string();
        for (name, value, shown) in [
            ("shared_preload_libraries", "nosuch", ""),
            ("shared_buffers", "8000GB", "128MB"),
            ("ssl", "on", "off"),
            ("port", &port, &working.port.to_string()),
        ] {
            node.stop(StopMode::Fast).await;
            let mut settings = working.clone();
            settings.parameters.insert(name.into(), value.into());
            if name == "port" {
                settings.port = value.parse().unwrap();
                let given = settings.command_line.iter_mut();
                given
                    .filter(|(given, _)| given == name)
                    .for_each(|(_, old)| *old = value.into());
            }
            node.server.replace_settings(settings);
            let started = node.start(None).await;
            let older: Vec<_> = started
                .raised
                .iter()
                .map(|older| older.name.as_str())
                .collect();
            assert_eq!(older, [name], "{:?}", started.raised);
            assert_eq!(started.raised[0].configured, value);
            assert_eq!(node.sql(&format!("SHOW {name}")), shown);
            assert!(start_error().is_some(), "{name}");
        }

        // A parameter of an extension.
        node.stop(StopMode::Fast).await;
        let mut extended = working.clone();
        extended.parameters.insert(
            "shared_preload_libraries".into(),
            "pg_stat_statements".into(),
        );
        node.server.replace_settings(extended.clone());
        node.start(None).await;
        node.server.remember_working_settings(soon()).await;
        node.stop(StopMode::Fast).await;
        extended
            .parameters
            .insert("pg_stat_statements.max".into(), "1000000000".into());
        node.server.replace_settings(extended);
        node.start(None).await;
        assert_eq!(node.sql("SHOW pg_stat_statements.max"), "5000");

        // The fallback also works for `ALTER SYSTEM`, and after a restart of the agent.
        node.server.replace_settings(working.clone());
        node.sql("ALTER SYSTEM SET max_wal_size = '2GB'");
        node.sql("ALTER SYSTEM SET shared_preload_libraries = 'nosuch'");
        node.stop(StopMode::Fast).await;
        let other = Server::new(working);
        let started = other.start(StartRequest::default()).await.unwrap();
        assert_eq!(started.state, StartedState::Ready);
        assert_eq!(node.sql("SHOW max_wal_size"), "2GB");
        node.sql("ALTER SYSTEM RESET ALL");
        node.stop(StopMode::Fast).await;
        assert_eq!(
            other.start(StartRequest::default()).await.unwrap().raised,
            []
        );
        assert_eq!(start_error(), None);
    }
);

server_test!(
    life,
    a_killed_postmaster_that_is_not_reaped_blocks_no_start,
    {
        // Killed postmasters stay zombies, as in a container whose first process reaps no orphans.
        nix::sys::prctl::set_child_subreaper(true).unwrap();
        let scratch = Scratch::new();
        let node = scratch.primary("pg1").await;
        let crash = async || {
            let postmaster = node.observe().await.process.postmaster().unwrap();
            kill_now(postmaster).unwrap();
            postmaster_death(postmaster).await;
        };
        crash().await;
        node.start(None).await;

        // Crash recovery removes `postmaster.pid`, but not the lock file of the socket.
        crash().await;
        node.server.crash_recovery(until()).await.unwrap();
        node.start(None).await;

        // So does a start that fails before the fallback.
        node.server.remember_working_settings(soon()).await;
        node.sql("ALTER SYSTEM SET shared_preload_libraries = 'nosuch'");
        crash().await;
        assert_eq!(node.start(None).await.state, StartedState::Ready);
    }
);

server_test!(life, the_socket_of_another_server_is_not_taken, {
    let scratch = Scratch::new();
    let owner = scratch.primary("pg1").await;
    let node = scratch.node("pg2");
    node.server.initdb(&[], until()).await.unwrap();
    let mut settings = (*node.server.settings()).clone();
    settings.port = owner.server.settings().port;
    settings.command_line = vec![
        ("port".into(), settings.port.to_string()),
        ("listen_addresses".into(), String::new()),
    ];
    // The readiness check must not reach the other server.
    settings.local = LocalAddress::Unix(scratch.path("nowhere"));
    node.server.replace_settings(settings);
    match node.server.start(StartRequest::default()).await {
        Err(Error::Exited { detail }) => assert!(detail.contains("lock file"), "{detail}"),
        other => panic!("{other:?}"),
    }
    assert_eq!(
        owner.sql("SHOW data_directory"),
        owner.data_dir.display().to_string()
    );
});

server_test!(
    life,
    postgresqls_files_do_not_move_what_the_agent_relies_on,
    {
        let scratch = Scratch::new();
        let node = scratch.node("pg1");
        node.server.initdb(&[], until()).await.unwrap();
        let append = |file: &str, text: &str| {
            let path = node.data_dir.join(file);
            let old = std::fs::read_to_string(&path).unwrap_or_default();
            std::fs::write(path, old + text).unwrap();
        };
        let pid_file = scratch.path("external.pid");
        append(
            "postgresql.conf",
            &format!(
                "data_directory = '/no/such/directory'\nport = 1\ninclude 'more.conf'\nexternal_pid_file = '{}'\n",
                pid_file.display()
            ),
        );
        append(
            "more.conf",
            "hba_file = '/no/such/hba'\nident_file = '/no/such/ident'\n",
        );
        append(
            "postgresql.auto.conf",
            "hba_file = '/no/such/hba'\nport = '2'\n",
        );
        let started = node.start(None).await;
        let settings = node.server.settings();
        let place = node.data_dir.display().to_string();
        for (name, value) in [
            ("data_directory", place.clone()),
            ("hba_file", format!("{place}/pg_hba.conf")),
            ("ident_file", format!("{place}/pg_ident.conf")),
            ("port", settings.port.to_string()),
        ] {
            assert_eq!(node.sql(&format!("SHOW {name}")), value);
        }
        assert_eq!(node.pid().await, started.identity.pid);
        node.stop(StopMode::Fast).await;
    }
);

server_test!(life, newer_data_in_another_directory_is_not_lost, {
    let scratch = Scratch::new();
    let old = scratch.primary("old").await;
    old.stop(StopMode::Fast).await;
    let mut settings = (*old.server.settings()).clone();
    let moved = scratch.path("new");
    let copied = std::process::Command::new("cp")
        .arg("-a")
        .args([&old.data_dir, &moved])
        .status();
    assert!(copied.unwrap().success());
    let base = moved.join("postgresql.base.conf");
    let text = std::fs::read_to_string(&base).unwrap();
    let place = old.data_dir.display();
    std::fs::write(&base, format!("{text}data_directory = '{place}'\n")).unwrap();

    // As after a start by an agent that did not override the file.
    let identity = old.start(None).await.identity;
    old.sql("CREATE TABLE written_since AS SELECT 1 AS a");
    let options = format!("postgres \"-D\" \"{}\"\n", moved.display());
    std::fs::write(old.data_dir.join("postmaster.opts"), options).unwrap();

    settings.data_dir = moved.clone();
    settings.config_dir = moved.clone();
    let new = Node {
        data_dir: moved,
        server: Server::new(settings),
    };
    for _ in 0..2 {
        let error = new
            .server
            .start(StartRequest::default())
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("has newer data than"), "{error}");
    }
    // The old server must be stopped: no agent would fence it after a failover.
    postmaster_death(identity).await;
});
