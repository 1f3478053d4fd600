//! The size of a search, and the deliberate mistakes.

use crate::state::Event;

/// A rule of the protocol that is left out or broken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mistake {
    /// The takeover has no condition on the version of `/sync`.
    TakeoverIgnoresSync,
    /// The takeover replaces the leader key, and `/sync` stays unchanged until the promotion.
    TakeoverLeavesSync,
    /// The takeover has no condition on the leader key. This is harmless.
    TakeoverIgnoresLeader,
    /// A restarted voter follows the leader as if it had not sealed.
    SealForgotten,
    /// A sealed member returns to the leader after a while, without a new `/sync`.
    SealTimesOut,
    /// A sealed member waits for a new `/sync` and never writes one itself.
    SealNeverEnds,
    /// A member reports its seal before the walreceiver has ended.
    SealBeforeCut,
    /// One seal is enough, whatever the quorum is.
    OneSeal,
    /// The seal of a member that is not a voter counts.
    NonVoterCounts,
    /// A restarted agent takes the walreceiver of a copy as proof that its member is not sealed.
    CopyHidesSeal,
    /// A candidate counts the seals of members that are ahead of it.
    NotTheFurthest,
    /// The seal of a member that did not follow this leader counts.
    StrangersCompared,
    /// A restarted server reports the position that it has replayed, although it has more WAL.
    HalfReplayed,
    /// A standby is removed from the names before it is removed from `/sync`.
    NamesFirst,
    /// A standby is added to `/sync` before it has confirmed the earlier commits.
    Unconfirmed,
    /// `/sync` grows while a process still uses the previous names.
    Unsettled,
    /// The new primary starts without synchronous standbys.
    PromotedWithoutNames,
    /// A renewal that finds no leader key creates it again, although another member may have led.
    KeyCreatedBlindly,
    /// A primary overwrites a `/sync` that names another leader.
    DeposedWrites,
    /// The leader key and `/sync` are read separately, and the leader key alone selects the upstream.
    TornViewTrusted,
    /// A former primary votes although it is ahead, as if none of its additional WAL were acknowledged.
    FormerPrimaryAlwaysVotes,
    /// A former primary accepts the votes of members whose WAL another primary wrote.
    FormerPrimaryTrustsNumbers,
    /// Members on timelines of the same number vote for each other, although different primaries wrote their WAL.
    StrangersVote,
    /// A restarted member votes, although its timeline may have the number of a lost promotion.
    LostPromotionForgotten,
}

/// The value of [`Config::changes`] for no limit.
pub const UNLIMITED: u8 = 7;

#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The size of the cluster, from 3 to 5.
    pub members: u8,
    /// Commits wait for `ANY copies (…)` instead of all named standbys.
    pub quorum_mode: bool,
    /// `synchronous_node_count`.
    pub copies: u8,
    /// The number of commits, at most 4.
    pub commits: u8,
    /// The number of writes of `/sync`.
    pub versions: u8,
    /// The number of crashes, and of leaders that release the lock.
    pub faults: u8,
    /// The number of changes that leaders make to the names or to `/sync`.
    pub changes: u8,
    /// Voters may seal.
    pub seals: bool,
    /// The other members may seal too, and sealed members may copy WAL from each other.
    pub copying: bool,
    /// Leases may expire, and a leader race follows.
    pub lease_race: bool,
    /// The leader key and `/sync` are read separately, as on stores without a consistent view.
    pub torn_views: bool,
    /// The takeover writes `/sync` and then the leader key, as on stores without transactions.
    pub two_writes: bool,
    /// The old primary may acknowledge nothing after the new one's first commit. The protocol does not promise this.
    pub no_late_answers: bool,
    /// The search also counts the states from which the cluster cannot recover without further faults.
    pub liveness: bool,
    /// The steps before the search begins. They reach states that are too deep for a complete search.
    pub prefix: &'static [Event],
    pub mistake: Option<Mistake>,
}

impl Config {
    /// Returns whether a mistake includes trust in the numbers of timelines after a lost promotion.
    pub(crate) fn trusts_numbers(&self) -> bool {
        use Mistake::{FormerPrimaryTrustsNumbers, LostPromotionForgotten, StrangersVote};
        matches!(
            self.mistake,
            Some(FormerPrimaryTrustsNumbers | LostPromotionForgotten | StrangersVote)
        )
    }

    pub(crate) fn wrong(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }
}
