//! The members of the group as a client sees them: their roles and releases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools;
use primacy_dcs::{Majority, StoreMember, StoreMemberState};
use primacy_model::{Problem, ProblemKind};

use crate::config::node_id;
use crate::core::Core;
use crate::disk::PersistentState;
use crate::given_up::without_replaced;
use crate::join::ask;
use crate::members::{Membership, everyone, votes};

/// The only release whose members do not report their release.
const FIRST_RELEASE: &str = "0.1.0";

/// Maximum age of a response that still counts. It allows for one late exchange.
const RESPONSE_MAX_AGE: Duration = Duration::from_secs(4);

/// The response of a host to a probe, if there was one.
pub(crate) type Standing = (String, Option<PersistentState>);

/// Keeps only the answers of the group with the most hosts, because the log positions of unrelated groups cannot be compared.
/// Also returns the answers of the other groups.
fn of_largest_group(answers: &[Standing]) -> (Vec<Standing>, BTreeMap<String, PersistentState>) {
    let mut answers = without_replaced(answers);
    let states = || answers.iter().flat_map(|it| &it.1);
    let sizes = states().flat_map(|it| &it.group).counts();
    let largest = states()
        .filter_map(|it| Some((sizes[it.group.as_ref()?], it.last_log, it.group.clone())))
        .max()
        .and_then(|it| it.2);
    let unrelated = answers.iter_mut().filter_map(|(address, answer)| {
        let state = answer.take_if(|it| it.group.is_some() && it.group != largest)?;
        Some((address.clone(), state))
    });
    let unrelated = unrelated.collect();
    (answers, unrelated)
}

/// Returns the newest membership that any host knows, and the response of each of its members.
pub(crate) fn of_newest_group(answers: &[Standing]) -> (Vec<Standing>, Option<Membership>) {
    let (mut answers, _) = of_largest_group(answers);
    answers.sort_by(|one, other| one.0.cmp(&other.0));
    let known = answers
        .iter()
        .filter_map(|it| it.1.as_ref()?.membership.as_ref());
    let Some(newest) = known.max_by_key(|it| *it.log_id()).cloned() else {
        return (answers, None);
    };
    let standing = |member: String| {
        let mut standing = answers
            .iter()
            .find(|it| it.0 == member)
            .and_then(|it| it.1.clone());
        // A learner cannot vote until it has copied the data, and neither can a member without its file.
        if let Some(it) = standing
            .as_mut()
            .filter(|it| it.is_fresh() || !votes(&newest, &member))
        {
            it.recovering = it.recovering.or(*newest.log_id());
        }
        (member, standing)
    };
    (
        everyone(&newest).into_iter().map(standing).collect(),
        Some(newest),
    )
}

/// Shows the members as a running host of the store sees them.
#[derive(Clone)]
pub struct Observer(pub(crate) Arc<Core>);

impl Observer {
    /// Sets the site that this host reports to the others.
    pub fn set_site(&self, site: Option<String>) {
        *self.0.site.lock() = site;
    }

    pub fn site(&self) -> Option<String> {
        self.0.site.lock().clone()
    }

    /// Includes another host in the regular exchange, as if it had called.
    pub fn add_contact(&self, address: &str) {
        self.0.note_caller(Some(address));
    }

    /// Saves the addresses of the registered hosts, for which a sole voter waits after its boot.
    pub fn set_registered(&self, addresses: BTreeSet<String>) {
        self.0.learned.lock().registered = Some(addresses);
    }

    /// Ends this host's part in the store, ahead of [`crate::RaftNode::shutdown`].
    pub fn stop(&self) {
        self.0.stop.cancel();
    }

    /// Returns whether this host leads the store.
    pub fn leads(&self) -> bool {
        self.0.lock_epoch().is_some()
    }

    /// Uses the responses of the regular exchange, and asks only the members that have missed it.
    pub async fn overview(&self) -> Overview {
        let recent = || {
            let responses = self.0.probes.responses.lock().clone().into_iter();
            let responses = responses.filter(|(_, (at, _))| at.elapsed() < RESPONSE_MAX_AGE);
            let mut answers: Vec<Standing> = responses
                .map(|(address, (_, state))| (address, Some(state)))
                .collect();
            answers.push((self.0.addr.clone(), self.0.standing().ok()));
            answers
        };
        let is_missing = |it: &Standing| it.1.as_ref().is_none_or(|it| it.recovering.is_some());
        ask(
            &self.0,
            (of_newest_group(&recent()).0)
                .into_iter()
                .filter(is_missing)
                .map(|it| it.0)
                .collect(),
        )
        .await;
        let answers = recent();
        Overview::of(of_newest_group(&answers).0).with_unrelated(&answers)
    }
}

/// The members of a store at one time.
#[derive(Clone, Debug)]
pub struct Overview {
    pub majority: Majority,
    /// The release of each responding member of the embedded store, by its address.
    pub releases: BTreeMap<String, String>,
    /// The members that never catch up, because their release cannot apply the group's log.
    outdated: Vec<String>,
    /// The hosts that answer none of the responding members.
    pub(crate) silent: BTreeSet<String>,
    /// The error of each member that cannot store entries, by its address.
    disk_failures: BTreeMap<String, String>,
    /// The responding hosts that belong to another group. The overview counts them as silent.
    unrelated: Vec<String>,
}

/// For other stores than the embedded one, whose releases are not known.
impl From<Majority> for Overview {
    fn from(majority: Majority) -> Self {
        Overview {
            majority,
            releases: BTreeMap::new(),
            outdated: Vec::new(),
            silent: BTreeSet::new(),
            disk_failures: BTreeMap::new(),
            unrelated: Vec::new(),
        }
    }
}

impl Overview {
    /// Derives each member's role from the responses to a probe. The leader is the node in the newest committed vote.
    pub(crate) fn of(standings: Vec<(String, Option<PersistentState>)>) -> Self {
        let responses = || standings.iter().filter_map(|it| it.1.as_ref());
        let votes = responses().filter_map(|standing| standing.vote);
        let confirmed = votes.filter(|vote| vote.committed);
        let leader = confirmed.map(|vote| (vote.leader_id.term, vote.leader_id.node_id));
        let leader = leader.max().map(|(_, node)| node);
        let silent = responses()
            .map(|it| it.silent.clone())
            .reduce(|all, one| &all & &one);
        let group_level = responses().map(|it| it.group_level).max().unwrap_or(0);

        let failure = |(address, state): &Standing| {
            Some((address.clone(), state.as_ref()?.disk_failure.clone()?))
        };
        let disk_failures = standings.iter().filter_map(failure).collect();
        let (mut members, mut releases, mut outdated) = (Vec::new(), BTreeMap::new(), Vec::new());
        for (address, standing) in standings {
            let state = match &standing {
                None => StoreMemberState::Silent,
                Some(standing) if standing.level < group_level => {
                    outdated.push(address.clone());
                    StoreMemberState::CatchingUp
                }
                Some(standing) if !standing.is_able() => StoreMemberState::CatchingUp,
                Some(_) if leader == Some(node_id(&address)) => StoreMemberState::Leader,
                Some(_) => StoreMemberState::Follower,
            };
            let site = standing.as_ref().and_then(|it| it.site.clone());
            if let Some(standing) = standing {
                let release = standing.release.unwrap_or_else(|| FIRST_RELEASE.into());
                releases.insert(address.clone(), release);
            }
            members.push(StoreMember {
                address,
                state,
                site,
            });
        }
        Overview {
            majority: Majority {
                members,
                is_embedded: true,
            },
            releases,
            outdated,
            silent: silent.unwrap_or_default(),
            disk_failures,
            unrelated: Vec::new(),
        }
    }

    /// Adds the hosts among these answers that belong to another group.
    ///
    /// The two groups must share an address, because the host of a former member may now serve another cluster.
    pub(crate) fn with_unrelated(self, answers: &[Standing]) -> Self {
        let is_member = |host: &String| self.majority.members.iter().any(|it| it.address == *host);
        let (_, others) = of_largest_group(answers);
        let unrelated = others.into_iter().filter_map(|(address, state)| {
            let mut members = state.membership.iter().flat_map(everyone);
            (is_member(&address) || members.any(|it| is_member(&it))).then_some(address)
        });
        let unrelated = unrelated.collect();
        Overview { unrelated, ..self }
    }

    /// Returns which hosts belong to a different store than the one that this overview shows, if any, and the remedy.
    pub fn second_store(&self) -> Option<String> {
        (!self.unrelated.is_empty()).then(|| {
            format!(
                "the hosts belong to different embedded stores, which can run two primaries (split brain). The status describes the \
                 store on {}, and not the store on {}. Find out which hosts have the data that you want to keep. On the other hosts, \
                 stop the agent, move the files that end in .raft and .contacts out of raft.data_dir, and start the agent again",
                self.releases.keys().join(", "),
                self.unrelated.join(", ")
            )
        })
    }

    /// Returns which members must be upgraded before they can take part, if any.
    pub fn needed_upgrade(&self) -> Option<String> {
        let (runs, them) = match self.outdated.len() {
            0 => return None,
            1 => ("runs", "it"),
            _ => ("run", "them"),
        };
        let members = self.outdated.join(", ");
        Some(format!(
            "{members} {runs} an older release than the store needs: upgrade {them}"
        ))
    }

    /// Like [`Majority::problems`], with the remedies for outdated members, failed disks, and a second store.
    pub fn problems(&self) -> Vec<Problem> {
        if let Some(text) = self.second_store() {
            return vec![Problem::new(ProblemKind::StoreSplit, Problem::STORE, text)];
        }
        let problems = self.majority.problems().into_iter();
        let explained = |problem: Problem| match problem.is(ProblemKind::StoreMemberSilent) {
            true => self.with_remedies(problem, "is incomplete"),
            false => problem,
        };
        problems.map(explained).collect()
    }

    /// Like [`Majority::loss`], with the remedies for outdated members, failed disks, and a second store.
    pub fn loss(&self) -> Option<Problem> {
        let mut problem = self.with_remedies(self.majority.loss()?, "has no majority");
        if let Some(text) = self.second_store() {
            problem.text += &format!(". Also, {text}");
        }
        Some(problem)
    }

    fn with_remedies(&self, mut problem: Problem, condition: &str) -> Problem {
        let disks = self
            .disk_failures
            .iter()
            .map(|(address, error)| format!("{address} cannot write to its disk ({error})"));
        let remedies = self.needed_upgrade().into_iter().chain(disks).join(". ");
        if !remedies.is_empty() {
            let missing = self.majority.members.len() - self.majority.responding();
            problem.text = match missing == self.outdated.len() + self.disk_failures.len() {
                true => format!("the embedded store {condition}: {remedies}"),
                false => format!("{}. {remedies}", problem.text),
            };
        }
        problem
    }
}
