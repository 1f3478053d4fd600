//! The local conditions under which a standby may not lead. The leader race and the seal both use this list.
//!
//! Lag is not in the list, because a seal ignores it. The seals prove that the candidate has every acknowledged commit, and the position
//! that a silent leader has published may include WAL that no standby confirmed.

use primacy_config::GlobalConfig;
use primacy_model::{Cluster, Lsn};

use crate::decision::Reason;
use crate::lease::fence;
use crate::rules::Rule;
use crate::server::hang;
use crate::situation::Situation;
use crate::watchdog;

/// Returns every reason why this member may not be promoted, in the order in which the race reports them.
pub(crate) fn obstacles(s: &Situation<'_>) -> impl Iterator<Item = Reason> + use<> {
    let pre_promote = s.memory.promotion.pre_promote_failure(s.now, s.global.ttl);
    [
        pre_promote.map(|ago| {
            let (ago, ttl) = (ago.as_secs_f64(), s.global.ttl.as_secs());
            (
                Rule::RacePrePromoteFailed,
                format!("pre_promote failed here {ago:.0} s ago, less than ttl {ttl} s"),
            )
        }),
        s.wal()
            .is_none()
            .then(|| (Rule::RaceNotResponding, NOT_RESPONDING.into())),
        hang::failover_limitation(s).map(|text| (Rule::RaceNotResponding, text)),
        s.local
            .tags
            .nofailover()
            .then(|| (Rule::RaceNofailover, "tagged nofailover".into())),
        s.memory.disqualification(),
        fence::failover_limitation(s).map(|text| (Rule::RaceFence, text.into())),
        watchdog::failover_limitation(s).map(|problem| {
            (
                Rule::RaceWatchdog,
                format!("watchdog.mode is required: {problem}"),
            )
        }),
    ]
    .into_iter()
    .flatten()
    .map(|(rule, text)| Reason { rule, text })
}

/// The reason of a server without a WAL position.
pub(crate) const NOT_RESPONDING: &str = "PostgreSQL does not answer yet";

/// Returns the lag of `position` if it exceeds `maximum_lag_on_failover`.
pub(crate) fn excess_lag(position: Lsn, cluster: &Cluster, global: &GlobalConfig) -> Option<u64> {
    Some(position.behind(cluster.status.optime)).filter(|lag| *lag > global.maximum_lag_on_failover)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use primacy_config::WatchdogMode;
    use primacy_model::Tags;
    use serde_json::json;

    use crate::tests::world::{NOW, POSITION, World};
    use crate::{FenceState, Forecast, Rule, Silence, Step, StoreStep, member};

    /// Returns the synchronous standby pg2 of the silent leader pg1.
    fn standby(change: fn(&mut World)) -> World {
        let world = World::of("pg2")
            .sync("pg1", &["pg2"])
            .peers(&[("pg2", Some(POSITION.0))]);
        world.with(change).with(|w| {
            for member in &mut w.cluster.members {
                member.data.seals = true;
            }
            let since = NOW - Duration::from_secs(600);
            w.memory.seal.silence = Some(Silence {
                was_renewed: false,
                leader: "pg1".into(),
                since,
                is_suspicious: true,
            });
        })
    }

    /// Returns whether pg2 would win, according to its member key and its response to `GET /patroni`.
    fn is_forecast_to_win(mut w: World) -> bool {
        let data = member::data(&w.local, &w.global, &w.memory, &w.server, None);
        let mut peers = w.peers.take().expect("reports");
        let report = peers.get_mut("pg2").expect("a report");
        report.take_if(|_| w.server.wal.is_none() || !data.hang.is_empty());
        if let Some(report) = report {
            report.tags = data.tags.clone();
            report.pre_promote_failed = w.memory.promotion.pre_promote_failed_at.is_some();
            report.watchdog_failed = w.local.watchdog.mode == WatchdogMode::Required;
        }
        w.cluster.members[1].data = data;
        !Forecast::new(&w.cluster, &w.global, &peers, None)
            .winners
            .is_empty()
    }

    #[test]
    fn each_obstacle_stops_the_race_the_seal_and_the_forecast() {
        let racing = |change| standby(change).with(|w| w.cluster.leader = None);
        let acquires = |step| matches!(step, Step::Store(StoreStep::AcquireLeader { .. }));
        assert!(acquires(racing(|_| ()).step()));
        assert!(matches!(standby(|_| ()).step(), Step::AskPulses(_)));
        assert!(is_forecast_to_win(standby(|_| ())));

        // The forecast sees only the obstacles that a member publishes.
        let check = |rule, is_published: bool, change: fn(&mut World)| {
            assert!(!acquires(racing(change).because(rule)), "{rule}");
            let step = standby(change).because(Rule::SealIneligible);
            assert!(!matches!(step, Step::AskPulses(_)), "{rule}");
            assert_eq!(is_forecast_to_win(standby(change)), !is_published, "{rule}");
        };
        check(Rule::RacePrePromoteFailed, true, |w| {
            w.memory.promotion.pre_promote_failed_at = Some(NOW)
        });
        check(Rule::RaceNotResponding, true, |w| w.server.wal = None);
        check(Rule::RaceNotResponding, true, |w| {
            w.server.probes.disk = Some(Duration::from_secs(10))
        });
        check(Rule::RaceNofailover, true, |w| {
            w.local.tags = Tags::from_json(&json!({"nofailover": true}))
        });
        check(Rule::RaceDiverged, true, |w| {
            w.memory.divergence.set_found_earlier()
        });
        check(Rule::SyncNamesFailed, true, |w| {
            w.memory.sync.names_prevent_promotion = true
        });
        check(Rule::RaceFence, false, |w| {
            (w.local.fence_required, w.memory.fence) = (true, FenceState::Failed)
        });
        check(Rule::RaceWatchdog, true, |w| {
            w.local.watchdog.mode = WatchdogMode::Required
        });
    }
}
