//! The file from which a standby builds its new data directory: one gzip stream with the manifest as a line of JSON, followed by the
//! content of the new files in the manifest's order.
//!
//! Paths are relative to the data directory and pass through `pg_tblspc/OID`, so each member may have its tablespaces elsewhere. The manifest
//! names relations, not their files: a standby has other free space and visibility maps than its primary.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};
use walkdir::WalkDir;

use super::Cancellation;
use super::layout::{Layout, is_number};
use crate::Error;
use crate::checksum::sha256;
use crate::config::files;
use crate::data::directories::{CLUSTER_ENTRIES, create_directory, entries, name};

/// In `DATA.new`, until the exchange.
pub(super) const PACKAGE: &str = "primacy.upgrade_files";
const FORMAT: u32 = 1;
/// Maximum bytes of the manifest. A relation needs less than 200, so this allows millions.
const MANIFEST_LIMIT: u64 = 1 << 30;
const BUFFER_SIZE: usize = 256 << 10;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    format: u32,
    /// The name of the old cluster's directory in each tablespace.
    old_part: String,
    pub(super) new_part: String,
    /// The slots that every member keeps, except for its own.
    pub(super) physical_slots: Vec<String>,
    /// Each directory follows its parent. `pg_tblspc/OID` stands for the link.
    directories: Vec<String>,
    /// The old and the new path of the first segment of each relation that is linked.
    relations: Vec<(String, String)>,
    /// The path and the length of each new file.
    files: Vec<(String, u64)>,
    /// The files that the receiver reads from the stream without storing them.
    #[serde(skip)]
    skipped: HashSet<String>,
}

impl Manifest {
    /// Describes the directory that pg_upgrade has made.
    pub(super) fn scan(
        layout: &Layout,
        old_part: String,
        new_part: String,
        physical_slots: Vec<String>,
    ) -> Result<Self, Error> {
        let tablespaces = layout.tablespaces()?;
        let parts = |part: &str| -> Vec<String> {
            let parts = tablespaces
                .iter()
                .map(|(oid, _)| format!("pg_tblspc/{oid}/{part}"));
            parts.collect()
        };
        let mut old_files = HashMap::new();
        for root in ["base".into(), "global".into()]
            .into_iter()
            .chain(parts(&old_part))
        {
            for (path, metadata) in walk(&layout.data, &root)? {
                old_files.insert((metadata.dev(), metadata.ino()), path);
            }
        }
        let mut manifest = Manifest {
            format: FORMAT,
            physical_slots,
            ..Manifest::default()
        };
        let mut linked = Vec::new();
        for root in CLUSTER_ENTRIES
            .map(str::to_owned)
            .into_iter()
            .chain(parts(&new_part))
        {
            for (path, metadata) in walk(&layout.new, &root)? {
                match old_files.get(&(metadata.dev(), metadata.ino())) {
                    _ if metadata.is_dir() || is_tablespace_link(&path) => {
                        manifest.directories.push(path)
                    }
                    Some(old) if relation(&path) == Some(&path) => linked.push((old.clone(), path)),
                    Some(_) => {}
                    None if metadata.is_file() && metadata.nlink() == 1 => {
                        manifest.files.push((path, metadata.len()))
                    }
                    None => {
                        return Err(Error::BadFile {
                            path: layout.new.join(path),
                            problem:
                                "it is neither a new file nor a link to a file of the old cluster"
                                    .into(),
                        });
                    }
                }
            }
        }
        // A standby has no data of an unlogged relation. Its promotion copies the initialization fork, which is a new file.
        let unlogged = manifest
            .files
            .iter()
            .filter_map(|(path, _)| path.strip_suffix("_init"));
        let unlogged: HashSet<String> = unlogged.map(str::to_owned).collect();
        linked.retain(|(_, new)| !unlogged.contains(new));
        let is_linked: HashSet<&str> = linked.iter().map(|(_, new)| new.as_str()).collect();
        let forks = manifest.files.iter().map(|(path, _)| path);
        let forks = forks.filter(|path| relation(path).is_some_and(|it| is_linked.contains(it)));
        manifest.skipped = forks.cloned().collect();
        manifest.relations = linked;
        (manifest.old_part, manifest.new_part) = (old_part, new_part);
        Ok(manifest)
    }

    /// Returns the files and directories that need fsync. A linked file is already durable, and its directory holds the link.
    pub(super) fn created(&self, new: &Path) -> Vec<PathBuf> {
        let files = self.files.iter().map(|(path, _)| path);
        files
            .chain(&self.directories)
            .map(|path| new.join(path))
            .collect()
    }

    /// Leaves out the replication slots for which `omits` returns true.
    pub(super) fn omit_slots(&mut self, omits: impl Fn(&str) -> bool) {
        let is_omitted = |path: &str| {
            let rest = path.strip_prefix("pg_replslot/");
            rest.and_then(|rest| rest.split('/').next())
                .is_some_and(&omits)
        };
        self.directories.retain(|path| !is_omitted(path));
        let files = self.files.iter().map(|(path, _)| path);
        self.skipped
            .extend(files.filter(|path| is_omitted(path)).cloned());
    }

    /// Writes the package into the new directory, and returns its digest.
    pub(super) fn pack(mut self, new: &Path, cancellation: &Cancellation) -> Result<String, Error> {
        self.files.retain(|(path, _)| !self.skipped.contains(path));
        let package = new.join(PACKAGE);
        let failed = |error| Error::file("write", &package)(error);
        let file = create_file(&package, 0o600).map_err(failed)?;
        let encoder = GzEncoder::new(file, Compression::fast());
        let mut stream = BufWriter::with_capacity(BUFFER_SIZE, encoder);
        serde_json::to_writer(&mut stream, &self).map_err(|error| failed(error.into()))?;
        stream.write_all(b"\n").map_err(failed)?;
        for (path, length) in &self.files {
            cancellation.check()?;
            let path = new.join(path);
            File::open(&path)
                .and_then(|mut file| copy_exactly(&mut file, &mut stream, *length))
                .map_err(Error::file("pack", path))?;
        }
        let encoder = stream
            .into_inner()
            .map_err(|error| failed(error.into_error()))?;
        encoder.finish().map_err(failed)?;
        digest(&package)
    }

    /// Reads the manifest at the start of the decompressed stream, and refuses every path that is not part of a new cluster.
    pub(super) fn read(stream: &mut impl BufRead, old_part: &str, to: u32) -> Result<Self, String> {
        let mut line = Vec::new();
        let read = stream.take(MANIFEST_LIMIT).read_until(b'\n', &mut line);
        read.map_err(|error| error.to_string())?;
        let manifest: Manifest =
            serde_json::from_slice(&line).map_err(|error| error.to_string())?;
        if manifest.format != FORMAT {
            return Err(format!(
                "format {} is unknown; run the same release of Primacy on all members",
                manifest.format
            ));
        }
        let new_part = manifest.new_part.as_str();
        let catalog = new_part.strip_prefix(&format!("PG_{to}_"));
        if manifest.old_part != old_part || new_part == old_part || !catalog.is_some_and(is_number)
        {
            return Err(format!(
                "it converts {:?} to {new_part:?}, but this member upgrades {old_part} to PostgreSQL {to}",
                manifest.old_part
            ));
        }
        let directories = manifest
            .directories
            .iter()
            .filter(|path| !is_tablespace_link(path));
        let new = directories.chain(manifest.files.iter().map(|(path, _)| path));
        let mut refused = new.into_iter().find(|path| !is_inside(path, new_part));
        for (old, new) in &manifest.relations {
            for (path, part) in [(old, old_part), (new, new_part)] {
                if !is_inside(path, part) || relation(path) != Some(path) {
                    refused = Some(path);
                }
            }
        }
        match refused {
            Some(path) => Err(format!("the path {path:?} is not part of a data directory")),
            None => Ok(manifest),
        }
    }

    /// Fills the empty `DATA.new` from the rest of the stream and with links. Never replaces a file. Returns the paths that need fsync.
    pub(super) fn unpack(
        mut self,
        stream: &mut impl BufRead,
        layout: &Layout,
        cancellation: &Cancellation,
    ) -> Result<Vec<PathBuf>, Error> {
        for directory in &self.directories {
            let path = layout.new.join(directory);
            if is_tablespace_link(directory) {
                let old = layout.data.join(directory);
                let location = fs::read_link(&old).map_err(Error::file("read the link", old))?;
                std::os::unix::fs::symlink(location, &path).map_err(Error::file("create", path))?;
            } else {
                create_directory(&path, &layout.data)?;
            }
        }
        let mode = files::data_file_mode(&layout.data);
        for (path, length) in &self.files {
            cancellation.check()?;
            let target = layout.new.join(path);
            let copied = match self.skipped.contains(path) {
                true => copy_exactly(stream, &mut io::sink(), *length),
                false => create_file(&target, mode)
                    .and_then(|mut file| copy_exactly(stream, &mut file, *length)),
            };
            copied.map_err(Error::file("unpack", target))?;
        }
        self.link_relations(layout, cancellation)?;
        self.files.retain(|(path, _)| !self.skipped.contains(path));
        Ok(self.created(&layout.new))
    }

    /// Links this member's segments and forks of each relation.
    fn link_relations(&self, layout: &Layout, cancellation: &Cancellation) -> Result<(), Error> {
        let directories = self
            .relations
            .iter()
            .filter_map(|(old, _)| Some(old.rsplit_once('/')?.0));
        let mut suffixes: HashMap<String, Vec<String>> = HashMap::new();
        for directory in directories.collect::<HashSet<_>>() {
            for file in entries(&layout.data.join(directory))? {
                let path = format!("{directory}/{}", name(&file));
                if let Some(relation) = relation(&path) {
                    let suffix = path[relation.len()..].to_owned();
                    suffixes
                        .entry(relation.to_owned())
                        .or_default()
                        .push(suffix);
                }
            }
        }
        for (old, new) in &self.relations {
            cancellation.check()?;
            let suffixes = suffixes
                .get(old)
                .filter(|it| it.iter().any(String::is_empty));
            let suffixes = suffixes.ok_or_else(|| Error::BadFile {
                path: layout.data.join(old),
                problem: "the primary has this relation, but it is missing here; reinitialize this member".into(),
            })?;
            for suffix in suffixes {
                let old = layout.data.join(format!("{old}{suffix}"));
                fs::hard_link(&old, layout.new.join(format!("{new}{suffix}")))
                    .map_err(Error::file("link", old))?;
            }
        }
        Ok(())
    }
}

/// Returns the decompressed content of a package.
pub(super) fn open(package: &Path) -> Result<impl BufRead + use<>, Error> {
    let file = File::open(package).map_err(Error::file("read", package))?;
    Ok(BufReader::with_capacity(
        BUFFER_SIZE,
        flate2::read::GzDecoder::new(file),
    ))
}

/// Returns the SHA-256 of a file in hexadecimal.
pub(super) fn digest(path: &Path) -> Result<String, Error> {
    File::open(path)
        .and_then(sha256)
        .map_err(Error::file("read", path))
}

pub(super) fn create_file(path: &Path, mode: u32) -> io::Result<File> {
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    // The umask may have removed the group's permission.
    file.set_permissions(PermissionsExt::from_mode(mode))?;
    Ok(file)
}

fn copy_exactly(from: &mut impl Read, to: &mut impl Write, length: u64) -> io::Result<()> {
    match io::copy(&mut from.take(length), to)? == length {
        true => Ok(()),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Lists `root` and everything below it, relative to the data directory. Follows no link below `root`.
fn walk(data_dir: &Path, root: &str) -> Result<Vec<(String, fs::Metadata)>, Error> {
    let describe = |entry: Result<walkdir::DirEntry, walkdir::Error>| {
        let entry = entry?;
        let path = entry.path().strip_prefix(data_dir).unwrap_or(entry.path());
        let metadata = fs::symlink_metadata(entry.path())?;
        Ok((path.to_string_lossy().into_owned(), metadata))
    };
    let root = data_dir.join(root);
    let listed: io::Result<_> = WalkDir::new(&root).into_iter().map(describe).collect();
    listed.map_err(Error::file("read", root))
}

fn is_tablespace_link(path: &str) -> bool {
    path.strip_prefix("pg_tblspc/").is_some_and(is_number)
}

/// Returns whether a path stays within a cluster. In a tablespace, that is only the directory `part`.
fn is_inside(path: &str, part: &str) -> bool {
    let components: Vec<&str> = path.split('/').collect();
    let is_name = |component: &&str| !matches!(*component, "" | "." | "..");
    components.iter().all(is_name)
        && match components[..] {
            ["pg_tblspc", oid, directory, ..] => is_number(oid) && directory == part,
            ["pg_tblspc", _] | [] => false,
            [first, ..] => CLUSTER_ENTRIES.contains(&first),
        }
}

/// Returns the path of the first segment of the main fork, if `path` is a segment of a main fork or of one of its maps.
fn relation(path: &str) -> Option<&str> {
    let (directory, file) = path.rsplit_once('/')?;
    let (fork, segment) = file.split_once('.').unwrap_or((file, "0"));
    let number = fork
        .strip_suffix("_fsm")
        .or(fork.strip_suffix("_vm"))
        .unwrap_or(fork);
    let holds_relations = ["base/", "global/", "pg_tblspc/"]
        .iter()
        .any(|it| path.starts_with(it));
    (holds_relations && is_number(number) && is_number(segment))
        .then(|| &path[..directory.len() + 1 + number.len()])
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;

    const SAMPLE: &str = r#"{"format":1,"old_part":"PG_15_1","new_part":"PG_17_2","physical_slots":["a"],"directories":["base","base/5","pg_tblspc","pg_tblspc/9","pg_tblspc/9/PG_17_2","pg_tblspc/9/PG_17_2/5"],"relations":[["pg_tblspc/9/PG_15_1/5/70","pg_tblspc/9/PG_17_2/5/71"]],"files":[["base/5/1259",3]]}
abc"#;

    /// Unpacks a decompressed package beside a small old cluster. Returns the new paths, and asserts that nothing else has changed.
    fn receive(mut stream: &[u8]) -> Result<Vec<String>, String> {
        let manifest = Manifest::read(&mut stream, "PG_15_1", 17)?;
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        for directory in ["data/pg_tblspc", "data.new", "space/PG_15_1/5"] {
            fs::create_dir_all(root.join(directory)).unwrap();
        }
        for file in ["70", "70.1", "70_vm", "700", "t3_70"] {
            fs::write(root.join("space/PG_15_1/5").join(file), "rows").unwrap();
        }
        std::os::unix::fs::symlink(root.join("space"), root.join("data/pg_tblspc/9")).unwrap();
        let list = || -> (Vec<_>, Vec<_>) {
            let paths = walk(root, "").unwrap().into_iter();
            let paths = paths.map(|(path, _)| (fs::read(root.join(&path)).ok(), path));
            let is_new =
                |path: &str| path.starts_with("data.new/") || path.starts_with("space/PG_17_");
            itertools::sorted(paths).partition(|(_, path)| is_new(path))
        };
        let (_, before) = list();
        let layout = Layout::of(&root.join("data")).unwrap();
        let result = manifest.unpack(
            &mut stream,
            &layout,
            &Cancellation(CancellationToken::new()),
        );
        let (new, after) = list();
        assert_eq!(after, before);
        result.map_err(|error| primacy_model::chain(&error))?;
        Ok(new
            .into_iter()
            .filter(|(content, _)| content.is_some())
            .map(|(_, path)| path)
            .collect())
    }

    #[test]
    fn a_standby_links_its_own_segments_and_maps() {
        let files = receive(SAMPLE.as_bytes()).unwrap();
        let linked = ["71", "71.1", "71_vm"].map(|file| format!("space/PG_17_2/5/{file}"));
        assert_eq!(files[0], "data.new/base/5/1259");
        assert_eq!(files[1..], linked);
    }

    #[test]
    fn a_package_cannot_leave_the_new_cluster() {
        for (good, bad, problem) in [
            ("base/5/1259", "base/../../data/x", "is not part of"),
            ("base/5/1259", "/base/x", "is not part of"),
            ("base/5/1259", "postgresql.auto.conf", "is not part of"),
            ("base/5/1259", "pg_tblspc/9/PG_15_1/5/1", "is not part of"),
            ("base/5/1259", "pg_tblspc/9", "is not part of"),
            ("PG_17_2/5/71", "PG_15_1/5/71", "is not part of"),
            ("PG_15_1/5/70", "PG_15_1/../70", "is not part of"),
            ("PG_17_2", "PG_15_1", "this member upgrades"),
            ("5/70", "5/7", "it is missing here"),
            ("base/5/1259", "pg_tblspc/9/PG_17_2/5/71", "File exists"),
            ("abc", "ab", "unexpected end of file"),
            (r#""format":1"#, r#""format":2"#, "format 2 is unknown"),
        ] {
            let error = receive(SAMPLE.replace(good, bad).as_bytes()).unwrap_err();
            assert!(error.contains(problem), "{bad}: {error}");
        }
    }

    mod fuzz {
        #[test]
        #[ignore = "long: make fuzz"]
        fn packages() {
            primacy_fuzz::bytes(&[super::SAMPLE.as_bytes()], |input| {
                super::receive(input).is_ok()
            });
        }
    }
}
