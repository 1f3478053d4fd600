//! Creates the store of a new cluster, and starts its first member.

use itertools::Itertools;
use jiff::Timestamp;
use primacy_config::DcsSection;
use primacy_model::{JournalKind, JournalRecord, State, chain};
use primacy_raft::RaftNode;

use super::adoption::service;
use super::invitation::{Blueprint, Invitation, Role};
use super::keys::{Authorities, Lasting, requested_lifetime};
use super::layout::Layout;
use super::record::{Record, Stage};
use super::{config_text, files};
use crate::Failure;
use crate::cli::Options;
use crate::context::Context;
use crate::error::refuse;
use crate::host::{AGENT_TIMEOUT, Account, LocalMember, size_of};
use crate::procedures::steps::{Probe, Progress};

/// Returns the invitation that the first member writes for itself, with new authorities.
pub(super) fn invitation(
    options: &Options,
    cluster: Blueprint,
    address: String,
    major: u32,
    client_names: Vec<String>,
    lasting: Lasting,
) -> Result<Invitation, Failure> {
    Ok(Invitation {
        keys: Authorities::new(0, Some(lasting))?.issue(
            Role::Member,
            &address,
            &client_names,
            requested_lifetime(options)?,
        )?,
        extended_keys: None,
        cluster,
        role: Role::Member,
        address,
        major,
        contacts: Vec::new(),
        client_names,
        backup_config: None,
    })
}

/// Returns the refusal of a command that differs from the one which has set this host up.
pub(super) fn other_options(layout: &Layout, known: &Record) -> Failure {
    let cluster = &known.invitation.cluster;
    // The volume of a finished member may be unmounted, so an empty directory proves nothing then.
    let remedy = match known.stage > Stage::Installed || !Account::is_unused(&layout.data(cluster))
    {
        true => "It has data, so repeat the command with the former options".into(),
        false => format!(
            "It has no data yet. To begin again, stop its agent, and move away {}, {}, and {}",
            layout.config().display(),
            layout.tls.display(),
            layout.state(cluster).display()
        ),
    };
    Failure::refused(format!(
        "this host was set up as the member {} of {}, with other options. {remedy}",
        known.name, cluster.scope
    ))
}

pub(super) fn create_store(layout: &Layout, record: &Record) -> Result<(), Failure> {
    let _owner = layout.account.assume()?;
    if let DcsSection::Raft(section) = DcsSection::parse(&files::tree(layout, record))? {
        RaftNode::create_store(&(&section).into())
            .map_err(|error| Failure::refused(chain(&error)))?;
    }
    Ok(())
}

/// Starts the agent, and waits until it leads. Returns `None` if the operator must start it.
pub(super) async fn start(
    context: &mut Context,
    layout: &Layout,
    record: &Record,
) -> Result<Option<LocalMember>, Failure> {
    let (progress, name) = (Progress::of(context), &record.name);
    service::disable_others(&progress, layout, record).await?;
    progress.step(format!(
        "Wrote {}, and the certificates in {}.",
        layout.config().display(),
        layout.tls.display()
    ));
    let began = Timestamp::now();
    if !layout.start(context, &record.invitation).await? {
        return Ok(None);
    }

    let member = LocalMember::of(context)?;
    let hint = "`journalctl -u primacy` has the log of its agent";
    let read = async || {
        require_agent(layout, record, began).await?;
        Ok::<_, Failure>(member.read().await.unwrap_or_default())
    };
    let appears = async || {
        Ok(Probe::ready_if(
            read().await?.member(name).is_some(),
            format!("{name} is not in the store. {hint}"),
        ))
    };
    progress.wait(Some(AGENT_TIMEOUT), appears).await?;
    // The first member of a second site copies the data.
    let is_copy = context
        .section("bootstrap")
        .is_some_and(|it| it["dcs"]["standby_cluster"].is_object());
    progress
        .wait((!is_copy).then_some(AGENT_TIMEOUT), async || {
            let cluster = read().await?;
            let leader = cluster.leader_member().filter(|_| {
                cluster.initialize.system_identifier().is_some() && cluster.config.is_some()
            });
            let leader = leader.filter(|it| it.data.state == Some(State::Running));
            Ok(Probe::from(leader.map(drop).ok_or_else(|| match is_copy {
                true => format!("{} are here. {hint}", size_of(member.data_dir())),
                false => format!("{name} does not lead yet. {hint}"),
            })))
        })
        .await?;
    // With that section, a host that has lost its data would create an empty cluster after `store recover`.
    layout.edit_config(|it| config_text::without_bootstrap(it).into())?;
    member.reload().await?;
    Ok(Some(member))
}

/// Fails if the agent has worked since `began`, and has exited. Its journal has the reason.
async fn require_agent(layout: &Layout, record: &Record, began: Timestamp) -> Result<(), Failure> {
    let (cluster, name) = (&record.invitation.cluster, &record.name);
    let results = || -> Result<Vec<String>, Failure> {
        let _owner = layout.account.assume()?;
        let path = layout
            .data(cluster)
            .with_file_name(format!("{}-{name}.journal", cluster.scope));
        let text = primacy_postgres::read_lossy(path).unwrap_or_default();
        let entries = text
            .lines()
            .filter_map(|it| serde_json::from_str::<JournalRecord>(it).ok());
        let results = entries.filter(|it| it.at >= began && it.kind == JournalKind::Result);
        Ok(results
            .map(|it| primacy_client::escape::line(&it.text).to_string())
            .collect())
    };
    if results()?.is_empty() {
        return Ok(());
    }
    let api =
        tokio::net::TcpStream::connect((record.invitation.address.as_str(), cluster.api_port));
    match tokio::time::timeout(AGENT_TIMEOUT, api).await {
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
            let results = results()?.iter().tail(3).join("\n  ");
            if layout.root.is_none() {
                // systemd would repeat the failed bootstrap while the operator looks at its files.
                layout.systemctl(&["stop"]).await?;
            }
            refuse!(
                "the agent of {name} has exited. Its last results:\n  {results}\n`journalctl -u primacy` has its log. Correct the cause, and run the command again"
            )
        }
        _ => Ok(()),
    }
}
