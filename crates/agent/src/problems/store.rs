//! Problems of the store.

use std::time::Duration;

use primacy_config::DcsSection;
use primacy_config::local::RaftSection;
use primacy_dcs::{Majority, Store};
use primacy_model::{Problem, ProblemKind, Role};
use primacy_raft::{Observer, Overview, RaftClient};
use tokio::time::Instant;

use crate::published::StatusSnapshot;

/// Maximum time for the members of the store to respond. The warning must appear before the primary is demoted.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the problems, and the members if they were asked. An external store gets no request while it works.
pub(super) async fn problems(
    status: &StatusSnapshot,
    section: &DcsSection,
    store: &dyn Store,
    node: Option<&Observer>,
) -> (Vec<Problem>, Option<Majority>) {
    let mut found = store.problems();
    found.extend(
        status
            .failures
            .refused_write
            .as_deref()
            .map(Problem::of_refused_write),
    );
    let overview = match (&status.failures.store, node) {
        (Some(_), _) => overview(section, store).await,
        (None, Some(node)) => Some(node.overview().await),
        (None, None) => None,
    };
    match &status.failures.store {
        None => found.extend(overview.iter().flat_map(Overview::problems)),
        Some((since, error)) => {
            let mut problem = overview
                .as_ref()
                .and_then(Overview::loss)
                .unwrap_or_else(|| {
                    let text = format!(
                        "DCS is not accessible for {} s ({error})",
                        since.elapsed().as_secs()
                    );
                    Problem::new(ProblemKind::StoreUnreachable, &status.name, text)
                });
            problem.text += &consequence(status);
            found.push(problem);
        }
    }
    (found, overview.map(|it| it.majority))
}

/// Returns why the store cannot be used, which has just failed with `error`.
pub(crate) async fn unreachable(section: &DcsSection, store: &dyn Store, error: &str) -> String {
    let overview = overview(section, store)
        .await
        .filter(|it| it.majority.responding() > 0);
    match overview.and_then(|it| it.loss()) {
        Some(problem) => format!("{error}; {problem}"),
        None => error.to_owned(),
    }
}

async fn overview(section: &DcsSection, store: &dyn Store) -> Option<Overview> {
    match section {
        DcsSection::Raft(raft) => embedded_overview(raft).await,
        _ => Majority::of(store, Instant::now() + RESPONSE_TIMEOUT)
            .await
            .map(Overview::from),
    }
}

pub(super) async fn embedded_majority(section: &RaftSection) -> Option<Majority> {
    Some(embedded_overview(section).await?.majority)
}

async fn embedded_overview(section: &RaftSection) -> Option<Overview> {
    let (config, deadline) = (section.into(), Instant::now() + RESPONSE_TIMEOUT);
    // A new client reads the certificates, from a disk that may hang.
    let client = tokio::task::spawn_blocking(move || RaftClient::new(&config));
    let client = tokio::time::timeout_at(deadline, client)
        .await
        .ok()?
        .ok()?
        .ok()?;
    Some(client.overview(deadline).await)
}

fn consequence(status: &StatusSnapshot) -> String {
    let now = Instant::now();
    match status
        .lease_until
        .filter(|_| status.role == Role::Primary && !status.global.pause)
    {
        None if status.is_former_primary && status.role != Role::Primary => {
            ". This member was the primary, and has stopped accepting writes".into()
        }
        None if status.role == Role::Primary => String::new(),
        None => ". This member cannot be promoted without the DCS".into(),
        Some(_) if status.global.failsafe_mode => {
            ". This primary continues while all other members respond (failsafe mode)".into()
        }
        Some(until) if status.global.bridges_outages => format!(
            ". This primary stops accepting writes in {} s, or within 90 s of the failure if all other members agree",
            (until - now).as_secs()
        ),
        Some(until) => format!(
            ". This primary stops accepting writes in {} s at the latest",
            (until - now).as_secs()
        ),
    }
}
