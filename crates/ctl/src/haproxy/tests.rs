//! What the lines of a file show. `tests/e2e/clients/haproxy_check.rs` compares the tests of running members with HAProxy.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_client::check::ProxyFindings;
use primacy_model::{Cluster, Leader, Member, MemberData, Version};

use super::Configuration;
use super::routes::{Addresses, Plan};
use super::words::{Flaw, split};

const SAMPLE: &str = include_str!("usual.cfg");
const FAST: &str = include_str!("../../../../packaging/samples/haproxy.cfg");
const FAST_TLS: &str = include_str!("../../../../packaging/samples/haproxy-tls.cfg");

fn cluster() -> Cluster {
    let member = |number: u8| Member {
        name: format!("pg{number}").as_str().into(),
        version: Version(1),
        session: None,
        data: MemberData {
            conn_url: Some(format!("postgres://10.0.0.1{number}:5432/postgres")),
            api_url: Some(format!("http://10.0.0.1{number}:8008/patroni")),
            ..MemberData::default()
        },
    };
    Cluster {
        leader: Some(Leader {
            name: "pg1".into(),
            version: Version(1),
            session: None,
        }),
        members: [1, 2, 3].map(member).into(),
        ..Cluster::default()
    }
}

/// Returns the requests that would be sent, and the findings if all of them pass.
fn plan(text: &str) -> (Vec<String>, ProxyFindings) {
    let mut configuration = Configuration::default();
    let mut variables = [("API".to_owned(), "8008".to_owned())].into();
    configuration.add("/etc/h.cfg", text, &mut variables);
    configuration.merge_verdicts();
    let cluster = cluster();
    let addresses: Addresses = super::routes::hosts(&configuration, &cluster)
        .into_iter()
        .filter_map(|host| {
            let address = host.replace("db2.example", "10.0.0.12").parse().ok()?;
            Some((host, [address].into()))
        })
        .collect();
    let plan = Plan::new(&configuration, &cluster, &addresses);
    let requests = plan.tests.iter().map(|it| it.request.clone()).collect();
    (requests, plan.findings())
}

fn changed(from: &str, to: &str) -> (Vec<String>, ProxyFindings) {
    assert!(SAMPLE.contains(from), "{from}");
    plan(&SAMPLE.replace(from, to))
}

#[test]
fn working_files_have_no_finding() {
    let other = "listen other\n bind :1\n option httpchk /primary\n server pg1 10.0.1.11:5432 check port 8008\n use-server x\n";
    let site = "listen site\n bind :1\n option httpchk /standby-leader\n server pg1 10.0.0.11:5432 check port 8008\n";
    let fallback = "frontend reads\n bind :1\n use_backend primary if { nbsrv(replicas) eq 0 }\n default_backend replicas\n";
    for (from, to) in [
        ("\n", "\r\n"),
        ("\n", " \t\n"),
        ("httpchk OPTIONS /primary", "httpchk"),
        (
            "httpchk OPTIONS /primary",
            "httpchk\n\thttp-check send meth GET uri /master",
        ),
        ("pg2 10.0.0.12:5432", "second db2.example:6432"),
        ("port 8008", "port \"$API\" # comment"),
        (
            "listen primary\n    bind *:5000",
            "frontend f\n bind *:5000 v4v6\n default_backend primary\nbackend primary",
        ),
        (
            "    log global",
            "    log \"${LOG}\" local0\n.if defined(A)\n option tcplog\n.endif",
        ),
        (
            "listen stats",
            &format!("{other}{site}{fallback}listen stats"),
        ),
    ] {
        let (requests, found) = changed(from, to);
        assert!(
            found.problems.is_empty() && found.untested.is_empty(),
            "{to}: {found:?}"
        );
        assert_eq!(
            (requests.len(), found.delay),
            (3, Duration::from_secs(63)),
            "{to}"
        );
    }
    let (requests, found) = changed("inter 250ms fall 12 rise 1", "inter 3000 fall 3 rise 2");
    let advice = found.advice.unwrap().text;
    assert!(
        advice.contains("6 s to a switchover, and up to 24 s to a lost host"),
        "{advice}"
    );
    assert_eq!(
        requests[0],
        "OPTIONS /primary HTTP/1.0\r\nconnection: close\r\n\r\n"
    );
}

#[test]
fn the_samples_have_the_printed_sections() {
    let mut cluster = cluster();
    assert!(FAST.contains(&super::sections(&cluster, false).unwrap()));
    for member in &mut cluster.members {
        let url = member.data.api_url.as_mut().unwrap();
        *url = url.replace("http:", "https:");
    }
    assert!(FAST_TLS.contains(&super::sections(&cluster, true).unwrap()));
    cluster.members[0].name = "a\nb #".into();
    assert!(
        super::sections(&cluster, true)
            .unwrap()
            .contains("server a_b__ 10")
    );
}

#[test]
fn three_sections_are_judged_as_one() {
    let (requests, found) = plan(FAST);
    assert!(
        found.problems.is_empty() && found.untested.is_empty() && found.advice.is_none(),
        "{found:?}"
    );
    assert_eq!(
        (requests.len(), found.delay),
        (3, Duration::from_millis(840))
    );
    for (line, text) in [
        (
            "server pg3 10.0.0.13:5432 check port",
            "pg3 has no `server` line in claims",
        ),
        (
            "http-request return status 200 if { path /pg3",
            "pg3 has no `http-request` line in verdict",
        ),
        (
            "server pg3 10.0.0.13:5432 check addr",
            "pg3 has no `server` line. Add",
        ),
    ] {
        let (_, found) = plan(&FAST.replace(line, "#"));
        assert!(
            found.problems[0].text.contains(text) && found.unreached.len() == 1,
            "{found:?}"
        );
    }
    for (from, to) in [
        ("claims/pg3", "claims/pg2"),
        ("eq 1", "ge 1"),
        ("http-check disable-on-404", ""),
        (":7001", ":7003"),
    ] {
        let (_, found) = plan(&FAST.replace(from, to));
        assert!(
            found.untested[0].contains("`uri-lf`") && found.problems.is_empty(),
            "{found:?}"
        );
    }
}

#[test]
fn the_verdict_needs_free_connections_and_a_port_of_its_own() {
    for (from, to) in [("maxconn 2100", "maxconn 2000"), ("maxconn 1000", "")] {
        let (_, found) = plan(&FAST.replace(from, to));
        assert!(
            found.problems[0].text.contains("global `maxconn`"),
            "{found:?}"
        );
    }
    let (_, found) = plan(&format!(
        "{FAST}frontend second\n mode http\n bind 127.0.0.1:7001\n"
    ));
    assert!(
        found.untested[0].contains("verdict and second both listen"),
        "{found:?}"
    );
}

#[test]
fn faults_name_the_members_that_are_not_reached() {
    for (from, to, unreached, text) in [
        (
            " on-marked-down shutdown-sessions",
            "",
            0,
            "sessions with a lost primary stay open",
        ),
        (
            "httpchk OPTIONS /primary",
            "pgsql-check user a",
            3,
            "asks the agents for the primary",
        ),
        (
            "server pg3",
            "# server pg3",
            1,
            "in primary, pg3 has no `server` line",
        ),
        (
            "10.0.0.13:",
            "10.0.0.99:",
            1,
            "in primary, pg3 has no `server` line",
        ),
        (
            "check port 8008",
            "check",
            3,
            "each of pg1, pg2, pg3 is not checked at its REST API. Set `check port 8008`",
        ),
        (
            "13:5432 maxconn 100 check",
            "13:5432",
            3,
            "pg3 is not checked, so it gets writes",
        ),
        (
            "13:5432",
            "13:5432 addr 10.0.0.12",
            3,
            "pg3 is checked at the REST API of pg2",
        ),
        ("13:5432", "13:5432 check-ssl", 1, "Remove `check-ssl`"),
        ("13:5432", "13:5432 weight 0", 1, "pg3 has `weight 0`"),
        ("rise 1", "rise 1 disabled", 3, "is disabled"),
        ("rise 1", "rise 1 send-proxy-v2", 3, "Remove `send-proxy`"),
        (
            "bind *:5000",
            "bind *:5000\n disabled",
            3,
            "primary, the section for the primary, is disabled",
        ),
        (
            "bind *:5000",
            "bind *:5000\n use_backend replicas",
            3,
            "no `bind` leads to primary",
        ),
        (
            "bind *:5000",
            "bind *:5000\n server old 10.0.0.9:5432",
            3,
            "old is not checked",
        ),
        ("mode tcp", "mode http", 3, "primary has `mode http`"),
    ] {
        let (_, found) = changed(from, to);
        assert!(
            found.problems.iter().any(|it| it.text.contains(text)),
            "{to}: {found:?}"
        );
        assert_eq!(
            (found.unreached.len(), found.untested.len()),
            (unreached, 0),
            "{to}: {found:?}"
        );
    }
}

#[test]
fn what_is_not_understood_prevents_a_verdict() {
    for (from, to, text) in [
        (
            "option httpchk OPTIONS /primary",
            "option httpcheck /primary",
            "line 26 of h.cfg has `option httpcheck`",
        ),
        ("listen primary", "lisen primary", "`lisen`"),
        ("    maxconn 1000", "    maxcon 1000", "`maxcon`"),
        ("retries 2", "retrys 2", "`retrys`"),
        ("rise 1", "rise one", "`rise`"),
        ("13:5432", "13:5432 agent-check", "`agent-check`"),
        ("13:5432", "13:\"${PORT-5432}\"", "the variable PORT"),
        (
            "pg3 10.0.0.13",
            "third db3.internal",
            "pg3 may be db3.internal",
        ),
        (
            "10.0.0.13",
            "127.0.0.1",
            "pg3 is checked at an address that it does not publish",
        ),
        ("server pg", "server-template pg", "`server-template`"),
        (
            "    server pg3",
            ".if 0\n    server pg3",
            "depends on `.if`",
        ),
        ("status 200", "rstatus ^2", "`http-check expect`"),
        (
            "bind *:5000",
            "bind *:5000 ssl crt secret.pem",
            "`bind … ssl`",
        ),
        (
            "bind *:5000",
            "bind *:5000\n tcp-request connection reject",
            "`tcp-request`",
        ),
        ("# HAProxy in", "\u{feff}# HAProxy in", "byte order mark"),
    ] {
        let (_, found) = changed(from, to);
        assert!(
            found.untested.iter().any(|it| it.contains(text)),
            "{to}: {found:?}"
        );
        assert!(
            found.problems.is_empty() && found.unreached.is_empty(),
            "{to}: {found:?}"
        );
    }
    assert!(plan(SAMPLE.trim_end()).1.untested[0].contains("has no line end"));
}

#[test]
fn a_request_that_could_change_the_cluster_is_not_sent() {
    let check =
        "option httpchk OPTIONS /primary\n    http-check expect error-status L7OKC status 200";
    for to in [
        "option httpchk POST /restart/primary",
        "option tcp-check\n tcp-check send \"GET /primary HTTP/1.1\\r\\n\\r\\nPOST /restart HTTP/1.1\\r\\n\\r\\n\"",
        "option httpchk\n http-check send hdr a \"b\\r\\n\\r\\nPOST /restart HTTP/1.1\"",
    ] {
        let (requests, found) = changed(check, to);
        assert!(requests.is_empty(), "{requests:?}");
        assert_eq!(found.problems.len() + found.untested.len(), 1, "{found:?}");
    }
}

#[test]
fn large_files_cause_bounded_work() {
    let lines =
        " default-server inter 1s fall 3 rise 2\n server pg1 10.0.0.11:5432 check port 8008\n";
    for (count, tests, text) in [
        (1000, 64, "first 64 servers"),
        (20_001, 0, "more than 20000"),
    ] {
        let (requests, found) = plan(&format!(
            "listen a\n bind :1\n option httpchk\n{}",
            lines.repeat(count)
        ));
        assert_eq!(requests.len(), tests);
        assert!(found.untested[0].contains(text), "{found:?}");
    }
}

#[test]
fn words_are_split_as_haproxy_does() {
    let variables = [("A".to_owned(), "x y".to_owned())].into();
    for (line, words) in [
        (r#"a\ b '"c": #"d"' # e"#, &["a b", r#""c": #"d""#][..]),
        (r#""$A/${A}" $A '$A' "\$A""#, &["x y/x y", "$A", "$A", "$A"]),
        (r"a\r\n\x41\#\.", &["a\r\nA#\\."]),
        ("a\rb", &["a"]),
    ] {
        assert_eq!(
            split(line, &variables),
            (words.iter().map(|it| (*it).to_owned()).collect(), None),
            "{line}"
        );
    }
    assert_eq!(split("a 'b", &variables).1, Some(Flaw::OpenQuote));
}

#[test]
fn files_and_directories_are_read_in_order() {
    let directory = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let read = |paths: &[String]| Configuration::read(paths, &BTreeMap::new());
    let files = [
        write("1.cfg", "defaults\n mode http\n"),
        write("2.cfg", "listen a\n"),
    ];
    for text in [
        "",
        &SAMPLE.replace('\n', "\r"),
        "scope: demo\nrestapi:\n  listen: 0.0.0.0:8008\n",
    ] {
        let error = read(&[write("other", text)]).err().unwrap().to_string();
        assert!(error.contains("has no section `listen`"), "{error}");
    }
    for paths in [&files[..], &[directory.path().display().to_string()]] {
        let configuration = read(paths).unwrap().unwrap();
        assert!(configuration.doubts.is_empty() && configuration.proxies[0].is_http);
    }
    assert!(read(&[]).unwrap().is_none());
}

mod fuzz {
    /// No input causes a request that is not a health check.
    #[test]
    #[ignore = "long: make fuzz"]
    fn configurations() {
        let other = "global\n setenv P 8008\ndefaults d\n option tcp-check\n tcp-check connect default port \"${P-1}\" addr 10.0.0.11\n \
            tcp-check send GET\\ /primary\\ HTTP/1.0\\r\\n\\r\\n\n tcp-check expect ! string '503'\nfrontend f\n bind :1\n use_backend b\n\
            backend b from d\n.if 1\n balance first\n.endif\n server pg1 ipv4@10.0.0.11:5432 check inter 1m fall 9 weight 1\n";
        primacy_fuzz::text(&[super::SAMPLE, super::FAST, other], |input| {
            let (requests, _) = super::plan(input);
            for request in &requests {
                assert!(
                    ["GET", "HEAD", "OPTIONS"]
                        .iter()
                        .any(|it| request.starts_with(it)),
                    "{request}"
                );
            }
            !requests.is_empty()
        });
    }
}
