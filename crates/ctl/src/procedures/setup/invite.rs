//! `invite`: issues the certificate of another host. It works without the store.

use std::io::Write;
use std::net::ToSocketAddrs;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use ipnet::IpNet;
use itertools::Itertools;
use tokio::time::timeout;

use super::envelope::{self, MAX_BYTES};
use super::invitation::{Content, Invitation, Role};
use super::layout::Layout;
use super::record::Record;
use super::requirements;
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::host::LocalMember;
use crate::procedures::steps::Progress;

/// Maximum time to learn the other members. During `rekey`, the store has no majority, and clients may be waiting.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let options = &context.options;
    let role = match (options.is_set("router"), options.is_set("witness")) {
        (true, true) => return Err(options.invalid("Choose one of '--router' and '--witness'.")),
        (true, _) => Role::Router,
        (_, true) => Role::Witness,
        _ => Role::Member,
    };
    if options.text("output").is_none() && context.console.is_terminal() {
        refuse!(
            "an invitation is a lasting credential. Pipe it into `ssh HOST primacy join`, or use --output FILE"
        );
    }
    let (address, layout) = (
        requirements::address(options)?,
        Layout::new(options, Role::Member)?,
    );
    let own = Record::of_member(&layout)?.invitation;
    let Some(authorities) = &own.keys.authorities else {
        refuse!("this host lacks the authorities' keys. Run the command on another member")
    };
    layout.load(context)?;
    let mut member = LocalMember::of(context)?;
    let others = match timeout(STORE_TIMEOUT, member.refresh()).await {
        Ok(Ok(cluster)) => cluster
            .members
            .iter()
            .filter_map(|it| Some(it.data.connection()?.host))
            .collect(),
        _ => own.contacts.clone(),
    };
    let rules = member
        .config
        .postgresql
        .pg_hba(primacy_model::Role::Primary);
    if role == Role::Router
        && rules.is_some_and(|it| !it.iter().any(|rule| may_admit(rule, &address)))
    {
        refuse!(
            "a router logs in for its clients, but {address} is outside --clients. Add its network to postgresql.pg_hba with `primacy edit-config`"
        );
    }
    let contacts = [own.address.clone()]
        .into_iter()
        .chain(others)
        .unique()
        .filter(|it| role == Role::Router || *it != address);
    let client_names = requirements::client_names(&context.options, &own.client_names)?;
    let invitation = Invitation {
        cluster: own.cluster.clone(),
        role,
        major: member.major().await?.unwrap_or(own.major),
        contacts: contacts.collect(),
        keys: authorities.issue(role, &address, &client_names)?,
        client_names,
        backup_config: match role {
            Role::Member => Content::read(&layout.backup_config())?,
            _ => None,
        },
        address,
    };
    let text = envelope::wrap(invitation.format(), &serde_json::json!(invitation));
    if text.len() > MAX_BYTES {
        refuse!(
            "{} is too large for an invitation",
            layout.backup_config().display()
        );
    }
    if role == Role::Member {
        for path in layout.other_backup_files(&own) {
            Progress::of(context).step(format!(
                "The invitation does not contain {}. If the backups of this cluster need it, copy it to the other host.",
                path.display()
            ));
        }
    }
    let Some(path) = context.options.text("output").map(Path::new) else {
        return context.console.write(&text);
    };
    let file = std::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    file.and_then(|mut it| it.write_all(text.as_bytes()))
        .map_err(Failure::file("write", path))
}

/// Returns false only if this line of `pg_hba.conf` certainly admits no password from the host.
fn may_admit(rule: &str, host: &str) -> bool {
    match rule.split_whitespace().collect_vec()[..] {
        ["local", ..] | [_, _, _, _, "cert" | "reject", ..] => false,
        [_, _, _, network, ..] => match (network.parse::<IpNet>(), (host, 0).to_socket_addrs()) {
            (Ok(network), Ok(mut addresses)) => addresses.any(|it| network.contains(&it.ip())),
            _ => true,
        },
        _ => true,
    }
}
