//! Replaces the content of a file, which may be a link or a mount point.

use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use rustix::io::Errno;

/// Replaces a file, or the target of a symbolic link. A mount point, and a file in a directory where the agent may create
/// nothing, cannot be replaced: they are overwritten.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let target = link_target(path);
    let directory = target
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let permissions = std::fs::Permissions::from_mode(mode);
    let replaced = (|| {
        // The errors of `tempfile_in` contain the random name, so each repetition of a failure would look like a new one.
        let mut options = std::fs::File::options();
        options.write(true).create_new(true).mode(0o600);
        let mut file = tempfile::Builder::new()
            .prefix(".new")
            .make_in(directory, |path| options.open(path))?;
        file.as_file_mut().write_all(content)?;
        file.as_file().set_permissions(permissions.clone())?;
        file.as_file().sync_all()?;
        file.persist(&target)?;
        std::fs::File::open(directory)?.sync_all()
    })();
    let Err(error) = replaced else {
        return Ok(());
    };
    let may_overwrite = matches!(
        error.kind(),
        io::ErrorKind::ResourceBusy
            | io::ErrorKind::PermissionDenied
            | io::ErrorKind::ReadOnlyFilesystem
    );
    if !may_overwrite || !target.exists() {
        return Err(error);
    }
    let mut file = std::fs::OpenOptions::new().write(true).open(&target)?;
    // The mode of another user's file cannot be changed. The content may be a password, so the file must not be world-readable.
    let present = file.metadata()?.permissions().mode();
    if let Err(error) = file.set_permissions(permissions)
        && present & 0o007 & !mode != 0
    {
        return Err(error);
    }
    file.write_all(content)?;
    file.set_len(content.len() as u64)?;
    file.sync_all()
}

/// Returns why [`replace`] could not change an existing file.
pub(crate) fn require_replaceable(path: &Path) -> io::Result<()> {
    let target = link_target(path);
    match access(&target, Access::WRITE_OK) {
        // `PERM` is an immutable file, which no rename replaces either.
        Err(Errno::ACCESS) => Ok(access(target.parent().unwrap_or(path), Access::WRITE_OK)?),
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Returns the target of a symbolic link, even if the target does not exist yet.
fn link_target(path: &Path) -> PathBuf {
    path.canonicalize()
        .or_else(|_| {
            let link = std::fs::read_link(path)?;
            Ok::<_, io::Error>(path.parent().unwrap_or(Path::new("")).join(link))
        })
        .unwrap_or_else(|_| path.to_path_buf())
}
