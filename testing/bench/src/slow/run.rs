//! One run: a hardship begins, an event happens, and the hardship ends when clients write again.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::future::select_ok;
use primacy_testkit::programs::CommandLine;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{
    Implementation, Ledger, StoreKind, Target, TestCluster, Writer, patroni, wait_until, why,
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until};

use super::cells::Cell;
use super::event::{Answer, Event, await_renewal};
use super::hardship::{Hardship, Roles};
use super::publisher::Publisher;
use crate::busy;

/// pgbench's scale. Its size matters only for the copy.
const SCALE: u32 = 2;
/// Time between the attempts of each client in a busy cell. It limits the precision.
const WRITE_INTERVAL: Duration = Duration::from_millis(25);
/// The same in a quiet cell, so that more clusters can run at once.
const QUIET_WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time without a commit, after which an operator ends the hardship. It is longer than the replay, than `wal_sender_timeout`,
/// and than two crash recoveries.
pub(super) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(100);
const HEALTH_INTERVAL: Duration = Duration::from_secs(1);
/// Time after an event in which its effects begin.
const EFFECT_DELAY: Duration = Duration::from_secs(2);

pub(super) struct Figures {
    /// The longest time without a commit, from the event on.
    pub(super) outage: Duration,
    pub(super) lost: usize,
    /// Clients could write again while the hardship lasted.
    pub(super) has_resumed: bool,
    pub(super) answer: Option<Answer>,
    /// What `check` or `why` has said wrongly about the loss of the leader.
    pub(super) untruth: Option<String>,
    /// Time that the event took.
    duration: Duration,
    /// The seconds that `check` has predicted just before the event.
    forecast: Option<u64>,
    needless: u32,
    /// Time from the end of the hardship until all members stream, if they do.
    recovery: Option<Duration>,
}

impl Figures {
    pub(super) fn needs_operator(&self) -> bool {
        !self.has_resumed || self.recovery.is_none()
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operator = match (self.has_resumed, self.recovery) {
            (false, _) => "for writes",
            (_, None) => "for a standby",
            _ => "",
        };
        let text = |it: Option<String>| it.unwrap_or_default();
        write!(
            f,
            "{:.2} | {} | {operator} | {} | {:.2} | {} | {} | {}",
            self.outage.as_secs_f64(),
            self.lost,
            text(self.answer.map(|it| format!("{it:?}").to_lowercase())),
            self.duration.as_secs_f64(),
            text(self.forecast.map(|it| it.to_string())),
            self.needless,
            text(self.recovery.map(|it| it.as_secs().to_string())),
        )
    }
}

pub(super) async fn measure(
    executable: &Path,
    implementation: Implementation,
    cell: Cell,
) -> Result<Figures> {
    let Cell {
        hardship, event, ..
    } = cell;
    let mut cluster = start(executable, implementation, cell).await?;
    let roles = Roles::of(&cluster).await?;
    let publisher = match hardship {
        Hardship::Subscription => Some(Publisher::feed(&cluster, roles.leader).await?),
        _ => None,
    };
    let load = cell.is_busy.then(|| busy::load(&cluster)).transpose()?;
    let writers = start_writers(&cluster, cell);
    wait_commit(&writers, OUTAGE_TIMEOUT).await?;
    let postmaster = cluster.agents[roles.leader].postmaster_pid();

    let healthy_at = Instant::now();
    let burden = hardship.begin(&mut cluster, roles, implementation).await?;
    // The backlog would grow during `check`, and only for Primacy.
    let has_forecast = cell.is_busy && hardship != Hardship::GrowingBacklog;
    let forecast = match implementation {
        Implementation::Primacy if has_forecast => forecast(&cluster, event).await?,
        _ => None,
    };
    let is_reported = event == Event::LoseLeader && implementation == Implementation::Primacy;
    let promise = match is_reported {
        true => failover_verdict(&cluster).await?["works"].as_bool(),
        false => None,
    };
    if event == Event::LoseLeader {
        await_renewal(&cluster).await?;
    }
    let began = Instant::now();
    let mut answer = event.perform(&mut cluster, roles, implementation).await?;
    // Both products refuse if one request to the candidate is late. An operator then tries again.
    while cell.is_busy && answer == Some(Answer::Refused) && began.elapsed() < OUTAGE_TIMEOUT {
        answer = event.perform(&mut cluster, roles, implementation).await?;
    }
    let duration = began.elapsed();
    sleep(EFFECT_DELAY).await;
    let rest = OUTAGE_TIMEOUT
        .saturating_sub(began.elapsed())
        .max(EFFECT_DELAY);
    let has_resumed = wait_commit(&writers, rest).await.is_ok();
    burden.end(&cluster).await?;
    cluster.start_all()?;

    let ended = Instant::now();
    let may_heal = has_resumed || wait_commit(&writers, cluster.timing.ttl).await.is_ok();
    let is_healthy = may_heal && wait_healthy(&cluster).await.is_ok();
    let recovery = is_healthy.then(|| ended.elapsed());
    let is_writable = may_heal && wait_commit(&writers, cluster.timing.ttl).await.is_ok();
    drop(load);
    let ledger = TestCluster::collect(writers).await?;
    let mut lost = 0;
    if is_writable {
        let port = cluster.agents[cluster.leader().await?].postgres_port;
        lost += ledger.missing(port).await?.len();
        if let Some(publisher) = publisher {
            lost += publisher.missing_rows(port).await?;
        }
    }
    let timelines = || ledger.acknowledged.iter().map(|it| it.timeline);
    let promotions = timelines().max().unwrap_or(0) - timelines().min().unwrap_or(0);
    let has_stopped = cluster.agents[roles.leader].postmaster_pid() != postmaster;
    let must_stop = event.stops_primary() || hardship.affects_primary();
    let since = if event == Event::None {
        healthy_at
    } else {
        began
    };
    let outage = longest_outage(&ledger, since, is_writable);
    let untruth = match promise {
        Some(true) if !has_resumed => Some("check has promised a failover".into()),
        Some(false) if has_resumed => Some("check has called the failover impossible".into()),
        _ if is_reported && has_resumed => wrong_duration(&cluster, outage, &ledger).await?,
        _ => None,
    };
    let needs_logs = recovery.is_none() || answer == Some(Answer::Untrue) || untruth.is_some();
    if !needs_logs || implementation == Implementation::Patroni {
        cluster.pass();
    }
    Ok(Figures {
        outage,
        untruth,
        lost,
        has_resumed,
        answer,
        duration,
        forecast,
        needless: (promotions.max(has_stopped.into())).saturating_sub(must_stop.into()),
        recovery,
    })
}

/// Starts a client for each member, which keeps trying to write there.
fn start_writers(cluster: &TestCluster, cell: Cell) -> Vec<Writer> {
    let interval = match cell.is_busy {
        true => WRITE_INTERVAL,
        false => QUIET_WRITE_INTERVAL,
    };
    let targets = (cluster.agents.iter()).map(|it| Target::Server(it.postgres_port));
    let start = |(number, target)| Writer::paced(number, target, interval, interval);
    (1..).zip(targets).map(start).collect()
}

fn longest_outage(ledger: &Ledger, since: Instant, has_ended: bool) -> Duration {
    let commits = ledger.acknowledged.iter().map(|it| Instant::from(it.at));
    let times = [since].into_iter().chain(commits.filter(|at| *at > since));
    let times = Vec::from_iter(times.chain((!has_ended).then(Instant::now)));
    let gaps = times.windows(2).map(|it| it[1] - it[0]);
    gaps.max().unwrap_or_default()
}

/// Starts three members with Patroni's defaults. Under overload, Primacy has the store and the shorter timings of `init`.
async fn start(
    executable: &Path,
    implementation: Implementation,
    cell: Cell,
) -> Result<TestCluster> {
    let hardship = cell.hardship;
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
    builder = match hardship {
        Hardship::SlowPrimaryDisk | Hardship::SlowStandbyDisk => builder.ext4_disks(600),
        Hardship::FullDisk => builder.disks(300),
        _ => builder,
    };
    let parameters = match hardship {
        Hardship::BlockedReplay => json!({"max_standby_streaming_delay": -1}),
        Hardship::DistantArchiver => json!({"archive_mode": "on", "archive_command": "/bin/true"}),
        _ => json!({}),
    };
    let postgresql = json!({"parameters": parameters, "use_pg_rewind": cell.may_diverge()});
    let builder = builder
        .patroni(if is_primacy { &[] } else { &[0, 1, 2] })
        .merge_dynamic("postgresql", &postgresql)
        .dynamic("synchronous_mode", json!(cell.is_synchronous))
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
    cluster.create_ledger(wait_healthy(&cluster).await?).await?;
    let fast_failover = Instant::now() + cluster.timing.ttl;
    if cell.is_busy {
        busy::initialize(&cluster, SCALE).await?;
    }
    let loses_host = matches!(cell.event, Event::LoseLeader | Event::LoseStandby);
    if is_primacy && cell.is_synchronous && (cell.is_busy || loses_host) {
        sleep_until(fast_failover).await;
    }
    if hardship == Hardship::NewLeader {
        let old = cluster.leader().await?;
        let switchover = ["switchover", SCOPE, "--force"];
        cluster.control_by(implementation, &switchover).await?;
        cluster.wait_new_leader(old).await?;
        wait_healthy(&cluster).await?;
    }
    Ok(cluster)
}

async fn failover_verdict(cluster: &TestCluster) -> Result<Value> {
    let output = cluster.control(&["check", "--json"]).await?;
    let mut report: Value =
        serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    Ok(report["failover"].take())
}

async fn forecast(cluster: &TestCluster, event: Event) -> Result<Option<u64>> {
    let verdict = failover_verdict(cluster).await?;
    let seconds = match event {
        Event::Cut(_) => verdict["seconds"].as_u64(),
        Event::Switchover { .. } => verdict["switchover_seconds"].as_u64(),
        _ => return Ok(None),
    };
    if seconds.is_none() {
        eprintln!("check has no forecast: {verdict}");
    }
    Ok(seconds)
}

/// Returns the answer of `why` if its duration is wrong by a factor of two. A hardship may have stopped the writes before the event,
/// so the whole gap between two commits counts too.
async fn wrong_duration(
    cluster: &TestCluster,
    outage: Duration,
    ledger: &Ledger,
) -> Result<Option<String>> {
    let output = cluster.control_ok(&["why"]).await?;
    let answer = why::answer(&output, "How long")?;
    let lower_limit = answer.strip_prefix("at least ");
    let seconds = why::leading_seconds(lower_limit.unwrap_or(answer))?;
    let first = ledger.acknowledged.first().context("no commit")?;
    let gap = longest_outage(ledger, first.at.into(), true).max(outage);
    let fits = |it: f64| {
        it <= 2.0 * (gap + EFFECT_DELAY).as_secs_f64()
            && (lower_limit.is_some()
                || 2.0 * (it + EFFECT_DELAY.as_secs_f64()) >= outage.as_secs_f64())
    };
    Ok((!seconds.is_some_and(fits)).then(|| format!("why says {answer:?}")))
}

/// Like [`TestCluster::wait_healthy`], with pauses. Its frequent logins would slow the other cells down.
async fn wait_healthy(cluster: &TestCluster) -> Result<usize> {
    wait_until(
        "all members to stream",
        cluster.timing.recovery(),
        async || {
            sleep(HEALTH_INTERVAL).await;
            cluster.healthy_leader().await
        },
    )
    .await
}

async fn wait_commit(writers: &[Writer], within: Duration) -> Result<()> {
    select_ok(writers.iter().map(|it| Box::pin(it.wait_progress(within))))
        .await
        .map(drop)
}
