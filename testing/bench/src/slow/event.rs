//! What an operator does, or what fails, during a hardship.

use std::fmt;
use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::store::Store;
use primacy_testkit::{Implementation, Signal, TestCluster, sql, wait_until};
use tokio::time::{sleep, timeout};

use super::hardship::Roles;
use super::run::OUTAGE_TIMEOUT;

/// Time for which a cluster is watched without an event. A lease expires in it.
const WATCH_DELAY: Duration = Duration::from_secs(35);
/// Maximum time for a healthy server to answer a query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after a refusal in which a change of leader counts as the command's effect.
const EFFECT_DELAY: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Event {
    None,
    Switchover {
        is_named: bool,
    },
    Failover,
    Restart,
    StopAgent,
    RestartAgent,
    LoseLeader,
    LoseStandby,
    /// The leader loses its standbys and the store for this time.
    Cut(Duration),
    KillCopyingAgent,
}

/// What a command has said, compared with what has happened.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Answer {
    Done,
    Refused,
    Unknown,
    Untrue,
}

impl Event {
    /// Returns the answer, if the event is a command. Lost hosts and stopped agents stay down.
    pub(super) async fn perform(
        self,
        cluster: &mut TestCluster,
        roles: Roles,
        implementation: Implementation,
    ) -> Result<Option<Answer>> {
        let [leader, candidate] =
            [roles.leader, roles.synchronous].map(|it| cluster.agents[it].name.clone());
        let arguments = match self {
            Event::Switchover { is_named: false } => vec!["switchover", SCOPE],
            Event::Switchover { .. } => vec!["switchover", SCOPE, "--candidate", &candidate],
            Event::Failover => vec!["failover", SCOPE, "--candidate", &candidate],
            Event::Restart => vec!["restart", SCOPE, &leader],
            _ => return self.happen(cluster, roles).await.map(|()| None),
        };
        let arguments = [&arguments[..], &["--force"]].concat();
        let postmaster = cluster.agents[roles.leader].postmaster_pid();
        let command = cluster.control_by(implementation, &arguments);
        let Ok(output) = timeout(OUTAGE_TIMEOUT, command).await else {
            return Ok(Some(Answer::Unknown));
        };
        let output = output.unwrap_or_else(|error| format!("{error:#}"));
        let answer = match self {
            _ if output.contains("unknown") && !output.contains(" over to \"") => Answer::Unknown,
            Event::Restart if output.contains("Success") => {
                let is_new = cluster.agents[roles.leader].postmaster_pid() != postmaster;
                Answer::Done.true_if(is_new && is_primary(cluster, roles.leader).await)
            }
            Event::Restart => Answer::Refused,
            _ => judge_change(cluster, roles, &output).await,
        };
        if answer != Answer::Done {
            let lines = output.lines().filter(|it| !it.starts_with(['+', '|']));
            eprintln!(
                "{implementation:?}, {self}: {}",
                Vec::from_iter(lines).join(" ")
            );
        }
        Ok(Some(answer))
    }

    async fn happen(self, cluster: &mut TestCluster, roles: Roles) -> Result<()> {
        match self {
            Event::StopAgent | Event::RestartAgent => {
                let agent = &mut cluster.agents[roles.leader];
                agent.signal(Signal::SIGTERM)?;
                if agent.wait_exit(OUTAGE_TIMEOUT).await.is_err() {
                    agent.sigkill().await?;
                }
                if self == Event::RestartAgent {
                    cluster.start_agent(roles.leader)?;
                }
            }
            Event::LoseLeader => lose_host(cluster, roles.leader).await?,
            Event::LoseStandby => lose_host(cluster, roles.synchronous).await?,
            Event::Cut(time) => {
                let end = sleep(time);
                cluster.network()?.cut_off(roles.leader, None)?;
                end.await;
                cluster.network()?.heal()?;
            }
            Event::KillCopyingAgent => {
                cluster.agents[roles.replica].sigkill().await?;
                cluster.start_all()?;
            }
            _ => sleep(WATCH_DELAY).await,
        }
        Ok(())
    }

    /// Returns whether the event is meant to end the primary.
    pub(super) fn stops_primary(self) -> bool {
        !matches!(
            self,
            Event::None | Event::LoseStandby | Event::Cut(_) | Event::KillCopyingAgent
        )
    }
}

impl Answer {
    fn true_if(self, is_true: bool) -> Self {
        if is_true { self } else { Answer::Untrue }
    }
}

/// Judges the output of `switchover` or `failover`. The member that it names as the new leader must accept writes at once.
async fn judge_change(cluster: &TestCluster, roles: Roles, output: &str) -> Answer {
    let is_named =
        |it: &usize| output.contains(&format!(" over to \"{}\"", cluster.agents[*it].name));
    if let Some(member) = (0..cluster.agents.len()).find(is_named) {
        return Answer::Done.true_if(is_primary(cluster, member).await);
    }
    if !output.to_lowercase().contains("failed") && !output.contains("Error") {
        return Answer::Unknown;
    }
    sleep(EFFECT_DELAY).await;
    let has_moved =
        is_primary(cluster, roles.synchronous).await || is_primary(cluster, roles.replica).await;
    Answer::Refused.true_if(!has_moved || output.contains("a failover"))
}

async fn is_primary(cluster: &TestCluster, member: usize) -> bool {
    let port = cluster.agents[member].postgres_port;
    let query = sql::text(port, "SELECT pg_is_in_recovery()::text");
    matches!(timeout(QUERY_TIMEOUT, query).await, Ok(Ok(text)) if text == "false")
}

/// The host loses its power, so its peers receive no reset of their connections.
pub(super) async fn lose_host(cluster: &mut TestCluster, member: usize) -> Result<()> {
    cluster.network()?.cut_off(member, None)?;
    cluster.agents[member].kill_node().await
}

/// Returns just after a renewal of the leader's lease. Otherwise chance would decide up to `loop_wait` of an outage that lasts until
/// the lease expires.
pub(super) async fn await_renewal(cluster: &TestCluster) -> Result<()> {
    let Store::Etcd3(etcd) = &cluster.store else {
        return Ok(());
    };
    let key = format!("/service/{SCOPE}/leader");
    wait_until("a renewal", cluster.timing.ttl, async || {
        ensure!(etcd.lease_left(&key).await? + Duration::from_secs(1) >= cluster.timing.ttl);
        Ok(())
    })
    .await
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Event::None => "no action",
            Event::Switchover { is_named: false } => "switchover",
            Event::Switchover { is_named: true } => "named switchover",
            Event::Failover => "failover",
            Event::Restart => "restart",
            Event::StopAgent => "agent stopped",
            Event::RestartAgent => "agent restarted",
            Event::LoseLeader => "leader's host lost",
            Event::LoseStandby => "standby's host lost",
            Event::Cut(time) => return write!(f, "leader cut off for {} s", time.as_secs()),
            Event::KillCopyingAgent => "its agent killed",
        })
    }
}
