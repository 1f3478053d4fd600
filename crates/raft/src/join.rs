//! Joins the group safely, even if the member's file is lost or old.
//!
//! Raft requires that a member never votes twice in a term and keeps the entries that it acknowledged. If a member lost its file and simply
//! rejoined, this could happen:
//!
//! 1. Members A and B of three acknowledge a write, which commits it.
//! 2. B's disk fails, and B restarts without data.
//! 3. A fails. C, which never received the write, requests B's vote, and B grants it.
//! 4. C becomes the leader, and the committed write is silently lost.
//!
//! Votes are affected too: B may forget its vote for A in term 5, and then acknowledge entries from the deposed leader of term 4.
//!
//! A member with a new file therefore requests the votes and log positions of all others ([`PersistentState`]):
//!
//! - If no member knows an established group and a majority is reachable, the members create the group. Each writes the same first entry.
//!   They wait instead with `raft.create: false`, or if one of them has had a store, which may still exist on an unreachable host.
//! - If the group is established, the member waits until *every* other member has responded. It adopts the highest reported vote, because
//!   it shared any forgotten vote with one of them. Until it has applied the highest reported entry, it does not stand for election, and
//!   votes only for candidates that have this entry. That covers all entries it acknowledged, because another member acknowledged them too.
//! - If a majority has lost its files, the committed entries cannot be determined. The members wait and log the reason. An operator must
//!   recover the store ([`crate::recovery`]).
//!
//! As a result, a new or wiped member can join only while all others are up. The group keeps working meanwhile.
//!
//! # Old files
//!
//! A file is old if the member has already written later versions of it: it was restored from a backup or snapshot, or the disk lost synced
//! writes. The member has lost its later votes and entries, so it must act as if it had lost the file. A leader with an old file would also
//! assign used log positions to different entries.
//!
//! A file does not show that it is old, and lag proves nothing, because the member may have been down. Every file therefore contains a
//! count of its changes. Once a second the members exchange the counts that they know ([`wait_until_file_is_old`]), and save them within
//! another second. A starting member probes the others until a majority is reachable, which every decision needs anyway. Its file is old if
//! another member
//!
//! - remembers a higher change count than the file contains, or
//! - has a log entry or vote that this member must have created, and that the file lacks.
//!
//! Consequences:
//!
//! - If no file is old, a restarted group works as soon as a majority is up.
//! - If one of two restarted members has an old file, both wait for the third, which may have the only copy of the lost data.
//! - If several files are old, for example because all hosts were reset to snapshots, the group continues with the newest log. Its owner
//!   need not catch up, and the others may vote for it.
//! - A sole voter needs no other member, and so has rules of its own: see [`crate::sole_voter`].
//! - The others may miss the changes of the last two seconds before they lost contact. If no reachable member knows these changes, a file
//!   that lacks only them counts as current.
//! - A restarted leader gives up its term and must win a new election, so that no log position gets two different entries. This is not
//!   guaranteed if the file lacks that term and no reachable member knows it.
//! - Members of release 0.1.0 neither count nor exchange changes, but they report their log and vote.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use itertools::Itertools;
use openraft::rt::WatchReceiver;
use primacy_dcs::boottime;
use tokio::time::sleep;

use crate::RaftError;
use crate::config::node_id;
use crate::core::Core;
use crate::disk::{Disk, PersistentState};
use crate::given_up;
use crate::level;
use crate::lineage::is_other_store;
use crate::log::blocking;
use crate::members;
use crate::overview::Standing;
use crate::sole_voter;
use crate::types::{LogId, Raft, Vote};

/// Time between rounds of probes while the member waits to join.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Time between exchanges of change counts. It bounds the lost writes that can go undetected.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);

const GIVEN_UP: &str = "its store was given up by an operator, and replaced by a new one";

const INTERRUPTED_REMOVAL: &str = "the removal of its vote was interrupted, and begins again";

/// Whether and how the member may join.
#[derive(Debug, PartialEq, Eq)]
enum JoinDecision {
    /// The group is being created, or the file is current.
    TakePart,
    /// The file is new or old, and the group is established.
    Recover {
        /// The highest vote that this member may have cast.
        vote: Option<Vote>,
        /// The entry to catch up with; `None` if this member has everything that any other has.
        target: Option<LogId>,
    },
    /// This member was just added as a learner, and has no vote or entries yet. It must not stand for election before it has this entry:
    /// the log may begin with a time in which its address was the only voter.
    Learn(Option<LogId>),
    /// The group consists of these members, and does not include this one.
    Outside(Vec<String>),
    /// The member cannot join yet, for this reason.
    Wait(String),
}

/// Decides how `member` may join, from its state `own` and the states of the others. `None` means no response.
fn decide(
    member: &str,
    own: &PersistentState,
    others: &[(String, Option<PersistentState>)],
) -> JoinDecision {
    let others = match of_one_group(own, others) {
        Ok(others) => others,
        Err(reason) => return JoinDecision::Wait(reason),
    };
    let standings = || {
        others
            .iter()
            .filter_map(|(_, answer)| answer.as_ref())
            .chain([own])
    };
    let memberships = standings().filter_map(|standing| standing.membership.as_ref());
    let Some(newest) = memberships.max_by_key(|membership| *membership.log_id()) else {
        // Members of release 0.1.0 do not report a membership, and their group never changes.
        return decide_in_group(member, own, &others);
    };
    if newest.membership().get_node(&node_id(member)).is_none() {
        return JoinDecision::Outside(members::everyone(newest));
    }
    // Only voters count. A voter that was not probed is treated as unresponsive.
    let answer = |address: String| {
        let asked = others.iter().find(|(other, _)| *other == address);
        let answer = asked.and_then(|(_, answer)| answer.clone());
        (address, answer)
    };
    let mut voters = members::voters(newest);
    let (total, is_voter) = (voters.len(), voters.iter().any(|voter| voter == member));
    voters.retain(|voter| voter != member);
    let voters: Vec<_> = voters.into_iter().map(answer).collect();
    let answered = voters.iter().filter(|(_, answer)| answer.is_some()).count();
    if own.is_fresh() && !is_voter && answered > total / 2 {
        return JoinDecision::Learn(*newest.log_id());
    }
    decide_in_group(member, own, &voters)
}

/// Drops the responses of members of another group, whose votes and logs are irrelevant to this one. Fails if this member's group is
/// unknown and the others belong to several groups.
fn of_one_group(
    own: &PersistentState,
    others: &[(String, Option<PersistentState>)],
) -> Result<Vec<(String, Option<PersistentState>)>, String> {
    let group_of =
        |answer: &Option<PersistentState>| answer.as_ref().and_then(|it| it.group.clone());
    let groups: BTreeSet<String> = others.iter().filter_map(|it| group_of(&it.1)).collect();
    if own.group.is_none() && groups.len() > 1 {
        let mut groups = others
            .iter()
            .filter_map(|(address, answer)| Some(format!("{address} to {}", group_of(answer)?)));
        return Err(format!(
            "the other members belong to different groups ({}): move away the file of the member that is to lose its data",
            groups.join(", ")
        ));
    }
    let is_own = |answer: &PersistentState| {
        own.group.is_none() || answer.group.is_none() || answer.group == own.group
    };
    let answers = others.iter();
    Ok(answers
        .map(|(address, answer)| (address.clone(), answer.clone().filter(is_own)))
        .collect())
}

fn decide_in_group(
    member: &str,
    own: &PersistentState,
    others: &[(String, Option<PersistentState>)],
) -> JoinDecision {
    let total = others.len() + 1;
    let majority = total / 2 + 1;
    let silent: Vec<&str> = others
        .iter()
        .filter(|(_, answer)| answer.is_none())
        .map(|(addr, _)| addr.as_str())
        .collect();
    let silent = silent.join(", ");
    let answers = || others.iter().filter_map(|(_, answer)| answer.as_ref());
    let is_majority = 1 + answers().count() >= majority;
    let problem = if own.is_fresh() {
        let is_established =
            answers().any(|standing| standing.is_founded() || standing.recovering.is_some());
        match (is_established, is_majority) {
            (true, _) => "new, but the group already exists".to_owned(),
            (false, true) => return JoinDecision::TakePart,
            (false, false) => {
                return JoinDecision::Wait(format!(
                    "the group is not founded: {majority} of {total} members must be up, waiting for {silent}"
                ));
            }
        }
    } else {
        match others.iter().find(|(_, answer)| {
            answer
                .as_ref()
                .is_some_and(|answer| proves_old(answer, member, own))
        }) {
            Some((witness, _)) => format!("older than {witness} remembers it"),
            None if is_majority => return JoinDecision::TakePart,
            None => {
                return JoinDecision::Wait(format!(
                    "{majority} of {total} members must be up, waiting for {silent}"
                ));
            }
        }
    };
    if !silent.is_empty() {
        return JoinDecision::Wait(format!(
            "this member's file is {problem}: every other member must report its vote and log position, waiting for \
             {silent}"
        ));
    }
    let votes = answers().chain([own]).filter_map(|standing| standing.vote);
    let vote = votes
        .map(|vote| (vote.leader_id.term, vote.leader_id.node_id))
        .max();
    // Adopt the vote as uncommitted: it may be this member's own earlier vote, and the member must not resume leading.
    let vote = vote.map(|(term, node)| Vote::new(term, node));
    let newest = answers().filter_map(|standing| standing.last_log).max();
    if !own.is_fresh() && own.last_log >= newest {
        return JoinDecision::Recover { vote, target: None };
    }
    let lost = 1 + answers()
        .filter(|standing| standing.is_fresh() || standing.recovering.is_some())
        .count();
    if lost >= majority {
        return JoinDecision::Wait(format!(
            "{lost} of {total} members have lost their files, so committed changes may be lost; to continue with the remaining data, run `primacy store recover`"
        ));
    }
    JoinDecision::Recover {
        vote,
        target: newest,
    }
}

/// Whether the answer of another member of this group proves that the file of `member` is old.
fn proves_old(answer: &PersistentState, member: &str, own: &PersistentState) -> bool {
    // A recovering member is already known to lack its own earlier entries and votes.
    let lacks_own_work = own.recovering.is_none() && answer.has_later_work_of(member, own);
    answer.counts_more_changes(member, own) || lacks_own_work
}

/// Waits until this member may take part, and sets `core.recovering` if it must catch up.
///
/// Returns whether this member may create the group if its file is new.
pub(crate) async fn consult(core: &Core) -> Result<bool, RaftError> {
    let disk = core.incarnation().disk.clone();
    let disk_error = |error: crate::disk::DiskError| RaftError::Disk {
        path: disk.path().into(),
        reason: error.to_string(),
    };
    let mut may_create = true;
    loop {
        let mut others = ask_all(core).await;
        if core.has_given_up_data() {
            return Err(RaftError::Obsolete { reason: GIVEN_UP });
        }
        let strangers = drop_other_stores(core.known_group().as_deref(), &mut others);
        let own = core.standing().map_err(disk_error)?;
        if sole_voter::is_outdated(&core.addr, &own, &others) {
            return Err(RaftError::Obsolete {
                reason: sole_voter::OUTDATED,
            });
        }
        if let Some(entry) = members::unsent_removal(&core.addr, &own, &others) {
            disk.truncate(entry.index).map_err(disk_error)?;
            return Err(RaftError::Core {
                reason: INTERRUPTED_REMOVAL.into(),
            });
        }
        let finds_store = others
            .iter()
            .flat_map(|it| &it.1)
            .chain([&own])
            .any(|it| !it.is_fresh());
        if !finds_store {
            // A remembered address must not count for the majority of a new group.
            others.retain(|(address, _)| core.configured.contains(address));
        }
        let remembered = || {
            let answers = others.iter().filter_map(|(_, answer)| answer.as_ref());
            let changes = answers.filter_map(|answer| answer.changes.get(&core.addr));
            changes.max().copied().unwrap_or_default()
        };
        let hosts = core.learned.lock().hosts();
        let mut states = others.iter().flat_map(|it| &it.1).chain([&own]);
        let is_first_store = core.may_create && !states.any(|it| it.had_store);
        let decision = match finds_store || is_first_store {
            true => sole_voter::reason_to_wait(&core.addr, &own, &others, &hosts, boottime())
                .map_or_else(|| decide(&core.addr, &own, &others), JoinDecision::Wait),
            false => JoinDecision::Wait(no_store_reason(core, &strangers)),
        };
        match decision {
            JoinDecision::TakePart => {
                core.recovering
                    .store(own.recovering.is_some(), Ordering::Relaxed);
                break;
            }
            JoinDecision::Recover { vote, target } => {
                let target = target.max(own.recovering);
                disk.adopt(vote, target, remembered()).map_err(disk_error)?;
                core.recovering.store(target.is_some(), Ordering::Relaxed);
                let state = match (own.is_fresh(), target) {
                    (true, _) => "has no local data; it will vote after it has caught up",
                    (false, Some(_)) => "has an old file; it will vote after it has caught up",
                    (false, None) => {
                        "has an old file, but no other member has newer data: changes of the store may be lost"
                    }
                };
                tracing::warn!("raft: {} {state}", core.addr);
                break;
            }
            JoinDecision::Learn(target) => {
                // A former member with this address may have had another file.
                disk.adopt(None, target, remembered()).map_err(disk_error)?;
                core.recovering.store(target.is_some(), Ordering::Relaxed);
                may_create = false;
                tracing::info!(
                    "raft: {} was added to the store, and copies its data",
                    core.addr
                );
                break;
            }
            JoinDecision::Outside(group) => {
                // The file would grow old, and a later recovery might take it for the newest data.
                if !core.may_create && !own.is_fresh() && confirms_members(&others, &group) {
                    core.set_outside(Some(group));
                    return Err(RaftError::Obsolete {
                        reason: "it no longer has a vote",
                    });
                }
                let reason = outside_reason(core, &own, &group);
                stay_outside(core, reason, group).await;
            }
            JoinDecision::Wait(reason) => {
                core.set_outside(None);
                if core.obstacle().as_ref() != Some(&reason) {
                    tracing::info!("raft: {}: {reason}", core.addr);
                }
                core.set_obstacle(Some(reason));
                sleep(PROBE_INTERVAL).await;
            }
        }
    }
    if !core.contacts().is_empty() {
        disk.give_up_leadership().map_err(disk_error)?;
    }
    core.set_obstacle(None);
    core.set_outside(None);
    Ok(may_create)
}

/// Forwards this host's requests to the members of `group`, and waits before the next attempt to join.
async fn stay_outside(core: &Core, reason: String, group: Vec<String>) {
    core.problems.report("own", format!("raft: {reason}"));
    core.set_obstacle(Some(reason));
    core.set_outside(Some(group));
    sleep(EXCHANGE_INTERVAL).await;
    // The watched voter may have become silent. The next read notices that, and moves the watch.
    core.incarnation().replica.announce_replacement();
}

/// Drops the answers of the hosts that belong to another store than `group`, and returns their addresses.
pub(crate) fn drop_other_stores(group: Option<&str>, answers: &mut [Standing]) -> Vec<String> {
    let dropped = answers.iter_mut().filter_map(|(address, answer)| {
        answer.take_if(|it| is_other_store(group, it.group.as_deref()))?;
        Some(address.clone())
    });
    dropped.collect()
}

fn no_store_reason(core: &Core, strangers: &[String]) -> String {
    let known = core.learned.lock().members.clone();
    let voters = known.iter().filter(|it| **it != core.addr).join(", ");
    let voters = if voters.is_empty() { "one" } else { &voters };
    let mut reason = format!(
        "this host has no data of the store, and reaches no host that has. Start {voters}. If all voters are lost permanently, \
         run `primacy store recover`"
    );
    if !strangers.is_empty() {
        reason += &format!(
            ". A different store runs on {}. To join that store instead, stop this agent, and move the file that ends in .contacts \
             out of raft.data_dir",
            strangers.join(", ")
        );
    }
    reason
}

fn outside_reason(core: &Core, own: &PersistentState, group: &[String]) -> String {
    let (address, group) = (&core.addr, group.join(", "));
    if !core.may_create {
        format!("{address} has no vote, and uses the store through {group}")
    } else if own.is_fresh() {
        format!(
            "{address} is not a member of the store, which has the members {group}. It uses the store through them. To let it \
             vote, run: primacy store members add {address}"
        )
    } else {
        format!(
            "{address} was removed from the store, which has the members {group}. It uses the store through them. Stop its agent \
             or witness, or run: primacy store members add {address}"
        )
    }
}

/// Returns whether one of these members reports that they are the committed membership.
fn confirms_members(answers: &[(String, Option<PersistentState>)], group: &[String]) -> bool {
    let of_members = answers.iter().filter(|it| group.contains(&it.0));
    of_members.flat_map(|it| &it.1).any(|state| {
        let committed = state
            .membership
            .as_ref()
            .filter(|it| *it.log_id() <= state.applied);
        committed.is_some_and(|it| members::everyone(it) == group)
    })
}

/// Probes all known members, and records the addresses and the replaced groups that they report.
async fn ask_all(core: &Core) -> Vec<(String, Option<PersistentState>)> {
    core.announce_group();
    let mut answers = ask(core, core.contacts()).await;
    given_up::learn(core, &mut answers).await;
    given_up::call_lost_hosts(core, &answers);
    let standings = answers.iter().filter_map(|(_, answer)| answer.as_ref());
    core.learn_contacts(standings);
    core.announce_group();
    answers
}

/// Requests the persistent state of these members.
pub(crate) async fn ask(
    core: &Core,
    members: Vec<String>,
) -> Vec<(String, Option<PersistentState>)> {
    let others = members.into_iter().filter(|member| *member != core.addr);
    join_all(others.map(async |member| {
        let standing = core.probes.ask(&core.peers, &member).await;
        (member, standing)
    }))
    .await
}

/// Exchanges the counts of changes with the other members. Returns if one of them proves that the file of this running
/// member is old, as after a reset of its host to a snapshot.
pub(crate) async fn wait_until_file_is_old(core: &Core) -> String {
    let disk = core.incarnation().disk.clone();
    loop {
        sleep(EXCHANGE_INTERVAL).await;
        // Usually this file has changed since the last exchange, which saved what was learned then.
        let is_saved = disk.saved_changes().ok() == disk.standing().ok().map(|own| own.changes);
        if !is_saved && let Err(error) = blocking(&disk, Disk::save_changes).await {
            tracing::debug!("raft: {error}");
        }
        let answers = ask_all(core).await;
        level::raise(core, &answers).await;
        core.compare_configuration();
        // Read the local count after the responses arrive. Only then is a higher remote count proof of an old file.
        let Ok(own) = core.standing() else {
            continue;
        };
        if core.has_given_up_data() {
            return GIVEN_UP.into();
        }
        if sole_voter::is_outdated(&core.addr, &own, &answers) {
            return sole_voter::OUTDATED.into();
        }
        if core.lock_epoch().is_none()
            && members::unsent_removal(&core.addr, &own, &answers).is_some()
        {
            return INTERRUPTED_REMOVAL.into();
        }
        let is_of_this_group =
            |answer: &PersistentState| own.group.is_some() && answer.group == own.group;
        let standings = answers.iter().filter_map(|(_, answer)| answer.as_ref());
        let standings: Vec<&PersistentState> = standings
            .filter(|answer| is_of_this_group(answer))
            .collect();
        if is_removed(core, &standings) {
            return format!("{} was removed from the store", core.addr);
        }
        for (other, answer) in answers {
            let Some(answer) = answer.filter(is_of_this_group) else {
                continue;
            };
            if answer.counts_more_changes(&core.addr, &own) {
                return format!("its file is older than {other} remembers it");
            }
            disk.learn_changes(&answer.changes);
        }
    }
}

/// Returns true if the newest known committed membership excludes this member.
fn is_removed(core: &Core, others: &[&PersistentState]) -> bool {
    let Ok(own) = core.standing() else {
        return false;
    };
    let newest = others
        .iter()
        .copied()
        .chain([&own])
        .filter_map(|standing| Some((standing.membership.as_ref()?, standing.applied)))
        .filter(|(membership, applied)| membership.log_id() <= applied)
        .map(|(membership, _)| membership)
        .max_by_key(|membership| *membership.log_id());
    newest.is_some_and(|newest| newest.membership().get_node(&node_id(&core.addr)).is_none())
}

/// Lets a member whose file was lost or old vote again once it has caught up.
pub(crate) async fn recover(core: Arc<Core>, raft: Raft) {
    let disk = core.incarnation().disk.clone();
    let Ok(PersistentState {
        recovering: Some(target),
        ..
    }) = disk.standing()
    else {
        return;
    };
    let mut metrics = raft.data_metrics();
    if metrics
        .wait_until(|metrics| metrics.last_applied >= Some(target))
        .await
        .is_err()
    {
        return;
    }
    match disk.recovered() {
        Ok(()) => {
            core.recovering.store(false, Ordering::Relaxed);
            core.incarnation().elections.allow();
            tracing::info!("raft: {} has caught up and votes", core.addr);
        }
        Err(error) => core.set_obstacle(Some(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::LeaderId;

    const ME: &str = "me:1";

    fn log(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: 1 }, index)
    }

    /// A member that follows node 1.
    fn at(term: u64, index: u64) -> PersistentState {
        PersistentState {
            vote: Some(Vote::new_committed(term, 1)),
            last_log: Some(log(term, index)),
            ..PersistentState::default()
        }
    }

    fn standing(term: u64, index: u64) -> Option<PersistentState> {
        Some(at(term, index))
    }

    fn fresh() -> Option<PersistentState> {
        Some(PersistentState::default())
    }

    fn recovering() -> Option<PersistentState> {
        Some(PersistentState {
            recovering: Some(log(3, 9)),
            ..PersistentState::default()
        })
    }

    /// With this count of changes of [`ME`].
    fn counting(standing: PersistentState, changes: u64) -> PersistentState {
        PersistentState {
            changes: [(ME.to_owned(), changes)].into(),
            ..standing
        }
    }

    fn judged(own: &PersistentState, answers: &[Option<PersistentState>]) -> JoinDecision {
        let named = answers
            .iter()
            .enumerate()
            .map(|(number, answer)| (format!("m{number}"), answer.clone()));
        decide(ME, own, &named.collect::<Vec<_>>())
    }

    #[test]
    fn a_former_group_does_not_count() {
        let of = |group: &str, standing: PersistentState| {
            Some(PersistentState {
                group: Some(group.to_owned()),
                ..standing
            })
        };
        let (current, former) = (of("new", at(1, 5)), of("old", at(12, 900)));
        // The group of the lost file is unknown.
        let lost = judged(
            &PersistentState::default(),
            &[current.clone(), former.clone()],
        );
        assert!(waits(&lost, "different groups"), "{lost:?}");
        let own = current.clone().unwrap();
        assert_eq!(
            judged(&own, &[current, former.clone()]),
            JoinDecision::TakePart
        );
        assert!(waits(&judged(&own, &[former, None]), "waiting for m0, m1"));
    }

    fn verdict(answers: &[Option<PersistentState>]) -> JoinDecision {
        judged(&PersistentState::default(), answers)
    }

    fn waits(verdict: &JoinDecision, why: &str) -> bool {
        matches!(verdict, JoinDecision::Wait(reason) if reason.contains(why))
    }

    #[test]
    fn a_new_group_needs_a_majority() {
        assert_eq!(verdict(&[]), JoinDecision::TakePart);
        assert_eq!(verdict(&[fresh(), None]), JoinDecision::TakePart);
        assert_eq!(verdict(&[standing(0, 0), None]), JoinDecision::TakePart);
        assert!(waits(&verdict(&[None, None]), "not founded"));
        assert!(waits(&verdict(&[None]), "not founded"));
    }

    #[test]
    fn a_group_at_work_is_joined_when_all_have_answered() {
        assert!(waits(&verdict(&[standing(3, 7), None]), "waiting for m1"));
        let joined = JoinDecision::Recover {
            vote: Some(Vote::new(5, 1)),
            target: Some(log(5, 2)),
        };
        assert_eq!(verdict(&[standing(3, 7), standing(5, 2)]), joined);
        assert_eq!(verdict(&[standing(5, 2)]), joined);
        assert_eq!(
            verdict(&[standing(3, 7), standing(5, 2), standing(4, 4), fresh()]),
            joined
        );
    }

    #[test]
    fn a_majority_that_lost_its_files_waits_for_a_person() {
        assert!(waits(
            &verdict(&[standing(3, 7), fresh()]),
            "2 of 3 members have lost their files"
        ));
        assert!(waits(
            &verdict(&[standing(3, 7), recovering()]),
            "lost their files"
        ));
    }

    #[test]
    fn a_current_file_needs_a_majority_and_no_more() {
        let own = counting(at(3, 7), 20);
        assert_eq!(judged(&own, &[]), JoinDecision::TakePart);
        assert!(waits(&judged(&own, &[None, None]), "2 of 3 members"));
        // Neither lag nor a response without change counts proves that the file is old.
        for other in [at(3, 7), at(9, 99), counting(at(9, 99), 20)] {
            assert_eq!(judged(&own, &[Some(other), None]), JoinDecision::TakePart);
        }
        let foreign = |group: &str, standing: PersistentState| PersistentState {
            group: Some(group.into()),
            ..standing
        };
        let other = foreign("former", counting(at(9, 99), 21));
        let friend = foreign("present", at(3, 7));
        assert_eq!(
            judged(&foreign("present", own), &[Some(other), Some(friend)]),
            JoinDecision::TakePart
        );
    }

    #[test]
    fn an_old_file_is_as_good_as_a_lost_one() {
        let own = counting(at(3, 7), 20);
        let mine = LeaderId {
            term: 3,
            node_id: node_id(ME),
        };
        let proofs = [
            counting(at(9, 99), 21),
            PersistentState {
                last_log: Some(LogId::new(mine, 8)),
                ..at(3, 7)
            },
            PersistentState {
                vote: Some(Vote::new(4, node_id(ME))),
                ..at(3, 7)
            },
        ];
        for proof in proofs {
            let alone = judged(&own, &[None, Some(proof.clone())]);
            assert!(waits(&alone, "older than m1 remembers it"), "{alone:?}");
            assert!(waits(&alone, "waiting for m0"), "{alone:?}");
            let joined = judged(&own, &[standing(10, 100), Some(proof)]);
            let expected = JoinDecision::Recover {
                vote: Some(Vote::new(10, 1)),
                target: Some(log(10, 100)),
            };
            assert_eq!(joined, expected);
        }
        let catching_up = PersistentState {
            recovering: Some(log(3, 8)),
            ..own.clone()
        };
        let before = PersistentState {
            last_log: Some(LogId::new(mine, 8)),
            ..at(3, 7)
        };
        assert_eq!(
            judged(&catching_up, &[Some(before), None]),
            JoinDecision::TakePart
        );
        // No member has a newer log, so there is no catch-up target, however many files are old.
        let newest = judged(&own, &[Some(counting(at(2, 9), 21)), recovering()]);
        let expected = JoinDecision::Recover {
            vote: Some(Vote::new(3, 1)),
            target: None,
        };
        assert_eq!(newest, expected);
    }
}
