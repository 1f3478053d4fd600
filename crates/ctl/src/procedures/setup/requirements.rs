//! The checks of a new host. They change nothing.

use std::io::ErrorKind;
use std::net::{IpAddr, TcpListener, ToSocketAddrs};
use std::path::{Path, PathBuf};

use itertools::Itertools;
use primacy_config::Map;
use primacy_postgres::{Server, Settings, read_lossy, services};
use rustix::fs::{Access, access};
use serde_json::Value;
use tokio::time::Instant;

use super::invitation::{Invitation, Role};
use super::layout::Layout;
use super::obstacles::Obstacles;
use super::record::Record;
use super::sandbox;
use crate::Failure;
use crate::cli::Options;
use crate::error::refuse;
use crate::host::{AGENT_TIMEOUT, Account};

pub(super) const CLIENT_NAMES: &str = "client_names";

/// A name becomes part of paths, of slots, and of a stanza.
pub(super) fn name(of: &str, text: &str) -> Result<String, Failure> {
    if !is_word(text, "-_") || text.len() > 63 || text == "global" {
        refuse!(
            "{text:?} cannot be the name of a {of}. Use up to 63 letters, digits, `-`, and `_`"
        );
    }
    Ok(text.into())
}

fn is_word(text: &str, more: &str) -> bool {
    text.starts_with(|it: char| it.is_ascii_alphanumeric())
        && text
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || more.contains(it))
}

pub(super) fn member_name(options: &Options) -> Result<String, Failure> {
    let host = nix::unistd::gethostname().unwrap_or_default();
    name(
        "member (--name)",
        options
            .text("name")
            .or(host.to_string_lossy().split('.').next())
            .unwrap_or_default(),
    )
}

/// Returns `--address` in the spelling that all hosts use.
pub(super) fn address(options: &Options) -> Result<String, Failure> {
    match &options.texts("address")[..] {
        [text] => host("address", text),
        _ => refuse!(
            "a host has one --address. For further names in its certificate, use --client-name"
        ),
    }
}

/// Returns the names in the cluster's settings, and those of `--client-name`.
pub(super) fn client_names(options: &Options, settings: &Map) -> Result<Vec<String>, Failure> {
    let known = match settings.get(CLIENT_NAMES) {
        Some(Value::Array(names)) => names.as_slice(),
        name => name.map(std::slice::from_ref).unwrap_or_default(),
    };
    let names = known
        .iter()
        .filter_map(Value::as_str)
        .map(String::from)
        .chain(options.texts("client-name"));
    names
        .map(|it| host("client-name", &it))
        .process_results(|it| it.unique().collect())
}

pub(super) fn site(options: &Options) -> Result<Option<String>, Failure> {
    let is_name = |it: &&str| !it.trim().is_empty() && !it.contains(char::is_control);
    options.parsed("site", "a name", |it| {
        Some(it).filter(is_name).map(String::from)
    })
}

/// Fails unless this host has the locales. PostgreSQL would refuse to start, or to open a database.
pub(super) async fn locales(names: &[String]) -> Result<(), Failure> {
    let mut missing = Vec::new();
    for name in names {
        let mut command = tokio::process::Command::new("locale");
        command.arg("charmap").env("LC_ALL", name);
        // Without that program, only PostgreSQL can tell.
        if primacy_postgres::backup::run(command)
            .await
            .is_ok_and(|(_, errors)| !errors.is_empty())
        {
            missing.push(format!("the locale {name:?}"));
        }
    }
    if !missing.is_empty() {
        refuse!(
            "this host lacks {}. Install what is missing; `locale -a` lists the present locales",
            missing.join(" and ")
        );
    }
    Ok(())
}

pub(super) fn host(option: &str, text: &str) -> Result<String, Failure> {
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) if !address.is_unspecified() => Ok(address.to_string()),
        Err(_) if is_word(text, "-.") && text.contains(|it: char| it.is_ascii_alphabetic()) => {
            Ok(text.to_lowercase())
        }
        _ => refuse!("--{option} needs the IP address or the name of one host, without a port"),
    }
}

pub(super) fn path(options: &Options, option: &str) -> Result<Option<PathBuf>, Failure> {
    let Some(text) = options.text(option) else {
        return Ok(None);
    };
    if text.contains(|it: char| it.is_control() || it == ',') {
        refuse!("--{option} must not contain a comma or a control character");
    }
    Ok(Some(
        std::path::absolute(text)
            .map_err(Failure::file("use", Path::new(text)))?
            .components()
            .collect(),
    ))
}

/// Returns PostgreSQL's programs, their major version, and the `bin_dir` that the agent needs for them.
pub(super) async fn programs(
    options: &Options,
    major: Option<u32>,
) -> Result<(Settings, u32, Option<PathBuf>), Failure> {
    let given = path(options, "bin-dir")?;
    let server = Server::new(Settings {
        bin_dir: given.clone(),
        ..Settings::new("", "", "/")
    });
    let Ok((settings, major)) = server
        .find_programs(major, Instant::now() + AGENT_TIMEOUT)
        .await
    else {
        let version = major.map_or(
            format!(
                "{} to {}",
                primacy_postgres::MIN_MAJOR,
                primacy_postgres::MAX_MAJOR
            ),
            |it| it.to_string(),
        );
        refuse!(
            "PostgreSQL {version} was not found. Install its server, or name its programs with --bin-dir"
        );
    };
    // The service has another PATH than the operator.
    let is_in_path = |it: &PathBuf| {
        std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(|path| {
            path.join("postgres")
                .canonicalize()
                .is_ok_and(|found| found.starts_with(it))
        })
    };
    let bin_dir = settings
        .bin_dir
        .clone()
        .filter(|it| given.is_some() || is_in_path(it));
    Ok((settings, major, bin_dir))
}

/// Fails unless the role can run here without touching anything that exists, except for an adopted server.
pub(super) fn unused_host(layout: &Layout, record: &Record) -> Result<(), Failure> {
    let mut obstacles = Obstacles::default();
    examine_host(layout, record, record.adopted.is_some(), &mut obstacles)?;
    obstacles.require_none()
}

/// Adds the files and ports that are in the way of the role. With `keeps_data`, the member takes over the server in its data directory.
pub(super) fn examine_host(
    layout: &Layout,
    Record { invitation, .. }: &Record,
    keeps_data: bool,
    obstacles: &mut Obstacles,
) -> Result<(), Failure> {
    let Invitation {
        cluster,
        address,
        role,
        ..
    } = invitation;
    if layout.config().exists() {
        obstacles.add(format!(
            "{} exists, but {} has no record of `primacy init` or `primacy join`. If the file is not in use, for example because this host was removed from its cluster, move it away",
            layout.config().display(),
            layout.tls.display()
        ));
    }
    let data = (*role == Role::Member).then(|| layout.data(cluster));
    let new_data = data.iter().filter(|_| !keeps_data);
    for used in new_data.chain([&layout.store(cluster)]).filter(|it| {
        it.read_dir()
            .map_or(it.exists(), |mut it| it.next().is_some())
    }) {
        let service = services::all().into_iter().find(|it| it.uses(used));
        let remedy = service.map_or("Move".into(), |it| format!("Stop {}, and move", it.unit));
        obstacles.add(format!(
            "{} is not empty. {remedy} it away if its data is not needed",
            used.display()
        ));
    }
    if let Some(parent) = data.as_deref().and_then(Path::parent) {
        if let Some(obstacle) = sandbox::read_only(layout, parent) {
            obstacles.add(obstacle);
        }
        let is_used = !Account::is_unused(parent);
        let _owner = layout.account.assume()?;
        if is_used && access(parent, Access::WRITE_OK).is_err() {
            obstacles.add(format!(
                "{} cannot write in {}, where upgrades and restores put their files. Change its owner, or use a deeper --data-dir",
                layout.account.name(),
                parent.display()
            ));
        }
    }
    obstacles.note(own_address(layout, address));
    // The server in the data directory is taken over, or was named above.
    let own_port: Option<u16> = data.as_ref().and_then(|data| {
        let text = read_lossy(data.join("postmaster.pid")).ok()?;
        text.lines().nth(3)?.parse().ok()
    });
    for port in ports(invitation)
        .into_iter()
        .filter(|it| Some(*it) != own_port)
    {
        // Debian's own server listens only on the loopback, but has the same socket.
        let socket = layout.sockets().join(format!(".s.PGSQL.{port}"));
        if TcpListener::bind((address.as_str(), port))
            .is_err_and(|it| it.kind() == ErrorKind::AddrInUse)
        {
            obstacles.add(format!(
                "port {port} of {address} is in use. Stop the program that has it"
            ));
        } else if data.is_some() && std::os::unix::net::UnixStream::connect(&socket).is_ok() {
            obstacles.add(format!(
                "another PostgreSQL uses {}. Stop and disable it; on Debian, `pg_lsclusters` lists it",
                socket.display()
            ));
        }
    }
    Ok(())
}

pub(super) fn own_address(layout: &Layout, address: &str) -> Result<(), Failure> {
    let mut resolved = (address, 0).to_socket_addrs().into_iter().flatten();
    if layout.root.is_none() && resolved.any(|it| it.ip().is_loopback()) {
        refuse!(
            "{address} is a loopback address on this host, which other hosts cannot reach. Use another address, or correct /etc/hosts"
        );
    }
    if let Err(error) = TcpListener::bind((address, 0)) {
        refuse!("{address} is not an address of this host ({error}). `hostname -I` prints them");
    }
    Ok(())
}

/// Returns the ports of a role. It opens the first one first.
pub(super) fn ports(Invitation { cluster, role, .. }: &Invitation) -> Vec<u16> {
    match role {
        Role::Member => vec![cluster.store_port, cluster.api_port, cluster.port],
        Role::Router => vec![
            cluster.router_port,
            cluster.router_port.saturating_add(1),
            cluster.api_port.saturating_add(1),
        ],
        Role::Witness => vec![cluster.store_port],
    }
}
