//! Brings the standbys to the restored data.

use std::collections::BTreeMap;

use primacy_client::{global_config, operations};
use primacy_model::{MemberName, Timeline};
use serde_json::json;
use tokio::time::Instant;

use super::plan::{Standby, StandbyStep, next_standby_step};
use crate::Failure;
use crate::host::LocalMember;
use crate::procedures::steps::Progress;

pub(super) struct Standbys<'a> {
    local: &'a LocalMember,
    timeline: Timeline,
    began: Instant,
    copied: BTreeMap<MemberName, Instant>,
}

/// The result of one round over the standbys whose agents run.
#[derive(Default)]
pub(super) struct Round {
    pub(super) has_follower: bool,
    /// Each standby that does not follow yet, with its state.
    pub(super) late: Vec<(MemberName, String)>,
    /// A new copy has failed.
    pub(super) failure: Option<String>,
}

impl<'a> Standbys<'a> {
    pub(super) fn new(local: &'a LocalMember, timeline: Timeline) -> Self {
        Standbys {
            local,
            timeline,
            began: Instant::now(),
            copied: BTreeMap::new(),
        }
    }

    /// Requests a new copy from each standby that has stopped or cannot rewind.
    pub(super) async fn advance(&mut self, progress: &Progress) -> Result<Round, Failure> {
        let cluster = self.local.read().await?;
        let ttl = global_config(&cluster).ttl;
        let mut round = Round::default();
        let members = cluster.members.iter();
        for member in members.filter(|it| !cluster.is_led_by(&it.name) && !it.data.tags.nostream())
        {
            let name = &member.name;
            let status = self.local.status(member).await;
            let standby = Standby {
                member,
                status: &status,
                waited: self.began.elapsed(),
                copied: self.copied.get(name).map(Instant::elapsed),
            };
            match next_standby_step(&standby, self.timeline, ttl) {
                StandbyStep::Follows => {
                    round.has_follower = true;
                    continue;
                }
                StandbyStep::FollowsLater => continue,
                StandbyStep::Wait => {}
                StandbyStep::Fail(problem) => round.failure = Some(problem.to_string()),
                StandbyStep::Reinitialize => {
                    let body = json!({"from_leader": true});
                    let outcome = operations::reinitialize(&self.local.remote, member, &body).await;
                    // An agent refuses this request during a rewind.
                    if outcome.status == operations::Status::Requested {
                        progress.step(format!("{name} cannot rewind, and makes a new copy."));
                        self.copied.insert(name.clone(), Instant::now());
                    }
                }
            }
            let state = status
                .state
                .map_or("not responding".into(), |it| it.to_string());
            round.late.push((name.clone(), state));
        }
        Ok(round)
    }
}
