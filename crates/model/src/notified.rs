//! What the cluster has told the operator through `notify.command`.
//!
//! Each member with a command publishes this record in its key, and merges those of the others. So any member can become the sender
//! without repeating a message. Members that were cut off may have sent messages too, so the latest entry about each subject wins.

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use crate::{MemberName, Problem, Severity};

/// Time for which the end of a problem is kept. A member that returns later still has the problem as open, and its end is sent again.
const ENDED_MAX_AGE: SignedDuration = SignedDuration::from_hours(24);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notified {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<NotifiedLeader>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<NotifiedProblem>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NotifiedLeader {
    /// The first field, so that the later entry is the greater one.
    pub at: Timestamp,
    pub name: MemberName,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotifiedProblem {
    pub id: String,
    pub member: String,
    pub severity: Severity,
    pub state: NotifiedState,
    pub at: Timestamp,
    /// Only the leader's regular check finds the problem, so only its verdict can show the end.
    pub needs_check: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NotifiedState {
    Open,
    /// Open again soon after its end.
    Recurring,
    Ended,
}

impl NotifiedProblem {
    pub fn is_about(&self, problem: &Problem) -> bool {
        (&self.id, &self.member) == (&problem.id, &problem.member)
    }
}

impl Notified {
    /// Takes the later entries of another record, and drops the ends that are old at `now`.
    pub fn merge(&mut self, other: &Notified, now: Timestamp) {
        self.leader = self.leader.take().max(other.leader.clone());
        for new in &other.problems {
            let mut known = self.problems.iter_mut();
            match known.find(|it| (&it.id, &it.member) == (&new.id, &new.member)) {
                Some(known) if known.at < new.at => known.clone_from(new),
                Some(_) => {}
                None => self.problems.push(new.clone()),
            }
        }
        self.problems.retain(|it| {
            it.state != NotifiedState::Ended || now.duration_since(it.at) < ENDED_MAX_AGE
        });
    }
}
