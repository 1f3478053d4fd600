//! Tests the watchdog with a simulated device (`testing/testkit/src/watchdog.rs`).

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::watchdog::{DeviceEvent, Hardware};
use primacy_testkit::{Agent, StoreKind, TestCluster, WatchdogDevice, wait_until};
use serde_json::json;

/// Seconds between watchdog expiry and lease expiry. With these short leases, the default would leave too little time for a demotion.
const SAFETY_MARGIN: u64 = 2;
/// Seconds that a leader without a store has for its shutdown before the watchdog expires. A busy machine needs more than two.
const RETRY_TIMEOUT: u64 = 5;

/// Returns a `ttl` that lets a leader without a store finish its demotion before the watchdog expires.
fn ttl(store: StoreKind) -> u64 {
    match store {
        StoreKind::Embedded => 14,
        _ => 20,
    }
}

mod quick {
    use super::*;

    /// The watchdog is armed before promotion, pinged only on renewals, and stopped on pause or shutdown. If the agent is killed, it fires
    /// before the lease expires. A member without a usable device does not lead.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn only_a_member_with_its_required_watchdog_leads() -> Result<()> {
        let builder = crate::cluster(StoreKind::Embedded);
        let ttl = ttl(builder.store());
        let mut cluster = builder
            .dynamic("synchronous_mode", json!(false))
            .dynamic("ttl", json!(ttl))
            .dynamic("retry_timeout", json!(RETRY_TIMEOUT))
            .prepare()
            .await?;
        let mut devices = Vec::new();
        for member in 0..cluster.agents.len() {
            let device = cluster.plug_watchdog_into(member)?;
            require(&cluster, &cluster.agents[member], device.path())?;
            devices.push(device);
        }
        cluster.start_all()?;
        let first = cluster.wait_healthy().await?;
        let within = cluster.timing.failover();
        let timeout = u32::try_from(ttl - SAFETY_MARGIN)?;
        // After a late response from the store, the agent first sets the timeout to the rest of the lease.
        let activates = |events: &[DeviceEvent], standby| {
            events.starts_with(&[DeviceEvent::Open { standby }, DeviceEvent::GetSupport])
                && events.windows(3).any(|events| {
                    events
                        == [
                            DeviceEvent::SetTimeout(timeout),
                            DeviceEvent::GetTimeout,
                            DeviceEvent::Ping,
                        ]
                })
        };
        wait_until("pings", within, async || {
            let events = devices[first].log().events();
            let pings = events.ends_with(&[DeviceEvent::Ping; 2]);
            ensure!(pings && activates(&events, false), "{events:?}");
            Ok(())
        })
        .await?;
        for other in cluster.others(first) {
            let events = devices[other].log().events();
            ensure!(events.is_empty(), "a replica's device received {events:?}");
        }

        cluster.control_ok(&["pause", SCOPE, "--wait"]).await?;
        wait_stopped(&cluster, &devices[first]).await?;
        cluster.control_ok(&["resume", SCOPE, "--wait"]).await?;
        wait_until("the device to be set again", within, async || {
            let events = devices[first].log().events();
            let closed = events
                .iter()
                .rposition(|events| *events == DeviceEvent::Closed);
            let since = &events[closed.context("never closed")? + 1..];
            ensure!(activates(since, false), "{events:?}");
            Ok(())
        })
        .await?;

        // The timer keeps running without the agent. It must fire before the next leader opens its own device.
        cluster.agents[first].sigkill().await?;
        let second = cluster.wait_new_leader(first).await?;
        let (left, taken) = (devices[first].log(), devices[second].log());
        ensure!(
            left.events()
                .ends_with(&[DeviceEvent::LeftCounting, DeviceEvent::Reset]),
            "{left}"
        );
        let events = taken.events();
        ensure!(
            events.starts_with(&[DeviceEvent::Open { standby: true }, DeviceEvent::GetSupport]),
            "{taken}"
        );
        let (reset, opened) = (
            left.last(DeviceEvent::Reset),
            taken.last(DeviceEvent::Open { standby: true }),
        );
        ensure!(reset < opened, "the lease ended first:\n{left}{taken}");
        cluster.start_agent(first)?;
        ensure!(cluster.wait_healthy().await? == second);

        // One member loses its device. Another gets one whose timeout is too long and cannot be changed.
        let third = 3 - first - second;
        let missing = &cluster.agents[first];
        require(
            &cluster,
            missing,
            &devices[first].path().with_extension("gone"),
        )?;
        missing.sighup()?;
        devices[third].replace(Hardware {
            settable: false,
            ..Hardware::default()
        });
        wait_failed(&cluster, missing).await?;
        cluster.agents[second].sigterm(within).await?;
        let events = devices[second].log().events();
        ensure!(
            events.ends_with(&[DeviceEvent::MagicClose, DeviceEvent::Closed]),
            "{events:?}"
        );
        wait_until("the refusal to lead", within, async || {
            let journal = cluster.agents[third].get("/journal").await?.to_string();
            let refusal = "Not promoting self because watchdog could not be activated";
            ensure!(journal.contains(refusal), "{journal}");
            Ok(())
        })
        .await?;
        wait_failed(&cluster, &cluster.agents[third]).await?;
        let events = devices[third].log().events();
        let refused = [
            DeviceEvent::Open { standby: true },
            DeviceEvent::GetSupport,
            DeviceEvent::GetTimeout,
            DeviceEvent::MagicClose,
            DeviceEvent::Closed,
        ];
        let tries = events.chunks(refused.len());
        ensure!(
            tries.len() > 0 && tries.into_iter().all(|events| events == refused),
            "{events:?}"
        );
        cluster.start_agent(second)?;
        ensure!(cluster.wait_healthy().await? == second);

        // Without a quorum, only a renewal that is already in flight can cause another ping.
        cluster.take_quorum_away(second).await?;
        let before = pings(&devices[second]);
        wait_stopped(&cluster, &devices[second]).await?;
        let log = devices[second].log();
        ensure!(
            pings(&devices[second]) <= before + 1,
            "{before} pings:\n{log}"
        );
        ensure!(!log.events().contains(&DeviceEvent::Reset), "{log}");
        cluster.pass();
        Ok(())
    }
}

/// With the default timings, the device expires 25 s after the last renewal. Requests to a store that hangs must not outlast that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_hangs_causes_no_reset() -> Result<()> {
    let mut cluster = crate::cluster(StoreKind::Etcd3)
        .members(1)
        .dynamic("synchronous_mode", json!(false))
        .dynamic("failsafe_mode", json!(false))
        .dynamic("ttl", json!(30))
        .dynamic("loop_wait", json!(10))
        .dynamic("retry_timeout", json!(10))
        .prepare()
        .await?;
    let device = cluster.plug_watchdog_into(0)?;
    require_with_margin(&cluster, &cluster.agents[0], device.path(), 5)?;
    cluster.start_all()?;
    cluster.wait_healthy().await?;

    // A read that begins just before a renewal ends just before that fails, and the next one would take as long.
    let within = Duration::from_secs(60);
    wait_until("the end of a renewal interval", within, async || {
        let ping = device.log().last(DeviceEvent::Ping).context("no ping")?;
        ensure!(ping.elapsed().as_secs() == 8, "{:?}", ping.elapsed());
        Ok(())
    })
    .await?;
    let servers = cluster.store.servers()?;
    (0..servers.data_dirs().len()).for_each(|server| servers.freeze(server));
    cluster.agents[0].sighup()?;
    wait_until("the device to be closed", within, async || {
        let log = device.log();
        ensure!(log.last(DeviceEvent::Closed).is_some(), "{log}");
        Ok(())
    })
    .await?;
    let log = device.log();
    ensure!(!log.events().contains(&DeviceEvent::Reset), "{log}");
    cluster.pass();
    Ok(())
}

fn require(cluster: &TestCluster, agent: &Agent, device: &Path) -> Result<()> {
    require_with_margin(cluster, agent, device, SAFETY_MARGIN)
}

/// Sets the `watchdog` section, which must be the last one in the file.
fn require_with_margin(
    cluster: &TestCluster,
    agent: &Agent,
    device: &Path,
    margin: u64,
) -> Result<()> {
    let text = fs::read_to_string(&agent.config)?;
    let text = text.split("watchdog:").next().unwrap_or_default();
    let section = json!({"mode": "required", "device": device, "safety_margin": margin});
    cluster
        .scratch()
        .account()
        .write(&agent.config, &format!("{text}watchdog: {section}\n"))
}

/// Waits until the member reports `watchdog_failed`.
async fn wait_failed(cluster: &TestCluster, agent: &Agent) -> Result<()> {
    let within = cluster.timing.failover();
    wait_until("the device's failure to be reported", within, async || {
        let status = agent.get("/patroni").await?;
        ensure!(status["watchdog_failed"] == true, "{status}");
        Ok(())
    })
    .await
}

async fn wait_stopped(cluster: &TestCluster, device: &WatchdogDevice) -> Result<()> {
    let within = cluster.timing.failover();
    wait_until("the device to be stopped", within, async || {
        let events = device.log().events();
        let stopped = [DeviceEvent::MagicClose, DeviceEvent::Closed];
        ensure!(events.ends_with(&stopped), "{events:?}");
        Ok(())
    })
    .await
}

fn pings(device: &WatchdogDevice) -> usize {
    let events = device.log().events();
    events
        .iter()
        .filter(|events| **events == DeviceEvent::Ping)
        .count()
}
