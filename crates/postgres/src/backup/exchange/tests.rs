use std::assert_matches;
use std::collections::BTreeMap;
use std::os::unix::fs::symlink;

use itertools::iproduct;
use primacy_model::DataDirectory;
use tempfile::TempDir;

use super::*;
use crate::data::directories::SYNCS_LEFT;

const FORMER: [&str; 6] = [
    "global/pg_control",
    "base/1/2",
    "log/a",
    "pg_wal/000000010000000000000007",
    "pg_wal/000000010000000000000008",
    "pg_wal/archive_status/000000010000000000000008.ready",
];
const COPY: [&str; 5] = [
    "global/pg_control",
    "base/1/2",
    "recovery.signal",
    "pg_wal/000000010000000000000007",
    "pg_wal/archive_status/000000010000000000000007.done",
];

type Files = BTreeMap<String, String>;

struct Host {
    places: Places,
    /// The files that belong to the host.
    fixed: Files,
    _directories: [TempDir; 2],
}

fn files(names: &[&str], content: &str) -> Files {
    let file = |name: &&str| (name.to_string(), content.to_owned());
    names.iter().map(file).collect()
}

fn write(directory: &Path, files: &Files) {
    for (name, content) in files {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

fn read(directory: &Path) -> Files {
    let all = walkdir::WalkDir::new(directory).follow_links(true);
    let all = all.into_iter().filter_entry(|it| it.file_name() != HOLDER);
    let file = |entry: walkdir::DirEntry| {
        let name = entry.path().strip_prefix(directory).unwrap();
        let content = fs::read_to_string(entry.path()).ok()?;
        Some((name.display().to_string(), content))
    };
    all.map(Result::unwrap).filter_map(file).collect()
}

impl Host {
    /// The two directories are on different file systems on most machines.
    fn new(is_inside: bool, has_separate_wal: bool) -> Self {
        let [root, wal] = ["/dev/shm", "/var/tmp"].map(|it| tempfile::tempdir_in(it).unwrap());
        let places = Places::at(&root.path().canonicalize().unwrap().join("data"), is_inside);
        let mut fixed = files(&["lost+found/1"], "host");
        write(&places.data, &fixed);
        if has_separate_wal {
            symlink(wal.path(), places.data.join(WAL)).unwrap();
            fixed.extend(files(&["pg_wal/lost+found/1", "pg_wal/notes"], "host"));
        }
        write(&places.data, &fixed);
        write(&places.data, &files(&FORMER, "former"));
        write(&places.copy.data(), &files(&COPY, "copy"));
        write(&places.copy.data(), &files(&["lost+found/2"], "copy"));
        fs::write(&places.marker, "").unwrap();
        Host {
            places,
            fixed,
            _directories: [root, wal],
        }
    }

    fn finish(&self) -> Result<(), Error> {
        let found = self.places.observe()?;
        if found.copy == Presence::Absent {
            return Ok(());
        }
        if found.before != Presence::Whole {
            self.places.set_aside()?;
        }
        self.places.put_in_place()
    }

    fn undo(&self) -> Result<(), Error> {
        match self.places.observe()?.before {
            Presence::Absent => Ok(()),
            _ => self.places.put_back(),
        }
    }

    fn has(&self, names: &[&str], content: &str) -> bool {
        let (mut found, mut expected) = (read(&self.places.data), self.fixed.clone());
        found.remove(GUARD);
        expected.extend(files(names, content));
        found == expected
    }

    /// An agent finds either a whole cluster, or files that it never touches.
    fn assert_safe(&self) {
        let found = self.places.observe().unwrap();
        let seen = crate::health::observe::data_directory(&self.places.data);
        match found.data {
            Data::Vacant => assert!(matches!(seen, DataDirectory::Foreign(_)), "{seen:?}"),
            Data::AtTarget => assert!(self.has(&COPY, "copy"), "{found:?}"),
            Data::Other => assert!(self.has(&FORMER, "former"), "{found:?}"),
        }
    }
}

/// Returns whether the work has ended before that many flushes.
fn crashing(syncs: usize, work: impl FnOnce() -> Result<(), Error>) -> bool {
    SYNCS_LEFT.set(syncs);
    let result = work();
    SYNCS_LEFT.set(usize::MAX);
    assert_matches!(result, Ok(()) | Err(Error::Deadline { .. }));
    result.is_ok()
}

#[test]
fn after_a_crash_at_each_step_of_either_direction_both_directions_work() {
    let both = [false, true];
    // A separate WAL directory is independent of the other places, and its disk makes the test slow.
    for (is_inside, was_undoing, ends_undone) in iproduct!(both, both, both) {
        for syncs in 0.. {
            let host = Host::new(is_inside, is_inside);
            let places = &host.places;
            let is_complete = if was_undoing {
                host.finish().unwrap();
                crashing(syncs, || host.undo())
            } else {
                crashing(syncs, || host.finish())
            };
            host.assert_safe();
            if ends_undone {
                host.undo().unwrap();
                assert!(host.has(&FORMER, "former"), "after {syncs}");
                let mut copy = read(&places.copy.data());
                assert!(copy.remove("lost+found/2").is_some());
                assert_eq!(copy, files(&COPY, "copy"));
            } else {
                host.finish().unwrap();
                assert!(host.has(&COPY, "copy"), "after {syncs}");
                assert_eq!(read(&places.before), files(&FORMER, "former"));
            }
            places.forget().unwrap();
            assert!(!places.data.join(GUARD).exists() && !moving(&places.before).exists());
            if is_complete {
                assert!(syncs > 12, "only {syncs} steps were interrupted");
                break;
            }
        }
    }
}

/// Release 0.3.0 renamed the whole directories.
#[test]
fn the_state_between_the_two_renames_of_an_earlier_release_is_finished_or_undone() {
    for is_undone in [false, true] {
        let mut host = Host::new(false, false);
        fs::remove_dir_all(host.places.data.join("lost+found")).unwrap();
        host.fixed.clear();
        fs::rename(&host.places.data, &host.places.before).unwrap();
        assert_eq!(host.places.observe().unwrap().data, Data::Vacant);
        if is_undone {
            host.undo().unwrap();
            assert!(host.has(&FORMER, "former"));
        } else {
            host.finish().unwrap();
            assert!(host.has(&COPY, "copy"));
        }
    }
}

#[test]
fn the_places_are_beside_the_target_of_a_link_or_where_the_marker_is() {
    for is_inside in [false, true] {
        let host = Host::new(is_inside, true);
        let link = host.places.data.with_file_name("link");
        symlink("data/", &link).unwrap();
        assert_eq!(Places::of(&link).unwrap().before, host.places.before);
        host.places.require_exchangeable().unwrap();
    }
    assert!(Places::of(Path::new("/dev/shm")).unwrap().is_inside);
}

#[test]
fn a_lost_wal_directory_is_refused() {
    let host = Host::new(false, true);
    fs::remove_dir_all(host.places.data.join(WAL).canonicalize().unwrap()).unwrap();
    let error = host.places.require_exchangeable().unwrap_err();
    assert!(error.to_string().contains("leads to no directory"));
}
