//! Compares the rows of all tables on the members that pass a health check. The ledger shows only missing rows, and not other ones.
//!
//! The clients keep writing, so each member shows the rows of one snapshot of the leader. That works because no client changes or deletes
//! a row.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use primacy_testkit::{Agent, TestCluster, sql, wait_until};

use crate::check::COMMIT_TIMEOUT;

/// The number of rows that the report of a difference shows.
const EXAMPLES: usize = 3;

const TIMELINE: &str = "SELECT substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8)";

/// How often each row exists. A row begins with its table's name.
type Rows = BTreeMap<String, usize>;

/// Returns whether a load balancer would send queries to this member.
pub(crate) async fn passes_health_check(agent: &Agent) -> bool {
    agent.check("/read-only").await.is_ok_and(|it| it == 200)
}

/// Fails if a member that passes a health check has other rows than the leader. Returns the number of rows.
pub(crate) async fn verify(cluster: &TestCluster) -> Result<usize> {
    // Only the reading is repeated. A difference could vanish when the leader next sends the whole page.
    let read = wait_until("the rows of all members", 3 * COMMIT_TIMEOUT, || {
        read(cluster)
    });
    let (expected, standbys) = read.await?;
    let mut differences = Vec::new();
    for (name, rows) in &standbys {
        let extra = surplus(rows, &expected).map(|it| format!("{name} has {it}"));
        let missing = surplus(&expected, rows).map(|it| format!("{name} is missing {it}"));
        differences.extend(extra.into_iter().chain(missing));
    }
    ensure!(
        differences.is_empty(),
        "members pass a health check with other contents than the leader: {}",
        differences.join("; ")
    );
    Ok(expected.values().sum())
}

/// Returns the rows of the leader, and those of each standby.
async fn read(cluster: &TestCluster) -> Result<(Rows, Vec<(String, Rows)>)> {
    let leader = cluster.leader().await?;
    let port = cluster.agents[leader].postgres_port;
    let timeline = sql::text(port, TIMELINE).await?;
    let snapshot = sql::text(port, "SELECT txid_current_snapshot()::text").await?;
    let position = sql::text(port, "SELECT pg_current_wal_flush_lsn()::text").await?;
    let mut standbys = Vec::new();
    for member in cluster.others(leader) {
        let agent = &cluster.agents[member];
        if passes_health_check(agent).await {
            wait_replay(agent, &position).await?;
            let rows = rows(agent.postgres_port, &snapshot).await?;
            standbys.push((agent.name.clone(), rows));
        }
    }
    // The leader comes last, because a read there sets hint bits, and so sends its pages to the standbys.
    let expected = rows(port, &snapshot).await?;
    ensure!(
        sql::text(port, TIMELINE).await? == timeline && cluster.leader().await? == leader,
        "the leader has changed"
    );
    Ok((expected, standbys))
}

/// Waits until the standby has replayed the WAL up to `position`.
pub(crate) async fn wait_replay(agent: &Agent, position: &str) -> Result<()> {
    let what = format!("{} to replay the WAL up to {position}", agent.name);
    let query = format!("SELECT (pg_last_wal_replay_lsn() >= '{position}')::text");
    wait_until(&what, COMMIT_TIMEOUT, async || {
        ensure!(sql::text(agent.postgres_port, &query).await? == "true");
        Ok(())
    })
    .await
}

async fn rows(port: u16, snapshot: &str) -> Result<Rows> {
    let tables = "SELECT quote_ident(tablename) FROM pg_tables WHERE schemaname = 'public'";
    let (client, mut rows) = (sql::connect(port, "contents").await?, Rows::new());
    for table in client.query_typed(tables, &[]).await? {
        let table: &str = table.get(0);
        let query = format!(
            "SELECT it::text FROM {table} it WHERE txid_visible_in_snapshot(xmin::text::bigint, '{snapshot}')"
        );
        for row in client.query_typed(&query, &[]).await? {
            let row = format!("{table} {}", row.get::<_, &str>(0));
            *rows.entry(row).or_default() += 1;
        }
    }
    Ok(rows)
}

/// Describes the rows of which `rows` has more than `other`.
fn surplus(rows: &Rows, other: &Rows) -> Option<String> {
    let more = (rows.iter()).filter(|(row, count)| Some(*count) > other.get(*row));
    let more = Vec::from_iter(more.map(|(row, _)| row.as_str()));
    let examples = more[..more.len().min(EXAMPLES)].join(", ");
    (!more.is_empty()).then(|| format!("{} rows, such as {examples}", more.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_and_repeated_rows_differ() {
        let rows = |name: &str, count| Rows::from([(name.to_owned(), count)]);
        assert_eq!(surplus(&rows("t (1)", 1), &rows("t (1)", 1)), None);
        assert!(surplus(&rows("t (2)", 1), &rows("t (1)", 1)).is_some());
        assert!(surplus(&rows("t (1)", 2), &rows("t (1)", 1)).is_some());
    }
}
