//! Runs external programs with a deadline and logs their output. Cancellation kills the whole process tree.

use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use itertools::Itertools;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use crate::process::{postmaster, priority};
use crate::{Credentials, Settings};

/// Maximum time for a program to exit after SIGTERM.
const TERM_GRACE: Duration = Duration::from_secs(3);
/// Maximum time to read output after a program has exited. A background child may keep the pipe open.
const OUTPUT_GRACE: Duration = Duration::from_millis(500);
/// Lines kept for error texts.
const TAIL_LINES: usize = 12;
/// Maximum bytes captured per stream. The longest output that a caller needs is that of `postgres --describe-config`.
const CAPTURE_LIMIT: usize = 4 << 20;

/// The deadline and the cancellation token of an operation.
#[derive(Clone, Debug)]
pub struct OperationLimit {
    pub deadline: Instant,
    /// Stops the operation as soon as possible and kills the processes that it started.
    pub cancel: CancellationToken,
}

impl OperationLimit {
    /// Creates a limit with only a deadline.
    pub fn deadline(deadline: Instant) -> Self {
        OperationLimit {
            deadline,
            cancel: CancellationToken::new(),
        }
    }
}

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The program is missing or not executable.
    #[error("cannot run {program}; check {}", spawn_suspect(.source))]
    Spawn {
        program: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The exit status was not 0.
    #[error("{program} failed ({status}): {output}")]
    Failed {
        program: PathBuf,
        /// `exit status: 1`, `signal: 9`.
        status: String,
        /// The last lines it printed.
        output: String,
    },
    #[error("{program} did not end in time and was killed")]
    Deadline { program: PathBuf },
    #[error("{program} was cancelled")]
    Cancelled { program: PathBuf },
    #[error("cannot split the command {0:?} into words")]
    Words(String),
}

fn spawn_suspect(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::WouldBlock => "the process limit (`ulimit -u`, TasksMax)",
        _ => "postgresql.bin_dir or the configured command",
    }
}

/// The exit status and the captured output of a program.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

type OnLine<'a> = Box<dyn FnMut(&str) + Send + 'a>;

/// A program about to be run.
pub(crate) struct Run<'a> {
    program: PathBuf,
    command: Command,
    quiet: bool,
    detached: bool,
    pid: Option<oneshot::Sender<i32>>,
    on_stdout_line: Option<OnLine<'a>>,
    on_stderr_line: Option<OnLine<'a>>,
}

impl<'a> Run<'a> {
    /// Prepares a program that inherits the agent's environment, except for configuration and secrets.
    pub(crate) fn new(program: impl AsRef<Path>) -> Self {
        let program = program.as_ref().to_path_buf();
        let mut command = Command::new(&program);
        for (name, value) in std::env::vars_os() {
            if is_withheld(&name, &value) {
                command.env_remove(name);
            }
        }
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0);
        Run {
            program,
            command,
            quiet: false,
            detached: false,
            pid: None,
            on_stdout_line: None,
            on_stderr_line: None,
        }
    }

    /// Splits a configured command into shell words. It runs without a shell.
    pub(crate) fn words(command: &str) -> Result<Self, CommandError> {
        let words = shell_words::split(command)
            .ok()
            .filter(|words| !words.is_empty());
        let words = words.ok_or_else(|| CommandError::Words(command.to_owned()))?;
        Ok(Run::new(&words[0]).args(&words[1..]))
    }

    pub(crate) fn arg(mut self, arg: impl AsRef<OsStr>) -> Self {
        self.command.arg(arg);
        self
    }

    pub(crate) fn args(mut self, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        self.command.args(args);
        self
    }

    pub(crate) fn env(mut self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.command.env(name, value);
        self
    }

    /// Passes the Kerberos service name to libpq, because connection strings made by operators or scripts omit it.
    pub(crate) fn kerberos(self, settings: &Settings) -> Self {
        match &settings.krbsrvname {
            Some(name) => self.env("PGKRBSRVNAME", name),
            None => self,
        }
    }

    /// Hides the variables that would send libpq to another server, or change its sessions.
    pub(crate) fn without_libpq_variables(mut self) -> Self {
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"PG") {
                self.command.env_remove(name);
            }
        }
        self
    }

    /// Hides the variables that would change the login of this role.
    pub(crate) fn logs_in_as(mut self, role: &Credentials) -> Self {
        for (name, _) in login_variables(role) {
            self.command.env_remove(name);
        }
        self
    }

    /// Requests English messages, so that they can be parsed.
    pub(crate) fn c_locale(self) -> Self {
        self.env("LANG", "C").env("LC_ALL", "C")
    }

    /// Logs the output at debug level, for programs that run often.
    pub(crate) fn quiet(mut self) -> Self {
        self.quiet = true;
        self
    }

    pub(crate) fn current_dir(mut self, directory: &Path) -> Self {
        self.command.current_dir(directory);
        self
    }

    /// Keeps the program running when the future is dropped. It writes to the agent's standard error, because it must not depend on a pipe
    /// to this process.
    pub(crate) fn detached(mut self) -> Self {
        use std::os::fd::AsFd;
        for set in [Command::stdout::<Stdio>, Command::stderr::<Stdio>] {
            let stderr = std::io::stderr().as_fd().try_clone_to_owned();
            set(
                &mut self.command,
                stderr.map_or_else(|_| Stdio::null(), Stdio::from),
            );
        }
        self.detached = true;
        self
    }

    pub(crate) fn report_pid(mut self, to: oneshot::Sender<i32>) -> Self {
        self.pid = Some(to);
        self
    }

    pub(crate) fn program(&self) -> &Path {
        &self.program
    }

    /// Passes the standard output to the callback, in place of the log and of [`Output`].
    pub(crate) fn on_stdout_line(mut self, callback: impl FnMut(&str) + Send + 'a) -> Self {
        self.on_stdout_line = Some(Box::new(callback));
        self
    }

    pub(crate) fn on_stderr_line(mut self, callback: impl FnMut(&str) + Send + 'a) -> Self {
        self.on_stderr_line = Some(Box::new(callback));
        self
    }

    /// Runs the program and fails unless it exits with 0.
    pub(crate) async fn success(self, until: &OperationLimit) -> Result<Output, CommandError> {
        let program = self.program.clone();
        self.output(until).await?.success(program)
    }

    /// Runs the program and returns its output, whatever the exit status. Kills the whole process tree at the deadline, on cancellation,
    /// and when the future is dropped.
    pub(crate) async fn output(mut self, until: &OperationLimit) -> Result<Output, CommandError> {
        let program = self.program.clone();
        if until.cancel.is_cancelled() {
            return Err(CommandError::Cancelled { program });
        }
        self.command.kill_on_drop(!self.detached);
        // The program may already have children when this future learns of it, or is dropped.
        let detached = self.detached;
        let with_tree = move |child: Child| {
            let pid = child.id().filter(|_| !detached).map_or(0, |pid| pid as i32);
            (Tree { pid }, child)
        };
        let spawned = tokio::select! {
            spawned = spawn_as(self.command, with_tree) => spawned,
            () = until.cancel.cancelled() => return Err(CommandError::Cancelled { program }),
            () = tokio::time::sleep_until(until.deadline) => return Err(CommandError::Deadline { program }),
        };
        let (mut tree, mut child) = spawned.map_err(|source| CommandError::Spawn {
            program: program.clone(),
            source,
        })?;
        let pid = child.id().map_or(0, |pid| pid as i32);
        if let Some(to) = self.pid.take() {
            let _ = to.send(pid);
        }
        let name = program
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let (quiet, mut on_line) = (self.quiet, self.on_stderr_line.take());
        let mut on_output = self.on_stdout_line.take();
        let is_streamed = on_output.is_some();
        let log = |line: &str| match quiet {
            true => debug!("{name}: {line}"),
            false => info!("{name}: {line}"),
        };

        let (mut stdout, mut stderr) = (String::new(), String::new());
        let (out, err) = (child.stdout.take(), child.stderr.take());
        let reading = async {
            tokio::join!(
                read_lines(out, &mut stdout, |line| match &mut on_output {
                    Some(callback) => callback(line),
                    None => log(line),
                }),
                read_lines(err, &mut stderr, |line| {
                    log(line);
                    if let Some(callback) = &mut on_line {
                        callback(line);
                    }
                })
            );
        };
        let mut reading = Box::pin(reading);
        let mut read_all = false;
        let ended = loop {
            tokio::select! {
                () = &mut reading, if !read_all => read_all = true,
                status = child.wait() => break Ok(status),
                () = until.cancel.cancelled() => break Err(CommandError::Cancelled { program: program.clone() }),
                () = tokio::time::sleep_until(until.deadline) => {
                    break Err(CommandError::Deadline { program: program.clone() });
                }
            }
        };
        let status = match ended {
            Ok(status) => status.map_err(|source| CommandError::Spawn { program, source })?,
            Err(error) => {
                tree.pid = pid;
                tree.terminate();
                // Dropping `tree` kills the processes that remain after the timeout.
                let _ = tokio::time::timeout(TERM_GRACE, child.wait()).await;
                return Err(error);
            }
        };
        if !read_all && is_streamed {
            // The caller relies on every line.
            let rest = tokio::time::timeout_at(until.deadline, &mut reading).await;
            let program = self.program.clone();
            rest.map_err(|_| CommandError::Deadline { program })?;
        } else if !read_all {
            let _ = tokio::time::timeout(OUTPUT_GRACE, &mut reading).await;
        }
        drop(reading);
        if is_streamed {
            stdout.clear();
        }
        tree.leave();
        Ok(Output {
            status,
            stdout,
            stderr,
        })
    }
}

/// Starts a program on a blocking thread, because loading the executable can hang on disk I/O.
pub(crate) async fn spawn(command: Command) -> std::io::Result<Child> {
    spawn_as(command, |child| child).await
}

async fn spawn_as<T: Send + 'static>(
    mut command: Command,
    wrap: impl FnOnce(Child) -> T + Send + 'static,
) -> std::io::Result<T> {
    let spawned = tokio::task::spawn_blocking(move || priority::spawn(&mut command).map(wrap));
    spawned
        .await
        .unwrap_or_else(|error| Err(std::io::Error::other(error)))
}

impl Output {
    /// Fails unless the exit status is 0.
    pub(crate) fn success(self, program: impl Into<PathBuf>) -> Result<Self, CommandError> {
        match self.status.success() {
            true => Ok(self),
            false => Err(CommandError::Failed {
                program: program.into(),
                status: self.status.to_string(),
                output: self.tail(),
            }),
        }
    }

    /// The last lines, for an error text.
    pub(crate) fn tail(&self) -> String {
        let lines = self
            .stdout
            .lines()
            .chain(self.stderr.lines())
            .filter(|l| !l.trim().is_empty());
        let mut tail = VecDeque::new();
        for line in lines {
            if tail.len() == TAIL_LINES {
                tail.pop_front();
            }
            tail.push_back(line);
        }
        tail.into_iter().join("; ")
    }
}

/// Names of the environment variables that the agent has read as configuration.
static CONSUMED_VARIABLES: OnceLock<BTreeSet<String>> = OnceLock::new();

/// Hides these environment variables from future child processes. Only the first call has an effect: the environment is read once.
pub fn withhold(names: BTreeSet<String>) {
    CONSUMED_VARIABLES.get_or_init(|| names);
}

/// Returns whether an environment variable must be hidden from child processes: configuration, secrets, and systemd's notification
/// variables. A server started by a script would otherwise notify systemd too.
pub(crate) fn is_withheld(name: &OsStr, value: &OsStr) -> bool {
    let name = name.to_string_lossy();
    let consumed = CONSUMED_VARIABLES.get();
    if consumed.is_some_and(|names| names.contains(name.as_ref())) {
        return true;
    }
    let is_secret = || {
        name == "PATRONI_CONFIGURATION"
            || name.ends_with("PASSWORD")
            || name.ends_with("TOKEN")
            // `scheme://user:password@host`
            || value.as_encoded_bytes().contains(&b'@')
    };
    matches!(
        name.as_ref(),
        "NOTIFY_SOCKET" | "WATCHDOG_USEC" | "WATCHDOG_PID"
    ) || name.starts_with("PATRONI_") && is_secret()
}

/// Returns the variables of libpq that would change the login of this role, each with the keywords for which it supplies a value.
///
/// The agent's environment often has them for the superuser's scripts, and libpq prefers their password to that in a password file. A role
/// without a configured password may depend on them.
pub(crate) fn login_variables(role: &Credentials) -> Vec<(&'static str, &'static [&'static str])> {
    let mut variables: Vec<(_, &[_])> =
        vec![("PGHOSTADDR", &["hostaddr"]), ("PGOPTIONS", &["options"])];
    if role.password.is_some() {
        variables.push(("PGPASSWORD", &["password"]));
        variables.push(("PGSERVICE", &["hostaddr", "options", "password"]));
    }
    variables
}

/// A child and its descendants. Dropping the value kills them, unless [`Tree::leave`] was called.
pub(crate) struct Tree {
    pub(crate) pid: i32,
}

impl Tree {
    fn terminate(&self) {
        postmaster::signal_tree(self.pid, rustix::process::Signal::TERM);
    }

    /// Keeps the background processes of a child that has exited by itself.
    pub(crate) fn leave(mut self) {
        self.pid = 0;
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        if self.pid > 1 {
            postmaster::signal_tree(self.pid, rustix::process::Signal::KILL);
        }
    }
}

/// Splits a stream into lines at `\n` and `\r` (progress displays use the latter); collects them in `text`.
async fn read_lines(
    stream: Option<impl AsyncRead + Unpin>,
    text: &mut String,
    mut on_line: impl FnMut(&str),
) {
    let Some(mut stream) = stream else { return };
    let mut take = |bytes: &[u8]| {
        let line = String::from_utf8_lossy(bytes);
        if line.trim().is_empty() {
            return;
        }
        on_line(&line);
        if text.len() + line.len() < CAPTURE_LIMIT {
            text.push_str(&line);
            text.push('\n');
        }
    };
    // An array would be part of the future of every caller.
    let mut buffer = vec![0; 8192];
    let mut rest = Vec::new();
    while let Ok(count @ 1..) = stream.read(&mut buffer).await {
        rest.extend_from_slice(&buffer[..count]);
        while let Some(end) = rest.iter().position(|byte| matches!(byte, b'\n' | b'\r')) {
            take(&rest[..end]);
            rest.drain(..=end);
        }
    }
    take(&rest);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_and_the_supervisor_are_withheld() {
        let withheld = |name: &str, value: &str| is_withheld(name.as_ref(), value.as_ref());
        for (name, value) in [
            ("PATRONI_CONFIGURATION", "scope: demo"),
            ("PATRONI_SUPERUSER_PASSWORD", "secret"),
            ("PATRONI_RESTAPI_KEYFILE_PASSWORD", "secret"),
            ("PATRONI_CONSUL_TOKEN", "secret"),
            ("PATRONI_ETCD3_URL", "https://root:secret@10.0.0.11:2379"),
            ("NOTIFY_SOCKET", "/run/systemd/notify"),
            ("WATCHDOG_USEC", "30000000"),
        ] {
            assert!(withheld(name, value), "{name}");
        }
        for (name, value) in [
            ("PATRONI_SCOPE", "demo"),
            ("PATRONI_ETCD3_URL", "https://10.0.0.11:2379"),
            ("PGPASSWORD", "the user's own"),
            ("PATH", "/usr/bin"),
        ] {
            assert!(!withheld(name, value), "{name}");
        }
        // Variables that the agent has read are withheld; those that only scripts read are not.
        withhold(BTreeSet::from(["PATRONI_SCOPE".to_owned()]));
        assert!(withheld("PATRONI_SCOPE", "demo"));
        assert!(!withheld("PATRONI_SITE", "east"));
    }

    fn shell(script: &str) -> Run<'static> {
        Run::new("sh").args(["-c", script])
    }

    fn soon() -> OperationLimit {
        OperationLimit::deadline(Instant::now() + Duration::from_secs(30))
    }

    /// Waits for the exit of the process whose PID the script wrote.
    async fn dead(file: &Path) -> bool {
        let deadline = Instant::now() + Duration::from_secs(30);
        while Instant::now() < deadline {
            let pid = std::fs::read_to_string(file)
                .ok()
                .and_then(|text| text.trim().parse().ok());
            if pid.is_some_and(|pid| postmaster::start_ticks(pid).is_none()) {
                return true;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        false
    }

    #[tokio::test]
    async fn output_and_exit_status() {
        let mut lines = Vec::new();
        let run = shell("echo out; printf 'a\\rb\\n' >&2")
            .on_stderr_line(|line| lines.push(line.to_owned()));
        let output = run.success(&soon()).await.unwrap();
        assert_eq!(
            (output.stdout.as_str(), output.stderr.as_str()),
            ("out\n", "a\nb\n")
        );
        assert_eq!(lines, ["a", "b"]);
        let error = shell("echo no >&2; exit 3")
            .success(&soon())
            .await
            .unwrap_err();
        assert_eq!(error.to_string(), "sh failed (exit status: 3): no");
        let error = Run::new("/no/such/program")
            .success(&soon())
            .await
            .unwrap_err();
        assert!(matches!(error, CommandError::Spawn { .. }), "{error}");
        assert!(matches!(Run::words("a 'b"), Err(CommandError::Words(_))));
        assert!(matches!(Run::words(" "), Err(CommandError::Words(_))));
    }

    #[tokio::test]
    async fn something_left_in_the_background_does_not_hold_up_the_answer() {
        let began = Instant::now();
        shell("sleep 20 & echo done")
            .success(&soon())
            .await
            .unwrap();
        assert!(began.elapsed() < Duration::from_secs(10));
    }

    #[tokio::test]
    async fn the_deadline_cancellation_and_a_drop_kill_the_tree() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str| directory.path().join(name);
        // The rename ensures that the file is never seen without the PID.
        let script = |name: &str| {
            let file = file(name);
            let file = file.display();
            format!("sleep 300 & echo $! > {file}.new; mv {file}.new {file}; wait")
        };

        let until = OperationLimit::deadline(Instant::now() + Duration::from_secs(3));
        let error = shell(&script("deadline"))
            .success(&until)
            .await
            .unwrap_err();
        assert!(matches!(error, CommandError::Deadline { .. }), "{error}");
        assert!(dead(&file("deadline")).await);

        let until = soon();
        let cancel = until.cancel.clone();
        let (result, ()) = tokio::join!(shell(&script("cancel")).success(&until), async {
            while !file("cancel").exists() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            cancel.cancel();
        });
        assert!(matches!(result, Err(CommandError::Cancelled { .. })));
        assert!(dead(&file("cancel")).await);

        let until = soon();
        tokio::select! {
            _ = shell(&script("drop")).success(&until) => panic!("ended"),
            () = async {
                while !file("drop").exists() {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            } => {}
        }
        assert!(dead(&file("drop")).await);
    }
}
