//! Names the member that an operator should choose while none leads, and what a choice loses.
//!
//! Operators follow advice word for word, and the other members are then rewound. So every message that recommends `failover --candidate`
//! takes the name from [`Advice::candidate`], and the simulator's operator follows it too.

mod problems;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;

use primacy_config::GlobalConfig;
use primacy_model::{
    Cluster, Lsn, Member, MemberData, MemberName, Role, State, Timeline, readable_size,
};

const START_FIRST: &str = "If you can, first start these members, which may have more";

/// The running member that has the most WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// The operator must remove its tag `nofailover` first.
    pub is_tagged: bool,
    pub choice: Choice,
}

/// What a failover to `candidate` gives up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Choice {
    pub candidate: MemberName,
    /// The bytes of WAL that the last primary has published, and that the candidate lacks. `None` if the end of its WAL is unknown.
    pub missing: Option<u64>,
    /// The running members that report more WAL, the one with the most first.
    pub ahead: Vec<MemberName>,
    /// The members that report less, but have not reached the end of their own WAL since their start.
    pub replaying: Vec<MemberName>,
    /// The other running members that may have commits which the candidate lacks.
    pub different: Vec<MemberName>,
    /// The other members that report no position.
    pub absent: Vec<MemberName>,
    /// Those of them whose agents are bringing PostgreSQL up.
    pub recovering: Vec<MemberName>,
}

/// The WAL of a running member, according to its key.
struct Wal<'a> {
    member: &'a Member,
    timeline: Timeline,
    position: Lsn,
    /// The position up to which the WAL can be part of the last primary's history.
    shared: Lsn,
    has_diverged: bool,
}

impl<'a> Wal<'a> {
    fn of(member: &'a Member, cluster: &Cluster) -> Option<Self> {
        let position = member.data.xlog_location?;
        let published = cluster.status.flushed.as_ref().map(|it| it.timeline);
        // A new primary may have written either key first.
        let last = published.max(cluster.timeline());
        let own = member.data.timeline.or(last).unwrap_or(Timeline(1));
        let fork = cluster.left_timeline_before(Some(own), position);
        let has_diverged = member.data.may_have_diverged || fork.is_some();
        Some(Wal {
            member,
            // A diverged member is not on the last primary's timeline, even if the number is the same.
            timeline: match last.filter(|_| has_diverged) {
                Some(last) => own.min(Timeline(last.0 - 1)),
                None => own,
            },
            position,
            shared: fork.map_or(position, |(_, at)| at),
            has_diverged,
        })
    }

    /// Returns the WAL of all running members, the longest first. Timelines come before positions, as in the leader race.
    fn ranked(cluster: &'a Cluster) -> Vec<Self> {
        let mut all: Vec<_> = (cluster.members.iter())
            .filter_map(|member| Wal::of(member, cluster))
            .collect();
        all.sort_by_key(|it| {
            let data = &it.member.data;
            let preference = (
                data.may_be_chosen(),
                data.withdrawn.is_none(),
                cluster.sync.standbys.contains(&it.member.name),
                data.tags.failover_priority(),
            );
            Reverse((it.end(), !it.has_diverged, preference))
        });
        all
    }

    /// Returns whether this WAL may have left the shorter `other` at a promotion that `/history` lacks. Two such promotions can even
    /// choose the same timeline.
    fn may_have_left(&self, other: &Self, cluster: &Cluster) -> bool {
        // The history in a recovered or restored store may simply be older than all members.
        let is_unrecorded =
            !cluster.sync.is_recovered && cluster.timeline().is_some_and(|it| it < self.timeline);
        (is_unrecorded || other.timeline < self.timeline)
            && (cluster.own_history().iter()).all(|it| it.timeline != other.timeline)
    }

    fn end(&self) -> (Timeline, Lsn) {
        (self.timeline, self.position)
    }
}

impl Advice {
    /// Returns `None` if a member leads, if none runs, or if a failover is no remedy.
    pub fn of(cluster: &Cluster, global: &GlobalConfig) -> Option<Self> {
        // The positions of two major versions cannot be compared.
        let is_upgrading = cluster.refusal_during_upgrade().is_some();
        // The member with the most WAL would undo a restore, which has advice of its own.
        let is_restoring = cluster.members.iter().any(|it| it.data.is_restore);
        if !cluster.is_unlocked()
            || is_upgrading
            || is_restoring
            || global.standby_cluster.is_some()
        {
            return None;
        }
        let best = Wal::ranked(cluster).into_iter().next()?.member;
        Some(Advice {
            is_tagged: !best.data.may_be_chosen(),
            choice: Choice::of(cluster, &best.name),
        })
    }

    /// Returns the member to recommend, unless another running member may have commits that it lacks. The keys cannot show which of two
    /// histories is the later one: a leader that had missed promotions creates a timeline with a low number, and may fail before it
    /// publishes that timeline.
    pub fn candidate(&self) -> Option<&MemberName> {
        let choice = &self.choice;
        (choice.replaying.is_empty() && choice.different.is_empty()).then_some(&choice.candidate)
    }

    /// Returns the sentences for operators. `scope` is the name of the cluster.
    pub fn text(&self, scope: &str) -> String {
        if !self.choice.replaying.is_empty() {
            return format!(
                "Choose no leader yet: these members still replay their own WAL, and may have the most: {}. Wait, or remove \
                 recovery_min_apply_delay there",
                listed(&self.choice.replaying)
            );
        }
        let first = match self.is_tagged {
            true => "remove its tag nofailover, reload it, wait until `list` shows that, and ",
            false => "",
        };
        let wait = match self.choice.recovering.as_slice() {
            [] => String::new(),
            names => format!(
                "Wait: PostgreSQL is recovering on {}. Only if it does not start: ",
                listed(names)
            ),
        };
        let Some(name) = self.candidate() else {
            let start = match self.choice.absent.as_slice() {
                [] => String::new(),
                names => format!("{START_FIRST}: {}. ", listed(names)),
            };
            return format!(
                "{wait}No member can be recommended, because each of these may have commits that the others are missing: {}, {}. \
                 {start}Compare their newest rows, and choose the member whose commits you want to keep. Then run \
                 `primacy failover {scope}`, which asks for that member",
                self.choice.candidate,
                listed(&self.choice.different)
            );
        };
        format!(
            "{wait}{name} has the most WAL of the running members. {}. To continue with {name}, {first}run \
             `primacy failover {scope} --candidate {name}`",
            self.choice
        )
    }
}

impl Choice {
    pub fn of(cluster: &Cluster, candidate: &MemberName) -> Self {
        let (own, others): (Vec<_>, Vec<_>) =
            (Wal::ranked(cluster).into_iter()).partition(|it| it.member.name == *candidate);
        let own = own.first();
        // Replay that has paused at its target has ended.
        let is_replaying =
            |it: &Wal<'_>| it.member.data.is_replaying_local_wal && !it.member.data.is_restore;
        let is_restore = own.is_some_and(|it| it.member.data.is_restore);
        let mut choice = Choice {
            candidate: candidate.clone(),
            missing: (own.filter(|it| !is_replaying(it)))
                .map(|it| it.shared.behind(cluster.status.optime)),
            ahead: Vec::new(),
            replaying: Vec::new(),
            different: Vec::new(),
            recovering: Vec::new(),
            absent: absent_members(cluster)
                .filter(|name| *name != candidate && !is_restore)
                .cloned()
                .collect(),
        };
        let is_recovering = |name: &&MemberName| {
            let state = cluster.member(name).and_then(|it| it.data.state);
            matches!(state, Some(State::Starting | State::Crashed))
        };
        choice.recovering = choice
            .absent
            .iter()
            .filter(is_recovering)
            .cloned()
            .collect();
        for other in &others {
            let names = match own.filter(|own| own.end() >= other.end()) {
                None => &mut choice.ahead,
                Some(own) if own.has_diverged || other.has_diverged => &mut choice.different,
                Some(_) if is_replaying(other) => &mut choice.replaying,
                Some(own) if own.may_have_left(other, cluster) => &mut choice.different,
                Some(_) => continue,
            };
            names.push(other.member.name.clone());
        }
        choice
    }

    /// Returns whether the candidate may lack published WAL, or that of a running member.
    pub fn shows_loss(&self) -> bool {
        let others = [&self.ahead, &self.replaying, &self.different];
        self.missing != Some(0) || others.iter().any(|it| !it.is_empty())
    }
}

impl fmt::Display for Choice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.candidate;
        match self.missing {
            None => write!(
                f,
                "The end of the WAL of {name} is not known yet, and a failover to it loses the commits that it lacks"
            ),
            Some(0) => write!(
                f,
                "A failover to {name} loses only commits that are newer than the last primary's published position"
            ),
            Some(bytes) => write!(
                f,
                "A failover to {name} loses the commits in at least {} of the last primary's WAL",
                readable_size(bytes)
            ),
        }?;
        let ahead = match self.missing {
            None => "These members may have more WAL",
            Some(_) => "These members have more WAL",
        };
        for (names, text) in [
            (&self.ahead, ahead),
            (
                &self.replaying,
                "These members still replay, and may have more",
            ),
            (&self.different, "These members may have other commits"),
            (&self.absent, START_FIRST),
        ] {
            if !names.is_empty() {
                write!(f, ". {text}: {}", listed(names))?;
            }
        }
        Ok(())
    }
}

fn listed(names: &[MemberName]) -> String {
    let names: Vec<_> = names.iter().map(MemberName::as_str).collect();
    names.join(", ")
}

/// Returns the members that may have data and report no position. Those without a key are in the records of the last primary.
fn absent_members(cluster: &Cluster) -> impl Iterator<Item = &MemberName> {
    let mut names: BTreeSet<_> = cluster.members.iter().map(|it| &it.name).collect();
    names.extend(cluster.sync.leader.iter().chain(&cluster.sync.standbys));
    if let Some(flushed) = &cluster.status.flushed {
        names.insert(&flushed.primary);
        names.extend(flushed.followers.keys());
    }
    let is_absent =
        |data: &MemberData| data.xlog_location.is_none() && data.role != Some(Role::Uninitialized);
    (names.into_iter())
        .filter(move |name| cluster.member(name).is_none_or(|it| is_absent(&it.data)))
}
