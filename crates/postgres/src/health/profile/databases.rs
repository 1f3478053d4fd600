//! Logs in to each database, and finds out what its objects need of the host.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use primacy_model::Profile;
use serde::Deserialize;
use tokio::time::Instant;

use super::{Catalog, document};
use crate::sql::connection::Connection;
use crate::{Error, Server};

/// Maximum time in which further databases are examined. Each costs a process, and a server may have thousands.
const SCAN_TIMEOUT: Duration = Duration::from_secs(3);
/// Databases that are examined at once. The sessions are a superuser's, and PostgreSQL reserves three connections for those.
const SESSIONS: usize = 2;
/// Classes of SQLSTATEs that reveal nothing about the host: the agent's role is not permitted, the database was dropped or closed, no
/// connection is free, or the server stops.
const INCONCLUSIVE: [&str; 5] = ["28", "3D", "53", "55", "57"];

/// SQLSTATEs: `config_file_error` and `undefined_file`.
const FILE_ERRORS: [&str; 2] = ["F0000", "58P01"];

/// The databases to which a profile logs in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DatabaseScan {
    None,
    /// Those that a few seconds permit.
    Brief,
    /// Those that the deadline permits.
    All,
}

#[derive(Deserialize)]
struct Database {
    /// Whether each extension in use is installed.
    extensions: BTreeMap<String, bool>,
    /// The versions of the collations in use, according to this host's libraries.
    collations: BTreeMap<String, String>,
    libraries: Vec<String>,
    has_unlogged_tables: bool,
    /// The OIDs of the text search dictionaries that users and extensions have created.
    dictionaries: BTreeMap<String, u32>,
}

impl Server {
    /// Returns the libraries that the functions of the databases need.
    pub(super) async fn add_databases(
        &self,
        catalog: &Catalog,
        scan: DatabaseScan,
        profile: &mut Profile,
        deadline: Instant,
    ) -> BTreeSet<String> {
        let (sql, is_brief) = (query(catalog.major), scan == DatabaseScan::Brief);
        let (end, reason) = match is_brief {
            true => (
                Instant::now() + SCAN_TIMEOUT,
                "the time ran out; use `primacy check --all-databases`",
            ),
            // The rest of the profile needs time too.
            false => (deadline - 2 * SCAN_TIMEOUT, "the time ran out"),
        };
        let (mut libraries, mut skipped) = (BTreeSet::new(), Vec::new());
        let names = catalog.databases.iter();
        let reads = Vec::from_iter(names.map(|it| self.read_database(it, &sql, end, deadline)));
        let mut results = stream::iter(reads).buffered(SESSIONS);
        for name in &catalog.databases {
            let Some(result) = results.next().await.flatten() else {
                skipped.push((name, reason.to_owned()));
                continue;
            };
            let key = format!("database {name}");
            let found = match result {
                Ok((session, database)) => database.map(|it| (it, session)),
                // For example, the host lacks the locale of the database.
                Err(Error::Refused { code, problem, .. })
                    if !INCONCLUSIVE.iter().any(|it| code.starts_with(it)) =>
                {
                    profile
                        .resources
                        .insert(key, format!("unusable ({problem})"));
                    continue;
                }
                Err(error) => Err(error),
            };
            let (database, session) = match found {
                Ok(found) => found,
                Err(error) => {
                    skipped.push((name, error.to_string()));
                    continue;
                }
            };
            profile.resources.insert(key, "usable".to_owned());
            for (extension, is_installed) in database.extensions {
                let state = if is_installed { "installed" } else { "missing" };
                profile
                    .resources
                    .insert(format!("extension {extension}"), state.to_owned());
            }
            for (collation, version) in database.collations {
                profile.resources.insert(
                    format!("collation {collation}"),
                    format!("version {version}"),
                );
            }
            for (dictionary, oid) in database.dictionaries {
                let key = format!("dictionary {dictionary} of database {name}");
                // The first use loads the dictionary's files.
                let state = match session
                    .value(
                        &format!("SELECT ts_lexize({oid}::oid, 'a')"),
                        deadline.min(end + SCAN_TIMEOUT),
                    )
                    .await
                {
                    Err(Error::Refused { code, problem, .. })
                        if FILE_ERRORS.contains(&code.as_str()) =>
                    {
                        format!("unusable ({problem})")
                    }
                    // A thesaurus refuses this function after it has loaded.
                    Err(Error::Refused { code, .. }) if code == "XX000" => "usable".to_owned(),
                    Ok(_) => "usable".to_owned(),
                    Err(_) => {
                        profile.untested.push(key);
                        break;
                    }
                };
                profile.resources.insert(key, state);
            }
            libraries.extend(database.libraries);
            profile
                .unlogged
                .extend(database.has_unlogged_tables.then(|| name.clone()));
        }
        if let Some((name, reason)) = skipped.first() {
            profile.untested.push(format!(
                "extensions and collations in {} of {} databases ({name}: {reason})",
                skipped.len(),
                catalog.databases.len()
            ));
        }
        libraries
    }

    /// Returns the result of the login, and within it that of the query. Returns `None` after `end`.
    async fn read_database(
        &self,
        name: &str,
        sql: &str,
        end: Instant,
        deadline: Instant,
    ) -> Option<Result<(Connection, Result<Database, Error>), Error>> {
        if Instant::now() > end {
            return None;
        }
        let target = self.settings().local_conninfo().with("dbname", name);
        Some(
            match self.open_session(&target, "Patroni", true, deadline).await {
                Ok(session) => {
                    let database = document(&session, sql, deadline).await;
                    Ok((session, database))
                }
                Err(error) => Err(error),
            },
        )
    }
}

fn query(major: u32) -> String {
    // Before version 15, only collations have versions. Those of the C library all have the same one.
    let default_version = match major {
        15.. => "pg_database_collation_actual_version(d.oid)",
        _ => {
            "(SELECT pg_collation_actual_version(oid) FROM pg_collation \
             WHERE collprovider = 'c' AND collversion IS NOT NULL AND d.datcollate !~ '^(C|POSIX)([.]|$)' LIMIT 1)"
        }
    };
    format!(
        "SELECT json_build_object( \
         'extensions', (SELECT coalesce(json_object_agg(extname, extname IN (SELECT name FROM pg_available_extensions)), '{{}}') FROM pg_extension), \
         'collations', (SELECT coalesce(json_object_agg(name, version), '{{}}') FROM ( \
            SELECT collname::text AS name, pg_collation_actual_version(oid) AS version FROM pg_collation \
            WHERE collversion IS NOT NULL AND oid IN (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass) \
            UNION ALL SELECT coalesce(to_jsonb(d) ->> 'datlocale', to_jsonb(d) ->> 'daticulocale', datcollate::text), {default_version} \
            FROM pg_database d WHERE datname = current_database()) c WHERE version IS NOT NULL), \
         'dictionaries', (SELECT coalesce(json_object_agg(oid::regdictionary::text, oid::bigint), '{{}}') FROM pg_ts_dict WHERE oid >= 16384), \
         'libraries', ARRAY(SELECT DISTINCT probin FROM pg_proc WHERE probin IS NOT NULL), \
         'has_unlogged_tables', EXISTS (SELECT FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r'))"
    )
}
