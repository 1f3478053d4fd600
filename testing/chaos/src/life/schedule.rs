//! Chooses the cluster and the steps of a seed, and reads them from text.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Error, Result};
use primacy_testkit::hosts::{Host, Layout, Resource};
use rand::RngExt;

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
    /// The hosts shut down in turn, the target last, and boot.
    Shutdown,
    /// The disk of the running target is copied.
    Snapshot,
    /// The same, in the middle of a `Shutdown`.
    ColdSnapshot,
    /// The host that has a snapshot loses its power, and boots from the snapshot.
    RollBack,
    /// The power fails in the middle of this work.
    Cut(Work),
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
    /// The standby leader is lost and given up, and a new member joins `west`.
    ReplaceWestLeader,
    /// `west` is promoted for a test, and demoted. Meanwhile, the first site has a fault.
    TestWest,
    /// The same, while the link is cut.
    TestWestCut,
    /// `restore --replace` discards commits that `west` has.
    Restore,
    /// Both sites lose their power, and the first one boots alone.
    StartAlone,
    /// The first site is lost, `west` is promoted, and the first one boots.
    LoseSite,
    SwitchSites,
    KillSwitch,
    SwitchLoseSource,
    SwitchLoseTarget,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    Join,
    Forget,
    Switchover,
    Failover,
    Stop,
    Boot,
    Renewal,
    Copy,
    Salvage,
    Rewind,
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
    (Kind::Blackout, "blackout", 6),
    (Kind::Shutdown, "shutdown", 6),
    (Kind::Snapshot, "snapshot", 3),
    (Kind::ColdSnapshot, "cold-snapshot", 3),
    (Kind::RollBack, "roll-back", 50),
    (Kind::Cut(Work::Join), "cut-join", 3),
    (Kind::Cut(Work::Forget), "cut-forget", 6),
    (Kind::Cut(Work::Switchover), "cut-switchover", 6),
    (Kind::Cut(Work::Failover), "cut-failover", 5),
    (Kind::Cut(Work::Stop), "cut-stop", 3),
    (Kind::Cut(Work::Boot), "cut-boot", 2),
    (Kind::Cut(Work::Renewal), "cut-renewal", 2),
    (Kind::Cut(Work::Copy), "cut-copy", 5),
    (Kind::Cut(Work::Salvage), "cut-salvage", 6),
    (Kind::Cut(Work::Rewind), "cut-rewind", 6),
    (Kind::Recover, "recover", 3),
    (Kind::Return, "return", 32),
    (Kind::Renew, "renew", 1),
    (Kind::RenewLose, "renew-lose", 2),
    // Only `--two-sites` adds it, because two cores bear no other schedule beside two sites.
    (Kind::Link, "link", 0),
    (Kind::CutLink, "cut-link", 6),
    (Kind::LoseWestLeader, "lose-west-leader", 8),
    (Kind::ReplaceWestLeader, "replace-west-leader", 12),
    (Kind::TestWest, "test-west", 18),
    (Kind::TestWestCut, "test-west-cut", 18),
    (Kind::Restore, "restore", 12),
    (Kind::StartAlone, "start-alone", 4),
    (Kind::LoseSite, "lose-site", 8),
    (Kind::SwitchSites, "switch-sites", 4),
    (Kind::KillSwitch, "kill-switch", 6),
    (Kind::SwitchLoseSource, "switch-lose-source", 8),
    (Kind::SwitchLoseTarget, "switch-lose-target", 8),
];

/// How a step runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Variant {
    Plain,
    /// The hosts boot seconds apart.
    Staggered,
    /// The target boots when the cluster has settled without it.
    Missing,
    /// Another host than the target does.
    OtherMissing,
    /// The target, and some of the other hosts that boot, get this resource late.
    Late(Resource),
    /// The cut hits all hosts.
    All,
    /// During a test of `west`, the leader of the first site is lost.
    Failover,
    /// During such a test, its PostgreSQL restarts. It keeps its timeline, so `west` can be rewound.
    Restart,
    /// A switch of sites is interrupted when `switchover-site` prints this word.
    At(&'static str),
}

impl Kind {
    /// Returns the variants with their names and weights. The first is the default.
    fn variants(self) -> &'static [(Variant, &'static str, usize)] {
        use Variant::*;
        match self {
            Kind::Blackout | Kind::Shutdown => &[
                (Plain, "prompt", 1),
                (Staggered, "staggered", 2),
                (Missing, "missing", 3),
                (OtherMissing, "other-missing", 1),
                (Late(Resource::Volume), "late-disk", 2),
                (Late(Resource::Address), "late-address", 2),
            ],
            Kind::Crash => &[
                (Plain, "prompt", 2),
                (Late(Resource::Volume), "late-disk", 1),
                (Late(Resource::Address), "late-address", 1),
            ],
            Kind::RollBack => &[(Plain, "prompt", 1), (Late(Resource::Link), "late-link", 1)],
            Kind::Cut(_) => &[(Plain, "one", 1), (All, "all", 1)],
            Kind::TestWest | Kind::TestWestCut => &[
                (All, "blackout", 1),
                (Failover, "failover", 1),
                (Restart, "restart", 1),
            ],
            Kind::KillSwitch | Kind::SwitchLoseSource | Kind::SwitchLoseTarget => &[
                (At("demoting"), "demoting", 1),
                (At("checkpoint"), "checkpoint", 1),
                (At("promoting"), "promoting", 1),
            ],
            _ => &[(Plain, "plain", 1)],
        }
    }
}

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

/// As text, `lose:sync`, `lose:pg2`, or `blackout:sync@missing`. The default target is `leader`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) kind: Kind,
    pub(super) target: Target,
    pub(super) variant: Variant,
}

impl Step {
    pub(super) fn variant_name(self) -> &'static str {
        name(self.kind.variants(), self.variant)
    }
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
        dice: &mut impl RngExt,
        is_possible: impl Fn(Step) -> bool,
    ) -> Option<Step> {
        match self {
            Plan::Listed(steps) => steps.get(done.len()).copied(),
            Plan::Random(length) if done.len() >= *length => None,
            Plan::Random(_) => std::iter::repeat_with(|| {
                let kind = draw(KINDS, dice);
                Step {
                    kind,
                    target: draw(ROLES, dice),
                    variant: draw(kind.variants(), dice),
                }
            })
            .find(|it| is_possible(*it)),
        }
    }
}

pub(super) fn layout(dice: &mut impl RngExt) -> Result<Layout> {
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

fn draw<T: Copy>(table: &[(T, &str, usize)], dice: &mut impl RngExt) -> T {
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
        let (text, variant) = text.split_once('@').unwrap_or((text, ""));
        let (kind, target) = text.split_once(':').unwrap_or((text, "leader"));
        let target = match target.strip_prefix("pg") {
            Some(number) => Target::Host(Host(number.parse()?)),
            None => named(ROLES, target)?,
        };
        let kind = named(KINDS, kind)?;
        let variant = match variant {
            "" => kind.variants()[0].0,
            name => named(kind.variants(), name)?,
        };
        Ok(Step {
            kind,
            target,
            variant,
        })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(name(KINDS, self.kind))?;
        match self.target {
            Target::Leader => {}
            Target::Host(host) => write!(f, ":{host}")?,
            role => write!(f, ":{}", name(ROLES, role))?,
        }
        match self.variant {
            Variant::Plain => Ok(()),
            _ => write!(f, "@{}", self.variant_name()),
        }
    }
}
