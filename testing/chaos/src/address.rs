//! Gives the members callbacks that move a virtual IP address, and checks who has it. A file outside each member's disk stands for it.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use primacy_testkit::{Agent, TestCluster, wait_until};
use serde_json::{Value, json};

use crate::clock;

/// Time between two looks at the hosts.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// Time beyond two loops for the address to settle, so that an overlap that lasts is reported as such.
const SETTLING_MARGIN: Duration = Duration::from_secs(1);

/// The manual's recipe. Its output goes to the agent's log.
const SCRIPT: &str = r#"#!/bin/sh
if [ "$1" != on_stop ] && [ "$2" = primary ]; then : > "$0.address"; else rm -f "$0.address"; fi
echo "$(date '+%F %T,%3N') the callback has run: $1 $2"
"#;

/// Watches the hosts until it is dropped.
pub(crate) struct Address(Arc<Mutex<Watch>>);

struct Watch {
    hosts: Vec<Host>,
    /// Since when several hosts with running agents have the address.
    shared_since: Option<Instant>,
    longest_overlap: Duration,
    /// The hosts and the start of the longest overlap.
    description: String,
}

struct Host {
    member: usize,
    name: String,
    file: PathBuf,
    has_running_agent: bool,
}

/// Returns the value of `postgresql.callbacks`.
pub(crate) fn callbacks() -> Value {
    let script = "{dir}.callback";
    json!({"on_start": script, "on_stop": script, "on_role_change": script})
}

/// Takes the address from a host that has lost its power.
pub(crate) fn lose(agent: &Agent) {
    let _ = fs::remove_file(file(agent));
}

fn file(agent: &Agent) -> PathBuf {
    agent.dir.with_extension("callback.address")
}

impl Address {
    /// Installs the scripts, and watches all members except the one that runs Patroni.
    pub(crate) fn watch(cluster: &TestCluster, patroni: Option<usize>) -> Result<Self> {
        let mut hosts = Vec::new();
        for (member, agent) in cluster.agents.iter().enumerate() {
            let script = agent.dir.with_extension("callback");
            fs::write(&script, SCRIPT)?;
            fs::set_permissions(&script, Permissions::from_mode(0o755))?;
            hosts.extend((patroni != Some(member)).then(|| Host {
                member,
                name: agent.name.clone(),
                file: file(agent),
                has_running_agent: true,
            }));
        }
        let address = Address(Arc::new(Mutex::new(Watch {
            hosts,
            shared_since: None,
            longest_overlap: Duration::ZERO,
            description: String::new(),
        })));
        let watch = Arc::downgrade(&address.0);
        std::thread::spawn(move || {
            while let Some(watch) = watch.upgrade() {
                Address(watch).lock().sample();
                std::thread::sleep(SAMPLE_INTERVAL);
            }
        });
        Ok(address)
    }

    /// Records whose agents run. An agent that is down, frozen, or starved cannot release the address.
    pub(crate) fn set_running(&self, is_running: impl Fn(usize) -> bool) {
        for host in &mut self.lock().hosts {
            host.has_running_agent = is_running(host.member);
        }
    }

    /// Waits until exactly the leader has the address. Fails if two hosts have ever shared it for longer than two loops.
    pub(crate) async fn verify(&self, cluster: &TestCluster, leader: usize) -> Result<()> {
        let limit = 2 * cluster.timing.loop_wait;
        let what = format!("only {} to have the address", cluster.agents[leader].name);
        let settled = wait_until(&what, limit + SETTLING_MARGIN, async || {
            for host in &self.lock().hosts {
                let (name, has_it) = (&host.name, host.file.exists());
                let verb = if has_it { "has" } else { "lacks" };
                ensure!(has_it == (host.member == leader), "{name} {verb} it");
            }
            Ok(())
        })
        .await;
        let watch = self.lock();
        ensure!(
            watch.longest_overlap <= limit,
            "{} for {:.1} s, while their agents ran",
            watch.description,
            watch.longest_overlap.as_secs_f64()
        );
        settled
    }

    pub(crate) fn longest_overlap(&self) -> Duration {
        self.lock().longest_overlap
    }

    fn lock(&self) -> MutexGuard<'_, Watch> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Watch {
    fn sample(&mut self) {
        let holders = (self.hosts.iter()).filter(|it| it.has_running_agent && it.file.exists());
        let names = Vec::from_iter(holders.map(|it| it.name.as_str()));
        let since = self.shared_since.unwrap_or_else(Instant::now);
        self.shared_since = (names.len() > 1).then_some(since);
        if self.shared_since.is_some() && since.elapsed() > self.longest_overlap {
            self.longest_overlap = since.elapsed();
            let (names, since) = (names.join(" and "), clock(since));
            self.description = format!("{names} had the address from {since}");
        }
    }
}
