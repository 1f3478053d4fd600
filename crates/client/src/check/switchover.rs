//! What only the forecast of a switchover needs: its successor, and whether that member would get all WAL.

use primacy_ha::{Forecast, guards_switchovers, stands_still};
use primacy_model::{MemberName, State};

use super::Facts;

impl Facts<'_> {
    /// Returns the members to which the leader could switch over, its own choice first.
    pub fn successors(&self, site: Option<String>) -> Vec<MemberName> {
        Forecast::successors(self.cluster, &self.global, &self.reports(), site)
    }

    /// Returns why an asynchronous leader would refuse to stop, if its server has crashed.
    pub(super) fn unfinished_recovery(&self, candidate: &MemberName) -> Option<String> {
        let leader = self.cluster.leader_member()?;
        let is_recovering = matches!(leader.data.state, Some(State::Starting | State::Crashed));
        (is_recovering && !self.cluster.sync.is_active()).then(|| {
            format!(
                "PostgreSQL on {} is starting or in crash recovery. Wait for it, or run `primacy failover --candidate {candidate}`, \
                 which loses the commits that the candidate has not received",
                leader.name
            )
        })
    }

    /// Returns why the candidate would not get the primary's last WAL, if so.
    pub(super) fn missing_stream(&self, candidate: &MemberName) -> Option<String> {
        let status = &self.of(candidate)?.status;
        let leader = self.report_of(self.cluster.leader_name()?)?;
        let report = self.report_of(candidate)?;
        let is_behind = !leader.in_recovery && report.position < leader.position;
        let is_cut_off =
            self.lacks_stream(candidate, status) || stands_still(self.cluster, candidate, &report);
        (is_behind && is_cut_off).then(|| {
            format!("{candidate} does not stream, and lacks WAL of the primary. Repair its replication, or choose another member")
        })
    }

    /// Patroni and releases before 0.6.0 rely on the shutdown, which sends all WAL only to the primary's own standbys.
    pub(super) fn is_switchover_lossless(&self, candidate: &MemberName) -> bool {
        let upstream = self
            .cluster
            .member(candidate)
            .and_then(|it| it.data.tags.replicatefrom());
        self.cluster.leader_member().is_some_and(guards_switchovers)
            || upstream.is_none_or(|it| self.cluster.is_led_by(it))
    }
}
