//! `invite`: issues the certificate of another host. It works without the store.

use std::io::Write;
use std::net::ToSocketAddrs;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use itertools::Itertools;
use serde_json::json;
use tokio::time::timeout;

use super::envelope::MAX_BYTES;
use super::invitation::{Content, Invitation, Message, Role};
use super::keys::Authorities;
use super::layout::Layout;
use super::pass::Pass;
use super::record::Record;
use super::requirements::CLIENT_NAMES;
use super::{requirements, second_site};
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::host::{LocalMember, cached_settings};
use crate::procedures::steps::Progress;

/// Maximum time to learn the other members. During `rekey`, the store has no majority, and clients may be waiting.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let options = &context.options;
    let standby_cluster = options.text("standby-cluster").map(String::from);
    let flags = ["router", "witness", "switchover"].map(|it| options.is_set(it));
    if flags.iter().filter(|it| **it).count() + usize::from(standby_cluster.is_some()) > 1 {
        return Err(options.invalid(
            "Choose one of '--router', '--witness', '--standby-cluster', and '--switchover'.",
        ));
    }
    if standby_cluster.is_none()
        && (options.is_set("rekey") || !options.texts("clients").is_empty())
    {
        return Err(options.invalid("'--clients' and '--rekey' need '--standby-cluster'."));
    }
    let output = options.text("output").map(PathBuf::from);
    if output.is_none() && context.console.is_terminal() {
        refuse!(
            "an invitation is a lasting credential. Pipe it into `ssh HOST primacy join`, or use --output FILE"
        );
    }
    if let Some(path) = output.as_ref().filter(|it| it.exists()) {
        refuse!("{} exists. Name a new file", path.display());
    }
    let layout = Layout::new(options, Role::Member)?;
    let mut own = Record::of_member(&layout)?.invitation;
    let Some(authorities) = &own.keys.authorities else {
        refuse!("this host lacks the authorities' keys. Run the command on another member")
    };
    layout.load(context)?;
    let mut member = LocalMember::of(context)?;
    let cluster = timeout(STORE_TIMEOUT, member.refresh())
        .await
        .ok()
        .and_then(Result::ok);
    let config = cluster.as_ref().and_then(|it| it.config.as_ref());
    let settings = config.map_or_else(|| cached_settings(member.data_dir()), |it| it.value.clone());
    own.client_names = requirements::client_names(&context.options, &settings)?;
    let others = match &cluster {
        Some(cluster) => cluster
            .members
            .iter()
            .filter_map(|it| Some(it.data.connection()?.host))
            .collect(),
        _ => own.contacts.clone(),
    };
    let hosts = [own.address.clone()]
        .into_iter()
        .chain(others)
        .unique()
        .collect_vec();
    let of_host = async |role| {
        Ok::<_, Failure>(Message::Host(Box::new(
            of_host(
                context,
                &layout,
                &own,
                authorities,
                &member,
                role,
                hosts.clone(),
            )
            .await?,
        )))
    };
    let message = match (&standby_cluster, flags) {
        (Some(scope), _) => Message::SecondSite {
            second_site: Box::new(second_site::invite(context, &own, &member, scope).await?),
        },
        (_, [_, _, true]) => Message::Pass {
            pass: Pass::new(
                authorities,
                &own.cluster.scope,
                &hosts,
                own.cluster.store_port,
            )?,
        },
        (_, [true, ..]) => of_host(Role::Router).await?,
        (_, [_, true, _]) => of_host(Role::Witness).await?,
        _ => of_host(Role::Member).await?,
    };
    // Every member knows the settings, so that no later invitation lacks the name.
    let names = json!(own.client_names);
    if !context.options.texts("client-name").is_empty()
        && standby_cluster.is_none()
        && settings.get(CLIENT_NAMES) != Some(&names)
    {
        member.patch_config(json!({CLIENT_NAMES: names})).await?;
    }
    let text = message.text();
    if text.len() > MAX_BYTES {
        refuse!(
            "{} is too large for an invitation",
            layout.backup_config().display()
        );
    }
    let Some(path) = &output else {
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

async fn of_host(
    context: &Context,
    layout: &Layout,
    own: &Invitation,
    authorities: &Authorities,
    member: &LocalMember,
    role: Role,
    mut contacts: Vec<String>,
) -> Result<Invitation, Failure> {
    let address = requirements::address(&context.options)?;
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
    contacts.retain(|it| role == Role::Router || *it != address);
    let backup_config = match role {
        Role::Member => Content::read(&layout.backup_config())?,
        _ => None,
    };
    for path in layout
        .other_backup_files(own)
        .iter()
        .filter(|_| role == Role::Member)
    {
        Progress::of(context).step(format!(
            "The invitation does not contain {}. If the backups of this cluster need it, copy it to the other host.",
            path.display()
        ));
    }
    let lifetime = own.keys.lifetime()?;
    let issue = |by: &Authorities| by.issue(role, &address, &own.client_names, lifetime);
    let keys = issue(authorities)?;
    let extended_keys = match keys.early_end() {
        Some(_) => Some(issue(&authorities.extended()?)?),
        None => None,
    };
    Ok(Invitation {
        cluster: own.cluster.clone(),
        role,
        major: member.major().await?.unwrap_or(own.major),
        contacts,
        keys,
        extended_keys,
        client_names: own.client_names.clone(),
        backup_config,
        address,
    })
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
