//! Checks which site writes, and which rows the members serve.

use std::time::Instant;

use anyhow::{Result, ensure};
use primacy_testkit::hosts::{Node, poll};

use super::operator::Advice;
use super::{Site, Sites};

impl Sites {
    /// Returns the number of commits that clients have sent to the site after `start`, and that it has acknowledged.
    pub(super) fn commits_since(&self, site: Site, start: Instant) -> usize {
        let ledger = self.clients.ledger();
        let commits = ledger.acknowledged.iter();
        commits
            .filter(|it| it.sent > start && site.has_writer(it.entry.writer))
            .count()
    }

    pub(super) async fn await_commit(&self, site: Site) -> Result<()> {
        let start = Instant::now();
        poll(&format!("a commit in {}", site.scope()), async || {
            ensure!(self.commits_since(site, start) > 0, "none");
            Ok(())
        })
        .await
    }

    /// Waits until production is complete, and all members of the other site stream from it and have its rows. Meanwhile, no member of
    /// that site may pass a health check with rows that the operator has given up.
    pub(super) async fn settle(&mut self) -> Result<()> {
        let (production, standby) = (self.production.nodes(), self.production.other().nodes());
        let roles = poll("production to settle", async || {
            self.hosts.roles(&production).await
        });
        let primary = roles.await?.leader;
        // The members learn of a demotion one after the other, and a primary in maintenance mode keeps its role.
        let script = "primacy list | grep -q 'Standby Leader'";
        let is_demoted = async || self.hosts.run(standby[0].host, script).await?.success();
        poll("a standby leader", is_demoted).await?;
        let (mut advice, mut copies, mut discarded) = (Advice::new(), 0, None);
        let streaming = poll("the standby cluster to stream", async || {
            discarded = self.discarded_rows(primary).await?;
            if discarded.is_none()
                && let Err(error) = self.hosts.standby_leader(&standby).await
            {
                copies += self.follow_advice(&mut advice).await?;
                return Err(error);
            }
            Ok(())
        });
        streaming.await?;
        self.copies += copies;
        discarded.map_or(Ok(()), |it| Err(anyhow::anyhow!(it)))?;
        self.await_commit(self.production).await?;
        self.verify_contents(primary).await
    }

    /// Describes the rows of its own site that a member of the standby cluster serves, and that production lacks.
    async fn discarded_rows(&self, primary: Node) -> Result<Option<String>> {
        let site = self.production.other();
        for node in site.nodes() {
            let address = node.host.address();
            let scheme = if self.is_linked { "https" } else { "http" };
            let script = ["read-only", "leader"]
                .map(|path| format!("curl -fsko /dev/null -m 5 {scheme}://{address}:8008/{path}"))
                .join(" || ");
            let serves = async || anyhow::Ok(self.hosts.run(node.host, &script).await?.succeeded);
            if !serves().await? {
                continue;
            }
            let own = self.clients.rows(node.host).await?;
            let kept = self.clients.rows(primary.host).await?;
            let count = (own
                .difference(&kept)
                .filter(|it| site.has_writer(it.writer)))
            .count();
            if count > 0 && serves().await? {
                return Ok(Some(format!(
                    "{} passes a health check with {count} rows that production never had",
                    node.host
                )));
            }
        }
        Ok(None)
    }

    /// Compares each member with the primary. The clients keep writing, so a member has at least its earlier rows, and at most its later ones.
    async fn verify_contents(&self, primary: Node) -> Result<()> {
        let before = self.clients.rows(primary.host).await?;
        for node in Site::BOTH.map(Site::nodes).concat() {
            let what = format!("{} to have the rows of {}", node.host, primary.host);
            let rows = poll(&what, async || {
                let rows = self.clients.rows(node.host).await?;
                let missing = before.difference(&rows).count();
                ensure!(missing == 0, "it is missing {missing} rows");
                Ok(rows)
            });
            let rows = rows.await?;
            let after = self.clients.rows(primary.host).await?;
            let extra = rows.difference(&after).count();
            ensure!(
                extra == 0,
                "{} has {extra} rows that {} lacks",
                node.host,
                primary.host
            );
        }
        Ok(())
    }
}
