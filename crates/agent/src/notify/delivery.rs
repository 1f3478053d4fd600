//! Runs `notify.command` with a message on its standard input.
//!
//! The command may contain a secret, and its output may repeat that. So the output is discarded, and errors name only the exit status.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use primacy_config::LocalConfig;
use primacy_model::{Problem, ProblemKind};
use rustix::process::{Pid, Signal, getpriority_process, kill_process_group, setpriority_pgrp};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::message::{Event, render};

/// Maximum time for the command. `primacy test-notification` waits 30 s for the result.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
pub(crate) enum DeliveryError {
    #[error("notify.command is not set")]
    Unset,
    #[error("notify.command could not be started ({0})")]
    Start(#[from] io::Error),
    #[error("notify.command has failed ({0})")]
    Status(ExitStatus),
    #[error("notify.command did not end within {} s, and was killed", COMMAND_TIMEOUT.as_secs())]
    Timeout,
}

/// Delivers messages, and keeps the problem of the last delivery.
#[derive(Clone, Default)]
pub(crate) struct Courier(watch::Sender<Option<Problem>>);

impl Courier {
    pub(crate) fn problem(&self) -> watch::Receiver<Option<Problem>> {
        self.0.subscribe()
    }

    pub(crate) async fn test(&self, config: &LocalConfig) -> Result<(), DeliveryError> {
        self.deliver(config, &[Event::Test]).await
    }

    pub(super) async fn deliver(
        &self,
        config: &LocalConfig,
        events: &[Event],
    ) -> Result<(), DeliveryError> {
        let (notify, name) = (config.notify.as_ref(), &config.name);
        let notify = notify.ok_or(DeliveryError::Unset)?;
        let input = render(notify.format, &config.scope, name, events);
        let result = run(notify.command.expose(), &input, COMMAND_TIMEOUT).await;
        let kind = ProblemKind::NotifyFails;
        self.0.send_replace(result.as_ref().err().map(|error| {
            let text = format!("{name} could not send a notification: {error}");
            Problem::new(kind, name, format!("{text}. {}", kind.short_remedy()))
        }));
        result
    }

    pub(super) fn forget_problem(&self) {
        self.0.send_if_modified(|it| it.take().is_some());
    }
}

pub(super) async fn run(line: &str, input: &str, limit: Duration) -> Result<(), DeliveryError> {
    let mut command = Command::new("/bin/sh");
    command
        .args(["-c", line])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0);
    // These variables have the agent's passwords, and its connection to systemd.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("PATRONI_") || text.starts_with("WATCHDOG_") || text == "NOTIFY_SOCKET"
        {
            command.env_remove(&name);
        }
    }
    let work = async {
        // Loading the shell can hang on a disk.
        let started = spawn_blocking(move || command.spawn().map(|it| (Group::new(it.id()), it)));
        let (group, mut child) = started.await.map_err(io::Error::other)??;
        if let Some(mut stdin) = child.stdin.take() {
            // The exit status decides, also if the command does not read its input.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
        let status = child.wait().await?;
        // `mail` may deliver in the background.
        std::mem::forget(group);
        match status.success() {
            true => Ok(()),
            false => Err(DeliveryError::Status(status)),
        }
    };
    (timeout(limit, work).await).unwrap_or(Err(DeliveryError::Timeout))
}

/// The processes of a command. Dropping the value kills them.
struct Group(Option<Pid>);

impl Group {
    /// Takes the agent's raised priority away from the group of this process.
    fn new(leader: Option<u32>) -> Self {
        let leader = leader.and_then(|it| Pid::from_raw(it.try_into().ok()?));
        if leader.is_some() && getpriority_process(None).is_ok_and(|nice| nice < 0) {
            let _ = setpriority_pgrp(leader, 0);
        }
        Group(leader)
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}
