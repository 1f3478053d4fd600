//! Gives the copy what the cluster keeps in a restore: its configuration, and the numbers of its timelines.

use std::fs;

use super::{Places, WAL};
use crate::backup::copy::settings_in;
use crate::config::files;
use crate::data::directories::{entries, exists, name};
use crate::{Error, is_recovery_guc, replace_file};

/// The agent writes `postgresql.conf` itself.
const CONFIGURATION: [&str; 4] = [
    "postgresql.base.conf",
    "pg_hba.conf",
    "pg_ident.conf",
    "pg_hosts.conf",
];
const AUTOMATIC: &str = "postgresql.auto.conf";

impl Places {
    /// Skips the files that the former data has lost. The copy must be whole.
    pub fn carry_over(&self) -> Result<(), Error> {
        let copy = self.copy.data();
        let write = |name: &str, content: &[u8]| {
            let path = copy.join(name);
            replace_file(&path, content, files::data_file_mode(&copy))
                .map_err(Error::file("write", &path))
        };
        let mut names = Vec::from(CONFIGURATION.map(String::from));
        // The promotion takes the first number without a history file, and the archive may lack the last ones.
        for file in entries(&self.data.join(WAL)).unwrap_or_default() {
            let name = format!("{WAL}/{}", name(&file));
            if name.ends_with(".history") && !exists(&copy.join(&name))? {
                names.push(name);
            }
        }
        for name in names {
            if let Ok(content) = fs::read(self.data.join(&name)) {
                write(&name, &content)?;
            }
        }
        let Ok(present) = fs::read(self.data.join(AUTOMATIC)) else {
            return Ok(());
        };
        let path = copy.join(AUTOMATIC);
        let restored = fs::read(&path).map_err(Error::file("read", &path))?;
        let parts = [
            settings_in(&present, |it| !is_recovery_guc(it)),
            settings_in(&restored, is_recovery_guc),
            Vec::new(),
        ];
        write(AUTOMATIC, &parts.join(&b'\n'))
    }
}
