//! The unprivileged account that servers and agents run as.

use std::ffi::{OsStr, OsString};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::unistd::{Uid, User, chown};

pub fn is_root() -> bool {
    Uid::effective().is_root()
}

/// Fails unless the test runs as root, and has `as_root` in its name. `scripts/test.py` omits tests for other users by that name.
pub(crate) fn require_root() -> Result<()> {
    ensure!(is_root(), "only root can create networks and mount disks");
    // On another store than its own, a scenario may need a network that it usually does not.
    if let Ok(test) = std::env::var("NEXTEST_TEST_NAME")
        && std::env::var_os("PRIMACY_TEST_STORES").is_none()
    {
        ensure!(
            test.contains("as_root"),
            "{test} needs root: add `_as_root` to its name"
        );
    }
    Ok(())
}

/// The user that a test's processes run as: the current user, or `postgres` instead of root, which PostgreSQL refuses.
#[derive(Debug, Clone)]
pub struct Account {
    user: User,
    switch: bool,
}

impl Account {
    /// # Errors
    /// As root: there is no user `postgres`.
    pub fn unprivileged() -> Result<Self> {
        if is_root() {
            let user = User::from_name("postgres")?
                .context("no user `postgres` to run servers as: install the postgresql packages (make setup)")?;
            Ok(Self { user, switch: true })
        } else {
            let user = User::from_uid(Uid::effective())?
                .context("the current user has no passwd entry")?;
            Ok(Self {
                user,
                switch: false,
            })
        }
    }

    pub fn name(&self) -> &str {
        &self.user.name
    }

    /// Returns a command for this account. Its minimal environment excludes the developer's `PG*` and `PATRONI_*` variables.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        self.set_environment(&mut command);
        if self.switch {
            command
                .uid(self.user.uid.as_raw())
                .gid(self.user.gid.as_raw());
        }
        command
    }

    /// Like [`Self::command`], in a network namespace. `nsenter` does not fork, so the child's pid is the program's.
    pub fn command_in(&self, namespace: &Path, program: impl AsRef<OsStr>) -> Command {
        // Only root may enter a namespace, so the account is switched after that.
        let mut command = Command::new("nsenter");
        self.set_environment(&mut command);
        command
            .arg(format!("--net={}", namespace.display()))
            .arg(format!("--setuid={}", self.user.uid))
            .arg(format!("--setgid={}", self.user.gid))
            .arg("--")
            .arg(program);
        command
    }

    /// A command that runs as root in a network namespace.
    pub(crate) fn root_command_in(namespace: &Path, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command
            .env_clear()
            .env("PATH", path())
            .env("LC_ALL", "C.UTF-8")
            .arg(format!("--net={}", namespace.display()))
            .arg("--")
            .arg(program);
        command
    }

    fn set_environment(&self, command: &mut Command) {
        command
            .env_clear()
            .env("PATH", path())
            .env("USER", &self.user.name)
            .env("LC_ALL", "C.UTF-8");
    }

    pub fn own(&self, path: &Path) -> Result<()> {
        chown(path, Some(self.user.uid), Some(self.user.gid))
            .with_context(|| format!("cannot hand {} over to {}", path.display(), self.user.name))
    }

    /// Creates a directory (and its parents) that belongs to this account, mode 0700.
    pub fn create_dir(&self, path: &Path) -> Result<()> {
        std::fs::create_dir_all(path)
            .with_context(|| format!("cannot create {}", path.display()))?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700))?;
        self.own(path)
    }

    /// Puts a program where this account can run it. The original may lie below `/root`, or have been built with a umask of 077.
    pub fn install(&self, program: &Path, target: &Path) -> Result<()> {
        let is_public = std::fs::metadata(program)?.permissions().mode() & 0o005 == 0o005;
        if is_public && std::fs::hard_link(program, target).is_ok() {
            return Ok(());
        }
        std::fs::copy(program, target)
            .with_context(|| format!("cannot copy {}", program.display()))?;
        self.own(target)
    }

    pub fn write(&self, path: &Path, text: &str) -> Result<()> {
        std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
        self.own(path)
    }
}

/// Returns `PATH` plus the `sbin` directories, which ordinary users on Debian lack.
fn path() -> OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/local/sbin:/usr/sbin:/sbin");
    path
}
