//! `demote-cluster` in a linked site: makes a site that has returned follow the one that has taken over.

use std::time::Duration;

use itertools::Itertools;
use primacy_client::http::REQUEST_TIMEOUT;
use primacy_client::{Remote, Target, global_config};
use primacy_model::link::{self, SiteReport, SiteRole};
use primacy_model::{Cluster, Member, NO_ARCHIVE, ProblemKind, ReplicationState, Role, State};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::{CHECK_TIMEOUT, require, wait_for};
use crate::console::ErrorStream;

/// Maximum time for the rewinds, which may copy much of a large database.
const RETURN_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Maximum time for which no member changes its state or its position, and none is being rewound or copied.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);
/// The key of `/config` that keeps the settings of an archive which the site must no longer use.
const FORMER_ARCHIVE: &str = "x-primacy-former-archive";

pub(crate) struct Return {
    pub(crate) site: String,
    /// The change of `/config`.
    pub(crate) patch: Value,
    pub(crate) notes: Vec<String>,
}

impl Return {
    /// Plans the return to the linked site that accepts writes. `section` has the options of the command line.
    pub(crate) async fn plan(
        progress: &ErrorStream,
        remote: &Remote,
        scope: &str,
        cluster: &Cluster,
        leader: &Member,
        mut section: Map<String, Value>,
    ) -> Result<Self, String> {
        let links = global_config(cluster).links;
        let given = section.get("host").and_then(Value::as_str);
        let is_meant = |site: &&link::Site| {
            given.is_none_or(|hosts| {
                hosts
                    .split(',')
                    .any(|host| site.hosts.iter().any(|it| it == host))
            })
        };
        let limit = given.map_or(CHECK_TIMEOUT, |_| Duration::ZERO);
        let found = wait_for(progress, limit, async || {
            let answer = remote.get(leader, "patroni", REQUEST_TIMEOUT).await?;
            let mut reports =
                SiteReport::list_of(&serde_json::from_str(&answer.body).unwrap_or_default());
            reports.retain(|it| it.role == SiteRole::Primary);
            let pairs = links
                .others
                .values()
                .filter(is_meant)
                .cartesian_product(reports);
            let pairs = pairs.filter(|(site, report)| site.name == report.name);
            pairs.max_by_key(|it| it.1.term).ok_or_else(|| {
                "no other site is known to accept writes. To exchange the roles, use `primacy switchover-site`. Otherwise add --host".to_owned()
            })
        });
        let (site, report) = found.await?;
        let name = &site.name;
        if given.is_none() {
            let port = leader.data.connection().map(|it| it.port);
            section.insert("host".into(), site.hosts.join(",").into());
            section.insert("port".into(), json!(port));
            section
                .entry("primary_slot_name")
                .or_insert_with(|| link::slot(scope).into());
        }
        let config = json!(cluster.config.as_ref().map(|it| &it.value));
        let mut patch = json!({"standby_cluster": section});
        if config["slots"].is_object() {
            patch["slots"] = json!({link::slot(name): null});
        }
        let mut notes = vec![format!(
            "{scope} will follow {name}. Commits that {name} lacks are removed from the database. They are saved as files only if pg_wal still has their WAL: after a long split brain, take a dump first."
        )];
        let restore = &config["postgresql"]["recovery_conf"]["restore_command"];
        // PostgreSQL prefers the archive, where files of the same names now have other content.
        if report.has_forked && restore.is_string() {
            let archive = &config["postgresql"]["parameters"]["archive_command"];
            patch[FORMER_ARCHIVE] = json!({"restore_command": restore, "archive_command": archive, "backup": config["backup"]});
            patch["backup"] = Value::Null;
            patch["postgresql"] = json!({"recovery_conf": {"restore_command": null}, "parameters": {"archive_command": NO_ARCHIVE}});
            notes.push(format!(
                "The WAL archive of {scope} has a timeline that {name} lacks, so {scope} stops using that archive. Its files stay. When \
                 {scope} is the primary site again, enable backups with an empty repository."
            ));
        }
        Ok(Return {
            site: name.clone(),
            patch,
            notes,
        })
    }

    /// Waits until all members stream. The error names the command for a new copy.
    pub(crate) async fn wait(
        &self,
        progress: &ErrorStream,
        remote: &Remote,
        target: &Target,
    ) -> Result<(), String> {
        let (scope, site) = (&target.scope, &self.site);
        let (mut last, mut changed_at) = (Vec::new(), Instant::now());
        let ended = wait_for(progress, RETURN_TIMEOUT, async || {
            let cluster = remote.read(target).await.map_err(|it| it.to_string())?;
            let waiting = not_following(&cluster);
            require!(!cluster.members.is_empty(), "{scope} has no members");
            if waiting.is_empty() {
                return Ok(Ok(()));
            }
            let names = waiting.iter().map(|it| &it.name).join(" ");
            let offer = format!("For a new copy, run `primacy reinit {scope} {names}`");
            let needs_copy = |member: &&Member| {
                member
                    .data
                    .problems
                    .iter()
                    .any(|it| it.is(ProblemKind::NeedsCopy))
            };
            if waiting.iter().all(needs_copy) {
                return Ok(Err(format!(
                    "{scope} is read-only now, and cannot be rewound to the history of {site}. {offer}"
                )));
            }
            let states = Vec::from_iter(
                waiting
                    .iter()
                    .map(|it| (it.data.state, it.data.xlog_location)),
            );
            let is_working = states
                .iter()
                .any(|it| matches!(it.0, Some(State::Stopping | State::CreatingReplica)));
            if is_working || states != last {
                (last, changed_at) = (states, Instant::now());
            }
            let state = |it: &&Member| {
                format!(
                    "{} ({})",
                    it.name,
                    it.data.state.map_or("unknown", State::as_str)
                )
            };
            let obstacle = format!(
                "no WAL of {site} reaches {}",
                waiting.iter().map(state).join(", ")
            );
            require!(changed_at.elapsed() > STALL_TIMEOUT, "{obstacle}");
            let problems = waiting
                .iter()
                .flat_map(|it| &it.data.problems)
                .map(|it| format!("{it}\n"))
                .join("");
            Ok(Err(format!(
                "{scope} is configured as a standby cluster, but {obstacle}. The agents keep trying.\n{problems}{site} may have removed the WAL \
                 that they need. {offer}"
            )))
        });
        ended.await?
    }
}

fn not_following(cluster: &Cluster) -> Vec<&Member> {
    let streams = |it: &Member| it.data.replication_state == Some(ReplicationState::Streaming);
    let leader = cluster.leader_member();
    let leader = leader.filter(|it| it.data.role == Some(Role::StandbyLeader) && streams(it));
    let follows = |it: &Member| {
        leader.is_some_and(|leader| streams(it) && it.data.timeline == leader.data.timeline)
    };
    let members = cluster.members.iter();
    members
        .filter(|it| !follows(it) && !it.data.tags.nostream())
        .collect()
}
