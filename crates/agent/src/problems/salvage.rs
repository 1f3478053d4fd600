//! Reports the lost commits that this member has saved.

use primacy_model::{LostCommits, Problem, ProblemKind, Saved, WalStatus};
use primacy_postgres::backup::Lineage;
use primacy_postgres::{Salvaged, Server, Settings};
use tokio::time::Instant;

use crate::published::StatusSnapshot;

#[derive(Default)]
pub(super) struct Salvages {
    found: Vec<Salvaged>,
    /// The timeline on which the server last ran.
    lineage: Option<Lineage>,
}

impl Salvages {
    /// Reads the reports. If the disk does not respond, the known ones stay.
    pub(super) async fn update(
        &mut self,
        server: &Server,
        status: &StatusSnapshot,
        deadline: Instant,
    ) {
        if let Ok(found) = server.salvaged(deadline).await {
            self.found = found;
        }
        let timeline = (status.observation.wal.as_ref()).and_then(WalStatus::timeline_in_use);
        if let Some(timeline) = timeline.filter(|_| !self.found.is_empty()) {
            self.lineage = Lineage::of_server(server, timeline).await.ok();
        }
    }

    pub(super) fn problems(&self, status: &StatusSnapshot, settings: &Settings) -> Vec<Problem> {
        let leader = (status.view.as_ref()).and_then(|it| it.leader_member()?.data.connection());
        let (host, port) = leader.map_or(("LEADER".into(), 5432), |it| (it.host, it.port));
        let step = match status.global.standby_cluster {
            // This cluster is read-only, and its superuser may not log in to the other site.
            Some(_) => "If a test wrote them, or a restore has discarded them, remove the directory. Otherwise copy it to the primary's host in the other site. As postgres, run `psql -f load.sql`".into(),
            None => format!("As postgres, run `{}`", settings.load_command(&host, port)),
        };
        let load = format!(
            ". {step} there, take the rows that you need, and remove the directory. If other members have one of the same name, they \
             overlap: use only the most complete"
        );
        let settled = self
            .found
            .iter()
            .filter(|it| (self.lineage.as_ref()).is_none_or(|own| !it.is_part_of(&own.history)))
            .filter(|it| it.is_finished || status.job.is_none());
        let lost = settled.map(|it| &it.lost).filter(|it| it.may_be_missed());
        let problem = |lost: &LostCommits| {
            let remedy = match lost.saved {
                _ if lost.directory.is_none() => "",
                Saved::Rows | Saved::SomeRows if !lost.tables.is_empty() => &load,
                _ => ". Remove the directory when you no longer need it",
            };
            let text = lost.describe(&status.name) + remedy;
            Problem::new(ProblemKind::LostCommits, &status.name, text)
        };
        lost.map(problem).collect()
    }
}
