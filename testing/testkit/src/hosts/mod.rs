//! The hosts of `scripts/manual.py`, for clusters that are made and run with the commands of the manual.
//!
//! Each host has its own files, processes, and address, and keeps its files through a reboot. All of them vanish with [`Hosts`].

mod clients;
mod layout;
mod power;
mod quickstart;
mod sites;
mod status;

use std::fmt;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};

pub use self::clients::Clients;
pub use self::layout::{Layout, Node, Origin};
pub use self::power::Resource;
pub use self::sites::switch_command;
pub use self::status::{Roles, poll};
use crate::{account, client};

/// Maximum time for a command. It is longer than the waits of `join`, so that the command reports its own failure.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);

/// A host, by its number: `pg1` has the address 10.0.0.11.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Host(pub u8);

impl Host {
    /// The host of the router and of its client.
    pub const APP: Host = Host(0);

    pub fn address(self) -> String {
        format!("10.0.0.{}", 10 + u16::from(self.0))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Host::APP => f.write_str("app"),
            Host(number) => write!(f, "pg{number}"),
        }
    }
}

pub struct Output {
    pub succeeded: bool,
    pub stdout: String,
    /// The command, its status, and both of its outputs.
    pub transcript: String,
}

impl Output {
    /// Returns the standard output of a command that must succeed.
    pub fn success(self) -> Result<String> {
        ensure!(self.succeeded, "{}", self.transcript);
        Ok(self.stdout)
    }
}

/// A process that responds to lines.
struct Dialog {
    process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Dialog {
    fn start(command: Command) -> Result<Self> {
        let mut command = tokio::process::Command::from(command);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command
            .spawn()
            .with_context(|| format!("cannot run {command:?}"))?;
        Ok(Dialog {
            input: process.stdin.take().context("no input")?,
            output: BufReader::new(process.stdout.take().context("no output")?).lines(),
            process,
        })
    }

    async fn request(&mut self, text: &str) -> Result<String> {
        self.input.write_all(text.as_bytes()).await?;
        self.output
            .next_line()
            .await?
            .context("the process has ended")
    }
}

/// The process in whose namespaces `ssh` reaches all hosts.
#[derive(Clone, Copy)]
struct Workstation(u32);

impl Workstation {
    fn command(self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command
            .args([
                "--target",
                &self.0.to_string(),
                "--mount",
                "--net",
                "--pid",
                program,
            ])
            .env_clear()
            .env("PATH", "/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin")
            .env("HOME", "/root")
            .env("LC_ALL", "C.UTF-8")
            .env("BASH_ENV", "/mnt/functions.sh");
        command
    }

    fn command_on(self, host: Host, program: &Path) -> Result<Command> {
        let pid = std::fs::read_to_string(format!("/proc/{}/root/mnt/{host}/pid", self.0));
        let pid = pid.with_context(|| format!("{host} is off"))?;
        let mut command = self.command("nsenter");
        command
            .args([
                "--target", &pid, "--mount", "--net", "--uts", "--pid", "--ipc",
            ])
            .arg(program);
        Ok(command)
    }
}

pub struct Hosts {
    script: Dialog,
    workstation: Workstation,
    logs: PathBuf,
    transcript: File,
}

impl Hosts {
    /// Prepares hosts whose package has `executable`. The directory `logs` gets all commands with their output.
    pub async fn new(executable: &Path, logs: &Path) -> Result<Self> {
        Self::serve(executable, logs, &[]).await
    }

    /// Like [`Hosts::new`], but a power cut loses all that a host has not written to its disk.
    pub async fn with_disks(executable: &Path, logs: &Path) -> Result<Self> {
        Self::serve(executable, logs, &["--disks"]).await
    }

    async fn serve(executable: &Path, logs: &Path, options: &[&str]) -> Result<Self> {
        ensure!(account::is_root(), "hosts in namespaces need root");
        ensure!(
            executable.is_file(),
            "{} does not exist",
            executable.display()
        );
        std::fs::create_dir(logs).with_context(|| format!("cannot create {}", logs.display()))?;
        let mut command = Command::new(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../scripts/manual.py"
        ));
        command
            .args(["--serve", "--executable"])
            .arg(executable)
            .args(options);
        let mut script = Dialog::start(command)?;
        script.request("").await.context("scripts/manual.py")?;
        let outer = script.process.id().context("scripts/manual.py has ended")?;
        let inner = std::fs::read_to_string(format!("/proc/{outer}/task/{outer}/children"))?;
        Ok(Hosts {
            script,
            workstation: Workstation(inner.trim().parse()?),
            logs: logs.to_owned(),
            transcript: File::create(logs.join("commands.log"))?,
        })
    }

    /// Adds `text` to the log of the commands, with the time in UTC.
    pub fn note(&self, text: &str) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let (minutes, seconds) = (now.as_secs() / 60, now.as_secs_f64() % 60.0);
        let _ = writeln!(
            &self.transcript,
            "{:02}:{:02}:{seconds:06.3} {}",
            minutes / 60 % 24,
            minutes % 60,
            text.trim_end()
        );
    }

    async fn request(&mut self, verb: &str, arguments: &[impl ToString]) -> Result<()> {
        let arguments: Vec<_> = arguments.iter().map(ToString::to_string).collect();
        let line = format!("{verb} {}\n", arguments.join(" "));
        self.note(&line);
        let response = self.script.request(&line).await;
        response
            .map(drop)
            .with_context(|| format!("scripts/manual.py: {line}"))
    }

    /// Turns the hosts on, which start their enabled services.
    pub async fn boot(&mut self, hosts: &[Host]) -> Result<()> {
        self.turn_on(hosts).await?;
        self.start_services(hosts).await
    }

    /// The first half of a boot.
    pub async fn turn_on(&mut self, hosts: &[Host]) -> Result<()> {
        for host in hosts {
            self.request("boot", &[host.to_string(), host.address()])
                .await?;
        }
        Ok(())
    }

    pub async fn start_services(&self, hosts: &[Host]) -> Result<()> {
        for host in hosts {
            self.run(*host, "systemctl default").await?.success()?;
        }
        Ok(())
    }

    /// Turns the hosts off at once. They reset no connection, and packets to them vanish.
    pub async fn cut_power(&mut self, hosts: &[Host]) -> Result<()> {
        self.request("cut-power", hosts).await
    }

    /// Drops all packets from and to each of the hosts, which keep running.
    pub async fn disconnect(&mut self, hosts: &[Host]) -> Result<()> {
        self.request("disconnect", hosts).await
    }

    pub async fn connect(&mut self, hosts: &[Host]) -> Result<()> {
        self.request("connect", hosts).await
    }

    /// Runs shell commands as root.
    pub async fn run(&self, host: Host, script: &str) -> Result<Output> {
        let shell = self.workstation.command_on(host, "bash".as_ref())?;
        self.record(shell, &host.to_string(), script).await
    }

    pub async fn run_on_workstation(&self, script: &str) -> Result<Output> {
        self.record(self.workstation.command("bash"), "workstation", script)
            .await
    }

    async fn record(&self, mut shell: Command, place: &str, script: &str) -> Result<Output> {
        shell.args(["-ec", script]);
        let start = Instant::now();
        let output = client::output(shell, COMMAND_TIMEOUT).await?;
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it).into_owned());
        let transcript = format!(
            "{place}# {script}    ({} after {:.1?})\n{stderr}{stdout}",
            output.status,
            start.elapsed()
        );
        self.note(&transcript);
        Ok(Output {
            succeeded: output.status.success(),
            stdout,
            transcript,
        })
    }

    /// Copies the logs, journals, settings, and files of the store from each host to the directory of the logs.
    pub async fn keep_logs(&self) -> Result<()> {
        let script = r#"cd /mnt; shopt -s nullglob
            for file in */var/log/{.,*}/*.log */etc/primacy/*.yml */{volume,var/lib/postgresql}/*/{*.journal,{.,*}/*.raft*}; do
                [[ ! -f $file ]] || install -D -m 600 -t "$0/${file%%/*}" "$file"
            done"#;
        let mut shell = self.workstation.command("bash");
        shell.args(["-c", script]).arg(&self.logs);
        client::output(shell, COMMAND_TIMEOUT).await.map(drop)
    }
}
