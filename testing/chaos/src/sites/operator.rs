//! An operator who changes the role of a site in each documented way, and repeats a command that a fault has made fail.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use primacy_testkit::hosts::{Host, poll, switch_command};
use serde_json::Value;

use super::{Site, Sites};
use crate::life::forecast::{findings, text};
use crate::life::operator::commands;

/// Time for which the operator waits for a command. It waits for members that may be off.
const PATIENCE_SECONDS: u32 = 20;
/// Time for which a member must ask for `reinit` before the operator runs it. A member that waits for its rewind offers it too.
const REINIT_DELAY: Duration = Duration::from_secs(25);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Promotion {
    Command,
    Test,
    Patronictl,
    EditConfig,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Demotion {
    /// Only a linked site knows its upstream. A manually configured one uses [`Demotion::WithHost`].
    Command,
    WithHost,
    EditConfig,
    /// `edit-config` in maintenance mode, which ends afterwards.
    InMaintenance,
}

/// Since when each command for a new copy has been advised.
pub(super) type Advice = BTreeMap<String, Instant>;

impl Sites {
    fn member(&self, site: Site) -> Result<Host> {
        Ok(self.running(site).first().context("no member runs")?.host)
    }

    async fn config(&self, site: Site) -> Result<Value> {
        let output = self
            .hosts
            .run(self.member(site)?, "primacy show-config -f json");
        Ok(serde_json::from_str(&output.await?.success()?)?)
    }

    /// Repeats a command until the dynamic configuration shows its effect.
    async fn change(&self, site: Site, command: &str, is_done: fn(&Value) -> bool) -> Result<()> {
        self.log(&format!("  {}: {command}", site.scope()));
        let script = format!("timeout {PATIENCE_SECONDS} {command}");
        poll(command, async || {
            if is_done(&self.config(site).await?) {
                return Ok(());
            }
            let output = self.hosts.run(self.member(site)?, &script).await?;
            ensure!(is_done(&self.config(site).await?), "{}", output.transcript);
            Ok(())
        })
        .await
    }

    /// Returns when the site accepts writes, and its leader has recorded whether this is a test.
    pub(super) async fn promote(&self, site: Site, way: Promotion) -> Result<()> {
        let command = match way {
            Promotion::Command => "primacy promote-cluster --force",
            Promotion::Test => "primacy promote-cluster --test --force",
            Promotion::Patronictl => {
                "bash -c 'exec -a patronictl primacy -c /etc/primacy/primacy.yml promote-cluster --force'"
            }
            Promotion::EditConfig => "primacy edit-config -q --force -s standby_cluster=null",
        };
        let is_promoted = |config: &Value| {
            config["standby_cluster"].is_null() && config["x-primacy-site"]["purpose"] != "standby"
        };
        self.change(site, command, is_promoted).await?;
        self.await_commit(site).await
    }

    pub(super) async fn demote(&self, site: Site, way: Demotion) -> Result<()> {
        let (scope, other) = (site.scope(), site.other());
        let (hosts, slot) = (other.addresses(), format!("site_{scope}"));
        let command = match way {
            Demotion::Command if self.is_linked => "primacy demote-cluster --force".into(),
            Demotion::Command | Demotion::WithHost => format!(
                "primacy demote-cluster --host {hosts} --port 5432 --primary-slot-name {slot} --force"
            ),
            Demotion::EditConfig | Demotion::InMaintenance => format!(
                "primacy edit-config -q --force -s 'standby_cluster={{host: \"{hosts}\", port: 5432, primary_slot_name: {slot}}}'"
            ),
        };
        if way == Demotion::InMaintenance {
            self.change(site, "primacy pause", |it| it["pause"] == true)
                .await?;
        }
        self.change(site, &command, |it| it["standby_cluster"].is_object())
            .await?;
        if way == Demotion::InMaintenance {
            self.change(site, "primacy resume", |it| it["pause"] != true)
                .await?;
        }
        Ok(())
    }

    /// Moves the slot for the other site to production. Only a linked site adds it automatically.
    pub(super) async fn move_slot(&self) -> Result<()> {
        let (production, standby) = (self.production, self.production.other());
        let edit = |setting: String| format!("primacy edit-config -q --force -s {setting}");
        let add = edit(format!("slots.site_{}.type=physical", standby.scope()));
        let mut changes = vec![(standby, edit("slots=null".into()))];
        changes.extend((!self.is_linked).then_some((production, add)));
        for (site, command) in changes {
            let run = async || {
                self.hosts
                    .run(self.member(site)?, &command)
                    .await?
                    .success()
            };
            poll(&command, run).await?;
        }
        Ok(())
    }

    pub(super) async fn switch(&self) -> Result<()> {
        let (from, to) = (self.member(self.production)?, self.production.other());
        let script = match self.is_linked {
            true => switch_command(from, self.member(to)?),
            false => format!(
                "ssh {from} primacy switchover-site --to /mnt/{}.yml --force",
                to.scope()
            ),
        };
        let run = async || self.hosts.run_on_workstation(&script).await?.success();
        poll("a switchover between the sites", run).await.map(drop)
    }

    /// Runs each `reinit` that `check` has advised for some time in the standby cluster. Returns the number of these commands.
    pub(super) async fn follow_advice(&self, advice: &mut Advice) -> Result<usize> {
        let host = self.member(self.production.other())?;
        let report = self.hosts.check(host).await?;
        let mut advised = Vec::new();
        for finding in findings(&report) {
            for command in commands(text(&finding["text"])) {
                if command.starts_with("primacy reinit ") && !command.ends_with("--force") {
                    advised.push(command.to_owned());
                } else if command == "reinit" {
                    advised.push(format!("primacy reinit {}", text(&finding["member"])));
                }
            }
        }
        advice.retain(|command, _| advised.contains(command));
        let mut count = 0;
        for command in advised {
            let since = advice.entry(command.clone()).or_insert_with(Instant::now);
            if since.elapsed() >= REINIT_DELAY {
                *since = Instant::now();
                self.log(&format!("  as `check` advises: {command}"));
                let output = self.hosts.run(host, &format!("{command} --force")).await?;
                if !output.succeeded {
                    bail!(output.transcript);
                }
                count += 1;
            }
        }
        Ok(count)
    }
}
