//! Changes the cluster's configuration.

use futures_util::future::join_all;
use primacy_config::{Map, problems};
use primacy_dcs::StoreError;
use primacy_model::api::{CheckBody, TrialResults};
use primacy_model::{Cluster, Problem, Version, chain};

use super::{Outcome, Status, config, pause};
use crate::observe::facts::{RESPONSE_TIMEOUT, request_tests};
use crate::{Error, Remote, Target};

/// Returns the warnings about an edit, or fails if the edit is invalid.
pub async fn review(
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    stored: &Map,
    edited: &Map,
) -> Result<Vec<String>, Error> {
    permitted(remote, cluster, edited).await?;
    let warnings = problems::of_edit(&target.scope, stored, edited, remote.limits)
        .map_err(|error| Error::refused(format!("{error}. Nothing was changed")))?;
    let mut warnings = Vec::from_iter(warnings.iter().map(ToString::to_string));
    let changed = changed_parameters(stored, edited);
    if !changed.is_empty() {
        warnings.extend(
            overridden(remote, cluster, changed)
                .await
                .iter()
                .map(ToString::to_string),
        );
    }
    Ok(warnings)
}

/// Replaces the configuration if it still has this version.
pub async fn store(remote: &Remote, target: &Target, edited: &Map, version: Version) -> Outcome {
    // An operation may have begun while the operator edited or read.
    let edited = async { permitted(remote, &remote.read(target).await?, edited).await };
    let edited = match edited.await {
        Ok(edited) => edited,
        Err(failure) => return Outcome::new(Status::Refused, failure),
    };
    // A repetition could not tell its own first attempt from another client's change.
    match config::replace_once(remote, target, &edited, version).await {
        Ok(true) => Outcome::new(Status::Done, "Configuration changed"),
        Ok(false) => Outcome::new(
            Status::Refused,
            "Config modification aborted due to concurrent changes",
        ),
        Err(error @ StoreError::Unknown { .. }) => Outcome::new(Status::Unknown, chain(&error)),
        Err(error) => Outcome::new(Status::Refused, chain(&error)),
    }
}

/// Returns the configuration to store, unless a long operation forbids the edit.
async fn permitted(remote: &Remote, cluster: &Cluster, edited: &Map) -> Result<Map, Error> {
    refuse_during_upgrade(cluster)?;
    let reviewed = pause::reviewed(remote, cluster, edited.clone()).await;
    reviewed.map_err(|reason| Error::refused(format!("{reason}. Nothing was changed")))
}

pub fn refuse_during_upgrade(cluster: &Cluster) -> Result<(), Error> {
    match cluster.refusal_during_upgrade() {
        Some(reason) => Err(Error::refused(format!("{reason}. Nothing was changed"))),
        None => Ok(()),
    }
}

fn changed_parameters(old: &Map, new: &Map) -> Map {
    let parameters = |config: &Map| {
        config
            .get("postgresql")?
            .get("parameters")?
            .as_object()
            .cloned()
    };
    let (old, mut new) = (
        parameters(old).unwrap_or_default(),
        parameters(new).unwrap_or_default(),
    );
    new.retain(|name, value| old.get(name) != Some(value));
    new
}

/// Returns a problem for each of these parameters that `ALTER SYSTEM` or its own file overrides on a member that responds.
async fn overridden(
    remote: &Remote,
    cluster: &Cluster,
    parameters: primacy_config::Map,
) -> Vec<Problem> {
    let body = CheckBody::Parameters { parameters };
    let requests = cluster
        .members
        .iter()
        .map(|it| request_tests::<TrialResults>(remote, it, &body, RESPONSE_TIMEOUT));
    join_all(requests)
        .await
        .into_iter()
        .filter_map(|it| it.ok()?)
        .flat_map(|it| it.problems)
        .collect()
}
