//! Writes the three sections with which HAProxy follows a fast failover.
//!
//! They close a member's sessions when another member has become the primary, and never because an agent is silent.

use itertools::Itertools;
use primacy_client::check::endpoint;
use primacy_model::{Cluster, Member};

use crate::Failure;
use crate::error::refuse;

/// A member, in words that HAProxy takes literally.
struct Line {
    name: String,
    address: String,
    check: String,
}

/// `has_certificate` means that the agents may demand a client certificate.
pub(crate) fn sections(cluster: &Cluster, has_certificate: bool) -> Result<String, Failure> {
    let lines: Vec<Line> = cluster.members.iter().map(Line::of).try_collect()?;
    if let Some(name) = lines
        .iter()
        .map(|it| &*it.name)
        .chain(["wait"])
        .duplicates()
        .next()
    {
        refuse!(
            "two servers would have the name {name} in HAProxy. Adapt the sample haproxy.cfg instead"
        );
    }
    let mut urls = cluster
        .members
        .iter()
        .filter_map(|it| it.data.api_url.as_ref());
    let tls = match (urls.any(|it| it.starts_with("https:")), has_certificate) {
        (false, _) => "",
        (true, false) => " check-ssl verify required ca-file /etc/haproxy/ca.pem",
        (true, true) => {
            " check-ssl verify required ca-file /etc/haproxy/ca.pem crt /etc/haproxy/haproxy.pem"
        }
    };
    let path = match primacy_client::global_config(cluster).standby_cluster {
        Some(_) => "/standby-leader",
        None => "/primary",
    };
    let each = |line: fn(&Line) -> String| lines.iter().map(line).join("\n    ");
    let claims = each(|it| format!("server {} {} check {}", it.name, it.address, it.check));
    let verdicts = each(|Line { name, .. }| {
        format!(
            "http-request return status 200 if {{ path /{name} }} {{ srv_is_up(claims/{name}) }}"
        )
    });
    let servers = each(|it| {
        format!(
            "server {} {} check addr 127.0.0.1 port 7001",
            it.name, it.address
        )
    });
    Ok(format!(
        "\
# The members that pass the health check right now. If a round trip can take 200 ms, raise `inter` here, and `timeout connect` below.
backend claims
    timeout check 500ms
    option httpchk OPTIONS {path}
    http-check expect status 200
    default-server inter 200ms fall 1 rise 1{tls}
    {claims}

# 200: the only one. 503: another member is. 404: none or several are, so sessions stay, and new connections wait.
# Its connections count toward the global `maxconn`, so keep the sum of the other sections' `maxconn` below that.
# Each cluster needs its own three names, and its own port in place of 7001.
frontend verdict
    mode http
    bind 127.0.0.1:7001
    no log
    http-request return status 404 unless {{ nbsrv(claims) eq 1 }}
    {verdicts}
    http-request return status 503

# Nothing may listen at port 7002. HAProxy retries it for up to 30 s while there is no primary.
listen primary
    bind *:5000
    timeout connect 250ms
    timeout check 1d
    retries 120
    option redispatch 1
    option httpchk
    http-check send meth GET uri-lf /%[srv_name]
    http-check disable-on-404
    default-server inter 100ms fastinter 20ms fall 3 rise 1 on-marked-down shutdown-sessions
    {servers}
    server wait 127.0.0.1:7002 backup
"
    ))
}

impl Line {
    fn of(member: &Member) -> Result<Self, Failure> {
        let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_.:".contains(it);
        let api = member.data.api_url.as_deref().and_then(endpoint);
        let addresses = member.data.connection().zip(api);
        let Some((postgres, api)) =
            addresses.filter(|(a, b)| a.host.chars().chain(b.host.chars()).all(is_plain))
        else {
            refuse!(
                "{:?} publishes no address that HAProxy can use. Correct its `connect_address`",
                &*member.name
            );
        };
        Ok(Line {
            name: member.name.replace(|it| !is_plain(it), "_"),
            address: format!("{}:{}", postgres.host, postgres.port),
            check: match api.host == postgres.host {
                true => format!("port {}", api.port),
                false => format!("addr {} port {}", api.host, api.port),
            },
        })
    }
}
