//! Creates, drops, changes, and advances replication slots. The caller decides which slots should exist.

use std::pin::pin;
use std::time::Duration;

use primacy_model::Lsn;
use tokio::time::{Instant, timeout};
use tokio_postgres::SimpleQueryRow;

use crate::sql::connection::{Connection, identifier, literal};
use crate::{Error, Server, WalsenderClient};

/// SQLSTATEs for a slot that already exists, is missing, or is in use.
const DUPLICATE: &str = "42710";
const UNDEFINED: &str = "42704";
const IN_USE: &str = "55006";
/// SQLSTATEs for a missing WAL file and for an invalidated slot.
const NO_WAL: &str = "58P01";
const NOT_USABLE: &str = "55000";

/// Time for which a change waits for its slot before the slot's walsender is terminated. An unused slot needs a few milliseconds.
const RELEASE_DELAY: Duration = Duration::from_millis(500);

/// Why a slot was not changed.
#[derive(Debug, thiserror::Error)]
pub enum SlotError {
    #[error("replication slot {0} is active")]
    Active(String),
    #[error("replication slot {0} does not exist")]
    Missing(String),
    /// The slot can never advance again: its WAL was removed, or it was invalidated.
    #[error(
        "cannot advance replication slot {name}: its WAL was removed, or the slot was invalidated"
    )]
    WithoutWal {
        name: String,
        #[source]
        source: Error,
    },
    #[error(transparent)]
    Other(#[from] Error),
}

impl Server {
    /// Creates a physical slot that reserves WAL at once. `Ok(false)` when it exists already.
    pub async fn create_physical_slot(
        &self,
        name: &str,
        deadline: Instant,
    ) -> Result<bool, SlotError> {
        let sql = format!(
            "SELECT pg_catalog.pg_create_physical_replication_slot({}, true)",
            literal(name)
        );
        match self.query(&sql, deadline).await {
            Ok(_) => Ok(true),
            Err(Error::Refused { code, .. }) if code == DUPLICATE => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Drops an inactive slot. Returns `Ok(false)` if it does not exist.
    pub async fn drop_slot(&self, name: &str, deadline: Instant) -> Result<bool, SlotError> {
        let sql = format!(
            "SELECT pg_catalog.pg_drop_replication_slot({})",
            literal(name)
        );
        match self.query(&sql, deadline).await {
            Ok(_) => Ok(true),
            Err(Error::Refused { code, .. }) if code == UNDEFINED => Ok(false),
            Err(Error::Refused { code, .. }) if code == IN_USE => {
                Err(SlotError::Active(name.into()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Advances a physical slot and returns its new position. Never moves it back.
    pub async fn advance_slot(
        &self,
        name: &str,
        to: Lsn,
        deadline: Instant,
    ) -> Result<Lsn, SlotError> {
        let sql = format!(
            "SELECT restart_lsn FROM pg_catalog.pg_replication_slots WHERE slot_name = {}",
            literal(name)
        );
        let rows = self.query(&sql, deadline).await?;
        let row = rows
            .first()
            .ok_or_else(|| SlotError::Missing(name.into()))?;
        let current: Lsn = row
            .get(0)
            .and_then(|text| text.parse().ok())
            .unwrap_or_default();
        if current >= to {
            return Ok(current);
        }
        match self.query(&advance(name, to), deadline).await {
            Ok(rows) => Ok(first_lsn(&rows).unwrap_or(current)),
            Err(error) => Err(advance_error(name, error)),
        }
    }

    /// Changes the option `failover` of a logical slot on a primary. PostgreSQL changes only an unused slot, so this terminates the
    /// walsender of a connected consumer. A consumer that reads with SQL releases the slot by itself.
    pub async fn set_failover_option(
        &self,
        name: &str,
        failover: bool,
        deadline: Instant,
    ) -> Result<(), SlotError> {
        let settings = self.settings();
        let role = &settings.replication;
        let target = settings.own_server(&settings.local_replication, role, "");
        let mut client = WalsenderClient::connect(&target, role, deadline).await?;
        let slot = identifier(name);
        let alter = format!("ALTER_REPLICATION_SLOT {slot} (failover {failover})");
        // The walsender that runs the change stays in the state `startup`.
        let terminate = format!(
            "SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_replication_slots \
             JOIN pg_catalog.pg_stat_replication ON pid = active_pid WHERE slot_name = {} AND state <> 'startup'",
            literal(name)
        );
        // The change waits for the slot in the server, so it gets the slot before the consumer has reconnected. It would go on waiting
        // without its connection, and each further attempt would occupy another walsender, so no error below abandons it.
        let mut changed = pin!(client.query(&alter, deadline));
        loop {
            if let Ok(result) = timeout(RELEASE_DELAY, &mut changed).await {
                return Ok(result.map(drop)?);
            }
            let terminated = self.query(&terminate, deadline).await;
            if terminated.is_ok_and(|rows| !rows.is_empty()) {
                tracing::info!(
                    "disconnected the consumer of logical replication slot {name}, because PostgreSQL changes the option failover \
                     only for an unused slot"
                );
            }
        }
    }

    /// Opens a session for the logical slots of a database. It has no statement timeout, because an operation may wait for a transaction or
    /// read all WAL that a slot retains.
    pub async fn logical_slot_session(
        &self,
        database: &str,
        deadline: Instant,
    ) -> Result<LogicalSlotSession, Error> {
        let settings = self.settings();
        let target = settings.local_conninfo().with("dbname", database);
        let connection = self
            .open_session(&target, "Patroni slots", false, deadline)
            .await?;
        Ok(LogicalSlotSession { connection })
    }
}

/// See [`Server::logical_slot_session`]. A running statement continues in the server when the session is dropped.
pub struct LogicalSlotSession {
    connection: Connection,
}

impl LogicalSlotSession {
    /// Creates a slot on a primary. `Ok(false)` when one of the name exists. `failover` needs PostgreSQL 17 or later.
    pub async fn create(
        &self,
        name: &str,
        plugin: &str,
        failover: bool,
        deadline: Instant,
    ) -> Result<bool, SlotError> {
        let sql = format!(
            "SELECT pg_catalog.pg_create_logical_replication_slot({}, {}{})",
            literal(name),
            literal(plugin),
            if failover { ", failover => true" } else { "" }
        );
        match self.connection.query(&sql, deadline).await {
            Ok(_) => Ok(true),
            Err(Error::Refused { code, .. }) if code == DUPLICATE => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Moves a slot forward.
    pub async fn advance(&self, name: &str, to: Lsn, deadline: Instant) -> Result<(), SlotError> {
        let moved = self.connection.query(&advance(name, to), deadline).await;
        moved.map(drop).map_err(|error| advance_error(name, error))
    }
}

fn advance(name: &str, to: Lsn) -> String {
    format!(
        "SELECT end_lsn FROM pg_catalog.pg_replication_slot_advance({}, '{to}')",
        literal(name)
    )
}

fn first_lsn(rows: &[SimpleQueryRow]) -> Option<Lsn> {
    rows.first()?.get(0)?.parse().ok()
}

/// Classifies an error from advancing a slot.
fn advance_error(name: &str, error: Error) -> SlotError {
    let Error::Refused { code, .. } = &error else {
        return error.into();
    };
    match code.as_str() {
        UNDEFINED => SlotError::Missing(name.into()),
        IN_USE => SlotError::Active(name.into()),
        NO_WAL | NOT_USABLE => SlotError::WithoutWal {
            name: name.into(),
            source: error,
        },
        _ => error.into(),
    }
}
