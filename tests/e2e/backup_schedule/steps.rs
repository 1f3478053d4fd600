//! Performs the steps, and records their effects in the ledger.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use primacy_model::Problem;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Failover, sql, wait_until};
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};
use tokio::time::sleep;
use tokio_postgres::Client;

use super::Run;
use super::hosts::{Access, name_of};
use super::ledger::{EraId, ROUNDING_MARGIN, now};
use super::periods::{SECOND, format, random_time};
use super::schedule::Step;

/// More files of 1 MB than the lowest `wal_keep_size` retains.
const FLOOD_FILES: usize = 20;

/// Whether the timer must take a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    No,
    /// That backup must expire no other.
    AfterRestoreOrUpgrade,
    AfterHole,
    /// A file has vanished that the present data may not need.
    Perhaps,
}

/// Ends the WAL file, and returns its name.
async fn switch_wal(session: &Client) -> Result<String> {
    let query = "SELECT pg_walfile_name(pg_switch_wal())";
    Ok(session.query_one(query, &[]).await?.get(0))
}

/// Waits until the printed times, which are whole seconds, can tell later events from earlier ones.
pub(super) async fn next_second() {
    let elapsed = u64::from(now().subsec_microsecond().unsigned_abs());
    sleep(Duration::from_micros(1_000_000 - elapsed)).await;
}

impl Run {
    pub(super) async fn enable(&mut self) -> Result<()> {
        // No daily backup becomes due during the test.
        let daily = (now() - 3600 * SECOND).strftime("%H:%M").to_string();
        self.back_up(&["enable", "--daily", &daily]).await?;
        self.writer.write(5).await.map(drop)
    }

    pub(super) async fn perform(&mut self, step: Step) -> Result<()> {
        match step {
            Step::Write => self.fill(2, 6).await,
            Step::Flood => self.flood().await,
            Step::Backup => self.back_up(&["run"]).await,
            Step::FullBackup => self.back_up(&["run", "--full"]).await,
            Step::Timer => self.timer().await,
            Step::Expire => self.expire().await,
            Step::Switchover => self.switch_over().await,
            Step::LoseLeader => self.lose_leader().await,
            Step::LoseStandby => self.lose_standby().await,
            Step::LoseAll => self.lose_all().await,
            Step::Return => self.bring_back(false).await,
            Step::ReturnEmpty => self.bring_back(true).await,
            Step::ReturnLate => self.bring_back_late().await,
            Step::CutLeader => self.cut([self.leader().await?]),
            Step::CutAll => self.cut(self.hosts.members()),
            Step::Repair => self.repair(),
            Step::Vanish => self.vanish(false).await,
            Step::VanishDelayed => self.vanish(true).await,
            Step::VanishAny => self.vanish_any().await,
            Step::CutSecond => self.cut_second().await,
            Step::RestoreSecond => self.restore_second().await,
            Step::Verify => self.verify().await,
            Step::DamageWal => self.damage_wal().await,
            Step::DamageBackup => self.damage_backup().await,
            Step::Stray => self.stray().await,
            Step::Replace => self.replace_anywhere().await,
            Step::ReplaceEarlier => self.replace_earlier().await,
            Step::WayBack => self.go_back().await,
            Step::Upgrade => self.upgrade().await,
        }
    }

    pub(super) async fn leader(&self) -> Result<usize> {
        let cluster = &self.hosts.cluster;
        wait_until("a leader", cluster.timing.failover(), || cluster.leader()).await
    }

    /// Waits until the cluster is healthy, unless a host is lost.
    pub(super) async fn settled_leader(&self) -> Result<usize> {
        match self.hosts.lost.is_empty() {
            true => self.hosts.cluster.wait_healthy().await,
            false => self.leader().await,
        }
    }

    async fn fill(&self, files: usize, commits: usize) -> Result<()> {
        for _ in 0..files {
            switch_wal(&self.writer.write(commits).await?).await?;
        }
        Ok(())
    }

    /// Ends the WAL file, and waits until no file of the primary waits for the archive.
    pub(super) async fn archive(&self, session: &Client) -> Result<()> {
        switch_wal(session).await?;
        let query = "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
        let within = self.hosts.cluster.timing.recovery();
        wait_until("the archive", within, async || {
            let waiting: i64 = session.query_one(query, &[]).await?.get(0);
            ensure!(waiting == 0, "{waiting} files wait");
            Ok(())
        })
        .await
    }

    async fn flood(&self) -> Result<()> {
        self.fill(FLOOD_FILES, 1).await?;
        let cluster = &self.hosts.cluster;
        let leader = cluster.wait_healthy().await?;
        // A standby recycles WAL after the primary's checkpoint, and after its agent has moved the slots.
        for _ in 0..2 {
            sql::execute(cluster.agents[leader].postgres_port, "CHECKPOINT").await?;
            self.writer.write(30).await?;
            for standby in cluster.others(leader) {
                sql::execute(cluster.agents[standby].postgres_port, "CHECKPOINT").await?;
            }
        }
        Ok(())
    }

    async fn back_up(&mut self, arguments: &[&str]) -> Result<()> {
        let (leader, before) = (self.leader().await?, self.hosts.backups());
        let arguments = [&["backup"], arguments].concat();
        self.hosts.primacy_ok(leader, &arguments).await?;
        let after = self.hosts.backups();
        if !after.is_subset(&before) {
            self.due = Due::No;
        }
        self.ledger.borrow_mut().set_backups(after, now());
        Ok(())
    }

    async fn timer(&mut self) -> Result<()> {
        let (due, before) = (self.due, self.hosts.backups());
        self.back_up(&["run", "--if-due"]).await?;
        let after = self.hosts.backups();
        let is_right = match due {
            Due::No => after == before,
            Due::AfterRestoreOrUpgrade => after != before && after.is_superset(&before),
            Due::AfterHole => !after.is_subset(&before),
            Due::Perhaps => true,
        };
        ensure!(is_right, "due: {due:?}, but {before:?} became {after:?}");
        self.wait_critical_problem(false).await
    }

    async fn expire(&mut self) -> Result<()> {
        let arguments = ["--stanza", SCOPE, "--repo1-retention-full=1", "expire"];
        (self.hosts.pgbackrest(self.leader().await?, &arguments)).await?;
        let left = self.hosts.backups();
        self.ledger.borrow_mut().set_backups(left, now());
        Ok(())
    }

    async fn switch_over(&self) -> Result<()> {
        self.hosts.cluster.switch_over().await?;
        Ok(())
    }

    async fn lose(&mut self, member: usize) -> Result<()> {
        self.hosts.lost.insert(member);
        self.hosts.cluster.agents[member].kill_node().await
    }

    async fn lose_leader(&mut self) -> Result<()> {
        let leader = match self.hosts.failover {
            Failover::Lease => self.hosts.cluster.wait_healthy().await?,
            Failover::Fast => self.hosts.cluster.wait_fast_failover().await?,
        };
        self.lose(leader).await?;
        self.hosts.cluster.wait_new_leader(leader).await.map(drop)
    }

    async fn lose_standby(&mut self) -> Result<()> {
        let cluster = &self.hosts.cluster;
        let standbys = cluster.others(cluster.wait_healthy().await?);
        let standby = *standbys.choose(&mut self.dice).context("no standby")?;
        self.lose(standby).await
    }

    async fn lose_all(&mut self) -> Result<()> {
        let leader = self.hosts.cluster.wait_healthy().await?;
        let session = self.writer.write(5).await?;
        switch_wal(&session).await?;
        if self.dice.random() {
            next_second().await;
            next_second().await;
            session.batch_execute("CHECKPOINT").await?;
        }
        self.archive(&session).await?;
        self.writer.write(20).await?;
        for member in [vec![leader], self.hosts.cluster.others(leader)].concat() {
            self.lose(member).await?;
        }
        Ok(())
    }

    async fn bring_back(&mut self, is_empty: bool) -> Result<()> {
        for member in std::mem::take(&mut self.hosts.lost) {
            if is_empty {
                std::fs::remove_dir_all(self.hosts.cluster.agents[member].data_dir())?;
            }
        }
        self.hosts.cluster.start_all()?;
        self.hosts.cluster.wait_healthy().await.map(drop)
    }

    async fn bring_back_late(&mut self) -> Result<()> {
        let leader = self.leader().await?;
        let late = std::mem::take(&mut self.hosts.lost);
        self.hosts.cluster.start_all()?;
        for member in late {
            let (hosts, agent) = (&self.hosts, &self.hosts.cluster.agents[member]);
            let within = hosts.cluster.timing.recovery();
            wait_until("the late member", within, async || {
                let leaders = hosts.cluster.agents[leader].get("/patroni").await?;
                let problems = Problem::list_from_json(&leaders["problems"]);
                if (problems.iter())
                    .any(|it| it.id == "replica.diverged" && *it.member == *agent.name)
                {
                    println!("    {} needs a new copy", agent.name);
                    let arguments = ["reinit", SCOPE, &agent.name, "--force", "--wait"];
                    return hosts.primacy_ok(leader, &arguments).await.map(drop);
                }
                let status = agent.get("/patroni").await?;
                ensure!(status["replication_state"] == "streaming", "{status}");
                Ok(())
            })
            .await?;
        }
        self.check_members().await
    }

    fn cut(&mut self, members: impl IntoIterator<Item = usize>) -> Result<()> {
        let access = [Access::Empty, Access::Fails][self.dice.random_range(0..2)];
        (members.into_iter()).try_for_each(|it| self.hosts.set_access(it, access))
    }

    fn repair(&mut self) -> Result<()> {
        self.hosts.second_works = self.hosts.second_works.and(Some(true));
        (self.hosts.members()).try_for_each(|it| self.hosts.set_access(it, Access::Works))
    }

    async fn vanish(&mut self, is_delayed: bool) -> Result<()> {
        std::fs::remove_file(self.doomed_file(is_delayed).await?)?;
        self.wait_critical_problem(true).await
    }

    /// Archives commits in several WAL files, and returns one in the middle. The ledger counts it as lost.
    pub(super) async fn doomed_file(&mut self, is_delayed: bool) -> Result<PathBuf> {
        if is_delayed {
            self.cut(self.hosts.members())?;
        }
        self.fill(2, 3).await?;
        self.writer.write(20).await?;
        self.holes.push(now());
        let name = switch_wal(&self.writer.write(20).await?).await?;
        self.repair()?;
        self.archive(&self.writer.write(3).await?).await?;

        let files = self.hosts.wal_files();
        let file = files.iter().rfind(|it| name_of(it).starts_with(&name));
        let file = file.with_context(|| format!("{name} is not archived"))?;
        println!("    {name} is lost");
        let archived = self.ledger.borrow().archived;
        self.ledger.borrow_mut().break_wal_after(archived);
        self.due = Due::AfterHole;
        Ok(file.clone())
    }

    async fn vanish_any(&mut self) -> Result<()> {
        let files = self.hosts.wal_files();
        // Nothing in the repository would show that its last file is missing.
        self.archive(&self.writer.write(3).await?).await?;
        let file = files.choose(&mut self.dice).context("no WAL file")?;
        std::fs::remove_file(file)?;
        println!("    {} has vanished", name_of(file));
        self.ledger.borrow_mut().break_wal_after(Timestamp::MIN);
        self.due = Due::Perhaps;
        Ok(())
    }

    async fn replace_anywhere(&mut self) -> Result<()> {
        let periods = self.periods(self.leader().await?).await?;
        let possible = (periods.all.iter())
            .filter(|it| self.ledger.borrow().is_of_present_version(*it.span.start()));
        let period = (possible.choose(&mut self.dice)).context("there is no period")?;
        let time = random_time(&period.span, &mut self.dice);
        self.replace_to(time, period.timeline).await
    }

    async fn replace_earlier(&mut self) -> Result<()> {
        let last = self.replaced_to.context("no restore came before")?;
        let periods = self.periods(self.leader().await?).await?;
        let period = periods.containing(last).with_context(|| {
            let (last, printed) = (format(last), &periods.printed);
            format!("a second attempt to {last} is not possible:\n{printed}")
        })?;
        let earlier = last - self.dice.random_range(0..4) * SECOND;
        (self.replace_to(earlier.max(*period.span.start()), period.timeline)).await
    }

    async fn replace_to(&mut self, time: Timestamp, timeline: u32) -> Result<()> {
        let mut target = vec!["--to".to_owned(), format(time)];
        let era = if self.ledger.borrow().is_discarded(time) {
            target.extend(["--timeline".into(), timeline.to_string()]);
            self.ledger.borrow().era_of(timeline, time)
        } else {
            self.ledger.borrow().eras_at(time)[0]
        };
        self.replaced_to = Some(time);
        self.replace(&target, (era, time)).await
    }

    async fn go_back(&mut self) -> Result<()> {
        let line = self.way_back.take().context("no way back was printed")?;
        let mut target = Vec::new();
        for (index, part) in line.split('\'').enumerate() {
            match index % 2 {
                0 => target.extend(part.split_whitespace().map(str::to_owned)),
                _ => target.push(part.to_owned()),
            }
        }
        let origin = self.ledger.borrow().before_last_change();
        self.replace(&target, origin).await
    }

    /// Runs `restore --replace`, after which all members must have the data of `origin`.
    async fn replace(&mut self, target: &[String], origin: (EraId, Timestamp)) -> Result<()> {
        println!("    {}", target.join(" "));
        let (leader, began) = (self.settled_leader().await?, now());
        let mut arguments = vec!["restore", "--replace", "--force"];
        arguments.extend(target.iter().map(String::as_str));
        let printed = self.hosts.primacy_ok(leader, &arguments).await?.stdout;
        let ended = now();
        let way_back =
            |line: &str| Some(line.split_once("primacy restore --replace ")?.1.to_owned());
        self.way_back = printed.lines().find_map(way_back);

        let agent = &self.hosts.cluster.agents[leader];
        std::fs::remove_dir_all(agent.data_dir().with_extension("before"))?;
        let query = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)";
        let timeline = u32::from_str_radix(&sql::text(agent.postgres_port, query).await?, 16)?;
        (self.ledger.borrow_mut()).replace(origin, began..=ended, timeline);
        self.due = Due::AfterRestoreOrUpgrade;
        self.check_members().await?;
        self.tally.replacements += 1;
        // The ledger then demands a period on the new timeline.
        while now() <= ended + ROUNDING_MARGIN {
            self.writer.write(5).await?;
        }
        Ok(())
    }

    async fn upgrade(&mut self) -> Result<()> {
        let major = (self.hosts.newer_major).context("this test has no upgrade")?;
        let (leader, began) = (self.hosts.cluster.wait_healthy().await?, now());
        let major = major.to_string();
        let arguments = ["upgrade", "--force", "--to", &major, "--max-outage", "200"];
        self.hosts.primacy_ok(leader, &arguments).await?;
        self.ledger.borrow_mut().upgrade(began..=now());
        self.due = Due::AfterRestoreOrUpgrade;
        self.hosts.cluster.wait_healthy().await.map(drop)
    }
}
