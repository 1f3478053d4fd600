//! Creates a new group after the permanent loss of a majority.
//!
//! Without a majority, the group cannot determine which recent changes were committed, and makes no progress. An operator can give up the
//! missing members. One survivor then creates a new group, alone, with all data in its file.
//!
//! 1. It appends entries in a new term: the new group name ([`Action::Replace`]), the marks of [`crate::invalidation`], and itself as the
//!    only member. It keeps all earlier entries, even those not known to be committed, because they may have been acknowledged.
//! 2. Members of the former group may return, even as a majority. The new group's state lists the groups that it has replaced. A member
//!    that finds its own group there leaves it for good ([`crate::given_up`]). It checks at startup and once a second, but must reach a
//!    host that knows of the recovery.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use crate::command::Answer;
use crate::config::node_id;
use crate::core::{Core, refused, unavailable};
use crate::disk::PersistentState;
use crate::join::{ask, drop_other_stores};
use crate::lineage;
use crate::members::{Membership, voters};
use crate::message::{Body, Call, Reply};
use crate::overview::{Standing, of_newest_group};

pub(crate) const WORKS: &str = "a majority of the members works, so there is nothing to recover: remove lost members with `store members remove`";

/// A prefix without keys. Reading it shows whether a majority follows a leader.
pub(crate) const TRIAL_PREFIX: &str = "/.trial";

/// Maximum time for the command's trial. It covers several elections, so that a store which is starting does not count as blocked.
pub(crate) const TRIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time for the survivor's own trial, which must end before the command's request does.
const LAST_TRIAL_TIMEOUT: Duration = Duration::from_secs(1);

/// What is left of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remains {
    /// The member with the newest data of those that respond.
    pub survivor: String,
    /// Other members that respond. They have to copy the data of the survivor.
    pub others: Vec<String>,
    /// Members that do not respond, or have lost their files.
    pub lost: Vec<String>,
    /// A majority responds. It may still be unable to decide, because of an old file, a failed disk, or a firewall.
    pub(crate) has_majority: bool,
    /// Why that majority has confirmed no read.
    pub obstacle: Option<String>,
    /// Empty if no host has data.
    pub(crate) group: String,
}

impl Remains {
    pub fn has_data(&self) -> bool {
        !self.group.is_empty()
    }
}

/// The group that this member must create alone.
#[derive(Clone)]
pub(crate) struct Successor {
    pub(crate) group: String,
    pub(crate) former: Option<String>,
    pub(crate) is_empty: bool,
}

/// Finds out what is left of the store, from the answers of all known hosts. If no voter is left, `heir` may begin with an empty store.
/// The file of a host that has lost its vote is no base for a new store: it may be months old.
///
/// # Errors
/// Why there is nothing to recover from.
pub(crate) fn remains(heir: Option<&str>, answers: &[Standing]) -> Result<Remains, String> {
    let (standings, membership) = of_newest_group(answers);
    let heir = heir.filter(|heir| answers.iter().any(|it| it.0 == *heir && it.1.is_some()));
    let has_data = standings
        .iter()
        .flat_map(|it| &it.1)
        .any(|it| !it.is_fresh() && it.recovering.is_none());
    match (heir, membership) {
        (Some(heir), _) if !has_data => Ok(Remains {
            survivor: heir.to_owned(),
            others: Vec::new(),
            lost: standings
                .into_iter()
                .filter(|it| it.1.is_none())
                .map(|it| it.0)
                .collect(),
            has_majority: false,
            obstacle: None,
            group: String::new(),
        }),
        (_, Some(membership)) => assess(&membership, &standings),
        (_, None) => Err("no member of the store responds that knows its members".into()),
    }
}

/// Finds out what is left of the group with these voters.
///
/// # Errors
/// Why there is nothing to recover from.
fn assess(
    membership: &Membership,
    standings: &[(String, Option<PersistentState>)],
) -> Result<Remains, String> {
    let voters = voters(membership);
    // Members of other groups have no part in this one.
    let known = standings
        .iter()
        .filter_map(|(_, standing)| standing.as_ref());
    let newest =
        known.max_by_key(|standing| standing.membership.as_ref().and_then(|it| *it.log_id()));
    let group = newest.and_then(|standing| standing.group.clone());
    let able: Vec<(&String, &PersistentState)> = standings
        .iter()
        .filter(|(member, _)| voters.contains(member))
        .filter_map(|(member, standing)| Some((member, standing.as_ref()?)))
        .filter(|(_, standing)| standing.group == group && standing.group.is_some())
        .filter(|(_, standing)| !standing.is_fresh() && standing.recovering.is_none())
        .collect();
    let ids: BTreeSet<u64> = able.iter().map(|(member, _)| node_id(member)).collect();
    let has_majority =
        |config: &BTreeSet<u64>| config.intersection(&ids).count() > config.len() / 2;
    let configs = membership.membership().get_joint_config();
    let Some((survivor, standing)) = able
        .iter()
        .max_by_key(|(_, standing)| (standing.is_able(), standing.last_log))
    else {
        return Err(
            "no member with data responds: start one, or start new members and use `store restore`"
                .into(),
        );
    };
    if let Some(error) = &standing.disk_failure {
        return Err(format!(
            "{survivor} has the data of the store, but cannot write to its disk ({error}). Repair the disk, or stop that host and \
             run the command again"
        ));
    }
    let survivor = (*survivor).clone();
    let group = standing.group.clone().unwrap_or_default();
    let is_able = |member: &String| able.iter().any(|(other, _)| *other == member);
    let (others, lost) = voters
        .into_iter()
        .filter(|member| *member != survivor)
        .partition(is_able);
    Ok(Remains {
        survivor,
        others,
        lost,
        has_majority: configs.iter().all(has_majority),
        obstacle: None,
        group,
    })
}

async fn confirms_read(core: &Core) -> bool {
    let call = Call {
        body: Body::Read {
            prefix: TRIAL_PREFIX.into(),
        },
        forwarded: false,
        group: None,
    };
    let reply = core.call(call, Instant::now() + LAST_TRIAL_TIMEOUT).await;
    matches!(reply, Reply::Items(_))
}

/// Creates a new group with the data of this member, without the members `lost` of the former `group`. Refuses if the situation has
/// changed since the operator decided. The command repeats its request until the new group works.
pub(crate) async fn recover(core: &Core, group: &str, lost: &[String]) -> Reply {
    let own = match core.standing() {
        Ok(own) => own,
        Err(error) => return unavailable(error),
    };
    if (group.is_empty() || own.replaced.contains(group)) && core.lock_epoch().is_some() {
        return Reply::Answer(Answer::Noted);
    }
    let is_created = match group {
        "" => {
            own.recovering.is_none()
                && own
                    .membership
                    .iter()
                    .any(|it| voters(it) == [core.addr.clone()])
        }
        former => own.group.as_deref() != Some(former),
    };
    if core.lock_successor().is_some() || is_created {
        return unavailable("the new group does not work yet");
    }
    let mut answers = ask(core, core.contacts()).await;
    drop_other_stores(core.known_group().as_deref(), &mut answers);
    answers.push((core.addr.clone(), Some(own)));
    match remains(Some(&core.addr), &answers) {
        Err(reason) => return refused(reason),
        Ok(remains) if remains.survivor != core.addr || remains.group != group => {
            return refused(format!(
                "{} has newer data: run the command again",
                remains.survivor
            ));
        }
        Ok(remains) if remains.lost.iter().any(|member| !lost.contains(member)) => {
            return refused("more members are missing now: run the command again".into());
        }
        Ok(remains) if remains.has_majority && confirms_read(core).await => {
            return refused(WORKS.into());
        }
        Ok(_) => {}
    }
    let former = core
        .incarnation()
        .replica
        .group()
        .or_else(|| core.learned.lock().group.clone());
    let new = lineage::successor_name(former.as_deref());
    tracing::warn!(
        "raft: an operator gives up {}; {} founds the new group {new} with its data",
        lost.join(", "),
        core.addr
    );
    core.learned.lock().lost.extend(lost.iter().cloned());
    *core.lock_successor() = Some(Successor {
        group: new,
        former,
        is_empty: group.is_empty(),
    });
    core.succession.notify_one();
    unavailable("the new group does not work yet")
}
