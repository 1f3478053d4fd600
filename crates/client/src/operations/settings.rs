//! Changes the cluster's configuration.

use std::time::Duration;

use futures_util::future::join_all;
use itertools::Itertools;
use primacy_config::{Map, problems};
use primacy_dcs::StoreError;
use primacy_model::api::{CheckBody, TrialResults};
use primacy_model::link::{OTHERS_KEY, OWN_KEY};
use primacy_model::{Cluster, DynamicConfig, Version, chain};

use super::{Outcome, Status, config, pause};
use crate::observe::facts::{RESPONSE_TIMEOUT, request_tests};
use crate::{Error, Remote, Target};

/// Maximum time for the leader to try new parameters. The others get less, so that a member that is down delays no change for long.
const LEADER_TIMEOUT: Duration = Duration::from_secs(12);

const CONCURRENT_CHANGES: &str = "Config modification aborted due to concurrent changes";

/// What a review does with a value that the agents would ignore, or that PostgreSQL would reject.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WrongValues {
    Refuse,
    /// Scripts for `patronictl` rely on any value being stored.
    Warn,
}

/// Returns the warnings about an edit, or fails if the edit is invalid.
pub async fn review(
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    (stored, edited): (&Map, &Map),
    wrong_values: WrongValues,
) -> Result<Vec<String>, Error> {
    permitted(remote, cluster, edited).await?;
    let warnings = problems::of_edit(&target.scope, stored, edited, remote.limits)
        .map_err(|error| Error::refused(format!("{error}. Nothing was changed")))?;
    let mut warnings = Vec::from_iter(warnings.iter().map(ToString::to_string));
    let refuse = |mistakes: &[String]| match wrong_values {
        WrongValues::Refuse if !mistakes.is_empty() => Err(Error::refused(format!(
            "Nothing was changed, because this would follow: {}",
            mistakes.join("\n")
        ))),
        _ => Ok(()),
    };
    let mistakes = problems::mistakes_of_edit(stored, edited);
    refuse(&Vec::from_iter(mistakes.into_iter().map(|it| it.0)))?;
    refuse(&past_acknowledgements(stored, edited, remote.limits))?;
    let changed = changed_parameters(stored, edited);
    if !changed.is_empty() {
        let (results, failures): (Vec<_>, Vec<_>) =
            (try_parameters(remote, cluster, changed).await.into_iter()).partition_result();
        if wrong_values == WrongValues::Refuse && results.is_empty() && !failures.is_empty() {
            warnings.push(format!(
                "no member could test whether PostgreSQL accepts these parameters: {}. Run `primacy check` after the change",
                failures[0]
            ));
        }
        let rejections = Vec::from_iter(results.iter().filter_map(|it| it.obstacle.clone()));
        refuse(&rejections)?;
        warnings.extend(rejections);
        let overridden = results.iter().flat_map(|it| &it.problems);
        warnings.extend(overridden.map(ToString::to_string));
    }
    Ok(warnings)
}

/// Replaces the configuration, unless another client has changed it since it was read as `original`.
pub async fn store(
    remote: &Remote,
    target: &Target,
    original: &DynamicConfig,
    edited: &Map,
) -> Outcome {
    for _ in 0..config::WRITE_ATTEMPTS {
        let (edited, version) = match rebased(remote, target, original, edited).await {
            Ok(write) => write,
            Err(failure) => return Outcome::new(Status::Refused, failure),
        };
        // A repetition after an unknown outcome could not tell its own first attempt from another client's change.
        match config::replace_once(remote, target, &edited, version).await {
            Ok(true) => return Outcome::new(Status::Done, "Configuration changed"),
            Ok(false) => {}
            Err(error @ StoreError::Unknown { .. }) => {
                return Outcome::new(Status::Unknown, chain(&error));
            }
            Err(error) => return Outcome::new(Status::Refused, chain(&error)),
        }
    }
    Outcome::new(Status::Refused, CONCURRENT_CHANGES)
}

/// Returns the configuration to store now, and the version that it replaces.
async fn rebased(
    remote: &Remote,
    target: &Target,
    original: &DynamicConfig,
    edited: &Map,
) -> Result<(Map, Version), Error> {
    let cluster = remote.read(target).await?;
    // An operation may have begun while the operator edited or read.
    let edited = permitted(remote, &cluster, edited).await?;
    let current = cluster.config.as_ref();
    current
        .and_then(|it| {
            Some((
                with_new_records(&original.value, &it.value, edited)?,
                it.version,
            ))
        })
        .ok_or_else(|| Error::refused(CONCURRENT_CHANGES))
}

/// Adds what the leader has recorded about linked clusters during an edit. Returns `None` if anything else has changed meanwhile.
fn with_new_records(original: &Map, current: &Map, mut edited: Map) -> Option<Map> {
    let keys = original.keys().chain(current.keys());
    for key in keys
        .unique()
        .filter(|it| original.get(*it) != current.get(*it))
    {
        if ![OWN_KEY, OTHERS_KEY].contains(&key.as_str()) || edited.get(key) != original.get(key) {
            return None;
        }
        edited.insert(key.clone(), current.get(key)?.clone());
    }
    Some(edited)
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

/// Returns a mistake for each new acknowledgement that has already ended, as after a time with today's date that was meant for tomorrow.
fn past_acknowledgements(
    old: &Map,
    new: &Map,
    limits: primacy_config::TimingLimits,
) -> Vec<String> {
    let [old, new] = [old, new].map(|it| {
        primacy_config::GlobalConfig::from_dynamic(it, limits)
            .0
            .acknowledged_members
    });
    let past = new
        .iter()
        .filter(|(name, end)| **end < jiff::Timestamp::now() && old.get(*name) != Some(*end));
    past.map(|(name, end)| {
        format!(
            "acknowledged_members.{} has no effect: {end} is in the past",
            name.escape_debug()
        )
    })
    .collect()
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

/// Asks each member whether its server accepts these parameters, and whether `ALTER SYSTEM` or its own file overrides them.
async fn try_parameters(
    remote: &Remote,
    cluster: &Cluster,
    parameters: Map,
) -> Vec<Result<TrialResults, String>> {
    let body = CheckBody::Parameters { parameters };
    let requests = cluster.members.iter().map(|it| {
        let timeout = match cluster.is_led_by(&it.name) {
            true => LEADER_TIMEOUT,
            false => RESPONSE_TIMEOUT,
        };
        request_tests(remote, it, &body, timeout)
    });
    let results = join_all(requests).await.into_iter();
    results.filter_map(Result::transpose).collect()
}
