//! What a login takes from its role and database. PostgreSQL never changes that in an open session, so a move must not either.

use std::collections::BTreeMap;

use tokio_postgres::Client;
use tokio_postgres::types::Type;

use super::Failure;
use crate::lineage::Durability;

/// Settings that only concern logs and statistics. Most need a superuser, so a moved session takes their present defaults.
const UNSEEN: [&str; 5] = [
    "log_",
    "track_",
    "auto_explain.",
    "pgaudit.",
    "pg_stat_statements.",
];

/// The value of a setting for a role and a database without defaults.
const SERVER_VALUE: &str = "SELECT coalesce(\
    (SELECT setting FROM pg_file_settings WHERE lower(name) = $1 AND applied ORDER BY seqno DESC LIMIT 1), \
    (SELECT boot_val FROM pg_settings WHERE lower(name) = $1), CASE $1 WHEN 'role' THEN 'none' END)";

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    role: Option<u32>,
    database: Option<u32>,
    major_version: u32,
    defaults: BTreeMap<String, Vec<u8>>,
}

impl Origin {
    /// Each of `settings` has the form `name=value`. A later one overrides an earlier one.
    pub(super) fn new(
        role: Option<u32>,
        database: Option<u32>,
        version_num: u32,
        settings: &[Vec<u8>],
    ) -> Self {
        let defaults = settings.iter().filter_map(|setting| {
            let mut parts = setting.splitn(2, |byte| *byte == b'=');
            Some((
                String::from_utf8_lossy(parts.next()?).to_ascii_lowercase(),
                parts.next()?.to_vec(),
            ))
        });
        let defaults = defaults
            .filter(|(name, _)| !UNSEEN.iter().any(|prefix| name.starts_with(prefix)))
            .collect();
        Self {
            role,
            database,
            major_version: version_num / 10_000,
            defaults,
        }
    }

    pub(super) fn durability(&self) -> Option<Durability> {
        let value = self.defaults.get("synchronous_commit")?;
        Some(Durability::of(value))
    }

    /// Returns the `options` of a startup packet that give a login these defaults in place of the present ones. `RESET` returns to them too.
    pub(super) async fn options(
        &self,
        present: &Self,
        control: &Client,
    ) -> Result<Vec<u8>, Failure> {
        // A major upgrade may give a database another OID.
        if self.role != present.role
            || self.database != present.database && self.major_version == present.major_version
        {
            return Err(Failure::Changed(
                "its role or database was dropped or renamed".into(),
            ));
        }
        let mut options = Vec::new();
        for (name, value) in self
            .defaults
            .iter()
            .filter(|(name, value)| present.defaults.get(*name) != Some(value))
        {
            put_option(&mut options, name, value);
        }
        for name in present
            .defaults
            .keys()
            .filter(|name| !self.defaults.contains_key(*name))
        {
            let value: Option<String> = control
                .query_typed_one(SERVER_VALUE, &[(name, Type::TEXT)])
                .await?
                .try_get(0)?;
            let value = value.ok_or_else(|| {
                Failure::Changed(format!(
                    "its role or database has got a default for {name}, which cannot be unset"
                ))
            })?;
            put_option(&mut options, name, value.as_bytes());
        }
        Ok(options)
    }
}

fn put_option(options: &mut Vec<u8>, name: &str, value: &[u8]) {
    options.extend(b"-c ");
    for byte in [name.as_bytes(), b"=", value].concat() {
        options.extend((byte <= b' ' || byte == b'\\').then_some(b'\\'));
        options.push(byte);
    }
    options.push(b' ');
}
