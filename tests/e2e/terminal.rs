//! Command behavior that requires a terminal.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::sql::SUPERUSER_PASSWORD;
use primacy_testkit::{StoreKind, TestCluster};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const CLEAR: &str = "\u{1b}[2J";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_person_sits_at_a_terminal() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(1)
        .start()
        .await?;

    // The password is not echoed. A watched query appends its results without clearing the screen.
    let query = [
        "query",
        SCOPE,
        "-c",
        "'select 6 * 7 as answer'",
        "--password",
        "-w",
        "0.2",
    ];
    let mut terminal = Terminal::open(&cluster, &query)?;
    terminal.wait_shown("Password: ").await?;
    terminal.enter(SUPERUSER_PASSWORD).await?;
    for _ in 0..2 {
        terminal.wait_shown("answer\r\n42\r\n").await?;
    }
    terminal.interrupt().await?;
    let (code, shown) = terminal.end().await?;
    ensure!(code == Some(1) && !shown.contains(CLEAR), "{shown:?}");
    ensure!(!shown.contains(SUPERUSER_PASSWORD), "{shown:?}");

    // The pager shows the diff in color, and the confirmation is echoed.
    let edit = ["edit-config", SCOPE, "-p", "work_mem=5MB"];
    let mut terminal = Terminal::open(&cluster, &edit)?;
    terminal.wait_shown("[y/N]: ").await?;
    terminal.enter("y").await?;
    let (code, shown) = terminal.end().await?;
    ensure!(code == Some(0), "{shown}");
    ensure!(
        shown.contains("\u{1b}[32m+    work_mem: 5MB\u{1b}[0m"),
        "{shown}"
    );
    ensure!(shown.contains("[y/N]: y\r\n"), "{shown}");

    // A watched table is redrawn in place until Ctrl-C.
    let mut terminal = Terminal::open(&cluster, &["list", "-w", "0.2"])?;
    for _ in 0..2 {
        terminal.wait_shown(CLEAR).await?;
        terminal.wait_shown(&cluster.agents[0].name).await?;
    }
    terminal.interrupt().await?;
    let (code, shown) = terminal.end().await?;
    ensure!(
        code == Some(1) && shown.ends_with("Aborted!\r\n"),
        "{shown:?}"
    );
    cluster.pass();
    Ok(())
}

/// A command that runs in a pseudo-terminal created by `script`.
struct Terminal {
    process: Child,
    keyboard: ChildStdin,
    screen: ChildStdout,
    shown: String,
    /// The offset in `shown` after the last match.
    waited: usize,
}

impl Terminal {
    fn open(cluster: &TestCluster, arguments: &[&str]) -> Result<Self> {
        let patronictl = cluster.executable.with_file_name("patronictl");
        let config = &cluster.agents[0].config;
        let line = format!(
            "exec {} -c {} {}",
            patronictl.display(),
            config.display(),
            arguments.join(" ")
        );
        let mut command = cluster.scratch().command("script");
        command
            .args([
                "--quiet",
                "--return",
                "--flush",
                "--echo",
                "always",
                "--command",
            ])
            .args([&line, "/dev/null"])
            .env("PAGER", "cat")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = Command::from(command).kill_on_drop(true).spawn()?;
        Ok(Terminal {
            keyboard: process.stdin.take().context("no keyboard")?,
            screen: process.stdout.take().context("no screen")?,
            process,
            shown: String::new(),
            waited: 0,
        })
    }

    /// Waits for the next occurrence of the text.
    async fn wait_shown(&mut self, text: &str) -> Result<()> {
        loop {
            if let Some(at) = self.shown[self.waited..].find(text) {
                self.waited += at + text.len();
                return Ok(());
            }
            ensure!(self.read().await?, "{text:?} is not in {:?}", self.shown);
        }
    }

    async fn enter(&mut self, line: &str) -> Result<()> {
        self.type_in(&format!("{line}\n")).await
    }

    async fn interrupt(&mut self) -> Result<()> {
        self.type_in("\u{3}").await
    }

    async fn type_in(&mut self, keys: &str) -> Result<()> {
        self.keyboard.write_all(keys.as_bytes()).await?;
        Ok(self.keyboard.flush().await?)
    }

    /// Waits for the command to exit, and returns its exit code and output.
    async fn end(mut self) -> Result<(Option<i32>, String)> {
        while self.read().await? {}
        let status = self.process.wait().await?;
        Ok((status.code(), self.shown))
    }

    /// Reads more output. Returns false at the end.
    async fn read(&mut self) -> Result<bool> {
        let mut bytes = [0; 4096];
        let read = tokio::time::timeout(TEST_TIMEOUT, self.screen.read(&mut bytes)).await;
        let length = read.with_context(|| format!("nothing more than {:?}", self.shown))??;
        self.shown
            .push_str(&String::from_utf8_lossy(&bytes[..length]));
        Ok(length > 0)
    }
}
