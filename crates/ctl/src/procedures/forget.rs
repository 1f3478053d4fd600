//! `forget`: removes a stopped or lost host. It moves the host's vote, and drops its slot before `member_slots_ttl`.

use std::time::Duration;

use primacy_client::http::REQUEST_TIMEOUT;
use primacy_client::observe::facts::{RESPONSE_TIMEOUT, request_tests};
use primacy_client::operations::overrides::{Overrides, Setting};
use primacy_client::{Remote, Target, global_config};
use primacy_model::api::{CheckBody, TrialResults, Trials};
use primacy_model::{Cluster, Member, ProblemKind, slot_name};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::steps::Progress;
use super::voters;
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::signals::termination;

/// Time between two reads of the store.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let (target, remote) = (context.target_of_own_group()?, context.connect()?);
    let name = context
        .options
        .text("MEMBER_NAME")
        .unwrap_or_default()
        .to_owned();
    let cluster = remote.read(&target).await?;
    let mut seats = match voters::store_port(context) {
        Some(port) => voters::survey(context, &cluster, port, None).await?,
        None => primacy_dcs::Seats::default(),
    };
    let by_address = seats
        .all
        .iter()
        .find(|it| it.host.address == name && !it.responds);
    // After a move, the member's name also belongs to its new address.
    let has_moved = |label: &str| {
        seats
            .all
            .iter()
            .any(|it| it.responds && it.host.label() == label)
    };
    let label = by_address
        .map(|it| it.host.label())
        .filter(|it| !has_moved(it));
    let name = label.map_or(name, str::to_owned);
    for seat in &mut seats.all {
        seat.leaves = slot_name(seat.host.label()) == slot_name(&name) || seat.host.address == name;
    }
    let cluster = without_member(context, &remote, &target, cluster, &name).await?;
    if seats.all.iter().any(|it| it.leaves && it.responds) {
        refuse!("{name} still runs. Stop its agent or witness first");
    }
    let slot = slot_name(&name);
    let has_slot = cluster.absent_members().any(|it| it == slot);
    let has_seat = seats.all.iter().any(|it| it.leaves);
    if !has_slot && !has_seat {
        // After a recovery with an empty store, the slots of lost members are unknown.
        let problems = cluster.members.iter().flat_map(|it| &it.data.problems);
        for problem in problems.filter(|it| it.is(ProblemKind::SlotUnknown)) {
            context.warn(primacy_client::escape::line(&problem.text));
        }
        context.print(format!(
            "Cluster {} retains no slot for {name}.",
            target.scope
        ))?;
        let absent = Vec::from_iter(cluster.absent_members()).join(", ");
        Progress::of(context).step(match absent.as_str() {
            "" => "To remove a running member, stop its agent, and give its name.".to_owned(),
            names => format!(
                "These members are absent: {}.",
                primacy_client::escape::line(names)
            ),
        });
        return name_silent_voters(context, &remote).await;
    }
    let leader = cluster
        .leader_member()
        .filter(|_| !global_config(&cluster).pause);
    if has_slot && leader.is_none() {
        refuse!("only the leader of a cluster that is not paused drops slots");
    }
    let question = match (has_slot, has_seat) {
        (true, true) => format!(
            "If {name} returns, it may need a new copy. Drop its slot, and remove it from the store?"
        ),
        (true, false) => format!("If {name} returns, it may need a new copy. Drop its slot?"),
        (false, _) => format!("Remove {name} from the store?"),
    };
    context.confirm(&question, "Aborted").await?;
    if let Some(port) = voters::store_port(context).filter(|_| has_seat) {
        // The leader and the voters may have changed meanwhile.
        let mut now = voters::survey(context, &remote.read(&target).await?, port, None).await?;
        for seat in &mut now.all {
            seat.leaves =
                (seats.all.iter()).any(|it| it.leaves && it.host.address == seat.host.address);
        }
        voters::settle(context, &now).await?;
        if let [only] = now.choose()[..] {
            context.print(format!("{} has the only vote, so its loss stops writes. High availability needs three hosts.", only.host.label()))?;
        }
    } else {
        name_silent_voters(context, &remote).await?;
    }
    // The leader lists a former standby even after its slot has expired, and advice in an outage would name it.
    let mut followers = cluster
        .status
        .flushed
        .iter()
        .flat_map(|it| it.followers.keys());
    let is_listed = has_slot || followers.any(|it| slot_name(it) == slot);
    if let Some(leader) = leader.filter(|_| is_listed) {
        drop_slot(context, &remote, &target, &cluster, leader, slot).await?;
    }
    context.print(match has_slot {
        true => format!("{name} is forgotten, and the members drop its slot."),
        false => format!("{name} is forgotten."),
    })?;
    if context.has_own_authorities() {
        let is_member = has_slot || seats.all.iter().any(|it| it.leaves && !it.host.is_witness);
        context.print(match is_member {
            true => "Its host can still log in as the superuser. Delete /etc/primacy/tls and pgbackrest.conf there, or run `primacy rekey`.",
            false => "Its host can still read and write the embedded store. Delete /etc/primacy/witness-tls there, or run `primacy rekey`.",
        })?;
    }
    Ok(())
}

/// Returns the cluster after the member's key has expired. Only that proves that an agent which does not respond is gone.
async fn without_member(
    context: &Context,
    remote: &Remote,
    target: &Target,
    cluster: Cluster,
    name: &str,
) -> Result<Cluster, Failure> {
    let Some(member) = cluster.member(name) else {
        return Ok(cluster);
    };
    if remote.store.member_keys_expire()
        && remote
            .get(member, "liveness", RESPONSE_TIMEOUT)
            .await
            .is_err()
    {
        Progress::of(context).step(format!("Waiting until the member key of {name} expires."));
        // An election in the store restarts all leases.
        let deadline = Instant::now() + 2 * global_config(&cluster).ttl;
        loop {
            let (cluster, is_late) = (remote.read(target).await?, Instant::now() > deadline);
            if cluster.member(name).is_none() && (is_late || cluster.leader_member().is_some()) {
                return Ok(cluster);
            }
            if is_late {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    refuse!("{name} is still a member. Stop its agent first")
}

/// Names the votes that may belong to a host whose address is unknown.
async fn name_silent_voters(context: &Context, remote: &Remote) -> Result<(), Failure> {
    if remote.store.kind() != "raft" {
        return Ok(());
    }
    let command = voters::store_port(context).map_or("store members remove", |_| "forget");
    let members = remote
        .store
        .members(Instant::now() + RESPONSE_TIMEOUT)
        .await?;
    for voter in members
        .iter()
        .filter(|it| it.state == primacy_dcs::StoreMemberState::Silent)
    {
        Progress::of(context).step(format!(
            "{0} has a vote, and does not respond. If it is lost, run `primacy {command} {0}`.",
            voter.address
        ));
    }
    Ok(())
}

async fn drop_slot(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    leader: &Member,
    slot: String,
) -> Result<(), Failure> {
    let global = global_config(cluster);
    let signal = termination()?;
    context.console.set_terminal_in_use(true);
    let mut overrides = Overrides::new(remote, target);
    let dropped = async {
        while !remote
            .read(target)
            .await
            .is_ok_and(|it| !it.status.retain_slots.contains(&slot))
        {
            sleep(POLL_INTERVAL).await;
        }
        // The leader's problems about the slot end with this check.
        let body = CheckBody::Trials(Trials {
            routine: true,
            ..Trials::default()
        });
        let _ = request_tests::<TrialResults>(remote, leader, &body, REQUEST_TIMEOUT).await;
    };
    let limit = global.ttl + REQUEST_TIMEOUT;
    let outcome = match overrides
        .set(Setting::ForgottenMember, json!(slot), limit)
        .await
    {
        Ok(change) => {
            context.console.error(&format!("{change}\n"));
            tokio::select! {
                result = timeout(limit, dropped) => {
                    result.map_err(|_| format!("{} still retains the slot. The leader must run Primacy", leader.name))
                }
                () = signal => Err("interrupted".to_owned()),
            }
        }
        Err(error) => Err(error),
    };
    overrides
        .restore()
        .await
        .and(outcome)
        .map_err(Failure::Refused)
}
