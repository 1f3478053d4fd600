//! ZooKeeper, with the nodes that Patroni uses.
//!
//! Hazards:
//! 1. A lease must expire unless it is renewed, even while this process runs. See [`leases`].
//! 2. A lease must not expire early, although servers acknowledge pings before ZooKeeper's leader knows of them. See [`leases`].
//! 3. ZooKeeper compares versions that are reused after a deletion. See [`transaction`].
//! 4. Servers answer reads from local state, one node at a time. See [`client::confirm`] and [`tree::read`].

mod client;
mod connection;
mod exhibitor;
mod leases;
mod sasl;
mod servers;
mod status;
mod transaction;
mod tree;
mod watch;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use primacy_config::local::ZookeeperSection;
use primacy_model::{Problem, Session, TakeoverMethod, Version};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::client::{Client, Failure, Written, confirm};
use self::connection::{Connection, Limit};
use self::leases::Leases;
use self::transaction::{Nodes, Requirement, Transaction};
use self::tree::split;
use self::wire::Operation;
use crate::{
    Change, Outcome, Renewal, Snapshot, Store, StoreError, StoreMember, Unchanged, WatchEvent,
    Write,
};

/// A store in ZooKeeper.
pub struct ZooKeeper {
    client: Arc<Client>,
    leases: Leases,
}

impl ZooKeeper {
    /// Creates the store without connecting.
    pub fn new(section: &ZookeeperSection) -> Self {
        let client = Arc::new(Client::new(section));
        let leases = Leases::new(Arc::clone(&client));
        ZooKeeper { client, leases }
    }

    async fn read_once(&self, prefix: &str, limit: Limit) -> Result<Snapshot, Failure> {
        let connection = self.client.connection(limit).await?;
        let read = tree::read(&connection, prefix, None, false, limit).await;
        let tree = self.client.finish(&connection, read).await?;
        Ok(Snapshot::new(tree.entries(), None))
    }

    async fn transact(
        &self,
        transaction: &Transaction<'_>,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let changes = transaction.changes.iter();
        let mut leases: Vec<&Session> = changes.filter_map(|(_, it)| it.lease()).collect();
        leases.dedup();
        let lease = match leases[..] {
            [] => None,
            [lease] => Some(lease),
            _ => {
                let reason = "one transaction cannot use several leases";
                return Err(self.client.refused(reason.into()));
            }
        };
        let attempt = |limit| async move {
            match lease {
                Some(lease) => self.transact_leased(transaction, lease, limit).await,
                None => self.transact_shared(transaction, limit).await,
            }
        };
        self.client.retry(deadline, attempt).await
    }

    async fn transact_shared(
        &self,
        transaction: &Transaction<'_>,
        limit: Limit,
    ) -> Result<Outcome, Failure> {
        let connection = self.client.connection(limit).await?;
        let outcome = self.transact_on(&connection, transaction, limit).await;
        self.client.finish(&connection, outcome).await
    }

    async fn transact_leased(
        &self,
        transaction: &Transaction<'_>,
        lease: &Session,
        limit: Limit,
    ) -> Result<Outcome, Failure> {
        let mut slot = self.leases.connection(lease, limit).await?;
        let connection = slot.take().ok_or(Failure::Expired)?;
        let outcome = self.transact_on(&connection, transaction, limit).await;
        match outcome {
            Ok(_) | Err(Failure::Refused(_)) => *slot = Some(connection),
            Err(_) => self.client.avoid(&connection.address),
        }
        outcome
    }

    async fn transact_on(
        &self,
        connection: &Connection,
        transaction: &Transaction<'_>,
        limit: Limit,
    ) -> Result<Outcome, Failure> {
        // A server's data may be stale until a transaction has passed through it.
        let mut is_current = false;
        while !limit.is_over() {
            let paths = transaction.paths().into_iter().collect();
            let nodes =
                tree::get(connection, paths, |path| transaction.is_above(path), limit).await?;
            let nodes: Nodes = nodes.into_iter().collect();
            let operations = transaction.operations(&nodes, connection.session.id);
            match operations {
                None if is_current => return Ok(Outcome::ConditionFailed),
                Some(operations) if operations.is_empty() && is_current => {
                    return Ok(Outcome::Done(Version(0)));
                }
                Some(operations) if !operations.is_empty() => {
                    let written = self.client.write(connection, &operations, limit).await?;
                    if let Written::Done(version) = written {
                        let version = version.unwrap_or_default().cast_unsigned();
                        return Ok(Outcome::Done(Version(version)));
                    }
                }
                _ => {}
            }
            confirm(connection, limit).await?;
            is_current = true;
        }
        Err(Failure::NotDone(format!(
            "{} does not respond in time, or the nodes change too often",
            connection.address
        )))
    }

    async fn delete_once(&self, prefix: &str, limit: Limit) -> Result<(), Failure> {
        let connection = self.client.connection(limit).await?;
        let deleting = async {
            let mut keeps_directory = false;
            while !limit.is_over() {
                let tree = tree::read(&connection, prefix, None, false, limit).await?;
                // Children first.
                let mut paths: Vec<String> = tree.nodes.into_keys().rev().collect();
                let (directory, name) = split(prefix);
                if name.is_empty() && directory != "/" && !keeps_directory {
                    let found = vec![directory.to_owned()];
                    let found = tree::get(&connection, found, |_| false, limit).await?;
                    let found = found.into_iter().filter(|(_, node)| node.is_some());
                    paths.extend(found.map(|(path, _)| path));
                }
                if paths.is_empty() {
                    return Ok(());
                }
                let deletion = |path| Operation::Delete { path, version: -1 };
                let deletions: Vec<Operation> = paths.into_iter().map(deletion).collect();
                match self.client.write(&connection, &deletions, limit).await {
                    Ok(Written::Done(_)) => return Ok(()),
                    Ok(Written::Mismatch) => {}
                    // Deleting the directory needs a permission on its parent. An empty one holds no key.
                    Err(Failure::Refused(_)) if !keeps_directory => keeps_directory = true,
                    Err(failure) => return Err(failure),
                }
            }
            Err(Failure::NotDone(format!(
                "nodes below {prefix} are created all the time"
            )))
        };
        let deleted = deleting.await;
        self.client.finish(&connection, deleted).await
    }
}

#[async_trait]
impl Store for ZooKeeper {
    async fn read(&self, prefix: &str, deadline: Instant) -> Result<Snapshot, StoreError> {
        let attempt = |limit| self.read_once(prefix, limit);
        self.client.retry(deadline, attempt).await
    }

    async fn write(&self, write: Write, deadline: Instant) -> Result<Outcome, StoreError> {
        let transaction = Transaction {
            requirements: Requirement::of_write(&write).into_iter().collect(),
            changes: vec![(&write.key, &write.change)],
        };
        self.transact(&transaction, deadline).await
    }

    async fn write_all(
        &self,
        conditions: &[Unchanged],
        changes: &[(String, Change)],
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let transaction = Transaction {
            requirements: conditions.iter().map(Requirement::from).collect(),
            changes: changes.iter().map(|(key, it)| (key.as_str(), it)).collect(),
        };
        self.transact(&transaction, deadline).await
    }

    fn takeover_method(&self) -> TakeoverMethod {
        TakeoverMethod::Transaction
    }

    async fn grant_lease(&self, ttl: Duration, deadline: Instant) -> Result<Session, StoreError> {
        self.leases.grant(ttl, deadline).await
    }

    async fn renew_lease(&self, lease: &Session, deadline: Instant) -> Result<Renewal, StoreError> {
        self.leases.renew(lease, deadline).await
    }

    fn lease_limit(&self) -> tokio::sync::watch::Receiver<Option<Duration>> {
        self.leases.shortest.subscribe()
    }

    async fn revoke_lease(&self, lease: &Session, deadline: Instant) -> Result<(), StoreError> {
        self.leases.revoke(lease, deadline).await
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Instant) -> Result<(), StoreError> {
        let attempt = |limit| self.delete_once(prefix, limit);
        self.client.retry(deadline, attempt).await
    }

    fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent> {
        crate::watch::spawn(|events| watch::run(Arc::clone(&self.client), prefix.into(), events))
    }

    async fn members(&self, deadline: Instant) -> Result<Vec<StoreMember>, StoreError> {
        let attempt = |limit| status::members(&self.client, limit);
        self.client.retry(deadline, attempt).await
    }

    fn clears_sync_key(&self) -> bool {
        true
    }

    fn problems(&self) -> Vec<Problem> {
        self.leases.minimum.problems()
    }

    fn kind(&self) -> &'static str {
        self.client.section()
    }
}
