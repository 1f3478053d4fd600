//! Resolves relative paths against the directory in which the process has started.
//!
//! PostgreSQL and many of its programs run in another directory, where a relative path would name another file.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use serde_json::Value;

use crate::Map;

/// The settings of a role that name a file or a directory for libpq.
const LIBPQ_FILES: [&str; 5] = ["sslcert", "sslkey", "sslrootcert", "sslcrl", "sslcrldir"];

/// Returns an absolute path without a trailing slash. The path stays relative if the working directory has been deleted.
pub(crate) fn resolve(path: impl AsRef<Path>) -> PathBuf {
    // Read once, so that a reload cannot lead to another data directory.
    static START: LazyLock<PathBuf> = LazyLock::new(|| std::env::current_dir().unwrap_or_default());
    resolve_in(&START, path.as_ref())
}

/// `directory` must contain no symbolic links, so that `..` names its parent.
fn resolve_in(directory: &Path, path: &Path) -> PathBuf {
    match (path.strip_prefix(".."), directory.parent()) {
        (Ok(rest), Some(parent)) => resolve_in(parent, rest),
        _ => directory.join(path).components().collect(),
    }
}

/// Resolves the certificates and keys of the roles that exist in the working directory. The WAL receiver looks for the remaining ones in
/// the data directory, where an operator may keep them on purpose.
pub(crate) fn resolve_libpq_files(tree: &mut Map) {
    let roles = tree
        .get_mut("postgresql")
        .and_then(|it| it.get_mut("authentication")?.as_object_mut());
    let roles = roles.into_iter().flat_map(Map::values_mut);
    for (key, value) in roles.filter_map(Value::as_object_mut).flatten() {
        // `sslrootcert: system` names the CAs of the operating system.
        if let Value::String(path) = value
            && LIBPQ_FILES.contains(&key.as_str())
            && path != "system"
            && Path::new(path).is_relative()
            && Path::new(path).exists()
        {
            *path = resolve(&*path).display().to_string();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_result_is_absolute_and_ends_with_a_name() {
        for (path, expected) in [
            ("data/pg0/", "/srv/demo/data/pg0"),
            ("./data", "/srv/demo/data"),
            (".", "/srv/demo"),
            ("../data", "/srv/data"),
            ("..", "/srv"),
            ("link/../data", "/srv/demo/link/../data"),
            ("/data/", "/data"),
        ] {
            let resolved = resolve_in(Path::new("/srv/demo"), Path::new(path));
            assert_eq!(resolved.as_os_str(), expected, "{path}");
        }
    }

    #[test]
    fn only_existing_files_of_libpq_are_resolved() {
        let tree = |cert: &str| {
            let role = json!({"sslcert": cert, "sslkey": "in-data.key", "password": "Cargo.toml"});
            json!({"postgresql": {"authentication": {"replication": role}}})
        };
        let mut found = tree("Cargo.toml");
        resolve_libpq_files(found.as_object_mut().unwrap());
        let expected = std::path::absolute("Cargo.toml").unwrap();
        assert_eq!(found, tree(expected.to_str().unwrap()));
    }
}
