//! Configurations as distributions, container images, and automation install them. Each runs through the life of a cluster:
//! bootstrap, a new replica, a switchover, `check`, a killed primary, and its return.
//!
//! A new configuration is one row of the table at the end.

use anyhow::{Result, ensure};
use primacy_testkit::{ClusterBuilder, StoreKind, TestCluster};
use serde_json::json;

/// Makes a test of each row: a name, and what the configuration adds to that of a test cluster.
macro_rules! configurations {
    ($($(#[$comment:meta])* $name:ident: $configure:expr;)+) => {
        $(
            $(#[$comment])*
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() -> Result<()> {
                let configure: fn(ClusterBuilder) -> ClusterBuilder = $configure;
                live(configure(two_members()).start().await?).await
            }
        )+
    };
}

fn two_members() -> ClusterBuilder {
    crate::cluster(StoreKind::Embedded).members(2).witness()
}

/// The environment of a container has libpq's variables for the superuser's scripts. Only `archive_command` may use them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn variables_of_libpq() -> Result<()> {
    let archive = json!({"parameters": {"archive_mode": "on", "archive_command": "test $PGPASSWORD = other"}});
    let builder = two_members().merge_dynamic("postgresql", &archive);
    let mut cluster = builder.prepare().await?;
    let services = cluster.scratch().path().join("pg_service.conf");
    std::fs::write(&services, "[scripts]\npassword=third\n")?;
    for agent in &mut cluster.agents {
        agent.set_variable("PGPASSWORD", "other");
        // Only a superuser may set this parameter.
        agent.set_variable("PGOPTIONS", "-c log_statement=none");
        agent.set_variable("PGSERVICE", "scripts");
        agent.set_variable("PGSERVICEFILE", &services.to_string_lossy());
    }
    cluster.start_all()?;
    cluster.create_ledger(cluster.wait_healthy().await?).await?;
    live(cluster).await
}

async fn live(mut cluster: TestCluster) -> Result<()> {
    let writer = cluster.writer().await?;
    let first = cluster.leader().await?;
    let (leader, candidate) = (
        cluster.agents[first].name.clone(),
        cluster.agents[1 - first].name.clone(),
    );
    cluster
        .control_ok(&[
            "switchover",
            "--leader",
            &leader,
            "--candidate",
            &candidate,
            "--force",
        ])
        .await?;
    let second = cluster.wait_healthy().await?;
    ensure!(second != first, "{leader} still leads after the switchover");

    ensure!(crate::problems::wait_predicted(&cluster).await? == first);
    cluster.agents[second].kill_node().await?;
    ensure!(cluster.wait_new_leader(second).await? == first);
    writer.wait_progress(cluster.timing.failover()).await?;
    cluster.start_agent(second)?;
    cluster.wait_healthy().await?;
    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// Moves the configuration out of a new data directory, as Debian's `pg_createcluster` does.
const MOVE_CONFIGURATION: &str = "mkdir -p {dir}/etc/conf.d && cd {dir}/data && mv postgresql.conf pg_hba.conf pg_ident.conf {dir}/etc && \
     printf \"%s\\n\" \"data_directory = '{dir}/data'\" \"hba_file = '{dir}/etc/pg_hba.conf'\" \"ident_file = '{dir}/etc/pg_ident.conf'\" \
     \"external_pid_file = '{dir}/main.pid'\" \"cluster_name = '15/main'\" \"port = 5432\" \"include_dir = 'conf.d'\" >> {dir}/etc/postgresql.conf";

configurations! {
    /// Debian's package: the configuration is outside of the data directory and names it.
    debian: |cluster| {
        let initdb = "{bin}/initdb --pgdata={dir}/data --username=postgres --auth=trust --encoding=UTF8 --locale=C.UTF-8";
        let pg_createcluster = format!("{initdb} && {}", MOVE_CONFIGURATION.replace('\'', "'\\''"));
        let create = format!("sh -c '{pg_createcluster}'");
        // As in Debian's script, a new cluster supplies the configuration, and a copy replaces its data.
        let copy = format!(
            "sh -c 'for option; do case $option in --connstring=*) source=${{option#*=}};; esac; done; \
             {pg_createcluster} && cd / && rm -r {{dir}}/data && \
             {{bin}}/pg_basebackup --pgdata={{dir}}/data --wal-method=stream --dbname=\"$source\"' clone"
        );
        cluster
            .bootstrap("method", json!("pg_createcluster"))
            .bootstrap("pg_createcluster", json!({"command": create, "no_params": true}))
            .postgresql("create_replica_methods", json!(["pg_clonecluster"]))
            .postgresql("pg_clonecluster", json!({"command": copy}))
            .postgresql("config_dir", json!("{dir}/etc"))
    };

    /// A distribution of PostgreSQL with monitoring: extensions that are loaded at the start, WAL for logical replication, and keys
    /// of its own in the cluster's configuration.
    monitored: |cluster| cluster
        .dynamic("failsafe_mode", json!(true))
        .dynamic("primary_start_timeout", json!(10))
        .dynamic("pg_cluster", json!("pg-test"))
        .dynamic("acknowledged_problems", json!(["config.no-effect", "postgres.disk-fills", "postgres.disk-space"]))
        .merge_dynamic("postgresql", &json!({
            "remove_data_directory_on_rewind_failure": true,
            "parameters": {
                "shared_preload_libraries": "pg_stat_statements, auto_explain",
                "pg_stat_statements.track": "all",
                "pg_stat_statements.track_utility": "off",
                "auto_explain.log_min_duration": "1s",
                "auto_explain.log_analyze": "on",
                "track_io_timing": "on",
                "track_functions": "all",
                "track_activity_query_size": 8192,
                "track_commit_timestamp": "on",
                "wal_level": "logical",
                "archive_mode": "on",
                "archive_command": "/bin/true",
                "archive_timeout": 300,
                "log_destination": "csvlog",
                "log_statement": "ddl",
                "log_min_duration_statement": 100,
                "log_lock_waits": "on",
                "hot_standby_feedback": "on",
                "max_standby_streaming_delay": "3min",
                "superuser_reserved_connections": 10,
                "idle_in_transaction_session_timeout": "10min",
                "huge_pages": "try",
                "vacuum_cost_delay": "20ms",
            },
        }));

    /// A container image: Unix sockets, a custom method for replicas, callbacks, and logs beside the data.
    container: |cluster| cluster
        .postgresql("use_unix_socket", json!(true))
        .postgresql("use_unix_socket_repl", json!(true))
        .postgresql("callbacks", json!({"on_start": "/bin/true", "on_role_change": "/bin/false human"}))
        .postgresql("create_replica_method", json!(["basebackup_fast_xlog"]))
        .postgresql("basebackup_fast_xlog", json!({
            "command": "sh -c 'for option; do case $option in --connstring=*) source=${option#*=};; esac; done; \
                        exec {bin}/pg_basebackup --pgdata={dir}/data --wal-method=none --checkpoint=fast --dbname=\"$source\"' copy",
            "retries": 2,
        }))
        .postgresql("pg_hba", json!([
            "local all all trust",
            "local replication all trust",
            "host all all 127.0.0.1/32 md5",
            "host replication replicator 127.0.0.1/32 md5",
            "hostnossl all all all reject",
        ]))
        .merge_dynamic("postgresql", &json!({"parameters": {
            "log_truncate_on_rotation": "on",
            "log_file_mode": "0644",
            "archive_mode": "on",
            "archive_command": "/bin/true",
            "password_encryption": "md5",
            "tcp_keepalives_idle": 900,
            "tcp_keepalives_interval": 100,
        }}));

    /// A playbook: every value is a quoted string, and no role for pg_rewind is configured.
    playbook: |cluster| cluster
        .dynamic("master_start_timeout", json!("300"))
        .dynamic("synchronous_node_count", json!("1"))
        .postgresql("authentication", json!({
            "superuser": {"username": "postgres", "password": "super secret"},
            "replication": {"username": "replicator", "password": "replication secret"},
        }))
        .postgresql("basebackup", json!({"max-rate": "1000M", "checkpoint": "fast"}))
        .postgresql("remove_data_directory_on_diverged_timelines", json!("false"))
        .merge_dynamic("postgresql", &json!({"parameters": {
            "max_connections": "100",
            "max_locks_per_transaction": "512",
            "max_worker_processes": "16",
            "wal_keep_size": "64MB",
            "wal_compression": "on",
            "archive_mode": "on",
            "archive_command": "cd .",
            "checkpoint_timeout": "15min",
            "default_text_search_config": "pg_catalog.simple",
            "jit": "off",
            "idle_in_transaction_session_timeout": "600000",
            "hot_standby_feedback": "off",
            "log_timezone": "Etc/UTC",
            "timezone": "Etc/UTC",
            "datestyle": "iso, mdy",
        }}));

    /// A security baseline: sessions end early, and everything is logged.
    hardened: |cluster| cluster
        .merge_dynamic("postgresql", &json!({"parameters": {
            "statement_timeout": "5s",
            "lock_timeout": "1s",
            "idle_session_timeout": "5s",
            "idle_in_transaction_session_timeout": "5s",
            "log_connections": "on",
            "log_disconnections": "on",
            "log_statement": "all",
            "log_error_verbosity": "verbose",
            "log_hostname": "on",
            "client_min_messages": "error",
            "search_path": "\"$user\", public",
            "update_process_title": "off",
            "row_security": "off",
        }}));
}
