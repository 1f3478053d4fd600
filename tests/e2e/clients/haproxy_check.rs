//! Compares the verdict of `check --haproxy` with what the real HAProxy does with the same file.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::client::output;
use primacy_testkit::{Client, StoreKind, TestCluster, http, ports, sql, wait_until};

/// The variables in capitals are replaced. `A` is the leader.
const FILE: &str = "\
global
    maxconn 100
defaults
    mode tcp
    retries 0
    timeout client 10s
    timeout connect 2s
    timeout server 10s
    timeout check 2s
listen stats
    mode http
    bind 127.0.0.1:STATS_PORT
    stats uri /
listen primary
    bind 127.0.0.1:FRONT_PORT
    option httpchk OPTIONS /primary
    http-check expect status 200
    default-server inter 300ms fall 1 rise 1 on-marked-down shutdown-sessions
    server a 127.0.0.1:PG_A check port API_A
    server b 127.0.0.1:PG_B check port API_B
    server c 127.0.0.1:PG_C check port API_C
backend replicas
    option httpchk OPTIONS /replica
    server b 127.0.0.1:PG_B check port API_B inter 300ms
";
const CHECK: &str = "option httpchk OPTIONS /primary\n    http-check expect status 200";
const BIND: &str = "listen primary\n    bind 127.0.0.1:FRONT_PORT";
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Verdict {
    Works,
    Fault(&'static str),
    Untested(&'static str),
}
use Verdict::{Fault, Untested, Works};

/// Replacements in [`FILE`], whether HAProxy then sends all clients to the primary, and the verdict.
pub(super) type Case = (&'static [(&'static str, &'static str)], bool, Verdict);

#[rustfmt::skip]
pub(super) const COMMON: &[Case] = &[
    (&[(CHECK, "option httpchk GET /patroni\n http-check expect string '\"role\": \"primary\"'")], true, Works),
    (&[(CHECK, "option httpchk GET /patroni\n http-check expect string '\"role\": \"master\"'")], false, Fault("the response lacks")),
    (&[("status 200", "status 503")], false, Fault("passes the health check as a standby")),
    (&[("PG_A", "UNUSED_PORT")], false, Fault("refuses connections at port")),
];

#[rustfmt::skip]
const OTHERS: &[Case] = &[
    (&[], true, Works),
    (&[("\n", "\r\n")], true, Works),
    (&[("OPTIONS /primary", "")], true, Works),
    (&[("OPTIONS /primary", "HEAD /leader HTTP/1.1")], true, Works),
    (&[("status 200", "! status 500-599")], true, Works),
    (&[("option httpchk OPTIONS /primary", "option tcp-check\n option httpchk GET /primary")], true, Works),
    (&[("status 200", "error-status L7OKC status 200")], true, Works),
    (&[("port API_B", "port API_B backup"), ("port API_A", "port API_A backup")], true, Works),
    (&[("OPTIONS /primary", "\n http-check connect default\n http-check send meth GET uri /primary ver HTTP/1.1 hdr host pg")], true, Works),
    (&[(CHECK, "option tcp-check\n tcp-check send GET\\ /primary\\ HTTP/1.0\\r\\n\n tcp-check send \\r\\n\n tcp-check expect string 200\\ OK")], true, Works),
    (&[(BIND, "frontend f\n bind 127.0.0.1:FRONT_PORT\n default_backend primary\nbackend primary")], true, Works),
    (&[("maxconn 100", "setenv ADDRESS 127.0.0.1"), ("127.0.0.1:PG_A", "\"${ADDRESS}:PG_A\"")], true, Works),
    (&[(CHECK, ""), ("retries 0", CHECK)], true, Works),
    (&[("http-check expect status 200", ""), ("retries 0", "http-check expect status 503")], true, Works),
    (&[("option httpchk OPTIONS /primary", ""), ("retries 0", "option httpchk OPTIONS /primary")], false, Untested("sends no request")),
    (&[("127.0.0.1:PG_A", "\"${ADDRESS-127.0.0.1}:PG_A\"")], true, Untested("the variable ADDRESS")),
    (&[("server a", "server-template a 1")], true, Untested("`server-template`")),
    (&[("port API_B", "port API_A"), ("port API_C", "port API_A")], false, Fault("is checked at the REST API of")),
    (&[("check port API_B", "")], false, Fault("is not checked")),
    (&[(BIND, "frontend f\n bind 127.0.0.1:FRONT_PORT\n default_backend replicas\nbackend primary")], false, Fault("no `bind` leads to primary")),
    (&[(BIND, "listen primary\n bind 127.0.0.1:FRONT_PORT\n default_backend replicas")], false, Fault("no `bind` leads to primary")),
    (&[("status 200", "string primary")], false, Fault("has no body")),
    (&[(CHECK, "option tcp-check\n tcp-check send GET\\ /primary\\ HTTP/1.0\\r\\n\n tcp-check expect string 200")], false, Fault("End the request")),
    (&[(CHECK, "option tcp-check\n tcp-check send GET\\ /primary\\ HTTP/1.0\\r\\n\\r\\n")], false, Fault("as a standby")),
    (&[("PG_A", "API_B")], false, Fault("PostgreSQL's protocol")),
    (&[("/primary", "/standby-leader")], false, Fault("responds with status 503")),
    (&[("OPTIONS /primary", "POST /primary")], false, Fault("Change the method")),
    (&[("rise 1", "rise 1 weight 0")], false, Fault("`weight 0`")),
    (&[("mode tcp", "mode http")], false, Fault("`mode http`")),
    (&[("rise 1", "rise 1 send-proxy")], false, Fault("Remove `send-proxy`")),
    (&[("rise 1", "rise 1 disabled")], false, Fault("is disabled")),
    (&[("http-check expect status 200", "disabled")], false, Fault("is disabled")),
    (&[("http-check", "http-chek")], false, Untested("`http-chek`")),
    (&[("    server a", ".if 0\n    server a"), ("    server b 127.0.0.1:PG_B check port API_B\n", ".endif\n")], false, Untested("`.if`")),
    (&[("global", "\u{feff}global")], false, Untested("byte order mark")),
    (&[("API_B inter 300ms\n", "API_B")], false, Untested("no line end")),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_files() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded).start().await?;
    compare(&cluster, OTHERS).await?;
    cluster.pass();
    Ok(())
}

pub(super) async fn compare(cluster: &TestCluster, cases: &[Case]) -> Result<()> {
    let leader = cluster.wait_healthy().await?;
    let members = [vec![leader], cluster.others(leader)].concat();
    let file = cluster.scratch().path().join("compared.cfg");
    let (front, stats, unused) = (ports::free()?, ports::free()?, ports::free()?);
    let mut differences = Vec::new();
    for (replacements, works, verdict) in cases {
        let mut text = FILE.to_owned();
        for (from, to) in *replacements {
            ensure!(text.contains(from), "{from}");
            text = text.replace(from, to);
        }
        for (name, port) in [
            ("FRONT_PORT", front),
            ("STATS_PORT", stats),
            ("UNUSED_PORT", unused),
        ] {
            text = text.replace(name, &port.to_string());
        }
        for (letter, member) in ["A", "B", "C"].iter().zip(&members) {
            let agent = &cluster.agents[*member];
            text = text.replace(&format!("PG_{letter}"), &agent.postgres_port.to_string());
            text = text.replace(&format!("API_{letter}"), &agent.rest_port.to_string());
        }
        cluster.scratch().account().write(&file, &text)?;
        let (real, ours) = tokio::join!(
            reaches_primary(cluster, &file, front, stats),
            wait_verdict(cluster, &file, *verdict)
        );
        if real.as_ref().ok() != Some(works) || ours.is_err() {
            differences.push(format!(
                "{replacements:?}: HAProxy: {real:?}, check: {ours:?}"
            ));
        }
    }
    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}

/// Repeats the command, because on a busy machine a member may respond too late to be tested.
pub(super) async fn wait_verdict(
    cluster: &TestCluster,
    file: &Path,
    verdict: Verdict,
) -> Result<()> {
    let file = file.to_str().context("no UTF-8")?;
    wait_until("the verdict", TIMEOUT / 3, async || {
        let output = cluster.control(&["check", "--haproxy", file]).await?;
        let text = String::from_utf8_lossy(&output.stdout);
        let (fails, is_untested) = (
            text.contains("[haproxy.routing]"),
            text.contains("HAProxy, because"),
        );
        let is_right = match verdict {
            Works => !fails && !is_untested && text.contains("would work now"),
            Fault(part) => fails && text.contains(part) && output.status.code() == Some(2),
            Untested(part) => !fails && is_untested && text.contains(part),
        };
        ensure!(
            is_right,
            "not {verdict:?}: {text}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    })
    .await
}

/// Returns whether HAProxy starts, and sends one connection for each server to the primary.
async fn reaches_primary(
    cluster: &TestCluster,
    file: &Path,
    front: u16,
    stats: u16,
) -> Result<bool> {
    let haproxy = |mode: &str| {
        let mut command = cluster.scratch().command("haproxy");
        command.args([mode, "-f"]).arg(file);
        command
    };
    if !output(haproxy("-c"), TIMEOUT).await?.status.success() {
        return Ok(false);
    }
    let _process = Client::start(cluster.scratch(), "haproxy-compared", haproxy("-db"))?;
    // Until its first check, a server counts as healthy.
    wait_until("the first checks", TIMEOUT, async || {
        let table = http::request(stats, "GET", "/;csv", None, TIMEOUT)
            .await?
            .body;
        let mut rows = table.lines().filter(|it| !it.contains("MAINT"));
        ensure!(
            table.contains("check_status") && !rows.any(|it| it.contains("INI,")),
            "{table}"
        );
        Ok(())
    })
    .await?;
    for _ in &cluster.agents {
        let in_recovery = sql::text(front, "select pg_is_in_recovery()::text").await;
        if in_recovery.ok().as_deref() != Some("false") {
            return Ok(false);
        }
    }
    Ok(true)
}
