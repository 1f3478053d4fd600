//! The sessions and the table of a drill.
//!
//! The table is also a lock: a second drill cannot create it. All statements use the simple protocol and no session
//! state, so that they work through a connection pool.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use primacy_model::{Cluster, ConnUrl};
use primacy_net::SessionTls;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::error::SqlState;

use super::options::DrillOptions;
use crate::context::Context;
use crate::sql::connection::{Connection, QueryError};
use crate::sql::libpq::Login;

pub(super) const TABLE: &str = "primacy_drill";

/// Time between two attempts to connect to one address. It can add to the measured outage.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time for a statement. It is long because an abandoned commit that waits for a standby keeps its connection.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Database {
    addresses: Vec<ConnUrl>,
    login: Login,
}

/// A session on the primary.
pub(super) struct Session(Connection);

impl Database {
    pub(super) fn new(context: &Context, options: &DrillOptions, cluster: &Cluster) -> Self {
        let members = cluster.members.iter();
        let addresses = match &options.via {
            Some(address) => vec![address.clone()],
            None => members
                .filter_map(|member| member.data.connection())
                .collect(),
        };
        Database {
            addresses,
            login: login(context),
        }
    }

    /// Tests the login, and that a kill would lose no commit unless the operator allows that.
    pub(super) async fn test(&self, options: &DrillOptions) -> Result<(), String> {
        let hint = if options.via.is_some() {
            ". Name a role that applications use with -U, and its password with PGPASSWORD"
        } else {
            ""
        };
        let session = self
            .connect(Duration::ZERO)
            .await
            .map_err(|error| error + hint)?;
        let level = session
            .values("SHOW synchronous_commit")
            .await
            .map_err(reason)?
            .concat();
        if options.kill && !options.allow_data_loss && ["off", "local"].contains(&level.as_str()) {
            return Err(format!(
                "synchronous_commit is {level}, so --kill can lose commits of your applications. Change it, or add --allow-data-loss"
            ));
        }
        Ok(())
    }

    pub(super) async fn create_table(&self) -> Result<(), String> {
        let session = self.connect(Duration::ZERO).await?;
        let database = &self.login.database;
        match session
            .values(&format!("CREATE TABLE {TABLE} (number bigint PRIMARY KEY)"))
            .await
        {
            Ok(_) => Ok(()),
            Err(error) if error.text == SqlState::DUPLICATE_TABLE.code() => Err(format!(
                "table {TABLE} exists in database {database}: another drill runs, or one could not clean up. If none runs, \
                 review primary_start_timeout and synchronous_node_count in `primacy show-config`, then drop the table"
            )),
            Err(error) => Err(format!(
                "cannot create table {TABLE} in database {database}: {}",
                reason(error)
            )),
        }
    }

    /// Connects to the first address that accepts writes. Each address has its own attempts, so a silent one delays no other.
    pub(super) async fn connect(&self, retry_for: Duration) -> Result<Session, String> {
        let deadline = Instant::now() + retry_for;
        let attempts = self.addresses.iter().map(|address| async move {
            loop {
                match self.connect_to(address).await {
                    Err(_) if Instant::now() < deadline => sleep(RECONNECT_INTERVAL).await,
                    outcome => return outcome,
                }
            }
        });
        let mut attempts: FuturesUnordered<_> = attempts.collect();
        let mut errors = Vec::new();
        while let Some(outcome) = attempts.next().await {
            match outcome {
                Ok(session) => return Ok(session),
                Err(error) => errors.push(error),
            }
        }
        Err(format!(
            "cannot connect to the primary as {}: {}",
            self.login.user,
            errors.join("; ")
        ))
    }

    async fn connect_to(&self, address: &ConnUrl) -> Result<Session, String> {
        let session = Session(
            Connection::open(address, &self.login)
                .await
                .map_err(reason)?,
        );
        match session
            .values("SHOW transaction_read_only")
            .await
            .map_err(reason)?
            == ["off"]
        {
            true => Ok(session),
            false => Err(format!("{}:{} is read-only", address.host, address.port)),
        }
    }
}

impl Session {
    pub(super) async fn insert(&self, number: u64) -> Result<(), String> {
        let sql = format!("INSERT INTO {TABLE} VALUES ({number})");
        self.values(&sql).await.map(drop).map_err(reason)
    }

    pub(super) async fn numbers(&self) -> Result<BTreeSet<u64>, String> {
        let values = self
            .values(&format!("SELECT number FROM {TABLE}"))
            .await
            .map_err(reason)?;
        Ok(values.iter().filter_map(|text| text.parse().ok()).collect())
    }

    pub(super) async fn drop_table(&self) -> Result<(), String> {
        let sql = format!("DROP TABLE IF EXISTS {TABLE}");
        self.values(&sql).await.map(drop).map_err(reason)
    }

    async fn values(&self, sql: &str) -> Result<Vec<String>, QueryError> {
        let response = timeout(STATEMENT_TIMEOUT, self.0.first_column(sql)).await;
        response.map_err(|_| QueryError {
            text: format!("no response within {} s", STATEMENT_TIMEOUT.as_secs()),
            detail: None,
        })?
    }
}

fn reason(error: QueryError) -> String {
    error.detail.unwrap_or(error.text).trim_end().to_owned()
}

/// Returns the login that the operator names, or else the superuser of the configuration file.
fn login(context: &Context) -> Login {
    let variable = |name: &str| {
        context
            .variables
            .get(name)
            .filter(|it| !it.is_empty())
            .cloned()
    };
    let option = |name| context.options.text(name).map(str::to_owned);
    let mut login = match option("username").or_else(|| variable("PGUSER")) {
        None => Login::of_role(&context.tree, "superuser", &context.variables),
        user => {
            let mut login = Login::new(user, None, None, &context.variables);
            let authorities = context
                .section("postgresql")
                .and_then(|it| it["parameters"]["ssl_ca_file"].as_str());
            // That file has no root of a server.
            let authorities = authorities.map(|it| it.replace("/clients.pem", "/all.pem"));
            if let Some(file) = authorities
                .filter(|_| context.has_own_authorities() && variable("PGSSLMODE").is_none())
            {
                login.tls = SessionTls::new(
                    |key| match key {
                        "sslmode" => Some("verify-ca".into()),
                        "sslrootcert" => Some(file.clone()),
                        _ => None,
                    },
                    variable,
                );
            }
            login
        }
    };
    login.database = option("dbname")
        .or_else(|| variable("PGDATABASE"))
        .unwrap_or_else(|| "postgres".into());
    login.application_name = "primacy drill".into();
    login
}
