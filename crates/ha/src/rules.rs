//! Every rule of the HA logic: its id, its condition, the reason for it, and what an operator can do.
//!
//! The ids are an interface. The journal stores them, `primacy why` prints them, and `primacy explain` explains them, so an id is never
//! renamed or used for another condition.

use std::fmt;

macro_rules! rules {
    ($($name:ident = $id:literal {
        condition: $condition:literal,
        reason: $reason:literal,
        remedy: $remedy:literal,
    })*) => {
        /// A condition that the HA logic checks.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Rule {
            $(#[doc = $condition] $name,)*
        }

        impl Rule {
            /// All rules, grouped by topic.
            pub const ALL: &[Rule] = &[$(Rule::$name,)*];

            /// The name in the journal and in `primacy why`, such as `race.lag`.
            pub fn id(self) -> &'static str {
                match self {
                    $(Rule::$name => $id,)*
                }
            }

            /// What the rule requires or does.
            pub fn condition(self) -> &'static str {
                match self {
                    $(Rule::$name => $condition,)*
                }
            }

            /// Why the rule exists.
            pub fn reason(self) -> &'static str {
                match self {
                    $(Rule::$name => $reason,)*
                }
            }

            /// What an operator can do.
            pub fn remedy(self) -> &'static str {
                match self {
                    $(Rule::$name => $remedy,)*
                }
            }
        }
    };
}

impl Rule {
    /// Returns the rule with this id.
    pub fn find(id: &str) -> Option<Rule> {
        Rule::ALL.iter().copied().find(|rule| rule.id() == id)
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.id())
    }
}

rules! {
    RaceLag = "race.lag" {
        condition: "A replica takes the free leader lock only if it is at most `maximum_lag_on_failover` bytes behind the last WAL \
                    position that the primary published. The synchronous standbys of a deposed primary are exempt.",
        reason: "A replica that is further behind lacks more commits than the configuration permits to lose.",
        remedy: "Start the former primary, or a replica that has received more WAL. To accept the loss, run \
                 `primacy failover --candidate MEMBER`.",
    }
    RaceTimeline = "race.timeline" {
        condition: "With `check_timeline`, a replica takes the leader lock only if it has reached the newest timeline in `/history`.",
        reason: "A replica on an older timeline lacks the commits of later primaries.",
        remedy: "Start a member that has reached the newest timeline. To accept the loss, run the `primacy failover --candidate` that `list` prints.",
    }
    RacePeerUnreachable = "race.peer-unreachable" {
        condition: "A member that does not respond is ignored in the leader race.",
        reason: "A failed member must not prevent a failover.",
        remedy: "If the member runs, check whether the other members can connect to its REST API at `restapi.connect_address`.",
    }
    RacePeerIneligible = "race.peer-ineligible" {
        condition: "A member that may not be promoted keeps no other from the leader lock: it has the `nofailover` tag, or no watchdog \
                    although its configuration requires one.",
        reason: "The cluster would wait for a member that never takes the lock.",
        remedy: "If the member should be a candidate, remove the tag or make its watchdog device available.",
    }
    RacePeerIsPrimary = "race.peer-is-primary" {
        condition: "A replica does not take the leader lock while another member runs as a primary.",
        reason: "That primary may still accept writes, and it can take the lock itself.",
        remedy: "If the primary does not take the lock, `primacy why` prints its reason.",
    }
    RaceUnmanagedPrimary = "race.unmanaged-primary" {
        condition: "If the leader lock may have expired in maintenance mode, no standby takes it while the last primary's PostgreSQL \
                    responds and may be a primary. The candidate of a failover does not wait.",
        reason: "Nothing stops a primary whose agent has exited in maintenance mode, so a promotion would cause a split brain.",
        remedy: "Start the agent of that primary, or stop its PostgreSQL.",
    }
    RacePeerAhead = "race.peer-ahead" {
        condition: "A replica takes the leader lock only if no other candidate has a later WAL position. In synchronous mode, the last \
                    primary does not count.",
        reason: "The candidate with the latest position loses the fewest commits.",
        remedy: "None while the other candidate takes the lock. If it does not, `primacy why` prints its reason.",
    }
    RacePeerSite = "race.peer-site" {
        condition: "Of several candidates with the same WAL position, one in the site of the last leader takes the leader lock. A \
                    switchover may name another site, and the site of the last leader then comes last. The others wait for 5 s \
                    at most. A candidate never leaves the lock to a less preferred site because of priority or replay.",
        reason: "Applications usually run near the primary.",
        remedy: "To move the leader, run `primacy switchover --site`.",
    }
    RacePeerReplay = "race.peer-replay" {
        condition: "A candidate with replay lag leaves the leader lock for 5 s to one without, if position, site, and priority are equal.",
        reason: "A new primary accepts writes only after it has replayed its WAL.",
        remedy: "To prefer a member in any case, give it a higher `failover_priority`.",
    }
    RacePeerPriority = "race.peer-priority" {
        condition: "Of several candidates with the same WAL position, the one with the highest `failover_priority` takes the leader \
                    lock.",
        reason: "The tag states which member the operator prefers.",
        remedy: "To prefer another member, change the tags.",
    }
    RaceVotes = "race.votes" {
        condition: "In quorum mode, a replica takes the leader lock only if enough members in `/sync` respond and are not ahead of it. A restarted member counts after it has replayed its WAL. A member does not count if another primary wrote its timeline of the same number.",
        reason: "Every group of that many members contains one that has all acknowledged commits. After a restart, PostgreSQL reports only the WAL that it has replayed.",
        remedy: "Start more of the members in `/sync`. To accept the loss of commits, run the `primacy failover --candidate` that `list` prints.",
    }
    RaceNotCompared = "race.not-compared" {
        condition: "In quorum mode, a member that is not in `/sync` takes the leader lock only if its WAL was compared with the last \
                    leader's.",
        reason: "Votes compare positions only. Two members may have created different timelines with the same number.",
        remedy: "Start the members in `/sync`. To accept the loss of commits, run the `primacy failover --candidate` that `list` prints.",
    }
    RaceNoPeers = "race.no-peers" {
        condition: "A member without other candidates has no positions to compare.",
        reason: "Members that are tagged `nofailover` or, in synchronous mode, not in `/sync` are not candidates.",
        remedy: "None.",
    }
    RaceWon = "race.won" {
        condition: "A replica takes the leader lock if no other candidate is ahead of it.",
        reason: "No other candidate that responds has more commits.",
        remedy: "None.",
    }
    RaceLost = "race.lost" {
        condition: "A running primary that may not take the free leader lock is demoted.",
        reason: "Only the owner of the lock may accept writes.",
        remedy: "The other rules of the same decision state why it may not take the lock.",
    }
    RaceBackoff = "race.backoff" {
        condition: "With `primary_race_backoff`, replicas leave the free leader lock to the old primary: for the first `loop_wait`, and \
                    then for as long as they receive WAL from it.",
        reason: "A primary that still sends WAL has only lost the store. If it takes the lock again, no failover is needed.",
        remedy: "For an earlier failover, lower `primary_race_backoff`.",
    }
    RaceLeaseNotOver = "race.lease-not-over" {
        condition: "If the leader key disappears before its lease is over, standbys do not race until the lease would have expired. They \
                    race at once if the old primary reports that it is a standby, or if it can acknowledge no commit without them.",
        reason: "Consul ends a session early if a check fails, or if its node leaves. The primary may not know that, and accepts writes.",
        remedy: "None: the wait ends within `ttl`. Consul's log shows why the session ended.",
    }
    RacePrePromoteFailed = "race.pre-promote-failed" {
        condition: "A member whose `pre_promote` script failed does not race for one `ttl`.",
        reason: "Another member gets the opportunity to lead.",
        remedy: "Correct the cause. The log of the agent shows how the script ended.",
    }
    RaceNotResponding = "race.not-responding" {
        condition: "A member races for the leader lock only if its PostgreSQL server responds.",
        reason: "A server that does not respond cannot be promoted.",
        remedy: "Check the PostgreSQL log and the disks of this member.",
    }
    RacePausedPrimary = "race.paused-primary" {
        condition: "In a paused cluster, a running primary takes the free leader lock if it has the cluster's system identifier.",
        reason: "Operators may promote a server by hand during a pause.",
        remedy: "If the identifiers differ, the data belongs to another cluster: check `postgresql.data_dir` and `scope`.",
    }
    RaceCurrentPrimary = "race.current-primary" {
        condition: "A running primary takes the free leader lock without a comparison, unless the cluster has moved on without it.",
        reason: "It has all commits, and no client must reconnect.",
        remedy: "None.",
    }
    RaceOldPrimary = "race.old-primary" {
        condition: "A running primary does not take the leader lock if `/history` or another member has a later timeline.",
        reason: "Another member was the primary since then, and this one lacks its commits.",
        remedy: "None: the member becomes a standby of the new primary. In a paused cluster, `primacy failover --candidate MEMBER` lets it \
                 lead and discards the later commits.",
    }
    RaceReplacedPrimary = "race.replaced-primary" {
        condition: "A member that is or was a primary does not take the leader lock while `/sync` names another primary and their WAL \
                    was not compared. In quorum mode, it may win with the votes of members that last streamed from it.",
        reason: "The primary in `/sync` may have acknowledged commits that this member lacks.",
        remedy: "Start a member that is in `/sync`. To accept the loss of commits, run the `primacy failover --candidate` that `list` prints.",
    }
    RaceDiverged = "race.diverged" {
        condition: "A member whose WAL is not part of the cluster's history does not take the leader lock.",
        reason: "Its latest transactions were never part of what the last leader had, so its WAL position says nothing.",
        remedy: "Start a member that followed the last leader. If this member is all that is left, or if `pg_upgrade` has created its data, run \
                 `primacy failover --candidate MEMBER`.",
    }
    RacePaused = "race.paused" {
        condition: "In a paused cluster, replicas do not race for the leader lock. In a standby cluster, a member that already follows \
                    the remote primary takes a free lock.",
        reason: "A pause turns automatic failover off.",
        remedy: "If `primacy list` names an operation, finish it. Otherwise run `primacy resume`, or choose a new leader with `primacy failover --candidate MEMBER`.",
    }
    RaceNofailover = "race.nofailover" {
        condition: "A member with the `nofailover` tag does not race for the leader lock.",
        reason: "The tag excludes the member from promotion.",
        remedy: "To make it a candidate, remove the tag from its configuration and reload it.",
    }
    RaceNotSynchronous = "race.not-synchronous" {
        condition: "In synchronous mode, a member takes the leader lock only if it is in `/sync`.",
        reason: "Only the members in `/sync` are known to have all acknowledged commits. After all synchronous standbys were stopped on \
                 purpose, that is the last primary alone.",
        remedy: "Start a member that is in `/sync`. To accept the loss of commits, run the `primacy failover --candidate` that `list` prints.",
    }
    RaceWatchdog = "race.watchdog" {
        condition: "With `watchdog.mode: required`, a member races for the leader lock only if it can use its watchdog device.",
        reason: "Without the device, a frozen agent could not be fenced as the configuration demands.",
        remedy: "Load the kernel module of the watchdog, let the agent's user write to the device, or change `watchdog.mode`.",
    }
    RaceFence = "race.fence" {
        condition: "With `fencing.mode: required`, a member races for the leader lock only if its fence process runs.",
        reason: "Without the fence, PostgreSQL could accept writes after the lease of a killed or frozen agent has expired.",
        remedy: "The log of the agent states why the fence does not start. Otherwise change `fencing.mode`.",
    }
    RaceFailsafe = "race.failsafe" {
        condition: "A member does not take the leader lock while a leader may rely on failsafe promises that this member does not know: \
                    it is not in `/failsafe`, or its agent started less than `ttl` ago.",
        reason: "In failsafe mode a leader keeps accepting writes without the store, because the members promised not to replace it.",
        remedy: "Start the members that are in `/failsafe`, or restore their connection. If `failsafe_mode` is not set, the wait ends after 90 s.",
    }
    RaceAheadButSilent = "race.ahead-but-silent" {
        condition: "A replica leaves the leader lock for one `ttl` to a standby that does not respond and whose last published WAL position \
                    is later.",
        reason: "The standby may be alive and only unreachable from here. It would lose fewer commits.",
        remedy: "Start the named standby, or restore its connection.",
    }
    RaceBetterSlots = "race.better-slots" {
        condition: "A member whose replication slots are incomplete leaves the leader lock for three seconds to a member with the same WAL \
                    position.",
        reason: "Consumers of the slots would miss changes if this member led.",
        remedy: "None. Slots become complete while the member follows a primary.",
    }
    RaceRecoveredStore = "race.recovered-store" {
        condition: "After `store recover`, `store restore`, or an abandoned restore or move of the store, only a running primary or the \
                    candidate of a failover takes or keeps the leader lock.",
        reason: "The keys may be older than the last failover, so they can name members that are missing commits.",
        remedy: "Start all remaining members, and run the failover that `primacy list` names.",
    }
    RaceUnconfirmedLock = "race.unconfirmed-lock" {
        condition: "A standby that finds the leader key in its name, without the result of a race, releases the key and races again.",
        reason: "The response to its request was lost, or the store was restored from a backup. Other members may have led since.",
        remedy: "None.",
    }

    SealSilence = "seal.silence" {
        condition: "A synchronous standby refuses the WAL of a leader that has sent neither a response nor WAL for `primary_silence_timeout`, \
                    if more than half of the other members confirm the silence.",
        reason: "The leader then acknowledges no commit that the standbys lack, so they can replace it before its lease has expired.",
        remedy: "None. If healthy leaders are replaced, raise `primary_silence_timeout` above the longest pause of the network or the \
                 hypervisor.",
    }
    SealReplay = "seal.replay" {
        condition: "A standby replaces a silent leader before its lease has expired only when it has nearly replayed its WAL.",
        reason: "It could accept no writes before that. Replay continues while it waits, and the leader may return.",
        remedy: "Remove the cause of the replay lag, which is usually the standby's disk.",
    }
    SealClosed = "seal.closed" {
        condition: "Standbys replace a silent leader before its lease has expired only in synchronous mode, outside of a pause, and if \
                    every member supports it.",
        reason: "Otherwise the old leader could acknowledge commits that the new one lacks.",
        remedy: "`primary_silence_timeout` describes the requirements. A member with Patroni, or with `synchronous_commit: off`, does not \
                 meet them. Neither does a subscription, role, or database with that setting: `primacy check` names it.",
    }
    SealUnconfirmed = "seal.unconfirmed" {
        condition: "More than half of the members except the leader must confirm its silence, enough synchronous standbys among them. \
                    No member may have contact with the leader.",
        reason: "A member with a bad connection must not replace a healthy leader.",
        remedy: "Check the network between this member and the leader.",
    }
    SealIneligible = "seal.ineligible" {
        condition: "A member that cannot be promoted does not replace a silent leader.",
        reason: "Its takeover would leave the cluster without a primary.",
        remedy: "`primacy why` prints the reason. `primacy explain` explains the rule behind it.",
    }
    SealCount = "seal.count" {
        condition: "A standby replaces a silent leader only after one more standby than the `quorum` in `/sync` has refused its WAL, \
                    itself included. Only standbys that have streamed from this leader since their server started count.",
        reason: "Every group of that many standbys contains one that has all acknowledged commits.",
        remedy: "Start the other synchronous standbys. Otherwise the failover waits for the lease.",
    }
    SealPreference = "seal.preference" {
        condition: "The standby with the longest WAL replaces a silent leader. Others wait for 600 ms, or for 1.5 s if they lack some of its WAL.",
        reason: "It needs no WAL from another member, and two attempts at the same time would delay the failover.",
        remedy: "None. Of standbys with the same WAL position, the one with the highest `failover_priority` acts first.",
    }
    SealCopy = "seal.copy" {
        condition: "Before it replaces a silent leader, a standby copies the WAL of a member that has received more. It tries for a second.",
        reason: "That member would otherwise diverge from the new primary.",
        remedy: "None. If the copy fails, check that the standbys accept replication connections from each other.",
    }
    SealFollower = "seal.follower" {
        condition: "The asynchronous standbys refuse the WAL of a silent leader too. The takeover waits up to 1.5 s until one member has done so.",
        reason: "A leader that wakes sends its last WAL to every standby that is still connected. That standby could not follow the new primary.",
        remedy: "None. If the wait is long, check the load of that member and the network to its REST API.",
    }
    SealTakeover = "seal.takeover" {
        condition: "The new leader replaces the leader key and `/sync` in one transaction, if no member has changed them or `/config`.",
        reason: "The old leader can only continue without the standbys after it has changed `/sync`. The first write wins.",
        remedy: "None. The old leader returns as a replica.",
    }
    SealEnd = "seal.end" {
        condition: "A standby that refuses WAL writes `/sync` again if the leader responds, after 3 s without a new leader, or in a standby cluster.",
        reason: "Only a later version of `/sync` proves that no delayed takeover can apply.",
        remedy: "None. `primacy why` prints why no member took over.",
    }
    SealDeposed = "seal.deposed" {
        condition: "On Kubernetes, a leader gives up the leader key if another member has named itself the leader in `/sync`.",
        reason: "This store changes one key after the other, so the rest of the takeover may still arrive.",
        remedy: "None. A leader race follows if the takeover is not completed.",
    }
    SwitchoverCandidates = "switchover.candidates" {
        condition: "A leader gives up the lock only if there is a candidate.",
        reason: "Otherwise the cluster would have no primary.",
        remedy: "Start a replica that may lead, remove its `nofailover` tag, or name another candidate.",
    }
    SwitchoverVotes = "switchover.votes" {
        condition: "In quorum mode, a leader gives up the lock only if enough members in `/sync` can take over.",
        reason: "With fewer of them, none could win the leader race.",
        remedy: "Start more of the members in `/sync`, or name a candidate.",
    }
    SwitchoverPeerUnreachable = "switchover.peer-unreachable" {
        condition: "A member that does not respond is no candidate for a takeover.",
        reason: "It might never take the lock.",
        remedy: "Start the member, or check whether this one can connect to its REST API at `restapi.connect_address`.",
    }
    SwitchoverPeerIneligible = "switchover.peer-ineligible" {
        condition: "A member that may not be promoted is no candidate for a takeover: it has the `nofailover` tag, or no watchdog although \
                    its configuration requires one.",
        reason: "It would not take the lock.",
        remedy: "Remove the tag or make the watchdog device available, or name another candidate.",
    }
    SwitchoverLag = "switchover.lag" {
        condition: "A member is a candidate for a takeover only if it is at most `maximum_lag_on_failover` bytes behind the leader.",
        reason: "A member that is far behind takes long to catch up, or loses commits if the leader fails meanwhile.",
        remedy: "Wait until the member has caught up; `primacy list` shows its lag.",
    }
    SwitchoverTimeline = "switchover.timeline" {
        condition: "A member is a candidate for a takeover only if it is on the leader's timeline.",
        reason: "A member on an older timeline does not have the leader's WAL, however late its position is.",
        remedy: "Check why the member does not follow the leader: `primacy why MEMBER`.",
    }
    SwitchoverPosition = "switchover.position" {
        condition: "While a leader shuts down, a member is a candidate only once it has received the shutdown checkpoint, or the \
                    last commit after an unclean stop. If the successor of a switchover lacks it, the former leader leads again.",
        reason: "A member that has it has all commits.",
        remedy: "Repair the member's replication, and repeat the switchover. `primacy failover` accepts the loss of commits.",
    }
    SwitchoverWithdrawn = "switchover.withdrawn" {
        condition: "A switchover whose request is removed or replaced ends if PostgreSQL has not received its stop signal. Otherwise the leader \
                    writes the request again, and hands the lock over.",
        reason: "After the stop, the handover is the fastest way to a primary.",
        remedy: "If the switchover was not wanted, switch back.",
    }
    SwitchoverInvalid = "switchover.invalid" {
        condition: "The leader removes a switchover or failover request that cannot be carried out.",
        reason: "The request would otherwise take effect later and unexpectedly.",
        remedy: "Correct the cause that the reason states, and repeat the request.",
    }
    SwitchoverStaleSchedule = "switchover.stale-schedule" {
        condition: "A switchover is removed if its leader is lost before it has handed over.",
        reason: "Its candidate has no priority in a failover, and members that run Patroni would wait for it.",
        remedy: "Schedule the switchover again if it is still needed.",
    }
    SwitchoverNotResponding = "switchover.not-responding" {
        condition: "A switchover waits while the leader's PostgreSQL server does not respond. A failover does not wait.",
        reason: "The server could not shut down cleanly.",
        remedy: "To replace the leader at once, run `primacy failover --candidate MEMBER`.",
    }
    SwitchoverCatchUp = "switchover.catch-up" {
        condition: "The primary stops for a switchover when the candidate has read the request, confirms WAL, has no failsafe promise, and has replayed its WAL \
                    or comes no closer. It gives up if the candidate does not read the request, confirms nothing, or would exceed `--max-downtime`.",
        reason: "After the stop, clients would wait for the same things.",
        remedy: "`primacy flush CLUSTER switchover` cancels the request. `primacy failover --candidate MEMBER` does not wait.",
    }
    SwitchoverChosen = "switchover.chosen" {
        condition: "The candidate that an operator or the former leader chose takes the free leader lock.",
        reason: "The operator's choice comes before the race. In quorum mode, the candidate of a switchover still needs the votes.",
        remedy: "None.",
    }
    SwitchoverOtherChosen = "switchover.other-chosen" {
        condition: "A member leaves the free leader lock to the candidate that an operator or the former leader chose.",
        reason: "The operator's choice comes before the race.",
        remedy: "If the candidate does not take the lock, `primacy why` prints its reason.",
    }
    SwitchoverChosenUnavailable = "switchover.chosen-unavailable" {
        condition: "If the chosen candidate cannot take over, or leaves the lock free for 5 s after a handover, all members race \
                    for the leader lock.",
        reason: "The cluster must not stay without a primary.",
        remedy: "None. To move the leadership later, run `primacy switchover`.",
    }
    SwitchoverNoCandidate = "switchover.no-candidate" {
        condition: "In a paused cluster, a switchover takes effect only if it names a candidate.",
        reason: "Replicas do not race during a pause.",
        remedy: "Repeat the request with a candidate.",
    }
    SwitchoverResumed = "switchover.resumed" {
        condition: "An agent that starts with the leader lock continues the stop of PostgreSQL, if a switchover is due and the primary is \
                    already shutting down.",
        reason: "Otherwise the shutdown could wait a minute for a failed standby, and no member would accept writes meanwhile.",
        remedy: "Find out why the previous agent has ended. The switchover needs no further step.",
    }
    SwitchoverHandedOver = "switchover.handed-over" {
        condition: "The former leader takes the lock back after a switchover only if no other member can lead, or none has taken \
                    the lock for 10 s.",
        reason: "The operator wants the leadership to move, and the cluster must not stay without a primary.",
        remedy: "If the former leader leads again, the other rules of the same decision state why no other member could.",
    }

    LeaseExpired = "lease.expired" {
        condition: "PostgreSQL is killed if the leader lease was not renewed until shortly before it expires.",
        reason: "Another member may lead once the lease has expired.",
        remedy: "Check the connection to the store, and whether the host was suspended or overloaded.",
    }
    LeaseLost = "lease.lost" {
        condition: "PostgreSQL is killed if the store reports that the leader key no longer belongs to this member.",
        reason: "Another member may lead already.",
        remedy: "Check whether the key was deleted by hand, and whether the store or this host was out of service for longer than `ttl`.",
    }
    LeaseNotRenewed = "lease.not-renewed" {
        condition: "A primary is demoted if its leader lease could not be renewed for `retry_timeout`, even if the store can be read. \
                    Without failsafe mode, it continues while more than twice that time is left of the lease, unless its watchdog device \
                    would expire first.",
        reason: "PostgreSQL needs the rest of the lease for a clean shutdown.",
        remedy: "Check whether the store accepts writes: it may have lost its majority, or have a full disk.",
    }
    LeaseStoreUnreachable = "lease.store-unreachable" {
        condition: "A primary that cannot reach the store for `retry_timeout` is demoted, unless all members promised in failsafe mode not \
                    to replace it. Without failsafe mode, it continues while more than twice that time is left of the lease, unless its \
                    watchdog device would expire first.",
        reason: "Other members may reach the store and elect a new primary.",
        remedy: "Restore the connection to the store. With `failsafe_mode: true`, the primary continues if it reaches all members.",
    }
    LeaseHolds = "lease.holds" {
        condition: "A primary that cannot read the store continues while its leader lease holds.",
        reason: "No other member can take the lock before the lease expires.",
        remedy: "Check the connection to the store.",
    }
    LeaseAdopt = "lease.adopt" {
        condition: "An agent that finds the leader key in its member's name takes over the lease.",
        reason: "The agent was restarted, and PostgreSQL continued to run.",
        remedy: "None.",
    }
    LeaseUnconfirmed = "lease.unconfirmed" {
        condition: "The owner of the leader key does nothing as the leader before the store has confirmed its lease.",
        reason: "The lease may have expired already.",
        remedy: "If this lasts, check the connection to the store.",
    }

    LeaderAwaitsStandby = "leader.awaits-standby" {
        condition: "After a start of its agent, the last primary waits up to 10 s for the position of a synchronous standby.",
        reason: "If the host has returned to a snapshot together with the store, only a standby can show that.",
        remedy: "None.",
    }
    LeaderPromote = "leader.promote" {
        condition: "A replica that holds the leader lock is promoted.",
        reason: "The owner of the lock is the primary.",
        remedy: "None.",
    }
    LeaderFence = "leader.fence" {
        condition: "With `fencing.mode: required`, a leader whose fence process cannot be started gives up the lock.",
        reason: "Without the fence, PostgreSQL could accept writes after the lease of a killed or frozen agent has expired.",
        remedy: "The log of the agent states why the fence does not start. Otherwise change `fencing.mode`.",
    }
    LeaderFenceInactive = "leader.fence-inactive" {
        condition: "With `fencing.mode: required`, a replica is promoted only after the fence has received the deadline of the lease.",
        reason: "The primary is fenced from its first moment.",
        remedy: "None: this takes milliseconds.",
    }
    LeaderWatchdog = "leader.watchdog" {
        condition: "With `watchdog.mode: required`, a leader that cannot use its watchdog device gives up the lock.",
        reason: "Without the device, a frozen agent could not be fenced as the configuration demands.",
        remedy: "Load the kernel module of the watchdog, let the agent's user write to the device, or change `watchdog.mode`.",
    }
    LeaderWatchdogInactive = "leader.watchdog-inactive" {
        condition: "The watchdog device is activated before PostgreSQL is promoted. If the lease ends too soon for it, its renewal comes \
                    first.",
        reason: "The device must reset a frozen host before another member leads.",
        remedy: "None.",
    }
    LeaderPromotionFailed = "leader.promotion-failed" {
        condition: "A replica gives up the leader lock if another member can lead, and its promotion has failed three times, or its \
                    server fails each new session with a system error.",
        reason: "The cause may be on this host only.",
        remedy: "Correct what PostgreSQL's log names.",
    }
    LeaderPrePromoteFailed = "leader.pre-promote-failed" {
        condition: "A replica gives up the leader lock for one `ttl` if its `pre_promote` script fails.",
        reason: "The script forbids the promotion, and another member gets the opportunity to lead.",
        remedy: "Correct the cause. The log of the agent shows how the script ended.",
    }
    LeaderSyncChanged = "leader.sync-changed" {
        condition: "A replica that holds the leader lock is promoted only if `/sync` is still what the race was decided by, or names it.",
        reason: "If `/sync` has changed, another member led meanwhile and may have acknowledged commits that this one lacks.",
        remedy: "None: the lock is released, and the race is repeated.",
    }
    LeaderWalShrunk = "leader.wal-shrunk" {
        condition: "A replica that holds the leader lock is not promoted if it has less WAL than in the leader race, and lags by more \
                    than `maximum_lag_on_failover`.",
        reason: "PostgreSQL has restarted since the race, and may no longer be able to replay all that it had received.",
        remedy: "None: the lock is released, and the race is repeated.",
    }
    LeaderCheckpoint = "leader.checkpoint" {
        condition: "A new primary writes a checkpoint soon after its promotion.",
        reason: "`pg_rewind` reads the timeline from the control file, which only a checkpoint updates.",
        remedy: "None.",
    }
    LeaderPaused = "leader.paused" {
        condition: "In a paused cluster, a lock owner that is not a primary releases the lock, unless an operator chose it.",
        reason: "Nothing is promoted automatically during a pause.",
        remedy: "If `primacy list` names an operation, finish it. Otherwise run `primacy resume`, or choose a new leader with `primacy failover --candidate MEMBER`.",
    }
    LeaderPromotionWithoutLock = "leader.promotion-without-lock" {
        condition: "A server that is being promoted without the leader lock is stopped, even in a paused cluster.",
        reason: "When the promotion ends, it would accept writes while another member may lead.",
        remedy: "None: the server is started again as a standby.",
    }

    DemotionOffline = "demotion.offline" {
        condition: "A primary that was demoted because it lost the store starts again read-only, without an upstream.",
        reason: "The leader is unknown, and the data can still be read.",
        remedy: "Restore the connection to the store.",
    }
    DemotionEarlyRelease = "demotion.early-release" {
        condition: "A leader that shuts down releases the lock as soon as a candidate has received the shutdown checkpoint.",
        reason: "The candidate has all commits. It need not wait until the last WAL files are archived.",
        remedy: "None.",
    }
    DemotionRelease = "demotion.release" {
        condition: "A leader that shuts down releases the lock after PostgreSQL has stopped.",
        reason: "Before that, it may still accept writes.",
        remedy: "None.",
    }
    DemotionHoldBack = "demotion.hold-back" {
        condition: "After a demotion, the former leader does not race for the lock for two seconds.",
        reason: "The other members get the opportunity to lead.",
        remedy: "None.",
    }

    FollowPaused = "follow.paused" {
        condition: "In a paused cluster, a primary without the leader lock continues to run, unless the agent has suspended it.",
        reason: "A pause leaves PostgreSQL as the operator set it up.",
        remedy: "Decide which primary to keep, and stop the other one before `primacy resume`.",
    }
    FollowDemote = "follow.demote" {
        condition: "A primary is demoted as soon as another member holds the leader lock.",
        reason: "Two primaries would accept conflicting writes.",
        remedy: "None: the member compares its WAL with the new leader's and follows it.",
    }
    FollowReconnect = "follow.reconnect" {
        condition: "A standby without a connection to its upstream connects again as soon as the upstream runs. A login that \
                    takes `retry_timeout` is ended first.",
        reason: "PostgreSQL alone would wait for `wal_retrieve_retry_interval`, or two hours for a host that was reset. Commits would \
                 wait for the standby.",
        remedy: "If the connection fails each time, PostgreSQL's log on the standby contains the reason.",
    }
    FollowOpening = "follow.opening" {
        condition: "A standby that accepts no connections yet is compared with the leader by its files, and gets its upstream.",
        reason: "It may need WAL first: the end of a base backup, or of a transaction with more than 64 subtransactions.",
        remedy: "If this lasts, end such a transaction on the primary. PostgreSQL's log on the standby shows what it waits for.",
    }
    FollowUpstream = "follow.upstream" {
        condition: "A standby streams from the leader, or from the member in its `replicatefrom` tag once that member streams on the leader's timeline.",
        reason: "The upstream has changed, or PostgreSQL was restarted.",
        remedy: "None.",
    }
    FollowRestart = "follow.restart" {
        condition: "A standby restarts if PostgreSQL cannot change its upstream while it runs.",
        reason: "PostgreSQL 12 reads `primary_conninfo`, and PostgreSQL 13 `restore_command`, only when it starts. So does every \
                 version with the fixed timeline that avoids a foreign one in the archive.",
        remedy: "None.",
    }
    FollowResumeReplay = "follow.resume-replay" {
        condition: "The replay of a standby is resumed if it is paused while the cluster is not.",
        reason: "A standby with paused replay falls behind and delays a failover.",
        remedy: "To keep the replay paused, pause the cluster first with `primacy pause`.",
    }
    FollowParameters = "follow.parameters" {
        condition: "Standbys restart one after the other if their primary has higher values of parameters that they need as high, such as \
                    `max_connections`.",
        reason: "PostgreSQL pauses their replay at the same record. If all restarted at once, no server could be read.",
        remedy: "None.",
    }

    DivergenceCompare = "divergence.compare" {
        condition: "Before a member follows a new leader, its WAL is compared with the leader's. A former primary has no upstream and no \
                    `restore_command`, serves no reads, and is no candidate until the content of its WAL has matched.",
        reason: "PostgreSQL would stream WAL that does not fit, if only its position and the number of its timeline match.",
        remedy: "If this lasts, check whether this member can open a replication connection to the leader. The log of the agent states \
                 the error. If neither the leader nor the archive has the WAL any more, run `primacy reinit` for this member.",
    }
    DivergenceWaitPromotion = "divergence.wait-promotion" {
        condition: "A member compares its WAL with a new leader's only after the leader was promoted.",
        reason: "The position at which the new timeline begins is not known before.",
        remedy: "If this lasts, look for the cause on the leader: `primacy why MEMBER`.",
    }
    DivergenceWaitReceiver = "divergence.wait-receiver" {
        condition: "A member compares its WAL only after the stream from its former upstream has ended.",
        reason: "WAL that arrives during the comparison would not be compared.",
        remedy: "None.",
    }
    DivergenceStartFirst = "divergence.start-first" {
        condition: "If a stopped member cannot be compared with the leader, it starts without an upstream and is compared while it runs.",
        reason: "The control file does not show where the WAL ends.",
        remedy: "None.",
    }
    DivergenceCrashRecovery = "divergence.crash-recovery" {
        condition: "A diverged standby that crashed completes its recovery before `pg_rewind` runs.",
        reason: "`pg_rewind` requires a server that was shut down cleanly.",
        remedy: "None.",
    }
    DivergenceWaitCheckpoint = "divergence.wait-checkpoint" {
        condition: "A diverged member waits for the leader's first checkpoint before `pg_rewind` runs.",
        reason: "Without it, `pg_rewind` would read the old timeline and repair nothing.",
        remedy: "If this lasts, run `CHECKPOINT` on the leader.",
    }
    DivergenceRewind = "divergence.rewind" {
        condition: "A member whose WAL has diverged from the leader's is repaired with `pg_rewind`.",
        reason: "Transactions that the leader does not have must be removed before the member can follow it.",
        remedy: "None.",
    }
    DivergenceOtherSystem = "divergence.other-system" {
        condition: "A member is never rewound or copied again automatically from a server with another system identifier.",
        reason: "That server was upgraded, was initialized again, or is the wrong one. This member may have the last copy of its own system.",
        remedy: "Correct `standby_cluster.host`. If the upstream was replaced on purpose, create this cluster again from it.",
    }
    DivergenceNewerCopy = "divergence.newer-copy" {
        condition: "A member is never rewound or copied again automatically if the leader itself wrote the WAL that it lacks, unless an \
                    operator has chosen that leader's data.",
        reason: "The leader's disk has lost acknowledged commits, and this member may have their last copy.",
        remedy: "Save the rows that you need from this member, then run `primacy reinit` for it. Or stop the leader's agent, and run \
                 `primacy failover --candidate` with this member.",
    }
    DivergenceRewindFailed = "divergence.rewind-failed" {
        condition: "After `pg_rewind` failed, a member is copied again only if `remove_data_directory_on_rewind_failure` or \
                    `remove_data_directory_on_diverged_timelines` is on.",
        reason: "Data is deleted only if the configuration or an operator demands it.",
        remedy: "Check the log of the agent for the cause. `pg_rewind` runs again after a change of the member's file, or of \
                 `postgresql.rewind` or `restore_command`. Otherwise run `primacy reinit` for this member.",
    }
    DivergenceRewindInterrupted = "divergence.rewind-interrupted" {
        condition: "A data directory in which `pg_rewind` was interrupted is neither started nor rewound again.",
        reason: "PostgreSQL cannot recover such a directory.",
        remedy: "Run `primacy reinit` for this member.",
    }
    DivergenceReinitialize = "divergence.reinitialize" {
        condition: "With `remove_data_directory_on_diverged_timelines`, a diverged member is copied again if `pg_rewind` cannot be used.",
        reason: "The configuration demands it.",
        remedy: "None. `pg_rewind` is faster: it needs `use_pg_rewind`, and `wal_log_hints` or data checksums.",
    }
    DivergenceUnrepairable = "divergence.unrepairable" {
        condition: "A diverged member that cannot be repaired automatically runs without an upstream and is no candidate.",
        reason: "Data is deleted only if the configuration or an operator demands it.",
        remedy: "Run `primacy reinit` for this member. To repair it automatically next time, turn on `use_pg_rewind`, and `wal_log_hints` or \
                 data checksums.",
    }

    StartFailover = "start.failover" {
        condition: "With `primary_start_timeout: 0`, or if an operator requests a failover, a leader whose PostgreSQL server crashed hands \
                    over if another member can lead.",
        reason: "The configuration or the operator prefers a failover to crash recovery.",
        remedy: "To restart a crashed primary instead, raise `primary_start_timeout`.",
    }
    StartLongRecovery = "start.long-recovery" {
        condition: "In synchronous mode and without `primary_start_timeout`, a leader whose PostgreSQL server crashed hands over if that \
                    saves the replay of 128 MB of WAL, `pg_rewind` can repair it, and the last promotion is ten minutes old.",
        reason: "A synchronous standby has every acknowledged commit, and its promotion takes less time than a long crash recovery.",
        remedy: "To always restart a crashed primary, set `primary_start_timeout`.",
    }
    StartControlFile = "start.control-file" {
        condition: "PostgreSQL is not started while its control file cannot be read.",
        reason: "The control file states how the server was stopped, and what it needs before it starts.",
        remedy: "Check whether `pg_controldata` works, the permissions of the data directory, and the disk.",
    }
    StartResetWal = "start.reset-wal" {
        condition: "Data that was shut down with `wal_level = minimal`, as `pg_resetwal` leaves it, is not started, and its member releases \
                    the lock.",
        reason: "It cannot run as a standby. As a primary, it would replace the intact copies of the other members.",
        remedy: "If another member has the data, let it lead, and run `primacy reinit` for this one. Otherwise delete `standby.signal`, and \
                 start PostgreSQL with `pg_ctl`. If it then does not lead, run the failover that `primacy list` names.",
    }
    StartRestartPrimary = "start.restart-primary" {
        condition: "A primary that crashed and still holds the leader lock is started again.",
        reason: "A short crash recovery is faster than a failover, and no recovery loses a commit.",
        remedy: "None. It may take `primary_start_timeout` before another member takes over.",
    }
    StartCrashRecovery = "start.crash-recovery" {
        condition: "A crashed primary completes its recovery in single-user mode before it becomes a standby, unless the leader has all \
                    its WAL.",
        reason: "`pg_rewind` requires a server that was shut down cleanly.",
        remedy: "None.",
    }
    StartReadOnly = "start.read-only" {
        condition: "A stopped member that holds the leader lock starts read-only and is promoted afterwards.",
        reason: "The promotion creates a new timeline, by which other members recognize the new primary.",
        remedy: "None.",
    }
    StartReplica = "start.replica" {
        condition: "A stopped member without the leader lock starts as a replica.",
        reason: "Only the owner of the lock may accept writes.",
        remedy: "None.",
    }
    StartTimeout = "start.timeout" {
        condition: "A leader that is not ready after `primary_start_timeout`, or after the timeout of a restart, hands over if another \
                    member can lead.",
        reason: "Recovery may take longer than a failover.",
        remedy: "If recovery regularly takes longer, raise `primary_start_timeout` or lower `max_wal_size`.",
    }
    StartForeign = "start.foreign" {
        condition: "If another program has started PostgreSQL with another configuration file, the agent restarts it, and a leader \
                    keeps the lock. This does not apply in a pause, or before an agent has started the data once.",
        reason: "Such a server ignores the agent's settings, so a primary would commit without its synchronous standbys.",
        remedy: "Disable the distribution's service for PostgreSQL. `primacy check` names it.",
    }
    StartForeignStop = "start.foreign-stop" {
        condition: "If another program has begun to stop PostgreSQL, the agent turns that into a fast shutdown, except in a pause.",
        reason: "A smart shutdown refuses all logins for as long as one session stays open.",
        remedy: "To stop PostgreSQL for longer, run `primacy pause` first, and use a fast shutdown.",
    }
    StartFailed = "start.failed" {
        condition: "If PostgreSQL does not start, a leader releases the lock, and the start is repeated after `loop_wait`.",
        reason: "Another member gets the opportunity to lead.",
        remedy: "The PostgreSQL log states why the server does not start.",
    }
    StartWithoutArchive = "start.without-archive" {
        condition: "If PostgreSQL exits during a failover, it is started without `restore_command`: at once if it has streamed the \
                    leader's WAL, or else after two promotions.",
        reason: "A damaged file in the archive, or a command that exits with more than 125, ends PostgreSQL in every attempt.",
        remedy: "PostgreSQL's log names the file or the command. Repair the archive, or make a new base backup.",
    }
    StartLockLost = "start.lock-lost" {
        condition: "The start or the promotion of a primary is cancelled if the leader lock is lost.",
        reason: "Only the owner of the lock may accept writes.",
        remedy: "If this happens again, check the connection to the store.",
    }

    HangNoResponse = "hang.no-response" {
        condition: "A leader whose PostgreSQL server does not respond for `primary_hang_timeout` hands over if another member can lead. \
                    Without that setting, the limit is shorter if clients certainly wait and the server is not saturated.",
        reason: "The process still exists, but clients cannot use it.",
        remedy: "Check the disks of this member, and whether the postmaster is stopped (state `T`). 0 turns this rule off.",
    }
    HangStuckStop = "hang.stuck-stop" {
        condition: "A clean shutdown is given up if the postmaster does not respond for `primary_hang_timeout`. For a failover, and \
                    if the leader's agent shuts down, the limit is `retry_timeout`.",
        reason: "The postmaster did not receive the request to stop.",
        remedy: "Check the disks of this member, and whether the postmaster is stopped (state `T`).",
    }
    HangLostSource = "hang.lost-source" {
        condition: "A copy or rewind that gets no data is cancelled if its source has left the cluster or was deposed, and another member leads.",
        reason: "The program would wait for a lost host. The next attempt uses another source.",
        remedy: "If pg_rewind had begun to write, the member needs a new copy: run `primacy reinit`, unless the agent makes one.",
    }
    HangBlockedExit = "hang.blocked-exit" {
        condition: "Nothing is started while a killed PostgreSQL server is blocked on disk I/O. If it led, another member takes over.",
        reason: "The processes cannot exit before the disk responds. They can no longer acknowledge a commit.",
        remedy: "Check the disk. If it does not recover, restart the host.",
    }

    DataMissing = "data.missing" {
        condition: "A member without a data directory does not lead, and PostgreSQL is stopped if its data directory disappears.",
        reason: "The server could not keep what it acknowledges.",
        remedy: "Check whether the file system is mounted.",
    }
    DataNotPostgresql = "data.not-postgresql" {
        condition: "The agent does not change a data directory that has files, but no `global/pg_control`.",
        reason: "The files may be the only copy of something else.",
        remedy: "Move the files away, or correct `postgresql.data_dir`. If a cluster has lost its control file, run `primacy reinit`.",
    }
    DataLostWal = "data.lost-wal" {
        condition: "A member neither leads nor votes while it has less WAL than the primary has published for it, or than it has sent to \
                    a standby.",
        reason: "Its disk has returned to an earlier state. The lock and `/sync` only show that it once had the acknowledged commits.",
        remedy: "Attach the right volume. If no member leads, start all others. `primacy list` then names the one with the most WAL, and what \
                 a failover to it loses.",
    }
    DataSystemIdentifier = "data.system-identifier" {
        condition: "A member whose data has another system identifier than the cluster does not take part.",
        reason: "The data belongs to another cluster.",
        remedy: "Point `postgresql.data_dir` to another directory, or correct `scope`.",
    }
    DataUnreadableIdentifier = "data.unreadable-identifier" {
        condition: "A member waits while the system identifier of its data cannot be read.",
        reason: "It is not known whether the data belongs to this cluster.",
        remedy: "Check whether `pg_controldata` works, and the permissions of the data directory.",
    }
    DataRepairFiles = "data.repair-files" {
        condition: "If another program changes or deletes a file that the agent has written for a running server, the agent puts its content \
                    back. Edited access rules stay. In maintenance mode, only a standby's connection to its upstream is repaired.",
        reason: "The change would otherwise end replication or archiving, at once or at the next restart. An operator may have edited \
                 `pg_hba.conf` to keep clients out.",
        remedy: "Change the settings with `primacy edit-config`, and exclude the named files from other tools.",
    }
    DataRepairKeys = "data.repair-keys" {
        condition: "Missing or damaged `/initialize` and `/config` keys are written again from what this member knows, and so is `/sync` after `store recover`.",
        reason: "Members cannot join, and the configuration cannot be changed, without these keys.",
        remedy: "Unless an operator deleted the keys, check the store.",
    }

    BootstrapNew = "bootstrap.new" {
        condition: "If there is neither data nor a cluster in the store, one member claims the creation of a new cluster.",
        reason: "Only the member whose claim succeeds runs `initdb`.",
        remedy: "None.",
    }
    BootstrapNotAllowed = "bootstrap.not-allowed" {
        condition: "A member does not create a new cluster if it has the `nofailover` tag or no `bootstrap` section.",
        reason: "A member that creates a cluster becomes its primary.",
        remedy: "Start a member that may create the cluster.",
    }
    BootstrapExistingCluster = "bootstrap.existing-cluster" {
        condition: "No new cluster is created while another member has the data of an existing one.",
        reason: "The store was emptied or replaced. A new cluster would take the place of the existing data.",
        remedy: "First check that `scope`, `namespace`, and the store's hosts are those of the other members: otherwise a failover \
                 creates a second primary. Then start the agent of the last primary. If that server is lost, run `primacy failover --candidate MEMBER`.",
    }
    BootstrapExistingData = "bootstrap.existing-data" {
        condition: "If the store knows no cluster, the last primary registers its data as the cluster.",
        reason: "This is how an existing server is taken over.",
        remedy: "None.",
    }
    BootstrapCopy = "bootstrap.copy" {
        condition: "A member without data copies the leader, or a running member with the `clonefrom` tag.",
        reason: "The member is new, or its last copy was interrupted.",
        remedy: "None.",
    }
    BootstrapWithoutSource = "bootstrap.without-source" {
        condition: "A member without data is created by a replica method with `no_leader` if there is no member to copy.",
        reason: "The method restores a backup and needs no running server.",
        remedy: "None.",
    }
    BootstrapWait = "bootstrap.wait" {
        condition: "A member without data waits until there is a member to copy.",
        reason: "Another member creates the cluster, or no member leads.",
        remedy: "If this lasts, check the other members: `primacy list` and `primacy why`.",
    }
    BootstrapRoles = "bootstrap.roles" {
        condition: "As soon as a new cluster accepts writes, its roles are created and `post_bootstrap` runs.",
        reason: "Replicas need the replication role.",
        remedy: "None.",
    }
    BootstrapPublish = "bootstrap.publish" {
        condition: "A new cluster is published in the store key by key, with the leader key last.",
        reason: "A member that sees a leader finds everything else that it needs.",
        remedy: "None.",
    }
    BootstrapFailed = "bootstrap.failed" {
        condition: "If the creation of a new cluster fails, the member gives up its claim and moves the data directory aside.",
        reason: "Another member can try, and the files remain for an examination.",
        remedy: "The log of the agent states why the creation failed.",
    }
    BootstrapOvertaken = "bootstrap.overtaken" {
        condition: "A member gives up its new cluster if another member has published one meanwhile.",
        reason: "The claim of this member has expired, and there can be only one cluster.",
        remedy: "None: the member copies the other one when it starts again.",
    }
    BootstrapInterrupted = "bootstrap.interrupted" {
        condition: "What an interrupted creation of a cluster left is moved aside, unless the cluster was already published.",
        reason: "The data looks complete, and may lack roles or databases.",
        remedy: "None. Delete the directory that ends in `.failed` when it is no longer needed.",
    }

    SyncClaim = "sync.claim" {
        condition: "A new primary first writes its own name to `/sync`.",
        reason: "From then on, members that `/sync` named before cannot take the lock by an old entry.",
        remedy: "None.",
    }
    SyncRemove = "sync.remove" {
        condition: "A standby that should not be synchronous any longer is removed from `/sync` first, and from \
                    `synchronous_standby_names` afterwards.",
        reason: "No member may be in `/sync` that lacks an acknowledged commit.",
        remedy: "The reason states why the standby was removed. It returns when that is corrected.",
    }
    SyncNames = "sync.names" {
        condition: "A new synchronous standby is added to `synchronous_standby_names` first, and to `/sync` afterwards.",
        reason: "No member may be in `/sync` that lacks an acknowledged commit.",
        remedy: "None.",
    }
    SyncConfirmed = "sync.confirmed" {
        condition: "A standby is added to `/sync` once it has confirmed all earlier commits.",
        reason: "From then on, it can take over without losing a commit.",
        remedy: "None.",
    }
    SyncOff = "sync.off" {
        condition: "When synchronous mode is turned off, `/sync` is deleted first, and `synchronous_standby_names` is reset afterwards. A standby leader also deletes `/sync`, except during a switch of sites.",
        reason: "Members in `/sync` would otherwise count as complete although commits no longer wait for them.",
        remedy: "None.",
    }
    SyncStrict = "sync.strict" {
        condition: "With `synchronous_mode_strict`, commits wait if no standby can be synchronous.",
        reason: "The configuration does not permit commits that only the primary has.",
        remedy: "Start a standby. To let commits continue without one, set `synchronous_mode_strict: false`.",
    }
    SyncBeforePromotion = "sync.before-promotion" {
        condition: "A replica writes its name to `/sync` and sets `synchronous_standby_names` before it is promoted.",
        reason: "Its first commits wait for the same standbys as those of the last primary.",
        remedy: "None.",
    }
    SyncNamesFailed = "sync.names-failed" {
        condition: "If `synchronous_standby_names` cannot be put into effect, the change is repeated later. In strict mode, the member does \
                    not lead until then; otherwise it leads without synchronous standbys.",
        reason: "Commits would not wait for the standbys in `/sync`.",
        remedy: "The log of the agent states the cause, for example an error in a configuration file of PostgreSQL.",
    }
    SyncLeave = "sync.leave" {
        condition: "A synchronous standby asks the primary to release it before a planned stop. It waits for two `loop_wait` at most.",
        reason: "Commits would otherwise wait for the stopped standby.",
        remedy: "None.",
    }
    SyncQuorum = "sync.quorum" {
        condition: "In quorum mode, `synchronous_standby_names` and `/sync` are changed one after the other, in small steps.",
        reason: "After every step, a member that wins the leader race has all acknowledged commits.",
        remedy: "None.",
    }
    SyncUnknownWrite = "sync.unknown-write" {
        condition: "`/sync` is written again if the outcome of an earlier write is unknown.",
        reason: "The earlier write could arrive late and replace what later decisions rely on.",
        remedy: "None.",
    }
    SyncNotInEffect = "sync.not-in-effect" {
        condition: "`synchronous_standby_names` is set again if some PostgreSQL processes may still use another value.",
        reason: "They could acknowledge a commit that no synchronous standby has.",
        remedy: "None.",
    }
    SyncDuplicateName = "sync.duplicate-name" {
        condition: "A standby is not synchronous while another server streams with the same `application_name`.",
        reason: "PostgreSQL cannot distinguish them, and would take the confirmation of one for that of the other.",
        remedy: "Use different member names in all clusters that replicate from each other, and different names for other receivers.",
    }

    FailsafeAsk = "failsafe.ask" {
        condition: "In failsafe mode, a primary that loses the store asks all members whether they accept it as the leader. If \
                    `failsafe_mode` is not set, it does so for up to 90 s.",
        reason: "It may continue only if no other member takes over.",
        remedy: "Restore the connection to the store.",
    }
    FailsafeAccepted = "failsafe.accepted" {
        condition: "In failsafe mode, a primary without the store continues while all members promise not to take over.",
        reason: "No other member can become the primary.",
        remedy: "Restore the connection to the store.",
    }
    FailsafeRefused = "failsafe.refused" {
        condition: "In failsafe mode, a primary without the store is demoted if one member does not respond or does not accept it.",
        reason: "That member may reach the store and become the primary, so its promise cannot be dispensed with.",
        remedy: "Restore the connection to the store, or to the member that the reason names.",
    }
    FailsafeRestored = "failsafe.restored" {
        condition: "A primary that led without the store takes its expired leader key again when the store returns.",
        reason: "All members kept their promise, so no other member led meanwhile.",
        remedy: "None.",
    }
    FailsafePromised = "failsafe.promised" {
        condition: "A member releases the leader key if it promised another leader not to take over.",
        reason: "The other leader accepts writes without the store. The key comes from an earlier request whose response was lost.",
        remedy: "None.",
    }

    SlotsChange = "slots.change" {
        condition: "Replication slots are created, advanced, and dropped so that they match the members and the configuration. The leader \
                    drops an unknown slot after `member_slots_ttl` without a consumer, and never that of a subscription's table copy. \
                    In synchronous mode, it makes declared logical slots failover slots from PostgreSQL 17 on.",
        reason: "A member that may lead keeps the WAL that others and the archive need after a failover. Its slots are slightly behind the primary's, so \
                 consumers may receive some changes twice.",
        remedy: "To keep a slot of another tool, add it to `ignore_slots` or `slots`.",
    }
    SlotsLost = "slots.lost" {
        condition: "A slot that was invalidated is reported, and created again.",
        reason: "WAL that its consumer had not received was removed, for example by `max_slot_wal_keep_size`.",
        remedy: "The consumer has a gap: copy its data again.",
    }
    SlotsCopy = "slots.copy" {
        condition: "A replica copies logical slots that it lacks from the primary, and restarts for that. For a new slot, the replicas take turns.",
        reason: "PostgreSQL cannot create such slots on a standby at the required position.",
        remedy: "None.",
    }
    SlotsCompare = "slots.compare" {
        condition: "A replica asks the primary whether its copied logical slots can be used after a failover.",
        reason: "The primary must first retain the catalog rows that the slots need.",
        remedy: "None.",
    }

    StandbyClusterDemote = "standby-cluster.demote" {
        condition: "A primary is demoted when the cluster becomes a standby cluster.",
        reason: "All members of a standby cluster follow the remote primary.",
        remedy: "To make the cluster independent again, run `primacy promote-cluster`.",
    }
    StandbyClusterSuperseded = "standby-cluster.superseded" {
        condition: "A site becomes or stays read-only if a linked site was promoted in its place, and not for a test. A site that starts asks the others first, for up to 3 s.",
        reason: "A site that was replaced may have kept running, or its hosts boot again, and clients may still reach them.",
        remedy: "If that promotion was a mistake, run `primacy promote-cluster` here. If the applications now use the other site, run `primacy demote-cluster`.",
    }
    StandbyClusterGiveUp = "standby-cluster.give-up" {
        condition: "A standby leader releases the lock before `reinit`. It also does so if its WAL has diverged, no rewind is possible now, and another member can lead, or if it has received no WAL for `ttl`, and a candidate has more.",
        reason: "The other members receive WAL only through the standby leader, and a promotion keeps only its WAL.",
        remedy: "`primacy check` shows whether the member needs `reinit`.",
    }

    PauseStopped = "pause.stopped" {
        condition: "In a paused cluster, a stopped PostgreSQL server stays stopped and gives up the leader lock.",
        reason: "A pause leaves PostgreSQL as the operator set it up.",
        remedy: "If `primacy list` names an operation, finish it. Otherwise start the server by hand, or run `primacy resume`.",
    }
    PauseStoppedByAgent = "pause.stopped-by-agent" {
        condition: "In a paused cluster, a server that the agent stopped itself is started again.",
        reason: "The agent stopped it for a switchover, `pg_rewind`, or a copy, and completes that.",
        remedy: "None.",
    }
    PauseShutdown = "pause.shutdown" {
        condition: "When an agent shuts down in a paused cluster, PostgreSQL continues to run and the leader key stays.",
        reason: "A pause is meant for work on the agents.",
        remedy: "None.",
    }
    PauseStoreUnreachable = "pause.store-unreachable" {
        condition: "In a paused cluster, a primary that cannot reach the store is not demoted.",
        reason: "No other member takes over during a pause.",
        remedy: "Restore the connection to the store before `primacy resume`.",
    }

    OperatorRestart = "operator.restart" {
        condition: "PostgreSQL is restarted because an operator or a schedule requested it.",
        reason: "The request is carried out between two other operations.",
        remedy: "None.",
    }
    OperatorReinitialize = "operator.reinitialize" {
        condition: "The data directory is replaced with a new copy because an operator requested it. Without a leader, the request waits.",
        reason: "There must be a member to copy.",
        remedy: "If the request waits, check why no member leads: `primacy why`.",
    }

    AgentShutdown = "agent.shutdown" {
        condition: "When an agent shuts down, it cancels its current operation and stops PostgreSQL.",
        reason: "Nothing would supervise the server.",
        remedy: "To keep PostgreSQL running, run `primacy pause` before.",
    }
    AgentReadOnly = "agent.read-only" {
        condition: "An agent that stops a primary leaves `standby.signal` if another member may lead.",
        reason: "A start by `pg_ctl`, or by a service of the distribution, would create a second primary.",
        remedy: "To use the server without its agent, as `pg_upgrade` does, delete the file while the server is stopped.",
    }
    AgentStopFailed = "agent.stop-failed" {
        condition: "If PostgreSQL cannot be stopped when an agent shuts down, the leader key is left to expire.",
        reason: "The server may still accept writes, so no other member may lead yet.",
        remedy: "Stop PostgreSQL by hand. Its log and the log of the agent state the cause.",
    }
    HistoryWrite = "history.write" {
        condition: "A new primary completes `/history` with its timeline. A standby leader empties it if the cluster has abandoned its timelines.",
        reason: "Former primaries recognize by it that the cluster has moved on.",
        remedy: "None.",
    }

    RestoreKept = "restore.kept" {
        condition: "Data with `recovery.signal` and a recovery target pauses at the target, and is promoted there if it wins the race.",
        reason: "A standby would replay the changes that the restore is meant to undo.",
        remedy: "If the store still has the keys from before the restore, run `primacy failover --candidate MEMBER` before you start other \
                 members. That discards the commits after the target.",
    }
    RestoreFollows = "restore.follows" {
        condition: "A restore becomes a replica if another member leads and the cluster is not paused.",
        reason: "Tools restore replicas in the same way.",
        remedy: "To return the cluster to the target, stop all other members before you start this one.",
    }

    NewStoreStandby = "new-store.standby" {
        condition: "If the store knows no earlier leader, a member whose data a standby used last does not lead by itself.",
        reason: "The store was emptied or replaced. The standby may lack commits that the last primary has.",
        remedy: "First check that `scope`, `namespace`, and the store's hosts are those of the other members: otherwise a failover \
                 creates a second primary. Then start the agent of the last primary. If that server is lost, run `primacy failover --candidate MEMBER`.",
    }
    NewStoreWait = "new-store.wait" {
        condition: "If the store knows no earlier leader, a stopped primary waits for one `ttl` before it races for the leader lock. If another program has last run its data as a primary, it waits for `loop_wait`.",
        reason: "The agent of a primary that still runs takes the lock first.",
        remedy: "None.",
    }

    UpgradePrepare = "upgrade.prepare" {
        condition: "In the phase `preparing`, each member runs a checkpoint. The leader waits for that, and for a replay lag below 16 MB.",
        reason: "Work that is done before the primary stops does not prolong the outage.",
        remedy: "None. After 15 minutes, the leader aborts the upgrade.",
    }
    UpgradeConvert = "upgrade.convert" {
        condition: "The leader writes `converting`, stops the primary, and runs `pg_upgrade` after a clean shutdown. It keeps the lock.",
        reason: "The standbys have received the shutdown checkpoint, and with it every commit.",
        remedy: "None.",
    }
    UpgradeStage = "upgrade.stage" {
        condition: "In the phase `staging`, each standby builds a new data directory from the leader's catalogs and its own table files.",
        reason: "No standby needs a new copy, and the old server serves reads meanwhile.",
        remedy: "None.",
    }
    UpgradeCommit = "upgrade.commit" {
        condition: "The leader writes `committed` when all members have staged. This is the point of no return.",
        reason: "Each member can then lead the new version with every acknowledged commit.",
        remedy: "Until then, `primacy upgrade --abort` returns to the old version.",
    }
    UpgradeAbort = "upgrade.abort" {
        condition: "Before the commit, the leader writes `aborted` after any failure or timeout. Any other lock holder writes it before its promotion.",
        reason: "The abort and the commit replace the same version of the record, so the two versions never both accept writes.",
        remedy: "Remove the cause that `primacy upgrade` prints, and run the upgrade again.",
    }
    UpgradeUndo = "upgrade.undo" {
        condition: "A member deletes the files of an upgrade that was not committed, or that it cannot continue.",
        reason: "The old data directory is complete until the new version has started in it.",
        remedy: "None.",
    }
    UpgradeExchange = "upgrade.exchange" {
        condition: "After the commit, each member stops the old server and exchanges its data directory. A lock holder releases the lock if that fails.",
        reason: "The old version must not run again.",
        remedy: "If the exchange fails before it has begun, run `primacy reinit` for this member.",
    }
    UpgradeSwitchKeys = "upgrade.switch-keys" {
        condition: "After a commit or a revert, a member rewrites `/history`, `/config`, and `/initialize` before it starts its server.",
        reason: "The timelines, the settings, and the system identifier belong to one version.",
        remedy: "None.",
    }
    UpgradeStartPrimary = "upgrade.start-primary" {
        condition: "A primary that the upgrade has stopped starts as a primary again if its member still holds the lock.",
        reason: "A start in recovery would empty the unlogged tables.",
        remedy: "None.",
    }
    UpgradeComplete = "upgrade.complete" {
        condition: "The new primary runs `after_upgrade`, collects statistics, and tests the archive. Until that succeeds, standbys do not use `restore_command`.",
        reason: "The history files of the other version would keep a standby from starting.",
        remedy: "If it fails, correct what the problem `upgrade.archive` names.",
    }
    UpgradeFinish = "upgrade.finish" {
        condition: "The leader writes `finished` when the archive works and all members run the new version. Then each member deletes its old files.",
        reason: "Nothing is deleted while a member may still need it.",
        remedy: "If a member is kept, or is lost permanently, run `primacy upgrade --finish`.",
    }
    UpgradeKeep = "upgrade.keep" {
        condition: "The member that `--keep` names stays stopped with its old data, and does not lead.",
        reason: "It is the way back to the old version.",
        remedy: "Run `primacy upgrade --finish` or `primacy upgrade --revert`.",
    }
    UpgradeRevert = "upgrade.revert" {
        condition: "After `--revert`, the kept member takes the lock as soon as no primary of the new version can accept writes.",
        reason: "Its WAL cannot be compared with that of the new version.",
        remedy: "If it waits, stop the members that have the new version, or end the pause.",
    }
    UpgradeOtherVersion = "upgrade.other-version" {
        condition: "A member whose data has another major version than the cluster keeps its server stopped, and does not lead.",
        reason: "It has missed an upgrade, or the upgrade was reverted.",
        remedy: "Run `primacy reinit` for this member.",
    }
    UpgradeUnknownOutcome = "upgrade.unknown-outcome" {
        condition: "A member that cannot read the record or its marker, or finds no outcome in the store, promotes no server and starts none with a marker.",
        reason: "Another member may run the other version.",
        remedy: "Install the release that began the upgrade, or do what the text names.",
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn ids_are_unique_and_match_the_variants() {
        let ids: BTreeSet<&str> = Rule::ALL.iter().map(|rule| rule.id()).collect();
        assert_eq!(ids.len(), Rule::ALL.len());
        for rule in Rule::ALL {
            let words = rule.id().split(['.', '-']);
            let name: String = words
                .map(|word| word[..1].to_uppercase() + &word[1..])
                .collect();
            assert_eq!(name, format!("{rule:?}"));
            assert_eq!(rule.id().matches('.').count(), 1, "{rule}");
            assert_eq!(Rule::find(rule.id()), Some(*rule));
        }
    }

    #[test]
    fn texts_are_sentences() {
        for rule in Rule::ALL {
            for text in [rule.condition(), rule.reason(), rule.remedy()] {
                let sentence = text.ends_with('.') && !text.contains("  ");
                assert!(sentence, "{rule}: {text:?}");
            }
        }
    }
}
