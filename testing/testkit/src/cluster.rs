//! A whole cluster: store, agents, servers.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use serde_json::{Map, Value, json};

use crate::agent::Agent;
use crate::certificates::Certificates;
use crate::disk::Disk;
use crate::etcd::EtcdCluster;
use crate::ledger::{self, Ledger};
use crate::network::{Network, address_of, free_port};
use crate::programs::{self, CommandLine};
use crate::scratch::Scratch;
use crate::settings::{self, MemberSettings, SCOPE};
use crate::store::Store;
use crate::wait::wait_until;
use crate::watchdog::WatchdogDevice;
use crate::writer::{Target, Writer};
use crate::{citus, health, logs, patroni, sql};

/// The store of a test cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreKind {
    /// The agents' own Raft group.
    Embedded,
    /// A three-member etcd, through version 2 of its API.
    Etcd,
    /// A three-member etcd, through version 3 of its API.
    Etcd3,
    /// Three Consul servers.
    Consul,
    /// Three ZooKeeper servers.
    Zookeeper,
    /// The API server of Kubernetes, with the state in Endpoints.
    Endpoints,
    /// The API server of Kubernetes, with the state in ConfigMaps.
    ConfigMaps,
}

impl StoreKind {
    const ALL: [Self; 7] = [
        Self::Embedded,
        Self::Etcd,
        Self::Etcd3,
        Self::Consul,
        Self::Zookeeper,
        Self::Endpoints,
        Self::ConfigMaps,
    ];

    /// The section of an agent's configuration that names the store.
    pub fn section_name(self) -> &'static str {
        match self {
            Self::Embedded => "raft",
            Self::Etcd => "etcd",
            Self::Etcd3 => "etcd3",
            Self::Consul => "consul",
            Self::Zookeeper => "zookeeper",
            Self::Endpoints | Self::ConfigMaps => "kubernetes",
        }
    }

    /// Returns the first kind that uses this configuration section.
    pub fn of_section(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.section_name() == name)
    }
}

/// The implementation of an agent or a command-line tool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Implementation {
    Primacy,
    /// Python's Patroni.
    Patroni,
}

/// The mechanism that replaces a lost leader. Unless a scenario names one, the speed of the machine decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failover {
    /// The standbys wait until the lease has expired.
    Lease,
    /// The standbys depose the leader. [`ClusterBuilder::start`] waits until they may.
    Fast,
}

#[derive(Debug, Clone, Copy)]
pub struct Timing {
    pub ttl: Duration,
    pub loop_wait: Duration,
    pub retry_timeout: Duration,
}

impl Timing {
    /// Returns the shortest timing for the store, because tests wait for leases to expire. 20 seconds is Patroni's minimum `ttl` and twice
    /// Consul's minimum. Neither limit applies to the embedded store.
    fn shortest(store: StoreKind) -> Self {
        let (ttl, loop_wait, retry_timeout) = match store {
            StoreKind::Embedded => (8, 2, 2),
            _ => (20, 5, 5),
        };
        Self {
            ttl: Duration::from_secs(ttl),
            loop_wait: Duration::from_secs(loop_wait),
            retry_timeout: Duration::from_secs(retry_timeout),
        }
    }

    /// Returns the maximum time for a failover: lease expiry, one pass, the leader race, promotion, and a margin for a busy machine.
    pub fn failover(self) -> Duration {
        self.ttl + self.loop_wait + self.retry_timeout + Duration::from_secs(20)
    }

    /// Returns the maximum time until all standbys stream after a fault: a failover, a rewind or base backup, and passes to publish states.
    pub fn recovery(self) -> Duration {
        self.failover() + 3 * self.loop_wait + Duration::from_secs(45)
    }
}

#[derive(Debug)]
pub struct ClusterBuilder {
    store: StoreKind,
    timing: Timing,
    failover: Option<Failover>,
    executable: PathBuf,
    members: usize,
    names: Vec<String>,
    directories: Vec<String>,
    dynamic: Map<String, Value>,
    merged: Vec<(String, Value)>,
    tags: Vec<(usize, Value)>,
    bootstrap: Map<String, Value>,
    postgresql: Map<String, Value>,
    replaced_names: bool,
    patroni: Vec<usize>,
    on_network: bool,
    listen_everywhere: bool,
    with_certificates: bool,
    encrypted_store: bool,
    disk_megabytes: Option<u32>,
    has_ext4_disks: bool,
    store_on_disks: bool,
    store_apart: bool,
    witness: bool,
    is_steady: bool,
    founders: Option<usize>,
    citus: Option<(String, Vec<u32>)>,
}

impl ClusterBuilder {
    pub fn store(&self) -> StoreKind {
        self.store
    }

    /// Shortens the waits for base backups and for the next pass. Benchmarks must not use it.
    pub fn with_short_waits(mut self) -> Self {
        self.timing.loop_wait = Duration::from_secs(2);
        self.postgresql("basebackup", json!([{"checkpoint": "fast"}, "no-sync"]))
    }

    /// Lets the cluster ride out the stalls of a busy machine. Only for scenarios that lose no host, and test no false alarm.
    pub fn steady(mut self) -> Self {
        self.is_steady = true;
        self.timing.ttl = Duration::from_secs(30);
        self.timing.retry_timeout = Duration::from_secs(10);
        self.dynamic("primary_silence_timeout", json!(6))
    }

    pub fn failover(mut self, failover: Failover) -> Self {
        self.failover = Some(failover);
        match failover {
            Failover::Lease => self.dynamic("primary_silence_timeout", json!(0)),
            Failover::Fast => self,
        }
    }

    /// Builds a Citus cluster that distributes `database`. `groups` has each member's group number.
    pub fn citus(mut self, database: &str, groups: &[u32]) -> Self {
        self.members = groups.len();
        self.citus = Some((database.to_owned(), groups.to_vec()));
        self
    }

    /// Adds a member to the embedded store that has no PostgreSQL.
    pub fn witness(mut self) -> Self {
        self.witness = true;
        self
    }

    /// Starts the embedded store with only the first `founders` members. The others can be added later.
    pub fn founders(mut self, founders: usize) -> Self {
        self.founders = Some(founders);
        self
    }

    /// Gives every member a disk of this size, for everything that it writes, logs and embedded store included.
    pub fn disks(mut self, megabytes: u32) -> Self {
        self.disk_megabytes = Some(megabytes);
        self
    }

    /// Like [`Self::disks`], with disks that can also become read-only.
    pub fn ext4_disks(mut self, megabytes: u32) -> Self {
        self.has_ext4_disks = true;
        self.disks(megabytes)
    }

    /// Puts the data of each store server on a disk that can hang. For the embedded store, the disks are in [`TestCluster::disks`].
    pub fn store_on_disks(mut self) -> Self {
        self.store_on_disks = true;
        self
    }

    /// Runs each member and its part of the store in a separate network namespace, so that tests can partition them.
    pub fn on_network(mut self) -> Self {
        self.on_network = true;
        self
    }

    /// Makes every server listen on all addresses, including ones that its machine gets later.
    pub fn listen_everywhere(mut self) -> Self {
        self.listen_everywhere = true;
        self
    }

    /// Enables HTTPS and requires client certificates on every REST API.
    pub fn with_certificates(mut self) -> Self {
        self.with_certificates = true;
        self
    }

    /// Encrypts the connections of the embedded store.
    pub fn encrypted_store(mut self) -> Self {
        self.encrypted_store = true;
        self
    }

    /// Runs the executable as `patroni` and `patronictl`, with their command lines.
    pub fn by_replaced_names(mut self) -> Self {
        self.replaced_names = true;
        self
    }

    /// The number of members, three by default, `pg1` and so on.
    pub fn members(mut self, members: usize) -> Self {
        self.members = members;
        self
    }

    /// The members' names, instead of `pg1` and so on.
    pub fn names(mut self, names: &[&str]) -> Self {
        self.members = names.len();
        self.names = names.iter().map(|name| (*name).to_owned()).collect();
        self
    }

    /// The names of the directories that contain the members' files, instead of `pg1` and so on.
    pub fn directories(mut self, directories: &[&str]) -> Self {
        self.directories = directories.iter().map(|name| (*name).to_owned()).collect();
        self
    }

    /// The store is etcd, with all its servers on one more machine. [`TestCluster::delay_store`] then delays only its clients.
    pub fn store_apart(mut self) -> Self {
        self.store_apart = true;
        self.on_network()
    }

    /// Sets a top-level key of `bootstrap.dcs`.
    pub fn dynamic(mut self, key: &str, value: Value) -> Self {
        self.dynamic.insert(key.to_owned(), value);
        self
    }

    /// Merges a value into `bootstrap.dcs` recursively, like a patch of the dynamic configuration.
    pub fn merge_dynamic(mut self, key: &str, value: &Value) -> Self {
        self.merged.push((key.to_owned(), value.clone()));
        self
    }

    /// The tags of one member.
    pub fn tags(mut self, member: usize, tags: Value) -> Self {
        self.tags.push((member, tags));
        self
    }

    /// Adds a key to `bootstrap` of every member. In its value, `{dir}` stands for the member's directory, and `{bin}` for that of
    /// PostgreSQL's programs.
    pub fn bootstrap(mut self, key: &str, value: Value) -> Self {
        self.bootstrap.insert(key.to_owned(), value);
        self
    }

    /// Adds a key to `postgresql` of every member, as [`Self::bootstrap`] does.
    pub fn postgresql(mut self, key: &str, value: Value) -> Self {
        self.postgresql.insert(key.to_owned(), value);
        self
    }

    /// These members run Python's Patroni.
    pub fn patroni(mut self, members: &[usize]) -> Self {
        self.patroni = members.to_vec();
        self
    }

    /// Starts the store and writes the members' configurations, but starts no agent.
    pub async fn prepare(self) -> Result<TestCluster> {
        let scratch = Scratch::new()?;
        let executable = install(&scratch, &self.executable)?;
        let timing = self.timing;
        let mut dynamic = settings::dynamic_configuration(
            timing.ttl.as_secs(),
            timing.loop_wait.as_secs(),
            timing.retry_timeout.as_secs(),
        );
        if let Value::Object(dynamic) = &mut dynamic {
            dynamic.extend(self.dynamic);
            for (key, value) in self.merged {
                merge(dynamic.entry(key).or_insert(Value::Null), value);
            }
        }
        let synchronous = dynamic["synchronous_mode"] != json!(false);
        let network = match self.on_network {
            true => Some(Network::new(self.members + usize::from(self.store_apart))?),
            false => None,
        };
        let clients = match &network {
            Some(network) => network.addresses(),
            None => "127.0.0.1/32".to_owned(),
        };
        let machines = (network.iter())
            .flat_map(|it| (0..it.machines()).map(|index| Some(it.machine(index).clone())));
        let addresses = Vec::from_iter(machines.chain([None]).map(|it| address_of(&it)));
        let certificates = match self.with_certificates {
            true => Some(Certificates::issue_for(&scratch, &addresses)?),
            false => None,
        };
        let store_certificates = match (&certificates, self.encrypted_store) {
            (_, false) => None,
            (Some(certificates), true) => Some(certificates.clone()),
            (None, true) => Some(Certificates::issue_for(&scratch, &addresses)?),
        };
        let restapi = certificates.as_ref().map(Certificates::restapi);
        let ctl = certificates.as_ref().map(Certificates::ctl);
        let (restapi, ctl) = (restapi.unwrap_or_default(), ctl.unwrap_or_default());
        let in_store = self.members + usize::from(self.witness);
        let is_embedded = self.store == StoreKind::Embedded;
        let mut store = match self.store_on_disks && !is_embedded {
            true => Store::start_on_disks(self.store).await?,
            false if self.store_apart => {
                let network = network
                    .as_ref()
                    .context("the store is apart only on a network")?;
                let machines = vec![Some(network.machine(self.members).clone()); 3];
                Store::Etcd3(EtcdCluster::run(machines, &[], false).await?)
            }
            false => Store::start(self.store, in_store, network.as_ref()).await?,
        };
        if let (Store::Embedded { founders, .. }, Some(first)) = (&mut store, self.founders) {
            *founders = first;
        }
        let environment = store.environment();
        let (agent, control, witness) = if self.replaced_names {
            let name = |name: &str| CommandLine::new(&executable.with_file_name(name), &[]);
            (
                name("patroni"),
                name("patronictl"),
                name("patroni_raft_controller"),
            )
        } else {
            let command = |arguments: &[&str]| CommandLine::new(&executable, arguments);
            (command(&["agent"]), command(&[]), command(&["witness"]))
        };
        let agent = agent.unless_set(programs::AGENT_COMMAND);
        let bin_dir = programs::postgresql_bin_dir()?;
        let bin_dir = match &self.citus {
            Some(_) => citus::postgresql_with_citus(&scratch, &bin_dir)?,
            None => bin_dir,
        };

        let (mut agents, mut disks) = (Vec::new(), Vec::new());
        for index in 0..self.members {
            let usual = format!("pg{}", index + 1);
            let dir = scratch
                .path()
                .join(self.directories.get(index).unwrap_or(&usual));
            let name = self.names.get(index).cloned().unwrap_or(usual);
            scratch.account().create_dir(&dir)?;
            store.admit(&name, index).await?;
            if let Some(megabytes) = self.disk_megabytes {
                disks.push(match self.has_ext4_disks {
                    true => Disk::mount_file(&dir, megabytes, scratch.account())?,
                    false => Disk::mount(&dir, megabytes, scratch.account())?,
                });
            }
            if self.store_on_disks && is_embedded {
                let data = [dir.join("raft")];
                disks.extend(Disk::mount_for_servers(&data, scratch.account())?);
            }
            let machine = network
                .as_ref()
                .map(|network| network.machine(index).clone());
            let (postgres_port, rest_port) = (free_port(&machine)?, free_port(&machine)?);
            let listen = match self.listen_everywhere {
                true => "*".to_owned(),
                false => address_of(&machine).to_string(),
            };
            let none = json!({});
            let tags = self
                .tags
                .iter()
                .find(|(member, _)| *member == index)
                .map_or(&none, |(_, tags)| tags);
            let mut section = store.section(index, &dir);
            if self.is_steady && is_embedded {
                merge(
                    &mut section,
                    json!({"append_entries_period": 0.4, "min_timeout": 1.5, "max_timeout": 2.5}),
                );
            }
            if let Some(certificates) = &store_certificates {
                merge(&mut section, Value::Object(certificates.raft()));
            }
            let mut text = settings::agent_yaml(&MemberSettings {
                name: &name,
                host: address_of(&machine),
                listen: &listen,
                clients: &clients,
                postgres_port,
                rest_port,
                dir: &dir,
                socket_dir: scratch.path(),
                bin_dir: &bin_dir,
                store: (store.kind().section_name(), &section),
                dynamic: &dynamic,
                restapi: &restapi,
                ctl: &ctl,
                bootstrap: &self.bootstrap,
                postgresql: &self.postgresql,
                tags,
                needs_sync: self.has_ext4_disks,
            });
            if let Some((database, groups)) = &self.citus {
                let section = json!({"database": database, "group": groups[index]});
                text.push_str(&format!("citus: {section}\n"));
            }
            let config = dir.join("agent.yml");
            scratch.account().write(&config, &text)?;
            let ports = (postgres_port, rest_port);
            let mut member = Agent::new(&name, &dir, &config, ports, machine, &agent);
            for (name, value) in &environment {
                member.set_variable(name, value);
            }
            agents.push(member.with_certificates(certificates.as_ref()));
        }
        let witness = match self.witness {
            true => {
                let dir = scratch.path().join("witness");
                scratch.account().create_dir(&dir)?;
                let config = dir.join("witness.yml");
                let section = store.section(self.members, &dir);
                let text = format!("{}: {section}\n", store.kind().section_name());
                scratch.account().write(&config, &text)?;
                Some(Agent::new("witness", &dir, &config, (0, 0), None, &witness))
            }
            false => None,
        };
        let mut cluster = TestCluster {
            agents,
            witness,
            store,
            timing,
            synchronous,
            agent,
            control: control.unless_set(programs::CTL_COMMAND),
            executable,
            allows_failed_rewinds: false,
            passed: false,
            disks,
            certificates,
            scratch,
            network,
        };
        for member in self.patroni {
            cluster.run_by(member, Implementation::Patroni)?;
        }
        Ok(cluster)
    }

    /// Starts everything, waits until all members stream, and creates the ledger's table.
    pub async fn start(self) -> Result<TestCluster> {
        // scripts/flaky.py permits a second run only after this error.
        self.set_up().await.context("the set-up failed")
    }

    async fn set_up(self) -> Result<TestCluster> {
        let failover = self.failover;
        let mut cluster = self.prepare().await?;
        cluster.start_all()?;
        let leader = match failover {
            Some(Failover::Fast) => cluster.wait_fast_failover().await?,
            _ => cluster.wait_healthy().await?,
        };
        cluster.create_ledger(leader).await?;
        Ok(cluster)
    }
}

/// Merges objects recursively. Any other value in `more` replaces the existing one.
pub(crate) fn merge(own: &mut Value, more: Value) {
    match (own, more) {
        (Value::Object(own), Value::Object(more)) => {
            for (key, value) in more {
                merge(own.entry(key).or_insert(Value::Null), value);
            }
        }
        (own, more) => *own = more,
    }
}

/// Returns a command's standard output, or an error if the command failed.
fn succeeded(output: Output, arguments: &[&str]) -> Result<String> {
    let (stdout, stderr) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    ensure!(
        output.status.success(),
        "`{}` ended with {}: {stdout}{stderr}",
        arguments.join(" "),
        output.status
    );
    Ok(stdout.into_owned())
}

/// Installs the executable, with links for Patroni's names, where the unprivileged account can run it.
fn install(scratch: &Scratch, executable: &Path) -> Result<PathBuf> {
    let bin = scratch.path().join("bin");
    scratch.account().create_dir(&bin)?;
    let installed = bin.join("primacy");
    scratch.account().install(executable, &installed)?;
    for name in ["patroni", "patronictl", "patroni_raft_controller"] {
        std::os::unix::fs::symlink(&installed, bin.join(name))?;
    }
    Ok(installed)
}

/// A cluster under test. Prints the ends of its logs if it is dropped before [`TestCluster::finish`] succeeds.
#[derive(Debug)]
pub struct TestCluster {
    pub agents: Vec<Agent>,
    /// The member of the store that has no PostgreSQL, if there is one.
    pub witness: Option<Agent>,
    pub store: Store,
    pub timing: Timing,
    /// The project's executable, where the unprivileged account can run it.
    pub executable: PathBuf,
    /// True if the cluster started in synchronous mode. It is then healthy only with a synchronous standby.
    pub synchronous: bool,
    /// Lets [`Self::finish`] accept a new copy in place of a failed rewind.
    pub allows_failed_rewinds: bool,
    agent: CommandLine,
    control: CommandLine,
    passed: bool,
    /// The members' separate disks, if any.
    pub disks: Vec<Disk>,
    /// The certificates of the REST APIs, if they use TLS.
    pub certificates: Option<Certificates>,
    // Dropped after the fields above, whose destructors need the directory.
    scratch: Scratch,
    // Dropped after `scratch`, which kills the processes in the namespaces.
    network: Option<Network>,
}

impl TestCluster {
    pub fn builder(store: StoreKind, executable: impl Into<PathBuf>) -> ClusterBuilder {
        ClusterBuilder {
            store,
            timing: Timing::shortest(store),
            failover: None,
            executable: executable.into(),
            members: 3,
            names: Vec::new(),
            directories: Vec::new(),
            dynamic: Map::new(),
            merged: Vec::new(),
            tags: Vec::new(),
            bootstrap: Map::new(),
            postgresql: Map::new(),
            replaced_names: false,
            patroni: Vec::new(),
            on_network: false,
            listen_everywhere: false,
            with_certificates: false,
            encrypted_store: false,
            disk_megabytes: None,
            has_ext4_disks: false,
            store_on_disks: false,
            store_apart: false,
            witness: false,
            is_steady: false,
            founders: None,
            citus: None,
        }
    }

    pub fn scratch(&self) -> &Scratch {
        &self.scratch
    }

    /// The network that the members are on.
    ///
    /// # Errors
    /// The cluster was not made [`ClusterBuilder::on_network`].
    pub fn network(&self) -> Result<&Network> {
        self.network.as_ref().context("the cluster has no network")
    }

    /// The ports that servers and agents listen at, of all members.
    pub fn member_ports(&self) -> Vec<u16> {
        let ports = |agent: &Agent| [agent.postgres_port, agent.rest_port];
        self.agents.iter().flat_map(ports).collect()
    }

    /// Sets the implementation for future starts of the member's agent.
    pub fn run_by(&mut self, member: usize, implementation: Implementation) -> Result<()> {
        let command = match implementation {
            Implementation::Primacy => self.agent.clone(),
            Implementation::Patroni => patroni::agent()?,
        };
        self.agents[member].run_by(&command);
        Ok(())
    }

    pub fn witness(&mut self) -> Result<&mut Agent> {
        self.witness.as_mut().context("the cluster has no witness")
    }

    /// Gives a member a watchdog device, from its agent's next start on.
    pub fn plug_watchdog_into(&mut self, member: usize) -> Result<WatchdogDevice> {
        WatchdogDevice::plug_into(&mut self.agents[member], &self.scratch)
    }

    pub fn start_agent(&mut self, member: usize) -> Result<()> {
        self.agents[member].start(&self.scratch)
    }

    pub fn start_witness(&mut self) -> Result<()> {
        match &mut self.witness {
            Some(witness) => witness.start(&self.scratch),
            None => Ok(()),
        }
    }

    /// Starts all agents that do not run, and the witness.
    pub fn start_all(&mut self) -> Result<()> {
        let all = self.agents.iter_mut().chain(&mut self.witness);
        for agent in all.filter(|agent| agent.pid().is_none()) {
            agent.start(&self.scratch)?;
        }
        Ok(())
    }

    /// Delays each packet to and from a store that is [apart](ClusterBuilder::store_apart).
    pub fn delay_store(&self, delay: Duration) -> Result<()> {
        self.network()?
            .delay(self.agents.len(), delay, &self.store.ports())
    }

    /// The other members' indices.
    pub fn others(&self, member: usize) -> Vec<usize> {
        (0..self.agents.len())
            .filter(|other| *other != member)
            .collect()
    }

    /// Returns the member whose agent reports that it is the primary.
    ///
    /// # Errors
    /// There is not exactly one such member.
    pub async fn leader(&self) -> Result<usize> {
        let mut leaders = Vec::new();
        for (index, agent) in self.agents.iter().enumerate() {
            if agent
                .check("/primary")
                .await
                .is_ok_and(|status| status == 200)
            {
                leaders.push(index);
            }
        }
        match leaders[..] {
            [leader] => Ok(leader),
            [] => bail!("no member is the primary"),
            _ => bail!("members {leaders:?} (from 0) all are the primary"),
        }
    }

    /// Waits for a primary other than `old` that has ended its recovery.
    pub async fn wait_new_leader(&self, old: usize) -> Result<usize> {
        self.wait_leader_other_than(old, self.timing.failover())
            .await
    }

    /// As [`Self::wait_new_leader`], with a deadline of its own.
    pub async fn wait_leader_other_than(&self, old: usize, within: Duration) -> Result<usize> {
        wait_until(
            &format!("a leader other than {}", self.agents[old].name),
            within,
            async || {
                for index in self.others(old) {
                    let agent = &self.agents[index];
                    if agent
                        .check("/primary")
                        .await
                        .is_ok_and(|status| status == 200)
                    {
                        let recovering =
                            sql::text(agent.postgres_port, "select pg_is_in_recovery()::text")
                                .await?;
                        ensure!(
                            recovering == "false",
                            "{} has the lock, but is in recovery",
                            agent.name
                        );
                        return Ok(index);
                    }
                }
                Err(anyhow!("none"))
            },
        )
        .await
    }

    /// Waits until the cluster is ready for the next fault, and returns its leader. All standbys stream from the leader, and their agents
    /// have seen that. In synchronous mode, `/sync` and PostgreSQL name the same standbys.
    pub async fn wait_healthy(&self) -> Result<usize> {
        wait_until(
            "one primary and all others streaming",
            self.timing.recovery(),
            || health::check(self),
        )
        .await
    }

    /// Tests once what [`Self::wait_healthy`] waits for.
    pub async fn healthy_leader(&self) -> Result<usize> {
        health::check(self).await
    }

    /// Like [`Self::wait_healthy`], until the same member has led for `ttl`. No agent is new then, and a short lease has begun.
    pub async fn wait_fast_failover(&self) -> Result<usize> {
        let seen = Cell::new((self.wait_healthy().await?, Instant::now()));
        let within = self.timing.recovery();
        wait_until("a leader that has led for ttl", within, async || {
            let (leader, (before, since)) = (self.leader().await?, seen.get());
            if leader != before {
                seen.set((leader, Instant::now()));
            }
            ensure!(leader == before && since.elapsed() >= self.timing.ttl);
            health::check(self).await
        })
        .await
    }

    /// Makes the synchronous standby the leader, and returns it when the cluster is healthy again.
    pub async fn switch_over(&self) -> Result<usize> {
        let old = self.wait_healthy().await?;
        let candidate = &self.agents[self.synchronous_standby().await?].name;
        self.control_ok(&["switchover", "--candidate", candidate, "--force"])
            .await?;
        self.wait_new_leader(old).await?;
        self.wait_healthy().await
    }

    /// Waits until the store lists a synchronous standby, and returns it. There is none while the leader replaces one with another.
    pub async fn synchronous_standby(&self) -> Result<usize> {
        wait_until(
            "a synchronous standby",
            self.timing.recovery(),
            async || {
                let document = self.agents[self.leader().await?].get("/cluster").await?;
                let is_standby = |agent: &Agent| {
                    let mut members = document["members"].as_array().into_iter().flatten();
                    members.any(|member| {
                        member["name"] == *agent.name && member["role"] == "sync_standby"
                    })
                };
                let standby = self.agents.iter().position(is_standby);
                standby.with_context(|| format!("none in {document}"))
            },
        )
        .await
    }

    /// Kills a majority of the store's members, without touching the leader's agent or any server.
    pub async fn take_quorum_away(&mut self, leader: usize) -> Result<()> {
        if let Store::Embedded { .. } = self.store {
            for member in self.others(leader) {
                self.agents[member].sigkill().await?;
            }
            return Ok(());
        }
        let servers = self.store.servers()?;
        let majority = servers.data_dirs().len() / 2 + 1;
        (0..majority).try_for_each(|server| servers.kill(server))
    }

    /// Starts what [`Self::take_quorum_away`] killed.
    pub async fn give_quorum_back(&mut self) -> Result<()> {
        match &self.store {
            Store::Embedded { .. } => self.start_all(),
            store => store.start_again().await,
        }
    }

    pub async fn create_ledger(&self, leader: usize) -> Result<()> {
        sql::execute(self.agents[leader].postgres_port, ledger::CREATE_TABLE).await
    }

    /// Starts a writer that follows the primary, and waits for its first commits.
    pub async fn writer(&self) -> Result<Writer> {
        let members = self
            .agents
            .iter()
            .map(|agent| (agent.rest_port, agent.postgres_port))
            .collect();
        let writer = Writer::slow(0, Target::Primary(members));
        writer.wait_progress(self.timing.failover()).await?;
        Ok(writer)
    }

    /// Starts one writer per member, which keeps trying to write regardless of the member's role.
    pub fn direct_writers(&self) -> Vec<Writer> {
        (1..)
            .zip(&self.agents)
            .map(|(number, agent)| Writer::start(number, Target::Server(agent.postgres_port)))
            .collect()
    }

    /// Runs an operator's command, such as `["list", "-f", "json"]`, with the configuration of the first member.
    pub async fn control(&self, arguments: &[&str]) -> Result<Output> {
        self.run_control(&self.control, arguments).await
    }

    /// As [`Self::control_ok`], with the command of this implementation.
    pub async fn control_by(
        &self,
        implementation: Implementation,
        arguments: &[&str],
    ) -> Result<String> {
        let control = match implementation {
            Implementation::Primacy => self.control.clone(),
            Implementation::Patroni => patroni::control()?,
        };
        succeeded(self.run_control(&control, arguments).await?, arguments)
    }

    /// Returns a command of the command line that can run repeatedly, and does not borrow the cluster.
    pub fn control_command(&self, arguments: &[&str]) -> tokio::process::Command {
        self.command_of(&self.control, arguments)
    }

    fn command_of(&self, control: &CommandLine, arguments: &[&str]) -> tokio::process::Command {
        let mut command = self.scratch.command(&control.program);
        command
            .args(&control.arguments)
            .envs(self.store.environment())
            .arg("-c")
            .arg(&self.agents[0].config)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut command = tokio::process::Command::from(command);
        command.kill_on_drop(true);
        command
    }

    async fn run_control(&self, control: &CommandLine, arguments: &[&str]) -> Result<Output> {
        let mut command = self.command_of(control, arguments);
        let output = tokio::time::timeout(Duration::from_secs(150), command.output())
            .await
            .map_err(|_| anyhow!("`{}` did not end", arguments.join(" ")))?
            .with_context(|| format!("cannot run {}", control.program.display()))?;
        Ok(output)
    }

    /// As [`Self::control`], for a command that must succeed; returns what it printed.
    pub async fn control_ok(&self, arguments: &[&str]) -> Result<String> {
        succeeded(self.control(arguments).await?, arguments)
    }

    /// Waits until `list` agrees with SQL. `list` lags until the members publish their states.
    pub async fn wait_list_true(&self) -> Result<()> {
        let within = 3 * self.timing.loop_wait + Duration::from_secs(15);
        wait_until("`list` to agree with SQL", within, async || {
            let listed = self.control_ok(&["list", "-f", "json", SCOPE]).await?;
            let rows = serde_json::from_str(&listed)
                .with_context(|| format!("`list -f json` printed {listed:?}"))?;
            health::check_list(self, &rows).await
        })
        .await
    }

    /// Stops the writers and merges their ledgers.
    pub async fn collect(writers: impl IntoIterator<Item = Writer>) -> Result<Ledger> {
        let mut ledger = Ledger::default();
        for writer in writers {
            ledger.merge(writer.stop().await?);
        }
        Ok(ledger)
    }

    /// Checks the invariants of every scenario: the cluster is healthy, no acknowledged commit is lost, two servers never accepted writes
    /// at the same time, `list` is correct, no agent has panicked, and no copy has replaced a failed rewind.
    pub async fn finish(mut self, mut ledger: Ledger) -> Result<()> {
        let leader = self.wait_healthy().await?;
        ensure!(!ledger.acknowledged.is_empty(), "the writers wrote nothing");
        ledger
            .verify_durable(self.agents[leader].postgres_port)
            .await?;
        ledger.remove_late_acknowledgements();
        ledger.verify_single_writer()?;
        self.wait_list_true().await?;
        for agent in self.agents.iter().filter(|_| !self.allows_failed_rewinds) {
            if let Some(error) = logs::replaced_rewind(&agent.log()) {
                bail!(
                    "{} needed a new copy, because pg_rewind failed: {error}",
                    agent.name
                );
            }
        }
        self.ensure_no_panic()?;
        println!(
            "{} commits acknowledged, {} unknown, longest outage {:?}",
            ledger.acknowledged.len(),
            ledger.unknown.len(),
            ledger.longest_outage()
        );
        self.passed = true;
        Ok(())
    }

    /// Marks the test as passed, for scenarios that do not end with a healthy cluster.
    ///
    /// # Panics
    /// An agent has panicked.
    pub fn pass(mut self) {
        let result = self.ensure_no_panic();
        assert!(result.is_ok(), "{result:?}");
        self.passed = true;
    }

    fn ensure_no_panic(&self) -> Result<()> {
        for agent in self.agents.iter().chain(&self.witness) {
            if let Some(line) = logs::panic(&agent.log()) {
                bail!("{} had an internal error: {line}", agent.name);
            }
        }
        Ok(())
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if self.passed {
            return;
        }
        // The panic may be older than the end of the log.
        if let Err(error) = self.ensure_no_panic() {
            eprintln!("{error}");
        }
        for agent in &self.agents {
            for (log, lines) in [
                (agent.log_file(), 120),
                (agent.dir.join("log/postgresql.log"), 30),
            ] {
                let text = std::fs::read(&log).unwrap_or_default();
                let text = String::from_utf8_lossy(&text);
                let all: Vec<&str> = text.lines().collect();
                eprintln!("--- {} ({} lines)", log.display(), all.len());
                for line in &all[all.len().saturating_sub(lines)..] {
                    eprintln!("{line}");
                }
            }
        }
    }
}
