//! End-to-end tests with real agents, PostgreSQL, and stores. See `docs/develop/testing.md` for how to run them.

use primacy_testkit::{ClusterBuilder, StoreKind, TestCluster};

/// Makes two tests of each scenario: one on the embedded store, one on a three-member etcd.
macro_rules! on_both_stores {
    ($($scenario:ident),+ $(,)?) => {
        $(
            mod $scenario {
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn embedded() -> anyhow::Result<()> {
                    super::$scenario(primacy_testkit::StoreKind::Embedded).await
                }

                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn etcd3() -> anyhow::Result<()> {
                    super::$scenario(primacy_testkit::StoreKind::Etcd3).await
                }
            }
        )+
    };
}

mod archive;
mod auxiliary;
mod backup_schedule;
mod bad_input;
mod bootstrap;
mod citus;
mod clients;
mod commands;
mod commands_keys;
mod config_commands;
mod configurations;
mod console;
mod consul;
mod control;
mod demo;
mod dns;
mod doubt;
mod drill;
mod failsafe;
mod false_alarms;
mod fence;
mod former_primary;
mod freeze_agent;
mod freeze_node;
mod full_disk;
mod gate;
mod hang;
mod hooks;
mod journal;
mod kill_agent;
mod kill_node;
mod kill_postmaster;
mod kubernetes;
mod lag;
mod major_upgrade;
mod manual;
mod migration;
mod mixed;
mod mixed_matrix;
mod mixed_pause;
mod mixed_schedule;
mod mixed_tags;
mod notifications;
mod opening;
mod packaging;
mod parameters;
mod partition;
mod pause;
mod postgresql_19;
mod problems;
mod procedures;
mod promotion;
mod quorum_change;
mod quorum_loss;
mod relative_paths;
mod releases;
mod reload;
mod rest;
mod restarted_voter;
mod restarts;
mod rewind;
mod rolling;
mod router;
mod short_lease;
mod sick_leader;
mod silent_primary;
mod sites;
mod slots;
mod standby_cluster;
mod standby_leader;
mod stop_agent;
mod store_faults;
mod store_members;
mod storm;
mod switchover;
mod sync_loss;
mod sync_modes;
mod synchrony;
mod systemd;
mod tags;
mod terminal;
mod timeline_switch;
mod top;
mod unusual;
mod watchdog;
mod witness;
mod zones;
mod zookeeper;

const EXECUTABLE: &str = env!("CARGO_BIN_EXE_primacy");

/// Returns the store to test on. `make test-full STORE=consul` overrides `usual` through `PRIMACY_TEST_STORES`.
fn store(usual: StoreKind) -> StoreKind {
    match std::env::var("PRIMACY_TEST_STORES") {
        Ok(name) => StoreKind::of_section(&name).expect("PRIMACY_TEST_STORES names a store"),
        Err(_) => usual,
    }
}

/// Returns a builder for three members in synchronous mode.
fn cluster(usual: StoreKind) -> ClusterBuilder {
    // On a busy machine, the source of a rewind may lose its lease midway. The rewinding member then needs a new copy.
    // `finish` accepts no other reason for one.
    TestCluster::builder(store(usual), EXECUTABLE)
        .with_short_waits()
        .postgresql("remove_data_directory_on_rewind_failure", true.into())
        // The disk of this machine may be nearly full, which must not change the result of `check`.
        .dynamic(
            "acknowledged_problems",
            ["postgres.disk-fills", "postgres.disk-space"].into(),
        )
}
