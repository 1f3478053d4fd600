//! Mounts test disks that can fill up, hang, or fail.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, bail, ensure};
use rustix::fs::FallocateFlags;

use crate::account::{Account, require_root};

/// The mounts of this process. A scratch directory unmounts those below it before its removal.
static LIVE: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// For the data of a store's server. etcd reserves 64 MB for each of two log files, and ZooKeeper for each one.
const SERVER_MEGABYTES: u32 = 300;

/// For the files that are created while a limit is being set, which must not be below the number in use.
const SPARE_INODES: u64 = 32;

/// The inodes of an ext4 image: enough for several small data directories, and few enough to use them up at once.
const IMAGE_INODES: u32 = 8192;
/// An image of at least this size is meant for many files, and has one inode for each 16 kB.
pub const LARGE_MEGABYTES: u32 = 9000;

/// A disk that stays mounted until its scratch directory is dropped.
#[derive(Clone, Debug)]
pub struct Disk {
    path: PathBuf,
    /// `None` for a tmpfs.
    image: Option<PathBuf>,
}

impl Disk {
    /// Mounts an empty tmpfs, owned by `account`, on an existing directory.
    ///
    /// # Errors
    /// The test may not mount: it does not run as root, or in a container without the capability.
    pub fn mount(path: &Path, megabytes: u32, account: &Account) -> Result<Self> {
        let options = format!("size={megabytes}m,mode=0700");
        let what = ["-t", "tmpfs", "-o", &options, "primacy-test"];
        Self::mount_as(&what, path, account)
    }

    /// Like [`Self::mount`], with an ext4 image next to the directory, which supports [`Self::freeze`].
    pub fn mount_file(path: &Path, megabytes: u32, account: &Account) -> Result<Self> {
        let image = path.with_extension("img");
        File::create_new(&image)
            .and_then(|file| file.set_len(u64::from(megabytes) << 20))
            .with_context(|| format!("cannot create {}", image.display()))?;
        let inodes = match megabytes {
            LARGE_MEGABYTES.. => megabytes * 64,
            _ => IMAGE_INODES,
        };
        run(
            "mkfs.ext4",
            &["-q", "-F", "-N", &inodes.to_string()],
            &image,
        )?;
        let mut disk = Self::mount_as(&["-o", "loop", &image.to_string_lossy()], path, account)?;
        disk.image = Some(image);
        // initdb requires an empty directory, and the servers require a private one.
        std::fs::remove_dir(path.join("lost+found"))?;
        run("chmod", &["0700"], path)?;
        Ok(disk)
    }

    /// Gives each of these directories a disk that can hang and be full.
    pub(crate) fn mount_for_servers(
        directories: &[PathBuf],
        account: &Account,
    ) -> Result<Vec<Self>> {
        let mount = |path: &PathBuf| {
            account.create_dir(path)?;
            Self::mount_file(path, SERVER_MEGABYTES, account)
        };
        directories.iter().map(mount).collect()
    }

    fn mount_as(what: &[&str], path: &Path, account: &Account) -> Result<Self> {
        require_root()?;
        run("mount", what, path)?;
        live().push(path.to_owned());
        account.own(path)?;
        Ok(Self {
            path: path.to_owned(),
            image: None,
        })
    }

    /// Blocks all writes. Works only for disks from [`Self::mount_file`].
    pub fn freeze(&self) -> Result<()> {
        run("fsfreeze", &["--freeze"], &self.path)
    }

    pub fn thaw(&self) -> Result<()> {
        run("fsfreeze", &["--unfreeze"], &self.path)
    }

    /// Makes all writes fail, also on open files, as ext4 does after an I/O error. Works only for disks from [`Self::mount_file`].
    pub fn make_read_only(&self) -> Result<()> {
        run("mount", &["-o", "remount,abort"], &self.path)
    }

    /// Undoes [`Self::make_read_only`] as a reboot does: what was not synced is lost. Fails while a process uses the disk.
    pub fn mount_again(&self) -> Result<()> {
        let image = self.image.as_ref().context("the disk has no image")?;
        run("umount", &[], &self.path)?;
        let options = ["-o", "loop", &image.to_string_lossy()];
        run("mount", &options, &self.path)
    }

    /// Uses up all free space.
    pub fn fill(&self) -> Result<()> {
        let mut ballast = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.ballast())?;
        let mut block = vec![0; 1 << 20];
        // This is only faster than writing.
        let disk = rustix::fs::statvfs(&self.path)?;
        let (start, bytes) = (ballast.metadata()?.len(), disk.f_bavail * disk.f_frsize);
        let _ = rustix::fs::fallocate(&ballast, FallocateFlags::empty(), start, bytes);
        while !block.is_empty() {
            match ballast.write(&block) {
                Ok(0) => bail!("the disk takes nothing"),
                Ok(_) => {}
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {
                    // Less than one block may be free.
                    let half = block.len() / 2;
                    block.truncate(half);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Undoes [`Self::fill`].
    pub fn free(&self) -> Result<()> {
        Ok(std::fs::remove_file(self.ballast())?)
    }

    /// Uses up all inodes, and hardly any bytes.
    pub fn exhaust_inodes(&self) -> Result<()> {
        let directory = self.path.join("inodes");
        std::fs::create_dir(&directory)?;
        if self.image.is_none() {
            let disk = rustix::fs::statvfs(&self.path)?;
            self.limit_inodes(disk.f_files - disk.f_ffree + SPARE_INODES)?;
        }
        for number in 0.. {
            match File::create(directory.join(number.to_string())) {
                Ok(_) => {}
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Undoes [`Self::exhaust_inodes`].
    pub fn free_inodes(&self) -> Result<()> {
        if self.image.is_none() {
            self.limit_inodes(1 << 20)?;
        }
        Ok(std::fs::remove_dir_all(self.path.join("inodes"))?)
    }

    fn limit_inodes(&self, count: u64) -> Result<()> {
        let options = format!("remount,nr_inodes={count}");
        run("mount", &["-o", &options], &self.path)
    }

    fn ballast(&self) -> PathBuf {
        self.path.join("ballast")
    }
}

/// Unfreezes the disks below the directory. A process that is blocked on a frozen disk cannot be killed.
pub(crate) fn thaw_below(directory: &Path) {
    for path in live_below(directory) {
        // Fails harmlessly if the disk is not frozen.
        let _ = run("fsfreeze", &["--unfreeze"], &path);
    }
}

/// Unmounts the disks below the directory.
pub(crate) fn unmount_below(directory: &Path) {
    for path in live_below(directory) {
        // Unmount lazily, because a dying process may still have a file open.
        if let Err(error) = run("umount", &["--lazy"], &path) {
            eprintln!("{error:#}");
        }
        live().retain(|mounted| *mounted != path);
    }
}

fn live_below(directory: &Path) -> Vec<PathBuf> {
    let mut paths = live().clone();
    paths.retain(|path| path.starts_with(directory));
    paths
}

fn live() -> MutexGuard<'static, Vec<PathBuf>> {
    LIVE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn run(program: &str, arguments: &[&str], path: &Path) -> Result<()> {
    let output = Command::new(program)
        .args(arguments)
        .arg(path)
        .output()
        .with_context(|| format!("cannot run {program}"))?;
    let text = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{program} {}: {text}",
        path.display()
    );
    Ok(())
}
