//! A server that runs and does not answer.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use primacy_model::Process;
use primacy_postgres::{StopMode, StopRequest};

use crate::scratch::{Scratch, soon};
use crate::server_test;

server_test!(hanging, a_session_that_answers_late_is_used_again, {
    let scratch = Scratch::new();
    let node = scratch.primary("pg1").await;
    let seen = node.until("a session", |it| it.wal.is_some()).await;
    let postmaster = Pid::from_raw(seen.process.postmaster().unwrap().pid);
    let sql = "SELECT pid FROM pg_stat_activity WHERE application_name = 'Patroni heartbeat' ORDER BY backend_start DESC LIMIT 1";
    let backend = Pid::from_raw(node.sql(sql).parse().unwrap());
    // As on a saturated host, no login ends in time.
    kill(postmaster, Signal::SIGSTOP).unwrap();
    kill(backend, Signal::SIGSTOP).unwrap();
    let deadline = tokio::time::Instant::now() + Duration::from_secs(1);
    let late = node.server.standby_connections(deadline).await;
    kill(backend, Signal::SIGCONT).unwrap();
    // The first query may already have begun a login.
    let mut answer = node.server.standby_connections(soon()).await;
    if answer.is_err() {
        answer = node.server.standby_connections(soon()).await;
    }
    kill(postmaster, Signal::SIGCONT).unwrap();
    assert!(late.is_err() && answer.is_ok(), "{late:?} {answer:?}");
});

server_test!(
    hanging,
    w6_a_stopped_postmaster_is_noticed_and_can_be_stopped,
    {
        let scratch = Scratch::new();
        let node = scratch.primary("pg1").await;
        let Process::Running(identity) = node.observe().await.process else {
            panic!("it runs");
        };
        let pid = Pid::from_raw(identity.pid);
        let prober = node.server.clone();
        let probing = tokio::spawn(async move { prober.probe(|| {}).await });
        kill(pid, Signal::SIGSTOP).unwrap();
        let seen = node
            .until("the hang, and nothing else", |seen| {
                let probes = &seen.probes;
                probes.connection.is_some() && probes.query.is_none() && probes.disk.is_none()
            })
            .await;
        assert!(
            seen.wal.is_some(),
            "the session that was open before still answers"
        );
        kill(pid, Signal::SIGCONT).unwrap();
        node.until("an answer", |seen| seen.probes.is_answered())
            .await;

        kill(pid, Signal::SIGSTOP).unwrap();
        let stopped = node
            .server
            .stop(StopRequest {
                mode: StopMode::Immediate,
                checkpoint: false,
                timeout: Some(Duration::from_secs(1)),
                events: None,
            })
            .await
            .unwrap();
        assert_eq!(stopped.mode, None, "it took SIGKILL");
        assert_eq!(node.observe().await.process, Process::Absent);
        probing.abort();
    }
);
