//! The steps of a schedule, and their order.

use anyhow::{Context, Result};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};

use self::Step::*;

macro_rules! steps {
    ($($(#[$comment:meta])* $name:ident,)+) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) enum Step {
            $($(#[$comment])* $name,)+
        }

        const ALL: &[Step] = &[$($name,)+];
    };
}

steps! {
    /// Fills two WAL files.
    Write,
    /// Fills more WAL files than `wal_keep_size` retains, and lets every server recycle its WAL.
    Flood,
    Backup,
    /// It may expire the oldest one.
    FullBackup,
    /// Runs `backup run --if-due`.
    Timer,
    /// An operator expires everything before the last full backup.
    Expire,
    Switchover,
    LoseLeader,
    LoseStandby,
    /// All hosts fail, after a WAL file without commits and some commits that no archive has.
    LoseAll,
    /// The lost hosts return with their data.
    Return,
    ReturnEmpty,
    /// They return after a restore, and get a new copy if `check` says that they have diverged.
    ReturnLate,
    /// The leader can no longer use the repository.
    CutLeader,
    CutAll,
    /// The second repository gets a backup, and then fails for all members.
    CutSecond,
    /// It alone must restore everything since that backup.
    RestoreSecond,
    /// All members can use the repositories again.
    Repair,
    /// A WAL file after the last backup vanishes from the repository.
    Vanish,
    /// The same, for a file that reached the repository seconds after it was written.
    VanishDelayed,
    /// Any WAL file vanishes, perhaps one that a backup needs.
    VanishAny,
    /// Runs `backup verify`, which must pass.
    Verify,
    /// A WAL file after the last backup is damaged, and `backup verify` must find that.
    DamageWal,
    /// The same for a file of the last backup.
    DamageBackup,
    /// A test copy deletes all rows, and archives its timeline.
    Stray,
    /// Runs `restore --replace` to any restorable time of this major version.
    Replace,
    /// The second attempt: to the last target, or a little earlier.
    ReplaceEarlier,
    /// Runs the command that the last `restore --replace` has printed to undo it.
    WayBack,
    Upgrade,
}

impl Step {
    /// Returns whether applications may write meanwhile. The manual stops them for `--replace`, and rows are compared at rest.
    pub(super) fn allows_writes(self) -> bool {
        !matches!(
            self,
            Replace | ReplaceEarlier | WayBack | LoseAll | ReturnLate
        )
    }
}

/// Returns at least `length` steps. No incident recurs before all others have occurred.
pub(super) fn random(length: usize, upgrades: bool, dice: &mut StdRng) -> Vec<Step> {
    let (mut chosen, mut deck) = (Vec::<Vec<Step>>::new(), Vec::new());
    while chosen.concat().len() < length {
        if deck.is_empty() {
            deck = incidents(dice);
            deck.shuffle(dice);
        }
        chosen.extend(deck.pop());
    }
    if upgrades {
        chosen.insert(dice.random_range(0..=chosen.len()), vec![Upgrade, Timer]);
    }
    chosen.concat()
}

/// Each incident ends with a healthy cluster that has a backup. An outage of the repository includes at most one lost host, because a
/// second one may take the last copy of a WAL file with it.
fn incidents(dice: &mut StdRng) -> Vec<Vec<Step>> {
    let mut any = |steps: &[Step]| *steps.choose(dice).expect("there are steps");
    let (write, back) = ([Write, Flood], [Return, ReturnEmpty]);
    let (cut, backup) = ([CutLeader, CutAll], [Backup, FullBackup]);
    vec![
        vec![Backup, any(&write)],
        vec![FullBackup, any(&[Expire, FullBackup])],
        vec![Switchover, any(&[Timer, Backup])],
        vec![any(&[LoseLeader, LoseStandby]), any(&backup), any(&back)],
        vec![LoseAll, Return],
        vec![
            CutLeader,
            any(&write),
            LoseLeader,
            Repair,
            any(&back),
            Timer,
        ],
        vec![CutAll, any(&write), LoseLeader, Repair, any(&back)],
        vec![any(&cut), any(&write), Switchover, Repair],
        vec![CutAll, Write, Switchover, LoseLeader, Repair, any(&back)],
        vec![any(&[Vanish, VanishDelayed]), Timer],
        vec![VanishDelayed, any(&[Switchover, LoseAll]), Return, Timer],
        vec![VanishAny, FullBackup],
        vec![Verify, DamageWal, Timer],
        vec![DamageBackup, Timer, Verify],
        vec![
            CutSecond,
            any(&write),
            any(&[Switchover, LoseLeader]),
            Repair,
            any(&back),
            RestoreSecond,
        ],
        vec![Stray, any(&[Backup, Verify]), LoseAll, Return],
        vec![Replace, any(&[Switchover, Write]), Timer],
        vec![any(&[LoseLeader, LoseStandby]), Replace, ReturnLate, Timer],
        vec![Replace, any(&[ReplaceEarlier, WayBack]), Timer],
        vec![Replace, Timer, any(&[ReplaceEarlier, WayBack]), Timer],
    ]
}

pub(super) fn names(steps: &[Step]) -> String {
    let names: Vec<_> = steps.iter().map(|it| format!("{it:?}")).collect();
    names.join(" ")
}

pub(super) fn parse(text: &str) -> Result<Vec<Step>> {
    let step = |name| {
        let found = ALL.iter().copied().find(|it| names(&[*it]) == name);
        found.with_context(|| format!("{name} is none of the steps {}", names(ALL)))
    };
    text.split_whitespace().map(step).collect()
}
