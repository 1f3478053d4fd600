//! `demote-cluster` in a linked site: makes a site that has returned follow the one that has taken over.

use std::collections::BTreeSet;
use std::time::Duration;

use itertools::Itertools;
use primacy_client::http::REQUEST_TIMEOUT;
use primacy_client::{Remote, Target};
use primacy_config::Map;
use primacy_ha::link::changes::{self, Demotion};
use primacy_model::api::StatusDocument;
use primacy_model::link::{Links, Purpose, Site, SiteReport, SiteRole};
use primacy_model::{Cluster, Member, ProblemKind, ReplicationState, Role, State, readable_size};
use tokio::time::Instant;

use super::{CHECK_TIMEOUT, require, wait_for};
use crate::console::ErrorStream;

/// Maximum time for the rewinds, which may copy much of a large database.
const RETURN_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Maximum time for which no member reaches a new state or position, and none is being rewound or copied.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

/// How the wait for a demoted site has ended. The texts are for the operator.
enum Following {
    Yes,
    NeedsCopy(String),
    Stalled(String),
}

/// Returns what the leader knows about the linked sites.
pub(crate) async fn reports(remote: &Remote, leader: &Member) -> Vec<SiteReport> {
    let answer = remote.get(leader, "patroni", REQUEST_TIMEOUT).await.ok();
    let status = answer.and_then(|it| StatusDocument::parse(it.body));
    status.unwrap_or_default().linked_sites
}

/// Plans the demotion of a linked site. `section` has the options of the command line.
pub(crate) async fn plan(
    progress: &ErrorStream,
    remote: &Remote,
    config: &Map,
    leader: &Member,
    section: Map,
) -> Option<Demotion> {
    let limit = match changes::names_upstream(&section) {
        true => Duration::ZERO,
        false => CHECK_TIMEOUT,
    };
    let mut latest = Vec::new();
    // The network may have returned a moment ago. After the limit, the latest reports decide.
    let _ = wait_for(progress, limit, async || {
        latest = reports(remote, leader).await;
        require!(
            latest.iter().any(|it| it.role == SiteRole::Primary),
            "no other site is known to accept writes"
        );
        Ok(())
    })
    .await;
    changes::demote(
        config,
        section,
        &latest,
        leader.data.connection().map(|it| it.port),
    )
}

/// Returns whether production would follow a site that is being tested.
pub(crate) fn gives_way_to_test(config: &Map, demotion: &Demotion) -> bool {
    let links = Links::of(config);
    let is_tested = |site: &Site| site.purpose == Some(Purpose::Test);
    let is_upstream = |site: &Site| {
        (demotion.upstream.as_ref())
            .is_some_and(|it| it.name == site.name && it.role != SiteRole::Standby)
    };
    !is_tested(&links.own) && (links.others.values()).any(|it| is_upstream(it) && is_tested(it))
}

/// Describes what the demotion gives up. In a switch by hand, the other site is promoted afterwards, and nothing is lost.
pub(crate) fn notes(scope: &str, config: &Map, demotion: &Demotion) -> Vec<String> {
    let Some(upstream) = demotion
        .upstream
        .as_ref()
        .filter(|it| it.role != SiteRole::Standby)
    else {
        return Vec::new();
    };
    let name = &upstream.name;
    let mut notes = vec![format!(
        "{scope} will follow {name}. Commits that {name} lacks are removed from the database. They are saved as files only if pg_wal \
         still has their WAL: after a long split brain, take a dump first."
    )];
    if let Some(size) = upstream.diverged_bytes.map(readable_size) {
        notes.push(format!(
            "{scope} has written {size} of WAL that {name} lacks, including the unused rest of each switched WAL file."
        ));
    }
    if gives_way_to_test(config, demotion) {
        notes.push(format!("{name} was promoted for a test, so {scope} gives up all its commits since that test began."));
    }
    if upstream.role == SiteRole::Unknown {
        notes.push(format!(
            "{name} does not respond. {scope} stays read-only, and follows {name} when it responds. Then run `primacy check {scope}`."
        ));
    }
    if upstream.has_forked && changes::reads_archive(config) {
        notes.push(format!(
            "The WAL archive of {scope} has a timeline that {name} lacks, so {scope} stops using that archive. Its files stay. When \
             {scope} is the primary site again, enable backups with an empty repository."
        ));
    }
    notes
}

/// Waits until all members stream the WAL of `site`. The error names the command for a new copy.
pub(crate) async fn wait(
    progress: &ErrorStream,
    remote: &Remote,
    target: &Target,
    site: &str,
) -> Result<(), String> {
    let scope = &target.scope;
    let (mut seen, mut changed_at) = (BTreeSet::new(), Instant::now());
    let ended = wait_for(progress, RETURN_TIMEOUT, async || {
        let cluster = remote.read(target).await.map_err(|it| it.to_string())?;
        let waiting = not_following(&cluster);
        require!(!cluster.members.is_empty(), "{scope} has no members");
        if waiting.is_empty() {
            return Ok(Following::Yes);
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
            return Ok(Following::NeedsCopy(format!(
                "{scope} is read-only now, and cannot be rewound to the history of {site}. {offer}"
            )));
        }
        for member in &waiting {
            let (state, position) = (member.data.state, member.data.xlog_location);
            // A member that retries in vain alternates between the same values.
            let is_new = seen.insert((member.name.clone(), state.map(State::as_str), position));
            if is_new || matches!(state, Some(State::Stopping | State::CreatingReplica)) {
                changed_at = Instant::now();
            }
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
        let is_cut_off = (cluster.problems().iter()).any(|it| it.is(ProblemKind::SiteDisconnected));
        let remedy = match is_cut_off {
            true => format!("When {site} responds again, run `primacy check {scope}`"),
            false => format!("{site} may have removed the WAL that they need. {offer}"),
        };
        Ok(Following::Stalled(format!(
            "{scope} is configured as a standby cluster, but {obstacle}. The agents keep trying.\n{problems}{remedy}"
        )))
    });
    match ended.await? {
        Following::Yes => Ok(()),
        Following::NeedsCopy(advice) | Following::Stalled(advice) => Err(advice),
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
