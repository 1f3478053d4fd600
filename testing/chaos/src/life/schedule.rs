//! Chooses the cluster and the steps of a seed, and reads them from text.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Error, Result};
use primacy_testkit::hosts::{Host, Layout};
use rand::Rng;

use crate::schedule::pick;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A member joins in the target's zone, with its invitation.
    Join,
    Remove,
    /// The host is lost and given up, and a member with a new name joins.
    Replace,
    /// The same, but the new member gets the name of the lost one.
    Inherit,
    /// The target is the candidate.
    Switchover,
    /// The host shuts down cleanly, and boots at once.
    Reboot,
    /// The host shuts down cleanly, and boots when the cluster has settled without it.
    Stop,
    /// The host loses its power, and boots at once.
    Crash,
    /// The host loses its power, and boots when the cluster has settled without it.
    Lose,
    LoseZone,
    /// The host runs, and drops all packets until the cluster has settled without it.
    Silence,
    /// All hosts lose their power, also the router's, and boot.
    Blackout,
    /// All voters except the target are lost and given up. The target runs `store recover`.
    Recover,
    /// The hosts that were given up first boot with their files.
    Return,
    /// All hosts get new certificates, with invitations of the target.
    Renew,
    /// The target is lost in the middle of a renewal.
    RenewLose,
    /// The second site `west` is created.
    Link,
    CutLink,
    LoseWestLeader,
    /// Both sites lose their power, and the first one boots alone.
    StartAlone,
    /// The first site is lost, `west` is promoted, and the first one boots.
    LoseSite,
    SwitchSites,
    KillSwitch,
    SwitchLoseSource,
    SwitchLoseTarget,
}

/// Each kind with its name and its weight. Kinds that are seldom possible weigh more.
const KINDS: &[(Kind, &str, usize)] = &[
    (Kind::Join, "join", 2),
    (Kind::Remove, "remove", 3),
    (Kind::Replace, "replace", 1),
    (Kind::Inherit, "inherit", 1),
    (Kind::Switchover, "switchover", 5),
    (Kind::Reboot, "reboot", 2),
    (Kind::Stop, "stop", 2),
    (Kind::Crash, "crash", 2),
    (Kind::Lose, "lose", 2),
    (Kind::LoseZone, "lose-zone", 4),
    (Kind::Silence, "silence", 3),
    (Kind::Blackout, "blackout", 2),
    (Kind::Recover, "recover", 3),
    (Kind::Return, "return", 16),
    (Kind::Renew, "renew", 1),
    (Kind::RenewLose, "renew-lose", 2),
    // Only `--two-sites` adds it, because two cores bear no other schedule beside two sites.
    (Kind::Link, "link", 0),
    (Kind::CutLink, "cut-link", 3),
    (Kind::LoseWestLeader, "lose-west-leader", 4),
    (Kind::StartAlone, "start-alone", 2),
    (Kind::LoseSite, "lose-site", 4),
    (Kind::SwitchSites, "switch-sites", 2),
    (Kind::KillSwitch, "kill-switch", 3),
    (Kind::SwitchLoseSource, "switch-lose-source", 4),
    (Kind::SwitchLoseTarget, "switch-lose-target", 4),
];

/// The words with which `switchover-site` announces its steps.
const MOMENTS: [&str; 3] = ["checkpoint", "demoting", "promoting"];

/// A role repeats a step better than a host does, because timing decides which member is the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Leader,
    Synchronous,
    /// The oldest asynchronous standby.
    Asynchronous,
    /// The newest member without a vote.
    NonVoter,
    Witness,
    Host(Host),
}

const ROLES: &[(Target, &str, usize)] = &[
    (Target::Leader, "leader", 3),
    (Target::Synchronous, "sync", 2),
    (Target::Asynchronous, "async", 1),
    (Target::NonVoter, "non-voter", 1),
    (Target::Witness, "witness", 1),
];

/// As text, `lose:sync`, `lose:pg2`, or `kill-switch@promoting`. The defaults are `leader` and `demoting`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) kind: Kind,
    pub(super) target: Target,
    /// When a switch of sites is interrupted.
    pub(super) moment: &'static str,
}

#[derive(Clone, Debug)]
pub(super) enum Plan {
    Random(usize),
    Listed(Vec<Step>),
}

impl Plan {
    pub(super) fn next(
        &self,
        done: &[Step],
        dice: &mut impl Rng,
        is_possible: impl Fn(Step) -> bool,
    ) -> Option<Step> {
        match self {
            Plan::Listed(steps) => steps.get(done.len()).copied(),
            Plan::Random(length) if done.len() >= *length => None,
            Plan::Random(_) => std::iter::repeat_with(|| Step {
                kind: draw(KINDS, dice),
                target: draw(ROLES, dice),
                moment: pick(dice, &MOMENTS),
            })
            .find(|it| is_possible(*it)),
        }
    }
}

pub(super) fn layout(dice: &mut impl Rng) -> Result<Layout> {
    let hosts = [
        "member member",
        "member member witness",
        "member member member",
        "member member member member",
        "member member member member member",
        "member:a member:b",
        "member:a member:b witness:c",
        "member:a member:b member:c",
        "member:a member:a member:b member:c",
        "member:a member:a member:b member:b witness:c",
    ];
    format!("{} {}", pick(dice, &["init", "adopt"]), pick(dice, &hosts)).parse()
}

fn draw<T: Copy>(table: &[(T, &str, usize)], dice: &mut impl Rng) -> T {
    let lots = table.iter().flat_map(|it| std::iter::repeat_n(it.0, it.2));
    pick(dice, &Vec::from_iter(lots))
}

fn named<T: Copy>(table: &[(T, &str, usize)], name: &str) -> Result<T> {
    let found = table.iter().find(|it| it.1 == name).map(|it| it.0);
    found.with_context(|| {
        format!(
            "{name} is none of {}",
            Vec::from_iter(table.iter().map(|it| it.1)).join(", ")
        )
    })
}

fn name<T: PartialEq>(table: &[(T, &'static str, usize)], value: T) -> &'static str {
    table.iter().find(|it| it.0 == value).map_or("", |it| it.1)
}

impl FromStr for Plan {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Ok(match text.parse() {
            Ok(length) => Plan::Random(length),
            Err(_) => Plan::Listed(
                text.split_whitespace()
                    .map(str::parse)
                    .collect::<Result<_>>()?,
            ),
        })
    }
}

impl FromStr for Step {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (text, word) = text.split_once('@').unwrap_or((text, "demoting"));
        let moment = MOMENTS.into_iter().find(|it| *it == word);
        let (kind, target) = text.split_once(':').unwrap_or((text, "leader"));
        let target = match target.strip_prefix("pg") {
            Some(number) => Target::Host(Host(number.parse()?)),
            None => named(ROLES, target)?,
        };
        Ok(Step {
            kind: named(KINDS, kind)?,
            target,
            moment: moment.with_context(|| format!("{word} is none of {}", MOMENTS.join(", ")))?,
        })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use Kind::*;
        f.write_str(name(KINDS, self.kind))?;
        match self.target {
            _ if matches!(self.kind, KillSwitch | SwitchLoseSource | SwitchLoseTarget) => {
                write!(f, "@{}", self.moment)
            }
            Target::Leader
                if matches!(
                    self.kind,
                    Blackout
                        | Return
                        | CutLink
                        | LoseWestLeader
                        | StartAlone
                        | LoseSite
                        | SwitchSites
                ) =>
            {
                Ok(())
            }
            Target::Host(host) => write!(f, ":{host}"),
            role => write!(f, ":{}", name(ROLES, role)),
        }
    }
}
