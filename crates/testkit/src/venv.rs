//! Installs programs from PyPI into virtual environments, once per machine.

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// A virtual environment shared by all tests. Installation takes longer than the tests, and the scripts contain absolute paths.
#[derive(Debug)]
pub struct Venv {
    /// The environment's directory. Its name should include the version.
    pub directory: &'static str,
    /// Requirements in pip's syntax.
    pub packages: &'static [&'static str],
}

impl Venv {
    /// Returns the `bin` directory, after installing the packages if necessary.
    pub fn bin(&self) -> Result<PathBuf> {
        let directory = Path::new(self.directory);
        let lock = std::fs::File::create(format!("{}.lock", self.directory))?;
        rustix::fs::flock(lock.as_fd(), rustix::fs::FlockOperation::LockExclusive)?;
        let complete = directory.join("complete");
        let packages = self.packages.join("\n");
        if std::fs::read_to_string(&complete).ok().as_ref() != Some(&packages) {
            self.install(directory).with_context(|| {
                format!(
                    "cannot install {} from PyPI (make setup brings python3-venv)",
                    self.packages.join(", ")
                )
            })?;
            std::fs::write(complete, packages)?;
        }
        Ok(directory.join("bin"))
    }

    /// Uses the system's Python, because the unprivileged account cannot run one in a user's home directory.
    fn install(&self, directory: &Path) -> Result<()> {
        if directory.exists() {
            std::fs::remove_dir_all(directory)?;
        }
        run(Command::new("/usr/bin/python3")
            .args(["-m", "venv"])
            .arg(directory))?;
        run(Command::new(directory.join("bin/pip"))
            .args(["install", "--quiet", "--disable-pip-version-check"])
            .args(self.packages))
    }
}

fn run(command: &mut Command) -> Result<()> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
