//! Reads the server that is to be adopted. It changes nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use primacy_model::ConnUrl;
use primacy_postgres::read_lossy;
use serde::Deserialize;

use crate::Failure;
use crate::error::refuse;
use crate::host::{Account, value};
use crate::sql::connection::Connection;
use crate::sql::libpq::Login;

/// Marks the roles that an earlier attempt has created.
pub(super) const ROLE_COMMENT: &str = "Primacy logs in with this role.";

const QUERY: &str = "SELECT json_build_object(
    'is_standby', pg_is_in_recovery(),
    'started_at', extract(epoch FROM pg_postmaster_start_time())::text,
    'major', current_setting('server_version_num')::int / 10000,
    'bin_dir', (SELECT setting FROM pg_config WHERE name = 'BINDIR'),
    'settings', (SELECT json_object_agg(lower(name), json_build_object(
        'value', coalesce(reset_val, ''), 'source', source, 'needs_restart', context = 'postmaster'))
        FROM pg_settings WHERE context <> 'internal'),
    'lines', array(SELECT json_build_object(
        'name', lower(name), 'value', setting, 'file', sourcefile, 'number', sourceline, 'error', error)
        FROM pg_file_settings ORDER BY seqno),
    'hba_errors', array(SELECT format('line %s: %s', line_number, error) FROM pg_hba_file_rules WHERE error IS NOT NULL),
    'locales', array(SELECT unnest(ARRAY[datcollate::text, datctype::text]) FROM pg_database
        UNION SELECT reset_val FROM pg_settings WHERE name LIKE 'lc\\_%' AND reset_val <> ''),
    'roles', (SELECT json_object_agg(rolname, shobj_description(oid, 'pg_authid')) FROM pg_roles WHERE rolname LIKE 'primacy%' OR oid = 10),
    'has_md5_passwords', EXISTS (SELECT FROM pg_authid WHERE rolpassword LIKE 'md5%'),
    'senders', (SELECT count(*) FROM (SELECT pid FROM pg_stat_replication UNION ALL SELECT 0 FROM pg_replication_slots WHERE NOT active) s),
    'standbys', array(SELECT format('%s at %s', r.application_name, coalesce(host(r.client_addr), 'this host'))
        FROM pg_stat_replication r JOIN pg_stat_activity a USING (pid)
        WHERE a.datid IS NULL AND r.application_name NOT IN ('pg_basebackup', 'pg_receivewal', 'barman_receive_wal')
        UNION SELECT 'the user of slot ' || slot_name FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT active ORDER BY 1),
    'slots', array(SELECT slot_name FROM pg_replication_slots WHERE NOT temporary ORDER BY 1))";

#[derive(Deserialize)]
pub(super) struct Survey {
    pub(super) is_standby: bool,
    pub(super) started_at: String,
    pub(super) major: u32,
    pub(super) bin_dir: PathBuf,
    /// By their names in lower case.
    pub(super) settings: BTreeMap<String, Setting>,
    pub(super) lines: Vec<Line>,
    pub(super) hba_errors: Vec<String>,
    pub(super) locales: Vec<String>,
    /// The comments of the roles that may conflict with the cluster's own.
    pub(super) roles: BTreeMap<String, Option<String>>,
    pub(super) has_md5_passwords: bool,
    pub(super) slots: Vec<String>,
    /// The WAL senders that the present consumers need, also those that are offline.
    pub(super) senders: i64,
    /// The consumers that may be physical standbys.
    pub(super) standbys: Vec<String>,
}

#[derive(Deserialize)]
pub(super) struct Setting {
    pub(super) value: String,
    pub(super) source: String,
    pub(super) needs_restart: bool,
}

/// A row of `pg_file_settings`.
#[derive(Deserialize)]
pub(super) struct Line {
    pub(super) name: Option<String>,
    pub(super) value: Option<String>,
    pub(super) file: Option<PathBuf>,
    pub(super) number: Option<u32>,
    pub(super) error: Option<String>,
}

impl Survey {
    pub(super) async fn of(session: &Connection) -> Result<Self, Failure> {
        serde_json::from_str(&value(session, QUERY).await?).map_err(|error| {
            Failure::refused(format!("cannot read the server's settings: {error}"))
        })
    }

    /// Returns an empty text for a setting that this version lacks.
    pub(super) fn get(&self, name: &str) -> &str {
        self.settings.get(name).map_or("", |it| &it.value)
    }

    pub(super) fn data_dir(&self) -> &Path {
        Path::new(self.get("data_directory"))
    }

    /// Returns a path to the same file that remains valid without the data directory, or `None` if the file is in that directory.
    /// Links outside stay unresolved, because the renewal of a certificate may change them.
    pub(super) fn outside_data(&self, path: &Path) -> Option<PathBuf> {
        let data = self.data_dir().canonicalize().ok()?;
        let directory = path.parent()?.canonicalize().ok()?;
        if directory.starts_with(&data) {
            // A circle of links does not exist as a file.
            let target = path.read_link().ok().filter(|_| path.exists())?;
            self.outside_data(&directory.join(target))
        } else if path.starts_with(&data) || path.starts_with(self.data_dir()) {
            Some(directory.join(path.file_name()?))
        } else {
            Some(path.into())
        }
    }

    /// Returns the file that a setting names.
    pub(super) fn file(&self, name: &str) -> Option<PathBuf> {
        Some(self.get(name))
            .filter(|it| !it.is_empty())
            .map(|it| self.data_dir().join(it))
    }
}

/// Logs in as the agent will until the restart: on the socket, as `postgres`, and without a password.
pub(super) async fn connect(
    owner: &Account,
    data_dir: Option<&Path>,
    port: u16,
) -> Result<Connection, Failure> {
    let _owner = owner.assume()?;
    let (port, directories) = match data_dir.map(|it| it.join("postmaster.pid")) {
        None => (port, vec!["/var/run/postgresql".to_owned(), "/tmp".into()]),
        Some(path) => {
            let text = read_lossy(&path).map_err(|error| {
                Failure::refused(format!(
                    "cannot read {}: {error}. Start the server",
                    path.display()
                ))
            })?;
            let mut lines = text.lines().skip(3);
            (
                lines.next().and_then(|it| it.parse().ok()).unwrap_or(port),
                Vec::from_iter(lines.next().map(String::from)),
            )
        }
    };
    let has_socket = |it: &String| Path::new(it).join(format!(".s.PGSQL.{port}")).exists();
    let Some(host) = directories.into_iter().find(has_socket) else {
        refuse!(
            "no server has a socket for port {port}. Start it, or choose another with --port or --data-dir"
        );
    };
    let login = Login::new(
        Some("postgres".into()),
        None,
        Some("postgres".into()),
        &BTreeMap::new(),
    );
    let session = Connection::open(
        &ConnUrl {
            host,
            port,
            database: None,
        },
        &login,
    )
    .await;
    session.map_err(|error| {
        Failure::refused(format!(
            "{}. The user {} must be able to log in as postgres on the socket, without a password: put `local all postgres peer` at the top of pg_hba.conf, and reload",
            error.text.trim_end(),
            owner.name()
        ))
    })
}

/// Returns the entries of `pg_hba.conf` or `pg_ident.conf`, each on one line.
pub(super) fn entries(path: &Path) -> Result<Vec<String>, Failure> {
    let text = read_lossy(path).map_err(Failure::file("read", path))?;
    entries_of(&text).map_err(|obstacle| {
        Failure::refused(format!("{} has {obstacle}, which other members would not get. Write the rules themselves into the file, in UTF-8", path.display()))
    })
}

fn entries_of(text: &str) -> Result<Vec<String>, &'static str> {
    let mut entries = Vec::new();
    for line in text.replace("\r\n", "\n").replace("\\\n", "").lines() {
        let mut is_quoted = false;
        let is_comment = |it| {
            is_quoted ^= it == '"';
            it == '#' && !is_quoted
        };
        let entry = line.split(is_comment).next().unwrap_or_default().trim();
        let mut unquoted = entry
            .split('"')
            .step_by(2)
            .flat_map(|it| it.split([' ', '\t', ',']));
        let first = entry.split_whitespace().next().unwrap_or_default();
        if ["include", "include_if_exists", "include_dir"].contains(&first)
            || unquoted.any(|it| it.starts_with('@'))
        {
            return Err("a reference to another file");
        }
        if entry.contains(char::REPLACEMENT_CHARACTER) {
            return Err("a name in another encoding");
        }
        entries.extend((!entry.is_empty()).then(|| entry.replace('\t', " ")));
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_read_as_postgresql_reads_them() {
        let text = "# \u{fffd}\r\n\nlocal\tall \"a#b\",\"@c\" peer # why\r\nhost all \\\n all ::1/128 ldap ldapsuffix=\"@x\"\n";
        assert_eq!(
            entries_of(text).unwrap(),
            [
                "local all \"a#b\",\"@c\" peer",
                "host all  all ::1/128 ldap ldapsuffix=\"@x\""
            ]
        );
        for text in [
            "local all a,@admins peer",
            "include_dir rules",
            "local all \u{fffd} peer",
        ] {
            assert!(entries_of(text).is_err(), "{text}");
        }
    }
}
