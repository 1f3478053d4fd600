//! Draws bursts of faults. The schedule depends only on the seed and the lease, and names roles instead of members.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use rand::RngExt;

use crate::data_loss::DataLoss;
use crate::new_timeline::STREAM_TIMEOUT;
use crate::tampering::Tampering;
use crate::twins::Twin;
use crate::verdicts::GRACE;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fault {
    /// Time from the start of the burst, or from its [`Kind::AwaitPromotion`].
    pub(crate) at: Duration,
    pub(crate) lasts: Duration,
    /// 0 is the leader. The synchronous standbys follow, then the other members. The ranks wrap around.
    pub(crate) rank: usize,
    pub(crate) kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Drops packets between the member and one other machine, or all others. 100 percent is a partition.
    Loss {
        percent: u8,
        direction: Direction,
        peer: Option<usize>,
        traffic: Traffic,
    },
    /// Drops the router's packets to the member, or to all members.
    CutRouter {
        is_total: bool,
        traffic: Traffic,
    },
    /// Drops the packets that open a connection to the member's PostgreSQL: those of the router, or also those of the other members.
    BlockConnections {
        is_total: bool,
    },
    Disk(DiskFault),
    Delay(Duration),
    Freeze(Part),
    /// Lets the processes run only for a short time after each wait, as on a starved processor.
    Throttle {
        part: Part,
        runs: Duration,
        waits: Duration,
    },
    /// Sends SIGKILL. A killed agent starts again when the fault ends.
    Kill(Part),
    /// Kills the host after cutting it off, so that no connection is reset.
    PowerOff,
    StopAgent,
    /// Drops the member's packets to the other servers. Without its walsender, the leader no longer knows how much WAL it has.
    CutStream {
        ends_walsender: bool,
    },
    /// The leader gets the request, as from the command. If it names a candidate, that is the member.
    Switchover {
        is_named: bool,
    },
    /// Lasts until its repair, and is alone in its burst.
    Tamper(Tampering),
    /// Lasts until the failover, and is alone in its burst.
    LoseData(DataLoss),
    /// Lasts until the member streams again, and is alone in its burst.
    Twin(Twin),
    /// Nearly fills the leader's current WAL file. The times of the later faults count from its end.
    FillWal,
    /// Limits the rate of all members' links.
    SlowLinks,
    /// Delays the later faults until a promotion, or until a standby receives WAL of that timeline. The new primary then has rank 0.
    AwaitPromotion {
        awaits_standby: bool,
    },
}

/// A sequence of faults that random bursts would rarely produce.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scenario {
    /// A member is promoted by hand, and rejoins
    PromotionByHand,
    /// A member's data returns to a snapshot, runs as a primary, and rejoins
    RevertedDisk,
    /// A second fault hits in the first second of a new timeline
    SecondFault,
    /// The leader's standbys get no WAL for a moment, and then its host fails
    LostCommits,
}

impl Kind {
    /// Returns whether the fault has a meaning for such a member.
    pub(crate) fn can_hit(
        self,
        is_leader: bool,
        is_patroni: bool,
        is_synchronous_mode: bool,
    ) -> bool {
        match self {
            Kind::Tamper(it) => !is_patroni && it.applies(is_leader, is_synchronous_mode),
            Kind::LoseData(_) => !is_patroni && is_leader,
            Kind::Twin(_) => !is_patroni,
            _ => true,
        }
    }

    /// Returns the fault for a member that runs Patroni. It has no fence, so without a watchdog its primary outlives a stalled agent.
    pub(crate) fn for_patroni(self) -> Self {
        match self {
            Kind::Throttle {
                part: Part::Replay, ..
            } => self,
            Kind::Freeze(_) | Kind::Throttle { .. } | Kind::Kill(Part::Agent) | Kind::Disk(_) => {
                Kind::PowerOff
            }
            _ => self,
        }
    }
}

/// A fault of the disk with the member's data, WAL, journal, and embedded store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskFault {
    Full,
    NoInodes,
    /// It ends with a reboot, which loses what was not synced.
    ReadOnly,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Both,
    Incoming,
    Outgoing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Traffic {
    All,
    Store,
    /// PostgreSQL and the REST API.
    Members,
    Postgres,
    Rest,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Agent,
    Postmaster,
    /// One child of the postmaster, by its position.
    Backend(usize),
    /// The process that replays WAL.
    Replay,
    Server,
    Host,
}

pub(crate) fn pick<T: Copy>(dice: &mut impl RngExt, choices: &[T]) -> T {
    choices[dice.random_range(0..choices.len())]
}

/// Returns one to five faults for a healthy cluster, in order. With more, the cluster would rarely have commits to lose.
pub(crate) fn burst(dice: &mut impl RngExt, ttl: Duration) -> Vec<Fault> {
    let ttl_ms = ttl.as_secs() * 1000;
    let (short, medium, long) = ((500, 2000), (2000, ttl_ms), (ttl_ms, 2 * ttl_ms));
    // Most bursts begin late, because a short lease applies only to a leader that has led for `ttl`.
    let settled = ttl + Duration::from_secs(2);
    let mut at = pick(dice, &[Duration::ZERO, settled, settled, settled]);
    let mut faults = Vec::new();
    for _ in 0..pick(dice, &[1, 2, 3, 3, 4, 4, 5]) {
        let (mut lasts, kind) = (time(dice, &[short, short, medium, long, long]), kind(dice));
        // These faults change no role, so only a long one can show that the first line of `check` is wrong.
        if matches!(kind, Kind::Disk(_) | Kind::BlockConnections { .. }) {
            lasts += GRACE * pick(dice, &[0, 1, 2]);
        }
        let mut rank = pick(dice, &[0, 0, 0, 0, 0, 0, 1, 1, 1, 2, 3, 4]);
        // Slow replay matters on a standby, and only if it lasts into the next fault.
        if let Kind::Throttle {
            part: Part::Replay, ..
        } = kind
        {
            (rank, lasts) = (rank.max(1), lasts + ttl);
        }
        faults.push(Fault {
            at,
            lasts,
            rank,
            kind,
        });
        // The next fault hits a fast failover, the expiry of the lease, or the repair after this fault.
        let after = pick(dice, &[Duration::ZERO, Duration::ZERO, ttl * 3 / 4, lasts]);
        at += after + time(dice, &[(0, 1500), (1000, 3000)]);
    }
    faults
}

/// Returns a switchover. Its candidate may have lost its stream, and either member may lose its power in the middle.
pub(crate) fn switchover(dice: &mut impl RngExt, ttl: Duration) -> Vec<Fault> {
    let rank = pick(dice, &[1, 1, 2]);
    let request = Fault {
        at: time(dice, &[(300, 1500), (1500, 5000)]),
        lasts: Duration::ZERO,
        rank,
        kind: Kind::Switchover {
            is_named: dice.random_ratio(2, 3),
        },
    };
    let cut = Fault {
        at: Duration::ZERO,
        lasts: request.at + time(dice, &[(500, 4000), (4000, 12_000)]),
        rank,
        kind: Kind::CutStream {
            ends_walsender: dice.random_ratio(2, 3),
        },
    };
    let power_off = Fault {
        at: request.at + time(dice, &[(50, 500), (500, 2000)]),
        lasts: pick(dice, &[ttl / 4, ttl * 3 / 2]),
        rank: pick(dice, &[0, 0, rank]),
        kind: Kind::PowerOff,
    };
    let faults = [
        dice.random_ratio(1, 2).then_some(cut),
        Some(request),
        dice.random_ratio(1, 5).then_some(power_off),
    ];
    faults.into_iter().flatten().collect()
}

/// Returns the loss of the leader's host, which tests the promise of `check`. The disk of a standby may have a fault by then.
pub(crate) fn loss(dice: &mut impl RngExt, ttl: Duration) -> Vec<Fault> {
    let loss = Fault {
        at: ttl + time(dice, &[(2000, 6000)]),
        lasts: ttl + 2 * GRACE,
        rank: 0,
        kind: pick(
            dice,
            &[
                Kind::PowerOff,
                Kind::Kill(Part::Host),
                Kind::Freeze(Part::Host),
            ],
        ),
    };
    let hidden = Fault {
        at: Duration::ZERO,
        lasts: loss.at + loss.lasts,
        rank: pick(dice, &[1, 1, 2]),
        kind: disk_fault(dice),
    };
    Vec::from_iter(
        dice.random_ratio(1, 3)
            .then_some(hidden)
            .into_iter()
            .chain([loss]),
    )
}

/// Returns a tampering. Its delay varies the time until the next pass of the agent.
pub(crate) fn tampering(dice: &mut impl RngExt) -> Vec<Fault> {
    vec![Fault {
        at: time(dice, &[(0, 2000)]),
        lasts: Duration::ZERO,
        rank: pick(dice, &[0, 0, 1, 2]),
        kind: Kind::Tamper(Tampering::draw(dice)),
    }]
}

/// Returns the loss of the leader's data.
pub(crate) fn data_loss(dice: &mut impl RngExt) -> Vec<Fault> {
    use DataLoss::*;
    vec![Fault {
        at: time(dice, &[(0, 2000)]),
        lasts: Duration::ZERO,
        rank: 0,
        kind: Kind::LoseData(pick(dice, &[ControlFile, UnreadableDirectory])),
    }]
}

impl Scenario {
    pub(crate) fn faults(
        self,
        dice: &mut impl RngExt,
        ttl: Duration,
        has_archive: bool,
    ) -> Vec<Fault> {
        let mut twin = |twin| {
            let rank = pick(dice, &[0, 0, 0, 1]);
            vec![fault(
                Duration::ZERO,
                Duration::ZERO,
                rank,
                Kind::Twin(twin),
            )]
        };
        match self {
            Scenario::PromotionByHand => twin(Twin::Promotion),
            Scenario::RevertedDisk => twin(Twin::RevertedDisk),
            Scenario::SecondFault => second_fault(dice, ttl, has_archive),
            Scenario::LostCommits => {
                let cut = Kind::Loss {
                    percent: 100,
                    direction: Direction::Both,
                    peer: None,
                    traffic: Traffic::Postgres,
                };
                let at = time(dice, &[(2200, 3000)]);
                vec![
                    fault(Duration::ZERO, at + ttl, 0, cut),
                    fault(at, ttl * 2, 0, Kind::Kill(Part::Host)),
                ]
            }
        }
    }
}

fn second_fault(dice: &mut impl RngExt, ttl: Duration, has_archive: bool) -> Vec<Fault> {
    let now = Duration::ZERO;
    // With an archive, a switchover would begin a new WAL file.
    let (first, lasts) = match dice.random() && !has_archive {
        true => (Kind::Switchover { is_named: false }, now),
        false => (Kind::PowerOff, ttl * 2),
    };
    let (rank, second) = pick(
        dice,
        &[
            (0, Kind::PowerOff),
            (0, Kind::Kill(Part::Host)),
            (1, Kind::Kill(Part::Postmaster)),
            (1, Kind::Kill(Part::Replay)),
            (1, Kind::Kill(Part::Host)),
            (1, Kind::StopAgent),
        ],
    );
    let awaits_standby = dice.random_ratio(3, 4);
    let second_lasts = if rank == 0 { ttl * 2 } else { ttl / 4 };
    vec![
        fault(now, now, 0, Kind::FillWal),
        fault(now, lasts + STREAM_TIMEOUT, 0, Kind::SlowLinks),
        fault(now, lasts, 0, first),
        fault(now, now, 0, Kind::AwaitPromotion { awaits_standby }),
        fault(time(dice, &[(0, 1000)]), second_lasts, rank, second),
    ]
}

fn fault(at: Duration, lasts: Duration, rank: usize, kind: Kind) -> Fault {
    Fault {
        at,
        lasts,
        rank,
        kind,
    }
}

fn disk_fault(dice: &mut impl RngExt) -> Kind {
    use DiskFault::*;
    Kind::Disk(pick(dice, &[Full, Full, NoInodes, ReadOnly]))
}

fn time(dice: &mut impl RngExt, ranges_ms: &[(u64, u64)]) -> Duration {
    let (least, most) = pick(dice, ranges_ms);
    Duration::from_millis(dice.random_range(least..most))
}

fn kind(dice: &mut impl RngExt) -> Kind {
    use {Direction::*, Part::*, Traffic::*};
    let backend = Backend(dice.random_range(0..100));
    let part = pick(dice, &[Agent, Postmaster, backend, Server, Host, Host]);
    let direction = pick(dice, &[Both, Both, Incoming, Outgoing]);
    match dice.random_range(0..52) {
        // An isolated primary still has its clients, so this fault is the most likely to lose commits.
        0..6 => Kind::Loss {
            percent: 100,
            direction,
            peer: None,
            traffic: All,
        },
        6..12 => Kind::Loss {
            percent: pick(dice, &[100, 100, 100, 60, 30, 10]),
            direction,
            peer: pick(dice, &[None, None, Some(0), Some(1)]),
            traffic: pick(dice, &[All, All, Store, Members, Postgres, Rest]),
        },
        12 | 13 => Kind::Delay(time(dice, &[(20, 150), (150, 600)])),
        14..18 => Kind::Freeze(part),
        18..22 => Kind::Kill(part),
        22 | 23 => Kind::PowerOff,
        24 => Kind::StopAgent,
        25..29 => Kind::CutRouter {
            is_total: dice.random_ratio(1, 3),
            traffic: pick(dice, &[All, All, Postgres, Rest]),
        },
        29..36 => disk_fault(dice),
        36..39 => Kind::BlockConnections {
            is_total: dice.random(),
        },
        // The clients write so little that a longer turn would replay all of it.
        39..43 => Kind::Throttle {
            part: Replay,
            runs: Duration::from_millis(1),
            waits: time(dice, &[(500, 2000), (2000, 6000)]),
        },
        43..47 => Kind::Throttle {
            part: pick(dice, &[Agent, Server, Host, Host]),
            runs: time(dice, &[(10, 60)]),
            waits: time(dice, &[(100, 400), (400, 1500)]),
        },
        _ => Kind::Switchover {
            is_named: dice.random(),
        },
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, lasts) = (self.at.as_secs_f64(), self.lasts.as_secs_f64());
        let Self { rank, kind, .. } = self;
        write!(f, "at {at:5.1} s for {lasts:4.1} s, rank {rank}: {kind:?}")
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand_chacha::ChaCha8Rng;

    use super::*;

    #[test]
    fn a_seed_determines_short_long_and_overlapping_faults() {
        let ttl = Duration::from_secs(8);
        let of = |seed| -> Vec<Fault> {
            let mut dice = ChaCha8Rng::seed_from_u64(seed);
            (0..30).flat_map(|_| burst(&mut dice, ttl)).collect()
        };
        let faults = of(1);
        assert_eq!(faults, of(1));
        assert_ne!(faults, of(2));
        assert!(faults.iter().any(|it| it.lasts < Duration::from_secs(1)));
        assert!(faults.iter().any(|it| it.lasts > ttl));
        let overlap =
            |pair: &[Fault]| pair[0].at < pair[1].at && pair[1].at < pair[0].at + pair[0].lasts;
        assert!(faults.windows(2).any(overlap));
    }
}
