//! The clusters whose pages are open. Only their agents are asked, once for all viewers.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::poll_fn;
use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use primacy_client::check::Writes;
use primacy_client::global_config;
use primacy_client::history::{LeaderChange, MemberJournal, MergedJournal, align};
use primacy_client::observe::facts::examine;
use primacy_client::observe::journals::journal_of;
use primacy_client::observe::overview::{MemberOverview, Observer, Overview};
use primacy_model::{JournalEvent, MemberName, Problem, Severity, slot_name};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::address::{ClusterId, target_of};
use super::fleet::{Source, Store};
use super::summary::{Health, add_conditions};

/// Time between two requests to the store and to each member, as in `top`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two looks at their responses. It costs no request.
const STEP_INTERVAL: Duration = Duration::from_millis(250);
/// Time without a viewer after which the agents are left alone. It covers the way from one page to the next.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two checks of a cluster that has not changed. A check makes each agent log in on every other member.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// The same after a check that has found something. Its cause may have passed without a visible change.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The same after a check without a verdict, and after the first one of a changed cluster. Most changes of a cluster are over by then.
const UNDECIDED_INTERVAL: Duration = Duration::from_secs(15);
/// Minimum time between two checks, however often the cluster changes.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The period whose journal entries are requested. It covers a weekend.
const JOURNAL_MAX_AGE: SignedDuration = SignedDuration::from_hours(72);
/// Maximum number of entries that are kept of one member, about a journal of the default size.
const MAX_RECORDS: usize = 30_000;

pub(super) struct Watches {
    open: Mutex<HashMap<ClusterId, Arc<Watched>>>,
    opened: mpsc::UnboundedSender<Arc<Watched>>,
}

pub(super) struct Watched {
    pub(super) id: ClusterId,
    pub(super) source: Arc<Source>,
    pub(super) observer: Observer,
    viewed_at: Mutex<Instant>,
    /// The last verdict, and the [`shape`] for which it holds.
    verdict: Mutex<Option<(String, Arc<Verdict>)>>,
    journal: Mutex<Arc<Journal>>,
}

/// The result of `check`.
pub(super) struct Verdict {
    pub(super) sentence: String,
    pub(super) works: Option<bool>,
    /// The rest of the report, without its problems.
    pub(super) notes: String,
    pub(super) at: Timestamp,
    pub(super) backups: primacy_client::check::Backups,
    pub(super) linked_sites: Vec<primacy_model::link::SiteReport>,
    /// The problems that no member publishes.
    findings: Vec<Problem>,
}

#[derive(Default)]
pub(super) struct Journal {
    pub(super) merged: MergedJournal,
    pub(super) changes: Vec<LeaderChange>,
    /// Whose times were corrected.
    pub(super) clocks: Option<String>,
}

/// All that is known about a cluster at one moment.
pub(super) struct Picture {
    pub(super) id: ClusterId,
    pub(super) overview: Overview,
    pub(super) health: Health,
    /// `None` while the cluster differs from the one that was checked.
    pub(super) verdict: Option<Arc<Verdict>>,
    pub(super) journal: Arc<Journal>,
}

impl Watches {
    pub(super) fn new() -> (Self, mpsc::UnboundedReceiver<Arc<Watched>>) {
        let (opened, receiver) = mpsc::unbounded_channel();
        (
            Watches {
                open: Mutex::default(),
                opened,
            },
            receiver,
        )
    }

    /// Returns a listed cluster, and keeps its agents polled for a while.
    pub(super) fn view(&self, id: &ClusterId, stores: &[Store]) -> Option<Arc<Watched>> {
        let mut open = self.open.lock();
        if let Some(watched) = open.get(id) {
            *watched.viewed_at.lock() = Instant::now();
            return Some(watched.clone());
        }
        let (source, members) = stores.get(id.store)?.find(&id.name)?;
        let watched = Arc::new(Watched {
            id: id.clone(),
            observer: Observer::start(
                source.remote.clone(),
                target_of(&id.name),
                members,
                POLL_INTERVAL,
            ),
            source,
            viewed_at: Mutex::new(Instant::now()),
            verdict: Mutex::default(),
            journal: Mutex::default(),
        });
        open.insert(id.clone(), watched.clone());
        let _ = self.opened.send(watched.clone());
        Some(watched)
    }

    pub(super) async fn follow(
        &self,
        mut opened: mpsc::UnboundedReceiver<Arc<Watched>>,
        stores: &[Store],
    ) {
        let follow = |watched: Arc<Watched>| async move {
            tokio::select! {
                () = watched.follow_verdict() => {}
                () = watched.follow_journals() => {}
                () = watched.inform_while_viewed(&stores[watched.id.store]) => {}
            }
            self.open.lock().remove(&watched.id);
        };
        let opened = poll_fn(|context| opened.poll_recv(context));
        opened.for_each_concurrent(None, follow).await;
    }
}

impl Watched {
    pub(super) fn picture(&self) -> Picture {
        let mut overview = self.observer.overview();
        let last = self.verdict.lock().clone();
        let verdict = (last.clone())
            .filter(|it| Some(&it.0) == shape(&overview).as_ref())
            .map(|it| it.1);
        // Only the next check can show that a finding has ended. Until the first one, the leader's own check stands in.
        let mut findings = std::mem::take(&mut overview.findings);
        findings.extend(last.iter().flat_map(|it| it.1.findings.clone()));
        if let (None, Some(cluster)) = (&last, overview.current_cluster()) {
            findings.extend(primacy_client::check::causes::published(cluster));
        }
        let mut findings = Problem::distinct(findings);
        let cluster = overview.current_cluster();
        if let Some(cluster) = cluster {
            add_conditions(&mut findings, &self.id.name, cluster);
        }
        let is_paused = cluster.is_some_and(|it| global_config(it).pause);
        let health = match Health::of(&findings, is_paused) {
            _ if overview
                .incident
                .as_ref()
                .is_some_and(|it| it.writes.work() == Some(false)) =>
            {
                Health::Critical
            }
            _ if !is_paused && verdict.as_ref().is_some_and(|it| it.works == Some(false)) => {
                Health::Critical
            }
            Health::Healthy if !overview.is_complete => Health::Unknown,
            health => health,
        };
        overview.findings = findings;
        let journal = self.journal.lock().clone();
        Picture {
            id: self.id.clone(),
            overview,
            health,
            verdict,
            journal,
        }
    }

    /// Passes what only the agents know to the listing.
    async fn inform_while_viewed(&self, store: &Store) {
        while self.viewed_at.lock().elapsed() < IDLE_TIMEOUT {
            sleep(POLL_INTERVAL).await;
            let Picture {
                overview, verdict, ..
            } = self.picture();
            let members = &overview.members;
            let versions = members.iter().filter_map(postgresql).unique().join(", ");
            if let Some(listed) = store.listing.lock().clusters.get_mut(&self.id.name) {
                let lag = members.iter().filter_map(|it| it.replay_lag_bytes).max();
                listed.lag.record(lag, Instant::now());
                let polled = listed.polled.insert(listed.summary.clone());
                polled.set_findings(&overview.findings);
                polled.checked = verdict.and_then(|it| Some((it.at, it.works?)));
                if !versions.is_empty() {
                    listed.postgresql = Some(versions);
                }
            }
        }
        if let Some(listed) = store.listing.lock().clusters.get_mut(&self.id.name) {
            listed.polled = None;
        }
    }

    async fn follow_verdict(&self) {
        let (target, mut due) = (target_of(&self.id.name), Instant::now());
        loop {
            sleep(STEP_INTERVAL).await;
            let overview = self.observer.overview();
            let (Some(shape), Some(cluster)) = (shape(&overview), overview.current_cluster())
            else {
                continue;
            };
            let is_known = self.verdict.lock().as_ref().is_some_and(|it| it.0 == shape);
            // The trials must not compete with a failover.
            let is_urgent = overview
                .incident
                .as_ref()
                .is_some_and(|it| matches!(it.writes, Writes::Stopped | Writes::Doubtful));
            if is_urgent || is_known && Instant::now() < due {
                continue;
            }
            let mut report = examine(&self.source.remote, &target, cluster, None).await;
            let sentence = report.sentence();
            due = Instant::now()
                + match (report.status(), report.works()) {
                    _ if !is_known => UNDECIDED_INTERVAL,
                    (0, _) => CHECK_INTERVAL,
                    (_, None) => UNDECIDED_INTERVAL,
                    _ => RECHECK_INTERVAL,
                };
            let mut problems = std::mem::take(&mut report.problems);
            problems.append(&mut report.advice);
            let is_silent = |name: &str| {
                overview
                    .members
                    .iter()
                    .any(|it| it.is_silent && slot_name(&it.member.name) == slot_name(name))
            };
            problems.retain(|new| {
                let mut known = overview.findings.iter();
                !is_silent(&new.member) && !known.any(|it| it.is_same(new))
            });
            // A check without a verdict withholds its critical problems.
            if let (None, Some((_, last))) = (report.works(), &*self.verdict.lock()) {
                let critical = last
                    .findings
                    .iter()
                    .filter(|it| it.severity == Severity::Critical);
                problems =
                    Problem::distinct(problems.into_iter().chain(critical.cloned()).collect());
            }
            report.routers.clear();
            let verdict = Verdict {
                backups: std::mem::take(&mut report.backups),
                linked_sites: std::mem::take(&mut report.linked_sites),
                sentence,
                works: report.works(),
                notes: report.notes()
                    + &report
                        .not_tested
                        .iter()
                        .map(|it| format!("Not tested: {it}"))
                        .join("\n"),
                at: Timestamp::now(),
                findings: problems,
            };
            *self.verdict.lock() = Some((shape, Arc::new(verdict)));
            sleep(MIN_CHECK_INTERVAL).await;
        }
    }

    /// Requests the journal of each member once, and adds the entries that polling brings. Those of a lost host stay.
    async fn follow_journals(&self) {
        let mut journals: BTreeMap<MemberName, MemberJournal> = BTreeMap::new();
        let (mut requested, mut jumps) = (BTreeSet::new(), BTreeSet::new());
        loop {
            sleep(STEP_INTERVAL).await;
            let mut members = self.observer.overview().members;
            members.retain(|it| it.document.is_some());
            requested.retain(|name| members.iter().any(|it| it.member.name == *name));
            members.retain(|it| requested.insert(it.member.name.clone()));
            let since = Some(Timestamp::now() - JOURNAL_MAX_AGE);
            let requests = members
                .iter()
                .map(|it| journal_of(&self.source.remote, &it.member, since));
            let mut has_changed = false;
            for (it, records) in members.iter().zip(join_all(requests).await) {
                has_changed |= records.is_ok();
                journals.extend(records.map(|records| (it.member.name.clone(), records)));
            }
            let polled = self.observer.snapshot().journal.clone();
            for record in polled {
                let known = &mut journals.entry(record.member.clone()).or_default().records;
                if known.iter().rev().any(|it| *it == record) {
                    continue;
                }
                if matches!(record.event, Some(JournalEvent::ClockJumped { .. }))
                    && jumps.insert(record.at)
                {
                    requested.remove(&record.member);
                }
                if known.last().is_none_or(|it| it.at <= record.at) {
                    known.push(record);
                    known.drain(..known.len().saturating_sub(MAX_RECORDS));
                    has_changed = true;
                }
            }
            if has_changed {
                let (merged, clocks) = align(journals.values().cloned().collect());
                let changes = LeaderChange::of_journal(&merged);
                *self.journal.lock() = Arc::new(Journal {
                    merged,
                    changes,
                    clocks,
                });
            }
        }
    }
}

impl Picture {
    /// Returns the changes of leader from the journals and from `/history`, oldest first.
    pub(super) fn changes(&self) -> Vec<LeaderChange> {
        let history = self.overview.cluster.as_ref().map(|it| it.own_history());
        LeaderChange::with_history(self.journal.changes.clone(), history.unwrap_or_default())
    }
}

/// Returns what a verdict depends on and polling shows, or `None` while that is unknown.
fn shape(overview: &Overview) -> Option<String> {
    let cluster = overview
        .current_cluster()
        .filter(|_| overview.is_complete)?;
    let members = overview
        .members
        .iter()
        .map(|it| (&it.member.name, &it.role, &it.state, &it.notes));
    let findings = overview.findings.iter().map(|it| (&it.id, &it.member));
    let config = cluster.config.as_ref().map(|it| it.version);
    Some(format!(
        "{:?}",
        (Vec::from_iter(members), Vec::from_iter(findings), config)
    ))
}

/// Returns the release of a member's PostgreSQL, such as `17.2`.
pub(super) fn postgresql(member: &MemberOverview) -> Option<String> {
    let version = member.document.as_ref()?.server_version?;
    Some(format!("{}.{}", version / 10_000, version % 10_000))
}
