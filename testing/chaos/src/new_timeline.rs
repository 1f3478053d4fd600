//! Prepares and times a second fault that hits while the standbys receive the first WAL file of a new timeline.
//!
//! They receive that file from its first byte, so the moment lasts long if the file is nearly full, and the links are slow.

use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use primacy_testkit::{Agent, TestCluster, sql};

use crate::contents::wait_replay;

/// Bytes per second on a slow link. A standby then needs at least 3 s for the file.
pub(crate) const SLOW_LINK: u32 = 5_000_000;
/// Maximum time from a promotion until a standby begins the new file. It first receives the old one again, and a fault may have
/// removed all standbys.
pub(crate) const STREAM_TIMEOUT: Duration = Duration::from_secs(20);

/// Fills the current WAL file to 14 of its 16 MB, without a row.
const FILL: &str = "SELECT pg_logical_emit_message(true, 'filler', repeat('x', \
    (14 << 20) - (pg_walfile_name_offset(pg_current_wal_lsn())).file_offset))::text";

/// Returns when all standbys have the WAL, so that the next failover does not find them lagging.
pub(crate) async fn fill_wal(cluster: &TestCluster) -> Result<()> {
    let leader = cluster.wait_healthy().await?;
    let end = sql::text(cluster.agents[leader].postgres_port, FILL).await?;
    for member in cluster.others(leader) {
        wait_replay(&cluster.agents[member], &end).await?;
    }
    Ok(())
}

/// Finds the next promotion in the members' files. A request could hang, and would miss the moment.
pub(crate) struct Promotion {
    /// The newest timeline before it.
    after: u32,
    found: Option<(usize, Instant)>,
}

impl Promotion {
    pub(crate) fn watch(cluster: &TestCluster) -> Self {
        let timelines = cluster.agents.iter().filter_map(newest_file);
        Promotion {
            after: timelines.map(|it| it.0).max().unwrap_or_default(),
            found: None,
        }
    }

    /// Returns the promoted member. With `awaits_standby`, it does so only when a standby has begun the new file.
    pub(crate) fn poll(&mut self, cluster: &TestCluster, awaits_standby: bool) -> Option<usize> {
        let files = cluster.agents.iter().map(newest_file).enumerate();
        let new = files.filter_map(|(member, file)| {
            let (_, created) = file.filter(|it| it.0 > self.after)?;
            Some((created, member))
        });
        let new = Vec::from_iter(new);
        let first = new.iter().min().map(|it| (it.1, Instant::now()));
        self.found = self.found.or(first);
        let (member, at) = self.found?;
        (!awaits_standby || new.len() > 1 || at.elapsed() > STREAM_TIMEOUT).then_some(member)
    }
}

/// Returns the newest timeline of which the member has a WAL file, and when it got that timeline's history.
fn newest_file(agent: &Agent) -> Option<(u32, Option<SystemTime>)> {
    let wal = agent.data_dir().join("pg_wal");
    let names = std::fs::read_dir(&wal).ok()?.flatten();
    let timelines = names.filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        u32::from_str_radix(name.get(..8).filter(|_| name.len() == 24)?, 16).ok()
    });
    let timeline = timelines.max()?;
    let history = wal.join(format!("{timeline:08X}.history")).metadata();
    Some((timeline, history.and_then(|it| it.modified()).ok()))
}
