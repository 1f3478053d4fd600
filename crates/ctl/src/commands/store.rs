use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use itertools::Itertools;
use primacy_client::operations::records;
use primacy_client::store_deadline;
use primacy_config::{DcsSection, HostPort};
use primacy_dcs::{ClusterStore, Host, Majority, Namespace, Roster, StoreError, StoreMemberState};
use primacy_raft::{Backup, MemberChange, Overview, Remains};
use tokio::time::Instant;

use crate::Failure;
use crate::context::Context;
use crate::embedded::{CHANGE_TIMEOUT, STATUS_TIMEOUT, embedded};
use crate::error::refuse;
use crate::procedures::migrate;
use crate::render::{self, Format};

/// The consequence of [`invalidate_records`].
const NEXT_LEADER: &str = "A primary that still accepts writes remains the leader. Any other member may be missing commits, so it is \
    promoted only by `primacy failover --candidate`, for which `primacy list` names the best member.";

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let action = context
        .options
        .text("ACTION")
        .unwrap_or_default()
        .to_owned();
    let arguments = context.options.texts("ARGUMENTS");
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match (action.as_str(), arguments.as_slice()) {
        ("status" | "members", []) => status(context).await,
        ("migrate", []) => migrate::run(context).await,
        ("members", ["add", address]) => change_members(context, MemberChange::Add, address).await,
        ("members", ["remove", address]) => {
            change_members(context, MemberChange::Remove, address).await
        }
        ("backup", [file]) => backup(context, Path::new(file)).await,
        ("restore", [file]) => restore(context, Path::new(file)).await,
        ("recover", []) => recover(context).await,
        _ => Err(context.options.unknown_action(&arguments)),
    }
}

/// Ends a dry run.
fn would(context: &mut Context, action: &str) -> Result<(), Failure> {
    context.print(format!("The command would {action}. Nothing was changed."))
}

async fn backup(context: &mut Context, path: &Path) -> Result<(), Failure> {
    let client = embedded(context)?;
    let backup = client.backup(Instant::now() + STATUS_TIMEOUT).await;
    let backup = backup.map_err(Failure::refused)?;
    if context.options.is_set("dry-run") {
        return would(
            context,
            &format!("write {} keys to {}", backup.keys.len(), path.display()),
        );
    }
    // The configuration can contain passwords, and an earlier backup may be the only good one.
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    let written = file.and_then(|mut file| {
        file.write_all(backup.text().as_bytes())?;
        file.sync_all()
    });
    written
        .map_err(|error| Failure::refused(format!("cannot write {}: {error}", path.display())))?;
    context.print(format!(
        "Wrote {} keys to {}: configuration, history, and identity of each cluster",
        backup.keys.len(),
        path.display()
    ))
}

async fn restore(context: &mut Context, path: &Path) -> Result<(), Failure> {
    let client = embedded(context)?;
    let bytes = crate::console::read_file(path)
        .map_err(|error| Failure::refused(format!("cannot read {}: {error}", path.display())))?;
    let backup = Backup::parse(&String::from_utf8_lossy(&bytes))
        .map_err(|reason| Failure::refused(format!("{}: {reason}", path.display())))?;
    for key in backup.keys.keys() {
        context.print(key)?;
    }
    context.print("These keys are written to the store unless they exist. Changes since the backup are lost. Members of the former store cannot return with their files.",)?;
    context.print(NEXT_LEADER)?;
    if context.options.is_set("dry-run") {
        return would(context, "restore these keys");
    }
    let question = "Are you sure you want to restore the store?";
    context.confirm(question, "Aborted restore").await?;
    // The restored history lets a waiting standby race at once.
    invalidate_records(context).await?;
    let restored = client
        .restore(&backup, Instant::now() + STATUS_TIMEOUT)
        .await
        .map_err(Failure::refused)?;
    invalidate_records(context).await?;
    context.print(format!(
        "Restored {} keys, {} existed",
        restored.written.len(),
        restored.kept.len()
    ))?;
    restored.exclusion.map_err(|reason| {
        Failure::refused(format!(
            "members of the former store are not excluded yet, so run the command again later: {reason}"
        ))
    })
}

async fn recover(context: &mut Context) -> Result<(), Failure> {
    let client = embedded(context)?;
    let remains = client.remains(Instant::now() + STATUS_TIMEOUT).await;
    let remains = remains.map_err(Failure::refused)?;
    let Remains { survivor, lost, .. } = &remains;
    let lost = match lost.is_empty() {
        true => "all other hosts".into(),
        false => lost.join(", "),
    };
    if let Some(obstacle) = &remains.obstacle {
        context.print(format!(
            "A majority of the store responds, but confirms no read ({obstacle}). Remove the cause, or wait for its end. \
             Otherwise {survivor} can continue alone with its own data. All changes that it has not received are then lost."
        ))?;
    } else if remains.has_data() {
        context.print(format!(
        "The store has lost its majority: {lost} cannot decide. {survivor} can continue alone with its own data. Given up are all \
         changes that it has not received, also if they were acknowledged, and the data of all other members."
    ))?;
    } else {
        context.print(format!(
            "No host that responds has data of the store. {survivor} can create an empty one."
        ))?;
    }
    context.print(NEXT_LEADER)?;
    context.print(format!(
        "First make sure that the agents on {lost} and their PostgreSQL servers are stopped. If they only cannot be reached, they may \
         continue as a second cluster, with a primary of their own, until they reach {survivor}."
    ))?;
    if context.options.is_set("dry-run") {
        return would(context, &format!("give up {lost}"));
    }
    let question = "Are you sure you want to give up these members?";
    context.confirm(question, "Aborted recovery").await?;
    client
        .recover(&remains, Instant::now() + CHANGE_TIMEOUT)
        .await
        .map_err(Failure::refused)?;
    // The recovery itself marks the clusters that the copy knows. An empty store knows none, and its members wait before they race.
    if !remains.has_data()
        && let Err(error) = invalidate_records(context).await
    {
        context.warn(format!(
            "a former primary that is missing commits may now be promoted automatically, because the store has not recorded its recovery: {error}"
        ));
    }
    status(context).await?;
    context.print(match is_generated(context)? {
        true => "One voter survives no failure. Hosts that return or join get their votes as soon as three hosts run.",
        false => "Now add other members with `store members add`: one member alone survives no failure.",
    })?;
    context.print(format!(
        "A host that was given up joins the new store when it boots. It must then be able to reach {survivor}, or another host that is \
         in the cluster now: without that, a majority of the old store revives it, with a second primary."
    ))
}

/// Keeps each cluster of the store from electing a leader by its keys. The command's own cluster may have no key yet.
async fn invalidate_records(context: &mut Context) -> Result<(), Failure> {
    let remote = context.connect()?;
    let mut namespace = Namespace::new(&remote.namespace);
    let listed = remote.store.read(namespace.prefix(), store_deadline());
    namespace.replace(listed.await?.entries);
    let scopes = namespace.take_changes().into_iter().map(|(scope, _)| scope);
    let own = context
        .target_of_own_group()
        .ok()
        .filter(|it| it.group.is_none());
    for scope in scopes.chain(own.map(|it| it.scope)).unique() {
        let store = ClusterStore::new(remote.store.clone(), &remote.namespace, &scope);
        records::invalidate(&store).await?;
    }
    Ok(())
}

fn is_generated(context: &Context) -> Result<bool, Failure> {
    Ok(matches!(context.store_section()?, DcsSection::Raft(it) if it.is_generated()))
}

/// Fails if too few voters respond for any change. During an election, the change itself waits.
fn require_quorum(majority: &Majority) -> Result<(), Failure> {
    let members = majority.members.iter();
    let silent = members.filter(|it| it.state == StoreMemberState::Silent);
    let silent = silent.map(|it| &it.address).collect_vec();
    if !silent.is_empty() && majority.members.len() - silent.len() < majority.needed() {
        refuse!(
            "the voting members cannot be changed, because the embedded store has lost its quorum: there is no response from {}. \
             First start the agents or witnesses on these hosts. If they have failed permanently, use `primacy store recover` instead",
            silent.iter().join(", ")
        );
    }
    Ok(())
}

/// `store members add` and `store members remove`.
async fn change_members(
    context: &mut Context,
    change: fn(String) -> MemberChange,
    address: &str,
) -> Result<(), Failure> {
    let address = HostPort::parse_with_port("ADDRESS", address)?
        .to_string()
        .to_lowercase();
    let client = embedded(context)?;
    let deadline = Instant::now() + STATUS_TIMEOUT;
    let majority = client.overview(deadline).await.majority;
    require_quorum(&majority)?;
    let members = majority.members;
    let member = members.iter().find(|member| member.address == address);
    let change = change(address.clone());
    match (&change, member.map(|member| member.state)) {
        // The change may have been interrupted before.
        (MemberChange::Add(_), None | Some(StoreMemberState::CatchingUp))
        | (MemberChange::Remove(_), Some(_)) => {}
        // The agents may have been faster than the operator.
        (MemberChange::Add(_), Some(_)) if is_generated(context)? => {}
        (MemberChange::Add(_), Some(_)) => {
            refuse!("{address} is already a member of the store");
        }
        (MemberChange::Remove(_), None) => {
            refuse!("{address} is not a member of the store");
        }
    }
    if context.options.is_set("dry-run") {
        return would(context, &format!("ask the store to {change}"));
    }
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    client
        .change_members(&change, deadline)
        .await
        .map_err(Failure::refused)?;
    if is_generated(context)? {
        let is_removal = matches!(change, MemberChange::Remove(_));
        let others = members.iter().filter(|it| it.address != address).count();
        let wanted = others + usize::from(!is_removal);
        // If the command ends before these records, the agents undo its change.
        Roster::set_wanted_voters(&*client.store(), wanted, store_deadline()).await?;
        Host::set_removed(&*client.store(), &address, is_removal, store_deadline()).await?;
    }
    status(context).await
}

/// `store status`: shows the members of the store. Fails if too few of them respond.
async fn status(context: &mut Context) -> Result<(), Failure> {
    let format = context.options.format()?;
    let remote = context.connect()?;
    let store = &remote.store;
    let (kind, deadline) = (store.kind(), Instant::now() + STATUS_TIMEOUT);
    let overview = match kind {
        "raft" => embedded(context)?.overview(deadline).await,
        _ => Overview::from(Majority {
            members: store.members(deadline).await?,
            is_embedded: false,
        }),
    };
    let majority = &overview.majority;
    if majority.members.is_empty() {
        refuse!("{kind} does not show its members to this user");
    }
    context
        .console
        .write(&render::store_members(kind, &overview, format))?;
    if let Some(warning) = overview.second_store() {
        context.warn(warning);
    }
    let (deciding, needed) = (majority.responding(), majority.needed());
    let total = majority.members.len();
    let missing = majority
        .members
        .iter()
        .filter(|member| member.state == StoreMemberState::Silent)
        .map(|member| member.address.as_str())
        .join(", ");
    let mut missing = match missing.as_str() {
        "" => String::new(),
        missing => format!("; no response from {missing}"),
    };
    if let Some(upgrade) = overview.needed_upgrade() {
        missing += &format!("; {upgrade}");
    }
    if deciding < needed {
        refuse!(
            "{deciding} of {total} members of the store can decide, {needed} are needed{missing}. No failover is possible until \
             more of them run"
        );
    }
    // Members that respond to this host may not reach each other.
    let prefix = format!("{}.status", Namespace::new(&remote.namespace).prefix());
    if let Err(StoreError::Unavailable { reason, .. }) = store.read(&prefix, store_deadline()).await
    {
        refuse!(
            "{deciding} of {total} members of the store respond{missing}, but no majority confirms a read ({reason}). Check their logs, \
             and the network between them. If the cause cannot be removed, run `primacy store recover`"
        );
    }
    if format == Format::Pretty {
        let note =
            format!("{deciding} of {total} members can decide, {needed} are needed{missing}");
        context.print(&note)?;
        if (majority.voters()).any(|it| it.state == StoreMemberState::Responds) {
            context.print(
                "etcd did not name its leader. etcd 3.4.42, 3.5.28 to 3.5.31, and 3.6.0 to 3.6.11 do so only for the role root. \
                 3.5.32 and 3.6.12 permit it again",
            )?;
        }
    }
    Ok(())
}
