//! Writes `backup.results`, from which the agents report failures and damage. It describes only the first repository.

use jiff::Timestamp;
use primacy_client::global_config;
use primacy_model::FailedRun;
use serde_json::{Value, json};

use crate::Failure;
use crate::host::LocalMember;
use crate::procedures::restore::preparation::Preparation;
use crate::procedures::steps::Progress;

/// Maximum number of characters of an error. The text of a problem must have room for the remedy.
const MAX_REASON_LENGTH: usize = 400;

/// Changes the fields that `patch` has.
pub(super) async fn write(member: &LocalMember, patch: Value) -> Result<(), Failure> {
    let written = member
        .patch_config(json!({"backup": {"results": patch}}))
        .await;
    written.map_err(|it| {
        Failure::refused(format!(
            "cannot record the result for `primacy check`: {it}"
        ))
    })
}

/// Records a failure in this field, and returns it. An interruption is none.
pub(super) async fn failed(
    member: &LocalMember,
    field: &str,
    error: Failure,
    progress: &Progress,
) -> Failure {
    if let Failure::Refused(text) = &error {
        let run = FailedRun {
            at: Timestamp::now(),
            member: member.config.name.to_string(),
            reason: text
                .chars()
                .take_while(|it| *it != '\n')
                .take(MAX_REASON_LENGTH)
                .collect(),
        };
        if let Err(error) = write(member, json!({field: run})).await {
            progress.step(format!("Warning: {error}"));
        }
    }
    error
}

/// Returns whether the results describe the repository with this number. A first one that does not respond is assumed to be `repo1`.
pub(super) async fn cover(member: &LocalMember, number: Option<u64>) -> bool {
    match number {
        None | Some(1) => true,
        Some(number) => {
            (member.repository().existing_catalog().await).is_ok_and(|it| it.repository == number)
        }
    }
}

/// Adds the damage that a restore has met.
pub(crate) async fn record_damage(
    member: &LocalMember,
    preparation: &Preparation,
    progress: &Progress,
) {
    let Some(found) = preparation.damage.get().filter(|it| !it.is_empty()) else {
        return;
    };
    let add = async {
        let mut damaged = global_config(&member.read().await?).backup.results.damaged;
        damaged.extend(found.iter().cloned());
        write(member, json!({"damaged": damaged})).await
    };
    if cover(member, Some(preparation.plan.backup.repository)).await
        && let Err(error) = add.await
    {
        progress.step(format!("Warning: {error}"));
    }
}
