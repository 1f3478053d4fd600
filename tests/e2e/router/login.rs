//! The router refuses each client that `pg_hba.conf` refuses, and survives bad input.
//!
//! The router's own address, 127.0.0.1, is trusted wherever possible, so that the server hides no mistake of the router. Clients connect
//! from other addresses of the loopback.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use primacy_net::{Duplex, TlsClient, TlsClientOptions, Verify};
use primacy_testkit::certificates::Certificates;
use primacy_testkit::{Agent, Router, Signal, StoreKind, TestCluster, programs, sql, wait_until};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::{Instant, timeout};
use tokio_postgres::{Client, Config, NoTls};

use super::{SOON, switch_over};

const PASSWORD: &str = "pässword";
const SSL_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";
const GSS_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x30";
const LOCAL_RULES: &str = "local all all trust
hostssl all bound 127.0.0.1/32 scram-sha-256
host all guarded,hashed 127.0.0.1/32 md5
host all,replication postgres,replicator,rewinder,router,ann,bob,boss,old,expired,nobody 127.0.0.1/32 trust";

/// Starts members with TLS, whose `pg_hba.conf` the test manages. Routers with a member's file have a role without superuser rights.
async fn start(members: usize) -> Result<(TestCluster, Certificates)> {
    let role = |name: &str| json!({"username": name, "password": "secret"});
    let roles = json!({
        "superuser": {"username": sql::SUPERUSER, "password": sql::SUPERUSER_PASSWORD},
        "replication": role("replicator"),
        "rewind": role("rewinder"),
        "router": role("router"),
    });
    let builder = crate::cluster(StoreKind::Embedded).members(members);
    let builder = builder.postgresql("authentication", roles);
    let cluster = builder.postgresql("pg_hba", json!([])).start().await?;
    let port = cluster.agents[cluster.wait_healthy().await?].postgres_port;
    let roles = format!(
        "SET password_encryption = 'scram-sha-256'; CREATE ROLE staff; CREATE ROLE team IN ROLE staff;
         CREATE USER ann REPLICATION PASSWORD '{PASSWORD}' IN ROLE team; CREATE USER bob PASSWORD '{PASSWORD}';
         CREATE USER boss SUPERUSER PASSWORD '{PASSWORD}'; CREATE USER bound PASSWORD '{PASSWORD}'; CREATE USER outsider;
         CREATE USER guarded PASSWORD '{PASSWORD}'; CREATE USER expired PASSWORD '{PASSWORD}' VALID UNTIL '2001-01-01';
         SET password_encryption = 'md5'; CREATE USER old PASSWORD '{PASSWORD}'; CREATE USER hashed PASSWORD '{PASSWORD}'"
    );
    sql::execute(port, &roles).await?;
    let certificates = Certificates::issue(cluster.scratch())?;
    for agent in &cluster.agents {
        for (name, value) in [
            ("ssl_cert_file", certificates.file("member.pem")),
            ("ssl_key_file", certificates.file("member-key.pem")),
            ("ssl_ca_file", certificates.file("ca.pem")),
            ("ssl", "on".to_owned()),
        ] {
            sql::execute(
                agent.postgres_port,
                &format!("ALTER SYSTEM SET {name} = '{value}'"),
            )
            .await?;
        }
        load(agent, "").await?;
    }
    Ok((cluster, certificates))
}

fn write(agent: &Agent, rules: &str) -> Result<()> {
    Ok(std::fs::write(
        agent.data_dir().join("pg_hba.conf"),
        format!("{LOCAL_RULES}\n{rules}\n"),
    )?)
}

async fn load(agent: &Agent, rules: &str) -> Result<()> {
    write(agent, rules)?;
    let port = agent.postgres_port;
    let before = sql::text(port, "SELECT now()::text FROM pg_reload_conf()").await?;
    wait_until("the reload", SOON, async || {
        let is_loaded = sql::text(
            port,
            &format!("SELECT (pg_conf_load_time() > '{before}')::text"),
        )
        .await?;
        ensure!(is_loaded == "true", "the load time is the same");
        Ok(())
    })
    .await
}

/// Writes the rules, in a later second than the last reload.
async fn edit(agent: &Agent, rules: &str) -> Result<()> {
    wait_until("a newer file", SOON, async || {
        write(agent, rules)?;
        let query = "SELECT (change > pg_conf_load_time() + '1.5 s')::text FROM pg_stat_file('pg_hba.conf')";
        ensure!(sql::text(agent.postgres_port, query).await? == "true", "it is as old as the reload");
        Ok(())
    })
    .await
}

/// Connects from 127.0.0.`host`.
async fn dial(port: u16, host: u8, tls: bool) -> Result<Box<dyn Duplex>> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(([127, 0, 0, host], 0).into())?;
    let stream = socket.connect(([127, 0, 0, 1], port).into()).await?;
    stream.set_nodelay(true)?;
    Ok(match tls {
        true => tls_client()?.request_tls("127.0.0.1", stream).await?.stream,
        false => Box::new(stream),
    })
}

fn tls_client() -> Result<TlsClient> {
    Ok(TlsClient::new(&TlsClientOptions {
        verify: Verify::None,
        ..TlsClientOptions::default()
    })?)
}

async fn log_in(port: u16, host: u8, tls: bool, user: &str, password: &str) -> Result<Client> {
    let mut config = Config::new();
    config.user(user).password(password).dbname("postgres");
    let login = config.connect_raw(dial(port, host, tls).await?, NoTls);
    let (client, connection) = timeout(SOON, login).await??;
    tokio::spawn(connection);
    Ok(client)
}

/// Returns "ok", or the SQLSTATE and text of the refusal.
async fn outcome(port: u16, host: u8, tls: bool, user: &str, password: &str) -> Result<String> {
    let Err(error) = log_in(port, host, tls, user, password).await else {
        return Ok("ok".to_owned());
    };
    match error
        .downcast_ref()
        .and_then(tokio_postgres::Error::as_db_error)
    {
        Some(error) => Ok(format!("{} {}", error.code().code(), error.message())),
        None => Err(error),
    }
}

async fn wait_outcome(router: &Router, user: &str, expected: &str) -> Result<()> {
    wait_until(expected, SOON, async || {
        let outcome = outcome(router.port, 2, false, user, PASSWORD).await?;
        ensure!(outcome.contains(expected), "{outcome}");
        Ok(())
    })
    .await
}

fn startup(version: u32, parameters: &str) -> Vec<u8> {
    let length = (parameters.len() as u32 + 9).to_be_bytes();
    [
        &length,
        &version.to_be_bytes(),
        parameters.as_bytes(),
        b"\0",
    ]
    .concat()
}

async fn read_message(stream: &mut dyn Duplex) -> Result<(u8, Vec<u8>)> {
    let tag = timeout(2 * SOON, stream.read_u8()).await??;
    let mut body = vec![0; stream.read_u32().await? as usize - 4];
    stream.read_exact(&mut body).await?;
    Ok((tag, body))
}

/// Sends bytes, and returns the SQLSTATE of the next error, or the method that is requested next.
async fn reaction(stream: &mut dyn Duplex, bytes: &[u8]) -> Result<String> {
    stream.write_all(bytes).await?;
    stream.flush().await?;
    let (tag, body) = read_message(stream).await?;
    let code = body
        .split(|byte| *byte == 0)
        .find_map(|field| field.strip_prefix(b"C"));
    Ok(match (tag, &body[..], code) {
        (b'R', [0, 0, 0, 0], _) => "trust".to_owned(),
        (b'R', [0, 0, 0, 3], _) => "password".to_owned(),
        (b'R', [0, 0, 0, 5, ..], _) => "md5".to_owned(),
        (b'R', [0, 0, 0, 10, ..], _) => "scram".to_owned(),
        (b'E', _, Some(code)) => String::from_utf8_lossy(code).into_owned(),
        _ => bail!(
            "unexpected message {}: {}",
            char::from(tag),
            body.escape_ascii()
        ),
    })
}

/// Serves as an LDAP directory that accepts a simple bind with [`PASSWORD`]. Returns the port.
async fn directory() -> Result<u16> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut bind = [0; 256];
            let length = stream.read(&mut bind).await.unwrap_or(0);
            let code = if bind[..length].ends_with(PASSWORD.as_bytes()) {
                0
            } else {
                49
            };
            let _ = stream
                .write_all(&[0x30, 12, 2, 1, bind[4], 0x61, 7, 10, 1, code, 4, 0, 4, 0])
                .await;
        }
    });
    Ok(port)
}

async fn psql(cluster: &TestCluster, port: u16, options: &str, statement: &str) -> Result<String> {
    let mut command = cluster
        .scratch()
        .command(programs::postgresql_bin_dir()?.join("psql"));
    let conninfo =
        format!("host=127.0.0.1 port={port} dbname=postgres password={PASSWORD} {options}");
    command.args(["-XAtw", &conninfo, "-c", statement]);
    let output = timeout(SOON, tokio::process::Command::from(command).output()).await??;
    ensure!(
        output.status.success(),
        "{options}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

mod quick {
    use super::*;

    #[tokio::test]
    async fn the_router_admits_no_more_than_the_server() -> Result<()> {
        let (cluster, certificates) = start(1).await?;
        let router =
            Router::start_with(&cluster, json!({"proxy_from": ["127.0.0.200/32"]})).await?;
        methods(&cluster.agents[0], &router).await?;
        encryption(&cluster, &certificates, &router).await?;
        bad_input(&cluster.agents[0], &router).await?;
        random_files(&cluster.agents[0], &router, 10).await?;
        ensure!(!router.log().contains(PASSWORD), "the log has a password");
        unloaded_files(&cluster, &router).await?;
        cluster.pass();
        Ok(())
    }
}

async fn methods(agent: &Agent, router: &Router) -> Result<()> {
    let ldap = format!(
        "ldap ldapserver=127.0.0.1 ldapport={} ldapprefix=\"cn=\"",
        directory().await?
    );
    let rules = format!(
        "host all outsider 127.0.0.0/30 {ldap}
         host all all 127.0.0.2/32 scram-sha-256
         host all all 127.0.0.3/32 md5
         host all all 127.0.0.4/32 password
         host all all 127.0.0.5/32 trust
         hostssl all +staff 127.0.0.6/32 md5
         hostssl all all 127.0.0.7/32 trust clientcert=verify-full
         host all all 127.0.0.8/32 {ldap}
         host all all 127.0.0.9/32 reject"
    );
    load(agent, &rules).await?;
    // The expected results with the right password and with a wrong one. `true`: the server itself gives the same.
    for (host, tls, user, right, wrong, is_same) in [
        (2, false, "ann", "ok", "28P01", true),
        (2, true, "bound", "ok", "28P01", true),
        (2, false, "old", "28P01", "28P01", true),
        (2, false, "expired", "28P01", "28P01", true),
        (2, true, "nobody", "28P01", "28P01", true),
        (2, false, "outsider", "ok", "28", true),
        (3, false, "ann", "ok", "28P01", true),
        (3, true, "old", "ok", "28P01", true),
        (3, false, "hashed", "ok", "28P01", true),
        (4, false, "ann", "ok", "28P01", true),
        (4, false, "old", "ok", "28P01", true),
        (4, true, "guarded", "ok", "28P01", true),
        (4, false, "hashed", "ok", "28P01", true),
        (4, false, "expired", "28P01", "28P01", true),
        (5, false, "expired", "ok", "ok", true),
        (5, false, "nobody", "28000", "28000", true),
        (5, false, "guarded", "ok", "28P01", false),
        (6, true, "ann", "ok", "28P01", true),
        (6, false, "ann", "28000", "28000", true),
        (6, true, "boss", "28000", "28000", true),
        (7, true, "ann", "28000", "28000", true),
        (8, false, "ann", "28000", "28000", false),
        (9, false, "ann", "28000", "28000", true),
    ] {
        let ports = [Some(router.port), is_same.then_some(agent.postgres_port)];
        for port in ports.into_iter().flatten() {
            for (password, expected) in [(PASSWORD, right), ("wrong", wrong)] {
                let outcome = outcome(port, host, tls, user, password).await?;
                ensure!(
                    outcome.starts_with(expected),
                    "{user}:{password} from .{host} to {port}, TLS {tls}: {outcome}"
                );
            }
        }
    }
    // A new password, and a connection limit, apply to the next login.
    sql::execute(
        agent.postgres_port,
        "ALTER ROLE bob PASSWORD 'new' CONNECTION LIMIT 0",
    )
    .await?;
    ensure!(
        outcome(router.port, 2, false, "bob", PASSWORD)
            .await?
            .starts_with("28P01")
    );
    ensure!(
        outcome(router.port, 2, false, "bob", "new")
            .await?
            .starts_with("53300")
    );
    sql::execute(
        agent.postgres_port,
        &format!("ALTER ROLE bob PASSWORD '{PASSWORD}' CONNECTION LIMIT -1"),
    )
    .await
}

async fn encryption(
    cluster: &TestCluster,
    certificates: &Certificates,
    router: &Router,
) -> Result<()> {
    let is_encrypted = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    ensure!(
        psql(
            cluster,
            router.port,
            "user=bound channel_binding=require",
            is_encrypted
        )
        .await?
            == "t"
    );
    ensure!(
        psql(
            cluster,
            router.port,
            "user=ann sslmode=disable",
            is_encrypted
        )
        .await?
            == "f"
    );
    let options = "user=ann options='-c work_mem=7MB'";
    ensure!(psql(cluster, router.port, options, "SHOW work_mem").await? == "7MB");
    let large = psql(
        cluster,
        router.port,
        "user=bound",
        "SELECT repeat('x', 3000000)",
    )
    .await?;
    ensure!(large.len() == 3_000_000);
    psql(
        cluster,
        router.port,
        "user=ann replication=true",
        "IDENTIFY_SYSTEM",
    )
    .await?;
    let version = sql::text(router.port, "SHOW server_version_num").await?;
    if version.parse::<u32>()? >= 180_000 {
        let options = "user=bound sslmode=require sslnegotiation=direct min_protocol_version=3.2";
        ensure!(psql(cluster, router.port, options, is_encrypted).await? == "t");
    }
    let without_alpn = tls_client()?
        .upgrade("127.0.0.1", dial(router.port, 5, false).await?)
        .await;
    if let Ok(mut stream) = without_alpn {
        ensure!(
            reaction(&mut stream, &startup(3 << 16, "user\0ann\0"))
                .await
                .is_err()
        );
    }

    // SIGHUP replaces a certificate that has another name.
    let file = certificates.file("router.pem");
    let install = |name: &str| -> Result<()> {
        let text = std::fs::read_to_string(certificates.file(name))?;
        cluster.scratch().account().write(file.as_ref(), &text)
    };
    install("ca-both.pem")?;
    let router = Router::start_with(cluster, json!({"certfile": file})).await?;
    let options = format!(
        "host=member hostaddr=127.0.0.1 user=bound channel_binding=require sslmode=verify-full sslrootcert={}",
        certificates.file("ca.pem")
    );
    ensure!(
        psql(cluster, router.port, &options, "SELECT")
            .await
            .is_err()
    );
    install("member-both.pem")?;
    router.signal(Signal::SIGHUP);
    wait_until("the new certificate", SOON, || {
        psql(cluster, router.port, &options, "SELECT")
    })
    .await
    .map(drop)
}

async fn bad_input(agent: &Agent, router: &Router) -> Result<()> {
    load(
        agent,
        "host all ann 127.0.0.2/32 scram-sha-256\nhost all ann 10.1.2.3/32 trust",
    )
    .await?;
    // These clients never finish, and delay none of the others.
    let mut slow = Vec::new();
    for _ in 0..50 {
        let mut stream = dial(router.port, 2, false).await?;
        stream.write_all(b"\0\0").await?;
        slow.push(stream);
    }
    let ann = startup(3 << 16, "user\0ann\0database\0postgres\0");
    let proxied = |last: u8| {
        [
            b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x0a\x01\x02".as_slice(),
            &[last],
            &[0; 8],
            &ann,
        ]
        .concat()
    };
    for (host, bytes, expected) in [
        (2, b"GET / HTTP/1.1\r\n\r\n".to_vec(), "08P01"),
        (2, b"\0\0\0\x03".to_vec(), "08P01"),
        (
            2,
            startup(3 << 16, &format!("user\0{}\0", "a".repeat(10_000))),
            "08P01",
        ),
        (2, startup(2 << 16, "user\0ann\0"), "0A000"),
        (2, startup(3 << 16, "user\0ann"), "08P01"),
        (2, startup(3 << 16, "database\0postgres\0"), "28000"),
        (2, startup(3 << 16, "user\0ann\0user\0boss\0"), "08P01"),
        (2, startup(3 << 16, "user\0'\nforged\0"), "28000"),
        (
            2,
            b"\0\0\0\x11\0\x03\0\0user\0\xff\xfe\0\0".to_vec(),
            "28000",
        ),
        (2, [SSL_REQUEST, &ann].concat(), "08P01"),
        (2, proxied(3), "08P01"),
        (200, ann.clone(), "08P01"),
        (200, proxied(4), "28000"),
        (200, proxied(3), "trust"),
    ] {
        let reaction = reaction(&mut dial(router.port, host, false).await?, &bytes).await?;
        ensure!(reaction == expected, "{}: {reaction}", bytes.escape_ascii());
    }
    for response in [
        b"Q\0\0\0\x05\0".as_slice(),
        b"p\x7f\0\0\0",
        b"p\0\0\0\x06x\0",
    ] {
        let mut stream = dial(router.port, 2, true).await?;
        ensure!(reaction(&mut stream, &ann).await? == "scram");
        ensure!(reaction(&mut stream, response).await? == "08P01");
    }
    ensure!(reaction(&mut dial(router.port, 2, true).await?, SSL_REQUEST).await? == "08P01");

    let mut stream = dial(router.port, 2, false).await?;
    stream.write_all(GSS_REQUEST).await?;
    ensure!(stream.read_u8().await? == b'N');
    let future = startup((3 << 16) + 9, "user\0ann\0_pq_.new\0on\0");
    stream.write_all(&future).await?;
    let mut direct = dial(agent.postgres_port, 2, false).await?;
    direct.write_all(&future).await?;
    ensure!(read_message(&mut stream).await? == read_message(&mut direct).await?);
    ensure!(
        !router.log().contains("\nforged"),
        "a client wrote a line of the log"
    );
    Ok(())
}

/// Compares the first responses of server and router, for random files and clients.
async fn random_files(agent: &Agent, router: &Router, files: usize) -> Result<()> {
    let seed = std::env::var("PRIMACY_TEST_SEED").map_or(Ok(1), |seed| seed.parse())?;
    let mut rng = StdRng::seed_from_u64(seed);
    let mut pick = |choices: &'static str| {
        choices
            .split('|')
            .collect::<Vec<_>>()
            .choose(&mut rng)
            .copied()
            .unwrap_or_default()
    };
    for database in ["ann", "staff"] {
        sql::execute(agent.postgres_port, &format!("CREATE DATABASE {database}")).await?;
    }
    let mut lengths = StdRng::seed_from_u64(seed);
    let mut admitted = 0;
    for _ in 0..files {
        let line = |_| {
            [
                "host|host|host|hostssl|hostnossl|hostgssenc|hostnogssenc",
                "all|all|all|postgres|sameuser|samerole|replication|all,replication|ann,staff|\"ann\"|ALL|/^s",
                "all|all|all|ann|bob,old|+staff|+team,boss|+ann|+nobody|staff|Ann|/^b",
                "all|all|127.0.0.0/8|127.0.0.2/32|127.0.0.2/31|127.0.0.1 255.0.0.1|::/0|::ffff:127.0.0.2/128|samenet|samehost",
                "trust|trust|reject|md5|scram-sha-256|password",
            ]
            .map(&mut pick)
            .join(" ")
        };
        let rules = (0..lengths.random_range(2..10))
            .map(line)
            .collect::<Vec<_>>()
            .join("\n");
        let is_decidable = !["samenet", "samehost", "/^"]
            .iter()
            .any(|word| rules.contains(word));
        load(agent, &rules).await?;
        for _ in 0..20 {
            let (host, tls) = (pick("2|3|4").parse()?, pick("|TLS") == "TLS");
            let (user, database) = (pick("ann|ann|bob|boss|old"), pick("postgres|ann|staff"));
            let replication = if user == "ann" {
                pick("off|true|database")
            } else {
                "off"
            };
            let packet = startup(
                3 << 16,
                &format!("user\0{user}\0database\0{database}\0replication\0{replication}\0"),
            );
            let direct =
                reaction(&mut dial(agent.postgres_port, host, tls).await?, &packet).await?;
            let routed = reaction(&mut dial(router.port, host, tls).await?, &packet).await?;
            let rank = |reaction: &str| {
                ["trust", "password", "md5", "scram", "28000"]
                    .iter()
                    .position(|it| *it == reaction)
            };
            ensure!(
                routed == direct || !is_decidable && rank(&routed) > rank(&direct),
                "PRIMACY_TEST_SEED={seed}: {} from .{host}, TLS {tls}: server {direct}, router {routed}\n{rules}",
                packet.escape_ascii()
            );
            admitted += usize::from(routed != "28000");
        }
    }
    ensure!(admitted > files, "only {admitted} clients had a line");
    Ok(())
}

/// The view shows the file, which may differ from the rules in effect.
async fn unloaded_files(cluster: &TestCluster, router: &Router) -> Result<()> {
    const ANN: &str = "host all ann 127.0.0.2/32 trust";
    const ALL: &str = "host all all 127.0.0.2/32 trust";
    let agent = &cluster.agents[0];
    let admits_only_ann = async || {
        wait_outcome(router, "ann", "ok").await?;
        let bob = outcome(router.port, 2, false, "bob", PASSWORD).await?;
        ensure!(bob.starts_with("28000 no pg_hba.conf entry"), "{bob}");
        Ok(())
    };
    load(agent, ANN).await?;
    admits_only_ann().await?;

    edit(agent, ALL).await?;
    admits_only_ann().await?;
    let late = Router::start_minimal(cluster, json!({})).await?;
    let bob = outcome(late.port, 2, false, "bob", PASSWORD).await?;
    ensure!(bob.contains("Reload PostgreSQL"), "{bob}");

    load(agent, &format!("{ALL}\nhost broken")).await?;
    admits_only_ann().await?;
    wait_outcome(&late, "bob", "line 6 of pg_hba.conf is invalid").await?;
    load(agent, ALL).await?;
    wait_outcome(&late, "bob", "ok").await?;

    load(agent, "host all \"all\" 127.0.0.2/32 trust").await?;
    wait_outcome(router, "bob", "keyword in quotes").await?;
    load(agent, ALL).await?;
    wait_outcome(router, "bob", "ok").await?;

    // With an error in postgresql.conf, a reload changes the rules but not the load time.
    let settings = agent.data_dir().join("postgresql.base.conf");
    let valid = std::fs::read_to_string(&settings)?;
    edit(agent, ANN).await?;
    std::fs::write(&settings, format!("{valid}\nno_such_setting = 1\n"))?;
    sql::execute(agent.postgres_port, "SELECT pg_reload_conf()").await?;
    wait_outcome(router, "bob", "28000").await?;
    std::fs::write(&settings, valid)?;
    load(agent, ANN).await?;
    admits_only_ann().await?;

    if sql::text(agent.postgres_port, "SHOW server_version_num")
        .await?
        .parse::<u32>()?
        >= 160_000
    {
        let included = agent.data_dir().join("more.conf");
        cluster.scratch().account().write(&included, ANN)?;
        load(agent, "include more.conf").await?;
        admits_only_ann().await?;
        wait_until(
            "an edit of the included file to be noticed",
            SOON,
            async || {
                std::fs::write(&included, ALL)?;
                let query =
                    "SELECT (change > pg_conf_load_time())::text FROM pg_stat_file('more.conf')";
                ensure!(sql::text(agent.postgres_port, query).await? == "true");
                Ok(())
            },
        )
        .await?;
        let late = Router::start_minimal(cluster, json!({})).await?;
        let bob = outcome(late.port, 2, false, "bob", PASSWORD).await?;
        ensure!(bob.contains("Reload PostgreSQL"), "{bob}");
    }
    Ok(())
}

#[tokio::test]
async fn the_router_does_not_weaken_tls() -> Result<()> {
    let (cluster, certificates) = start(1).await?;
    let agent = &cluster.agents[0];
    sql::execute(
        agent.postgres_port,
        "ALTER SYSTEM SET ssl_min_protocol_version = 'TLSv1.3'",
    )
    .await?;
    load(agent, "").await?;
    let file = json!({"router": {"certfile": certificates.file("member-both.pem")}, "postgresql": {"authentication": {"superuser": {"sslmode": "require"}}}});
    let router = Router::start_minimal(&cluster, file).await?;
    router.wait_primary().await?;
    let query = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
    ensure!(psql(&cluster, router.port, "user=ann sslmode=disable", query).await? == "t");
    let old = psql(
        &cluster,
        router.port,
        "user=ann sslmode=require ssl_max_protocol_version=TLSv1.2",
        query,
    )
    .await;
    ensure!(old.is_err_and(|error| error.to_string().contains("requires TLS 1.3")));
    ensure!(router.log().contains("it verifies no server"));
    cluster.pass();
    Ok(())
}

#[tokio::test]
async fn an_encrypted_cancel_request_succeeds() -> Result<()> {
    let (cluster, _) = start(1).await?;
    let router = Router::start(&cluster).await?;
    let mut python = super::client(
        &cluster,
        router.port,
        programs::from_pypi("psycopg", "python")?,
    );
    python.args([
        "-c",
        "import psycopg; psycopg.connect(sslmode='require').cancel_safe()",
    ]);
    let output = primacy_testkit::client::output(python, SOON).await?;
    ensure!(output.status.success(), "{output:?}");
    cluster.pass();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_on_the_routers_host_gets_the_line_of_that_host_as_root() -> Result<()> {
    let rules = [
        "local all all trust",
        "host all,replication all 198.18.0.0/16 scram-sha-256",
    ];
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(1)
        .on_network()
        .postgresql("pg_hba", json!(rules))
        .start()
        .await?;
    let router = Router::start(&cluster).await?;
    for (host, password, code) in [(1, "wrong", "28P01"), (2, sql::SUPERUSER_PASSWORD, "28000")] {
        ensure!(
            outcome(router.port, host, false, sql::SUPERUSER, password)
                .await?
                .starts_with(code)
        );
    }
    cluster.pass();
    Ok(())
}

#[tokio::test]
async fn the_rules_stay_in_step_after_a_chmod_and_a_hidden_reload() -> Result<()> {
    let (cluster, _) = start(1).await?;
    let agent = &cluster.agents[0];
    let [users, rules, settings] =
        ["users", "pg_hba.conf", "postgresql.base.conf"].map(|name| agent.data_dir().join(name));
    cluster.scratch().account().write(&users, "ann bob")?;
    load(agent, "host all @users 127.0.0.2/32 trust").await?;
    super::wait_true(agent.postgres_port, "now() > pg_conf_load_time() + '1 s'").await?;
    let router = Router::start(&cluster).await?;
    router.kill()?;
    std::fs::set_permissions(&rules, rules.metadata()?.permissions())?;
    router.start_again(cluster.scratch()).await?;
    wait_outcome(&router, "bob", "ok").await?;

    std::fs::write(
        &settings,
        std::fs::read_to_string(&settings)? + "\nno_such_setting = 1\n",
    )?;
    std::fs::write(&users, "ann")?;
    sql::execute(agent.postgres_port, "SELECT pg_reload_conf()").await?;
    wait_outcome(&router, "bob", "no pg_hba.conf entry").await?;
    wait_outcome(&router, "ann", "ok").await?;
    cluster.pass();
    Ok(())
}

#[tokio::test]
async fn a_move_checks_the_kept_secret_against_the_new_members_rules() -> Result<()> {
    let (cluster, _) = start(2).await?;
    let leader = cluster.leader().await?;
    let common = "host all all 127.0.0.2/32 md5\nhost all all 127.0.0.3/32 password";
    load(
        &cluster.agents[leader],
        &format!("{common}\nhost all all 127.0.0.4/31 trust"),
    )
    .await?;
    load(
        &cluster.agents[1 - leader],
        &format!("{common}\nhost all all 127.0.0.4/32 md5"),
    )
    .await?;
    let router = Router::start(&cluster).await?;
    let mut sessions = Vec::new();
    for (host, tls, user, moves) in [
        (2, true, "bound", true),
        (2, false, "hashed", true),
        (3, false, "guarded", true),
        (2, false, "bob", false),
        (4, false, "ann", false),
        (5, false, "ann", false),
    ] {
        sessions.push((
            log_in(router.port, host, tls, user, PASSWORD).await?,
            host,
            user,
            moves,
        ));
    }
    sql::execute(router.port, "ALTER ROLE bob PASSWORD 'new'").await?;

    // New logins wait during the switchover, and none fails.
    let newcomers = async {
        loop {
            if let Err(error) = log_in(router.port, 2, true, "bound", PASSWORD).await {
                return error;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let leader = tokio::select! {
        leader = switch_over(&cluster) => leader?,
        error = newcomers => return Err(error).context("a login during the switchover"),
    };
    for (client, host, user, moves) in sessions {
        let port = client
            .query_one("SELECT inet_server_port()", &[])
            .await
            .map(|row| row.get::<_, i32>(0));
        let expected = moves.then_some(cluster.agents[leader].postgres_port.into());
        ensure!(
            port.as_ref().ok() == expected.as_ref(),
            "{user} from .{host}: {port:?}"
        );
    }
    cluster.pass();
    Ok(())
}

#[tokio::test]
async fn slow_clients_and_a_missing_server_end_logins_in_time() -> Result<()> {
    let (mut cluster, _) = start(1).await?;
    let router = Router::start_with(&cluster, json!({"hold_timeout": 5})).await?;
    let began = Instant::now();
    let mut slow = dial(router.port, 2, false).await?;
    slow.write_all(b"\0\0").await?;
    random_files(&cluster.agents[0], &router, 100).await?;
    ensure!(reaction(&mut slow, b"").await? == "08P01");
    ensure!(began.elapsed() >= Duration::from_secs(60));

    let alone = outcome(router.port, 2, true, "ann", PASSWORD).await?;
    let mut silent = Vec::new();
    for _ in 0..1024 {
        silent.push(dial(router.port, 2, false).await?);
    }
    let crowded = outcome(router.port, 2, true, "ann", PASSWORD).await?;
    ensure!(crowded == alone, "{crowded}, but alone: {alone}");
    drop(silent);
    router.wait_primary().await?;

    cluster.agents[0].sigterm(SOON).await?;
    let outcome = outcome(router.port, 2, true, "ann", PASSWORD).await?;
    ensure!(
        outcome.starts_with("57P03") && outcome.contains("pg1"),
        "{outcome}"
    );
    cluster.pass();
    Ok(())
}
