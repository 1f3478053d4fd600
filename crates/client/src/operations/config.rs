//! The compare-and-set of `/config`, for all commands that write the key themselves.

use primacy_config::Map;
use primacy_dcs::{Expected, Outcome, StoreError};
use primacy_model::{DynamicConfig, Version, chain};

use crate::{Remote, Target, store_deadline};

/// Attempts of one write. Together, they outlast an election in the store.
pub const WRITE_ATTEMPTS: usize = 3;

/// What [`edit`] does if the configuration needs no change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IfUnchanged {
    Skip,
    /// The new version keeps an earlier write with an unknown outcome from being applied later.
    Write,
}

/// Replaces `/config` if it has this version, and returns whether it had.
pub async fn replace_once(
    remote: &Remote,
    target: &Target,
    config: &Map,
    version: Version,
) -> Result<bool, StoreError> {
    let store = remote.cluster(target);
    let outcome = store.write_config(config, Expected::Version(version), store_deadline());
    Ok(matches!(outcome.await?, Outcome::Done(_)))
}

/// Like [`replace_once`], but repeats a write with an unknown outcome. After `Ok(false)`, only a read shows whether an earlier attempt
/// was applied, but none can be applied later.
///
/// # Errors
/// The error [is unknown](StoreError::is_unknown) if any attempt may have been applied, or may still be.
pub async fn replace(
    remote: &Remote,
    target: &Target,
    config: &Map,
    version: Version,
) -> Result<bool, StoreError> {
    let first = replace_once(remote, target, config, version).await;
    if first.as_ref().is_err_and(StoreError::is_unknown) {
        for _ in 1..WRITE_ATTEMPTS {
            if let Ok(is_done) = replace_once(remote, target, config, version).await {
                return Ok(is_done);
            }
        }
    }
    first
}

/// Changes `/config`, and keeps what other clients write meanwhile. `change` may run again on its own result.
pub async fn edit(
    remote: &Remote,
    target: &Target,
    if_unchanged: IfUnchanged,
    mut change: impl FnMut(&mut Map),
) -> Result<(), String> {
    for _ in 0..WRITE_ATTEMPTS {
        let cluster = remote.read(target).await.map_err(|it| it.to_string())?;
        let DynamicConfig { value, version } = cluster
            .config
            .ok_or("the store has no configuration of the cluster")?;
        let mut config = value.clone();
        change(&mut config);
        if config == value && if_unchanged == IfUnchanged::Skip {
            return Ok(());
        }
        let is_done = replace(remote, target, &config, version).await;
        if is_done.map_err(|error| chain(&error))? {
            return Ok(());
        }
    }
    Err("another client keeps changing the configuration".into())
}
