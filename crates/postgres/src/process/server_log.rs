//! PostgreSQL's standard error. It appears in the agent's, as if the server had inherited it, and its last lines explain
//! a failed start.
//!
//! A small process, the relay, reads it from a pipe. So a server survives the end of its agent, the loss of the reader of
//! the agent's standard error, and a reader that hangs: the relay goes on reading, and drops what it cannot write.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use itertools::Itertools;
use rustix::fs::{OFlags, fcntl_setfl};
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::{Error, read_lossy};

/// Length of the text that an error contains.
const TAIL: usize = 4096;
/// Maximum size of the text that waits for the reader of the agent's standard error.
const BACKLOG: usize = 16 << 20;
/// Maximum length of a line that is written as a whole.
const LINE: usize = 1 << 20;
/// Maximum time to write what is left after the server has ended.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to wait for the last lines of a server that has ended. Its processes end within milliseconds.
const TAIL_TIMEOUT: Duration = Duration::from_secs(2);

/// Program and arguments that call [`relay_server_log`].
static RELAY: OnceLock<&'static [&'static str]> = OnceLock::new();

/// Sets the command that calls [`relay_server_log`]. Without one, servers inherit the agent's standard error. The first call
/// counts.
pub fn relay_server_log_by(command: &'static [&'static str]) {
    let _ = RELAY.set(command);
}

/// Copies standard input to standard error, until the server and all its processes have ended. The agent reads a second
/// copy from standard output while the server starts. Call it on a Tokio runtime, in a process of its own.
///
/// # Errors
/// The thread that writes cannot be started.
pub fn relay_server_log() -> io::Result<()> {
    // Signals for the agent must not end the relay, which exits with the server.
    let _ = rustix::process::setsid();
    for kind in [
        SignalKind::hangup(),
        SignalKind::interrupt(),
        SignalKind::quit(),
        SignalKind::terminate(),
    ] {
        // From now on the signal does not end the process.
        let _ = signal(kind);
    }
    let _ = fcntl_setfl(io::stdout(), OFlags::NONBLOCK);
    relay(io::stdin(), io::stderr(), |text| {
        // The agent closes its end when the server is ready. A frozen agent loses some lines, and never blocks the server.
        let _ = rustix::io::write(io::stdout(), text);
    })
}

fn relay(
    mut input: impl Read,
    mut output: impl Write + Send + 'static,
    mut copy: impl FnMut(&[u8]),
) -> io::Result<()> {
    let (sender, receiver) = channel::<Vec<u8>>();
    let (ended, end) = channel::<()>();
    let waiting = Arc::new(AtomicUsize::new(0));
    let written = Arc::clone(&waiting);
    std::thread::Builder::new().spawn(move || {
        let _ended = ended;
        for text in receiver {
            // A write error cannot be reported anywhere.
            let _ = output.write_all(&text);
            written.fetch_sub(text.len(), Ordering::Relaxed);
        }
    })?;
    let mut dropped = 0;
    let mut send = |text: Vec<u8>| {
        if waiting.load(Ordering::Relaxed) + text.len() > BACKLOG {
            dropped += text.len();
            return;
        }
        let send = |text: Vec<u8>| {
            waiting.fetch_add(text.len(), Ordering::Relaxed);
            let _ = sender.send(text);
        };
        if dropped > 0 {
            let notice = format!(
                "{dropped} bytes of PostgreSQL's log were dropped: the reader of the agent's output was too slow\n"
            );
            send(notice.into_bytes());
            dropped = 0;
        }
        send(text);
    };
    let mut buffer = vec![0; 1 << 16];
    let mut line = Vec::new();
    loop {
        let count = match input.read(&mut buffer) {
            Ok(0) => break,
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(_) => break,
        };
        let text = &buffer[..count];
        copy(text);
        // Write whole lines, so that they do not interleave with the agent's output.
        match text.iter().rposition(|byte| *byte == b'\n') {
            Some(end) => {
                line.extend_from_slice(&text[..=end]);
                send(std::mem::replace(&mut line, text[end + 1..].to_vec()));
            }
            None => line.extend_from_slice(text),
        }
        if line.len() > LINE {
            send(std::mem::take(&mut line));
        }
    }
    if !line.is_empty() {
        line.push(b'\n');
        send(line);
    }
    drop(sender);
    let _ = end.recv_timeout(FLUSH_TIMEOUT);
    Ok(())
}

/// The log of a starting server.
#[derive(Clone, Debug)]
pub(crate) struct StartLog {
    output: Output,
    data_dir: PathBuf,
    /// The file of the logging collector before the start, and its length.
    collected: Option<(PathBuf, u64)>,
}

#[derive(Clone, Debug)]
enum Output {
    /// A file, and its length before the start.
    File(PathBuf, u64),
    /// The last lines that the relay has read. The sender is dropped when the server has ended.
    Relay(watch::Receiver<Vec<u8>>),
    /// The agent's standard error itself.
    Inherited,
}

impl StartLog {
    /// Opens the log of a server that is about to start, and returns what its standard error must be. Reads the disk, and
    /// starts the relay: call it on a thread that may hang.
    pub(crate) fn open(data_dir: &Path, file: Option<&Path>) -> Result<(Self, Stdio), Error> {
        let (output, stderr) = match (file, RELAY.get()) {
            (Some(path), _) => {
                let file = File::options().create(true).append(true).open(path);
                let file = file.map_err(Error::file("write", path))?;
                let length = file.metadata().map_or(0, |metadata| metadata.len());
                (Output::File(path.to_path_buf(), length), Stdio::from(file))
            }
            (None, Some(command)) => match start_relay(command) {
                Ok(started) => started,
                Err(error) => {
                    tracing::warn!(
                        "PostgreSQL writes its log to the agent's standard error itself, so errors do not contain its \
                         last lines: the process that would copy it cannot be started: {error}"
                    );
                    (Output::Inherited, inherited())
                }
            },
            (None, None) => (Output::Inherited, inherited()),
        };
        let collected = collector_file(data_dir).map(|path| {
            let length = std::fs::metadata(&path).map_or(0, |metadata| metadata.len());
            (path, length)
        });
        let data_dir = data_dir.to_path_buf();
        let log = StartLog {
            output,
            data_dir,
            collected,
        };
        Ok((log, stderr))
    }

    /// Returns the last lines, of the logging collector if it has taken over. Waits until the processes of a server that
    /// has ended have written theirs.
    pub(crate) async fn last_lines(&self, has_ended: bool) -> Option<String> {
        let deadline = Instant::now() + TAIL_TIMEOUT;
        let text = match &self.output {
            Output::Relay(text) => {
                let mut text = text.clone();
                if has_ended {
                    let end = async { while text.changed().await.is_ok() {} };
                    let _ = timeout_at(deadline, end).await;
                }
                text.borrow().clone()
            }
            Output::File(..) | Output::Inherited => Vec::new(),
        };
        let log = self.clone();
        let files = tokio::task::spawn_blocking(move || log.read_files());
        let files = timeout_at(deadline + TAIL_TIMEOUT, files).await;
        let (written, collected) = files.ok().and_then(Result::ok).unwrap_or_default();
        [collected, written, text]
            .iter()
            .map(|text| one_line(text))
            .find(|text| !text.is_empty())
    }

    /// Returns the ends of the file that the server writes to, and of that of its logging collector.
    fn read_files(&self) -> (Vec<u8>, Vec<u8>) {
        let written = match &self.output {
            Output::File(path, start) => end_of(path, *start),
            Output::Relay(_) | Output::Inherited => Vec::new(),
        };
        let collected = collector_file(&self.data_dir).map(|path| {
            let before = self
                .collected
                .as_ref()
                .filter(|(before, _)| *before == path);
            end_of(&path, before.map_or(0, |(_, length)| *length))
        });
        (written, collected.unwrap_or_default())
    }
}

/// Returns the last lines of the logging collector's file. They are empty without a collector.
pub(crate) fn collected_lines(data_dir: &Path) -> String {
    collector_file(data_dir)
        .map(|path| one_line(&end_of(&path, 0)))
        .unwrap_or_default()
}

fn start_relay(command: &[&str]) -> io::Result<(Output, Stdio)> {
    let (input, stderr) = io::pipe()?;
    let mut process = Command::new(command.first().copied().unwrap_or_default());
    process
        .arg0("primacy")
        .args(command.iter().skip(1))
        .stdin(input)
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .current_dir("/");
    for (name, value) in std::env::vars_os() {
        if crate::process::command::is_withheld(&name, &value) {
            process.env_remove(name);
        }
    }
    // The agent does not wait for the relay, which outlives the server.
    let mut relay = crate::process::priority::spawn(&mut process)?;
    let (sender, receiver) = watch::channel(Vec::new());
    if let Some(mut copy) = relay.stdout.take() {
        tokio::spawn(async move {
            let mut buffer = [0; TAIL];
            loop {
                let count = tokio::select! {
                    count = copy.read(&mut buffer) => count.unwrap_or(0),
                    // The server is ready.
                    () = sender.closed() => return,
                };
                if count == 0 {
                    return;
                }
                sender.send_modify(|text| {
                    text.extend_from_slice(&buffer[..count]);
                    text.drain(..text.len().saturating_sub(TAIL));
                });
            }
        });
    }
    Ok((Output::Relay(receiver), Stdio::from(stderr)))
}

fn inherited() -> Stdio {
    use std::os::fd::AsFd;
    let stderr = io::stderr().as_fd().try_clone_to_owned();
    stderr.map_or_else(|_| Stdio::null(), Stdio::from)
}

/// The file that the logging collector writes to now.
fn collector_file(data_dir: &Path) -> Option<PathBuf> {
    let text = read_lossy(data_dir.join("current_logfiles")).ok()?;
    let path = text.lines().next()?.split_once(' ')?.1;
    Some(data_dir.join(path))
}

fn end_of(path: &Path, start: u64) -> Vec<u8> {
    use std::io::{Seek, SeekFrom};
    let read = || {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(
            start.max(length.saturating_sub(TAIL as u64)),
        ))?;
        let mut bytes = Vec::new();
        file.take(TAIL as u64).read_to_end(&mut bytes)?;
        Ok::<_, io::Error>(bytes)
    };
    read().unwrap_or_default()
}

/// The lines of a text, without the first one if its start is missing.
fn one_line(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    let whole = match text.split_once('\n') {
        Some((_, rest)) if text.len() >= TAIL && !rest.trim().is_empty() => rest,
        _ => &text,
    };
    let mut lines = whole.lines().map(str::trim).filter(|line| !line.is_empty());
    lines.join("; ")
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender};

    use super::*;

    /// An output whose reader hangs until it is released.
    struct Hanging(Receiver<()>, Sender<Vec<u8>>);

    impl Write for Hanging {
        fn write(&mut self, text: &[u8]) -> io::Result<usize> {
            let _ = self.0.recv();
            let _ = self.1.send(text.to_vec());
            Ok(text.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_reader_that_hangs_does_not_stop_the_server() {
        let (release, released) = channel();
        let (sender, written) = channel();
        let (input, mut server) = io::pipe().unwrap();
        let relay = std::thread::spawn(move || relay(input, Hanging(released, sender), |_| {}));
        let line = format!("{}\n", "x".repeat(1 << 16));
        for _ in 0..BACKLOG / line.len() + 10 {
            server.write_all(line.as_bytes()).unwrap();
        }
        drop(release);
        server.write_all(b"last ").unwrap();
        server.write_all(b"line").unwrap();
        drop(server);
        relay.join().unwrap().unwrap();
        let texts: Vec<String> = written
            .iter()
            .map(|text| String::from_utf8(text).unwrap())
            .collect();
        assert!(texts.iter().all(|text| text.ends_with('\n')));
        assert!(
            texts
                .iter()
                .any(|text| text.contains("bytes of PostgreSQL's log were dropped"))
        );
        assert_eq!(texts.last().unwrap(), "last line\n");
    }

    #[test]
    fn the_end_of_a_log_becomes_one_line_of_whole_lines() {
        assert_eq!(one_line(b"a\n\n  b\n"), "a; b");
        assert_eq!(one_line(b""), "");
        let long = format!("{}\nlast\n", "x".repeat(TAIL));
        assert_eq!(one_line(long.as_bytes()), "last");
        assert_eq!(one_line("x".repeat(TAIL).as_bytes()), "x".repeat(TAIL));
    }
}
