//! The last responses of the store and the members.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use primacy_model::api::StatusDocument;
use primacy_model::routing::RouterStatus;
use primacy_model::{Cluster, JournalKind, JournalRecord, Member, MemberName, Role};
use tokio::time::Instant;

use crate::check::Incident;

/// Maximum number of journal entries that are kept, and that are requested from a member.
pub(crate) const JOURNAL_LIMIT: usize = 300;
/// Maximum time for which a member without a key is shown. A lost host must not just vanish from the table.
const ABSENCE_MAX_AGE: Duration = Duration::from_secs(1800);

#[derive(Default)]
pub struct Snapshot {
    /// The last successful read. It is outdated while `store_silence` is set.
    pub cluster: Option<Cluster>,
    pub(crate) store_silence: Option<Silence>,
    pub members: BTreeMap<MemberName, MemberStatus>,
    /// Oldest first.
    pub journal: Vec<JournalRecord>,
    /// The changes that polling has shown of members without a journal, oldest first.
    pub observations: Vec<JournalRecord>,
}

pub struct Silence {
    pub since: Timestamp,
    pub error: String,
}

pub struct MemberStatus {
    /// The last known member key.
    pub member: Member,
    pub(crate) absent_since: Option<Instant>,
    /// The response to `GET /patroni`.
    pub document: Option<StatusDocument>,
    pub(crate) lease_until: Option<Instant>,
    pub routers: Vec<RouterStatus>,
    pub silence: Option<Silence>,
}

/// The result of polling one member.
#[derive(Default)]
pub struct MemberResponse {
    pub document: Option<StatusDocument>,
    pub lease_until: Option<Instant>,
    /// New entries. `None` if the member has no journal.
    pub journal: Option<Vec<JournalRecord>>,
    pub routers: Vec<RouterStatus>,
}

impl Snapshot {
    /// Returns the cluster if the store responds.
    pub fn current_cluster(&self) -> Option<&Cluster> {
        self.cluster
            .as_ref()
            .filter(|_| self.store_silence.is_none())
    }

    pub fn incident(&self) -> Option<Incident> {
        let asked = self
            .members
            .iter()
            .filter(|(_, it)| it.silence.is_some() || it.document.is_some());
        let documents = asked.map(|(name, it)| (name, it.document.as_ref()));
        Incident::of(self.current_cluster(), &documents.collect())
            .filter(|_| self.cluster.is_some() || self.store_silence.is_some())
    }

    pub fn update_store(&mut self, read: Result<Cluster, String>) {
        let cluster = match read {
            Ok(cluster) => cluster,
            Err(error) => return prolong(&mut self.store_silence, error),
        };
        for member in &cluster.members {
            self.add_member(member);
        }
        // The leader has given up on a member whose slot it no longer retains.
        let was_retained = |cluster: &Cluster, name: &str| {
            cluster
                .absent_members()
                .any(|it| it == primacy_model::slot_name(name))
        };
        let is_forgotten = |name: &str| {
            self.cluster
                .as_ref()
                .is_some_and(|it| was_retained(it, name))
                && !was_retained(&cluster, name)
        };
        self.members.retain(|name, status| {
            cluster.member(name).is_some()
                || !is_forgotten(name)
                    && status
                        .absent_since
                        .get_or_insert_with(Instant::now)
                        .elapsed()
                        < ABSENCE_MAX_AGE
        });
        (self.cluster, self.store_silence) = (Some(cluster), None);
    }

    pub(crate) fn add_member(&mut self, member: &Member) {
        let status = self
            .members
            .entry(member.name.clone())
            .or_insert_with(|| MemberStatus {
                member: member.clone(),
                absent_since: None,
                document: None,
                lease_until: None,
                routers: Vec::new(),
                silence: None,
            });
        (status.member, status.absent_since) = (member.clone(), None);
    }

    pub fn update_member(&mut self, name: &MemberName, response: Result<MemberResponse, String>) {
        let Some(status) = self.members.get_mut(name) else {
            return;
        };
        let before = status.summary();
        let response = match response {
            Ok(response) => {
                status.silence = None;
                response
            }
            Err(error) => {
                prolong(&mut status.silence, error);
                MemberResponse::default()
            }
        };
        (status.document, status.lease_until) = (response.document, response.lease_until);
        status.routers = response.routers;
        match (response.journal, status.summary()) {
            (Some(records), _) => self.add_records(records),
            (None, summary) if summary != before => {
                let text = format!("observed: {summary}");
                self.observations
                    .push(JournalRecord::event(Timestamp::now(), name.clone(), text));
                self.observations
                    .drain(..self.observations.len().saturating_sub(JOURNAL_LIMIT));
            }
            (None, _) => {}
        }
    }

    fn add_records(&mut self, records: Vec<JournalRecord>) {
        for record in records {
            let is_idle_pass = record.kind == JournalKind::Wait && record.reasons.is_empty();
            // `since` is inclusive, so each response repeats the newest entry of the previous one.
            if !is_idle_pass && !self.journal.contains(&record) {
                self.journal.push(record);
            }
        }
        self.journal.sort_by_key(|record| record.at);
        self.journal
            .drain(..self.journal.len().saturating_sub(JOURNAL_LIMIT));
    }
}

impl MemberStatus {
    pub fn state(&self) -> String {
        let shown = self.document.as_ref().and_then(StatusDocument::shown_state);
        match self.silence {
            Some(_) => "no response".into(),
            None => shown.unwrap_or_else(|| "-".into()),
        }
    }

    pub fn is_primary(&self) -> bool {
        (self.document.as_ref()).is_some_and(|it| it.has_role(Role::Primary))
    }

    pub(super) fn role(&self) -> Option<String> {
        Some(self.document.as_ref()?.role.as_ref()?.to_string())
    }

    fn summary(&self) -> String {
        match self.role() {
            Some(role) => format!("{role}, {}", self.state()),
            None => self.state(),
        }
    }
}

fn prolong(silence: &mut Option<Silence>, error: String) {
    let since = silence.as_ref().map_or_else(Timestamp::now, |it| it.since);
    *silence = Some(Silence { since, error });
}
