//! Logs in to the publishers of subscriptions, as this server would after its promotion. The login uses no slot.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{Profile, SubscriptionTrial};
use tokio::time::Instant;

use crate::process::command::Run;
use crate::sql::connection::Connection;
use crate::{Conninfo, OperationLimit, Server};

/// Maximum time for all logins. It allows for one silent publisher, and leaves the rest of the profile its time.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// libpq takes these secrets only from the connection string, and other users of the host can read a command line.
const SECRETS: [&str; 4] = [
    "oauth_client_secret",
    "scram_client_key",
    "scram_server_key",
    "sslpassword",
];

const QUERY: &str = "SELECT format('%s of database %s', s.subname, datname), subconninfo, \
    NOT pg_is_in_recovery() AND NOT EXISTS (SELECT FROM pg_stat_subscription WHERE subid = s.oid AND received_lsn IS NOT NULL) \
    FROM pg_subscription s JOIN pg_database d ON d.oid = subdbid WHERE subenabled ORDER BY 1";

impl Server {
    /// The logins follow each other, because each takes one of a publisher's WAL senders.
    pub(super) async fn add_subscriptions(
        &self,
        session: &Connection,
        profile: &mut Profile,
        deadline: Instant,
    ) {
        let Ok(rows) = session.query(QUERY, deadline).await else {
            return profile
                .untested
                .push("the publishers of subscriptions".into());
        };
        let (deadline, mut results) = (
            deadline.min(Instant::now() + TRIAL_TIMEOUT),
            BTreeMap::new(),
        );
        for row in &rows {
            let [name, dsn, is_stopped] = [0, 1, 2].map(|it| row.get(it).unwrap_or_default());
            if !dsn.is_empty() && !results.contains_key(dsn) && Instant::now() < deadline {
                results.insert(dsn, self.try_publisher(dsn, deadline).await);
            }
            match results.get(dsn).cloned().flatten() {
                Some(result) => {
                    let trial = SubscriptionTrial {
                        error: result.err(),
                        is_stopped: is_stopped == "t",
                    };
                    profile.subscriptions.insert(name.into(), trial);
                }
                None => profile
                    .untested
                    .push(format!("the publisher of subscription {name}")),
            }
        }
    }

    /// Returns `None` if the result is unknown.
    async fn try_publisher(&self, dsn: &str, deadline: Instant) -> Option<Result<(), String>> {
        let (settings, target) = (self.settings(), Conninfo::from_dsn(dsn).ok()?);
        if SECRETS.iter().any(|it| target.get(it).is_some()) {
            return None;
        }
        let mut psql = Run::new(settings.binary("psql"));
        if let Some(password) = target.get("password") {
            psql = psql.env("PGPASSWORD", password);
        }
        // With the subscription's name, the session could look like a synchronous standby.
        let target = target
            .with("password", "")
            .with("application_name", "Patroni check")
            .with("replication", "database")
            .with("connect_timeout", "2");
        let psql = psql
            .args(["--no-psqlrc", "--no-password", "--command=IDENTIFY_SYSTEM"])
            .arg(format!("--dbname={target}"))
            .current_dir(&settings.data_dir)
            .c_locale()
            .quiet();
        let output = psql
            .output(&OperationLimit::deadline(deadline))
            .await
            .ok()?;
        // After a failover, the former leader's connection would be free.
        let is_full = ["max_wal_senders", "too many"]
            .iter()
            .any(|it| output.stderr.contains(it));
        match output.status.code()? {
            0 => Some(Ok(())),
            2 if !is_full => Some(Err(output
                .stderr
                .lines()
                .next()?
                .trim_start_matches("psql: error: ")
                .into())),
            _ => None,
        }
    }
}
