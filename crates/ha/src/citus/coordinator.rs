//! Decides how and when the coordinator group's leader changes `pg_dist_node`. The caller runs the statements and reports the outcome.
//!
//! Before a worker group's leader stops, its row gets an unreachable host in a transaction that stays open, so clients of the coordinator
//! wait for the lock. The transaction commits when a leader of that group reports that it accepts writes, and rolls back after a timeout.
//! Changes to other groups wait meanwhile.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use primacy_model::{CitusGroup, Cluster, Member, Role, State};

use super::topology::{Change, DesiredGroup, NodeAddress, NodeRole, Registered, Row, transition};
use super::{CitusEvent, CitusNotification};
use crate::Moment;

/// Cooldown for changes that no notification requested.
const COOLDOWN: Duration = Duration::from_secs(10);

/// Delay after a failure, which prevents a tight loop of connection attempts.
const RETRY: Duration = Duration::from_secs(1);

/// The state machine that keeps `pg_dist_node` consistent with the groups.
#[derive(Debug, Default)]
pub struct CitusCoordinator {
    /// `None` if the table must be read: after a failure, a lost session, a new leadership, or maintenance mode. It is not read in each
    /// loop, because that would add a group again that an operator has removed with `citus_remove_node`, and is about to stop.
    registered: Option<BTreeMap<CitusGroup, Registered>>,
    /// Whether maintenance mode was on since the table was last discarded for that reason.
    was_paused: bool,
    /// At most one for each group, the oldest first.
    tasks: Vec<Task>,
    open: Option<Open>,
    /// End of the delay after a failure.
    rests_until: Option<Moment>,
}

/// A pending change of one group.
#[derive(Clone, Debug)]
struct Task {
    group: CitusGroup,
    wanted: DesiredGroup,
    event: CitusEvent,
    cooldown: Duration,
    reply: Option<PendingReply>,
}

/// The request of a group's leader that caused a task.
#[derive(Clone, Copy, Debug)]
struct PendingReply {
    /// Identifies the request to answer.
    id: u64,
    /// Maximum time that the transaction may stay open.
    timeout: Duration,
}

/// The transaction that stays open between two events of a group.
#[derive(Debug)]
struct Open {
    group: CitusGroup,
    rows: Registered,
    until: Moment,
}

/// A row of `pg_dist_node`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRow {
    pub id: i32,
    pub group: CitusGroup,
    pub address: NodeAddress,
    pub role: NodeRole,
}

/// A statement for the coordinator. All statements run in one session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Statement {
    /// Read the table.
    Load,
    Begin,
    /// Call a Citus function.
    Change(Change),
    Commit,
    Rollback,
}

/// A sequence of statements. If one fails, the caller closes the session, which rolls back the open transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Work {
    /// The affected group, or the coordinator group if the work concerns no single group.
    pub group: CitusGroup,
    pub statements: Vec<Statement>,
    /// Time after which `citus_update_node` terminates conflicting transactions.
    pub cooldown: Duration,
    /// The request to answer after the work is done.
    pub answers: Option<u64>,
    leaves_open: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done {
        /// The rows that [`Statement::Load`] read.
        loaded: Vec<NodeRow>,
        /// The `nodeid` of each [`Change::Add`], in order.
        added: Vec<i32>,
    },
    /// A statement failed, and the session is closed.
    Failed,
}

impl CitusCoordinator {
    /// Queues a notification if its sender leads `group`, the current cluster view of that group. Returns a request that can be answered
    /// immediately: this one if it is ignored, or an earlier one that it replaces.
    pub fn hear(&mut self, id: u64, news: &CitusNotification, group: &Cluster) -> Option<u64> {
        let paused = news.event == CitusEvent::BeforeDemote;
        let believed = group.is_led_by(&news.leader);
        let Some(wanted) = wanted(group, paused).filter(|_| believed) else {
            return Some(id);
        };
        self.add(Task {
            group: news.group,
            wanted,
            event: news.event,
            cooldown: news.cooldown,
            reply: Some(PendingReply {
                id,
                timeout: news.timeout,
            }),
        })
    }

    /// Queues changes based on the cluster views. A worker group counts only if its leader accepts writes. The coordinator group always
    /// counts, because only its leader calls this.
    pub fn reconcile(&mut self, groups: &BTreeMap<CitusGroup, Cluster>, now: Moment) {
        for (group, cluster) in groups {
            let leads = |member: &Member| {
                let data = &member.data;
                data.role == Some(Role::Primary) && data.state == Some(State::Running)
            };
            let settled =
                *group == CitusGroup::COORDINATOR || cluster.leader_member().is_some_and(leads);
            // A notification from the group's leader is more recent than the member keys.
            let is_notified = self
                .tasks
                .iter()
                .any(|task| task.group == *group && task.reply.is_some());
            let open = self.open.as_ref();
            let waits = open.is_some_and(|open| open.group == *group && now < open.until);
            if settled
                && !is_notified
                && !waits
                && let Some(wanted) = wanted(cluster, false)
            {
                self.add(Task {
                    group: *group,
                    wanted,
                    event: CitusEvent::AfterPromote,
                    cooldown: COOLDOWN,
                    reply: None,
                });
            }
        }
    }

    /// Queues a task, replacing an earlier one of the same group. Returns the request id of the replaced task.
    fn add(&mut self, task: Task) -> Option<u64> {
        match self
            .tasks
            .iter_mut()
            .find(|other| other.group == task.group)
        {
            Some(other) => mem::replace(other, task).reply.map(|reply| reply.id),
            None => {
                self.tasks.push(task);
                None
            }
        }
    }

    /// Returns the next work to run. Call [`CitusCoordinator::done`] before calling this again.
    pub fn next(&mut self, now: Moment) -> Option<Work> {
        if self.rests_until.is_some_and(|until| now < until) {
            return None;
        }
        self.rests_until = None;
        loop {
            let of_open = |task: &Task, open: &Open| task.group == open.group;
            let index = match &self.open {
                Some(open) => match self.tasks.iter().position(|task| of_open(task, open)) {
                    Some(index) => index,
                    None if now >= open.until => {
                        return Some(Work::of(open.group, vec![Statement::Rollback]));
                    }
                    None => return None,
                },
                None if self.tasks.is_empty() => return None,
                None => {
                    let coordinator = |task: &Task| task.group == CitusGroup::COORDINATOR;
                    self.tasks.iter().position(coordinator).unwrap_or(0)
                }
            };
            let Some(registered) = &self.registered else {
                return Some(Work::of(CitusGroup::COORDINATOR, vec![Statement::Load]));
            };
            let task = self.tasks.remove(index);
            let unknown = Registered::default();
            let (rows, in_step) = match &self.open {
                Some(open) => (&open.rows, false),
                None => (registered.get(&task.group).unwrap_or(&unknown), true),
            };
            let changes = transition(rows, &task.wanted, in_step);
            let ends = task.event == CitusEvent::AfterPromote;
            let is_open = self.open.is_some();
            if changes.is_empty() && !(is_open && ends) {
                if let Some(reply) = task.reply {
                    return Some(Work {
                        answers: Some(reply.id),
                        ..Work::of(task.group, Vec::new())
                    });
                }
                continue;
            }
            let mut work = Work::of(task.group, Vec::new());
            let begins = !is_open && (!ends || changes.len() > 1);
            work.statements.extend(begins.then_some(Statement::Begin));
            work.statements
                .extend(changes.into_iter().map(Statement::Change));
            if ends {
                work.statements
                    .extend((begins || is_open).then_some(Statement::Commit));
            } else {
                work.leaves_open = Some(task.reply.map_or(COOLDOWN, |reply| reply.timeout));
            }
            work.cooldown = task.cooldown;
            work.answers = task.reply.map(|reply| reply.id);
            return Some(work);
        }
    }

    /// Records the outcome of `work`.
    pub fn done(&mut self, work: &Work, outcome: Outcome, now: Moment) {
        let Outcome::Done { loaded, added } = outcome else {
            self.session_lost();
            self.rests_until = Some(now + RETRY);
            return;
        };
        if work.statements.contains(&Statement::Load) {
            let mut groups: BTreeMap<CitusGroup, Registered> = BTreeMap::new();
            for row in loaded {
                groups.entry(row.group).or_default().load(row);
            }
            self.registered = Some(groups);
            return;
        }
        let open = mem::take(&mut self.open);
        if work.statements.contains(&Statement::Rollback) {
            return;
        }
        let registered = self.registered.get_or_insert_default();
        let known = || registered.get(&work.group).cloned().unwrap_or_default();
        let until = open.as_ref().map(|open| open.until);
        let mut rows = open.map_or_else(known, |open| open.rows);
        let mut added = added.into_iter();
        for statement in &work.statements {
            if let Statement::Change(change) = statement {
                let id = matches!(change, Change::Add { .. })
                    .then(|| added.next())
                    .flatten();
                rows.apply(change, id);
            }
        }
        let begun = until.is_some() || work.statements.contains(&Statement::Begin);
        match (begun, work.statements.contains(&Statement::Commit)) {
            (true, false) => {
                let until = match (work.leaves_open, until) {
                    (Some(timeout), _) => now + timeout,
                    (None, until) => until.unwrap_or(now),
                };
                let group = work.group;
                self.open = Some(Open { group, rows, until });
            }
            _ => drop(registered.insert(work.group, rows)),
        }
    }

    /// Discards the cached table after maintenance mode, in which an operator may have changed the real one. An open transaction must end
    /// first, because a read would show its uncommitted rows.
    pub fn set_paused(&mut self, is_paused: bool) {
        if is_paused {
            self.was_paused = true;
        } else if self.open.is_none() && mem::take(&mut self.was_paused) {
            self.registered = None;
        }
    }

    /// Discards the open transaction and the cached table after the session was lost.
    pub fn session_lost(&mut self) {
        self.registered = None;
        self.open = None;
    }

    /// Discards all state, which becomes stale while this member does not lead. Returns the unanswered requests.
    pub fn forget(&mut self) -> Vec<u64> {
        let tasks = mem::take(self).tasks;
        tasks
            .into_iter()
            .filter_map(|task| Some(task.reply?.id))
            .collect()
    }

    /// Returns when to call [`CitusCoordinator::next`] if no event arrives.
    pub fn wake_at(&self) -> Option<Moment> {
        let open = self.open.as_ref().map(|open| open.until);
        self.rests_until.or(open)
    }
}

impl Work {
    fn of(group: CitusGroup, statements: Vec<Statement>) -> Self {
        Work {
            group,
            statements,
            cooldown: COOLDOWN,
            answers: None,
            leaves_open: None,
        }
    }
}

impl Registered {
    fn load(&mut self, row: NodeRow) {
        match row.role {
            NodeRole::Primary => {
                self.primary = Some(Row {
                    id: row.id,
                    address: row.address,
                    paused: false,
                });
            }
            NodeRole::Secondary => {
                self.secondaries.insert(row.address, row.id);
            }
        }
    }
}

/// Returns the desired nodes of a group: its leader, and as secondaries the running members without `noloadbalance`.
fn wanted(group: &Cluster, paused: bool) -> Option<DesiredGroup> {
    let address = |member: &Member| NodeAddress::of_url(member.data.conn_url.as_deref()?);
    let leader = group.leader_member()?;
    let primary = address(leader)?;
    let secondaries = group
        .members
        .iter()
        .filter(|member| member.name != leader.name)
        .filter(|member| member.data.state == Some(State::Running))
        .filter(|member| !member.data.tags.noloadbalance())
        .filter_map(address)
        .filter(|address| *address != primary)
        .collect();
    Some(DesiredGroup {
        primary,
        paused,
        secondaries,
    })
}
