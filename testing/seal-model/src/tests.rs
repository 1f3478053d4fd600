use crate::config::{Config, Mistake};
use crate::search::search;
use crate::state::Event::{Acknowledge, Commit, Promote, Publish, Read, Receive, Release, WinRace};
use crate::state::Violation;

const ON: Config = Config {
    members: 3,
    quorum_mode: false,
    copies: 1,
    commits: 2,
    versions: 3,
    faults: 0,
    changes: 0,
    seals: true,
    copying: false,
    lease_race: false,
    torn_views: false,
    two_writes: false,
    no_late_answers: false,
    liveness: false,
    prefix: &[],
    mistake: None,
};
const QUORUM: Config = Config {
    quorum_mode: true,
    ..ON
};
/// A store without transactions and without consistent views.
const WEAK_STORE: Config = Config {
    commits: 1,
    two_writes: true,
    torn_views: true,
    ..QUORUM
};
/// Member 0 has promoted itself again without a standby. Member 1 is about to create a timeline of the same number.
#[rustfmt::skip]
const LOST_PROMOTION: Config = Config {
    seals: false, lease_race: true, faults: 4, versions: 2,
    prefix: &[Release(0), WinRace(0), Promote(0), Commit(0), Release(0), Read(1), WinRace(1), Publish(1)],
    ..QUORUM
};
/// Members 1 and 2 are on one timeline. Members 0, 3, and 4 are on another one of the same number, with an acknowledged commit.
#[rustfmt::skip]
const TWO_TIMELINES: Config = Config {
    members: 5, copies: 2, faults: 3, versions: 3,
    prefix: &[
        Release(0), Read(1), WinRace(1), Publish(1), Promote(1), Commit(1), Read(2), Receive(2), Release(1),
        Read(3), WinRace(3), Publish(3), Promote(3), Commit(3), Read(0), Receive(0), Read(4), Receive(4), Acknowledge(3, 1), Release(3),
    ],
    ..LOST_PROMOTION
};
const TWO_TIMELINES_AND_A_CRASH: Config = Config {
    faults: 4,
    ..TWO_TIMELINES
};

/// Declares one test for each mistake, which must lose an acknowledged commit.
macro_rules! loses_a_commit {
    ($($name:ident: $mistake:ident in $config:expr;)*) => {$(
        #[test]
        fn $name() {
            let found = search(&Config { mistake: Some(Mistake::$mistake), ..$config });
            println!("{found:?}");
            assert!(matches!(found.violation, Some((Violation::Lost, _))));
        }
    )*};
}

loses_a_commit! {
    takeover_ignores_sync: TakeoverIgnoresSync in Config { changes: 2, ..ON };
    takeover_leaves_sync: TakeoverLeavesSync in Config { changes: 2, ..ON };
    names_first: NamesFirst in Config { changes: 2, ..ON };
    unconfirmed: Unconfirmed in Config { changes: 2, ..ON };
    unsettled: Unsettled in Config { changes: 2, ..ON };
    one_seal: OneSeal in QUORUM;
    seal_times_out: SealTimesOut in QUORUM;
    seal_before_cut: SealBeforeCut in QUORUM;
    not_the_furthest: NotTheFurthest in QUORUM;
    strangers_compared: StrangersCompared in Config { changes: 2, ..QUORUM };
    promoted_without_names: PromotedWithoutNames in Config { changes: 2, ..QUORUM };
    seal_forgotten: SealForgotten in Config { faults: 1, ..QUORUM };
    half_replayed: HalfReplayed in Config { faults: 1, ..QUORUM };
    key_created_blindly: KeyCreatedBlindly in Config { versions: 4, commits: 1, faults: 1, changes: 2, ..ON };
    torn_view_trusted: TornViewTrusted in Config { two_writes: false, ..WEAK_STORE };
    deposed_writes: DeposedWrites in Config { quorum_mode: false, changes: 2, ..WEAK_STORE };
    non_voter_counts: NonVoterCounts in Config { copying: true, ..ON };
    copy_hides_seal: CopyHidesSeal in Config { commits: 1, copying: true, ..QUORUM };
    former_primary_always_votes: FormerPrimaryAlwaysVotes in Config { commits: 1, versions: 2, lease_race: true, ..QUORUM };
    former_primary_trusts_numbers: FormerPrimaryTrustsNumbers in LOST_PROMOTION;
    strangers_vote: StrangersVote in TWO_TIMELINES;
    lost_promotion_forgotten: LostPromotionForgotten in TWO_TIMELINES_AND_A_CRASH;
}

#[test]
fn seal_never_ends() {
    let mistake = Some(Mistake::SealNeverEnds);
    let found = search(&Config {
        versions: 4,
        commits: 0,
        liveness: true,
        mistake,
        ..ON
    });
    assert!(matches!(found.stuck, Some((1.., _))), "{found:?}");
}

/// A confirmation may be on its way when its standby seals. The new primary has that commit.
#[test]
fn the_old_primary_may_acknowledge_late() {
    let found = search(&Config {
        no_late_answers: true,
        ..QUORUM
    });
    assert!(
        matches!(found.violation, Some((Violation::LateAnswer, _))),
        "{found:?}"
    );
}

/// Declares one test for each complete search, which must find nothing.
macro_rules! holds {
    ($($name:ident: $config:expr;)*) => {$(
        #[test]
        #[ignore = "a complete search, `make seal-model` runs it"]
        fn $name() {
            let found = search(&$config);
            println!("{found:?}");
            assert!(found.complete && found.violation.is_none());
            assert!(found.stuck.is_none_or(|(states, _)| states == 0));
        }
    )*};
}

holds! {
    holds_with_changes: Config { changes: 2, ..ON };
    holds_with_changes_and_a_crash: Config { versions: 4, commits: 1, faults: 1, changes: 2, ..ON };
    holds_in_quorum_mode_with_a_crash: Config { faults: 1, ..QUORUM };
    holds_on_a_weak_store: Config { changes: 2, ..WEAK_STORE };
    holds_on_a_weak_store_with_races: Config { versions: 2, faults: 1, lease_race: true, ..WEAK_STORE };
    holds_with_four_members: Config { members: 4, commits: 1, ..QUORUM };
    holds_with_two_copies: Config { members: 4, copies: 2, commits: 1, ..QUORUM };
    holds_without_the_condition_on_the_leader_key: Config { faults: 1, mistake: Some(Mistake::TakeoverIgnoresLeader), ..QUORUM };
    holds_with_copying_and_a_crash: Config { versions: 2, faults: 1, copying: true, ..ON };
    holds_with_copying_and_changes: Config { commits: 1, changes: 2, copying: true, ..ON };
    holds_with_copying_in_quorum_mode: Config { versions: 2, faults: 1, copying: true, ..QUORUM };
    holds_with_copying_on_a_weak_store: Config { quorum_mode: false, versions: 2, changes: 1, copying: true, ..WEAK_STORE };
    holds_with_a_race_after_a_takeover: Config { versions: 2, lease_race: true, ..QUORUM };
    holds_with_races_and_a_crash: Config { versions: 2, commits: 1, faults: 1, lease_race: true, ..QUORUM };
    holds_after_a_lost_promotion: LOST_PROMOTION;
    holds_with_two_timelines: TWO_TIMELINES;
    holds_with_two_timelines_and_a_crash: TWO_TIMELINES_AND_A_CRASH;
    recovers: Config { versions: 4, commits: 0, faults: 1, lease_race: true, liveness: true, ..ON };
    recovers_with_copying: Config { versions: 4, commits: 0, copying: true, liveness: true, ..ON };
}
