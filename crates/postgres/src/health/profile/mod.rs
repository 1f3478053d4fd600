//! Collects the [`Profile`] of the local server for `check`.
//!
//! The queries use sessions of their own, so the HA loop never waits for them. They run no script.

mod databases;
mod defaults;
mod files;
mod settings;
mod subscriptions;

use std::collections::BTreeMap;
use std::net::IpAddr;

use itertools::Itertools;
use primacy_model::{AccessRule, Profile};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use self::settings::Setting;
use crate::sql::connection::Connection;
use crate::{Conninfo, Error, Server, WalsenderClient};

pub use self::databases::DatabaseScan;
pub use self::files::MissingFile;

/// The categories of settings are translated unless `lc_messages` is `C`. Only those options of `pg_hba.conf` are selected that are
/// known to contain no secret.
const QUERY: &str = "SET lc_messages = 'C'; \
    WITH files AS (SELECT DISTINCT ON (lower(name)) lower(name) AS name, setting, sourcefile LIKE '%/postgresql.auto.conf' AS is_altered \
        FROM pg_file_settings WHERE name IS NOT NULL ORDER BY lower(name), seqno DESC) \
    SELECT json_build_object( \
    'major', current_setting('server_version_num')::int / 10000, \
    'library_directory', (SELECT setting FROM pg_config WHERE name = 'PKGLIBDIR'), \
    'settings', (SELECT json_agg(s) FROM ( \
        SELECT coalesce(s.name, f.name) AS name, s.category, coalesce(s.vartype, 'string') AS vartype, s.unit, \
            coalesce(CASE WHEN s.name IS NULL OR s.source IN ('client', 'session', 'user', 'database', 'database user', 'global') \
                THEN coalesce(f.setting, s.boot_val) ELSE current_setting(s.name) END, '') AS value, \
            coalesce(f.is_altered AND s.source IS DISTINCT FROM 'command line', false) AS is_altered, \
            coalesce(s.pending_restart, false) AS pending_restart \
        FROM pg_settings s FULL JOIN files f ON f.name = lower(s.name)) s), \
    'rules', (SELECT coalesce(json_agg(r), '[]') FROM ( \
        SELECT type AS connection, database AS databases, user_name AS users, address, netmask, auth_method AS method, \
            ARRAY(SELECT o FROM unnest(options) o WHERE o ~ \
                '^(map|clientcert|clientname|pamservice|radiusservers|ldap(server|port|scheme|tls|basedn|prefix|suffix|search[a-z]+))=') AS options \
        FROM pg_hba_file_rules WHERE type IS NOT NULL) r), \
    'flush_lags', (SELECT coalesce(json_object_agg(application_name, (extract(epoch FROM flush_lag) * 1e6)::bigint), '{}') \
        FROM pg_stat_replication WHERE flush_lag >= '0'), \
    'tablespaces', (SELECT coalesce(json_agg(json_build_array(spcname, oid::text)), '[]') FROM pg_tablespace WHERE spcname !~ '^pg_'), \
    'databases', ARRAY(SELECT datname FROM pg_database WHERE datallowconn AND NOT datistemplate ORDER BY oid))";

#[derive(Deserialize)]
struct Catalog {
    major: u32,
    library_directory: String,
    settings: Vec<Setting>,
    rules: Vec<Rule>,
    flush_lags: BTreeMap<String, u64>,
    /// Names and OIDs.
    tablespaces: Vec<(String, String)>,
    databases: Vec<String>,
}

impl Catalog {
    fn setting(&self, name: &str) -> &str {
        let found = self.settings.iter().find(|it| it.name == name);
        found.map_or("", |it| &it.value)
    }
}

#[derive(Deserialize)]
struct Rule {
    connection: String,
    databases: Vec<String>,
    users: Vec<String>,
    address: Option<String>,
    netmask: Option<IpAddr>,
    method: String,
    options: Vec<String>,
}

impl Rule {
    fn to_profile(&self) -> AccessRule {
        let prefix = self.netmask.map(|mask| match mask {
            IpAddr::V4(mask) => (mask.to_bits().count_ones(), 32),
            IpAddr::V6(mask) => (mask.to_bits().count_ones(), 128),
        });
        let address = self.address.as_ref().map(|address| match prefix {
            Some((bits, _)) => format!("{address}/{bits}"),
            None => address.clone(),
        });
        let list = |names: &[String]| names.iter().sorted().join(",");
        let (databases, users) = (list(&self.databases), list(&self.users));
        let words = [&self.connection, &databases, &users].into_iter();
        let mut words = words
            .chain(&address)
            .chain([&self.method])
            .chain(&self.options);
        let is_one_host = prefix.is_none_or(|(bits, all)| bits == all);
        AccessRule {
            text: words.join(" "),
            host: self.address.clone().filter(|_| is_one_host),
            is_replication: databases == "replication",
            rejects: self.method == "reject",
        }
    }
}

impl Server {
    /// Returns the profile without the member's addresses, and the configured programs and libraries that are missing.
    pub async fn profile(
        &self,
        scan: DatabaseScan,
        deadline: Instant,
    ) -> Result<(Profile, Vec<MissingFile>), Error> {
        let session = self.connect(deadline).await?;
        self.memory(|it| it.logins.note_local_login());
        let with_databases = scan != DatabaseScan::None;
        let catalog: Catalog = document(&session, QUERY, deadline).await?;
        let are_writers_known = self.read_asynchronous_writers(deadline).await;
        let mut profile = Profile {
            settings: catalog
                .settings
                .iter()
                .filter_map(Setting::to_profile)
                .collect(),
            access_rules: Some(catalog.rules.iter().map(Rule::to_profile).collect()),
            replay_limit: Some(catalog.setting("recovery_min_apply_delay"))
                .filter(|it| *it != "0")
                .map(|it| format!("recovery_min_apply_delay = {it}")),
            unconfirmed_commits: (self.asynchronous_writers().iter())
                .map(ToString::to_string)
                .collect(),
            flush_lags: catalog.flush_lags.clone(),
            ..Profile::default()
        };
        if !are_writers_known {
            profile
                .untested
                .push("synchronous_commit of subscriptions, roles, and databases".into());
        }
        let mut libraries = defaults::add(&session, &mut profile, deadline).await;
        if with_databases {
            self.add_subscriptions(&session, &mut profile, deadline)
                .await;
        }
        drop(session);
        if with_databases {
            libraries.extend(
                self.add_databases(&catalog, scan, &mut profile, deadline)
                    .await,
            );
        }
        let settings = self.settings();
        self.disk("looking for programs and libraries", deadline, move || {
            let missing = files::add(&settings, &catalog, &libraries, &mut profile);
            Ok((profile, missing))
        })
        .await
    }

    /// Returns whether a replication connection to `address` reaches another server than this one. Returns `None` if the login fails.
    pub async fn is_elsewhere(&self, address: &Conninfo, deadline: Instant) -> Option<bool> {
        let name = format!("Patroni check {}", jiff::Timestamp::now().as_nanosecond());
        let (settings, postmaster) = (self.settings(), self.last_postmaster());
        let login = WalsenderClient::connect_as(address, &settings.replication, &name, deadline);
        let mut client = login.await.ok()?;
        let sql = format!("SELECT 1 FROM pg_stat_activity WHERE application_name = '{name}'");
        let is_missing = self.query(&sql, deadline).await.ok()?.is_empty();
        // A session that has ended meanwhile proves nothing.
        client.identify_system(deadline).await.ok()?;
        (self.last_postmaster() == postmaster).then_some(is_missing)
    }
}

/// Runs a query that selects one JSON document.
async fn document<T: DeserializeOwned>(
    connection: &Connection,
    sql: &str,
    deadline: Instant,
) -> Result<T, Error> {
    let json = connection.value(sql, deadline).await?.unwrap_or_default();
    // The parser's error would quote values.
    serde_json::from_str(&json)
        .map_err(|_| Error::NotPossible("PostgreSQL returned an unexpected result".into()))
}
