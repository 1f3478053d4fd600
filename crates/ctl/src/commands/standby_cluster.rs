use std::time::Duration;

use jiff::Timestamp;
use primacy_client::members::leader;
use primacy_client::{Remote, Target, global_config};
use primacy_model::{Cluster, MemberName, ProblemKind, Role, State, link};
use primacy_net::Method;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};

use crate::clusters::Clusters;
use crate::console::ErrorStream;
use crate::context::Context;
use crate::error::refuse;
use crate::procedures::planned::returning::Return;
use crate::procedures::planned::upstreams::promotion_risk;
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
    let lacks_upstream = kind == Kind::Demote
        && ["host", "port", "restore_command"]
            .iter()
            .all(|key| !section.contains_key(*key));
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
        refuse!("Cluster is already in the required state");
    }
    context.print("Current cluster topology")?;
    context.show_all(&target, &clusters)?;
    if kind == Kind::Promote
        && context.program == Program::Primacy
        && let Some(section) = &global_config(cluster).standby_cluster
        && let Some(risk) = promotion_risk(&remote, &leader, section).await
    {
        context.warn(risk);
    }
    let scope = &target.scope;
    let progress = ErrorStream::of(&context.console);
    let mut returning = None;
    if is_linked && (lacks_upstream || section.contains_key("host")) {
        match Return::plan(&progress, &remote, scope, cluster, &leader, section.clone()).await {
            Ok(plan) => {
                context.print(plan.notes.join("\n"))?;
                returning = Some(plan);
            }
            Err(reason) if lacks_upstream => refuse!("{reason}. Nothing was changed"),
            // In a switch by hand, the other site is promoted afterwards.
            Err(_) => {}
        }
    }
    if kind == Kind::Promote
        && leader
            .data
            .problems
            .iter()
            .any(|it| it.is(ProblemKind::SiteSuperseded))
    {
        context.warn(
            "another site has been promoted: after this promotion, both sites will accept writes",
        );
    }
    let question = format!("Are you sure you want to {verb} {scope} cluster?");
    let refusal = format!("Aborted cluster {noun}");
    context.confirm(&question, &refusal).await?;

    let patch = match (kind, &returning) {
        (Kind::Demote, Some(plan)) => plan.patch.clone(),
        (Kind::Demote, None) => json!({"standby_cluster": section}),
        (Kind::Promote, _) if is_linked => {
            let term = links.term_of_promotion(Timestamp::now());
            json!({"standby_cluster": null, "site_switchover": null, link::OWN_KEY: {"name": scope, "term": term}})
        }
        (Kind::Promote, _) => json!({"standby_cluster": null}),
    };
    let failed =
        |text: String| Failure::refused(format!("Failed to {verb} {scope} cluster: {text}"));
    let answer = remote
        .request(&leader, Method::PATCH, "config", Some(&patch))
        .await
        .map_err(failed)?;
    if answer.status != 200 {
        // The prefix appears twice, as in patronictl, because scripts match the text.
        return Err(failed(format!(
            "Failed to {verb} {scope} cluster: /config PATCH status code={}, ({})",
            answer.status, answer.body
        )));
    }
    if let Some(plan) = returning {
        plan.wait(&progress, &remote, &target)
            .await
            .map_err(Failure::refused)?;
    }
    wait_for(context, &remote, &target, kind, &leader.name).await
}

/// The section that the command line describes.
fn remote_primary(context: &Context) -> Result<Map<String, Value>, Failure> {
    let mut section = Map::new();
    let options = &context.options;
    for (option, key) in [
        ("host", "host"),
        ("port", "port"),
        ("primary-slot-name", "primary_slot_name"),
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
