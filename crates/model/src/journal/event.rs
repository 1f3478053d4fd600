//! What a journal entry means. Programs read these facts, because the texts may change with each release.

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};

use super::{JournalKind, JournalRecord};
use crate::{LostCommits, Lsn, MemberName, ProblemKind};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum JournalEvent {
    AgentStarted,
    /// The host's clock was set. This entry has the new time.
    ClockJumped {
        by: SignedDuration,
    },
    /// A problem has begun or ended. Releases before 0.7.0 write no fields.
    Problem {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        id: Option<String>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        has_ended: bool,
    },
    /// An operator has requested a switchover or a failover.
    Requested {
        scheduled_at: Option<Timestamp>,
    },
    RequestCleared,
    /// The agent starts PostgreSQL, or its crash recovery.
    Starting,
    ServerStarted,
    ServerExited,
    StreamBegan,
    StreamEnded,
    /// `silence` is the time since the last response.
    StoreLost {
        silence: SignedDuration,
    },
    StoreFound,
    LeaderSilent {
        leader: MemberName,
        silence: SignedDuration,
    },
    LeaderResponds,
    /// The leader key is gone, together with the leader's member key.
    LeaseExpired {
        ttl: SignedDuration,
    },
    /// This primary's leader key is gone, although its lease had not run out.
    LeaderKeyRemoved,
    /// The member stops PostgreSQL, and so ends a leadership if it has one.
    Stopping {
        is_switchover: bool,
        /// How long the server has not responded.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        hung: Option<SignedDuration>,
    },
    /// A drain has ended. The routers have held their clients for `held`, and continue to do so.
    Drained {
        held: SignedDuration,
    },
    /// The last `Stopping` had no effect.
    StopPostponed,
    Releasing {
        wal_end: Option<Lsn>,
    },
    RefusingWal,
    /// `is_confirmed`: `/sync` shows that the member has each commit that has waited for a standby.
    Acquiring {
        is_confirmed: bool,
    },
    /// The same in a standby cluster, where no promotion follows.
    AcquiringAsStandby,
    /// `last_commit` is a time on the former primary's clock.
    Promoting {
        position: Lsn,
        last_commit: Option<Timestamp>,
        #[serde(default)]
        is_restore: bool,
    },
    Promoted,
    /// The primary lacks a synchronous standby for which it waits.
    CommitsWait,
    Writable,
    /// The primary has stopped, or refuses sessions. `is_planned`: the agent stops or restarts it.
    Unwritable {
        is_planned: bool,
    },
    /// The member has counted and saved the commits that the repair of its diverged data erases.
    LostCommits(Box<LostCommits>),
    /// Written by a later release.
    #[serde(other)]
    Other,
}

impl JournalRecord {
    /// Returns whether a problem of this kind begins or ends with the entry, and `None` for other entries.
    pub fn begins_problem(&self, kind: ProblemKind) -> Option<bool> {
        match self.event.as_ref()? {
            JournalEvent::Problem {
                id: Some(id),
                has_ended,
            } => (id == kind.id()).then_some(!has_ended),
            JournalEvent::Problem { .. } => (self.text.ends_with(&format!("[{}]", kind.id())))
                .then(|| !self.text.starts_with("problem ended ")),
            _ => None,
        }
    }

    /// Adds the event to an entry of a release before 0.3.0. These texts are those of the released agents, and never change.
    pub fn derive_released_event(&mut self) {
        use JournalEvent as Event;
        let (text, step) = (self.text.as_str(), self.step.as_str());
        let begins = |beginnings: &[&str]| beginnings.iter().any(|it| text.starts_with(it));
        let silence = || {
            let (leader, seconds) = text
                .strip_suffix(" s")?
                .split_once(" has not responded for ")?;
            let silence = SignedDuration::try_from_secs_f64(seconds.parse().ok()?).ok()?;
            Some(Event::LeaderSilent {
                leader: leader.into(),
                silence,
            })
        };
        self.event = Some(match self.kind {
            _ if self.event.is_some() => return,
            JournalKind::Step if step.starts_with("start: switchover") => Event::Stopping {
                is_switchover: true,
                hung: None,
            },
            JournalKind::Step
                if step.starts_with("start: demot") || step.starts_with("start: shutdown") =>
            {
                Event::Stopping {
                    is_switchover: false,
                    hung: None,
                }
            }
            JournalKind::Step if step.starts_with("release the leader") => {
                Event::Releasing { wal_end: None }
            }
            JournalKind::Step if step.starts_with("refuse WAL") => Event::RefusingWal,
            JournalKind::Step | JournalKind::Wait => return,
            _ if begins(&["the agent begins"]) => Event::AgentStarted,
            _ if begins(&["warning: ", "critical: ", "problem ended "]) => Event::Problem {
                id: None,
                has_ended: false,
            },
            _ if begins(&["PostgreSQL runs as"]) => Event::ServerStarted,
            _ if begins(&["PostgreSQL's process"]) && text.ends_with(" is gone") => {
                Event::ServerExited
            }
            _ if begins(&["WAL streams from"]) => Event::StreamBegan,
            _ if begins(&["WAL streams no longer"]) => Event::StreamEnded,
            _ if begins(&["promote: done"]) => Event::Promoted,
            _ if text == "the store does not answer" => Event::StoreLost {
                silence: SignedDuration::ZERO,
            },
            _ if text == "the store answers again" => Event::StoreFound,
            _ if text.ends_with(" request was cleared") => Event::RequestCleared,
            _ if text.ends_with(" is requested") => Event::Requested { scheduled_at: None },
            _ if let Some((_, at)) = text.split_once(" is requested for ") => Event::Requested {
                scheduled_at: Some(at.parse().unwrap_or(Timestamp::MAX)),
            },
            _ if let Some(event) = silence() => event,
            _ => return,
        });
    }
}
