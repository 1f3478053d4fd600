//! Changes a directory whose path another user may control.
//!
//! That user can replace a part of the path by a link at any time. So each part is opened once, and all changes use the descriptor.
//! Behind a link in that user's directory, root changes only what belongs to that user.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, Dir, Mode, OFlags, fchmod, fstat, fsync, mkdirat, openat, renameat, unlinkat,
};
use rustix::io::Errno;

pub(super) struct Directory {
    handle: OwnedFd,
    /// The user other than root who may have chosen this directory by a link.
    chosen_by: Option<u32>,
}

impl Directory {
    /// Opens a directory, and creates the missing parts of its path.
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        let top = Directory {
            handle: open(CWD, "/", OFlags::PATH)?,
            chosen_by: None,
        };
        std::path::absolute(Path::new(".").join(path))?
            .iter()
            .try_fold(top, Self::enter)
    }

    fn enter(self, name: &OsStr) -> io::Result<Self> {
        let (handle, chosen_by) = match open(&self.handle, name, OFlags::PATH | OFlags::NOFOLLOW) {
            Ok(handle) => (handle, self.chosen_by),
            Err(Errno::NOENT) => {
                let mode = Mode::from_raw_mode(0o755);
                let parent = self.open_to_change()?;
                mkdirat(&parent, name, mode)?;
                let handle = open(&self.handle, name, OFlags::NOFOLLOW)?;
                // The services must be able to enter it, whatever root's umask is.
                fchmod(&handle, mode)?;
                fsync(&handle)?;
                parent.sync_all()?;
                (handle, None)
            }
            Err(_) => {
                let owner = Some(fstat(&self.handle)?.st_uid).filter(|it| *it != 0);
                (
                    open(&self.handle, name, OFlags::PATH)?,
                    self.chosen_by.or(owner),
                )
            }
        };
        // The user gains nothing by a link to a directory of that user.
        let owner = fstat(&handle)?.st_uid;
        Ok(Directory {
            handle,
            chosen_by: chosen_by.filter(|it| *it != owner),
        })
    }

    pub(super) fn open_to_change(&self) -> io::Result<File> {
        match self
            .chosen_by
            .filter(|_| rustix::process::geteuid().is_root())
        {
            Some(user) => Err(io::Error::other(format!(
                "the user with id {user} can change a link in this path, but does not own its target. Check the link, and give the target to that user"
            ))),
            None => Ok(open(&self.handle, ".", OFlags::RDONLY)?.into()),
        }
    }

    /// Returns whether the directory is as empty as a new file system.
    pub(super) fn is_unused(&self) -> bool {
        let entries = open(&self.handle, ".", OFlags::RDONLY).and_then(Dir::new);
        entries.is_ok_and(|mut all| {
            all.all(|entry| {
                entry.is_ok_and(|it| [c".", c"..", c"lost+found"].contains(&it.file_name()))
            })
        })
    }

    /// Replaces a file in one step, with a new one that `fill` has written.
    pub(super) fn replace(
        &self,
        name: &OsStr,
        fill: impl FnOnce(&File) -> io::Result<()>,
    ) -> io::Result<()> {
        let directory = self.open_to_change()?;
        let draft = format!(".tmp{:016x}", rand::random::<u64>());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = File::from(openat(&directory, &draft, flags, Mode::RUSR | Mode::WUSR)?);
        let finish = || {
            fill(&file)?;
            file.sync_all()?;
            renameat(&directory, &draft, &directory, name)?;
            directory.sync_all()
        };
        finish().inspect_err(|_| {
            let _ = unlinkat(&directory, &draft, AtFlags::empty());
        })
    }
}

fn open(parent: impl AsFd, name: impl AsRef<OsStr>, flags: OFlags) -> Result<OwnedFd, Errno> {
    openat(
        parent,
        name.as_ref(),
        flags | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )
}
