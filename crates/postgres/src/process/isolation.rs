//! The directory and the settings that keep a temporary server away from clients, and from the member's server.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

/// Maximum length of the temporary directory. The path of a socket is limited to 107 bytes.
const MAX_TEMP_DIR: usize = 70;

/// The settings with which the caller can parse the server's log.
pub(crate) const READABLE_LOG: [&str; 3] = [
    "logging_collector=off",
    "log_destination=stderr",
    "lc_messages=C",
];

/// A setting, after the first and the last major version that needs it.
pub(crate) type Override = (u32, u32, &'static str);

const OVERRIDES: [Override; 4] = [
    (0, 99, "listen_addresses="),
    (0, 99, "ssl=off"),
    (0, 99, "huge_pages=off"),
    (0, 14, "stats_temp_directory=pg_stat_tmp"),
];

/// A temporary directory that only its owner can enter. Its path needs no quotes.
pub(crate) struct PrivateDirectory(TempDir);

impl PrivateDirectory {
    pub(crate) fn new(prefix: &str) -> io::Result<Self> {
        let create = |parent: PathBuf| {
            tempfile::Builder::new()
                .prefix(prefix)
                .permissions(PermissionsExt::from_mode(0o700))
                .tempdir_in(parent)
        };
        // A command that has changed its user may still have the `TMPDIR` of root.
        let preferred = Some(std::env::temp_dir())
            .filter(|it| is_plain(it))
            .and_then(|it| create(it).ok());
        let directory = Self(preferred.map_or_else(|| create("/tmp".into()), Ok)?);
        std::fs::write(directory.path().join("hba"), "local all all trust\n")?;
        std::fs::write(directory.empty_file(), "")?;
        Ok(directory)
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(crate) fn empty_file(&self) -> PathBuf {
        self.path().join("empty")
    }

    /// Returns the settings of a server that listens only in this directory, followed by `more`.
    pub(crate) fn settings(&self, major: u32, more: &[Override]) -> Vec<String> {
        let place = self.path().display();
        let mut settings = vec![
            format!("hba_file={place}/hba"),
            format!("ident_file={}", self.empty_file().display()),
            format!("external_pid_file={place}/pid"),
            format!("unix_socket_directories={place}"),
        ];
        settings.extend(READABLE_LOG.map(str::to_owned));
        let fixed = OVERRIDES
            .iter()
            .chain(more)
            .filter(|(first, last, _)| (*first..=*last).contains(&major));
        settings.extend(fixed.map(|(.., setting)| (*setting).to_owned()));
        settings
    }
}

/// PostgreSQL splits the list of socket directories at commas, and pg_upgrade passes the path through two shells.
fn is_plain(directory: &Path) -> bool {
    let bytes = directory.as_os_str().as_encoded_bytes();
    directory.is_absolute()
        && bytes.len() <= MAX_TEMP_DIR
        && bytes
            .iter()
            .all(|it| it.is_ascii_alphanumeric() || b"/_.-".contains(it))
}
