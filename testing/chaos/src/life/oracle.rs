//! What must hold after each step: no row is missing, one server acknowledges commits, and the forecast has come true.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use primacy_testkit::Ledger;
use primacy_testkit::hosts::{Host, Node, Roles, poll};
use serde_json::Value;
use tokio::time::sleep;

use super::forecast::{Promise, findings, text};
use super::steps::TEMPTATION_DELAY;
use super::{Calm, Life, WRITE_INTERVAL};
use crate::clock;
use crate::verdicts::GRACE;

/// Findings that the schedule itself causes, and that stay. Saved commits were never acknowledged, or the ledger would miss them.
const LASTING: [&str; 3] = [
    "member.lost-commits",
    "cluster.false-alarm",
    "site.not-survived",
];
/// Findings of a cluster with too few hosts for a failover.
const TOO_SMALL: [&str; 3] = [
    "member.indispensable",
    "store.no-majority",
    "cluster.no-candidate",
];
/// Time before the operator follows the advice of `check`. The manual says that the agents move the votes within about 10 s.
const ADVICE_DELAY: Duration = Duration::from_secs(20);
/// Maximum time for a finding to end after the cluster is complete. It leaves time for the advice to take effect.
const FLAW_TIMEOUT: Duration = Duration::from_secs(45);
/// Minimum time for which a witness stays away: the `ttl` of `init`. `list` does not show the loss of a witness.
const ABSENCE_DELAY: Duration = Duration::from_secs(10);
/// Time after a boot in which a standby that accepts queries may not have replayed all of its WAL.
const REPLAY_DELAY: Duration = Duration::from_secs(15);

pub(super) struct Oracle {
    pub(super) faults: Vec<String>,
    /// The subjects of the flaws that are among `faults`, and still last.
    flaws: BTreeSet<String>,
    pub(super) step_began: Instant,
    /// It holds from the beginning of the step until the cluster is complete again.
    promise: Option<Promise>,
    /// Every member was seen with all commits before this time. No warning excuses their loss.
    replicated_until: Instant,
    /// The time at which the last primary was lost, if the operator has accepted the loss of its last commits.
    excused_until: Option<Instant>,
    pub(super) excused_rows: usize,
    kept_promises: usize,
    /// The hosts whose services have a reason to exit in this step.
    pub(super) may_fail: Vec<Host>,
    /// When each host was last shut down.
    pub(super) stopped_at: BTreeMap<Host, Instant>,
    /// The lines about failed services that earlier steps have judged.
    failures: BTreeSet<String>,
}

impl Oracle {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Oracle {
            faults: Vec::new(),
            flaws: BTreeSet::new(),
            step_began: now,
            promise: None,
            replicated_until: now,
            excused_until: None,
            excused_rows: 0,
            kept_promises: 0,
            may_fail: Vec::new(),
            stopped_at: BTreeMap::new(),
            failures: BTreeSet::new(),
        }
    }

    pub(super) fn allow_loss_before(&mut self, end: Instant) {
        self.excused_until = Some(end);
    }
}

/// No agent takes a backup, so the operator need not wait for one.
fn lacks_only_a_backup(report: &Value) -> bool {
    let mut ids = findings(report).map(|it| text(&it["id"]));
    ids.all(|id| LASTING.contains(&id) || ["backup.missing", "backup.gap"].contains(&id))
}

impl Life {
    pub(super) fn expect(&mut self, promise: Option<Promise>) {
        self.oracle.promise = promise;
    }

    /// Waits until the cluster has settled without these hosts, and checks it.
    pub(super) async fn verify_without(&mut self, absent: &[Node]) -> Result<()> {
        if absent.iter().any(|it| it.is_witness) {
            sleep(ABSENCE_DELAY.saturating_sub(self.oracle.step_began.elapsed())).await;
        }
        let present = Node::without(&self.nodes, absent);
        let roles = self.settled(&present).await?;
        self.verify_rows(roles.leader, &present).await?;
        self.verify_west_follows(absent, Duration::ZERO).await?;
        if let Some(expected) = self
            .oracle
            .promise
            .as_ref()
            .and_then(|it| it.successor.as_ref())
        {
            let commits = self.clients.routed_since(self.oracle.step_began);
            let first = commits.iter().find_map(|commit| {
                present
                    .iter()
                    .find(|it| commit.port == i32::from(it.host.0))
            });
            let name = first.unwrap_or(&roles.leader).name.to_string();
            if name != *expected {
                self.complain(format!(
                    "`check` said that {expected} would take over, but {name} did"
                ));
            }
        }
        Ok(())
    }

    /// Waits until the cluster is complete, and checks it.
    pub(super) async fn verify(&mut self) -> Result<Calm> {
        let roles = self.settled(&self.nodes).await?;
        self.verify_rows(roles.leader, &[&self.nodes[..], &self.west].concat())
            .await?;
        if !self.west.is_empty() {
            self.standby_leader(&self.west).await?;
        }
        let start = Instant::now();
        let calm = poll("a verdict of `check`", async || {
            let calm = self.calm().await?;
            let is_advised = (start.elapsed() > ADVICE_DELAY || lacks_only_a_backup(&calm.report))
                && self.follow_advice(calm.roles.leader, &calm.report).await?;
            let flaws = self.flaws(&calm);
            let is_final = flaws.keys().all(|it| self.oracle.flaws.contains(it))
                || start.elapsed() > FLAW_TIMEOUT;
            ensure!(is_final && !is_advised, "{flaws:?}");
            Ok(calm)
        })
        .await?;
        let flaws = self.flaws(&calm);
        let known = std::mem::replace(&mut self.oracle.flaws, flaws.keys().cloned().collect());
        for (id, text) in flaws.iter().filter(|it| !known.contains(it.0)) {
            self.complain(format!("{id}: {text}"));
        }
        self.verify_single_writer()?;
        self.verify_services().await?;
        let (outage, text) = self.outage();
        match self.oracle.promise.take() {
            Some(promise) if outage > promise.outage + GRACE => self.complain(text),
            promise => {
                self.log(&format!("  {text}"));
                self.oracle.kept_promises += usize::from(promise.is_some());
            }
        }
        Ok(calm)
    }

    /// Reports panics and unexplained exits, which the restart of a service would hide.
    async fn verify_services(&mut self) -> Result<()> {
        let script = "cd /mnt; grep -anE 'panicked at|^systemd: ' */var/log/*.service.log || true";
        let lines = self.hosts.run_on_workstation(script).await?.success()?;
        let mut excused = Vec::from_iter(self.oracle.may_fail.drain(..).map(|it| it.to_string()));
        for line in lines.lines() {
            let host = line.split('/').next().unwrap_or_default().to_owned();
            if self.oracle.failures.insert(line.into())
                && (line.contains("panicked at") || !excused.contains(&host))
            {
                self.complain(line.into());
                // One report is enough for a series of restarts.
                excused.push(host);
            }
        }
        Ok(())
    }

    /// Requires writes without `absent`, if a majority of `voters` runs, and a member with every acknowledged row.
    pub(super) async fn verify_return_without(
        &mut self,
        absent: Node,
        voters: &[Node],
    ) -> Result<()> {
        let present = Node::without(&self.nodes, &[absent]);
        if 2 * Node::without(voters, &[absent]).len() <= voters.len() {
            self.log(&format!(
                "  the store has no majority without {}",
                absent.host
            ));
        } else if self.has_complete_member(&present, absent).await? {
            self.log(&format!("  writes must return without {}", absent.host));
            return self.verify_without(&[absent]).await;
        } else {
            self.log(&format!("  only {} has every commit", absent.host));
        }
        sleep(TEMPTATION_DELAY).await;
        Ok(())
    }

    async fn has_complete_member(&self, present: &[Node], absent: Node) -> Result<bool> {
        let now = Instant::now();
        // Such a member may get the later commits from the archive, but it cannot know that these are all.
        let was_off_during_commit = |node: &Node| {
            self.oracle.stopped_at.get(&node.host).is_some_and(|stop| {
                let commits = &self.clients.ledger().acknowledged;
                *stop > self.oracle.step_began
                    && commits
                        .iter()
                        .any(|it| it.sent > *stop && it.port == i32::from(absent.host.0))
            })
        };
        poll("the members to show their rows", async || {
            let mut verdict = Ok(false);
            for member in Node::members(present).filter(|it| !was_off_during_commit(it)) {
                match self.clients.missing(member.host, now).await {
                    Ok(missing) if missing.is_empty() => return Ok(true),
                    Ok(_) if now.elapsed() > REPLAY_DELAY => {}
                    Ok(_) => verdict = Err(anyhow!("{} may still replay", member.host)),
                    Err(error) => verdict = Err(error),
                }
            }
            verdict
        })
        .await
    }

    /// Describes the rows of a cluster that does not settle. Members that have lost commits refuse to lead.
    async fn describe_rows(&self, present: &[Node]) -> String {
        let (now, mut texts) = (Instant::now(), Vec::new());
        for Node { host, .. } in Node::members(present) {
            texts.push(match self.clients.missing(host, now).await {
                Ok(missing) => format!("{host} lacks {} acknowledged rows", missing.len()),
                Err(_) => format!("{host} shows no rows"),
            });
        }
        texts.join(", ")
    }

    /// Records a fault after which the schedule can continue. It fails at its end.
    pub(super) fn complain(&mut self, text: String) {
        self.log(&format!("  FAULT: {text}"));
        self.oracle.faults.push(text);
    }

    /// Waits until one of the members leads, the others stream, and the router's client commits.
    pub(super) async fn settled(&self, present: &[Node]) -> Result<Roles> {
        let settled = poll("the cluster to settle", async || {
            let start = Instant::now();
            let roles = self.hosts.roles(present).await?;
            sleep(2 * WRITE_INTERVAL).await;
            let server = self.clients.routed_since(start).last().map(|it| it.port);
            ensure!(
                server == Some(roles.leader.host.0.into()),
                "the router's client does not commit on {}",
                roles.leader.host
            );
            Ok(roles)
        });
        let roles = settled.await;
        if roles.is_err() {
            self.verify_single_writer()?;
            let rows = self.describe_rows(present).await;
            return roles.context(format!("{rows}; {}", self.outage().1));
        }
        roles
    }

    async fn calm(&self) -> Result<Calm> {
        let roles = self.hosts.roles(&self.nodes).await?;
        let host = roles.synchronous.unwrap_or(roles.leader).host;
        let report = self.hosts.check(host).await?;
        ensure!(report["failover"]["works"].is_boolean(), "{report}");
        let west_report = match self.west.first() {
            Some(member) => self.hosts.check(member.host).await?,
            None => Value::Null,
        };
        let voters = self.hosts.voters(host, &self.nodes).await?;
        ensure!(
            self.hosts.roles(&self.nodes).await? == roles,
            "the roles have changed during `check`"
        );
        Ok(Calm {
            roles,
            voters,
            report,
            west_report,
        })
    }

    /// Returns what is wrong with a complete cluster, by subject.
    fn flaws(
        &self,
        Calm {
            roles,
            voters,
            report,
            west_report,
        }: &Calm,
    ) -> BTreeMap<String, String> {
        let is_small = self.nodes.len() < 3 || roles.synchronous.is_none();
        let is_explained = |id| LASTING.contains(&id) || is_small && TOO_SMALL.contains(&id);
        let mut flaws: BTreeMap<_, _> = findings(report)
            .chain(findings(west_report))
            .filter(|it| !is_explained(text(&it["id"])))
            .map(|it| {
                (
                    format!("{} of {}", text(&it["id"]), text(&it["member"])),
                    text(&it["text"]).to_owned(),
                )
            })
            .collect();
        if report["failover"]["works"] != true && !is_small {
            flaws.insert("failover".into(), report["failover"].to_string());
        }
        if report["incident"]["writes"] == false {
            flaws.insert("incident".into(), report["incident"].to_string());
        }
        if !self.west.is_empty() {
            if west_report["failover"]["works"] != true {
                flaws.insert(
                    "failover in west".into(),
                    west_report["failover"].to_string(),
                );
            }
            if report["linked_sites"][0]["lag_seconds"].is_null() {
                flaws.insert("slot of west".into(), "west does not use its slot".into());
            }
            for (site, report, role) in [
                ("shop", report, "standby"),
                ("west", west_report, "primary"),
            ] {
                if report["linked_sites"][0]["role"] != role {
                    flaws.insert(
                        format!("link of {site}"),
                        report["linked_sites"].to_string(),
                    );
                }
                if let Some(name) = report["operation"].as_str() {
                    flaws.insert(format!("owner of {site}"), name.into());
                }
            }
        }
        let zones = |nodes: &[Node]| BTreeSet::from_iter(nodes.iter().map(|it| it.zone)).len();
        let count = if self.nodes.len() < 3 { 1 } else { 3 };
        if voters.len() != count || zones(voters) != zones(&self.nodes).min(count) {
            flaws.insert(
                "voters".into(),
                format!(
                    "{count} should be spread over the zones, but they are {:?}",
                    Node::hosts(voters)
                ),
            );
        }
        flaws
    }

    /// Returns the longest time of this step in which the router's client had no commit, and its description.
    fn outage(&self) -> (Duration, String) {
        let began = self.oracle.step_began;
        let commits = self.clients.routed_since(began).into_iter().map(|it| it.at);
        let times: Vec<_> = [began]
            .into_iter()
            .chain(commits)
            .chain([Instant::now()])
            .collect();
        let gaps = times.windows(2).map(|it| (it[1] - it[0], it[0]));
        let (outage, start) = gaps.max().unwrap_or((Duration::ZERO, began));
        let mut text = format!("no commit for {outage:.1?} from {}", clock(start));
        if let Some(promise) = &self.oracle.promise {
            text += &format!(", after a promise of about {:?}", promise.outage);
        }
        (outage, text)
    }

    pub(super) fn verify_single_writer(&self) -> Result<()> {
        let mut ledger = Ledger {
            acknowledged: self.clients.ledger().acknowledged.clone(),
            ..Ledger::default()
        };
        ledger.remove_late_acknowledgements();
        ledger.verify_single_writer()
    }

    pub(super) async fn verify_rows(&mut self, leader: Node, present: &[Node]) -> Result<()> {
        let now = Instant::now();
        let missing = poll("the leader's rows", async || {
            self.clients.missing(leader.host, now).await
        })
        .await?;
        let start = self.oracle.replicated_until;
        let excused = start..self.oracle.excused_until.take().unwrap_or(start);
        let lost: Vec<_> = missing
            .iter()
            .filter(|it| it.at < excused.start || it.sent >= excused.end || excused.is_empty())
            .collect();
        if let (Some(first), Some(last)) = (lost.first(), lost.last()) {
            bail!(
                "the leader {} lacks {} rows that were acknowledged from {} to {}, the first by pg{} on timeline {}",
                leader.host,
                lost.len(),
                clock(first.at),
                clock(last.at),
                first.port,
                first.timeline
            );
        }
        self.oracle.excused_rows += missing.len();
        self.clients
            .ledger()
            .acknowledged
            .retain(|it| missing.iter().all(|gone| gone.entry != it.entry));
        self.await_rows(&Node::without(present, &[leader]), now)
            .await?;
        self.oracle.replicated_until = now;
        Ok(())
    }

    /// Waits for a new commit of any client, and returns the host of its server.
    pub(super) async fn writer(&self) -> Result<Host> {
        let start = Instant::now();
        poll("a commit", async || {
            let last = self.clients.ledger().acknowledged.last().copied();
            let last = last
                .filter(|it| it.sent > start)
                .context("no server accepts writes")?;
            Ok(Host(last.port.try_into()?))
        })
        .await
    }

    /// Waits until the members among `standbys` have the rows that were acknowledged before `end`.
    pub(super) async fn await_rows(&self, standbys: &[Node], end: Instant) -> Result<()> {
        for standby in Node::members(standbys) {
            poll("a standby to have all rows", async || {
                let count = self.clients.missing(standby.host, end).await?.len();
                ensure!(count == 0, "{} lacks {count}", standby.host);
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    pub(super) fn summary(&self) -> String {
        format!(
            "{} acknowledged rows kept, {} lost after a warning, {} promises kept",
            self.clients.ledger().acknowledged.len(),
            self.oracle.excused_rows,
            self.oracle.kept_promises
        )
    }
}
