//! Finds volumes that are not mounted yet.
//!
//! A directory on such a volume looks empty or missing. Files that are created there go to another disk, and the mount later hides them.
//! A unit file cannot prevent that, because it does not know the configured paths, the WAL directory, or the tablespaces.

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use itertools::Itertools;

use super::directories::{MAX_LINKS, MOUNTS, entries, unescape};
use crate::replica::places::wal_directory;
use crate::{Error, Settings, read_lossy};

const FSTAB: &str = "/etc/fstab";

/// The file system of a directory, or of its closest parent that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Volume(Option<u64>);

impl Volume {
    /// Blocks.
    pub(crate) fn of(directory: &Path) -> Self {
        let directory = std::path::absolute(directory).unwrap_or_default();
        let directory = follow_links(&directory, MAX_LINKS);
        let existing = directory.ancestors().find_map(|it| it.metadata().ok());
        Volume(existing.map(|it| it.dev()))
    }
}

/// Returns the directories of a server's data, WAL, and tablespaces. Blocks.
pub fn directories(settings: &Settings) -> Vec<PathBuf> {
    let data = &settings.data_dir;
    let mut all = vec![data.clone(), data.join("pg_wal")];
    all.extend(wal_directory(&settings.basebackup_options.arguments));
    all.extend(entries(&data.join("pg_tblspc")).unwrap_or_default());
    all
}

/// Fails if a directory is on a volume that `/etc/fstab` mounts at boot, and that is not mounted. Blocks.
pub fn require_mounted(directory: &Path) -> Result<(), Error> {
    let (Ok(table), Ok(mounts)) = (read_lossy(FSTAB), read_lossy(MOUNTS)) else {
        return Ok(());
    };
    match missing(directory, &table, &mounted_volumes(&mounts, &table)) {
        None => Ok(()),
        Some(volume) => Err(Error::NotPossible(format!(
            "the volume {} is not mounted, and {} is on it. Mount it, or remove it from {FSTAB}",
            volume.display(),
            directory.display()
        ))),
    }
}

/// A line of `/proc/self/mountinfo`.
struct Mount<'a> {
    id: &'a str,
    parent: &'a str,
    device: &'a str,
    /// The directory of the device's file system that appears at `point`.
    root: PathBuf,
    point: PathBuf,
}

impl<'a> Mount<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (id, parent, device, root, point) = line.split(' ').next_tuple()?;
        Some(Mount {
            id,
            parent,
            device,
            root: unescape(root),
            point: unescape(point),
        })
    }

    /// Returns whether this mount only shows the directory that it covers.
    fn is_bound_onto_itself(&self, all: &[Mount]) -> bool {
        let parent = (all.iter()).find(|it| it.id == self.parent && it.id != self.id);
        parent.is_some_and(|parent| {
            let below = self.point.strip_prefix(&parent.point);
            parent.device == self.device && below.is_ok_and(|it| parent.root.join(it) == self.root)
        })
    }
}

/// Returns the mount points that have a volume.
///
/// systemd binds each directory of `ReadWritePaths=` onto itself, also if its volume is missing. Such a mount counts only if `/etc/fstab`
/// may have asked for it: with the same path twice, or as a subvolume of Btrfs, which shares the device of its parent.
fn mounted_volumes(mounts: &str, table: &str) -> Vec<PathBuf> {
    let all = mounts.lines().filter_map(Mount::parse).collect_vec();
    let is_listed = |point: &Path| {
        let mut lines = (table.lines()).filter_map(|it| it.split_whitespace().next_tuple());
        lines.any(|(device, listed, _, options)| {
            let is_subvolume = options.split(',').any(|it| it.starts_with("subvol"));
            unescape(listed) == point && (is_subvolume || unescape(device) == point)
        })
    };
    let volumes = (all.iter()).filter(|it| !it.is_bound_onto_itself(&all) || is_listed(&it.point));
    volumes.map(|it| it.point.clone()).collect()
}

fn missing(directory: &Path, table: &str, mounted: &[PathBuf]) -> Option<PathBuf> {
    let directory = follow_links(&std::path::absolute(directory).ok()?, MAX_LINKS);
    let holders = mounted.iter().filter(|it| directory.starts_with(it));
    let holder = holders.max().map_or(Path::new("/"), PathBuf::as_path);
    (table.lines().filter_map(mount_at_boot))
        // Reading the path of an unrelated network volume could hang.
        .filter(|point| !mounted.contains(point))
        .map(|point| follow_links(&point, MAX_LINKS))
        .find(|point| directory.starts_with(point) && !holder.starts_with(point))
}

fn mount_at_boot(line: &str) -> Option<PathBuf> {
    let mut fields = line.split_whitespace();
    let (device, point) = (fields.next()?, unescape(fields.next()?));
    let mut options = fields.nth(1).unwrap_or_default().split(',');
    (!device.starts_with('#') && point.is_absolute() && !options.any(|it| it == "noauto"))
        .then_some(point)
}

/// Returns the canonical form of an absolute path, also if parts of it or the targets of links are missing.
fn follow_links(path: &Path, links_left: usize) -> PathBuf {
    let (mut real, mut rest) = (PathBuf::new(), path.components());
    while let Some(part) = rest.next() {
        if part == Component::ParentDir {
            real.pop();
        } else if links_left > 0
            && let Ok(target) = real.join(part).read_link()
        {
            return follow_links(&real.join(target).join(rest), links_left - 1);
        } else {
            real.push(part);
        }
    }
    real
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_is_bound_onto_itself_is_no_volume() {
        let system = "1 0 8:1 /@ / rw\n2 1 8:1 /@/srv /srv ro\n";
        for (mounts, line, is_mounted) in [
            (
                "3 2 8:1 /@/srv/pg /srv/pg rw",
                "disk /srv/pg xfs nofail",
                false,
            ),
            (
                "3 2 8:1 /@/srv/pg /srv/pg rw",
                "/v /srv/pg none bind",
                false,
            ),
            ("3 2 8:1 /@/v /srv/pg rw", "/v /srv/pg none bind", true),
            ("3 2 8:2 / /srv/pg rw", "disk /srv/pg xfs nofail", true),
            (
                "3 2 8:2 / /srv/pg rw\n4 3 8:2 / /srv/pg rw",
                "disk /srv/pg xfs nofail",
                true,
            ),
            (
                "3 2 8:1 /@/srv/pg /srv/pg rw",
                "/srv/pg /srv/pg none bind,noexec",
                true,
            ),
            (
                "3 2 8:1 /@/srv/pg /srv/pg rw",
                "disk /srv/pg btrfs rw,subvol=/@/srv/pg",
                true,
            ),
        ] {
            let mounted = mounted_volumes(&format!("{system}{mounts}"), line);
            let found = missing(Path::new("/srv/pg/data"), line, &mounted);
            assert_eq!(found.is_none(), is_mounted, "{line}: {mounts}");
        }
    }

    #[test]
    fn only_a_volume_that_would_hide_the_directory_is_missing() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        std::fs::create_dir(root.join("data")).unwrap();
        std::os::unix::fs::symlink("../v/wal", root.join("data/pg_wal")).unwrap();
        std::os::unix::fs::symlink("v", root.join("link")).unwrap();
        std::os::unix::fs::symlink("loop", root.join("loop")).unwrap();
        for (directory, line, mounted, expected) in [
            ("v/data", "disk @/v ext4 nofail 0 2", "/", Some("v")),
            ("v", "disk\t@/v/ xfs", "/", Some("v")),
            ("a b/data", "disk @/a\\040b xfs", "/", Some("a b")),
            ("data/pg_wal", "disk @/v xfs", "/", Some("v")),
            ("v/data", "disk @/link xfs", "/", Some("v")),
            ("v/data", "disk @/link xfs", "v", None),
            ("v/data", "disk @/v xfs", "v", None),
            ("v/data", "disk @/v xfs", "v/data", None),
            ("v/data", "disk @/v xfs rw,noauto", "/", None),
            ("v/data", " #disk @/v xfs", "/", None),
            ("v2/data", "disk @/v xfs", "/", None),
            ("loop", "disk / xfs\ndisk none swap", "other", None),
        ] {
            let table = line.replace('@', root.to_str().unwrap());
            let found = missing(&root.join(directory), &table, &[root.join(mounted)]);
            assert_eq!(
                found,
                expected.map(|it| root.join(it)),
                "{directory}: {line}"
            );
        }
    }
}
