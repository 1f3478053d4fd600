use std::time::Duration;

use jiff::Timestamp;
use primacy_client::members::leader;
use primacy_client::{Remote, Target, global_config};
use primacy_ha::link::changes;
use primacy_model::link::SiteRole;
use primacy_model::{Cluster, Member, MemberName, ProblemKind, ReplicationState, Role, State};
use primacy_net::Method;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};

use crate::clusters::Clusters;
use crate::console::ErrorStream;
use crate::context::Context;
use crate::error::refuse;
use crate::procedures::planned::{returning, upstreams};
use crate::schedule::timestamp;
use crate::{Failure, Program};

/// Time between two reads of the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time for the role change, which may need a large shutdown checkpoint or the end of recovery.
const ROLE_CHANGE_TIMEOUT: Duration = Duration::from_secs(3600);

const NO_UPSTREAM: &str = "At least --host, --port or --restore-command should be specified";

/// The role change of the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Become a standby cluster.
    Demote,
    /// Stop following the remote primary.
    Promote,
}

impl Kind {
    fn verb(self) -> &'static str {
        match self {
            Kind::Demote => "demote",
            Kind::Promote => "promote",
        }
    }

    fn noun(self) -> &'static str {
        match self {
            Kind::Demote => "demotion",
            Kind::Promote => "promotion",
        }
    }

    /// The leader's role when it is done.
    fn target_role(self) -> Role {
        match self {
            Kind::Demote => Role::StandbyLeader,
            Kind::Promote => Role::Primary,
        }
    }
}

pub(super) async fn run(context: &mut Context, kind: Kind) -> Result<(), Failure> {
    let section = match kind {
        Kind::Demote => remote_primary(context)?,
        Kind::Promote => Map::new(),
    };
    let lacks_upstream = kind == Kind::Demote && !changes::names_upstream(&section);
    if lacks_upstream && context.program != Program::Primacy {
        refuse!("{NO_UPSTREAM}");
    }
    let target = context.target()?;
    let remote = context.connect()?;
    let clusters = Clusters::read(context, &remote, &target).await?;
    let cluster = clusters.main();
    let links = global_config(cluster).links;
    let is_linked = !links.others.is_empty();
    if lacks_upstream && !is_linked {
        refuse!("{NO_UPSTREAM}");
    }
    let (verb, noun) = (kind.verb(), kind.noun());
    let Some(leader) = leader(cluster) else {
        refuse!("Cluster has no leader, {noun} is not possible");
    };
    if leader.data.role == Some(kind.target_role()) {
        let supersedes = kind == Kind::Promote && is_linked && !is_test(context) && {
            let reports = returning::reports(&remote, &leader).await;
            // Patroni's command never replaces a site that responds.
            let is_silent = reports.iter().all(|it| it.role == SiteRole::Unknown);
            changes::can_supersede(&links, &reports)
                && (is_silent || context.program == Program::Primacy)
        };
        if !supersedes {
            refuse!("Cluster is already in the required state");
        }
        context.warn("this site already accepts writes for a test. After this promotion, it replaces the other site, which becomes read-only");
    }
    context.print("Current cluster topology")?;
    context.show_all(&target, &clusters)?;
    let scope = &target.scope;
    let progress = ErrorStream::of(&context.console);
    let (patch, upstream) = match kind {
        Kind::Promote => (
            confirmed_promotion(context, &remote, scope, cluster, &leader).await?,
            None,
        ),
        Kind::Demote => {
            let config = stored_config(cluster);
            let is_named = changes::names_upstream(&section);
            let demotion = match is_linked {
                true => returning::plan(&progress, &remote, &config, &leader, section).await,
                false => changes::demote(&config, section, &[], None),
            };
            let Some(demotion) = demotion else {
                refuse!(
                    "no other site is known to accept writes. To exchange the roles, use `primacy switchover-site`. To give up the \
                     commits of this site, first run `primacy promote-cluster` in the other site. Otherwise add --host. Nothing was changed"
                );
            };
            // The record of the other site may be older than the failover that has replaced this one.
            let is_replaced =
                (leader.data.problems.iter()).any(|it| it.is(ProblemKind::SiteSuperseded));
            if !is_named && !is_replaced && returning::gives_way_to_test(&config, &demotion) {
                refuse!(
                    "the other site was promoted for a test, and {scope} would lose all its commits since then. To end the test, run \
                     `primacy demote-cluster` in the other site. To keep the data of the test instead, add --host. Nothing was changed"
                );
            }
            for note in returning::notes(scope, &config, &demotion) {
                context.print(note)?;
            }
            confirm(context, kind, scope).await?;
            (demotion.patch, demotion.upstream)
        }
    };
    let failed =
        |text: String| Failure::refused(format!("Failed to {verb} {scope} cluster: {text}"));
    let answer = remote
        .request(&leader, Method::PATCH, "config", Some(&patch.into()))
        .await
        .map_err(failed)?;
    if answer.status != 200 {
        // The prefix appears twice, as in patronictl, because scripts match the text.
        return Err(failed(format!(
            "Failed to {verb} {scope} cluster: /config PATCH status code={}, ({})",
            answer.status, answer.body
        )));
    }
    if let Some(site) = upstream.filter(|it| it.role == SiteRole::Primary) {
        returning::wait(&progress, &remote, &target, &site.name)
            .await
            .map_err(Failure::refused)?;
    }
    wait_for(context, &remote, &target, kind, &leader.name).await
}

fn stored_config(cluster: &Cluster) -> Map<String, Value> {
    let stored = cluster.config.as_ref();
    stored.map(|it| it.value.clone()).unwrap_or_default()
}

async fn confirm(context: &mut Context, kind: Kind, scope: &str) -> Result<(), Failure> {
    let question = format!("Are you sure you want to {} {scope} cluster?", kind.verb());
    let refusal = format!("Aborted cluster {}", kind.noun());
    context.confirm(&question, &refusal).await
}

/// Prints the risks of a promotion, asks the operator, and returns the change of `/config`.
async fn confirmed_promotion(
    context: &mut Context,
    remote: &Remote,
    scope: &str,
    cluster: &Cluster,
    leader: &Member,
) -> Result<Map<String, Value>, Failure> {
    let (global, config) = (global_config(cluster), stored_config(cluster));
    let section = global.standby_cluster.as_ref();
    let mut is_test = is_test(context);
    if is_test && section.is_none() {
        refuse!("--test applies only to a standby cluster. Nothing was changed");
    }
    if context.program == Program::Primacy
        && let Some(section) = section
    {
        let risk = upstreams::promotion_risk(remote, leader, section).await;
        if let Some(warning) = risk.warning.filter(|_| !is_test) {
            context.warn(warning);
        }
        if let Some(site) = global.upstream_site() {
            warn_of_test(context, scope, &config);
            if !is_test && !risk.is_upstream_writable {
                let name = &site.name;
                context.warn(format!(
                    "{scope} replaces {name}, which becomes read-only as soon as it reaches {scope}. For a test, add --test"
                ));
            }
        }
    }
    let has_problem = |kind| leader.data.problems.iter().any(|it| it.is(kind));
    if section.is_some() && leader.data.may_have_diverged {
        context.warn(format!(
            "{scope} has not followed the other site since its last test or split brain. It keeps its own commits of that time, and \
             lacks those of the other site"
        ));
    }
    // The key of a replica that streams may only be newer than the leader's.
    let is_ahead = |it: &&Member| {
        it.data.replication_state != Some(ReplicationState::Streaming)
            && !it.data.may_have_diverged
            && leader
                .data
                .xlog_location
                .is_some_and(|own| it.data.xlog_location > Some(own))
    };
    if let Some(Member { name, .. }) = cluster
        .members
        .iter()
        .find(is_ahead)
        .filter(|_| section.is_some())
    {
        context.warn(format!(
            "{name} has more WAL than the standby leader {}, and this promotion gives up those commits. To keep them, first run \
             `primacy switchover {scope} --candidate {name}`",
            leader.name
        ));
    }
    if has_problem(ProblemKind::SiteSuperseded) {
        context.warn(
            "another site has been promoted: after this promotion, that site becomes read-only, and this one lacks its commits",
        );
    }
    confirm(context, Kind::Promote, scope).await?;
    if section.is_some() && context.program != Program::Primacy {
        // As after `edit-config`, the leader finds out whether this is a test.
        return Ok(changes::leave_standby(&config));
    }
    // Only `switchover-site` replaces a site that accepts writes. The operator may have stopped it because of the warning.
    if let Some(section) = section.filter(|_| !is_test && global.upstream_site().is_some()) {
        is_test = upstreams::is_writable(remote, leader, section).await;
    }
    let production = changes::production(&global.links).filter(|_| is_test);
    Ok(changes::promote(&config, production, Timestamp::now()))
}

fn is_test(context: &Context) -> bool {
    context.program == Program::Primacy && context.options.is_set("test")
}

fn warn_of_test(context: &mut Context, scope: &str, config: &Map<String, Value>) {
    context.warn(format!(
        "subscriptions and scheduled jobs will run in {scope}. In a test, first cut {scope} off from their publishers and other peers"
    ));
    if changes::reads_archive(config) {
        context.warn(format!(
            "{scope} will write a new timeline to its WAL archive. After a test, its backups need an empty repository"
        ));
    }
}

/// The section that the command line describes.
fn remote_primary(context: &Context) -> Result<Map<String, Value>, Failure> {
    let mut section = Map::new();
    let options = &context.options;
    for (option, key) in [
        ("host", "host"),
        ("port", "port"),
        ("primary-slot-name", "primary_slot_name"),
        ("application-name", "application_name"),
        ("restore-command", "restore_command"),
    ] {
        let Some(text) = options.text(option).filter(|text| !text.is_empty()) else {
            continue;
        };
        let value = match key {
            "port" => {
                let port: u16 = text.parse().map_err(|_| {
                    options.invalid(format!(
                        "Invalid value for '--port': '{text}' is not a valid integer."
                    ))
                })?;
                json!(port)
            }
            _ => json!(text),
        };
        section.insert(key.to_owned(), value);
    }
    Ok(section)
}

/// Prints progress until the leader has its new role.
async fn wait_for(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    kind: Kind,
    before: &MemberName,
) -> Result<(), Failure> {
    let deadline = Instant::now() + ROLE_CHANGE_TIMEOUT;
    loop {
        let clusters = Clusters::read(context, remote, target).await?;
        let cluster = clusters.main();
        let now = timestamp();
        if is_done(cluster, kind, before) {
            context.print(format!("{now} cluster is successfully {}d", kind.verb()))?;
            return context.show_all(target, &clusters);
        }
        let text = progress(cluster, kind, before);
        context.print(format!("{now} {text}"))?;
        if Instant::now() > deadline {
            refuse!(
                "The configuration is changed, but {} is not {}d after an hour: look at the leader's log",
                target.scope,
                kind.verb()
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn is_done(cluster: &Cluster, kind: Kind, before: &MemberName) -> bool {
    let running = |name: &str| {
        cluster
            .member(name)
            .is_some_and(|member| member.data.state == Some(State::Running))
    };
    let leads = cluster.leader_member().is_some_and(|leader| {
        leader.data.role == Some(kind.target_role()) && running(&leader.name)
    });
    leads && (kind == Kind::Promote || running(before))
}

fn progress(cluster: &Cluster, kind: Kind, before: &MemberName) -> String {
    let unlocked = if cluster.is_unlocked() {
        "True"
    } else {
        "False"
    };
    let leader = leader(cluster);
    let data = leader.as_ref().map(|leader| &leader.data);
    let role = data.and_then(|data| data.role).map_or("None", Role::as_str);
    let state = data
        .and_then(|data| data.state)
        .map_or("None", State::as_str);
    let mut text =
        format!("cluster is unlocked: {unlocked}, leader role: {role}, leader state: {state}");
    let state = cluster.member(before).and_then(|member| member.data.state);
    if kind == Kind::Demote
        && leader.is_some_and(|leader| leader.name != *before)
        && let Some(state) = state
    {
        text.push_str(&format!(", previous leader state: '{}'", state.as_str()));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use primacy_model::{Leader, Member, MemberData, Version};

    /// `b` leads now, `a` did before.
    fn changing(role: Role, before: State) -> Cluster {
        let version = Version(1);
        let member = |name: &str, role, state| Member {
            name: name.into(),
            version,
            session: None,
            data: MemberData {
                role: Some(role),
                state: Some(state),
                ..MemberData::default()
            },
        };
        Cluster {
            leader: Some(Leader {
                name: "b".into(),
                version,
                session: None,
            }),
            members: vec![
                member("a", Role::Replica, before),
                member("b", role, State::Running),
            ],
            ..Cluster::default()
        }
    }

    #[test]
    fn the_awaited_condition_is_reported() {
        let a = MemberName::from("a");
        let stopped = changing(Role::StandbyLeader, State::Stopped);
        assert_eq!(
            progress(&stopped, Kind::Demote, &a),
            "cluster is unlocked: False, leader role: standby_leader, leader state: running, previous leader state: 'stopped'"
        );
        assert_eq!(
            progress(&stopped, Kind::Promote, &a),
            "cluster is unlocked: False, leader role: standby_leader, leader state: running"
        );
        assert_eq!(
            progress(&Cluster::default(), Kind::Promote, &a),
            "cluster is unlocked: True, leader role: None, leader state: None"
        );
        assert!(!is_done(&stopped, Kind::Demote, &a));
        let all = changing(Role::StandbyLeader, State::Running);
        assert!(is_done(&all, Kind::Demote, &a) && !is_done(&all, Kind::Promote, &a));
        let promoted = changing(Role::Primary, State::Stopped);
        assert!(is_done(&promoted, Kind::Promote, &a));
    }
}
