//! Judges from the responses that clients get whether writes work on a primary.
//!
//! Errors alone prove little. One client may use a full tablespace while others commit, and the router does not see the writes of routines
//! or of direct clients. So errors refute only while the server confirms that no writing transaction commits.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use primacy_model::Evidence;
use tokio::time::{Instant, sleep};
use tokio_postgres::Client;
use tokio_postgres::types::Type;

use super::trials::REPORT_DELAY;
use crate::routes::Server;

/// Time between two looks at the errors. A look costs a query only if there are errors, and no commits.
const INTERVAL: Duration = Duration::from_millis(500);

/// Time for which a commit or an error counts. It spans the pause of a client that repeats a failed transaction.
const EVIDENCE_MAX_AGE: Duration = Duration::from_secs(5);

/// Minimum number of looks with an error before writes count as failing.
const MIN_LOOKS: u32 = 3;

/// Returns the next transaction id; whether one of the latest ids from `$1` on has committed; and whether the server or the database `$2`
/// makes transactions read-only.
const CONFIRMATION: &str = "SELECT next_id, \
    EXISTS (SELECT FROM generate_series(greatest(coalesce($1, next_id), next_id - 1000), next_id - 1) id WHERE txid_status(id) = 'committed'), \
    EXISTS (SELECT FROM pg_settings WHERE name = 'default_transaction_read_only' AND setting = 'on' AND source !~ 'user|database') \
        OR EXISTS (SELECT FROM pg_db_role_setting JOIN pg_database base ON base.oid = setdatabase, unnest(setconfig) setting \
            WHERE setrole = 0 AND datname::text = $2 AND setting ~* '^default_transaction_read_only=(on|t|y|1)') \
    FROM txid_snapshot_xmax(txid_current_snapshot()) next_id";

/// An error that a write has got, and for which the server may be responsible.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct WriteError {
    pub(crate) message: String,
    /// The transaction was read-only, which the client may have asked for.
    pub(crate) is_read_only: bool,
}

/// The writes of the sessions of the primary port on one server.
#[derive(Default)]
pub(crate) struct Writes {
    has_commit: AtomicBool,
    /// The last error since the last look, with its database.
    error: Mutex<Option<(WriteError, String)>>,
    latest: Mutex<Option<(Evidence, Instant)>>,
}

/// Looks that have found errors, and no commit since the first.
struct Streak {
    first_id: i64,
    since: Instant,
    until: Instant,
    looks: u32,
}

impl Writes {
    /// Records a commit that has changed rows. It takes no lock and reads no clock.
    pub(crate) fn note_commit(&self) {
        // A store on each call would move the cache line between the threads.
        if !self.has_commit.load(Relaxed) {
            self.has_commit.store(true, Relaxed);
        }
    }

    pub(crate) fn note_error(&self, error: WriteError, database: &[u8]) {
        *self.error.lock() = Some((error, String::from_utf8_lossy(database).into_owned()));
    }

    /// Returns whether writes work. A commit gets its time here, so call it often.
    pub(crate) fn evidence(&self) -> Evidence {
        self.latest().map_or(Evidence::Unknown, |(evidence, at)| {
            evidence.aged(at.elapsed(), EVIDENCE_MAX_AGE)
        })
    }

    fn latest(&self) -> Option<(Evidence, Instant)> {
        let mut latest = self.latest.lock();
        if self.has_commit.swap(false, Relaxed) {
            *latest = Some((Evidence::Confirmed, Instant::now()));
        }
        latest.clone()
    }

    fn has_commit_since(&self, time: Instant) -> bool {
        matches!(self.latest(), Some((Evidence::Confirmed, at)) if at > time)
    }
}

/// Turns the errors of the sessions into evidence. It never returns.
pub(super) async fn judge<T>(server: &Server, control: &Client) -> T {
    let writes = &server.writes;
    let mut streak: Option<Streak> = None;
    loop {
        let before = Instant::now();
        sleep(INTERVAL).await;
        let Some((error, database)) = writes.error.lock().take() else {
            continue;
        };
        let now = Instant::now();
        streak.take_if(|it| now > it.until + EVIDENCE_MAX_AGE || writes.has_commit_since(it.since));
        // The leader of a standby cluster is read-only on purpose.
        if server.timeline() == 0 || writes.has_commit_since(before) {
            continue;
        }
        let first_id = streak.as_ref().map(|it| it.first_id);
        let next_id = async {
            let row = control
                .query_typed_one(
                    CONFIRMATION,
                    &[(&first_id, Type::INT8), (&database, Type::TEXT)],
                )
                .await
                .ok()?;
            let (has_commit, is_read_only): (bool, bool) =
                (row.try_get(1).ok()?, row.try_get(2).ok()?);
            let is_confirmed = !has_commit && (is_read_only || !error.is_read_only);
            row.try_get::<_, i64>(0).ok().filter(|_| is_confirmed)
        };
        let Some(next_id) = next_id.await else {
            streak = None;
            (writes.latest.lock()).take_if(|it| it.0 != Evidence::Confirmed);
            continue;
        };
        let streak = streak.get_or_insert(Streak {
            first_id: next_id,
            since: now,
            until: now,
            looks: 0,
        });
        (streak.until, streak.looks) = (now, streak.looks.saturating_add(1));
        if streak.looks >= MIN_LOOKS
            && now >= streak.since + REPORT_DELAY
            && !writes.has_commit_since(streak.since)
        {
            let text = format!("transactions fail on {}: {}", server.name, error.message);
            *writes.latest.lock() = Some((Evidence::Refuted(text), now));
        }
    }
}
