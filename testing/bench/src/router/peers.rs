//! Starts HAProxy and PgBouncer in front of a cluster.

use std::time::Duration;

use anyhow::Result;
use primacy_testkit::certificates::Certificates;
use primacy_testkit::sql::{self, SUPERUSER, SUPERUSER_PASSWORD};
use primacy_testkit::{Client, TestCluster, ports, wait_until};

const START_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Peer {
    pub(super) port: u16,
    pub(super) process: Client,
}

/// Uses the health checks of the usual tutorials.
pub(super) async fn haproxy(cluster: &TestCluster) -> Result<Peer> {
    let port = ports::free()?;
    let mut text = format!(
        "global\n maxconn 1000\n nbthread 1\ndefaults\n mode tcp\n retries 2\n timeout client 30m\n timeout connect 4s\n \
         timeout server 30m\n timeout check 5s\nlisten primary\n bind 127.0.0.1:{port}\n option httpchk OPTIONS /primary\n \
         http-check expect status 200\n default-server inter 3s fall 3 rise 2 on-marked-down shutdown-sessions\n"
    );
    for agent in &cluster.agents {
        text += &format!(
            " server {} 127.0.0.1:{} check port {}\n",
            agent.name, agent.postgres_port, agent.rest_port
        );
    }
    let peer = start(cluster, "haproxy", &["-db", "-f"], &text, port).await?;
    // All servers count as up until their first check.
    wait_until("HAProxy's first checks", START_TIMEOUT, async || {
        anyhow::ensure!(peer.process.log().matches("is DOWN").count() + 1 >= cluster.agents.len());
        Ok(())
    })
    .await?;
    Ok(peer)
}

/// Serves the first member. With `tls`, it encrypts both connections, as the router does.
pub(super) async fn pgbouncer(
    cluster: &TestCluster,
    mode: &str,
    tls: Option<&Certificates>,
) -> Result<Peer> {
    let (port, server, scratch) = (
        ports::free()?,
        cluster.agents[0].postgres_port,
        cluster.scratch(),
    );
    let users = scratch.path().join("userlist.txt");
    scratch.account().write(
        &users,
        &format!("\"{SUPERUSER}\" \"{SUPERUSER_PASSWORD}\"\n"),
    )?;
    // Idle server connections are closed soon, so that they do not slow the other measurements down.
    let mut text = format!(
        "[databases]\n* = host=127.0.0.1 port={server}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
         auth_type = scram-sha-256\nauth_file = {}\npool_mode = {mode}\nmax_client_conn = 1000\ndefault_pool_size = 500\n\
         server_idle_timeout = 1\nlog_connections = 0\nlog_disconnections = 0\n",
        users.display()
    );
    text += &match tls {
        Some(files) => format!(
            "client_tls_sslmode = allow\nclient_tls_cert_file = {}\nclient_tls_key_file = {}\nserver_tls_sslmode = require\n",
            files.file("member.pem"),
            files.file("member-key.pem")
        ),
        None => "server_tls_sslmode = disable\n".into(),
    };
    start(cluster, "pgbouncer", &[], &text, port).await
}

async fn start(
    cluster: &TestCluster,
    program: &str,
    arguments: &[&str],
    config: &str,
    port: u16,
) -> Result<Peer> {
    let (scratch, name) = (cluster.scratch(), format!("{program}-{port}"));
    let path = scratch.path().join(format!("{name}.conf"));
    scratch.account().write(&path, config)?;
    let mut command = scratch.command(program);
    command.args(arguments).arg(path);
    let process = Client::start(scratch, &name, command)?;
    wait_until(program, START_TIMEOUT, async || {
        sql::execute(port, "SELECT 1").await
    })
    .await?;
    Ok(Peer { port, process })
}
