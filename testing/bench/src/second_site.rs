//! Measures how long a standby cluster of `init` gets no WAL when the leader of either site is lost.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use primacy_testkit::hosts::{Host, Hosts, poll};

use crate::Options;
use crate::hosts::on_new_hosts;

/// The leader, the other member, and the witness of each site.
const SHOP: [Host; 3] = [Host(1), Host(2), Host(3)];
const WEST: [Host; 3] = [Host(21), Host(22), Host(23)];

pub(crate) async fn measure(options: &Options) -> Result<()> {
    println!(
        "| lost host | new leader after, s | WAL in the second site after, s |\n|---|---:|---:|"
    );
    for run in 0..options.faults {
        on_new_hosts(&options.executable, async |hosts| {
            lose_both_leaders(hosts, run % 2 == 0).await
        })
        .await?;
    }
    Ok(())
}

/// With `loses_last_host`, the lost primary is the last host of `standby_cluster.host`.
async fn lose_both_leaders(hosts: &mut Hosts, loses_last_host: bool) -> Result<()> {
    hosts
        .create_cluster(&"init member member witness".parse()?)
        .await?;
    let invitations = [
        (SHOP[0], " --standby-cluster west"),
        (WEST[0], ""),
        (WEST[0], " --witness"),
    ];
    for (host, (inviter, role)) in WEST.into_iter().zip(invitations) {
        hosts.install(host).await?;
        hosts.invite(inviter, host, role, "").await?;
    }
    let mut shop = SHOP;
    if loses_last_host {
        hosts
            .run(shop[0], "primacy switchover --force")
            .await?
            .success()?;
        shop.swap(0, 1);
    }
    poll("the promise of a fast failover", async || {
        let failover = &hosts.check(shop[1]).await?["failover"];
        ensure!(
            failover["seconds"].as_u64().is_some_and(|it| it <= 2),
            "{failover}"
        );
        Ok(())
    })
    .await?;
    for (name, [leader, successor, _]) in [("primary", shop), ("standby leader", WEST)] {
        let lost = Instant::now();
        hosts.cut_power(&[leader]).await?;
        let after = async |host: Host, command: String| -> Result<Duration> {
            hosts
                .run(
                    host,
                    &format!("until {command} 2> /dev/null; do sleep 0.1; done"),
                )
                .await?
                .success()?;
            Ok(lost.elapsed())
        };
        let failover = after(
            successor,
            format!("curl -fk https://{}:8008/leader", successor.address()),
        )
        .await?;
        after(
            shop[1],
            format!("psql -U postgres -c 'CREATE TABLE after_{leader} ()'"),
        )
        .await?;
        let wal = after(
            WEST[1],
            format!("psql -U postgres -c 'TABLE after_{leader}'"),
        )
        .await?;
        println!(
            "| {name} | {:.1} | {:.1} |",
            failover.as_secs_f64(),
            wal.as_secs_f64()
        );
    }
    Ok(())
}
