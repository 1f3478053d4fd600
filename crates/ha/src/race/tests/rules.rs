//! No member holds the lock.

use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::{History, Lsn, Role, Tags, Timeline, Version};
use serde_json::json;

use crate::tests::world::{NOW, POSITION, World, leader, primary_wal};
use crate::{DemotionMode, Job, PeerReport, RewindState, Rule, Step, StopReason, StoreStep};

const HERE: u64 = POSITION.0;

fn acquires(step: &Step) -> bool {
    matches!(step, Step::Store(StoreStep::AcquireLeader { .. }))
}

fn demotes(step: &Step, mode: DemotionMode) -> bool {
    matches!(step, Step::StartJob(Job::Stop { reason: StopReason::Demotion(m), .. }) if *m == mode)
}

fn as_primary(mut world: World) -> World {
    world.server.wal = Some(primary_wal());
    world.memory.role = Role::Primary;
    world
}

#[test]
fn race_pre_promote_failed_for_one_ttl() {
    let world = World::unlocked("pg2").silence();
    assert!(acquires(&world.step()));
    let failed = |ago| {
        World::unlocked("pg2").silence().with(|w| {
            w.memory.promotion.pre_promote_failed_at = Some(NOW - Duration::from_secs(ago))
        })
    };
    assert!(!acquires(&failed(29).because(Rule::RacePrePromoteFailed)));
    assert!(acquires(&failed(31).step()));
}

#[test]
fn race_not_responding_excludes_the_member() {
    let world = World::unlocked("pg2")
        .silence()
        .with(|w| w.server.wal = None);
    assert!(!acquires(&world.because(Rule::RaceNotResponding)));
}

#[test]
fn race_paused_primary_of_this_cluster_takes_the_lock() {
    let paused = |world: World| world.with(|w| w.global.pause = true);
    assert!(acquires(&paused(as_primary(World::unlocked("pg2"))).step()));
    assert!(!acquires(
        &paused(World::unlocked("pg2").silence()).because(Rule::RacePaused)
    ));
}

#[test]
fn race_current_primary_takes_the_lock_and_an_old_one_does_not() {
    assert!(acquires(
        &as_primary(World::unlocked("pg1")).because(Rule::RaceCurrentPrimary)
    ));
    let stale = as_primary(World::unlocked("pg1")).with(|w| {
        w.cluster.history = History::from_json(r#"[[1,5,"r","t","pg2"]]"#);
    });
    let step = stale.because(Rule::RaceOldPrimary);
    assert!(demotes(&step, DemotionMode::ImmediateNoLock), "{step:?}");
}

#[test]
fn race_replaced_primary_does_not_take_the_lock() {
    let world = as_primary(World::unlocked("pg1")).sync("pg2", &["pg3"]);
    let step = world.because(Rule::RaceReplacedPrimary);
    assert!(demotes(&step, DemotionMode::ImmediateNoLock), "{step:?}");
    assert!(acquires(
        &as_primary(World::unlocked("pg1"))
            .sync("pg1", &["pg2"])
            .step()
    ));
}

/// A later leader listed this member as a standby in /sync. Their timelines may have the same number.
#[test]
fn race_replaced_primary_gets_no_votes_by_positions_alone() {
    let world = |superseded_by: Option<&'static str>| {
        let mut world = World::unlocked("pg2").sync("pg1", &["pg2", "pg3"]);
        world.global.synchronous_mode = SynchronousMode::Quorum;
        world.cluster.sync.quorum = 1;
        world
            .memory
            .divergence
            .set_superseded_by(superseded_by.map(Into::into));
        world.peers(&[("pg3", Some(HERE))])
    };
    assert!(acquires(&world(None).step()));
    assert!(!acquires(
        &world(Some("pg1")).because(Rule::RaceReplacedPrimary)
    ));
}

#[test]
fn race_nofailover_excludes_the_member() {
    for tags in [json!({"nofailover": true}), json!({"failover_priority": 0})] {
        let world = World::unlocked("pg2").silence().tags(tags);
        assert!(!acquires(&world.because(Rule::RaceNofailover)));
        assert_eq!(
            world.decide().summary,
            "following a different leader because I am not allowed to promote"
        );
    }
}

#[test]
fn race_not_synchronous_excludes_the_candidate_of_a_switchover() {
    let world = World::unlocked("pg2")
        .sync("pg1", &["pg3"])
        .failover(Some("pg1"), Some("pg2"));
    assert!(!acquires(&world.because(Rule::RaceNotSynchronous)));
}

#[test]
fn race_failsafe_excludes_members_outside_the_key() {
    let world = World::unlocked("pg2").silence().with(|w| {
        w.global.failsafe_mode = true;
        w.cluster.failsafe.insert("pg1".into(), "u".into());
    });
    assert!(!acquires(&world.because(Rule::RaceFailsafe)));
    // /failsafe includes the leader that wrote it. If all its members report that they do not lead, no member does.
    let answered = |change: fn(&mut PeerReport)| {
        let mut world = World::unlocked("pg2")
            .peers(&[("pg1", Some(HERE))])
            .with(|w| {
                w.global.failsafe_mode = true;
                w.cluster.failsafe.insert("pg1".into(), "u".into());
            });
        for peer in world.peers.iter_mut().flat_map(|peers| peers.values_mut()) {
            change(peer.as_mut().expect("an answer"));
        }
        acquires(&world.step())
    };
    assert!(answered(|_| ()));
    assert!(!answered(|peer| peer.failsafe_active = true));
    assert!(!answered(|peer| peer.in_recovery = false));
}

#[test]
fn race_not_synchronous_excludes_the_member() {
    let outside = World::unlocked("pg2").silence().sync("pg1", &["pg3"]);
    assert!(!acquires(&outside.because(Rule::RaceNotSynchronous)));
    let inside = World::unlocked("pg2").silence().sync("pg1", &["pg2"]);
    assert!(acquires(&inside.step()));
    // Without a leader in /sync nothing is synchronous yet.
    let inactive = World::unlocked("pg2")
        .silence()
        .with(|w| w.global.synchronous_mode = SynchronousMode::On);
    assert!(acquires(&inactive.step()));
}

#[test]
fn race_lag_excludes_a_replica_that_is_far_behind() {
    let behind = |bytes: u64| {
        World::unlocked("pg2")
            .silence()
            .with(|w| w.cluster.status.optime = Lsn(HERE + bytes))
    };
    assert!(acquires(&behind(1_048_576).step()));
    assert!(!acquires(&behind(1_048_577).because(Rule::RaceLag)));
}

#[test]
fn race_timeline_excludes_a_replica_on_an_older_timeline() {
    let world = World::unlocked("pg2").silence().with(|w| {
        w.global.check_timeline = true;
        w.memory.last_timeline = Some(Timeline(1));
        w.cluster.history = History::from_json(r#"[[1,5,"r","t","pg3"]]"#);
    });
    assert!(!acquires(&world.because(Rule::RaceTimeline)));
}

#[test]
fn race_asks_members_whose_keys_are_gone() {
    let world = World::unlocked("pg2").with(|w| w.cluster.members.retain(|m| m.name == "pg2"));
    let Step::AskPeers(asked) = world.step() else {
        panic!("{:?}", world.step());
    };
    assert_eq!(
        asked.keys().map(|name| name.as_str()).collect::<Vec<_>>(),
        ["pg1", "pg3"]
    );
}

#[test]
fn race_peer_unreachable_is_ignored() {
    assert!(acquires(
        &World::unlocked("pg2")
            .silence()
            .because(Rule::RacePeerUnreachable)
    ));
}

#[test]
fn race_peer_is_primary_blocks_the_race() {
    let world = World::unlocked("pg2").peers(&[("pg1", None), ("pg3", Some(HERE))]);
    assert!(!acquires(&world.because(Rule::RacePeerIsPrimary)));
}

#[test]
fn race_peer_ahead_wins_unless_it_is_ineligible() {
    let ahead = World::unlocked("pg2").peers(&[("pg3", Some(HERE + 1))]);
    assert!(!acquires(&ahead.because(Rule::RacePeerAhead)));
    let unable = World::unlocked("pg2")
        .peers(&[("pg3", Some(HERE + 1))])
        .with(|w| {
            for report in w
                .peers
                .iter_mut()
                .flat_map(|peers| peers.values_mut())
                .flatten()
            {
                report.tags = Tags::from_json(&json!({"nofailover": true}));
            }
        });
    assert!(acquires(&unable.step()));
    // The former primary may be ahead by unacknowledged WAL.
    let former = World::unlocked("pg2")
        .sync("pg1", &["pg2"])
        .peers(&[("pg1", Some(HERE + 1))]);
    assert!(acquires(&former.step()));
}

#[test]
fn race_peer_priority_decides_between_equal_positions() {
    let priority = |name: &str| {
        World::unlocked("pg2")
            .peers(&[(name, Some(HERE))])
            .with(|w| {
                for report in w
                    .peers
                    .iter_mut()
                    .flat_map(|peers| peers.values_mut())
                    .flatten()
                {
                    report.tags = Tags::from_json(&json!({"failover_priority": 2}));
                }
            })
    };
    let decision = priority("pg3").decide();
    assert!(!acquires(&decision.step));
    let said =
        "pg3 has equally tolerable WAL position and priority 2, while this node has priority 1";
    assert!(
        decision.reasons.iter().any(|reason| reason.text == said),
        "{decision:#?}"
    );
    assert!(acquires(&priority("pg1").step()));
}

#[test]
fn race_votes_are_counted_in_quorum_mode() {
    let race = |answers: &[(&str, Option<u64>)], quorum: u32| {
        World::unlocked("pg2")
            .sync("pg1", &["pg2", "pg3"])
            .peers(answers)
            .with(|w| {
                w.global.synchronous_mode = SynchronousMode::Quorum;
                w.cluster.sync.quorum = quorum;
            })
    };
    assert!(acquires(&race(&[("pg3", Some(HERE))], 1).step()));
    assert!(!acquires(&race(&[], 1).because(Rule::RaceVotes)));
    assert!(!acquires(&race(&[("pg3", Some(HERE + 1))], 1).step()));
    assert!(acquires(&race(&[], 0).step()));
    let restarted = race(&[("pg3", Some(HERE - 1))], 1).with(|w| {
        for peer in w
            .peers
            .iter_mut()
            .flat_map(|peers| peers.values_mut())
            .flatten()
        {
            peer.is_replaying_local_wal = true;
        }
    });
    assert!(!acquires(&restarted.because(Rule::RaceVotes)));
    // A member that is not a voter needs one more vote.
    let outsider = World::unlocked("pg2")
        .sync("pg1", &["pg3"])
        .peers(&[("pg3", Some(HERE))]);
    let outsider = outsider.with(|w| {
        w.global.synchronous_mode = SynchronousMode::Quorum;
        w.cluster.sync.quorum = 1;
    });
    assert!(!acquires(&outsider.because(Rule::RaceVotes)));
}

/// Voters report only positions, and two members may have created timelines with the same number.
#[test]
fn race_not_compared_excludes_a_member_outside_sync() {
    let race = |standbys: &[&str], state| {
        World::unlocked("pg2")
            .sync("pg1", standbys)
            .peers(&[("pg1", Some(HERE)), ("pg3", Some(HERE))])
            .with(|w| {
                w.global.synchronous_mode = SynchronousMode::Quorum;
                w.memory.divergence.set(state);
            })
    };
    let pending = RewindState::Check { undecided: None };
    assert!(!acquires(
        &race(&[], pending).because(Rule::RaceNotCompared)
    ));
    assert!(acquires(&race(&[], RewindState::NotNeeded).step()));
    assert!(acquires(&race(&["pg2"], pending).step()));
    // No member has led since the agent started.
    let begun = |standbys: &[&str]| {
        let world = race(standbys, RewindState::Initial);
        world.with(|w| w.last_healthy.as_mut().expect("a view").leader = None)
    };
    assert!(!acquires(&begun(&[]).because(Rule::RaceNotCompared)));
    assert!(acquires(&begun(&["pg2"]).step()));
    assert!(acquires(&race(&[], RewindState::Initial).step()));
    // The member was a primary and has had no upstream since.
    let former = race(&[], RewindState::Initial).with(|w| w.memory.divergence.set_former_primary());
    assert!(!acquires(&former.because(Rule::RaceNotCompared)));
}

/// The mode was switched to `on`, and the primary is lost before it could publish that.
#[test]
fn race_votes_are_needed_while_sync_has_a_quorum() {
    let race = |answers: &[(&str, Option<u64>)]| {
        World::unlocked("pg2")
            .sync("pg1", &["pg2", "pg3"])
            .peers(answers)
            .with(|w| w.cluster.sync.quorum = 1)
    };
    assert!(!acquires(&race(&[]).because(Rule::RaceVotes)));
    assert!(acquires(&race(&[("pg3", Some(HERE))]).step()));
}

/// A restarted agent that sees only itself has no quorum.
#[test]
fn race_votes_are_missing_without_other_members() {
    let alone = |quorum| {
        World::unlocked("pg2")
            .sync("pg1", &["pg2", "pg3"])
            .with(|w| {
                w.global.synchronous_mode = SynchronousMode::Quorum;
                w.cluster.sync.quorum = quorum;
                w.cluster.members.retain(|member| *member.name == *"pg2");
                w.last_healthy = None;
            })
    };
    assert!(!acquires(&alone(1).because(Rule::RaceVotes)));
    assert!(acquires(&alone(0).step()));
}

#[test]
fn switchover_chosen_candidate_takes_the_lock() {
    let world = World::unlocked("pg2").failover(None, Some("pg2"));
    let step = world.because(Rule::SwitchoverChosen);
    assert_eq!(
        step,
        Step::Store(StoreStep::AcquireLeader {
            failover: Some((Version(9), "{}".into()))
        })
    );
}

#[test]
fn race_not_synchronous_applies_without_the_chosen_candidate() {
    let chosen = |standbys: &[&str]| {
        World::unlocked("pg2")
            .sync("pg1", standbys)
            .failover(None, Some("pg9"))
            .silence()
    };
    assert!(!acquires(
        &chosen(&["pg3"]).because(Rule::RaceNotSynchronous)
    ));
    assert!(acquires(&chosen(&["pg2"]).step()));
}

#[test]
fn switchover_other_chosen_candidate_gets_the_lock() {
    let able = World::unlocked("pg2")
        .failover(None, Some("pg3"))
        .peers(&[("pg3", Some(HERE))]);
    assert!(!acquires(&able.because(Rule::SwitchoverOtherChosen)));
    let dead = World::unlocked("pg2").failover(None, Some("pg3")).silence();
    assert!(acquires(&dead.because(Rule::SwitchoverChosenUnavailable)));
}

/// The candidate publishes `nofailover` until it has seen the request.
#[test]
fn switchover_other_chosen_candidate_may_have_diverged() {
    let request = |leader: Option<&str>, withdrawn: bool| {
        let mut world = World::unlocked("pg2")
            .failover(leader, Some("pg3"))
            .peers(&[("pg3", Some(HERE))]);
        let peers = world.peers.as_mut().unwrap();
        let tags = Tags::from_json(&json!({"nofailover": true}));
        peers.get_mut("pg3").unwrap().as_mut().unwrap().tags = tags.clone();
        let mut members = world.cluster.members.iter_mut();
        let chosen = members.find(|member| member.name == *"pg3").unwrap();
        chosen.data.tags = tags;
        chosen.data.withdrawn = withdrawn.then(|| "my WAL has diverged".into());
        world.step()
    };
    assert!(!acquires(&request(None, true)));
    assert!(acquires(&request(None, false)), "by its configuration");
    assert!(acquires(&request(Some("pg1"), true)), "a switchover");
}

/// Such a candidate never takes the lock, so the others must not wait for it.
#[test]
fn switchover_chosen_unavailable_outside_sync() {
    let request = |candidate| {
        World::unlocked("pg2")
            .sync("pg1", &["pg2"])
            .failover(Some("pg1"), Some(candidate))
            .peers(&[("pg3", Some(HERE))])
    };
    assert!(acquires(&request("pg3").step()));
    let by_hand = request("pg3").failover(None, Some("pg3"));
    assert!(!acquires(&by_hand.because(Rule::SwitchoverOtherChosen)));
}

/// The leader died before it completed the switchover, so a voter may lack commits.
#[test]
fn switchover_chosen_candidate_needs_the_votes() {
    let race = |me, answers: &[(&str, Option<u64>)]| {
        World::unlocked(me)
            .sync("pg1", &["pg2", "pg3"])
            .failover(Some("pg1"), Some("pg2"))
            .peers(answers)
            .with(|w| {
                w.global.synchronous_mode = SynchronousMode::Quorum;
                w.cluster.sync.quorum = 1;
            })
    };
    assert!(!acquires(&race("pg2", &[]).step()));
    assert!(!acquires(&race("pg2", &[("pg3", Some(HERE + 1))]).step()));
    assert!(acquires(&race("pg2", &[("pg3", Some(HERE))]).step()));
    // Nor do others leave the lock to one that is behind them.
    assert!(acquires(&race("pg3", &[("pg2", Some(HERE - 1))]).step()));
    assert!(!acquires(&race("pg3", &[("pg2", Some(HERE))]).step()));
    // Even members with a higher priority wait for the candidate.
    let preferred = race("pg2", &[("pg3", Some(HERE))]).with(|w| {
        for peer in w.peers.iter_mut().flat_map(|peers| peers.values_mut()) {
            peer.as_mut().expect("an answer").tags =
                Tags::from_json(&json!({"failover_priority": 2}));
        }
    });
    assert!(acquires(&preferred.step()));
    // After a change of mode, the earlier quorum commits still need votes.
    let switched = race("pg2", &[]).with(|w| w.global.synchronous_mode = SynchronousMode::On);
    assert!(!acquires(&switched.step()));
    // Only a failover may lose commits, also in pause.
    let paused =
        |answers: &[(&str, Option<u64>)]| race("pg2", answers).with(|w| w.global.pause = true);
    assert!(!acquires(&paused(&[]).step()));
    assert!(acquires(&paused(&[("pg3", Some(HERE))]).step()));
    let stranger = paused(&[]).sync("pg1", &["pg3"]);
    assert!(!acquires(&stranger.because(Rule::RaceNotSynchronous)));
}

/// A deposed primary may have any amount of unshared WAL, while the others continued with the next leader.
#[test]
fn race_peer_ahead_by_its_timeline() {
    let race = |mine: u32, theirs: u32, position| {
        let mut world = World::unlocked("pg2")
            .sync("pg1", &["pg2", "pg3"])
            .peers(&[("pg3", Some(position))])
            .with(|w| {
                w.global.synchronous_mode = SynchronousMode::Quorum;
                w.cluster.sync.quorum = 1;
                let wal = w.server.wal.as_mut().expect("a server");
                wal.receiver = None;
                wal.replay_timeline = Some(Timeline(mine));
            });
        for peer in world.peers.iter_mut().flat_map(|peers| peers.values_mut()) {
            peer.as_mut().expect("an answer").timeline = Timeline::known(theirs.into());
        }
        acquires(&world.step())
    };
    assert!(!race(4, 5, HERE - 1), "my WAL is longer and older");
    assert!(race(5, 4, HERE + 1), "it votes: it has nothing that I lack");
    assert!(race(5, 5, HERE - 1));
    assert!(!race(5, 5, HERE + 1));
    assert!(
        !race(5, 0, HERE + 1),
        "a member that reports no timeline is judged by its position"
    );
}

/// Another member has led since.
#[test]
fn race_votes_are_needed_by_an_earlier_primary() {
    let race = |last: &str| {
        let world = World::unlocked("pg1")
            .sync("pg1", &["pg2", "pg3"])
            .silence()
            .with(|w| {
                w.global.synchronous_mode = SynchronousMode::Quorum;
                w.cluster.sync.quorum = 1;
                w.server.wal = Some(crate::tests::world::replica_wal());
                w.memory.role = Role::Replica;
                let seen = w.last_healthy.as_mut().expect("a view");
                seen.leader = Some(leader(last));
            });
        acquires(&world.step())
    };
    assert!(race("pg1"));
    assert!(!race("pg2"));
}

/// Diverged WAL may lack acknowledged commits, regardless of its length.
#[test]
fn race_diverged_excludes_the_member() {
    for state in [RewindState::Needed, RewindState::Failed] {
        let world = World::unlocked("pg2").with(|w| w.memory.divergence.set(state));
        assert!(!acquires(&world.because(Rule::RaceDiverged)));
    }
    let earlier_agent = World::unlocked("pg2").with(|w| w.memory.divergence.set_found_earlier());
    assert!(!acquires(&earlier_agent.because(Rule::RaceDiverged)));
    // No comparison was possible, but /history shows the divergence.
    let world = || {
        World::unlocked("pg2").with(|w| {
            w.memory
                .divergence
                .set_left_history(Some((Timeline(1), Lsn(100))))
        })
    };
    assert!(!acquires(&world().because(Rule::RaceDiverged)));
    // An operator may still choose the member, which may have the last copy.
    let chosen = world()
        .failover(None, Some("pg2"))
        .with(|w| w.memory.race.is_operator_candidate = true);
    assert!(acquires(&chosen.because(Rule::SwitchoverChosen)));
}

#[test]
fn switchover_handed_over_by_the_former_leader() {
    let handed_over = World::unlocked("pg1").failover(Some("pg1"), None);
    let able = World {
        memory: Default::default(),
        ..handed_over
    }
    .with(|w| {
        w.server.wal = World::of("pg2").server.wal;
        w.memory = World::of("pg2").memory;
    });
    assert!(!acquires(
        &able
            .peers(&[("pg2", Some(HERE))])
            .because(Rule::SwitchoverHandedOver)
    ));
}

#[test]
fn race_lost_demotes_a_primary_and_a_replica_keeps_following() {
    let world = World::unlocked("pg2").peers(&[("pg3", Some(HERE + 1))]);
    assert!(matches!(world.step(), Step::WaitUntil(_)));
    let outcome = world.decide().summary;
    assert_eq!(
        outcome,
        "following a different leader because i am not the healthiest node"
    );
}

/// A request takes precedence over the rules for lag, `/failsafe`, and `/sync`.
#[test]
fn switchover_chosen_comes_before_other_rules() {
    let barred = |me: &str| {
        World::unlocked(me).failover(None, Some("pg2")).with(|w| {
            w.cluster.status.optime = Lsn(u64::MAX / 2);
            w.global.failsafe_mode = true;
            w.cluster.failsafe = [("pg1".into(), "http://pg1:8008/patroni".into())].into();
        })
    };
    let answers = [("pg1", None), ("pg2", Some(HERE)), ("pg3", Some(HERE))];
    let unanswered = barred("pg2").with(|w| w.cluster.failsafe.clear());
    assert!(acquires(&unanswered.because(Rule::SwitchoverChosen)));
    let able = World::unlocked("pg3")
        .failover(None, Some("pg2"))
        .peers(&answers);
    assert!(!acquires(&able.because(Rule::SwitchoverOtherChosen)));
    // Without a request the same member is too far behind.
    let alone = unanswered.silence().with(|w| w.cluster.failover = None);
    assert!(!acquires(&alone.because(Rule::RaceLag)));
}

#[test]
fn race_asks_only_candidates() {
    let asked = |world: World| match world.step() {
        Step::AskPeers(members) => members.keys().map(|name| name.to_string()).collect(),
        other => panic!("{other:?}"),
    };
    let names = |names: &[&str]| -> Vec<String> { names.iter().map(|it| (*it).into()).collect() };
    let more = |world: World| {
        world.with(|w| {
            // pg3 is only in the last view with a leader, and pg5 only in /failsafe.
            w.cluster.members.retain(|member| member.name != "pg3");
            w.cluster.members.push(crate::tests::world::member("pg4"));
            w.global.failsafe_mode = true;
            let known = ["pg1", "pg2", "pg5"].map(|name| (name.into(), format!("http://{name}")));
            w.cluster.failsafe = known.into();
        })
    };
    let everybody: Vec<String> = asked(more(World::unlocked("pg2")));
    assert_eq!(everybody, names(&["pg1", "pg3", "pg4", "pg5"]));
    let synchronous = World::unlocked("pg2").sync("pg1", &["pg2", "pg3"]);
    let voters: Vec<String> = asked(synchronous.with(|w| {
        w.cluster.members.push(crate::tests::world::member("pg4"));
    }));
    assert_eq!(voters, names(&["pg1", "pg3"]));
}

#[test]
fn race_peer_ineligible_is_ignored() {
    let ahead = |watchdog_failed| {
        World::unlocked("pg2")
            .peers(&[("pg1", Some(HERE)), ("pg3", Some(HERE + 8))])
            .with(|w| {
                let peers = w.peers.as_mut().unwrap();
                peers
                    .get_mut("pg3")
                    .unwrap()
                    .as_mut()
                    .unwrap()
                    .watchdog_failed = watchdog_failed;
            })
    };
    assert!(acquires(&ahead(true).because(Rule::RacePeerIneligible)));
    assert!(!acquires(&ahead(false).step()));
}

#[test]
fn race_no_peers_leaves_nothing_to_compare() {
    let alone = World::unlocked("pg2").with(|w| {
        w.cluster.members.retain(|member| *member.name == *"pg2");
        w.last_healthy = None;
    });
    assert!(acquires(&alone.because(Rule::RaceNoPeers)));
}
