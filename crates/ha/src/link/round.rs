//! Judges the responses of the other sites.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use primacy_config::GlobalConfig;
use primacy_model::link::{self, Answer, Purpose, Site, SiteReport, SiteRole};
use primacy_model::{
    Cluster, Lsn, Problem, ProblemKind, ReplicationState, WalStatus, readable_size,
};

use super::changes::unlink;
use super::lag::LagMeter;
use crate::time::Moment;

#[derive(Clone, Debug)]
pub enum Reply {
    Answer(Answer),
    /// PostgreSQL runs, and accepts no connections yet.
    Starting,
    /// PostgreSQL runs, and has refused the login.
    Refused(String),
    Failed(String),
}

/// One request to each server of the other sites. The local server has had the same role throughout.
pub struct Round<'a> {
    pub scope: &'a str,
    pub global: &'a GlobalConfig,
    pub cluster: &'a Cluster,
    pub wal: Option<&'a WalStatus>,
    pub observed_at: Moment,
    pub asked_at: Moment,
    pub wall: Timestamp,
    /// The clients that use the slots for sites, by slot.
    pub consumers: BTreeMap<String, String>,
    /// By host.
    pub replies: BTreeMap<String, Reply>,
}

/// What a member remembers between rounds, by site.
#[derive(Debug, Default)]
pub struct Contacts(BTreeMap<String, (Option<Timestamp>, LagMeter)>);

/// Returns the end of the WAL that a server has on its disk.
pub fn position(wal: &WalStatus) -> Lsn {
    match wal.is_primary() {
        true => wal.flush_lsn,
        false => wal.position(),
    }
}

impl Round<'_> {
    /// Returns the hosts to ask. The two ends of the replication reveal a site that has no record yet, or only new addresses.
    pub fn hosts(&self) -> BTreeSet<String> {
        let recorded = self.global.links.others.values().flat_map(|it| &it.hosts);
        let hosts = recorded.chain(self.consumers.values()).map(String::as_str);
        hosts
            .chain(self.global.upstream_hosts())
            .map(String::from)
            .collect()
    }

    pub(super) fn answers(&self) -> impl Iterator<Item = (&String, &Answer)> {
        self.replies.iter().filter_map(|(host, reply)| match reply {
            Reply::Answer(answer) => Some((host, answer)),
            Reply::Starting | Reply::Refused(_) | Reply::Failed(_) => None,
        })
    }

    fn answers_of(&self, name: &str) -> impl Iterator<Item = &Answer> {
        let all = self.answers().map(|it| it.1);
        all.filter(move |it| it.announcement.site.name == name)
    }

    /// Returns the answer of the site's primary, or else the one with the newest record.
    pub(super) fn best_answer(&self, name: &str) -> Option<&Answer> {
        self.answers_of(name).max_by_key(|it| {
            let (site, is_standby) = (&it.announcement.site, it.announcement.is_standby);
            (
                it.is_writable,
                site.term,
                site.revision,
                is_standby,
                it.position,
            )
        })
    }

    pub(super) fn streams(&self) -> bool {
        self.wal.and_then(WalStatus::replication_state) == Some(ReplicationState::Streaming)
    }

    pub(super) fn is_primary(&self) -> bool {
        self.wal.is_some_and(WalStatus::is_primary)
    }

    fn diverged_bytes(&self, answer: &Answer) -> Option<u64> {
        Some(answer.fork?.1.behind(position(self.wal?)))
    }

    /// Returns whether the site streams from the local server. It must use its slot, which otherwise retains WAL without limit.
    fn feeds(&self, site: &Site) -> bool {
        if self.global.use_slots {
            return self.consumers.contains_key(&link::slot(&site.name));
        }
        let senders = self.wal.iter().flat_map(|it| &it.senders);
        let streaming = senders.filter(|it| it.write_lsn.is_some());
        streaming
            .filter_map(|it| it.client_addr.as_ref())
            .any(|it| site.hosts.contains(it))
    }

    pub fn reports(&self, contacts: &mut Contacts) -> Vec<SiteReport> {
        let sites = self.global.links.others.values();
        sites.map(|it| self.report(it, contacts)).collect()
    }

    fn report(&self, site: &Site, contacts: &mut Contacts) -> SiteReport {
        let (last_contact, meter) = contacts.0.entry(site.name.clone()).or_default();
        let Some(answer) = self.best_answer(&site.name) else {
            return SiteReport {
                name: site.name.clone(),
                last_contact: *last_contact,
                problem: Some(self.silence(site)),
                ..SiteReport::default()
            };
        };
        *last_contact = Some(self.wall);
        let role = match (answer.is_writable, answer.announcement.is_standby) {
            (true, _) => SiteRole::Primary,
            (false, true) => SiteRole::Standby,
            (false, false) => SiteRole::ReadOnly,
        };
        let theirs = (self.asked_at, answer.position.1);
        let own = self.wal.map(|it| (self.observed_at, position(it)));
        let lag = own.and_then(|own| match role {
            SiteRole::Standby if self.is_primary() => {
                meter.measure(own, theirs).filter(|_| self.feeds(site))
            }
            SiteRole::Primary if !self.is_primary() => {
                meter.measure(theirs, own).filter(|_| self.streams())
            }
            _ => None,
        });
        let problem = self.conflict(site, role, answer);
        SiteReport {
            name: site.name.clone(),
            role,
            term: answer.announcement.site.term,
            purpose: answer.announcement.site.purpose,
            lag_seconds: lag.map(|it| it.as_secs()),
            last_contact: *last_contact,
            has_forked: (answer
                .fork
                .zip(self.wal.and_then(WalStatus::timeline_in_use)))
            .is_some_and(|((shared, _), own)| shared != own),
            diverged_bytes: self.diverged_bytes(answer),
            problem: problem.map(|(kind, text)| Problem::new(kind, &site.name, text)),
        }
    }

    fn silence(&self, site: &Site) -> Problem {
        let (name, scope) = (&site.name, self.scope);
        let reason = match site.hosts.first().and_then(|it| self.replies.get(it)) {
            Some(Reply::Refused(error) | Reply::Failed(error)) => error,
            Some(Reply::Starting) => "PostgreSQL is starting or stopping",
            Some(Reply::Answer(_)) | None => "its address belongs to another site",
        };
        let remedy = match self.global.upstream_site() == Some(site) {
            true => format!("If {name} is lost, run `primacy promote-cluster {scope}`"),
            false if self.global.links.own.purpose == Some(Purpose::Test) && self.is_primary() => {
                format!(
                    "{scope} was promoted for a test, and has not replicated since. If {name} is lost, and {scope} is to replace it, run \
                     `primacy promote-cluster {scope}`. To keep {scope} as a separate cluster, run `{}`",
                    unlink(scope, name)
                )
            }
            false => format!(
                "If {name} is gone permanently, run `{}`",
                unlink(scope, name)
            ),
        };
        let text = format!("the site {name} does not respond ({reason}). {remedy}");
        Problem::new(ProblemKind::SiteDisconnected, name, text)
    }

    /// Describes two writable sites. Unless one of them is being tested, only the operator knows which one the applications use.
    fn split_brain(&self, name: &str, answer: &Answer) -> String {
        let theirs = answer.fork.map(|it| it.1.behind(answer.position.1));
        let mut sites = [(self.scope, self.diverged_bytes(answer)), (name, theirs)];
        sites.sort_unstable();
        let [(first, first_bytes), (second, second_bytes)] = sites;
        let written = match [first_bytes, second_bytes].map(|it| it.map(readable_size)) {
            [Some(a), Some(b)] => {
                format!(
                    " Since they diverged, {first} has written {a} of WAL, and {second} {b}. That includes the unused rest of each \
                     switched WAL file, so it does not show which site has more commits."
                )
            }
            _ => String::new(),
        };
        let purposes = [
            (self.scope, self.global.links.own.purpose),
            (name, answer.announcement.site.purpose),
        ];
        let tested = purposes.map(|(name, it)| (it == Some(Purpose::Test)).then_some(name));
        let remedy = match tested {
            [Some(site), None] | [None, Some(site)] => format!(
                "{site} was promoted for a test. To end the test, and give up its commits, run `primacy demote-cluster {site}` in {site}"
            ),
            _ => format!(
                "Choose the site whose commits you give up, and run `primacy demote-cluster {first}` in {first}, or \
                 `primacy demote-cluster {second}` in {second}"
            ),
        };
        format!(
            "both {first} and {second} accept writes.{written} {remedy}. To keep both as separate clusters, run `{}` in {first}, and \
             `{}` in {second}",
            unlink(first, second),
            unlink(second, first)
        )
    }

    /// Returns what is wrong with the roles of the two sites. Both advise the same command.
    fn conflict(
        &self,
        site: &Site,
        role: SiteRole,
        answer: &Answer,
    ) -> Option<(ProblemKind, String)> {
        let (name, scope) = (site.name.as_str(), self.scope);
        if self.is_primary() {
            let check = format!("For the reason, run `primacy check {name}` in {name}");
            let follows_third = answer
                .announcement
                .upstream
                .as_ref()
                .is_some_and(|it| it != scope);
            let text = match role {
                SiteRole::Primary => {
                    return Some((
                        ProblemKind::BothSitesWritable,
                        self.split_brain(name, answer),
                    ));
                }
                SiteRole::ReadOnly => {
                    format!("the site {name} is read-only, and is no standby cluster. {check}")
                }
                _ if follows_third || self.feeds(site) => return None,
                _ if self.global.use_slots => format!(
                    "the site {name} is a standby cluster, and does not stream from the slot {slot}. {check}. Its \
                     standby_cluster.primary_slot_name must be {slot}",
                    slot = link::slot(name)
                ),
                _ => format!("the site {name} is a standby cluster, and does not stream. {check}"),
            };
            return Some((ProblemKind::SiteDisconnected, text));
        }
        if role == SiteRole::Primary || self.global.upstream_site() != Some(site) {
            return None;
        }
        let text = if answer.announcement.upstream.as_deref() == Some(scope) {
            // Both have the same history. Without the leader's own position, each site could name the other.
            let members = self.cluster.members.iter();
            let own_end = members.filter_map(|it| it.data.xlog_location).max();
            let own_end = own_end.max(Some(self.wal?.position()));
            let their_end = self.answers_of(name).map(|it| it.position.1).max();
            let own = (own_end, self.global.links.own.term, scope);
            let theirs = (their_end, answer.announcement.site.term, name);
            let best = if own > theirs { scope } else { name };
            format!(
                "{scope} and {name} follow each other, and {best} has the most WAL. Unless a switch of sites is in progress, run \
                 `primacy promote-cluster {best}` in {best}"
            )
        } else if self.streams() {
            return None;
        } else {
            format!(
                "{scope} follows {name}, where no responding server accepts writes. For the reason, run `primacy check {name}` in {name}"
            )
        };
        Some((ProblemKind::NoSiteWritable, text))
    }
}
