//! The password file.

use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use tempfile::NamedTempFile;

use crate::config::replace_file::replace;
use crate::settings::Credentials;
use crate::sql::conninfo::Conninfo;

/// Lines for every host of a target; empty when there is no password.
pub(crate) fn lines(target: &Conninfo, credentials: &Credentials) -> String {
    let Some(password) = &credentials.password else {
        return String::new();
    };
    let user = escape(credentials.username.as_deref().unwrap_or_default());
    let password = escape(password.expose());
    let mut addresses = target.addresses();
    let socket = addresses
        .iter()
        .find(|(host, _)| host.starts_with('/'))
        .map(|(_, port)| *port);
    if let Some(port) = socket.filter(|_| addresses.iter().all(|(host, _)| host != "localhost")) {
        // libpq looks up the default socket directory under this name.
        addresses.push(("localhost".into(), port));
    }
    addresses
        .iter()
        // The host comes from the store, and the file has no escape for a line break.
        .filter(|(host, _)| !host.contains(char::is_control))
        .map(|(host, port)| format!("{}:{port}:*:{user}:{password}\n", escape(host)))
        .collect()
}

fn escape(field: &str) -> String {
    if field.is_empty() {
        return "*".into();
    }
    field.replace('\\', "\\\\").replace(':', "\\:")
}

/// Writes the password file with mode 0600, unless it is already private and has this content. Returns whether it changed.
pub(crate) fn write(path: &Path, content: &str) -> io::Result<bool> {
    if is_private(path) && std::fs::read(path).is_ok_and(|present| present == content.as_bytes()) {
        return Ok(false);
    }
    create(path, content.as_bytes())?;
    Ok(true)
}

/// Puts these lines first, and keeps the others. The agents of two clusters may share the file, and would otherwise undo each other's repair.
pub(crate) fn add(path: &Path, lines: &str) -> io::Result<()> {
    let present = std::fs::read(path).unwrap_or_default();
    let is_own = |line: &[u8]| {
        lines
            .lines()
            .any(|own| own.as_bytes() == line.trim_ascii_end())
    };
    let others = present.split_inclusive(|byte| *byte == b'\n');
    let others = others.filter(|line| !is_own(line)).flatten().copied();
    create(path, &Vec::from_iter(lines.bytes().chain(others)))
}

fn create(path: &Path, content: &[u8]) -> io::Result<()> {
    // A cleaner may have removed the directory too. The write reports an error.
    let _ = path.parent().map(std::fs::create_dir_all);
    replace(path, content, 0o600)
}

/// libpq ignores a file that others can access.
fn is_private(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & 0o077 == 0)
}

/// Returns whether libpq would take its passwords from these lines. It uses the first line that matches.
pub(crate) fn provides(path: &Path, lines: &str) -> bool {
    if lines.is_empty() {
        return true;
    }
    let present = crate::read_lossy(path).unwrap_or_default();
    let is_first = |own: &str| {
        let (wanted, mut present) = (key(own), present.lines());
        let matches = |line: &&str| {
            let key = key(line);
            let mut pairs = key.iter().zip(&wanted);
            // A physical replication connection looks up the database `replication`.
            key.len() == 4
                && pairs.all(|(a, b)| *a == "*" || a == b || (*a, *b) == ("replication", "*"))
        };
        present.find(matches) == Some(own)
    };
    is_private(path) && lines.lines().all(is_first)
}

/// Returns the host, port, database, and user of a line, with their escapes.
fn key(line: &str) -> Vec<&str> {
    let mut is_escaped = false;
    let is_separator = |char: char| {
        let ends = char == ':' && !is_escaped;
        is_escaped = char == '\\' && !is_escaped;
        ends
    };
    line.split(is_separator).take(4).collect()
}

/// Creates a temporary password file for one command. Dropping the result removes the file.
pub(crate) fn temporary(directory: &Path, content: &str) -> io::Result<NamedTempFile> {
    // NamedTempFile creates with mode 0600.
    let mut file = tempfile::Builder::new()
        .prefix(".pgpass")
        .tempfile_in(directory)?;
    file.write_all(content.as_bytes())?;
    file.as_file().sync_all()?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use primacy_model::Secret;

    fn credentials(user: &str, password: &str) -> Credentials {
        Credentials {
            username: Some(user.into()),
            password: Some(Secret::new(password)),
            ..Credentials::default()
        }
    }

    #[test]
    fn a_line_for_each_host() {
        let target: Conninfo = "host=a,b port=1,2".parse().unwrap();
        assert_eq!(
            lines(&target, &credentials("u", r"p:\q")),
            "a:1:*:u:p\\:\\\\q\nb:2:*:u:p\\:\\\\q\n"
        );
        let socket: Conninfo = "host=/run port=5".parse().unwrap();
        assert_eq!(
            lines(&socket, &credentials("", "p")),
            "/run:5:*:*:p\nlocalhost:5:*:*:p\n"
        );
        assert_eq!(lines(&target, &Credentials::default()), "");
        let two_lines: Conninfo = "host='a\n*' port=5".parse().unwrap();
        assert_eq!(lines(&two_lines, &credentials("u", "p")), "");
    }

    #[test]
    fn a_repair_wins_over_other_lines_and_keeps_them() {
        let directory = tempfile::tempdir().unwrap();
        let (path, own) = (directory.path().join("gone/pgpass"), "\\:\\:1:5:*:u:p\n");
        assert!(provides(&path, "") && !provides(&path, own));
        for (other, shadows) in [
            ("*:*:*:u:wrong\n", true),
            ("\\:\\:1:5:replication:u:wrong\n", true),
            ("\\:\\:1:6:*:u:other\n", false),
            ("*:*:app:u:other\n", false),
            ("*\n", false),
        ] {
            write(&path, &format!("{other}{own}")).unwrap();
            assert_eq!(provides(&path, own), !shadows, "{other}");
            add(&path, own).unwrap();
            assert!(provides(&path, own), "{other}");
            assert_eq!(
                std::fs::read_to_string(&path).unwrap(),
                format!("{own}{other}")
            );
        }
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        assert!(!provides(&path, own));
    }

    #[test]
    fn the_file_is_private() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("pgpass");
        assert!(write(&path, "a\n").unwrap());
        assert!(!write(&path, "a\n").unwrap());
        assert!(write(&path, "b\n").unwrap());
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "b\n");
    }
}
