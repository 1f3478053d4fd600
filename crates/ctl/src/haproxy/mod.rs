//! Tests whether HAProxy would send clients to a new primary.
//!
//! It reads the lines that decide the routing, sends the file's own health check to each member, and connects to each server's port.
//! A section with a line that is not understood gets no verdict, because that line may cause or correct any fault.

mod configuration;
mod health_check;
mod probe;
mod routes;
mod sections;
mod server;
#[cfg(test)]
mod tests;
mod verdict;
mod words;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use futures_util::future::join_all;
use primacy_client::Remote;
use primacy_client::check::ProxyFindings;
use primacy_model::api::StatusDocument;
use primacy_model::{Cluster, Member};
use tokio::time::timeout;

pub(crate) use self::configuration::Configuration;
use self::probe::RESPONSE_TIMEOUT;
use self::routes::{Addresses, Obstacle, Plan};
pub(crate) use self::sections::sections;
use crate::Failure;
use crate::error::refuse;

/// Maximum size of a file. It is far above that of a proxy with thousands of servers.
const MAX_FILE_BYTES: usize = 16 << 20;
/// Maximum number of names to resolve. Each lookup takes a thread.
const MAX_LOOKUPS: usize = 256;

impl Configuration {
    /// Reads files, and the `.cfg` files of directories, as `haproxy -f` does. Returns `None` without a path.
    pub(crate) fn read(
        paths: &[String],
        variables: &BTreeMap<String, String>,
    ) -> Result<Option<Self>, Failure> {
        let unreadable = |path: &Path, error| {
            Failure::refused(format!("cannot read {}: {error}", path.display()))
        };
        let (mut configuration, mut variables) = (Configuration::default(), variables.clone());
        for path in paths.iter().map(Path::new) {
            for file in files(path).map_err(|error| unreadable(path, error))? {
                let bytes = primacy_config::file::read(&file, MAX_FILE_BYTES);
                let bytes = bytes.map_err(|error| unreadable(&file, error))?;
                let text = String::from_utf8_lossy(&bytes);
                configuration.add(&file.display().to_string(), &text, &mut variables);
            }
        }
        if !paths.is_empty() && configuration.proxies.is_empty() {
            refuse!(
                "{} has no section `listen`, `frontend`, or `backend`. Name HAProxy's configuration, in UTF-8 with LF line ends",
                paths.join(", ")
            );
        }
        configuration.merge_verdicts();
        Ok((!paths.is_empty()).then_some(configuration))
    }

    /// Runs the tests. They change nothing, and contact only the members' hosts.
    pub(crate) async fn examine(&self, remote: &Remote, cluster: &Cluster) -> ProxyFindings {
        let addresses = resolve(routes::hosts(self, cluster)).await;
        let mut plan = Plan::new(self, cluster, &addresses);
        let tests = std::mem::take(&mut plan.tests);
        let outcomes = join_all(tests.iter().map(|test| async move {
            // A member that stops or changes its role meanwhile fails the test through no fault of HAProxy's.
            require_role(remote, cluster, test.member).await?;
            let outcome = probe::run(test, cluster.is_led_by(&test.member.name)).await;
            require_role(remote, cluster, test.member).await?;
            outcome
        }));
        for (test, outcome) in tests.iter().zip(outcomes.await) {
            if let Err(obstacle) = outcome {
                plan.record(test.section, test.member, obstacle);
            }
        }
        plan.findings()
    }
}

fn files(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".cfg") && !name.starts_with('.') && entry.path().is_file() {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

async fn resolve(hosts: Vec<String>) -> Addresses {
    let mut addresses = Addresses::new();
    let mut names = Vec::new();
    for host in hosts {
        match host.parse::<IpAddr>() {
            Ok(address) => _ = addresses.insert(host, [address].into()),
            Err(_) => names.push(host),
        }
    }
    let lookups = names.into_iter().take(MAX_LOOKUPS).map(|name| async move {
        let found = timeout(RESPONSE_TIMEOUT, tokio::net::lookup_host((name.clone(), 0))).await;
        Some((name, found.ok()?.ok()?.map(|it| it.ip()).collect()))
    });
    addresses.extend(join_all(lookups).await.into_iter().flatten());
    addresses
}

/// Succeeds if the member's server runs in the role that the store shows.
async fn require_role(remote: &Remote, cluster: &Cluster, member: &Member) -> Result<(), Obstacle> {
    let response = remote.get(member, "", RESPONSE_TIMEOUT).await;
    let status = response.map_err(|_| Obstacle::Untested("does not respond".into()))?;
    let status = StatusDocument::parse(&status.body).unwrap_or_default();
    let leads = cluster.is_led_by(&member.name);
    match status.is_running() && status.has_role(primacy_model::Role::Replica) != leads {
        true => Ok(()),
        false => Err(Obstacle::Untested(
            "is stopped, or is changing its role".into(),
        )),
    }
}
