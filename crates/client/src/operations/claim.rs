//! Claims a cluster for a [long operation](crate::long_operation), and releases it. Each change is one compare-and-set of `/config`.

use std::time::Duration;

use jiff::Timestamp;
use primacy_config::Map;
use primacy_model::{Cluster, chain};

use super::config::{self, WRITE_ATTEMPTS};
use super::records;
use crate::long_operation::{
    Claim, Kind, LongOperation, obstacle, refuse_foreign_primary, remove_records, with_config,
};
use crate::{Error, Remote, Target, global_config};

/// Time between two renewals. It is long, because each write of `/config` makes an open `edit-config` fail.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(120);
/// Time after which a claim without a pause expires. It covers one failed renewal, and clocks that differ.
const CLAIM_MAX_AGE: Duration = Duration::from_secs(300);

/// Fails if another operation owns the cluster.
pub fn require_free(cluster: &Cluster, kind: Kind, host: &str) -> Result<(), Error> {
    obstacle(cluster, kind, host, Timestamp::now())
        .map_or(Ok(()), |it| Err(Error::Refused(it.refusal())))
}

/// Claims the cluster, or continues an operation of the same kind. If `kind` needs a pause, the same write begins it.
pub async fn take(
    remote: &Remote,
    target: &Target,
    kind: Kind,
    host: &str,
) -> Result<Claim, Error> {
    let now = Timestamp::now();
    change(remote, target, |cluster, config| {
        require_free(cluster, kind, host)?;
        let continued = LongOperation::pausing(cluster);
        let new = Claim {
            kind,
            host: host.into(),
            since: now,
            was_paused: global_config(cluster).pause && continued.is_none(),
            until: (!kind.pauses()).then(|| now + CLAIM_MAX_AGE),
        };
        if continued.is_none() {
            // A new pause would revive the records of an earlier one.
            remove_records(config, Kind::Restore);
            remove_records(config, Kind::Rekey);
        }
        let claim = continued.and_then(|it| it.claim).unwrap_or(new);
        claim.write(config);
        Ok(claim)
    })
    .await
}

/// Extends a claim that expires, unless another command has replaced it.
pub async fn renew(remote: &Remote, target: &Target, own: &Claim) -> Result<(), Error> {
    let until = Some(Timestamp::now() + CLAIM_MAX_AGE);
    change(remote, target, |_, config| {
        if let Some(claim) = Claim::in_config(config).filter(|it| it.since == own.since) {
            Claim { until, ..claim }.write(config);
        }
        Ok(())
    })
    .await
}

/// Removes the claim if `is_own` accepts it. A pause stays, and is then the operator's.
pub async fn release(
    remote: &Remote,
    target: &Target,
    is_own: impl Fn(&Claim) -> bool,
) -> Result<(), Error> {
    change(remote, target, |_, config| {
        if let Some(claim) = Claim::in_config(config).filter(&is_own) {
            remove_records(config, claim.kind);
        }
        Ok(())
    })
    .await
}

/// Releases the restore of `host`, and ends only a pause that this restore has begun. `was_paused` is from its own record.
pub async fn end_restore(
    remote: &Remote,
    target: &Target,
    host: &str,
    was_paused: bool,
) -> Result<(), Error> {
    change(remote, target, |cluster, config| {
        let keeps_pause = match Claim::in_config(config).filter(|it| it.kind == Kind::Restore) {
            Some(claim) if claim.host != host => return Ok(()),
            Some(claim) => claim.was_paused,
            None => global_config(cluster).backup.discarded_timeline.is_none(),
        };
        remove_records(config, Kind::Restore);
        if !was_paused && !keeps_pause {
            end_unowned_pause(cluster, config);
        }
        Ok(())
    })
    .await
}

/// Gives up the operation with this name, ends its pause, and returns it.
pub async fn abandon(remote: &Remote, target: &Target, name: &str) -> Result<LongOperation, Error> {
    let (cluster, now) = (remote.read(target).await?, Timestamp::now());
    let Some(operation) = LongOperation::all(&cluster, now).find(|it| it.kind.name() == name)
    else {
        let other = LongOperation::of(&cluster, now).map(|it| format!(". {}", it.refusal()));
        let text = format!(
            "no operation '{name}' is in progress{}",
            other.unwrap_or_default()
        );
        return Err(Error::Refused(text));
    };
    if operation.claim.is_none() && !operation.kind.pauses() {
        return Err(Error::Refused(operation.refusal()));
    }
    // A restore replaces the data that the keys describe, and during a move the primary may have used the other store.
    if matches!(operation.kind, Kind::Restore | Kind::StoreMigration) {
        refuse_foreign_primary(&cluster).map_err(Error::Refused)?;
        records::invalidate(&remote.cluster(target)).await?;
    }
    change(remote, target, |cluster, config| {
        if LongOperation::all(cluster, now).any(|it| it.kind == operation.kind) {
            remove_records(config, operation.kind);
            if operation.kind.pauses() {
                refuse_foreign_primary(cluster).map_err(Error::Refused)?;
                end_unowned_pause(cluster, config);
            }
        }
        Ok(())
    })
    .await?;
    Ok(operation)
}

fn end_unowned_pause(cluster: &Cluster, config: &mut Map) {
    if LongOperation::pausing(&with_config(cluster, config)).is_none() {
        config.shift_remove("pause");
    }
}

/// Like [`config::edit`], for a change that depends on the other keys, and may refuse. It may run again on its own result.
async fn change<T>(
    remote: &Remote,
    target: &Target,
    edit: impl Fn(&Cluster, &mut Map) -> Result<T, Error>,
) -> Result<T, Error> {
    let failed = |reason: &str| {
        Error::Refused(format!(
            "cannot change the configuration of {}: {reason}",
            target.scope
        ))
    };
    for _ in 0..WRITE_ATTEMPTS {
        let cluster = remote.read(target).await?;
        let stored = cluster
            .config
            .as_ref()
            .ok_or_else(|| failed("the store has none"))?;
        let mut edited = stored.value.clone();
        let result = edit(&cluster, &mut edited)?;
        if edited == stored.value {
            return Ok(result);
        }
        let is_done = config::replace(remote, target, &edited, stored.version).await;
        if is_done.map_err(|error| failed(&chain(&error)))? {
            return Ok(result);
        }
    }
    Err(failed("another client keeps changing it"))
}
