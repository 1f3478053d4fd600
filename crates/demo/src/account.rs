//! Switches the whole demo to an unprivileged user if root has started it.
//!
//! PostgreSQL and the agents refuse to run as root. The demo must have their user too, because it finds them through `/proc`, which shows
//! another user's processes only with `CAP_SYS_PTRACE`. Root does not have that capability in a container.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, bail};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::{AccessFlags, User, access, geteuid, setgid, setgroups, setuid};
use primacy_fence::own_program;

/// Users to run as, in order of preference.
const UNPRIVILEGED: [&str; 2] = ["postgres", "nobody"];

/// This executable, in a form that the demo's user can start.
#[derive(Debug)]
pub(crate) enum Executable {
    Original,
    /// A copy in memory. Only root may execute the original if it was built with a umask of 077.
    Copy(File),
}

impl Executable {
    pub(crate) fn command(&self) -> Command {
        let Executable::Copy(copy) = self else {
            return own_program();
        };
        let mut command = Command::new(format!("/proc/self/fd/{}", copy.as_raw_fd()));
        command.arg0("primacy");
        command
    }
}

/// Gives up root's privileges for good. Changes nothing for any other user.
pub(crate) fn leave_root() -> anyhow::Result<Executable> {
    if !geteuid().is_root() {
        return Ok(Executable::Original);
    }
    let path = own_program().get_program().to_owned();
    let original = File::open(&path).context("cannot open this executable")?;
    let User { name, uid, gid, .. } = unprivileged_user()?;
    setgroups(&[])
        .and_then(|()| setgid(gid))
        .and_then(|()| setuid(uid))
        .with_context(|| {
            format!("PostgreSQL does not run as root, and the demo cannot switch to the user {name}; start it as an ordinary user")
        })?;
    if access(path.as_os_str(), AccessFlags::R_OK | AccessFlags::X_OK).is_ok() {
        return Ok(Executable::Original);
    }
    copy_to_memory(original)
        .map(Executable::Copy)
        .with_context(|| {
            format!("the user {name} may not run this executable; allow that with `chmod a+rx`")
        })
}

fn copy_to_memory(mut original: File) -> io::Result<File> {
    let mut copy = File::from(memfd_create("primacy", MFdFlags::MFD_CLOEXEC)?);
    io::copy(&mut original, &mut copy)?;
    Ok(copy)
}

fn unprivileged_user() -> anyhow::Result<User> {
    for name in UNPRIVILEGED {
        let user = User::from_name(name).context("cannot read the list of users")?;
        if let Some(user) = user.filter(|user| !user.uid.is_root()) {
            return Ok(user);
        }
    }
    bail!(
        "PostgreSQL does not run as root, and none of the users {} exists; \
         start the demo as an ordinary user",
        UNPRIVILEGED.join(", ")
    )
}
