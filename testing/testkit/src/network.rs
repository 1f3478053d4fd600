//! A test network that can be partitioned. Each machine is a network namespace, and a bridge connects them.
//!
//! The bridge has its own namespace, so the host's firewall does not apply, and deleting the namespaces removes the whole network.
//! Partitions never affect the test itself: it reaches a machine's port at the same port of 127.0.0.1 ([`free_port`]).
//!
//! A cut is a firewall rule on the receiver that drops packets silently. With a one-way cut, requests arrive but responses are lost.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::unistd::Pid;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinSet;

use crate::ports;

const LEASES: &str = "/tmp/primacy-test-networks";
/// Joins two interfaces in the place of the bridge. Not every kernel can delay packets itself.
const DELAY: &str = include_str!("delay.py");
/// Marks the test's own packets, which have the same address as those of a router.
const OWN_DSCP: u8 = 8;
/// Ends a firewall rule that affects only new connections.
const DROP_NEW: &str = " tcp flags & (syn|ack) == syn drop";
/// Where `ip netns` keeps its names.
const NAMESPACES: &str = "/run/netns";

/// The networks of this process, for the cleanup after a signal.
static LIVE: Mutex<Vec<u8>> = Mutex::new(Vec::new());

/// A network of machines, removed on drop. The processes on its machines must have exited by then.
#[derive(Debug)]
pub struct Network {
    number: u8,
    machines: Vec<Machine>,
    /// The processes that delay packets, with their machine indices.
    delays: Mutex<Vec<(usize, Child)>>,
    _lease: File,
}

#[derive(Debug, Clone)]
pub struct Machine {
    pub address: Ipv4Addr,
    pub(crate) namespace: PathBuf,
    /// The tasks that forward the test's connections to this machine.
    forwarders: Arc<Mutex<JoinSet<()>>>,
}

/// Packets that one machine drops from another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// `None` for the programs beside the test, such as a router.
    pub from: Option<usize>,
    pub to: usize,
    /// Limits the loss to TCP packets from or to these ports.
    pub ports: Option<Vec<u16>>,
    pub percent: u8,
    /// Limits the loss to the packets that open a connection, as a stateful firewall does.
    pub spares_open_connections: bool,
}

impl Network {
    /// # Errors
    /// The test does not run as root, or `ip` and `nft` (iproute2, nftables) are not installed.
    pub fn new(machines: usize) -> Result<Self> {
        crate::account::require_root()?;
        let (number, lease) = lease()?;
        // A killed test may have left a network with this number.
        remove(number);
        live().push(number);
        let name = |machine: usize| format!("{}{machine}", prefix(number));
        let machine = |index: usize| -> Result<Machine> {
            Ok(Machine {
                address: Ipv4Addr::new(198, 18, number, u8::try_from(index + 1)?),
                namespace: Path::new(NAMESPACES).join(name(index + 1)),
                forwarders: Arc::default(),
            })
        };
        // From here on, its destructor cleans up.
        let network = Self {
            number,
            machines: (0..machines).map(machine).collect::<Result<_>>()?,
            delays: Mutex::default(),
            _lease: lease,
        };

        let (hub, link) = (format!("{}hub", prefix(number)), link(number));
        ip(&format!("netns add {hub}"))?;
        ip(&format!("-n {hub} link add bridge type bridge"))?;
        ip(&format!("-n {hub} link set bridge up"))?;
        ip(&format!(
            "link add {link} type veth peer name test netns {hub}"
        ))?;
        ip(&format!("-n {hub} link set test master bridge up"))?;
        let own = network.own_address();
        ip(&format!("address add {own}/24 dev {link}"))?;
        ip(&format!("link set {link} up"))?;
        for (index, machine) in (1..).zip(&network.machines) {
            let (name, address) = (name(index), machine.address);
            ip(&format!("netns add {name}"))?;
            ip(&format!("-n {name} link set lo up"))?;
            ip(&format!(
                "-n {hub} link add m{index} type veth peer name eth0 netns {name}"
            ))?;
            ip(&format!("-n {hub} link set m{index} master bridge up"))?;
            ip(&format!("-n {name} address add {address}/24 dev eth0"))?;
            ip(&format!("-n {name} link set eth0 up"))?;
            machine.filter(
                "add table ip cut\n\
                 add chain ip cut input { type filter hook input priority 0; }\n",
            )?;
        }
        Ok(network)
    }

    /// The machine of member `index`.
    pub fn machine(&self, index: usize) -> &Machine {
        &self.machines[index]
    }

    pub fn machines(&self) -> usize {
        self.machines.len()
    }

    /// Returns the subnet in CIDR notation.
    pub fn addresses(&self) -> String {
        format!("198.18.{}.0/24", self.number)
    }

    /// The address of the test's own machine.
    pub fn own_address(&self) -> Ipv4Addr {
        Ipv4Addr::new(198, 18, self.number, 254)
    }

    /// Returns an unassigned address for use as a virtual IP.
    pub fn free_address(&self) -> Ipv4Addr {
        Ipv4Addr::new(198, 18, self.number, 100)
    }

    /// Drops packets from `from` to `to`. If `ports` is given, drops only TCP packets from or to those ports.
    pub fn cut(&self, from: usize, to: usize, ports: Option<&[u16]>) -> Result<()> {
        self.machines[to].filter(&self.rules(Some(from), ports, 100))
    }

    /// Drops the packets that open a connection to a port of `to`, as a stateful firewall does. Without `from`, it affects the routers.
    pub fn drop_new_connections(&self, from: Option<usize>, to: usize, port: u16) -> Result<()> {
        let only = format!(" tcp dport {port}{DROP_NEW}");
        self.machines[to].filter(&self.rules(from, None, 100).replace(" drop", &only))
    }

    /// Replaces all cuts with `losses`. Each machine changes its rules in one step, so a cut that stays lets no packet through.
    pub fn set_losses(&self, losses: &[Loss]) -> Result<()> {
        for (index, machine) in self.machines.iter().enumerate() {
            let incoming = losses.iter().filter(|loss| loss.to == index);
            let rules = incoming.map(|it| {
                let rules = self.rules(it.from, it.ports.as_deref(), it.percent);
                match it.spares_open_connections {
                    true => rules.replace(" drop", DROP_NEW),
                    false => rules,
                }
            });
            let rules: String = rules.collect();
            machine.filter(&format!("flush chain ip cut input\n{rules}"))?;
        }
        Ok(())
    }

    /// Returns the firewall rules with which a receiver drops packets of `from`.
    fn rules(&self, from: Option<usize>, ports: Option<&[u16]>, percent: u8) -> String {
        let sender = match from {
            Some(from) => self.machines[from].address.to_string(),
            None => format!("{} ip dscp != {OWN_DSCP}", self.own_address()),
        };
        let share = match percent {
            100.. => String::new(),
            _ => format!("numgen random mod 100 < {percent}"),
        };
        let rule =
            |only: &str| format!("add rule ip cut input ip saddr {sender} {only} {share} drop\n");
        let Some(ports) = ports else { return rule("") };
        let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
        let ports = ports.join(", ");
        rule(&format!("tcp sport {{ {ports} }}")) + &rule(&format!("tcp dport {{ {ports} }}"))
    }

    /// Cuts a machine off from all others, in both directions: everything, or these ports.
    pub fn cut_off(&self, machine: usize, ports: Option<&[u16]>) -> Result<()> {
        self.mute(machine, ports)?;
        self.deafen(machine, ports)
    }

    /// Drops packets from this machine to the others.
    pub fn mute(&self, machine: usize, ports: Option<&[u16]>) -> Result<()> {
        let mut others = (0..self.machines.len()).filter(|other| *other != machine);
        others.try_for_each(|other| self.cut(machine, other, ports))
    }

    /// Drops packets from the other machines to this one.
    pub fn deafen(&self, machine: usize, ports: Option<&[u16]>) -> Result<()> {
        let mut others = (0..self.machines.len()).filter(|other| *other != machine);
        others.try_for_each(|other| self.cut(other, machine, ports))
    }

    /// Delays the machine's TCP packets from or to these ports, in both directions.
    ///
    /// # Errors
    /// The machine has a delay already, or Python is not installed.
    pub fn delay(&self, machine: usize, delay: Duration, ports: &[u16]) -> Result<()> {
        let hub = format!("{}hub", prefix(self.number));
        let link = format!("m{}", machine + 1);
        ip(&format!(
            "-n {hub} link add slow-{link} type veth peer name hub-{link}"
        ))?;
        ip(&format!("-n {hub} link set slow-{link} up"))?;
        ip(&format!("-n {hub} link set hub-{link} up"))?;
        let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
        // `ip netns exec` would copy all mounts, and so keep a failed disk in use across its host's reboot.
        let mut process = Command::new("nsenter")
            .arg(format!("--net={NAMESPACES}/{hub}"))
            .args(["--", "python3", "-c", DELAY])
            .args([&link, &format!("slow-{link}")])
            .args([delay.as_secs_f64().to_string(), ports.join(",")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run nsenter")?;
        // On a busy host, Python takes so long to start that the machine would look lost.
        let mut output = process.stdout.take().context("no output")?;
        self.delays().push((machine, process));
        std::io::Read::read_exact(&mut output, &mut [0]).context("the delay has not started")?;
        ip(&format!("-n {hub} link set {link} nomaster"))?;
        ip(&format!("-n {hub} link set hub-{link} master bridge"))
    }

    /// Ends all delays. Packets in flight are lost.
    pub fn end_delays(&self) -> Result<()> {
        let hub = format!("{}hub", prefix(self.number));
        for (machine, mut process) in std::mem::take(&mut *self.delays()) {
            let link = format!("m{}", machine + 1);
            // The process ends with its standard input.
            process.stdin.take();
            process.wait()?;
            ip(&format!("-n {hub} link delete slow-{link}"))?;
            ip(&format!("-n {hub} link set {link} master bridge"))?;
        }
        Ok(())
    }

    fn delays(&self) -> MutexGuard<'_, Vec<(usize, Child)>> {
        self.delays.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Limits each direction of a machine's link to this many bytes per second, or ends the limit.
    pub fn limit_rate(&self, machine: usize, rate: Option<u32>) -> Result<()> {
        let (prefix, number) = (prefix(self.number), machine + 1);
        for (namespace, link) in [
            ("hub".into(), format!("m{number}")),
            (number.to_string(), "eth0".into()),
        ] {
            let change = match rate {
                Some(rate) => {
                    format!("replace dev {link} root tbf rate {rate}bps burst 64k latency 50ms")
                }
                None => format!("delete dev {link} root"),
            };
            ip(&format!("netns exec {prefix}{namespace} tc qdisc {change}"))?;
        }
        Ok(())
    }

    /// Ends all cuts.
    pub fn heal(&self) -> Result<()> {
        self.set_losses(&[])
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        if let Err(error) = self.end_delays() {
            eprintln!("{error:#}");
        }
        remove(self.number);
        live().retain(|number| *number != self.number);
    }
}

impl Machine {
    /// Returns all live processes on this machine, including orphans and servers of the store.
    pub fn processes(&self) -> Result<BTreeSet<Pid>> {
        let identity = |path: &Path| path.metadata().map(|it| (it.dev(), it.ino()));
        let own = identity(&self.namespace)?;
        let entries = std::fs::read_dir("/proc")?.flatten();
        Ok(entries
            .filter(|entry| identity(&entry.path().join("ns/net")).is_ok_and(|it| it == own))
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .map(Pid::from_raw)
            .collect())
    }

    fn filter(&self, rules: &str) -> Result<()> {
        let mut nft = Command::new("nsenter")
            .arg(format!("--net={}", self.namespace.display()))
            .args(["--", "nft", "-f", "-"])
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("cannot run nsenter")?;
        let mut stdin = nft.stdin.take().context("nft has no input")?;
        stdin.write_all(rules.as_bytes())?;
        drop(stdin);
        let output = nft.wait_with_output()?;
        ensure!(
            output.status.success(),
            "nft (make setup installs nftables) refused {rules:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    /// Forwards connections from a port of 127.0.0.1 to the same port of this machine.
    fn forward(&self, port: u16) -> Result<()> {
        let listener = std::net::TcpListener::bind(("127.0.0.1", port))?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let address = self.address;
        let mut forwarders = self
            .forwarders
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        forwarders.spawn(async move {
            // Aborting this task drops the set, which closes the connections.
            let mut connections = JoinSet::new();
            while let Ok((mut client, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                connections.spawn(async move {
                    if let Ok(socket) = TcpSocket::new_v4()
                        && rustix::net::sockopt::set_ip_tos(&socket, OWN_DSCP << 2).is_ok()
                        && let Ok(mut server) = socket.connect((address, port).into()).await
                    {
                        let _ = client.set_nodelay(true);
                        let _ = server.set_nodelay(true);
                        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
                    }
                });
            }
        });
        Ok(())
    }
}

/// Returns a free port. If `machine` is given, forwards that port of 127.0.0.1 to it.
pub(crate) fn free_port(machine: &Option<Machine>) -> Result<u16> {
    let port = ports::free()?;
    if let Some(machine) = machine {
        machine.forward(port)?;
    }
    Ok(port)
}

pub(crate) fn address_of(machine: &Option<Machine>) -> Ipv4Addr {
    match machine {
        Some(machine) => machine.address,
        None => Ipv4Addr::LOCALHOST,
    }
}

/// Leases an unused network number. Its subnet is 198.18.NUMBER.0/24, from the block reserved for network tests.
fn lease() -> Result<(u8, File)> {
    for number in 0..=u8::MAX {
        if let Some(lease) = ports::lease(Path::new(LEASES), u16::from(number))? {
            return Ok((number, lease));
        }
    }
    bail!("all networks for tests are leased by running processes (see {LEASES})")
}

fn prefix(number: u8) -> String {
    format!("primacy-{number}-")
}

/// Returns the name of the host's interface to the bridge.
fn link(number: u8) -> String {
    format!("primacy{number}")
}

/// Removes a network, even an incomplete one.
fn remove(number: u8) {
    // If this fails, the link does not exist, or is deleted with its peer's namespace.
    let _ = ip(&format!("link delete {}", link(number)));
    let namespaces = std::fs::read_dir(NAMESPACES).into_iter().flatten();
    for namespace in namespaces.flatten() {
        let name = namespace.file_name();
        let Some(name) = name.to_str() else { continue };
        if name.starts_with(&prefix(number))
            && let Err(error) = ip(&format!("netns delete {name}"))
        {
            eprintln!("{error:#}");
        }
    }
}

/// Removes all networks of this process.
pub(crate) fn remove_live() {
    let numbers = live().clone();
    numbers.into_iter().for_each(remove);
}

fn live() -> MutexGuard<'static, Vec<u8>> {
    LIVE.lock().unwrap_or_else(PoisonError::into_inner)
}

fn ip(arguments: &str) -> Result<()> {
    let output = Command::new("ip")
        .args(arguments.split(' '))
        .output()
        .context("cannot run ip: install iproute2 (make setup)")?;
    ensure!(
        output.status.success(),
        "`ip {arguments}`: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
