use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

use parking_lot::Mutex;
use primacy_client::escape;
use primacy_config::file;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::sync::oneshot;

use crate::Failure;
use crate::schedule::log_timestamp;

/// Maximum size of a file or of the standard input. It is far above any script or journal, and protects the memory of a database host.
const MAX_INPUT_BYTES: usize = 256 << 20;

/// Reads a file that the operator has named, unless it is too large or endless.
pub(crate) fn read_file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    file::read(path, MAX_INPUT_BYTES)
}

/// A command's input and output. Control characters in the output are escaped.
///
/// Prompts also read from a pipe, so that `echo y
/// ` works.
pub struct Console {
    input: mpsc::Sender<Request>,
    output: Box<dyn Write + Send>,
    errors: ErrorStream,
    terminal: bool,
    warnings: bool,
    terminal_in_use: Arc<AtomicBool>,
    asking: Arc<AtomicBool>,
    /// Whether password prompts may open the controlling terminal, even if the streams are redirected.
    of_process: bool,
}

/// The error stream, which outlives a command that was interrupted.
#[derive(Clone)]
pub(crate) struct ErrorStream(Arc<Mutex<Box<dyn Write + Send>>>);

impl ErrorStream {
    pub(crate) fn of(console: &Console) -> Self {
        console.errors.clone()
    }

    /// Ignores write errors, because they cannot be reported anywhere.
    pub(crate) fn write(&mut self, text: &str) {
        let mut stream = self.0.lock();
        let _ = stream.write_all(escape::output(text).as_bytes());
        let _ = stream.flush();
    }
}

enum Request {
    Line(oneshot::Sender<io::Result<String>>),
    Everything(usize, oneshot::Sender<io::Result<Vec<u8>>>),
}

impl Console {
    /// The process's own standard streams.
    pub fn standard() -> Self {
        let terminal = io::stdout().is_terminal();
        let input = io::BufReader::new(io::stdin());
        let (output, errors) = (Box::new(io::stdout()), Box::new(io::stderr()));
        Console {
            of_process: true,
            ..Console::new(input, output, errors, terminal)
        }
    }

    /// Creates a console with the given streams. `terminal` is true if `output` is a terminal.
    pub fn new(
        input: impl BufRead + Send + 'static,
        output: Box<dyn Write + Send>,
        errors: Box<dyn Write + Send>,
        terminal: bool,
    ) -> Self {
        let terminal_in_use = Arc::new(AtomicBool::new(false));
        let errors = ErrorStream(Arc::new(Mutex::new(errors)));
        Console {
            input: read_on_request(input),
            output,
            errors,
            terminal,
            warnings: true,
            terminal_in_use,
            asking: Arc::default(),
            of_process: false,
        }
    }

    pub(crate) fn is_terminal(&self) -> bool {
        self.terminal
    }

    /// Whether warnings are shown: the level of the client's own log.
    pub(crate) fn show_warnings(&mut self, show: bool) {
        self.warnings = show;
    }

    /// Set while another program has the terminal, or the command handles Ctrl-C itself.
    pub(crate) fn terminal_in_use(&self) -> Arc<AtomicBool> {
        self.terminal_in_use.clone()
    }

    /// Returns a flag that is set while a prompt waits for input, with the cursor still on its line.
    pub(crate) fn asking(&self) -> Arc<AtomicBool> {
        self.asking.clone()
    }

    /// Prints a line for a person at a terminal. Programs that read the output get nothing.
    pub(crate) fn note(&mut self, line: &str) {
        if self.is_terminal() {
            self.error(&format!("{line}\n"));
        }
    }

    pub(crate) fn set_terminal_in_use(&self, terminal_in_use: bool) {
        self.terminal_in_use
            .store(terminal_in_use, Ordering::Relaxed);
    }

    /// Prints text without adding a newline.
    pub(crate) fn write(&mut self, text: &str) -> Result<(), Failure> {
        self.write_raw(&escape::output(text))
    }

    /// Prints the user's own data, or a command for the terminal, without escaping it.
    pub(crate) fn write_raw(&mut self, text: &str) -> Result<(), Failure> {
        self.output.write_all(text.as_bytes())?;
        Ok(self.output.flush()?)
    }

    pub(crate) fn print(&mut self, line: &str) -> Result<(), Failure> {
        self.write(&format!("{line}\n"))
    }

    pub(crate) fn error(&mut self, text: &str) {
        self.errors.write(text);
    }

    /// Logs a warning to the error stream.
    pub(crate) fn warn(&mut self, text: &str) {
        if self.warnings {
            self.error(&format!("{} - WARNING - {text}\n", log_timestamp()));
        }
    }

    /// Asks for a text. Empty input takes the default; without one it asks again.
    pub(crate) async fn prompt(
        &mut self,
        text: &str,
        default: Option<&str>,
    ) -> Result<String, Failure> {
        let question = match default {
            Some(default) => format!("{text} [{default}]: "),
            None => format!("{text}: "),
        };
        loop {
            self.write(&question)?;
            match (self.line().await?, default) {
                (line, _) if !line.is_empty() => return Ok(line),
                (_, Some(default)) => return Ok(default.to_owned()),
                (_, None) => {}
            }
        }
    }

    /// Prompts without echo on the controlling terminal. Without a terminal, it prompts on the error stream.
    pub(crate) async fn password(&mut self, text: &str) -> Result<String, Failure> {
        loop {
            let terminal = self.of_process.then(SilentTerminal::open).flatten();
            let line = match terminal {
                Some(terminal) => terminal.ask(&format!("{text}: ")).await?,
                None => {
                    self.error(&format!("{text}: "));
                    let line = self.line().await?;
                    self.error("\n");
                    line
                }
            };
            if !line.is_empty() {
                return Ok(line);
            }
        }
    }

    /// Asks yes or no; no is the default.
    pub(crate) async fn confirm(&mut self, text: &str) -> Result<bool, Failure> {
        loop {
            self.write(&format!("{text} [y/N]: "))?;
            match self.line().await?.trim().to_lowercase().as_str() {
                "y" | "yes" => return Ok(true),
                "" | "n" | "no" => return Ok(false),
                _ => self.print("Error: invalid input")?,
            }
        }
    }

    /// Everything that is left of the input.
    pub(crate) async fn read_everything(&mut self) -> Result<String, Failure> {
        String::from_utf8(self.read_bytes(MAX_INPUT_BYTES).await?)
            .map_err(|error| Failure::refused(format!("cannot read the input: {error}")))
    }

    /// Like [`Console::read_everything`], but in any encoding. Fails for more than `limit` bytes.
    pub(crate) async fn read_bytes(&mut self, limit: usize) -> Result<Vec<u8>, Failure> {
        self.ask(|reply| Request::Everything(limit, reply)).await
    }

    async fn line(&mut self) -> Result<String, Failure> {
        self.asking.store(true, Ordering::Relaxed);
        let line = self.ask(Request::Line).await?;
        self.asking.store(false, Ordering::Relaxed);
        if line.is_empty() {
            return Err(Failure::Aborted);
        }
        Ok(line.trim_end_matches(['\n', '\r']).to_owned())
    }

    async fn ask<T>(
        &mut self,
        request: impl FnOnce(oneshot::Sender<io::Result<T>>) -> Request,
    ) -> Result<T, Failure> {
        let (reply, answer) = oneshot::channel();
        self.input
            .send(request(reply))
            .map_err(|_| Failure::Aborted)?;
        match answer.await {
            Ok(Ok(text)) => Ok(text),
            Ok(Err(error)) => Err(Failure::refused(format!("cannot read the input: {error}"))),
            Err(_) => Err(Failure::Aborted),
        }
    }
}

/// Starts a thread that reads only on request, because the editor and the pager share the terminal. The thread is detached: a terminal read
/// cannot be cancelled, and must not block Ctrl-C.
fn read_on_request(mut input: impl BufRead + Send + 'static) -> mpsc::Sender<Request> {
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        for request in requests {
            match request {
                Request::Line(reply) => drop(reply.send(read_line(&mut input))),
                Request::Everything(limit, reply) => {
                    drop(reply.send(file::read_to_end(&mut input, limit)))
                }
            }
        }
    });
    sender
}

fn read_line(input: impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    match input.take(MAX_INPUT_BYTES as u64).read_line(&mut line)? {
        MAX_INPUT_BYTES => Err(io::Error::other("the line is too long")),
        _ => Ok(line),
    }
}

/// The terminal with echo disabled. Dropping it restores the previous mode.
struct SilentTerminal {
    file: File,
    before: Termios,
}

impl SilentTerminal {
    fn open() -> Option<Self> {
        let file = File::options()
            .read(true)
            .write(true)
            .open("/dev/tty")
            .ok()?;
        let before = tcgetattr(&file).ok()?;
        let mut silent = before.clone();
        silent.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&file, OptionalActions::Flush, &silent).ok()?;
        Some(SilentTerminal { file, before })
    }

    async fn ask(mut self, question: &str) -> Result<String, Failure> {
        self.file.write_all(question.as_bytes())?;
        let file = self.file.try_clone()?;
        // Ctrl-C abandons this task, because a terminal read cannot be cancelled.
        let reading = tokio::task::spawn_blocking(move || read_line(io::BufReader::new(file)));
        let line = reading.await.map_err(|_| Failure::Aborted)??;
        self.file.write_all(b"\n")?;
        if line.is_empty() {
            return Err(Failure::Aborted);
        }
        Ok(line.trim_end_matches(['\n', '\r']).to_owned())
    }
}

impl Drop for SilentTerminal {
    fn drop(&mut self) {
        let _ = tcsetattr(&self.file, OptionalActions::Flush, &self.before);
    }
}
