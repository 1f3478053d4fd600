//! Lets a session continue only with its data: its own commits, its unlogged rows, and a replica that is current.

use std::time::Instant;

use primacy_model::routing::LONG_TRANSACTION_AGE;

use super::link::{Conversation, Link};
use super::obstacle::Obstacle;
use super::registry::Entry;
use super::script::Script;
use super::transaction::Course;
use super::{End, Halt, Session};
use crate::lineage::{Mark, Proof};
use crate::routes::Server;

impl Entry {
    /// Returns why a change of the primary would separate the session from its data. `forecast` has the commits of the best standby.
    pub(super) fn endangered_data(&self, forecast: &Proof) -> Option<(Obstacle, String)> {
        let mark = (*self.mark.lock())?;
        let table = self.database.unlogged.lock().filled();
        table.map(|it| unlogged(&it)).or_else(|| {
            let obstacle = Obstacle::LostCommits;
            (!forecast.covers(mark)).then(|| (obstacle, obstacle.to_string()))
        })
    }
}

fn unlogged(table: &str) -> (Obstacle, String) {
    let obstacle = Obstacle::UnloggedTable;
    (obstacle, format!("{obstacle}, such as {table:?}"))
}

impl Session {
    /// Records that the session may just have committed on the primary. Any statement can write, even a `SELECT`.
    pub(super) fn mark_commit(&self, server: &Server) {
        let new = server.commits.mark(self.default_durability);
        let durability = (new.durability).max(self.tracker.exchange.state.durability());
        let mut mark = self.entry.mark.lock();
        let durability = mark.map_or(durability, |it| it.durability.max(durability));
        *mark = Some(Mark { durability, ..new });
    }

    /// Ends the session unless its new server provably has its data. The session's routines must have been verified.
    pub(super) async fn require_data(
        &mut self,
        link: &mut Link,
        lost_at: Instant,
    ) -> Result<(), Halt> {
        let Some(mut mark) = *self.entry.mark.lock() else {
            return Ok(());
        };
        let place = format!("to {}", link.server.name);
        let exchange = &self.tracker.exchange;
        mark.durability = mark.durability.max(exchange.state.durability());
        let passage = self.router.routes.read(|it| it.lineage.passage(mark));
        // A server that has the session's last commit also has its earlier ones.
        if !passage.keeps_commits && exchange.course != Course::Committed {
            return Err(Halt::End(self.obstructed(&place, Obstacle::LostCommits)));
        }
        let database = &self.entry.database;
        if let Some(emptied_in) = passage.emptied_in
            && !database.unlogged.lock().were_empty(mark.at, emptied_in)
        {
            let mut conversation = Conversation {
                link,
                responses: &mut self.responses,
                parameters: exchange.state.parameters.clone(),
            };
            let verified = database.verify(lost_at, &mut conversation).await?;
            verified.map_err(|error| Halt::End(End::immovable(&place, "restore", error)))?;
            if let Some(table) = database.unlogged.lock().suspect(emptied_in) {
                let (obstacle, why) = unlogged(&table);
                return Err(Halt::End(End::immovable(&place, obstacle.id(), why)));
            }
        }
        mark.generation = passage.generation;
        *self.entry.mark.lock() = Some(mark);
        Ok(())
    }

    /// Returns when a transaction that waits for its client must leave a lagging replica. A short one may finish there.
    pub(super) fn lag_deadline(&self, now: Instant) -> Option<Instant> {
        let age = self.entry.age(self.router.sessions.millis(now))?;
        let may_ask = self.tracker.is_answered() && self.requests.outgoing.is_empty();
        (may_ask && self.snapshot_transaction != Some(self.transactions))
            .then(|| now + LONG_TRANSACTION_AGE.saturating_sub(age))
    }

    /// Ends a session whose transaction would read outdated rows. One with a single snapshot, as in `pg_dump`, reads the same anywhere.
    pub(super) async fn leave_lagging_replica(&mut self, link: &mut Link) -> Result<(), Halt> {
        let mut script = Script::inserted();
        script.run("SHOW transaction_isolation", &[]);
        script.sync();
        let level = self.insert(link, script).await?.results.concat().concat();
        if matches!(&level.concat()[..], b"repeatable read" | b"serializable") {
            self.snapshot_transaction = Some(self.transactions);
            return Ok(());
        }
        let message = format!(
            "the session stayed in a transaction on the replica {}, which lags by more than router.max_lag",
            link.server.name
        );
        Err(self.abandon("replica_lag", message))
    }
}
