//! The first line during an incident: whether writes work, what is happening, and what to do.
//!
//! A role proves nothing. The line says that writes work only if the primary's agent has [`Evidence`] for it.

use std::collections::BTreeMap;
use std::fmt;

use itertools::Itertools;
use primacy_model::api::StatusDocument;
use primacy_model::api::Word::Known;
use primacy_model::{
    Cluster, Evidence, MemberName, Problem, ProblemKind, ScheduledAt, State, slot_name,
};

use crate::global_config;
use crate::long_operation::LongOperation;
use crate::operations::pause::{
    CLOSED_STORE_REMEDY, UNMANAGED_PRIMARY_REMEDY, closed_store, has_unmanaged_primary,
    rekeyed_leader,
};

const WAIT: &str = "Wait. If it lasts, `primacy why` prints the reason.";
const FAILING_OVER: &str = "a failover is in progress";
const REPAIR_ROUTER: &str =
    "Check the router's password, the firewall, `pg_hba`, and `max_connections`.";

/// The response to `GET /patroni` of each member that was asked. A member that does not respond has none.
type Documents<'a> = BTreeMap<&'a MemberName, Option<&'a StatusDocument>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Writes {
    On(MemberName),
    /// This primary runs, and nothing shows whether it can write. Patroni and releases before 0.4.0 do not try.
    Untested(MemberName),
    /// The primary has a fault that affects only some writes.
    Endangered,
    /// The primary answers them with an error.
    Failing,
    /// For the clients of these routers.
    StoppedFor(String),
    Stopped,
    /// There is a sign that they have stopped.
    Doubtful,
    /// The cluster follows another one.
    Elsewhere,
    /// A linked site accepts writes too.
    InTwoSites,
}

impl Writes {
    pub fn work(&self) -> Option<bool> {
        match self {
            Writes::On(_) | Writes::InTwoSites => Some(true),
            Writes::Failing | Writes::StoppedFor(_) | Writes::Stopped => Some(false),
            Writes::Untested(_) | Writes::Endangered | Writes::Doubtful | Writes::Elsewhere => None,
        }
    }

    /// Returns whether clients are probably affected.
    pub fn is_alarming(&self) -> bool {
        !matches!(
            self,
            Writes::On(_) | Writes::Untested(_) | Writes::Elsewhere
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incident {
    pub writes: Writes,
    happening: String,
    pub remedy: &'static str,
}

impl Incident {
    /// Returns `None` on a calm day. There is no `cluster` while the store does not respond.
    pub fn of(cluster: Option<&Cluster>, documents: &Documents<'_>) -> Option<Self> {
        if let Some(incident) = documents
            .values()
            .flatten()
            .find_map(|it| of_sites(&it.problems))
        {
            return Some(incident);
        }
        let mut incident = match cluster {
            Some(cluster) => with_store(cluster, documents)?,
            None => {
                let happening = "the store does not respond, so no failover is possible";
                let remedy =
                    "Start the store's members: `primacy store status` names the missing ones.";
                match any_primary(documents) {
                    Some(Ok(writes)) => Incident::new(writes, happening, remedy),
                    Some(Err(fault)) => Incident {
                        happening: format!("{}, and {happening}", fault.happening),
                        remedy,
                        ..fault
                    },
                    None => Incident::new(Writes::Doubtful, happening, remedy),
                }
            }
        };
        if cluster.is_some_and(|it| global_config(it).standby_cluster.is_some()) {
            incident.writes = Writes::Elsewhere;
        }
        Some(incident)
    }

    fn new(writes: Writes, happening: impl Into<String>, remedy: &'static str) -> Self {
        Incident {
            writes,
            happening: happening.into(),
            remedy,
        }
    }

    fn no_takeover() -> Self {
        let remedy = "`primacy why` prints what each member waits for.";
        Incident::new(Writes::Stopped, "no member has taken over", remedy)
    }

    /// Adapts the line to the problems that are printed below it, which may be newer than the member keys.
    pub(super) fn agreeing_with(self, problems: &[Problem]) -> Self {
        let is_lasting = problems.iter().any(|it| it.is(ProblemKind::NoLeader));
        match is_lasting && self.happening == FAILING_OVER && self.writes == Writes::Stopped {
            true => Incident::no_takeover(),
            false => self,
        }
    }

    pub fn headline(&self) -> String {
        let happening = &self.happening;
        match &self.writes {
            Writes::On(name) => format!("Writes work on {name}, but {happening}."),
            Writes::Untested(name) => format!("{name} is the primary, but {happening}."),
            Writes::Endangered => format!("Some writes may fail: {happening}."),
            Writes::Failing => format!("Writes fail: {happening}."),
            Writes::StoppedFor(routers) => {
                format!("Writes have stopped for the clients of router {routers}: {happening}.")
            }
            Writes::Stopped => format!("Writes have stopped: {happening}."),
            Writes::Doubtful => format!("Writes may have stopped: {happening}."),
            Writes::InTwoSites => format!("Split brain: {happening}."),
            Writes::Elsewhere => format!("In this standby cluster, {happening}."),
        }
    }
}

impl fmt::Display for Incident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.headline(), self.remedy)
    }
}

/// Returns the incident if two linked sites accept writes, or if this one cannot because of the other.
pub(super) fn of_sites(problems: &[Problem]) -> Option<Incident> {
    let kinds = [
        (
            ProblemKind::BothSitesWritable,
            Writes::InTwoSites,
            "two sites accept writes",
        ),
        (
            ProblemKind::NoSiteWritable,
            Writes::Stopped,
            "neither site has a primary",
        ),
        (
            ProblemKind::SiteSuperseded,
            Writes::Stopped,
            "this site stays read-only, because the other one has been promoted",
        ),
    ];
    let (_, writes, happening) = kinds
        .into_iter()
        .find(|it| problems.iter().any(|problem| problem.is(it.0)))?;
    Some(Incident::new(
        writes,
        happening,
        "The critical problem names the next command.",
    ))
}

fn with_store(cluster: &Cluster, documents: &Documents<'_>) -> Option<Incident> {
    let global = global_config(cluster);
    let is_requested = cluster.failover.as_ref().is_some_and(|it| !matches!(it.scheduled_at, Some(ScheduledAt::At { timestamp, .. }) if timestamp > jiff::Timestamp::now()));
    // In maintenance mode, a request outlasts its candidate.
    let candidate = (cluster.failover.as_ref()).and_then(|it| it.candidate.as_ref());
    let is_requested = is_requested && candidate.is_none_or(|it| cluster.member(it).is_some());
    let wait = if let Some(operation) = LongOperation::pausing(cluster) {
        operation.kind.remedy()
    } else if global.pause {
        "The cluster is paused: `primacy resume` lets the agents act."
    } else {
        WAIT
    };
    let stopped = |happening: &str| {
        Some(
            match cluster.upgrade_record().filter(|it| !it.phase.is_over()) {
                Some(_) => Incident::new(Writes::Stopped, "a major upgrade is in progress", WAIT),
                None if is_requested => {
                    Incident::new(Writes::Stopped, "a switchover is in progress", WAIT)
                }
                None => Incident::new(Writes::Stopped, happening, wait),
            },
        )
    };
    let doubtful =
        |happening: &str, remedy| Some(Incident::new(Writes::Doubtful, happening, remedy));
    if let Some(happening) = closed_store(cluster) {
        return doubtful(&happening, CLOSED_STORE_REMEDY);
    }
    let is_silent = |name: &MemberName| documents.get(name).is_none_or(Option::is_none);
    if let Some(former) = rekeyed_leader(cluster).filter(|it| is_silent(&it.name)) {
        let happening = format!(
            "the keys are being changed, and the leader {} does not respond with the new ones",
            former.name
        );
        return doubtful(&happening, "Run `primacy join --rekey` for it.");
    }
    let Some(leader) = cluster.leader_name() else {
        let is_lasting = cluster
            .problems()
            .iter()
            .any(|it| it.is(ProblemKind::NoLeader));
        return match any_primary(documents) {
            Some(primary) => {
                let writes = primary.unwrap_or_else(|fault| fault.writes);
                Some(Incident::new(
                    writes,
                    "no member holds the leader lock",
                    wait,
                ))
            }
            None if global.pause && has_unmanaged_primary(cluster) => doubtful(
                "no member leads, but the standbys still report streaming, so their primary may be running without its agent",
                UNMANAGED_PRIMARY_REMEDY,
            ),
            None if cluster.unmanaged_primary().is_some() => doubtful(
                "the last primary runs without its agent, so no standby is promoted",
                UNMANAGED_PRIMARY_REMEDY,
            ),
            None if global.pause => stopped("no member leads"),
            None if (documents.values().flatten()).any(|it| it.failsafe_mode_is_active) => {
                doubtful(
                    "the leader lock has expired, and the standbys wait for a primary that cannot reach the DCS",
                    "Restore that primary's connection to the DCS.",
                )
            }
            None if is_lasting => Some(Incident::no_takeover()),
            None => stopped(FAILING_OVER),
        };
    };
    // The leader probably runs, but was not asked or is hidden from this host.
    let Some(response) = documents.get(leader) else {
        return of_routers(documents, &[]);
    };
    let Some(document) = response else {
        let happening = format!("the leader {leader} does not respond");
        return match documents.values().any(Option::is_some) {
            true if !global.pause => doubtful(
                &happening,
                "If its host is lost, a failover follows by itself.",
            ),
            true => doubtful(&happening, wait),
            false => doubtful(
                "no agent responds to this host",
                "Check the agents, the network, and the section `ctl`.",
            ),
        };
    };
    if let Some(incident) = blockage(leader, document) {
        return Some(incident);
    }
    let is_unknown = document.is_state_unknown();
    let writes = match document.state.as_ref()? {
        _ if document.is_running_primary() => match of_primary(leader, document, documents) {
            Ok(writes) => writes,
            Err(fault) => return Some(fault),
        },
        Known(State::Running) if global.standby_cluster.is_some() => Writes::Elsewhere,
        Known(State::Running) if document.role.is_none() => return None,
        Known(State::Running) => return stopped(&format!("{leader} is being promoted")),
        _ if is_unknown && document.problem(ProblemKind::LoginRefused).is_some() => {
            let writes = match document.writes {
                Some(Evidence::Confirmed) => Writes::On(leader.clone()),
                _ => Writes::Doubtful,
            };
            let happening = format!("PostgreSQL on {leader} refuses the login of its agent");
            let remedy =
                "Correct `postgresql.authentication` or `pg_hba`, then run `primacy reload`.";
            return Some(Incident::new(writes, happening, remedy));
        }
        _ if is_unknown && document.problem(ProblemKind::Overloaded).is_some() => {
            return doubtful(
                &format!("the CPU of {leader} is overloaded, and PostgreSQL responds late"),
                "Limit concurrent queries.",
            );
        }
        _ if is_unknown => {
            return doubtful(
                &format!("PostgreSQL on {leader} does not respond to its agent"),
                wait,
            );
        }
        state => {
            let mut incident = stopped(&format!(
                "PostgreSQL on the leader {leader} has the state '{state}'"
            ))?;
            // These states include the checkpoint and the routers' drain, in which clients still commit.
            if matches!(state, Known(State::Stopping | State::Restarting)) {
                incident.writes = Writes::Doubtful;
            }
            return Some(incident);
        }
    };
    let silent = documents
        .iter()
        .filter(|(_, it)| it.is_none())
        .map(|(name, _)| name.as_str());
    let lost = silent
        .chain(cluster.absent_members())
        .unique_by(|it| slot_name(it))
        .collect_vec();
    let happening = format!(
        "{} {} missing",
        lost.join(" and "),
        if lost.len() == 1 { "is" } else { "are" }
    );
    (!lost.is_empty()).then(|| Incident::new(writes, happening, "Start the host, or replace it."))
}

fn any_primary(documents: &Documents<'_>) -> Option<Result<Writes, Incident>> {
    documents.iter().find_map(|(name, it)| {
        let document = it.filter(|it| it.is_running_primary())?;
        Some(blockage(name, document).map_or_else(|| of_primary(name, document, documents), Err))
    })
}

/// Returns what is known about the writes on a running primary, or the fault that affects them.
fn of_primary(
    name: &MemberName,
    document: &StatusDocument,
    documents: &Documents<'_>,
) -> Result<Writes, Incident> {
    let evidence = document.writes.clone().unwrap_or_default();
    // A switchover may choose any standby.
    let standbys = (documents.values().flatten()).filter(|it| it.streams());
    let are_healthy = standbys.map(|it| it.problem(ProblemKind::CannotWrite).is_none());
    let is_local = document
        .problem(ProblemKind::CannotWrite)
        .is_some_and(|it| it.subjects == [Problem::DISK]);
    let repair = match is_local && are_healthy.reduce(|a, b| a && b) == Some(true) {
        true => "Correct that, or run `primacy switchover`.",
        false => "Correct that. `primacy list` prints the error.",
    };
    if let Evidence::Refuted(reason) = evidence {
        return Err(Incident::new(Writes::Failing, reason, repair));
    }
    // Of the expired credentials, only a router's certificate has a subject.
    let expired = document
        .problems
        .iter()
        .filter(|it| it.is(ProblemKind::Expired));
    let expired = expired.flat_map(|it| &it.subjects).collect_vec();
    if let Some(incident) = of_routers(documents, &expired) {
        return Err(incident);
    }
    if has_silent_standbys(document, documents) {
        let happening = format!("no synchronous standby of {name} responds");
        return Err(Incident::new(Writes::Doubtful, happening, WAIT));
    }
    if document.problem(ProblemKind::CannotWrite).is_some() {
        let happening = format!("{name} cannot write to one of its directories");
        return Err(Incident::new(Writes::Endangered, happening, repair));
    }
    if let Some(router) = expired.first() {
        return Err(expiry(Writes::Endangered, router));
    }
    if document.problem(ProblemKind::RouterCannotUse).is_some() {
        let happening = format!("a router cannot log in on {name}");
        return Err(Incident::new(Writes::Endangered, happening, REPAIR_ROUTER));
    }
    Ok(match evidence {
        Evidence::Confirmed => Writes::On(name.clone()),
        Evidence::Refuted(_) | Evidence::Unknown => Writes::Untested(name.clone()),
    })
}

/// Returns the incident if routers cannot use the primary. A router that cannot reach the primary's host reports to the other agents.
/// `expired` has the routers whose certificates have expired.
fn of_routers(documents: &Documents<'_>, expired: &[&String]) -> Option<Incident> {
    let reports = documents
        .values()
        .flatten()
        .filter_map(|it| it.problem(ProblemKind::RouterNoWrites))
        .collect_vec();
    let first = reports.first()?;
    let mut routers = reports.iter().flat_map(|it| &it.subjects).unique();
    let writes = Writes::StoppedFor(routers.join(" and "));
    Some(
        match first.subjects.iter().find(|it| expired.contains(it)) {
            Some(router) => expiry(writes, router),
            None => Incident::new(writes, first.text.as_str(), REPAIR_ROUTER),
        },
    )
}

fn expiry(writes: Writes, router: &str) -> Incident {
    let happening = format!("the certificate of router {router} has expired");
    Incident::new(writes, happening, "Renew it.")
}

/// Returns whether a primary's synchronous standbys are all silent. Their connections outlast a lost host.
fn has_silent_standbys(primary: &StatusDocument, documents: &Documents<'_>) -> bool {
    let mut names = (primary.replication.iter())
        .filter(|it| matches!(it.sync_state.as_deref(), Some("sync" | "quorum")))
        .map(|it| it.application_name.as_str())
        .peekable();
    names.peek().is_some()
        && names.all(|standby| {
            documents
                .iter()
                .any(|(name, it)| it.is_none() && name.matches_application_name(standby))
        })
}

/// Returns the reason why a server answers no commit.
fn blockage(name: &MemberName, document: &StatusDocument) -> Option<Incident> {
    if document.problem(ProblemKind::Hang).is_some() {
        let happening = format!("PostgreSQL on {name} does not respond");
        return Some(Incident::new(
            Writes::Stopped,
            happening,
            ProblemKind::Hang.short_remedy(),
        ));
    }
    let wait = document.problem(ProblemKind::CommitsWait)?;
    let remedy = match wait.subjects == [Problem::SILENT_STANDBY] {
        true => {
            "It is connected, but confirms nothing: check its disk, and its network to the primary."
        }
        false => {
            "Start a standby, or accept commits without one: `primacy edit-config -s synchronous_mode_strict=false`."
        }
    };
    let happening = "commits wait for a synchronous standby";
    Some(Incident::new(Writes::Stopped, happening, remedy))
}
