//! Asks the servers of a linked site. A replication login suffices, which also works when clients have used up `max_connections`.

use std::collections::BTreeMap;

use primacy_model::link::{self, Announcement, Answer};
use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use crate::{Conninfo, Error, OperationLimit, Server, WalsenderClient};

impl Server {
    /// Returns the state of one server. With the end of the `local` WAL, also finds out where a writable server has left that WAL.
    pub async fn ask_site(
        &self,
        server: &Conninfo,
        local: Option<(Timeline, Lsn)>,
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
        let mut fork = None;
        // WAL that cannot be compared must not hide that the server accepts writes.
        if let Some(local) = local.filter(|_| is_writable)
            && let Ok(source) = self.identify_source(client, server, deadline).await
        {
            // The rounds are too frequent for `restore_command`.
            let mut source = source.without_archive();
            let until = OperationLimit::deadline(deadline);
            let found = Box::pin(self.verified_fork(local, &mut source, &until)).await;
            fork = found.ok().flatten();
        }
        Ok(Answer {
            announcement,
            is_writable,
            position: (identity.timeline, identity.lsn),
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
