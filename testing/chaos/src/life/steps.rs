//! What each step does to the hosts, and when it is possible.

use std::time::Duration;

use anyhow::Result;
use primacy_testkit::hosts::{Host, Node};
use tokio::time::sleep;

use super::forecast::Promise;
use super::schedule::{Kind, Step, Target, Variant, Work};
use super::{Calm, GivenUp, Life};

/// No member joins a cluster of this size. Hosts that return may exceed it by one.
const MAX_HOSTS: usize = 5;
/// Time in which a host that must not lead gets the chance to: the `ttl` of `init` three times. No event marks its end.
pub(super) const TEMPTATION_DELAY: Duration = Duration::from_secs(30);

impl Life {
    /// Returns the step's target, or `None` if the step is not possible now.
    pub(super) fn subject(&self, step: Step, calm: &Calm) -> Option<Node> {
        let (leader, synchronous) = (calm.roles.leader, calm.roles.synchronous);
        let members = || Node::members(&self.nodes);
        let node = match step.target {
            Target::Leader => leader,
            Target::Synchronous => synchronous?,
            Target::Asynchronous => {
                members().find(|it| *it != leader && Some(*it) != synchronous)?
            }
            Target::NonVoter => members().filter(|it| !calm.voters.contains(it)).last()?,
            Target::Witness => *self.nodes.iter().find(|it| it.is_witness)?,
            Target::Host(host) => *self.nodes.iter().find(|it| it.host == host)?,
        };
        let is_member = !node.is_witness;
        // The steps of two sites have no target of their own.
        let has_west = node == leader && !self.west.is_empty();
        let is_possible = match step.kind {
            Kind::Join | Kind::Cut(Work::Join) => is_member && self.nodes.len() < MAX_HOSTS,
            Kind::Return => {
                node == leader
                    && self.given_up.first()?.nodes.len() + self.nodes.len() <= MAX_HOSTS + 1
            }
            Kind::Blackout
            | Kind::Shutdown
            | Kind::Cut(Work::Boot | Work::Stop | Work::Renewal) => true,
            Kind::Snapshot | Kind::ColdSnapshot => self.snapshot.is_none(),
            Kind::Renew => is_member,
            Kind::Link => is_member && self.west.is_empty(),
            Kind::TestWest | Kind::TestWestCut => {
                has_west
                    && (step.variant != Variant::Failover
                        || calm.report["failover"]["works"] == true)
            }
            Kind::LoseWestLeader | Kind::ReplaceWestLeader => {
                has_west && calm.west_report["failover"]["works"] == true
            }
            Kind::CutLink
            | Kind::Restore
            | Kind::StartAlone
            | Kind::LoseSite
            | Kind::SwitchSites
            | Kind::KillSwitch => has_west,
            _ if members().count() < 2 => false,
            Kind::RenewLose => calm.loss_of_host(node).is_ok_and(|it| it.is_some()),
            Kind::SwitchLoseSource => has_west && calm.report["failover"]["works"] == true,
            Kind::SwitchLoseTarget => has_west,
            Kind::Remove => is_member && members().count() > 2,
            Kind::Replace | Kind::Inherit => is_member,
            Kind::Switchover | Kind::Cut(Work::Switchover | Work::Copy) => {
                is_member && node != leader
            }
            Kind::Cut(Work::Forget) => is_member && node != leader && members().count() > 2,
            Kind::Cut(Work::Failover | Work::Salvage | Work::Rewind) => {
                node == leader && calm.report["failover"]["works"] == true
            }
            Kind::RollBack => node == leader && self.can_roll_back(calm),
            Kind::LoseZone => members().any(|it| it.zone != node.zone),
            Kind::Recover => is_member && calm.voters != [node],
            Kind::Reboot | Kind::Stop | Kind::Crash | Kind::Lose | Kind::Silence => true,
        };
        is_possible.then_some(node)
    }

    pub(super) async fn perform(&mut self, step: Step, node: Node, calm: &Calm) -> Result<()> {
        let (kind, host) = (step.kind, &[node.host]);
        match kind {
            Kind::Join => {
                self.expect(Some(Promise::PLANNED));
                self.add_member(node, node.zone, None).await?;
            }
            Kind::Remove => {
                self.expect(Some(Promise::PLANNED));
                self.remove_member(node, calm.roles).await?;
                self.hosts.halt(node.host).await?;
                self.hosts.discard(node.host).await?;
            }
            Kind::Replace => self.replace(node, None, calm).await?,
            Kind::Inherit => self.replace(node, Some(node.name), calm).await?,
            Kind::Switchover => {
                self.expect(Some(Promise::PLANNED));
                self.switch_over(node).await?;
            }
            Kind::Reboot | Kind::Stop => {
                self.expect(Some(Promise::PLANNED));
                self.shut_down(node).await?;
                if kind == Kind::Stop {
                    self.verify_without(&[node]).await?;
                }
                self.hosts.boot(host).await?;
            }
            Kind::Crash => {
                // A leader may be back before the failover.
                self.expect(calm.loss_of_host(node)?.map(|it| Promise {
                    successor: None,
                    ..it
                }));
                self.hosts.cut_power(host).await?;
                self.boot(host, node, step.variant).await?;
            }
            Kind::Lose => self.lose(&[node], calm.loss_of_host(node)?).await?,
            Kind::LoseZone => {
                let zone: Vec<_> = self
                    .nodes
                    .iter()
                    .copied()
                    .filter(|it| it.zone == node.zone)
                    .collect();
                self.lose(&zone, calm.loss_of_zone(&zone)?).await?;
            }
            Kind::Silence => {
                self.hosts.disconnect(host).await?;
                self.stay_away(&[node], calm.loss_of_host(node)?).await?;
                self.hosts.connect(host).await?;
            }
            Kind::Blackout => {
                self.hosts.cut_power(&self.all_hosts()).await?;
                self.boot_all(node, step.variant, &calm.voters).await?;
            }
            Kind::Shutdown => {
                let voters = self.shut_down_all(node, calm).await?;
                self.boot_all(node, step.variant, &voters).await?;
            }
            Kind::Snapshot => self.take_snapshot(node).await?,
            Kind::ColdSnapshot => {
                let voters = self.shut_down_all(node, calm).await?;
                self.take_snapshot(node).await?;
                self.boot_all(node, step.variant, &voters).await?;
            }
            Kind::RollBack => self.roll_back(step.variant).await?,
            Kind::Cut(work) => self.cut_within(work, node, step.variant, calm).await?,
            Kind::Recover => {
                let lost = Node::without(&calm.voters, &[node]);
                self.give_up(&lost, vec![node]).await?;
                self.recover_store(node, calm.roles).await?;
                self.verify_without(&lost).await?;
                for member in Node::members(&lost) {
                    self.forget(member).await?;
                }
            }
            Kind::Return => self.bring_back().await?,
            Kind::Renew => self.renew(node, calm).await?,
            Kind::RenewLose => self.renew_and_lose(node, calm).await?,
            Kind::Link => self.link(node).await?,
            Kind::CutLink => self.cut_link(calm).await?,
            Kind::LoseWestLeader => {
                let lost = self.lose_west_leader(calm).await?;
                self.hosts.boot(&[lost.host]).await?;
            }
            Kind::ReplaceWestLeader => self.replace_west_leader(calm).await?,
            Kind::TestWest => self.test_west(step.variant, calm).await?,
            Kind::TestWestCut => self.test_west_cut(step.variant, calm).await?,
            Kind::Restore => self.restore(node).await?,
            Kind::StartAlone => self.start_alone().await?,
            Kind::LoseSite => self.lose_site(calm).await?,
            Kind::SwitchSites => self.switch_sites().await?,
            Kind::KillSwitch => self.kill_switch(step.variant_name()).await?,
            Kind::SwitchLoseSource => self.lose_in_switch(node, step.variant_name(), calm).await?,
            Kind::SwitchLoseTarget => {
                let lost = self.standby_leader(&self.west).await?;
                self.lose_in_switch(lost, step.variant_name(), calm).await?;
            }
        }
        self.discard_stale_snapshot();
        self.discard_strangers().await
    }

    async fn lose(&mut self, lost: &[Node], promise: Option<Promise>) -> Result<()> {
        self.hosts.cut_power(&Node::hosts(lost)).await?;
        self.stay_away(lost, promise).await?;
        self.hosts.boot(&Node::hosts(lost)).await
    }

    pub(super) async fn stay_away(
        &mut self,
        absent: &[Node],
        promise: Option<Promise>,
    ) -> Result<()> {
        if promise.is_none() {
            self.log("  `check` has warned that writes would stop");
            sleep(TEMPTATION_DELAY).await;
            return Ok(());
        }
        self.expect(promise);
        self.verify_without(absent).await
    }

    async fn give_up(&mut self, lost: &[Node], informed: Vec<Node>) -> Result<()> {
        self.nodes = Node::without(&self.nodes, lost);
        self.given_up.push(GivenUp {
            nodes: lost.to_vec(),
            informed,
        });
        self.hosts.cut_power(&Node::hosts(lost)).await
    }

    async fn replace(&mut self, lost: Node, name: Option<Host>, calm: &Calm) -> Result<()> {
        let survivor = self.member_other_than(lost)?;
        if let Some(promise) = calm.loss_of_host(lost)? {
            self.give_up(&[lost], Node::without(&calm.voters, &[lost]))
                .await?;
            self.stay_away(&[lost], Some(promise)).await?;
        } else {
            self.give_up(&[lost], vec![survivor]).await?;
            self.recover_store(survivor, calm.roles).await?;
            self.verify_without(&[lost]).await?;
        }
        self.add_member(survivor, lost.zone, name).await?;
        if name.is_none() {
            self.forget(lost).await?;
        }
        Ok(())
    }

    async fn bring_back(&mut self) -> Result<()> {
        self.expect(Some(Promise::PLANNED));
        let returning = self.given_up.remove(0).nodes;
        self.hosts.boot(&Node::hosts(&returning)).await?;
        for node in returning {
            if self.nodes.iter().all(|it| it.name != node.name) {
                self.nodes.push(node);
                continue;
            }
            // Its successor has its name, so it must stay out until the operator notices it.
            self.oracle.may_fail.push(node.host);
            sleep(TEMPTATION_DELAY).await;
            self.hosts.cut_power(&[node.host]).await?;
            self.hosts.discard(node.host).await?;
        }
        Ok(())
    }

    /// Discards the given-up hosts that would reach nobody. `store recover` warns that they could continue as a second cluster.
    async fn discard_strangers(&mut self) -> Result<()> {
        let knows_nobody = |it: &mut GivenUp| !it.informed.iter().any(|it| self.nodes.contains(it));
        for node in self
            .given_up
            .extract_if(.., knows_nobody)
            .flat_map(|it| it.nodes)
        {
            self.hosts.discard(node.host).await?;
        }
        Ok(())
    }
}
