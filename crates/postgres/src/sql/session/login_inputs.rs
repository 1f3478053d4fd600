//! Summarizes the inputs of a login in one number: the roles, the rules in effect, and the files that a new session needs.
//!
//! The number predicts no result. It only shows when a trial must be repeated, so a needless change costs one login.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use tokio::time::Instant;

use crate::sql::connection::{literal, user};
use crate::{LocalAddress, Server, Settings};

/// Maximum number of entries that are read of a directory. A database without tables has about 300 files.
const MAX_FILES: usize = 1000;
/// The files of the catalogs have lower numbers, unless they were rewritten.
const FIRST_USER_FILE: u32 = 16384;

impl Server {
    /// Returns `None` if an input cannot be read, or if few connections are free. The result depends on no password.
    pub(super) async fn read_login_inputs(&self, deadline: Instant) -> Option<u64> {
        let (settings, postmaster) = (self.settings(), self.last_postmaster()?);
        let epoch = self.memory(|it| it.logins.epoch);
        let rows = self
            .query_prepared(&query(&settings), deadline)
            .await
            .ok()?;
        let row = rows.first()?;
        let loaded_at: i64 = row.get(0)?.parse().ok()?;
        // A new session has the postmaster's time of the last reload, which is earlier than that of an open session.
        let loaded_at = self.memory(|it| {
            it.logins.loaded_at = it.logins.loaded_at.max(loaded_at);
            it.logins.loaded_at
        });
        let mut hasher = DefaultHasher::new();
        (epoch, postmaster.pid, loaded_at, row.get(1)?).hash(&mut hasher);
        let database = settings.data_dir.join(Path::new(row.get(2)?).parent()?);
        let read = move || {
            std::fs::read(format!("/proc/{}/limits", postmaster.pid))
                .ok()
                .hash(&mut hasher);
            Ok(hash_files(&settings, &database, &mut hasher).map(|()| hasher.finish()))
        };
        self.disk("looking at the files of a login", deadline, read)
            .await
            .ok()?
    }
}

/// The backends include PostgreSQL's own processes, so the row is missing before the last connection is taken.
fn query(settings: &Settings) -> String {
    let roles = settings
        .roles()
        .into_iter()
        .map(|(_, it)| literal(&user(it)))
        .join(", ");
    format!(
        "SELECT (extract(epoch FROM pg_conf_load_time()) * 1000000)::bigint, concat_ws('/', xmin, \
            (SELECT string_agg(concat(xmin, rolvaliduntil < now()), ',' ORDER BY oid) FROM pg_authid WHERE rolname IN ({roles})), \
            (SELECT sum(xmin::text::bigint) FROM pg_auth_members), (SELECT sum(xmin::text::bigint) FROM pg_db_role_setting)), \
            pg_relation_filepath('pg_class') \
         FROM pg_database WHERE datname = current_database() \
            AND (SELECT count(*) FROM pg_stat_get_backend_idset()) < current_setting('max_connections')::int"
    )
}

fn hash_files(settings: &Settings, database: &Path, hasher: &mut DefaultHasher) -> Option<()> {
    // systemd's `RemoveIPC` deletes PostgreSQL's shared memory in the first directory.
    let mut unchanging = vec![PathBuf::from("/dev/shm"), database.join("PG_VERSION")];
    for directory in [&settings.data_dir.join("global"), database] {
        unchanging.push(directory.join("pg_filenode.map"));
        for entry in std::fs::read_dir(directory).ok()?.take(MAX_FILES) {
            let entry = entry.ok()?;
            let number = entry.file_name().to_string_lossy().parse::<u32>();
            if let Ok(number @ ..FIRST_USER_FILE) = number {
                let file = entry.metadata().ok()?;
                (number, file.ino(), file.mode(), file.uid(), file.len()).hash(hasher);
            }
        }
    }
    for (_, role) in settings.roles() {
        let files = ["sslcert", "sslkey", "sslrootcert", "sslcrl", "sslcrldir"]
            .map(|it| role.options.get(it));
        unchanging.extend(files.into_iter().flatten().map(PathBuf::from));
    }
    for path in unchanging {
        path.metadata()
            .ok()
            .map(|it| (it.ino(), it.ctime(), it.ctime_nsec()))
            .hash(hasher);
    }
    if let LocalAddress::Unix(directory) = &settings.local {
        // The postmaster updates the times of its socket regularly.
        let socket = directory.join(format!(".s.PGSQL.{}", settings.port));
        socket
            .metadata()
            .ok()
            .map(|it| (it.ino(), it.mode(), it.uid()))
            .hash(hasher);
    }
    Some(())
}
