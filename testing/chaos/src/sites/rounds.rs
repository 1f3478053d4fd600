//! The three kinds of rounds. Each begins and ends with all hosts running, and with one site that follows the other.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use rand::RngExt;
use tokio::time::sleep;

use super::operator::{Demotion, Promotion};
use super::{Site, Sites};

/// Maximum time for which a replaced site accepts writes after it can reach the promoted one. A leader asks the other site every few
/// seconds, and may then wait for the routers.
const MEETING_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Round {
    /// The standby cluster is promoted beside production, and is demoted again
    Test,
    /// Production is cut off or loses all hosts, the standby cluster is promoted, and the former production is demoted
    Disaster,
    /// `switchover-site`
    Switchover,
}

impl Sites {
    pub(super) async fn perform(&mut self, round: Round) -> Result<()> {
        match round {
            Round::Test => self.test().await,
            Round::Disaster => self.disaster().await,
            Round::Switchover => self.switchover().await,
        }
    }

    fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.dice.random_range(0..choices.len())]
    }

    async fn test(&mut self) -> Result<()> {
        use Promotion::{Command, EditConfig, Patronictl, Test};
        let (production, tested) = (self.production, self.production.other());
        self.disturb().await?;
        let way = self.one_of(&[Test, Test, Test, Command, Patronictl, EditConfig]);
        if way != Test {
            // Without the option, a promotion is a test only beside a production that it reaches.
            self.set_link(false).await?;
            self.await_commit(production).await?;
        }
        self.promote(tested, way).await?;
        self.disturb().await?;
        if self.dice.random_bool(0.3) {
            // Both sites may then have a timeline of the same number.
            self.cut_power(&self.running(production)).await?;
            self.boot(production).await?;
            self.await_commit(production).await?;
        }
        if self.dice.random() {
            self.meet(tested).await?;
            self.await_commit(production).await?;
        }
        self.demote_other().await
    }

    async fn disaster(&mut self) -> Result<()> {
        use Promotion::{Command, EditConfig, Patronictl};
        let (former, promoted) = (self.production, self.production.other());
        self.disturb().await?;
        let is_lost = self.dice.random();
        match is_lost {
            true => self.cut_power(&self.running(former)).await?,
            false => self.set_link(true).await?,
        }
        self.linger().await;
        let way = self.one_of(&[Command, Command, Patronictl, EditConfig]);
        self.promote(promoted, way).await?;
        self.production = promoted;
        self.disturb().await?;
        if is_lost {
            self.boot(former).await?;
            self.linger().await;
        }
        let met_at = self.meet(promoted).await?;
        self.disturb().await?;
        self.linger().await;
        // Manually configured sites know nothing of each other after a promotion.
        let late = self.commits_since(former, met_at);
        ensure!(
            late == 0 || !self.is_linked,
            "{} has acknowledged {late} commits although it could see that {} has replaced it",
            former.scope(),
            promoted.scope()
        );
        self.demote_other().await
    }

    async fn switchover(&mut self) -> Result<()> {
        let start = Instant::now();
        self.await_commit(self.production).await?;
        self.switch().await?;
        self.production = self.production.other();
        self.settle().await?;
        let end = Instant::now();
        let primary = self.hosts.roles(&self.production.nodes()).await?.leader;
        let missing = self.clients.missing(primary.host, end).await?;
        let lost = missing.iter().filter(|it| it.sent > start).count();
        ensure!(lost == 0, "the switchover has lost {lost} commits");
        Ok(())
    }

    /// Restores the link, and returns when the other site must have noticed that `promoted` accepts writes.
    async fn meet(&mut self, promoted: Site) -> Result<Instant> {
        self.set_link(false).await?;
        self.await_commit(promoted).await?;
        if self.is_linked {
            sleep(MEETING_TIMEOUT).await;
        }
        Ok(Instant::now())
    }

    /// Demotes the site that is not production, and repairs all faults afterwards.
    async fn demote_other(&mut self) -> Result<()> {
        use Demotion::{Command, EditConfig, InMaintenance, WithHost};
        let way = self.one_of(&[Command, Command, WithHost, EditConfig, InMaintenance]);
        self.demote(self.production.other(), way).await?;
        self.disturb().await?;
        self.repair_all().await?;
        self.move_slot().await?;
        self.settle().await
    }
}
