//! Power cuts in the middle of other work. Writes must return before the operator repeats or repairs anything.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use primacy_testkit::hosts::{Host, Node, Origin, poll};
use primacy_testkit::programs::{major_version, postgresql_bin_dir};
use rand::RngExt;
use tokio::time::sleep;

use super::schedule::{Variant, Work};
use super::{Calm, Life};
use crate::schedule::pick;

/// Time between two looks at a host's files. A salvage takes a few tenths of a second.
const WATCH_INTERVAL: Duration = Duration::from_millis(3);
/// Maximum time until a host begins the work that is to be interrupted.
const WATCH_TIMEOUT: Duration = Duration::from_secs(130);
/// Maximum time until `check` names the remedy for a member that cannot start.
const ADVICE_TIMEOUT: Duration = Duration::from_secs(30);

impl Work {
    /// Returns about how long the work takes on a busy machine. The cut comes at a random time within that.
    fn duration(self) -> Duration {
        Duration::from_millis(match self {
            Work::Copy => 30,
            Work::Forget => 200,
            Work::Salvage => 1000,
            Work::Renewal | Work::Stop | Work::Failover => 3000,
            Work::Join | Work::Switchover | Work::Boot | Work::Rewind => 6000,
        })
    }
}

impl Life {
    pub(super) async fn cut_within(
        &mut self,
        work: Work,
        node: Node,
        variant: Variant,
        calm: &Calm,
    ) -> Result<()> {
        let (host, name, leader) = (node.host, node.name, calm.roles.leader);
        match work {
            Work::Join => self.cut_join(node, variant).await,
            Work::Forget => self.cut_forget(node, leader, variant).await,
            Work::Switchover => {
                let victim = pick(&mut self.dice, &[node, leader]);
                let command = format!(
                    "ssh {host} primacy switchover --candidate {name} --make-synchronous --force"
                );
                self.interrupt(&command, work, victim, variant).await
            }
            Work::Failover => self.cut_failover(variant, calm).await,
            Work::Stop => {
                let command = format!("ssh {host} systemctl stop {}", node.unit());
                self.interrupt(&command, work, node, variant).await
            }
            Work::Boot => {
                self.hosts.cut_power(&self.all_hosts()).await?;
                self.boot(&self.all_hosts(), node, Variant::Plain).await?;
                self.cut_and_boot(work, node, variant).await
            }
            Work::Renewal => {
                let role = if node.is_witness { "--witness" } else { "" };
                let command = format!(
                    "ssh {} primacy invite --address {} {role} | ssh {host} primacy join --renew",
                    leader.host,
                    host.address()
                );
                self.interrupt(&command, work, node, variant).await?;
                self.settled(&self.nodes).await?;
                self.renew_nodes(leader, &[node]).await
            }
            Work::Copy => {
                self.begin(&format!("ssh {host} primacy reinit shop {name} --force"))
                    .await?;
                self.await_copy(host).await?;
                self.cut_and_boot(work, node, variant).await?;
                self.await_command().await
            }
            Work::Salvage | Work::Rewind => self.cut_repair(work, node, variant).await,
        }
    }

    async fn cut_join(&mut self, inviter: Node, variant: Variant) -> Result<()> {
        self.newest_host.0 += 1;
        let node = Node::member(self.newest_host, inviter.zone);
        self.nodes.push(node);
        let command = self
            .hosts
            .prepare_join(inviter.host, node, self.origin)
            .await?;
        self.clients.add(node.host);
        self.begin(&command).await?;
        let work = if self.dice.random() {
            Work::Copy
        } else {
            Work::Join
        };
        if work == Work::Copy {
            self.await_copy(node.host).await?;
        }
        self.cut_and_boot(work, node, variant).await?;
        self.await_command().await?;
        self.writer().await?;
        // quickstart.md says to repeat an interrupted command.
        self.hosts
            .run_on_workstation(&command)
            .await?
            .success()
            .map(drop)
    }

    async fn cut_forget(&mut self, node: Node, leader: Node, variant: Variant) -> Result<()> {
        self.shut_down(node).await?;
        self.hosts.discard(node.host).await?;
        self.nodes.retain(|it| *it != node);
        let command = format!("ssh {} primacy forget {} --force", leader.host, node.name);
        self.begin(&command).await?;
        // The command first waits for the member key to expire. After one change of the voters, the next one follows at once.
        let script =
            "cd /mnt; until grep -q vote work.log || [[ -s work.status ]]; do sleep 0.01; done";
        self.hosts.run_on_workstation(script).await?.success()?;
        self.cut_and_boot(Work::Forget, leader, variant).await?;
        self.await_command().await?;
        self.settled(&self.nodes).await?;
        // If the first command has finished, this one refuses an unknown name. `check` shows whether anything is left.
        self.hosts.run_on_workstation(&command).await.map(drop)
    }

    /// The leader vanishes, and the cut hits its successor. The leader boots last.
    async fn cut_failover(&mut self, variant: Variant, calm: &Calm) -> Result<()> {
        let leader = calm.roles.leader;
        let successor = calm
            .roles
            .synchronous
            .context("no standby is synchronous")?;
        let mut hosts = self.victims(successor, variant);
        hosts.retain(|it| *it != leader.host);
        self.hosts.disconnect(&[leader.host]).await?;
        self.pause_up_to(Work::Failover.duration()).await;
        self.hosts
            .cut_power(&[&hosts[..], &[leader.host]].concat())
            .await?;
        self.boot(&hosts, successor, Variant::Plain).await?;
        self.verify_return_without(leader, &calm.voters).await?;
        self.hosts.boot(&[leader.host]).await
    }

    /// The leader is lost with a commit that no standby has. The cut hits its repair, which must still save that row.
    async fn cut_repair(&mut self, work: Work, former: Node, variant: Variant) -> Result<()> {
        let (host, data) = (former.host, self.data_dir(former.host)?);
        let row = format!("stray-{}", self.dice.random::<u64>());
        // Without such a role, no client can miss the commit, and the agent keeps only its WAL.
        let prepare = "CREATE TABLE IF NOT EXISTS stray (id text); CREATE ROLE hasty LOGIN; ALTER ROLE hasty SET synchronous_commit = local";
        self.sql(host, prepare).await?;
        poll("`check` to notice the role", async || {
            let report = self.hosts.check(host).await?.to_string();
            ensure!(report.contains("hasty"), "{report}");
            Ok(())
        })
        .await?;
        self.hosts.disconnect(&[host]).await?;
        self.sql(
            host,
            &format!("SET synchronous_commit = local; INSERT INTO stray VALUES ('{row}')"),
        )
        .await?;
        self.hosts.cut_power(&[host]).await?;
        self.verify_without(&[former]).await?;

        let (salvage, marker) = (
            data.with_extension("salvage"),
            data.with_extension("rewind"),
        );
        let salvages = || salvage.read_dir().map_or(0, Iterator::count);
        let earlier = salvages();
        self.hosts.boot(&[host]).await?;
        match work {
            Work::Salvage => watch("the salvage", || salvages() > earlier).await?,
            _ => watch("the rewind", || marker.exists()).await?,
        }
        let hosts = self.cut(work, former, variant).await?;
        let is_half_rewound = marker.exists();
        self.boot(&hosts, former, Variant::Plain).await?;
        self.writer().await?;
        if is_half_rewound {
            self.reinitialize(former).await?;
        }
        let leader = self.settled(&self.nodes).await?.leader;
        let script = format!("grep {row} /var/lib/postgresql/*/*.salvage/*/*.new.csv");
        if !self.hosts.run(host, &script).await?.succeeded {
            self.complain(format!("{host} has not saved the row {row}"));
        }
        self.sql(leader.host, "DROP ROLE hasty").await
    }

    /// troubleshooting.md says that a member needs `reinit` after an interrupted `pg_rewind`. `check` must say so too.
    async fn reinitialize(&mut self, node: Node) -> Result<()> {
        let start = Instant::now();
        while !self
            .hosts
            .check(node.host)
            .await
            .is_ok_and(|it| it.to_string().contains("reinit"))
        {
            if self.hosts.roles(&self.nodes).await.is_ok() {
                return Ok(());
            }
            if start.elapsed() > ADVICE_TIMEOUT {
                self.complain(format!(
                    "`check` does not say that {} needs `reinit`",
                    node.name
                ));
                break;
            }
        }
        let command = format!("primacy reinit shop {} --force", node.name);
        self.log(&format!("  as advised: {command}"));
        self.hosts
            .run(node.host, &command)
            .await?
            .success()
            .map(drop)
    }

    async fn interrupt(
        &mut self,
        command: &str,
        work: Work,
        victim: Node,
        variant: Variant,
    ) -> Result<()> {
        self.begin(command).await?;
        self.cut_and_boot(work, victim, variant).await?;
        self.await_command().await
    }

    /// Starts a command on the workstation, and does not wait for it.
    async fn begin(&self, command: &str) -> Result<()> {
        let script = format!(
            "cd /mnt; rm -f work.status; : > work.log; (set +e; {command}; echo $? > work.status) &> work.log &"
        );
        self.hosts
            .run_on_workstation(&script)
            .await?
            .success()
            .map(drop)
    }

    /// Waits for the command of [`Life::begin`], which may fail.
    async fn await_command(&self) -> Result<()> {
        let script = "cd /mnt; until [[ -s work.status ]]; do sleep 0.5; done; cat work.log >&2; cat work.status";
        let status = self.hosts.run_on_workstation(script).await?.success()?;
        self.log(&format!(
            "  the command has ended with status {}",
            status.trim()
        ));
        Ok(())
    }

    /// Waits until a new copy has the file that makes it look like a data directory.
    async fn await_copy(&self, host: Host) -> Result<()> {
        let version = self.data_dir(host)?.join("PG_VERSION");
        watch("the removal of the data", || !version.exists()).await?;
        watch("the copy", || version.exists()).await
    }

    async fn cut_and_boot(&mut self, work: Work, victim: Node, variant: Variant) -> Result<()> {
        let hosts = self.cut(work, victim, variant).await?;
        self.boot(&hosts, victim, Variant::Plain).await
    }

    /// Cuts the power during work that has just begun, and returns the hosts that are off.
    async fn cut(&mut self, work: Work, victim: Node, variant: Variant) -> Result<Vec<Host>> {
        let hosts = self.victims(victim, variant);
        // Half of the cuts come in the first quarter, in which a fast machine does all of the work.
        sleep(work.duration().mul_f64(self.dice.random::<f64>().powi(2))).await;
        self.hosts.cut_power(&hosts).await?;
        // The log shows whether the cut came in time.
        let script = format!(
            "cd /mnt/{}/volume; ls -d */*.{{copy,rewind}} 2> /dev/null || true\n\
             grep -sL '\"finished\": *true' */*.salvage/*/report.json || true",
            victim.host
        );
        for file in self.hosts.run_on_workstation(&script).await?.stdout.lines() {
            self.log(&format!("  unfinished on {}: {file}", victim.host));
        }
        Ok(hosts)
    }

    fn victims(&self, victim: Node, variant: Variant) -> Vec<Host> {
        match variant {
            Variant::All => self.all_hosts(),
            _ => vec![victim.host],
        }
    }

    fn data_dir(&self, host: Host) -> Result<PathBuf> {
        Ok(self.hosts.volume(host).join(match self.origin {
            Origin::Init => "shop/data".into(),
            Origin::Adoption => format!("{}/main", major_version(&postgresql_bin_dir()?)?),
        }))
    }

    async fn sql(&self, host: Host, sql: &str) -> Result<()> {
        let script = format!("runuser -u postgres -- psql -c \"{sql}\"");
        self.hosts.run(host, &script).await?.success().map(drop)
    }
}

async fn watch(what: &str, has_begun: impl Fn() -> bool) -> Result<()> {
    let start = Instant::now();
    while !has_begun() {
        ensure!(
            start.elapsed() < WATCH_TIMEOUT,
            "waited {WATCH_TIMEOUT:?} for {what}"
        );
        sleep(WATCH_INTERVAL).await;
    }
    Ok(())
}
