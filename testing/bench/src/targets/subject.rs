//! The cluster that is measured, and its faults.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{
    HaProxy, Implementation, Ledger, Pid, Signal, StoreKind, Target, TestCluster, Writer,
    processes, sql, wait_until,
};
use serde_json::json;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::cases::{Case, Fault, Variant};
use super::{Run, dns};
use crate::{Options, busy};

/// As short as both implementations allow with etcd.
const TTL: Duration = Duration::from_secs(20);

/// Duration of a fault of the store.
const STORE_FAULT: Duration = Duration::from_secs(40);

/// Duration of slow DNS or a slow link: ten times `primary_silence_timeout`.
const DISTURBANCE: Duration = Duration::from_secs(10);

/// Time from one pause to the next. It is longer than the default `ttl`.
const PAUSE_INTERVAL: Duration = Duration::from_secs(40);

/// Time by which waits for `ttl` are prolonged, because the agents start to count a little later.
const TTL_MARGIN: Duration = Duration::from_secs(2);

/// Time until a client tries a standby again.
const RETRY_DELAY: Duration = Duration::from_millis(15);

/// `RestartSec` of the packaged service.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// Held from a fault until the recovery, so that clusters do not compete for the cores meanwhile.
static TURN: Mutex<()> = Mutex::const_new(());

pub(super) struct Subject {
    proxy: Option<HaProxy>,
    cluster: TestCluster,
    implementation: Implementation,
    /// The number of clients so far. Every client writes rows of its own.
    writers: i32,
    /// When the leader and all agents have run for `ttl`. Failovers are fast only from then on.
    settled_at: Instant,
    /// The primary has made no checkpoint since the WAL was built up.
    has_wal: bool,
    has_new_leader: bool,
    /// A run has ended without waiting for the recovery.
    is_degraded: bool,
}

impl Subject {
    pub(super) async fn start(
        case: &Case,
        implementation: Implementation,
        options: &Options,
    ) -> Result<Self> {
        let store = match case.has(Variant::Embedded) {
            true => StoreKind::Embedded,
            false => StoreKind::Etcd3,
        };
        let ttl = match case.has(Variant::Defaults) {
            true => Duration::from_secs(30),
            false => TTL,
        };
        let members: &[usize] = match case.has(Variant::TwoMembers) {
            true => &[0, 1],
            false => &[0, 1, 2],
        };
        let mut builder = TestCluster::builder(store, &options.executable)
            .members(members.len())
            .dynamic("ttl", json!(ttl.as_secs()));
        if implementation == Implementation::Patroni {
            builder = builder.patroni(members);
        }
        if case.has(Variant::Defaults) {
            builder = builder.dynamic("loop_wait", json!(10));
            builder = builder.dynamic("retry_timeout", json!(10));
        }
        if case.has(Variant::Quorum) {
            builder = builder.dynamic("synchronous_mode", json!("quorum"));
        }
        if case.has(Variant::ShortLease) {
            builder = builder.dynamic("synchronous_mode", json!(false));
            builder = builder.dynamic("leader_ttl", json!(4));
        }
        if case.has(Variant::SlowArchive) {
            let section = json!({"recovery_conf": {"restore_command": "sleep 2; exit 1"}});
            builder = builder.merge_dynamic("postgresql", &section);
        }
        if case.has(Variant::Busy) {
            builder = builder.merge_dynamic("postgresql", &busy::settings());
        }
        if case.fault == Fault::StoreSlow {
            builder = builder.dynamic("retry_timeout", json!(3));
        }
        let apart = [
            Variant::StoreApart,
            Variant::DistantStore,
            Variant::Defaults,
        ];
        let is_apart = case.fault == Fault::StoreSlow || apart.iter().any(|it| case.has(*it));
        builder = match (case.uses_dns(), is_apart) {
            // The members share the network namespace of the name server.
            (true, _) => builder,
            (false, true) => builder.store_apart(),
            (false, false) => builder.on_network(),
        };
        let turn = TURN.lock().await;
        let mut cluster = builder.prepare().await?;
        cluster.timing.ttl = ttl;
        for (member, agent) in cluster.agents.iter().enumerate() {
            let mut text = std::fs::read_to_string(&agent.config)?;
            if case.uses_dns() {
                // With one name for both, a lookup for the REST API would also give the last known address of PostgreSQL.
                for service in ["api", "db"] {
                    let name = dns::name(&cluster, member);
                    let address = format!("connect_address: {service}.{name}");
                    text = text.replacen("connect_address: 127.0.0.1", &address, 1);
                }
            }
            if case.has(Variant::Busy) {
                text = text.replace("shared_buffers: 16MB", "shared_buffers: 1GB");
            }
            cluster.scratch().account().write(&agent.config, &text)?;
        }
        cluster.start_all()?;
        // A slow archive and Patroni's loop make the rest of the start a wait.
        let turn = (!case.has(Variant::Defaults)).then_some(turn);
        cluster.create_ledger(cluster.wait_healthy().await?).await?;
        drop(turn);
        let settled_at = Instant::now() + ttl;
        if case.has(Variant::DistantStore) {
            cluster.delay_store(Duration::from_millis(250))?;
        }
        if case.has(Variant::Busy) {
            busy::initialize(&cluster, options.scale).await?;
        }
        let proxy = match case.has(Variant::Proxy) {
            true => Some(HaProxy::start(&cluster).await?),
            false => None,
        };
        Ok(Subject {
            proxy,
            cluster,
            implementation,
            writers: 0,
            settled_at,
            has_wal: false,
            has_new_leader: false,
            is_degraded: false,
        })
    }

    /// Returns whether the cluster behaves as a new one would. A recent failover makes another one less likely after a false alarm
    /// or a crash.
    pub(super) fn is_fit_for(&self, case: &Case) -> bool {
        let is_damped = self.has_new_leader && (case.is_false_alarm() || case.is_busy_crash());
        !is_damped && !self.is_degraded
    }

    pub(super) fn finish(self) {
        drop(self.proxy);
        self.cluster.pass();
    }

    /// Causes the fault of a run, records the results, and waits until the cluster is healthy.
    pub(super) async fn measure(
        &mut self,
        run: &mut Run,
        number: usize,
        options: &Options,
    ) -> Result<()> {
        let case = run.case;
        if case.has(Variant::Busy) {
            match std::mem::replace(&mut self.has_wal, case.fault == Fault::StandbyLost) {
                true => busy::wait_replayed(&self.cluster).await?,
                false => busy::build_wal(&self.cluster, options.wal).await?,
            }
        }
        let _load = match case.has(Variant::Busy) {
            true => Some(busy::load(&self.cluster)?),
            false => None,
        };
        let is_planned = case.fault == Fault::Switchover;
        if self.implementation == Implementation::Primacy && !is_planned {
            sleep_until(self.settled_at).await;
        }
        if case.has(Variant::ShortLease) && self.implementation == Implementation::Primacy {
            self.wait_short_lease(number).await?;
        }
        if case.has(Variant::Busy) {
            // pgbench reaches its rate meanwhile.
            sleep(Duration::from_secs(2)).await;
            run.wal = Some(busy::wal_megabytes(&self.cluster).await?);
        }
        let needs_rewind =
            case.is_busy_crash() || case.has(Variant::Busy) && case.fault == Fault::HostLost;
        self.is_degraded = needs_rewind && options.recoveries.is_some_and(|runs| number >= runs);
        match case.fault {
            Fault::IdleStandbyLost => run.outage = Some(self.first_commit(number).await?),
            Fault::Pauses => {
                let mut due = Instant::now();
                for _ in 0..options.pauses {
                    sleep_until(due).await;
                    due = self.write_through_fault(run, number).await? + PAUSE_INTERVAL;
                }
            }
            _ => drop(self.write_through_fault(run, number).await?),
        }
        // The next fault would hit a store that lacks a member already.
        if let Ok(servers) = self.cluster.store.servers() {
            servers.wait_healthy().await?;
        }
        Ok(())
    }

    /// Waits for the renewal that shortens the lease, and then for another point between two renewals in each run.
    async fn wait_short_lease(&self, number: usize) -> Result<()> {
        let leader = &self.cluster.agents[self.cluster.leader().await?];
        wait_until(
            "a short lease",
            self.cluster.timing.failover(),
            async || {
                let log = leader.log();
                let mut lines = log.lines().rev();
                let last =
                    lines.find(|it| it.contains("now has a lease") || it.contains("promoted self"));
                ensure!(last.is_some_and(|it| it.contains("of 4 s")), "{last:?}");
                Ok(())
            },
        )
        .await?;
        sleep(Duration::from_millis(1000 + 200 * (number as u64 % 5))).await;
        Ok(())
    }

    /// Measures with clients that write before, during, and after the fault. Returns when the fault began.
    async fn write_through_fault(&mut self, run: &mut Run, number: usize) -> Result<Instant> {
        let (case, ttl) = (run.case, self.cluster.timing.ttl);
        let is_primacy = self.implementation == Implementation::Primacy;
        // Faults and outages of many seconds are waits, which other clusters do not prolong.
        let waits = match case.fault {
            Fault::StoreSlow
            | Fault::StoreDown
            | Fault::DnsSlow
            | Fault::DnsDown
            | Fault::Delay => true,
            Fault::HostLost | Fault::StandbyLost => !is_primacy,
            _ => false,
        };
        let mut turn = (!waits).then_some(TURN.lock().await);
        let leader = self.cluster.leader().await?;
        let mut writers = self.start_writers();
        let limit = self.cluster.timing.recovery();
        writers[leader].wait_progress(limit).await?;
        let began = Instant::now();
        let frozen = self.inflict(case, number, leader, &writers).await?;
        if self.is_degraded {
            // A frozen backend would not notice the end of its postmaster.
            signal(&frozen, Signal::SIGKILL);
            let ledger = record(run, writers).await?;
            let last = ledger.acknowledged.last().context("no commit")?;
            ledger.verify_durable(u16::try_from(last.port)?).await?;
            return Ok(began);
        }
        let mut ledger = Ledger::default();
        let mut returned = began;
        if case.fault == Fault::HostLost {
            turn = None;
            ledger = record(run, writers).await?;
            if !case.has(Variant::ShortLease) {
                // A host that returns within its lease makes the next failover slower.
                sleep_until(began + ttl + TTL_MARGIN).await;
            }
            if !waits && !case.has(Variant::Defaults) {
                turn = Some(TURN.lock().await);
            }
            writers = self.start_writers();
        }
        signal(&frozen, Signal::SIGCONT);
        if let Ok(network) = self.cluster.network() {
            network.heal()?;
        }
        self.cluster.start_all()?;
        if matches!(case.fault, Fault::HostLost | Fault::StandbyLost) {
            returned = Instant::now();
        }
        let recovery = async {
            let primary = self.wait_healthy(case).await?;
            let time = returned.elapsed();
            writers[primary].wait_progress(limit).await?;
            anyhow::Ok((primary, time))
        };
        let recovery = recovery.await;
        ledger.merge(record(run, writers).await?);
        drop(turn);
        let (primary, time) = recovery?;
        run.recovery = case.has(Variant::Busy).then_some(time.as_secs_f64());
        if primary != leader {
            self.has_new_leader = true;
            self.settled_at = returned + ttl + TTL_MARGIN;
        }
        if case.is_false_alarm() {
            // Each promotion begins a timeline.
            let timelines = || ledger.acknowledged.iter().map(|it| it.timeline);
            let (first, last) = (timelines().min(), timelines().max());
            *run.failovers.get_or_insert(0.0) += f64::from(last.unwrap_or(0) - first.unwrap_or(0));
        }
        // Asynchronous mode may lose the last commits.
        if self.cluster.synchronous {
            let port = self.cluster.agents[primary].postgres_port;
            ledger.verify_durable(port).await?;
        }
        Ok(began)
    }

    async fn wait_healthy(&self, case: &Case) -> Result<usize> {
        let began = Instant::now();
        loop {
            let result = self.cluster.wait_healthy().await;
            if result.is_ok()
                || !case.has(Variant::Busy)
                || began.elapsed() >= busy::WORK_TIMEOUT / 3
            {
                return result;
            }
        }
    }

    fn start_writers(&mut self) -> Vec<Writer> {
        let start = |agent: &primacy_testkit::Agent| {
            let direct = Target::Server(agent.postgres_port);
            let proxy = self.proxy.as_ref();
            let target = proxy.map_or(direct, |proxy| Target::Port(proxy.primary_port));
            self.writers += 1;
            Writer::with_retry(self.writers, target, RETRY_DELAY)
        };
        self.cluster.agents.iter().map(start).collect()
    }

    /// Cuts off the synchronous standby of an idle primary, and returns how many seconds the next commit takes.
    async fn first_commit(&self, number: usize) -> Result<f64> {
        let cluster = &self.cluster;
        let _turn = (self.implementation == Implementation::Primacy).then_some(TURN.lock().await);
        let leader = &cluster.agents[cluster.leader().await?];
        let client = sql::connect(leader.postgres_port, "idle").await?;
        // Each run begins at another point between two observations of the agent.
        sleep(Duration::from_millis(1000 + 100 * (number as u64 % 20))).await;
        let standby = cluster.synchronous_standby().await?;
        cluster.network()?.cut_off(standby, None)?;
        let began = Instant::now();
        let commit = format!("CREATE TABLE idle_{number} ()");
        timeout(cluster.timing.recovery(), client.batch_execute(&commit)).await??;
        let outage = began.elapsed();
        cluster.network()?.heal()?;
        cluster.wait_healthy().await?;
        Ok(outage.as_secs_f64())
    }

    /// Returns when the fault is over, or clients write in spite of it. The result has the processes that are still frozen.
    async fn inflict(
        &mut self,
        case: &Case,
        number: usize,
        leader: usize,
        writers: &[Writer],
    ) -> Result<Vec<Pid>> {
        let cluster = &mut self.cluster;
        let timeout = cluster.timing.recovery();
        let (node, port) = (
            cluster.agents[leader].node(),
            cluster.agents[leader].postgres_port,
        );
        let host = Vec::from_iter(node.server.iter().chain(&node.agent).copied());
        match case.fault {
            Fault::HostLost => {
                // An isolated primary would go on acknowledging asynchronous commits, which would hide the outage.
                let manner = if cluster.synchronous { number % 3 } else { 1 };
                if !cluster.synchronous {
                    signal(&host, Signal::SIGSTOP);
                }
                cluster.network()?.cut_off(leader, None)?;
                match manner {
                    0 => {}
                    1 => cluster.agents[leader].kill_node().await?,
                    _ => signal(&host, Signal::SIGSTOP),
                }
                let new = cluster.wait_new_leader(leader).await?;
                writers[new].wait_progress(timeout).await?;
                return Ok(if manner == 2 { host } else { Vec::new() });
            }
            Fault::StandbyLost | Fault::IdleStandbyLost => {
                let standby = cluster.synchronous_standby().await?;
                cluster.network()?.cut_off(standby, None)?;
                if case.has(Variant::Busy) {
                    busy::burst(port).await?;
                }
                writers[leader].wait_progress(timeout).await?;
            }
            Fault::StoreSlow => {
                cluster.delay_store(Duration::from_millis(500))?;
                sleep(STORE_FAULT).await;
                cluster.network()?.end_delays()?;
            }
            Fault::StoreDown => {
                cluster.store.kill()?;
                sleep(STORE_FAULT).await;
                cluster.store.start_again().await?;
            }
            Fault::PostgresKilled if case.has(Variant::Busy) => {
                signal(&Vec::from_iter(node.server), Signal::SIGKILL);
                wait_any_progress(writers, timeout).await?;
            }
            Fault::PostgresKilled => {
                cluster.agents[leader].sigkill_postmaster()?;
            }
            Fault::BackendKilled => {
                let query = "SELECT min(pid)::text FROM pg_stat_activity WHERE application_name = 'pgbench'";
                let pid = sql::text(port, query).await?.parse();
                let pid = Pid::from_raw(pid.context("pgbench has no session")?);
                ensure!(
                    node.server.contains(&pid),
                    "{pid} is no backend of the primary"
                );
                processes::signal(pid, Signal::SIGKILL);
                // The postmaster needs a moment to end the other sessions.
                sleep(Duration::from_millis(200)).await;
                wait_any_progress(writers, timeout).await?;
            }
            Fault::Switchover => {
                let arguments = ["switchover", SCOPE, "--force"];
                cluster.control_by(self.implementation, &arguments).await?;
            }
            Fault::AgentRestarted => {
                cluster.agents[leader].sigkill().await?;
                sleep(RESTART_DELAY).await;
            }
            Fault::Interruption => {
                // Cutting takes as long as healing, so that time counts.
                let end = sleep(Duration::from_millis(700));
                cluster.network()?.cut_off(leader, None)?;
                end.await;
            }
            Fault::DnsSlow | Fault::DnsDown => {
                let delay = match case.fault {
                    Fault::DnsSlow => Duration::from_millis(300),
                    _ => Duration::from_secs(60),
                };
                dns::delay(cluster, delay);
                sleep(DISTURBANCE).await;
                dns::delay(cluster, Duration::ZERO);
            }
            Fault::Delay => {
                let ports = [cluster.member_ports(), cluster.store.ports()].concat();
                let one_way = Duration::from_millis(75);
                cluster.network()?.delay(leader, one_way, &ports)?;
                sleep(DISTURBANCE).await;
                cluster.network()?.end_delays()?;
            }
            Fault::ParentsFrozen => {
                let agent = &cluster.agents[leader];
                let parents = Vec::from_iter(agent.pid().into_iter().chain(agent.postmaster_pid()));
                freeze(&parents, Duration::from_secs(2)).await;
            }
            Fault::Pauses => freeze(&host, Duration::from_millis(1500)).await,
        }
        if case.is_false_alarm() {
            // A failover that has begun completes meanwhile.
            sleep(Duration::from_secs(1)).await;
        }
        Ok(Vec::new())
    }
}

/// Stops the writers, and records their longest outage unless the run has had a longer one.
async fn record(run: &mut Run, writers: Vec<Writer>) -> Result<Ledger> {
    let mut ledger = Ledger::default();
    for part in try_join_all(writers.into_iter().map(Writer::stop)).await? {
        ledger.merge(part);
    }
    let outage = ledger.longest_outage().as_secs_f64();
    run.outage = Some(outage.max(run.outage.unwrap_or_default()));
    Ok(ledger)
}

async fn wait_any_progress(writers: &[Writer], within: Duration) -> Result<()> {
    let waits = writers.iter().map(|it| Box::pin(it.wait_progress(within)));
    futures_util::future::select_ok(waits).await.map(drop)
}

fn signal(pids: &[Pid], signal: Signal) {
    pids.iter().for_each(|pid| processes::signal(*pid, signal));
}

async fn freeze(pids: &[Pid], time: Duration) {
    signal(pids, Signal::SIGSTOP);
    sleep(time).await;
    signal(pids, Signal::SIGCONT);
}
