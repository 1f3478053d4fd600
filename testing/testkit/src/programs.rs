//! Locates the programs that tests run.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// Environment variable that overrides the agent's command, to test another implementation. The configuration path is appended.
pub const AGENT_COMMAND: &str = "PRIMACY_AGENT_COMMAND";
/// Environment variable that overrides the `patronictl` command.
pub const CTL_COMMAND: &str = "PRIMACY_CTL_COMMAND";
/// Environment variable that overrides the directory of PostgreSQL's programs.
pub const PG_BIN: &str = "PRIMACY_TEST_PG_BIN";
/// Environment variable with the programs of a newer PostgreSQL. `scripts/test.py` sets it.
const NEWER_PG_BIN: &str = "PRIMACY_TEST_NEWER_PG_BIN";

/// A program and its first arguments.
#[derive(Debug, Clone)]
pub struct CommandLine {
    pub program: PathBuf,
    pub arguments: Vec<String>,
}

impl CommandLine {
    pub fn new(program: &Path, arguments: &[&str]) -> Self {
        let arguments = arguments.iter().map(|word| (*word).to_owned()).collect();
        Self {
            program: program.to_owned(),
            arguments,
        }
    }

    /// Returns the command from the environment variable if it is set, otherwise `self`.
    pub fn unless_set(self, variable: &str) -> Self {
        let set = std::env::var(variable).unwrap_or_default();
        let words: Vec<&str> = set.split_ascii_whitespace().collect();
        match words[..] {
            [] => self,
            [program, ref arguments @ ..] => Self::new(Path::new(program), arguments),
        }
    }
}

/// Returns the directory of PostgreSQL's programs: [`PG_BIN`] if set, otherwise Debian's newest version.
pub fn postgresql_bin_dir() -> Result<PathBuf> {
    if let Some(directory) = std::env::var_os(PG_BIN) {
        return Ok(PathBuf::from(directory));
    }
    let newest = std::fs::read_dir("/usr/lib/postgresql")
        .ok()
        .and_then(|versions| {
            versions
                .filter_map(|entry| Some(entry.ok()?.path().join("bin")))
                .filter(|bin| bin.join("initdb").exists())
                .max_by_key(|bin| version_of(bin))
        });
    newest.with_context(|| {
        format!("no PostgreSQL in /usr/lib/postgresql: run `make setup`, or set {PG_BIN}")
    })
}

/// Returns the pgBackRest that came with the tests' PostgreSQL, because an older one does not know that version. Otherwise the system's.
pub fn pgbackrest() -> Result<PathBuf> {
    let beside = postgresql_bin_dir()?.join("../../../../bin/pgbackrest");
    Ok(beside
        .canonicalize()
        .unwrap_or_else(|_| "/usr/bin/pgbackrest".into()))
}

fn version_of(bin: &Path) -> u32 {
    bin.parent()
        .and_then(Path::file_name)
        .and_then(|name| name.to_str()?.parse().ok())
        .unwrap_or(0)
}

/// Returns the major version of the PostgreSQL in `bin_dir`.
pub fn major_version(bin_dir: &Path) -> Result<u32> {
    let text = output(Command::new(bin_dir.join("postgres")).arg("--version"))?;
    let mut numbers = text.split(|letter: char| !letter.is_ascii_digit());
    let major = numbers.find_map(|number| number.parse().ok());
    major.with_context(|| format!("no version in {text:?}"))
}

/// Returns the major version to which tests upgrade, and the directory of its programs.
pub fn upgrade_target() -> Result<(u32, PathBuf)> {
    let bin_dir = std::env::var_os(NEWER_PG_BIN).with_context(|| {
        format!("this test needs a newer PostgreSQL: run it with make, or set {NEWER_PG_BIN}")
    })?;
    Ok((major_version(bin_dir.as_ref())?, bin_dir.into()))
}

/// Returns a program of a Python environment that `scripts/venv.sh` defines.
pub fn from_pypi(environment: &str, program: &str) -> Result<PathBuf> {
    Ok(installed_by("venv.sh", environment)?.join(program))
}

/// Returns the path that an installer in `scripts` prints. The make targets have run it before, so it returns at once.
pub fn installed_by(script: &str, argument: &str) -> Result<PathBuf> {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts");
    Ok(output(Command::new(scripts.join(script)).arg(argument))?.into())
}

fn output(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {errors}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}
