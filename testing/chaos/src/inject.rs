//! Applies a burst of faults to a cluster.
//!
//! Faults overlap, so the end of one must not undo another. The state of the network, the frozen processes, and the stopped agents
//! therefore follow from the list of active faults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use primacy_testkit::etcd::EtcdCluster;
use primacy_testkit::network::Loss;
use primacy_testkit::store::Store;
use primacy_testkit::{Pid, Signal, TestCluster, Writer, http, processes, wait_until};
use serde_json::json;
use tokio::task::JoinSet;

use crate::address::{self, Address};
use crate::log;
use crate::new_timeline::{self, Promotion};
use crate::schedule::{Direction, DiskFault, Fault, Kind, Part, Traffic};

/// Time between checks for faults that begin or end.
const TICK_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time for a switchover, or for an agent's exit after the last fault. PostgreSQL's shutdown may wait for a minute.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(120);

/// A fault that has hit a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Injected {
    pub(crate) kind: Kind,
    /// The port of the member's PostgreSQL.
    pub(crate) port: u16,
    pub(crate) at: Instant,
    /// The end of the injection. Changing the rules of the network can take a second on a busy machine.
    pub(crate) in_effect_at: Instant,
    pub(crate) until: Instant,
}

/// A request for a switchover, until its response.
pub(crate) struct Switchover {
    pub(crate) at: Instant,
    pub(crate) until: Instant,
    /// The port of the leader's PostgreSQL.
    pub(crate) from: u16,
    /// The new leader, if the response is a success.
    pub(crate) successor: Option<String>,
}

/// What has been done to a cluster.
#[derive(Default)]
pub(crate) struct Record {
    /// The member that runs Patroni.
    pub(crate) patroni: Option<usize>,
    pub(crate) faults: Vec<Injected>,
    pub(crate) switchovers: Vec<Switchover>,
    /// A health check that a member has passed with a row of a history of its own.
    pub(crate) served_twin: Option<String>,
}

struct Active {
    kind: Kind,
    member: usize,
    until: Instant,
    frozen: BTreeSet<Pid>,
    frozen_at: Instant,
}

#[derive(Default)]
struct Injector {
    active: Vec<Active>,
    /// The members whose agents a fault has ended, and which have not started again.
    down: BTreeSet<usize>,
    switchovers: JoinSet<Switchover>,
    losses: Vec<Loss>,
    delays: BTreeMap<usize, Duration>,
    has_slow_links: bool,
    served_twin: Option<String>,
}

/// Returns when all faults have ended and all agents run. `writers` has the writer of each member.
pub(crate) async fn run(
    cluster: &mut TestCluster,
    writers: &[Writer],
    burst: &[Fault],
    address: &Address,
    record: &mut Record,
) -> Result<()> {
    let mut start = Instant::now();
    let mut last_fault = start;
    let (mut promotion, mut promoted) = (Promotion::watch(cluster), None);
    let mut injector = Injector::default();
    let mut faults = burst.iter().peekable();
    while faults.peek().is_some() || !injector.active.is_empty() || !injector.down.is_empty() {
        tokio::time::sleep(TICK_INTERVAL).await;
        if let Some(Kind::AwaitPromotion { awaits_standby }) = faults.peek().map(|it| it.kind) {
            promoted = promotion.poll(cluster, awaits_standby);
            // A switchover may be refused, and the former leader may return in time.
            if promoted.is_some()
                || start.elapsed() > cluster.timing.failover() + new_timeline::STREAM_TIMEOUT
            {
                faults.next();
                start = Instant::now();
            }
        } else if let Some(fault) = faults.next_if(|fault| fault.at <= start.elapsed()) {
            let mut ranking = ranking(cluster, writers);
            // In synchronous mode, a new primary acknowledges no commit until a standby has the whole file.
            ranking.sort_by_key(|member| promoted != Some(*member));
            // A fault on a dead host would have no effect. This way, it hits the candidate.
            ranking.sort_by_key(|member| injector.has(*member, ends_host));
            let leader = ranking[0];
            ranking.retain(|it| {
                let is_patroni = record.patroni == Some(*it);
                (fault.kind).can_hit(*it == leader, is_patroni, cluster.synchronous)
            });
            let Some(&member) = ranking.iter().cycle().nth(fault.rank) else {
                continue;
            };
            let mut fault = *fault;
            if record.patroni == Some(member) {
                fault.kind = fault.kind.for_patroni();
            }
            log(&format!("{}: {fault}", cluster.agents[member].name));
            let at = Instant::now();
            record.faults.push(Injected {
                kind: fault.kind,
                port: cluster.agents[member].postgres_port,
                at,
                in_effect_at: at,
                until: at + fault.lasts,
            });
            injector
                .begin(cluster, &fault, member, leader, address)
                .await?;
            if let Some(injected) = record.faults.last_mut() {
                injected.in_effect_at = Instant::now();
                if matches!(fault.kind, Kind::Twin(_) | Kind::FillWal) {
                    start = injected.in_effect_at;
                    injected.until = start;
                }
            }
            last_fault = last_fault.max(start).max(at + fault.lasts);
        }
        injector.give_turns(cluster).await?;
        injector.end_due(cluster).await?;
        injector.restart_agents(cluster).await?;
        address.set_running(|it| {
            cluster.agents[it].pid().is_some() && !injector.has(it, stalls_agent)
        });
        ensure!(
            last_fault.elapsed() < OPERATION_TIMEOUT,
            "an agent does not exit after SIGTERM"
        );
    }
    record.served_twin = injector.served_twin;
    record
        .switchovers
        .extend(injector.switchovers.join_all().await);
    Ok(())
}

fn switch_over(
    cluster: &TestCluster,
    leader: usize,
    member: usize,
    is_named: bool,
) -> impl Future<Output = Switchover> + use<> {
    let (port, from) = (
        cluster.agents[leader].rest_port,
        cluster.agents[leader].postgres_port,
    );
    let mut body = json!({"leader": cluster.agents[leader].name});
    if is_named && member != leader {
        body["candidate"] = json!(cluster.agents[member].name);
    }
    async move {
        let at = Instant::now();
        let response =
            http::request(port, "POST", "/switchover", Some(&body), OPERATION_TIMEOUT).await;
        match &response {
            Ok(response) => log(&format!(
                "switchover: {} {}",
                response.status, response.body
            )),
            Err(error) => log(&format!("switchover: {error:#}")),
        }
        Switchover {
            at,
            until: Instant::now(),
            from,
            successor: response.ok().and_then(|it| {
                let name = it.body.strip_prefix("Successfully switched over to ")?;
                Some(name.trim_matches('"').to_owned())
            }),
        }
    }
}

fn end_walsender(cluster: &TestCluster, leader: usize, standby: usize) {
    let client = format!(" {}(", cluster.agents[standby].address());
    let postmaster = cluster.agents[leader].postmaster_pid();
    for pid in postmaster.map(processes::descendants).unwrap_or_default() {
        let title = title(&pid);
        if title.contains("walsender") && title.contains(&client) {
            processes::signal(pid, Signal::SIGTERM);
        }
    }
}

/// Returns etcd, if its server with the member's number runs on the member's host.
fn local_etcd(cluster: &TestCluster, member: usize) -> Option<&EtcdCluster> {
    let (Store::Etcd(etcd) | Store::Etcd3(etcd)) = &cluster.store else {
        return None;
    };
    let host = format!("{}:", cluster.agents[member].address());
    (member < etcd.members() && etcd.host(member).starts_with(&host)).then_some(etcd)
}

/// Returns the member with the newest acknowledged commit, its synchronous standbys, and the others. Sends no request, which could hang.
fn ranking(cluster: &TestCluster, writers: &[Writer]) -> Vec<usize> {
    let newest = |member: &usize| writers[*member].last().map(|it| (it.timeline, it.at));
    let leader = (0..writers.len()).max_by_key(newest).unwrap_or(0);
    let file = cluster.agents[leader].data_dir().join("postgresql.conf");
    let text = std::fs::read_to_string(file).unwrap_or_default();
    let mut lines = text.lines();
    let names = lines.find(|line| line.starts_with("synchronous_standby_names"));
    let mut ranking = cluster.others(leader);
    ranking.sort_by_key(|it| !names.unwrap_or("").contains(&cluster.agents[*it].name));
    ranking.insert(0, leader);
    ranking
}

impl Injector {
    fn has(&self, member: usize, is_wanted: impl Fn(Kind) -> bool) -> bool {
        let mut active = self.active.iter();
        active.any(|it| it.member == member && is_wanted(it.kind))
    }

    async fn begin(
        &mut self,
        cluster: &mut TestCluster,
        fault: &Fault,
        member: usize,
        leader: usize,
        address: &Address,
    ) -> Result<()> {
        let kind = fault.kind;
        // A second fault could neither begin nor end on a read-only disk.
        if is_disk_fault(kind) && self.has(member, is_disk_fault) {
            return Ok(());
        }
        let frozen = match kind {
            Kind::Freeze(part) | Kind::Throttle { part, .. } => {
                signal(cluster, member, part, Signal::SIGSTOP)?
            }
            _ => BTreeSet::new(),
        };
        self.active.push(Active {
            kind,
            member,
            until: Instant::now() + fault.lasts,
            frozen,
            frozen_at: Instant::now(),
        });
        self.update_network(cluster)?;
        match kind {
            Kind::Kill(part) => drop(signal(cluster, member, part, Signal::SIGKILL)?),
            Kind::PowerOff => drop(signal(cluster, member, Part::Host, Signal::SIGKILL)?),
            Kind::StopAgent => drop(signal(cluster, member, Part::Agent, Signal::SIGTERM)?),
            Kind::Switchover { is_named } => {
                self.switchovers
                    .spawn(switch_over(cluster, leader, member, is_named));
            }
            Kind::CutStream {
                ends_walsender: true,
            } => end_walsender(cluster, leader, member),
            Kind::Disk(DiskFault::Full) => cluster.disks[member].fill()?,
            Kind::Disk(DiskFault::NoInodes) => cluster.disks[member].exhaust_inodes()?,
            Kind::Disk(DiskFault::ReadOnly) => cluster.disks[member].make_read_only()?,
            Kind::Tamper(it) => it.run(cluster, &cluster.agents[member]).await?,
            Kind::LoseData(it) => it.run(cluster, member, address).await?,
            Kind::Twin(it) => self.served_twin = it.run(cluster, member).await?,
            Kind::FillWal => new_timeline::fill_wal(cluster).await?,
            Kind::Loss { .. }
            | Kind::SlowLinks
            | Kind::AwaitPromotion { .. }
            | Kind::CutStream { .. }
            | Kind::CutRouter { .. }
            | Kind::BlockConnections { .. }
            | Kind::Delay(_)
            | Kind::Throttle { .. }
            | Kind::Freeze(_) => {}
        }
        if ends_agent(kind) {
            self.down.insert(member);
        }
        Ok(())
    }

    /// Lets the throttled processes run whose wait is over, and stops them again together with any new ones.
    async fn give_turns(&mut self, cluster: &TestCluster) -> Result<()> {
        let freezes = self
            .active
            .iter()
            .filter(|it| matches!(it.kind, Kind::Freeze(_)));
        let held: BTreeSet<Pid> = freezes.flat_map(|it| it.frozen.clone()).collect();
        for fault in &mut self.active {
            if let Kind::Throttle { part, runs, waits } = fault.kind
                && fault.frozen_at.elapsed() >= waits
            {
                let send = |signal| {
                    fault
                        .frozen
                        .difference(&held)
                        .for_each(|it| processes::signal(*it, signal))
                };
                send(Signal::SIGCONT);
                tokio::time::sleep(runs).await;
                // The search for new processes may take longer than the turn.
                send(Signal::SIGSTOP);
                fault.frozen.retain(|it| processes::alive(*it));
                fault
                    .frozen
                    .extend(signal(cluster, fault.member, part, Signal::SIGSTOP)?);
                fault.frozen_at = Instant::now();
            }
        }
        Ok(())
    }

    async fn end_due(&mut self, cluster: &TestCluster) -> Result<()> {
        let now = Instant::now();
        let ended: Vec<Active> = self.active.extract_if(.., |it| it.until <= now).collect();
        for pid in ended.iter().flat_map(|it| &it.frozen) {
            if !self.active.iter().any(|it| it.frozen.contains(pid)) {
                processes::signal(*pid, Signal::SIGCONT);
            }
        }
        for &Active { kind, member, .. } in &ended {
            let disk = &cluster.disks[member];
            match kind {
                Kind::Disk(DiskFault::Full) => disk.free()?,
                Kind::Disk(DiskFault::NoInodes) => disk.free_inodes()?,
                Kind::Disk(DiskFault::ReadOnly) => {
                    log(&format!(
                        "{}: the host reboots",
                        cluster.agents[member].name
                    ));
                    signal(cluster, member, Part::Host, Signal::SIGKILL)?;
                    self.down.insert(member);
                    wait_until("an unused disk", OPERATION_TIMEOUT, async || {
                        disk.mount_again()
                    })
                    .await?;
                }
                _ => {}
            }
        }
        self.update_network(cluster)
    }

    /// Starts the agents whose faults have ended, and fails if an agent has exited without a fault.
    async fn restart_agents(&mut self, cluster: &mut TestCluster) -> Result<()> {
        for member in 0..cluster.agents.len() {
            let agent = &cluster.agents[member];
            if agent.pid().is_some() {
                continue;
            }
            let name = &agent.name;
            ensure!(
                self.down.contains(&member),
                "the agent of {name} has exited by itself"
            );
            if !self.has(member, |it| {
                ends_agent(it) || is_disk_fault(it) || it == Kind::Freeze(Part::Host)
            }) {
                log(&format!("{name}: the agent starts"));
                let status = cluster.agents[member].wait_exit(OPERATION_TIMEOUT).await?;
                ensure!(status.code() != Some(101), "an agent had an internal error");
                if let Some(etcd) = local_etcd(cluster, member) {
                    etcd.start_member(member)?;
                }
                cluster.start_agent(member)?;
                self.down.remove(&member);
            }
        }
        Ok(())
    }

    fn update_network(&mut self, cluster: &TestCluster) -> Result<()> {
        let network = cluster.network()?;
        let (mut losses, mut delays) = (Vec::new(), BTreeMap::new());
        for &Active { kind, member, .. } in &self.active {
            let from_router = |to, traffic| Loss {
                from: None,
                to,
                ports: ports(cluster, traffic),
                percent: 100,
                spares_open_connections: false,
            };
            let (percent, direction, peer, traffic) = match kind {
                Kind::Loss {
                    percent,
                    direction,
                    peer,
                    traffic,
                } => (percent, direction, peer, traffic),
                Kind::CutStream { .. } => (100, Direction::Outgoing, None, Traffic::Postgres),
                Kind::PowerOff => {
                    losses.push(from_router(member, Traffic::All));
                    (100, Direction::Both, None, Traffic::All)
                }
                Kind::CutRouter { is_total, traffic } => {
                    losses.extend(
                        (0..cluster.agents.len())
                            .filter(|to| is_total || *to == member)
                            .map(|to| from_router(to, traffic)),
                    );
                    continue;
                }
                Kind::BlockConnections { is_total } => {
                    let members = cluster.others(member).into_iter().filter(|_| is_total);
                    losses.extend(members.map(Some).chain([None]).map(|from| Loss {
                        from,
                        spares_open_connections: true,
                        ..from_router(member, Traffic::Postgres)
                    }));
                    continue;
                }
                Kind::Delay(delay) => {
                    delays.insert(member, delay);
                    continue;
                }
                _ => continue,
            };
            let others = (0..network.machines()).filter(|other| *other != member);
            for (position, other) in others.enumerate() {
                let links = [
                    (other, member, Direction::Incoming),
                    (member, other, Direction::Outgoing),
                ];
                for (from, to, way) in links {
                    if peer.is_none_or(|it| it == position)
                        && [way, Direction::Both].contains(&direction)
                    {
                        losses.push(Loss {
                            from: Some(from),
                            to,
                            ports: ports(cluster, traffic),
                            percent,
                            spares_open_connections: false,
                        });
                    }
                }
            }
        }
        if losses != self.losses {
            network.set_losses(&losses)?;
        }
        if delays != self.delays {
            network.end_delays()?;
            let ports = [cluster.member_ports(), cluster.store.ports()].concat();
            for (member, delay) in &delays {
                network.delay(*member, *delay, &ports)?;
            }
        }
        (self.losses, self.delays) = (losses, delays);
        let is_slow = self.active.iter().any(|it| it.kind == Kind::SlowLinks);
        if std::mem::replace(&mut self.has_slow_links, is_slow) != is_slow {
            for member in 0..cluster.agents.len() {
                network.limit_rate(member, is_slow.then_some(new_timeline::SLOW_LINK))?;
            }
        }
        Ok(())
    }
}

fn ends_host(kind: Kind) -> bool {
    matches!(kind, Kind::Kill(Part::Host) | Kind::PowerOff)
}

fn is_disk_fault(kind: Kind) -> bool {
    matches!(kind, Kind::Disk(_))
}

fn ends_agent(kind: Kind) -> bool {
    ends_host(kind) || matches!(kind, Kind::Kill(Part::Agent) | Kind::StopAgent)
}

fn stalls_agent(kind: Kind) -> bool {
    matches!(kind, Kind::Freeze(part) | Kind::Throttle { part, .. } if matches!(part, Part::Agent | Part::Host))
}

fn ports(cluster: &TestCluster, traffic: Traffic) -> Option<Vec<u16>> {
    let agents = cluster.agents.iter();
    match traffic {
        Traffic::All => None,
        Traffic::Store => Some(cluster.store.ports()),
        Traffic::Members => Some(cluster.member_ports()),
        Traffic::Postgres => Some(agents.map(|it| it.postgres_port).collect()),
        Traffic::Rest => Some(agents.map(|it| it.rest_port).collect()),
    }
}

fn title(pid: &Pid) -> String {
    let bytes = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).replace('\0', "")
}

/// Signals the processes of `part`, and returns them.
fn signal(
    cluster: &TestCluster,
    member: usize,
    part: Part,
    signal: Signal,
) -> Result<BTreeSet<Pid>> {
    let agent = &cluster.agents[member];
    let postmaster = agent.postmaster_pid();
    let pids: BTreeSet<Pid> = match part {
        Part::Agent => agent.pid().into_iter().collect(),
        Part::Postmaster => postmaster.into_iter().collect(),
        Part::Server => agent.node().server,
        Part::Backend(position) => {
            let children = postmaster.map(processes::descendants).unwrap_or_default();
            let child = children.iter().cycle().nth(position);
            let title = child.map(title).unwrap_or_default();
            log(&format!(
                "{}: the backend is {:?}",
                agent.name,
                title.trim()
            ));
            child.into_iter().copied().collect()
        }
        Part::Replay => {
            let mut children = postmaster.map(processes::descendants).unwrap_or_default();
            children.retain(|it| title(it).contains(": startup"));
            children
        }
        Part::Host => {
            // Of the external stores' servers, only those of etcd can be started again one by one. They are killed below.
            let spared = match signal {
                Signal::SIGKILL => cluster.store.pids(),
                _ => Vec::new(),
            };
            // Repeat until no process has forked, so that no child survives the host.
            let (machine, mut stopped) = (cluster.network()?.machine(member), BTreeSet::new());
            loop {
                let mut running = machine.processes()?;
                running.retain(|pid| !stopped.contains(pid) && !spared.contains(pid));
                if running.is_empty() {
                    break stopped;
                }
                for pid in running {
                    processes::signal(pid, Signal::SIGSTOP);
                    stopped.insert(pid);
                }
            }
        }
    };
    for pid in &pids {
        processes::signal(*pid, signal);
    }
    if (part, signal) == (Part::Host, Signal::SIGKILL) {
        address::lose(agent);
        if let Some(etcd) = local_etcd(cluster, member) {
            etcd.kill_member(member)?;
        }
    }
    Ok(pids)
}
