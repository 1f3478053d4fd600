//! The user of a service. Root works in that user's directories with that user's rights, or through a [`Directory`], so links there gain nothing.

use std::ffi::CString;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use nix::unistd::{Gid, Uid, User, geteuid, initgroups, setresgid, setresuid};

use super::directory::Directory;
use crate::Failure;
use crate::error::refuse;

const ROOT: (Uid, Gid) = (Uid::from_raw(0), Gid::from_raw(0));

#[derive(Clone)]
pub(crate) struct Account(User);

/// While it exists, this process is another user. The programs that it starts cannot become root again.
pub(crate) struct Assumed(());

impl Account {
    pub(crate) fn current() -> Result<Self, Failure> {
        Self::found(User::from_uid(geteuid()), "the current user")
    }

    pub(crate) fn named(name: &str) -> Result<Self, Failure> {
        Self::found(User::from_name(name), &format!("the user {name}"))
    }

    /// Returns the owner of a path, or else of its nearest ancestor.
    pub(crate) fn owner_of(path: &Path) -> Result<Self, Failure> {
        let owner = path
            .ancestors()
            .find_map(|it| it.metadata().ok())
            .map_or(0, |it| it.uid());
        if owner == 0 {
            refuse!(
                "{} is missing or belongs to root. Run the command on a member's host",
                path.display()
            );
        }
        Self::found(
            User::from_uid(owner.into()),
            &format!("the owner of {}", path.display()),
        )
    }

    fn found(user: nix::Result<Option<User>>, who: &str) -> Result<Self, Failure> {
        let missing = || {
            Failure::refused(format!(
                "{who} does not exist. Install the packages of PostgreSQL and Primacy first"
            ))
        };
        user.ok().flatten().map(Account).ok_or_else(missing)
    }

    pub(crate) fn name(&self) -> &str {
        &self.0.name
    }

    pub(crate) fn home(&self) -> &Path {
        &self.0.dir
    }

    pub(crate) fn is_root(&self) -> bool {
        self.0.uid.is_root()
    }

    /// Returns `None` if this process is that user already.
    pub(crate) fn assume(&self) -> Result<Option<Assumed>, Failure> {
        let User { name, uid, gid, .. } = &self.0;
        if geteuid() == *uid {
            return Ok(None);
        }
        let change = || {
            initgroups(&CString::new(name.as_str()).unwrap_or_default(), *gid)?;
            setresgid(*gid, *gid, ROOT.1)?;
            setresuid(*uid, *uid, ROOT.0)
        };
        change().map_err(|_| Failure::refused(format!("run this command as root or as {name}")))?;
        Ok(Some(Assumed(())))
    }

    /// Replaces a file in one step, with one that belongs to this user.
    pub(crate) fn write(
        &self,
        path: &Path,
        content: &(impl AsRef<[u8]> + ?Sized),
        mode: u32,
    ) -> Result<(), Failure> {
        let write = || -> io::Result<()> {
            let directory = Directory::create(path.parent().unwrap_or(Path::new(".")))?;
            directory.replace(path.file_name().unwrap_or_default(), |mut file| {
                file.write_all(content.as_ref())?;
                self.own(file)?;
                file.set_permissions(Permissions::from_mode(mode))
            })
        };
        write().map_err(Failure::file("write", path))
    }

    /// Creates a directory for this user, durably. One with other content keeps its owner.
    pub(crate) fn provide(&self, path: &Path) -> Result<(), Failure> {
        let provide = || {
            let directory = Directory::create(path)?;
            if !directory.is_unused() {
                return Ok(());
            }
            let directory = directory.open_to_change()?;
            self.own(&directory)?;
            directory.sync_all()
        };
        provide().map_err(Failure::file("create", path))
    }

    fn own(&self, file: &File) -> io::Result<()> {
        fchown(file, Some(self.0.uid.into()), Some(self.0.gid.into()))
    }

    /// Returns whether a directory is missing, or as empty as a new file system.
    pub(crate) fn is_unused(path: &Path) -> bool {
        match fs::read_dir(path) {
            Ok(entries) => entries.flatten().all(|it| it.file_name() == "lost+found"),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }
}

impl Drop for Assumed {
    fn drop(&mut self) {
        // After a failure, the next step that needs root reports it.
        let _ = setresuid(ROOT.0, ROOT.0, ROOT.0).and_then(|()| setresgid(ROOT.1, ROOT.1, ROOT.1));
    }
}
