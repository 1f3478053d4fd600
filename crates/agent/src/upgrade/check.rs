//! The checks before an upgrade that concern the cluster and the configuration. `primacy-postgres` checks the server and its files.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use primacy_client::long_operation::{Kind, obstacle};
use primacy_config::scalar::patch;
use primacy_config::{Effective, GlobalConfig, SynchronousMode};
use primacy_model::{Cluster, ReplicationState, State, UPGRADE_FORMAT, slot_name};
use primacy_postgres::backup::{Outdated, Repository};
use primacy_postgres::{CheckScope, Finding, FindingLevel, OperationLimit, UpgradeReport};
use tokio_util::sync::CancellationToken;

use super::{Order, Upgrader, text};
use crate::clock::within;

/// Maximum time for the checks. The rehearsal takes as long as `pg_upgrade` and a load of the schema.
const CHECK_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// Maximum time for `pgbackrest version`, which reads no file.
const VERSION_TIMEOUT: Duration = Duration::from_secs(20);

impl Upgrader {
    /// Runs this member's checks. If the caller stops waiting, they are cancelled, and still delete their files.
    pub(crate) async fn check(
        self: &Arc<Self>,
        order: Order,
        cluster: Cluster,
        rehearses: bool,
    ) -> UpgradeReport {
        let (upgrader, cancel) = (Arc::clone(self), CancellationToken::new());
        let _guard = cancel.clone().drop_guard();
        let deadline = within(CHECK_TIMEOUT);
        let until = OperationLimit { deadline, cancel };
        let checks = tokio::spawn(async move {
            let _turn = upgrader.checking.lock().await;
            (upgrader.examine(&order, &cluster, rehearses, &until)).await
        });
        let report = checks.await.unwrap_or_else(|error| Err(error.into()));
        report.unwrap_or_else(|error| refused(vec![finding(FindingLevel::Refusal, text(&error))]))
    }

    async fn examine(
        &self,
        order: &Order,
        cluster: &Cluster,
        rehearses: bool,
        until: &OperationLimit,
    ) -> anyhow::Result<UpgradeReport> {
        let effective = self.effective();
        let mut dynamic = (cluster.config.as_ref().map(|it| it.value.clone())).unwrap_or_default();
        let global = GlobalConfig::from_dynamic(&dynamic, self.limits).0;
        patch(&mut dynamic, &order.settings);
        GlobalConfig::check(&dynamic, self.limits)?;
        let mut findings = of_cluster(cluster, &global, order);
        if effective.local.citus.is_some() {
            let text = "a Citus cluster cannot be upgraded by this command";
            findings.push(refusal(text, "Follow the procedure of Citus"));
        }
        let Some(leader) = cluster.leader_member().filter(|_| findings.is_empty()) else {
            return Ok(refused(findings));
        };

        let members: Vec<_> = cluster.members.iter().map(|it| it.name.clone()).collect();
        let (plan, warnings) = self.plan("check", order, &leader.name, &members).await?;
        let warning = |warning| {
            let text = format!("with PostgreSQL {}: {warning}", order.to);
            finding(FindingLevel::Warning, text)
        };
        findings.extend(warnings.into_iter().map(warning));
        findings.extend(outdated_archiver(&effective, order.to).await);
        let kept = order.keep.as_ref().and_then(|name| cluster.member(name));
        findings.extend(kept.filter(|it| it.data.tags.nofailover()).map(|it| {
            let text = format!("{} has the tag nofailover: remove it before a --revert, which makes this member the only one with data", it.name);
            finding(FindingLevel::Warning, text)
        }));
        let scope = if leader.name != effective.local.name {
            findings.extend(delayed_replay(&effective));
            let api_url = leader.data.api_url.as_deref().unwrap_or_default();
            if let Err(error) = self.test_download(api_url).await {
                let (leader, error) = (&leader.name, text(&error));
                findings.push(refusal(
                    format!("the catalogs could not be downloaded from {leader}: {error}"),
                    "Check ctl.authentication here, and restapi.allowlist of the leader",
                ));
            }
            CheckScope::Member
        } else {
            match rehearses {
                true => CheckScope::LeaderWithRehearsal,
                false => CheckScope::Leader,
            }
        };
        let mut report = self.server.check_upgrade(&plan, scope, until).await;
        if report.replication_uses_tls && effective.local.restapi.certfile.is_none() {
            findings.push(refusal(
                "replication uses TLS, but the REST API, which sends the catalogs with their password hashes, does not",
                "Set restapi.certfile and restapi.keyfile",
            ));
        }
        report.findings.extend(findings);
        Ok(report)
    }
}

fn of_cluster(cluster: &Cluster, global: &GlobalConfig, order: &Order) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut refuse = |text: &str, remedy: &str| findings.push(refusal(text, remedy));
    match cluster.upgrade.as_ref().map(|key| &key.record) {
        Some(Ok(record)) if !record.phase.is_over() => refuse(
            &format!("the upgrade to {} has not finished", record.to),
            "`primacy upgrade` follows it",
        ),
        Some(Err(unreadable)) => refuse(
            &format!("the key `upgrade` cannot be read: {}", unreadable.reason),
            "Install the release that wrote it, or delete the key if it is no record of an upgrade",
        ),
        _ => {}
    }
    if global.standby_cluster.is_some() {
        let remedy = "Upgrade the primary cluster, then copy it again";
        refuse("a standby cluster cannot be upgraded", remedy);
    }
    if let Some(operation) = obstacle(cluster, Kind::Upgrade, "", Timestamp::now()) {
        refuse("another operation owns the cluster", &operation.refusal());
    } else if global.pause {
        refuse("the cluster is paused", "Run `primacy resume`");
    }
    if cluster.leader_member().is_none() {
        refuse("the cluster has no leader", "`primacy why` has the reason");
    }
    if cluster.failover.is_some() {
        let remedy = "Wait for it, or cancel it with `primacy flush`";
        refuse("a switchover is pending", remedy);
    }
    for member in &cluster.members {
        let (name, data) = (&member.name, &member.data);
        if data.upgrade_format != Some(UPGRADE_FORMAT) {
            refuse(
                &format!("{name} runs Patroni or another release of Primacy"),
                "Install this release of Primacy on all members",
            );
        }
        let streams = data.replication_state == Some(ReplicationState::Streaming);
        if data.state != Some(State::Running) || !(streams || cluster.is_led_by(name)) {
            refuse(
                &format!("{name} does not run or does not stream"),
                "Repair it, or remove it from the cluster",
            );
        }
        if data.pending_restart.is_some() || data.scheduled_restart.is_some() {
            refuse(
                &format!("a restart of {name} is pending or scheduled"),
                "Restart it first, or cancel the schedule with `primacy flush`",
            );
        }
    }
    let is_present = |slot: &str| cluster.members.iter().any(|it| slot_name(&it.name) == slot);
    for slot in (cluster.status.retain_slots.iter()).filter(|slot| !is_present(slot)) {
        refuse(
            &format!("the slot {slot} belongs to an absent member, which would need a new copy"),
            "Start that member, or wait until member_slots_ttl has passed",
        );
    }
    if let Some(kept) = &order.keep {
        if cluster.member(kept).is_none() || cluster.is_led_by(kept) {
            let text = format!("{kept} is not a standby of this cluster");
            refuse(&text, "Name a standby with --keep");
        }
        let mut standbys = cluster.members.iter();
        let has_synchronous = standbys
            .any(|it| it.name != *kept && !cluster.is_led_by(&it.name) && !it.data.tags.nosync());
        let is_synchronous = global.synchronous_mode != SynchronousMode::Off;
        if is_synchronous && global.synchronous_mode_strict && !has_synchronous {
            refuse(
                &format!("without {kept}, no standby could confirm a commit"),
                "Add a standby, or turn synchronous_mode_strict off",
            );
        }
    }
    findings
}

/// Warns if this member could not archive the WAL of the new version.
async fn outdated_archiver(effective: &Effective, to: u32) -> Option<Finding> {
    let local = &effective.local;
    let repository = Repository::new(&local.scope, local.postgresql.archive_command());
    if !repository.is_archive {
        return None;
    }
    let (text, remedy) = match repository.outdated_for(to, within(VERSION_TIMEOUT)).await {
        Ok(None) => return None,
        Ok(Some(Outdated { installed, needed })) => (
            format!(
                "pgBackRest {installed} predates PostgreSQL {to}: after the upgrade, archiving and backups fail, and WAL fills the disk"
            ),
            format!("Install pgBackRest {needed} or later first"),
        ),
        Err(error) => (
            format!("the version of pgBackRest is unknown: {error}"),
            format!("Make sure that it supports PostgreSQL {to}"),
        ),
    };
    Some(Finding {
        remedy: Some(remedy),
        ..finding(FindingLevel::Warning, text)
    })
}

fn delayed_replay(effective: &Effective) -> Option<Finding> {
    let section = &effective.local.postgresql;
    let name = "recovery_min_apply_delay";
    let delay = (section.on_replica.parameters.get(name))
        .or(section.parameters.get(name))
        .or(section.recovery_conf.get(name));
    let is_zero = |delay| {
        let text = primacy_config::scalar::python_str(delay);
        !text.contains(|letter| ('1'..='9').contains(&letter))
    };
    (!delay.is_none_or(is_zero)).then(|| {
        refusal(
            "replay is delayed",
            "Remove recovery_min_apply_delay for the upgrade",
        )
    })
}

fn finding(level: FindingLevel, text: String) -> Finding {
    Finding {
        level,
        text,
        remedy: None,
    }
}

fn refusal(text: impl Into<String>, remedy: &str) -> Finding {
    Finding {
        remedy: Some(remedy.to_owned()),
        ..finding(FindingLevel::Refusal, text.into())
    }
}

fn refused(findings: Vec<Finding>) -> UpgradeReport {
    UpgradeReport {
        findings,
        ..UpgradeReport::default()
    }
}
