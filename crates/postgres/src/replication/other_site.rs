//! Asks the servers of a linked site. A replication login suffices, which also works when clients have used up `max_connections`.

use std::collections::BTreeMap;

use primacy_model::link::{self, Announcement, Answer};
use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use crate::{Conninfo, Error, HistoryLine, Server, WalsenderClient};

impl Server {
    /// Returns the state of one server. With `local`, also finds out whether that timeline is an ancestor of the server's.
    pub async fn ask_site(
        &self,
        server: &Conninfo,
        local: Option<Timeline>,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        let settings = self.settings();
        let mut client = WalsenderClient::connect(server, &settings.replication, deadline).await?;
        let text = match client.show(link::PARAMETER, deadline).await {
            Err(Error::Refused { .. }) => String::new(),
            result => result?,
        };
        let announcement = serde_json::from_str::<Announcement>(&text).ok();
        let announcement = announcement
            .filter(|it| !it.site.name.is_empty())
            .ok_or_else(|| {
                Error::NotPossible(format!(
                    "{} has ended the link, or runs a release before 0.5.0",
                    server.address()
                ))
            })?;
        let is_writable = client.show("transaction_read_only", deadline).await? == "off";
        let identity = client.identify_system(deadline).await?;
        let (mut lacks_local_timeline, mut fork) = (false, None);
        // An unreadable history must not hide that the server accepts writes.
        if let Some(local) = local.filter(|_| is_writable)
            && let Ok(theirs) = client.history(identity.timeline, deadline).await
        {
            let own = self.local_history(local, deadline).await.ok().flatten();
            fork = (own.as_ref().map(|it| it.0.as_slice()))
                .or((local == Timeline(1)).then_some(&[]))
                .and_then(|own| fork_of(own, &theirs));
            lacks_local_timeline =
                !is_ancestor(local, &own.map(|it| it.0).unwrap_or_default(), &theirs);
        }
        Ok(Answer {
            announcement,
            is_writable,
            position: (identity.timeline, identity.lsn),
            lacks_local_timeline,
            fork,
        })
    }

    /// Returns the address of the client of each slot for a site.
    pub async fn site_consumers(
        &self,
        deadline: Instant,
    ) -> Result<BTreeMap<String, String>, Error> {
        let sql = "SELECT slot_name, pg_catalog.host(client_addr) FROM pg_catalog.pg_replication_slots \
                   JOIN pg_catalog.pg_stat_replication ON pid = active_pid WHERE slot_type = 'physical'";
        let rows = self.query(sql, deadline).await?;
        let all = rows.iter().filter_map(|row| row.get(0).zip(row.get(1)));
        let of_sites = all.filter(|(slot, _)| slot.starts_with(link::SLOT_PREFIX));
        Ok(of_sites
            .map(|(slot, host)| (slot.into(), host.into()))
            .collect())
    }
}

/// Returns where the histories of two primaries part. If they are equal, both were promoted at the same position.
fn fork_of(own: &[HistoryLine], theirs: &[HistoryLine]) -> Option<Lsn> {
    let pairs = own.iter().zip(theirs);
    let shared = pairs
        .take_while(|(a, b)| (a.timeline, a.switch_lsn) == (b.timeline, b.switch_lsn))
        .count();
    let line = match (own.get(shared), theirs.get(shared)) {
        (Some(a), Some(b)) if a.timeline == b.timeline => {
            return Some(a.switch_lsn.min(b.switch_lsn));
        }
        (Some(line), None) | (None, Some(line)) => line,
        _ => own[..shared].last()?,
    };
    Some(line.switch_lsn)
}

/// `own` is the history of `timeline`.
fn is_ancestor(timeline: Timeline, own: &[HistoryLine], theirs: &[HistoryLine]) -> bool {
    theirs.iter().any(|it| it.timeline == timeline)
        && (own.iter().zip(theirs))
            .all(|(a, b)| (a.timeline, a.switch_lsn) == (b.timeline, b.switch_lsn))
}
