//! Tries the certificates of an invitation before anything is installed.

use primacy_client::members::address;
use primacy_client::{Remote, Target};
use primacy_model::{Cluster, ConnUrl};
use primacy_net::{ClientOptions, HttpClient, TlsClientOptions, Verify};
use tempfile::TempDir;
use tokio::time::Instant;

use super::files;
use super::invitation::{Invitation, Role, endpoint};
use super::layout::Layout;
use super::record::Record;
use crate::Failure;
use crate::context::Context;
use crate::embedded::STATUS_TIMEOUT;
use crate::sql::connection::Connection;
use crate::sql::libpq::Login;

pub(super) struct Trial {
    pub(super) remote: Remote,
    pub(super) cluster: Cluster,
    superuser: Login,
    /// `remote` reads these files.
    pub(super) _keys: TempDir,
}

impl Trial {
    pub(super) async fn leader_session(&self) -> Result<Connection, Failure> {
        let leader = self.cluster.leader_member();
        let leader = leader.ok_or_else(|| Failure::refused("the cluster has no leader"))?;
        let session = Connection::open(&address(leader)?, &self.superuser).await;
        session.map_err(|error| {
            Failure::refused(format!(
                "this host cannot log in on the leader {}: {}",
                leader.name,
                error.text.trim_end()
            ))
        })
    }
}

/// Returns a layout whose certificates are in a temporary directory.
pub(super) fn with_keys(layout: &Layout, record: &Record) -> Result<(Layout, TempDir), Failure> {
    let scratch =
        tempfile::tempdir_in(&layout.etc).map_err(Failure::file("write in", &layout.etc))?;
    let trial = Layout {
        tls: scratch.path().into(),
        ..layout.clone()
    };
    trial.write_keys(record)?;
    Ok((trial, scratch))
}

/// Fails unless this host can use the cluster. Returns `None` for a router, which has no access to the store.
pub(super) async fn try_cluster(
    context: &Context,
    layout: &Layout,
    record: &Record,
) -> Result<Option<Trial>, Failure> {
    let (trial, _keys) = with_keys(layout, record)?;
    let unreachable = |error: String| {
        Failure::refused(format!(
            "this host cannot use the cluster: {}. Check the firewall. After `primacy rekey`, an older invitation is void",
            error.trim_end()
        ))
    };
    reach_member(&trial, record).await.map_err(unreachable)?;
    if layout.role == Role::Router {
        return Ok(None);
    }
    let tree = files::tree(&trial, record);
    let remote = context.connect_by(&tree)?;
    let cluster = remote
        .read(&Target {
            scope: record.invitation.cluster.scope.clone(),
            group: None,
        })
        .await
        .map_err(|it| unreachable(it.to_string()))?;
    Ok(Some(Trial {
        remote,
        cluster,
        superuser: Login::of_role(&tree, "superuser", &Default::default()),
        _keys,
    }))
}

/// Tests the REST API and PostgreSQL of one member, with the new certificate.
async fn reach_member(trial: &Layout, record: &Record) -> Result<(), String> {
    let Invitation {
        cluster,
        contacts,
        role,
        ..
    } = &record.invitation;
    let tls = TlsClientOptions::of_files(
        Some(trial.tls.join("members.pem")),
        Some(trial.tls.join("host.pem")),
        None,
        Verify::Full,
    );
    let client = HttpClient::new(ClientOptions {
        tls,
        ..ClientOptions::default()
    });
    let login = Login::of_role(
        &files::tree(trial, record),
        if *role == Role::Router {
            "router"
        } else {
            "superuser"
        },
        &Default::default(),
    );
    let reach = async |host: &String| {
        let url = format!("https://{}/liveness", endpoint(host, cluster.api_port));
        client
            .get(&url, Instant::now() + STATUS_TIMEOUT)
            .await
            .map_err(|it| primacy_model::chain(&it))?;
        if *role != Role::Witness {
            Connection::open(
                &ConnUrl {
                    host: host.clone(),
                    port: cluster.port,
                    database: None,
                },
                &login,
            )
            .await
            .map_err(|it| it.text)?;
        }
        Ok(())
    };
    let attempts = primacy_net::Staggered::new(contacts.iter().map(reach));
    attempts
        .first_success()
        .await
        .map_err(|failures: Vec<String>| {
            let first = failures.into_iter().next();
            first.unwrap_or_else(|| "the invitation names no other member".into())
        })
}
