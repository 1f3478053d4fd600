//! One run: a hardship begins, an event happens, and the hardship ends when clients write again.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures_util::future::select_ok;
use primacy_testkit::programs::CommandLine;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{
    Implementation, StoreKind, Target, TestCluster, Writer, patroni, wait_until,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use super::hardship::{Hardship, Roles};
use super::publisher::Publisher;
use crate::busy;

/// pgbench's scale. Its size matters only for the copy.
const SCALE: u32 = 2;
/// Time between the attempts of each client. It limits the precision.
const WRITE_INTERVAL: Duration = Duration::from_millis(25);
/// Maximum time without a commit: longer than the replay, and than `wal_sender_timeout`.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(150);
/// Time after `check` in which its work could cost the lease.
const CHECK_DELAY: Duration = Duration::from_secs(35);

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Event {
    /// The leader loses its standbys and the store for this time.
    Cut(Duration),
    Switchover,
    /// An operator looks at the cluster.
    Check,
    KillCopyingAgent,
}

pub(super) struct Figures {
    pub(super) outage: Duration,
    /// Time that the event took. A switchover ends when its command has returned, and the successor is the primary.
    pub(super) duration: Duration,
    /// The seconds that `check` has predicted just before the event.
    pub(super) forecast: Option<u64>,
    pub(super) lost: usize,
    pub(super) needless: u32,
    /// Time from the end of the hardship until all members stream.
    pub(super) recovery: Duration,
}

pub(super) async fn measure(
    executable: &Path,
    implementation: Implementation,
    hardship: Hardship,
    event: Event,
) -> Result<Figures> {
    let mut cluster = start(executable, implementation, hardship).await?;
    let roles = Roles::of(&cluster).await?;
    let publisher = match hardship {
        Hardship::Subscription => Some(Publisher::feed(&cluster, roles.leader).await?),
        _ => None,
    };
    let load = busy::load(&cluster)?;
    let targets = (1..).zip(
        cluster
            .agents
            .iter()
            .map(|it| Target::Server(it.postgres_port)),
    );
    let writers = Vec::from_iter(
        targets.map(|(number, it)| Writer::paced(number, it, WRITE_INTERVAL, WRITE_INTERVAL)),
    );
    wait_commit(&writers).await?;
    let postmaster = cluster.agents[roles.leader].postmaster_pid();

    let burden = hardship.begin(&cluster, roles, implementation).await?;
    let forecast = match implementation {
        // The backlog would grow during `check`, and only for Primacy.
        Implementation::Primacy if hardship != Hardship::GrowingBacklog => {
            forecast(&cluster, event).await?
        }
        _ => None,
    };
    let began = Instant::now();
    match event {
        Event::Cut(time) => {
            let end = sleep(time);
            cluster.network()?.cut_off(roles.leader, None)?;
            end.await;
            cluster.network()?.heal()?;
        }
        Event::Switchover => {
            // Both implementations refuse if one request to the candidate is late. An operator then tries again.
            let output = wait_until("a switchover", OUTAGE_TIMEOUT, async || {
                let output = cluster
                    .control_by(implementation, &["switchover", SCOPE, "--force"])
                    .await?;
                if output.contains("Switchover failed") {
                    eprintln!("{implementation:?} has refused a switchover");
                    bail!(output);
                }
                Ok(output)
            })
            .await?;
            cluster
                .wait_leader_other_than(roles.leader, OUTAGE_TIMEOUT)
                .await
                .context(output)?;
        }
        Event::Check => sleep(CHECK_DELAY).await,
        Event::KillCopyingAgent => {
            cluster.agents[roles.replica].sigkill().await?;
            cluster.start_all()?;
        }
    }
    let duration = began.elapsed();
    wait_commit(&writers).await?;
    burden.end(&cluster).await?;

    let ended = Instant::now();
    let leader = cluster.wait_healthy().await?;
    let recovery = ended.elapsed();
    wait_commit(&writers).await?;
    drop(load);
    let ledger = TestCluster::collect(writers).await?;
    let port = cluster.agents[leader].postgres_port;
    let mut lost = ledger.missing(port).await?.len();
    if let Some(publisher) = publisher {
        lost += publisher.missing_rows(port).await?;
    }
    let timelines = || ledger.acknowledged.iter().map(|it| it.timeline);
    let promotions = timelines().max().unwrap_or(0) - timelines().min().unwrap_or(0);
    let has_stopped = cluster.agents[roles.leader].postmaster_pid() != postmaster;
    cluster.pass();
    Ok(Figures {
        outage: ledger.longest_outage(),
        duration,
        forecast,
        lost,
        needless: promotions
            .max(has_stopped.into())
            .saturating_sub((event == Event::Switchover).into()),
        recovery,
    })
}

/// Starts three members with Patroni's defaults. Under overload, Primacy has the store and the shorter timings of `init`.
async fn start(
    executable: &Path,
    implementation: Implementation,
    hardship: Hardship,
) -> Result<TestCluster> {
    let is_primacy = implementation == Implementation::Primacy;
    let (mut builder, ttl, loop_wait, retry_timeout) =
        match is_primacy && hardship == Hardship::Overload {
            true => (
                TestCluster::builder(StoreKind::Embedded, executable)
                    .on_network()
                    .encrypted_store(),
                10,
                2,
                3,
            ),
            false => (
                TestCluster::builder(StoreKind::Etcd3, executable).store_apart(),
                30,
                10,
                10,
            ),
        };
    if matches!(
        hardship,
        Hardship::SlowPrimaryDisk | Hardship::SlowStandbyDisk
    ) {
        builder = builder.ext4_disks(600);
    }
    if hardship == Hardship::BlockedReplay {
        builder = builder.merge_dynamic(
            "postgresql",
            &json!({"parameters": {"max_standby_streaming_delay": -1}}),
        );
    }
    let builder = builder
        .patroni(if is_primacy { &[] } else { &[0, 1, 2] })
        .dynamic("synchronous_mode", json!(!hardship.is_asynchronous()))
        .dynamic("ttl", json!(ttl))
        .dynamic("loop_wait", json!(loop_wait))
        .dynamic("retry_timeout", json!(retry_timeout))
        .merge_dynamic(
            "postgresql",
            &json!({"parameters": {"max_connections": 120}}),
        )
        .postgresql("basebackup", json!({"checkpoint": "fast"}));
    let mut cluster = builder.prepare().await?;
    cluster.timing.ttl = Duration::from_secs(ttl);
    if hardship == Hardship::Overload {
        // A kernel may share a core among sessions first. As a service, each agent is one.
        let mut command = match is_primacy {
            true => CommandLine::new(&cluster.executable, &["agent"]),
            false => patroni::agent()?,
        };
        let program = std::mem::replace(&mut command.program, "setsid".into());
        command.arguments.insert(0, program.display().to_string());
        cluster.agents.iter_mut().for_each(|it| it.run_by(&command));
    }
    cluster.start_all()?;
    cluster.create_ledger(cluster.wait_healthy().await?).await?;
    let fast_failover = Instant::now() + cluster.timing.ttl;
    busy::initialize(&cluster, SCALE).await?;
    if is_primacy && cluster.synchronous {
        sleep_until(fast_failover).await;
    }
    Ok(cluster)
}

async fn forecast(cluster: &TestCluster, event: Event) -> Result<Option<u64>> {
    let output = cluster.control(&["check", "--json"]).await?;
    let report: Value =
        serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    let seconds = match event {
        Event::Cut(_) => report["failover"]["seconds"].as_u64(),
        Event::Switchover => report["failover"]["switchover_seconds"].as_u64(),
        Event::Check | Event::KillCopyingAgent => return Ok(None),
    };
    if seconds.is_none() {
        eprintln!("check has no forecast: {}", report["failover"]);
    }
    Ok(seconds)
}

async fn wait_commit(writers: &[Writer]) -> Result<()> {
    select_ok(
        writers
            .iter()
            .map(|it| Box::pin(it.wait_progress(OUTAGE_TIMEOUT))),
    )
    .await
    .map(drop)
}
