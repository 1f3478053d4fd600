//! Reports the lost commits that this member has saved.

use primacy_model::{LostCommits, Problem, ProblemKind, Saved};
use primacy_postgres::{Salvaged, Server};
use tokio::time::Instant;

use crate::published::StatusSnapshot;

#[derive(Default)]
pub(super) struct Salvages(Vec<Salvaged>);

impl Salvages {
    /// Reads the reports. If the disk does not respond, the known ones stay.
    pub(super) async fn update(&mut self, server: &Server, deadline: Instant) {
        if let Ok(found) = server.salvaged(deadline).await {
            self.0 = found;
        }
    }

    pub(super) fn problems(&self, status: &StatusSnapshot) -> Vec<Problem> {
        let settled = self
            .0
            .iter()
            .filter(|it| it.is_finished || status.job.is_none());
        let lost = settled.map(|it| &it.lost).filter(|it| it.may_be_missed());
        let problem = |lost: &LostCommits| {
            let remedy = match lost.saved {
                _ if lost.directory.is_none() => "",
                Saved::Rows | Saved::SomeRows if !lost.tables.is_empty() => {
                    ". Run `psql -h LEADER -f load.sql` there, take the rows that you need, and remove the directory"
                }
                _ => ". Remove the directory when you no longer need it",
            };
            let text = lost.describe(&status.name) + remedy;
            Problem::new(ProblemKind::LostCommits, &status.name, text)
        };
        lost.map(problem).collect()
    }
}
