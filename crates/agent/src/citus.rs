//! Citus support. The leader of a worker group notifies the coordinator of role changes, and the coordinator's leader updates
//! `pg_dist_node` in each distributed database. [`CitusCoordinator`] decides which updates to make and when.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use primacy_dcs::{ClusterStore, WatchEvent};
use primacy_ha::citus::{
    Change, CitusCoordinator, CitusEvent, CitusNotification, NodeAddress, NodeRole, NodeRow,
    Outcome, Statement, Work,
};
use primacy_model::{CitusGroup, Cluster, MemberName, Role, chain};
use primacy_net::{Bytes, HttpClient};
use primacy_postgres::{CitusSession, Server};
use serde_json::{Map, Value, json};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::clock;
use crate::clock::until;
use crate::peers::route;
use crate::published::StatusSnapshot;

/// Maximum time for a notification other than `before_demote`.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to connect, or to read `pg_dist_node`.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for an update. Adding a node copies the data that all nodes share. Other code detects a hung server.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Suffix that makes a worker's host name unreachable, as in Patroni. Clients wait for the open transaction that added it.
const PAUSED: &str = "-demoted";
/// Capacity of the notification queue. Senders wait only for seconds.
const QUEUE_CAPACITY: usize = 64;

/// The client with which a worker group's leader notifies the coordinator.
#[derive(Clone)]
pub(crate) struct CoordinatorClient {
    /// The coordinator's group.
    pub(crate) store: ClusterStore,
    pub(crate) client: HttpClient,
    pub(crate) group: CitusGroup,
    pub(crate) name: MemberName,
    pub(crate) ttl: Duration,
    pub(crate) retry_timeout: Duration,
}

impl CoordinatorClient {
    /// Sends one notification, without retries. If it is lost, clients fail until the coordinator finds the change in the store.
    pub(crate) async fn notify(&self, event: CitusEvent) {
        let timeout = match event {
            CitusEvent::BeforeDemote => self.ttl,
            CitusEvent::BeforePromote | CitusEvent::AfterPromote => NOTIFY_TIMEOUT,
        };
        if let Err(problem) = self.post(event, Instant::now() + timeout).await {
            tracing::warn!(
                "cannot notify the Citus coordinator of {}: {problem}",
                event.as_str()
            );
        }
    }

    async fn post(&self, event: CitusEvent, deadline: Instant) -> Result<(), String> {
        let read = self
            .store
            .read(deadline.min(Instant::now() + NOTIFY_TIMEOUT))
            .await;
        let cluster = read.map_err(|error| chain(&error))?;
        let leader = cluster.leader_member().ok_or("its group has no leader")?;
        let api_url = leader.data.api_url.as_deref().unwrap_or_default();
        let url = route(api_url, "citus")
            .ok_or_else(|| format!("its leader {} publishes no API address", leader.name))?;
        let news = CitusNotification {
            event,
            group: self.group,
            leader: self.name.clone(),
            timeout: self.ttl,
            cooldown: self.retry_timeout,
        };

        let body = Bytes::from(body(&news).to_string());
        match self.client.post(&url, body, deadline).await {
            Ok(answer) if answer.status.is_success() => Ok(()),
            Ok(answer) => Err(format!("{} answered {}", leader.name, answer.status)),
            Err(error) => Err(format!("{}: {}", leader.name, chain(&error))),
        }
    }
}

fn body(news: &CitusNotification) -> Value {
    json!({
        "type": news.event.as_str(),
        "group": news.group.0,
        "leader": news.leader,
        "timeout": news.timeout.as_secs(),
        "cooldown": news.cooldown.as_secs(),
    })
}

/// Parses the body of a notification.
pub(crate) fn news(body: &Map<String, Value>) -> Result<CitusNotification, String> {
    let field = |name: &str| body.get(name).ok_or_else(|| format!("{name} is missing"));
    let text = |name: &str| {
        let value = field(name)?.as_str();
        value.ok_or_else(|| format!("{name} must be a text"))
    };
    let seconds = |name: &str| {
        let value = field(name)?.as_f64();
        value
            .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
            .ok_or_else(|| format!("{name} must be a number of seconds"))
    };
    let group = field("group")?.as_u64();
    Ok(CitusNotification {
        event: CitusEvent::parse(text("type")?)
            .ok_or("type must be before_demote, before_promote or after_promote")?,
        group: group
            .and_then(|group| group.try_into().ok().map(CitusGroup))
            .ok_or("group must be a number")?,
        leader: text("leader")?.into(),
        timeout: seconds("timeout")?,
        cooldown: seconds("cooldown")?,
    })
}

/// The API's handle to the coordinator's tasks.
#[derive(Clone)]
pub struct CitusHandle {
    /// One queue for each database.
    queues: Vec<mpsc::Sender<QueuedNotification>>,
    api_urls: watch::Receiver<Vec<String>>,
}

struct QueuedNotification {
    news: CitusNotification,
    reply: oneshot::Sender<()>,
}

impl CitusHandle {
    /// Queues a notification. Waits until all databases have processed it only for `before_demote`.
    pub(crate) async fn hear(&self, news: CitusNotification) {
        let mut replies = Vec::new();
        for queue in &self.queues {
            let (news, (reply, done)) = (news.clone(), oneshot::channel());
            match queue.try_send(QueuedNotification { news, reply }) {
                Ok(()) => replies.push(done),
                Err(_) => tracing::warn!("Citus notification dropped: the queue is full"),
            }
        }
        if news.event == CitusEvent::BeforeDemote {
            let _ = tokio::time::timeout(news.timeout, join_all(replies)).await;
        }
    }

    /// Returns a handle without a task, which drops all notifications.
    #[cfg(test)]
    pub(crate) fn disconnected() -> Self {
        CitusHandle {
            queues: vec![mpsc::channel(1).0],
            api_urls: watch::channel(Vec::new()).1,
        }
    }

    /// The API addresses of all groups' members.
    pub(crate) fn api_urls(&self) -> Vec<String> {
        self.api_urls.borrow().clone()
    }
}

/// The task that maintains `pg_dist_node` of one database while this member leads the coordinator group.
struct Coordinator {
    /// All groups.
    scope: ClusterStore,
    server: Server,
    database: String,
    published: watch::Receiver<Arc<StatusSnapshot>>,
    queued: mpsc::Receiver<QueuedNotification>,
    api_urls: watch::Sender<Vec<String>>,
    plan: CitusCoordinator,
    session: Option<CitusSession>,
    replies: HashMap<u64, oneshot::Sender<()>>,
    last_reply: u64,
}

/// Prepares a database when this member first runs as the primary, because its name may be new in the configuration. Retries in each
/// `loop_wait`.
pub(crate) async fn prepare(
    server: Server,
    database: String,
    mut published: watch::Receiver<Arc<StatusSnapshot>>,
) {
    while published.wait_for(|it| leads(it)).await.is_ok() {
        let deadline = Instant::now() + UPDATE_TIMEOUT;
        let Err(error) = server.prepare_citus(&database, deadline).await else {
            return;
        };
        tracing::error!(
            "cannot prepare the database {database} for Citus, and will try again: {}",
            chain(&error)
        );
        let loop_wait = published.borrow().global.loop_wait;
        tokio::time::sleep(loop_wait).await;
    }
}

/// Starts the coordinator's tasks, which end with the agent. `scope` has all groups. Each database has a task of its own, so that a lock
/// or an error in one delays no other.
pub(crate) fn start(
    scope: &ClusterStore,
    server: &Server,
    databases: &[String],
    published: &watch::Receiver<Arc<StatusSnapshot>>,
) -> CitusHandle {
    let (api_urls, known) = watch::channel(Vec::new());
    let queues = databases.iter().map(|database| {
        let (sender, queued) = mpsc::channel(QUEUE_CAPACITY);
        let coordinator = Coordinator {
            scope: scope.clone(),
            server: server.clone(),
            database: database.clone(),
            published: published.clone(),
            queued,
            api_urls: api_urls.clone(),
            plan: CitusCoordinator::default(),
            session: None,
            replies: HashMap::new(),
            last_reply: 0,
        };
        tokio::spawn(coordinator.run());
        sender
    });
    CitusHandle {
        queues: queues.collect(),
        api_urls: known,
    }
}

impl Coordinator {
    async fn run(mut self) {
        let mut watch = self.scope.watch();
        let mut read_at = Instant::now();
        loop {
            let wake = self.plan.wake_at().map(clock::instant);
            tokio::select! {
                changed = self.published.changed() => if changed.is_err() { return },
                Some(queued) = self.queued.recv() => self.hear(queued).await,
                Some(event) = watch.recv() => if is_leader_key(&event) { read_at = Instant::now() },
                () = until(wake) => {}
                () = tokio::time::sleep_until(read_at) => {
                    self.read().await;
                    read_at = Instant::now() + self.published.borrow().global.loop_wait;
                }
            }
            self.plan.set_paused(self.published.borrow().global.pause);
            self.work().await;
        }
    }

    async fn hear(&mut self, queued: QueuedNotification) {
        let QueuedNotification { news, reply } = queued;
        tracing::info!(
            "group {} reports {} of {}",
            news.group,
            news.event.as_str(),
            news.leader
        );
        // An early return drops `reply`, which releases the caller.
        if !self.leads() {
            return;
        }
        let store = self.scope.in_group(news.group);
        let group = match store.read(Instant::now() + self.retry_timeout()).await {
            Ok(group) => group,
            Err(error) => {
                tracing::warn!("group {} cannot be read: {}", news.group, chain(&error));
                return;
            }
        };
        self.last_reply += 1;
        self.replies.insert(self.last_reply, reply);
        let answered = self.plan.hear(self.last_reply, &news, &group);
        if answered == Some(self.last_reply) {
            tracing::info!("{} does not lead group {}", news.leader, news.group);
        }
        self.answer(answered);
    }

    /// Reads all groups to make up for lost notifications. Runs periodically and after a change of leader.
    async fn read(&mut self) {
        let deadline = Instant::now() + self.retry_timeout();
        let groups = match self.scope.read_groups(deadline).await {
            Ok(groups) => groups,
            Err(error) => {
                tracing::warn!("the groups cannot be read: {}", chain(&error));
                return;
            }
        };
        self.api_urls.send_replace(api_urls(&groups));
        if self.leads() {
            self.plan.reconcile(&groups, clock::now());
        }
    }

    async fn work(&mut self) {
        while self.leads()
            && let Some(work) = self.plan.next(clock::now())
        {
            let mut published = self.published.clone();
            let deposed = async {
                while leads(&published.borrow_and_update()) {
                    if published.changed().await.is_err() {
                        return;
                    }
                }
            };
            let outcome = tokio::select! {
                outcome = self.perform(&work) => outcome,
                () = deposed => Outcome::Failed,
            };
            if outcome == Outcome::Failed {
                self.session = None;
            }
            self.plan.done(&work, outcome, clock::now());
            self.answer(work.answers);
        }
        if !self.leads() {
            self.session = None;
            let answers = self.plan.forget();
            answers.into_iter().for_each(|id| self.answer(Some(id)));
        } else if self.session.as_ref().is_some_and(CitusSession::is_closed) {
            self.session = None;
            self.plan.session_lost();
        }
    }

    async fn perform(&mut self, work: &Work) -> Outcome {
        match self.run_statements(work).await {
            Ok(outcome) => outcome,
            Err(error) => {
                let group = work.group;
                let problem = format!("database {}: {}", self.database, chain(&error));
                tracing::error!("pg_dist_node, group {group}: {problem}");
                Outcome::Failed
            }
        }
    }

    async fn run_statements(&mut self, work: &Work) -> Result<Outcome, primacy_postgres::Error> {
        let (mut loaded, mut added) = (Vec::new(), Vec::new());
        for statement in &work.statements {
            let session = match &mut self.session {
                Some(session) => session,
                none => {
                    let by = Instant::now() + READ_TIMEOUT;
                    none.insert(self.server.citus_session(&self.database, by).await?)
                }
            };
            tracing::debug!("group {}: {statement:?}", work.group);
            let (short, long) = (
                Instant::now() + READ_TIMEOUT,
                Instant::now() + UPDATE_TIMEOUT,
            );
            match statement {
                Statement::Load => {
                    loaded = session.nodes(short).await?.into_iter().map(row).collect();
                }
                Statement::Begin => session.begin(short).await?,
                Statement::Commit => session.commit(long).await?,
                Statement::Rollback => {
                    tracing::warn!(
                        "no primary in group {} within the timeout: resuming its clients",
                        work.group
                    );
                    session.rollback(short).await?;
                }
                Statement::Change(Change::Update {
                    id,
                    address,
                    paused,
                }) => {
                    let host = match paused {
                        true => format!("{}{PAUSED}", address.host),
                        false => address.host.clone(),
                    };
                    let cooldown = work.cooldown;
                    session
                        .update_node(*id, &host, address.port, cooldown, long)
                        .await?;
                }
                Statement::Change(Change::Add { address, role }) => {
                    let (host, port) = (&address.host, address.port);
                    let (group, role) = (work.group.0, role.as_str());
                    added.push(session.add_node(host, port, group, role, long).await?);
                }
                Statement::Change(Change::Remove(address)) => {
                    session
                        .remove_node(&address.host, address.port, long)
                        .await?;
                }
            }
        }
        Ok(Outcome::Done { loaded, added })
    }

    fn answer(&mut self, id: Option<u64>) {
        if let Some(reply) = id.and_then(|id| self.replies.remove(&id)) {
            let _ = reply.send(());
        }
    }

    fn leads(&self) -> bool {
        leads(&self.published.borrow())
    }

    fn retry_timeout(&self) -> Duration {
        self.published.borrow().global.retry_timeout
    }
}

/// Returns false for a standby leader, which receives `pg_dist_node` by replication.
fn leads(published: &StatusSnapshot) -> bool {
    published.holds_lock(Instant::now()) && published.role == Role::Primary
}

fn is_leader_key(event: &WatchEvent) -> bool {
    match event {
        WatchEvent::Put(entry) => entry.key.ends_with("/leader"),
        WatchEvent::Delete { key } => key.ends_with("/leader"),
        WatchEvent::Reached(_) => false,
        WatchEvent::Resync => true,
    }
}

fn api_urls(groups: &BTreeMap<CitusGroup, Cluster>) -> Vec<String> {
    let members = groups.values().flat_map(|group| &group.members);
    members
        .filter_map(|member| member.data.api_url.clone())
        .collect()
}

fn row(node: primacy_postgres::CitusNode) -> NodeRow {
    NodeRow {
        id: node.id,
        group: CitusGroup(node.group),
        address: NodeAddress {
            host: node.host,
            port: node.port,
        },
        role: match node.is_primary {
            true => NodeRole::Primary,
            false => NodeRole::Secondary,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_notification_reads_back_and_an_invalid_one_is_explained() {
        let sent = CitusNotification {
            event: CitusEvent::BeforeDemote,
            group: CitusGroup(2),
            leader: "w2a".into(),
            timeout: Duration::from_secs(30),
            cooldown: Duration::from_secs(10),
        };
        let sent_body = body(&sent);
        assert_eq!(
            sent_body,
            json!({"type": "before_demote", "group": 2, "leader": "w2a", "timeout": 30, "cooldown": 10})
        );
        assert_eq!(news(sent_body.as_object().unwrap()), Ok(sent));
        for (field, value, problem) in [
            ("type", Value::Null, "type must be a text"),
            ("type", json!("before"), "type must be before_demote"),
            ("group", json!("2"), "group must be a number"),
            ("group", json!(-1), "group must be a number"),
            ("leader", json!(2), "leader must be a text"),
            ("timeout", json!(-1), "timeout must be a number of seconds"),
            (
                "cooldown",
                json!("10"),
                "cooldown must be a number of seconds",
            ),
        ] {
            let mut wrong = sent_body.clone();
            wrong[field] = value;
            let error = news(wrong.as_object().unwrap()).unwrap_err();
            assert!(error.starts_with(problem), "{error}");
            wrong.as_object_mut().unwrap().remove(field);
            let error = news(wrong.as_object().unwrap()).unwrap_err();
            assert_eq!(error, format!("{field} is missing"));
        }
    }
}
