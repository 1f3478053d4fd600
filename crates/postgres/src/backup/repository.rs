//! Runs pgBackRest. Its own files name the repository and the credentials, which therefore never reach the store.

use std::borrow::Cow;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use itertools::Itertools;
use rustix::fs::{Access, access};
use rustix::io::Errno;
use serde_json::Value;
use tokio::process::Command;

use super::Catalog;
use crate::Error;
use crate::process::command::{is_withheld, spawn};

/// Maximum time to read a small file of the repository. It is shorter than that of a command's request to an agent.
const READ_TIMEOUT: Duration = Duration::from_secs(25);

/// The options that select the stanza and its configuration.
const SELECTORS: [&str; 4] = [
    "--stanza",
    "--config",
    "--config-path",
    "--config-include-path",
];

/// One stanza of pgBackRest.
#[derive(Clone, Debug)]
pub struct Repository {
    program: String,
    options: Vec<String>,
    pub stanza: String,
    /// `archive_command` writes to this stanza.
    pub is_archive: bool,
    /// The number of the repository to read. The default is the first one, where pgBackRest writes its backups.
    number: Option<u64>,
}

impl Repository {
    /// Returns the stanza of `archive_command`, or else the one with the name of the cluster.
    pub fn new(scope: &str, archive_command: &str) -> Self {
        Self::of_command(archive_command).unwrap_or_else(|| Repository {
            program: "pgbackrest".into(),
            options: vec![format!("--stanza={scope}")],
            stanza: scope.into(),
            is_archive: false,
            number: None,
        })
    }

    #[must_use]
    pub fn numbered(self, number: Option<u64>) -> Self {
        Repository { number, ..self }
    }

    fn of_command(command: &str) -> Option<Self> {
        let mut words = shell_words::split(&command.replace("%%", "%"))
            .ok()?
            .into_iter();
        let program = words
            .next()
            .filter(|it| Path::new(it).ends_with("pgbackrest"))?;
        let mut options = Vec::new();
        while let Some(word) = words.next() {
            match word.split_once('=') {
                Some((name, _)) if SELECTORS.contains(&name) => options.push(word),
                None if SELECTORS.contains(&word.as_str()) => {
                    options.push(format!("{word}={}", words.next()?))
                }
                _ => {}
            }
        }
        let stanza = options
            .iter()
            .find_map(|it| it.strip_prefix("--stanza="))?
            .to_owned();
        Some(Repository {
            program,
            options,
            stanza,
            is_archive: true,
            number: None,
        })
    }

    pub fn archive_command(&self) -> String {
        self.shell_line(&["archive-push"]).replace('%', "%%") + " %p"
    }

    pub fn restore_command(&self, options: &[&str]) -> String {
        self.shell_line(options).replace('%', "%%") + " archive-get %f \"%p\""
    }

    /// Returns an `after_upgrade`, which ignores its arguments.
    pub fn upgrade_command(&self) -> String {
        shell_words::join(["sh", "-c", &self.shell_line(&["stanza-upgrade"])])
    }

    pub fn shell_line(&self, more: &[&str]) -> String {
        let words = [&self.program]
            .into_iter()
            .chain(&self.options)
            .map(String::as_str);
        let is_plain = |word: &str| {
            word.chars()
                .all(|it| it.is_ascii_alphanumeric() || "-_=/.".contains(it))
        };
        words
            .chain(more.iter().copied())
            .map(|it| {
                if is_plain(it) {
                    Cow::from(it)
                } else {
                    shell_words::quote(it)
                }
            })
            .join(" ")
    }

    /// Prepares a command for [`run`].
    pub fn command(&self, arguments: &[&str]) -> Command {
        self.command_with_log("warn", arguments)
    }

    pub(super) fn command_with_log(&self, level: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        for (name, _) in std::env::vars_os().filter(|(name, value)| is_withheld(name, value)) {
            command.env_remove(name);
        }
        command
            .args(&self.options)
            .args([
                "--log-level-console=off",
                &format!("--log-level-stderr={level}"),
            ])
            .args(arguments)
            .stdin(Stdio::null());
        command
    }

    pub(super) async fn read(&self, arguments: &[&str]) -> Result<String, Error> {
        self.read_within(arguments, READ_TIMEOUT).await
    }

    pub(super) async fn read_within(
        &self,
        arguments: &[&str],
        limit: Duration,
    ) -> Result<String, Error> {
        let output = tokio::time::timeout(limit, run(self.command(arguments))).await;
        output
            .map_err(|_| Error::deadline(format!("pgbackrest {}", arguments[0])))?
            .map(|it| it.0)
    }

    /// Returns the value that the configuration gives an option of a command, such as `repo-retention-full` of `backup`.
    /// Of several repositories, the first one counts.
    pub async fn option(&self, command: &str, name: &str) -> Result<Option<String>, Error> {
        let text = self.read(&["help", command, name]).await?;
        let values = current_values(&text);
        let first = match values.first() {
            None => return Ok(None),
            Some((number @ (None | Some(1)), _)) => *number,
            // Either `repo1` has the default value, or it does not exist.
            Some(_) => self.info().await?["repo"][0]["key"].as_u64(),
        };
        Ok(values.iter().find(|it| it.0 == first).map(|it| it.1.into()))
    }

    pub async fn has_option(&self, name: &str) -> Result<bool, Error> {
        Ok(self.option("backup", name).await?.is_some())
    }

    /// Returns the option without which pgBackRest 2.60 fails a command for a backup with damaged pages. Earlier releases refuse it.
    pub(super) async fn accepting_damaged_pages(&self, command: &str) -> Option<&'static str> {
        let is_known = self.option(command, "checksum-page-error").await.is_ok();
        is_known.then_some("--no-checksum-page-error")
    }

    /// Describes the backup that runs, with its percentage if pgBackRest reports one.
    pub async fn activity(&self) -> String {
        let text = self.read(&["info"]).await.unwrap_or_default();
        text.lines()
            .find_map(|it| it.split_once("backup/expire running"))
            .map_or("waiting for pgBackRest".into(), |it| {
                format!("copying{}", it.1.trim_end_matches(')'))
            })
    }

    /// Returns `None` if the stanza does not exist.
    pub async fn catalog(&self) -> Result<Option<Catalog>, Error> {
        Self::catalog_in(&self.info().await?)
    }

    async fn info(&self) -> Result<Value, Error> {
        let number = self.number.map(|it| format!("--repo={it}"));
        let mut arguments = vec!["info", "--output=json"];
        arguments.extend(number.as_deref());
        // With a wrong passphrase, pgBackRest quotes random bytes without escaping them.
        let text = self.read(&arguments).await?.replace(char::is_control, " ");
        let stanzas: Value = serde_json::from_str(&text).unwrap_or_default();
        Ok(stanzas[0].clone())
    }

    fn catalog_in(stanza: &Value) -> Result<Option<Catalog>, Error> {
        let status = &stanza["repo"][0]["status"];
        match (Catalog::parse(stanza), status["code"].as_u64()) {
            (Some(catalog), _) => Ok(Some(catalog)),
            // The stanza has no directory, or an empty one.
            (None, Some(1 | 3)) => Ok(None),
            _ => {
                let reason = status["message"]
                    .as_str()
                    .unwrap_or("its output cannot be read: version 2.33 or later is needed");
                let is_garbled = ["[FormatError]", "[CryptoError]"]
                    .iter()
                    .any(|it| reason.starts_with(it));
                let cause = match is_garbled {
                    true => {
                        "the passphrase (cipher-pass) in pgbackrest.conf is wrong or missing, or the repository is damaged. "
                    }
                    false => "",
                };
                Err(Error::NotPossible(format!(
                    "{cause}pgbackrest: {}",
                    summary(reason)
                )))
            }
        }
    }

    pub async fn existing_catalog(&self) -> Result<Catalog, Error> {
        let stanza = self.info().await?;
        let reason = match Self::catalog_in(&stanza) {
            Ok(Some(catalog)) => return Ok(catalog),
            Ok(None) => format!(
                "the repository in pgbackrest.conf has no stanza {}",
                self.stanza
            ),
            Err(error) => error.to_string(),
        };
        let last = stanza["backup"].as_array().and_then(|it| it.last());
        Err(Error::NotPossible(
            match last.map(|it| &it["database"]["repo-key"]) {
                Some(other) => format!(
                    "repo{}: {reason}. repo{other} has backups: to list or restore them, add `--repo {other}`",
                    stanza["repo"][0]["key"]
                ),
                None => reason,
            },
        ))
    }

    /// Fails if this user cannot write to a local directory that archiving or a backup needs. An object store is not tested, because
    /// pgBackRest has no public command that writes to it from a standby.
    pub async fn require_writable(&self, catalog: &Catalog) -> Result<(), Error> {
        let root = self
            .option("archive-push", "repo-path")
            .await?
            .unwrap_or("/var/lib/pgbackrest".into());
        let locks = self
            .option("backup", "lock-path")
            .await?
            .unwrap_or("/tmp/pgbackrest".into());
        let mut directories = vec![locks];
        let kind = self.option("archive-push", "repo-type").await?;
        if kind.is_none_or(|it| it == "posix" || it == "cifs") {
            directories.push(format!(
                "{root}/archive/{}/{}",
                self.stanza, catalog.archive
            ));
            directories.push(format!("{root}/backup/{}", self.stanza));
        }
        let test = tokio::task::spawn_blocking(move || {
            directories
                .iter()
                .try_for_each(|it| match access(it.as_str(), Access::WRITE_OK) {
                    Ok(()) | Err(Errno::NOENT) => Ok(()),
                    Err(error) => Err(Error::NotPossible(format!("cannot write to {it}: {error}"))),
                })
        });
        match tokio::time::timeout(READ_TIMEOUT, test).await {
            Ok(Ok(result)) => result,
            _ => Err(Error::deadline("the test of the repository's directories")),
        }
    }
}

/// Reads the help for an option. If there are several repositories, pgBackRest 2.55 prints each value with its number, and 2.45 only the first.
pub(super) fn current_values(help: &str) -> Vec<(Option<u64>, &str)> {
    let (_, rest) = help.split_once("\ncurrent:").unwrap_or_default();
    let mut lines = rest.lines().map(str::trim);
    match lines.next() {
        None => Vec::new(),
        Some("") => lines
            .map_while(|it| it.strip_prefix("repo")?.split_once(": "))
            .map(|(number, value)| (number.parse().ok(), value))
            .collect(),
        Some(value) => vec![(None, value)],
    }
}

/// Runs a program, and returns its output and its warnings. Dropping the future kills the program.
pub async fn run(command: Command) -> Result<(String, String), Error> {
    run_with_code(command).await.map_err(|it| it.0)
}

/// Like [`run`], and also returns the exit code of a failure.
pub(super) async fn run_with_code(
    mut command: Command,
) -> Result<(String, String), (Error, Option<i32>)> {
    let program = command.as_std().get_program().display().to_string();
    // The user who runs it may have no access to the operator's directory.
    command
        .current_dir("/")
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let output = async { spawn(command).await?.wait_with_output().await }.await;
    let output = output.map_err(|error| {
        (
            Error::NotPossible(format!("cannot run {program}: {error}. Install it")),
            None,
        )
    })?;
    let [printed, errors] =
        [output.stdout, output.stderr].map(|it| String::from_utf8_lossy(&it).into_owned());
    if output.status.success() {
        return Ok((printed, errors));
    }
    // pgBackRest reports an error in its configuration before it has read the levels of its log.
    let text = errors + &printed;
    let error = text.split_once("ERROR: ").map_or(text.as_str(), |it| it.1);
    let text = format!(
        "{program} has failed ({}): {}",
        output.status,
        summary(error)
    );
    Err((Error::NotPossible(text), output.status.code()))
}

/// Omits the requests and responses that pgBackRest quotes, and the line of its file that it cannot parse: they may contain secrets.
fn summary(error: &str) -> String {
    let lines = error
        .lines()
        .map(str::trim)
        .take_while(|it| !it.starts_with("***"))
        .take(3);
    let without_content = |line: &'_ str| match line.split_once(" at line ") {
        Some((before, after)) => format!(
            "{before} at line {}",
            after.split(':').next().unwrap_or_default()
        ),
        None => line.to_owned(),
    };
    lines.map(without_content).join(" ")
}
