//! Owns a cluster while planned work runs. The claim expires if the command is killed.

use primacy_client::long_operation::Kind;
use primacy_client::operations::claim::{self, RENEWAL_INTERVAL};
use primacy_client::{Remote, Target};
use primacy_model::Cluster;

use super::steps::Progress;
use crate::Failure;
use crate::context::Context;

pub(super) fn host() -> String {
    let name = nix::unistd::gethostname().unwrap_or_default();
    name.to_string_lossy().into()
}

/// Fails if another operation owns the cluster.
pub(super) fn require_free(cluster: &Cluster, kind: Kind) -> Result<(), Failure> {
    claim::require_free(cluster, kind, &host())
        .map_err(|reason| Failure::refused(format!("{reason}. Nothing was changed")))
}

/// Runs `work`, unless another operation owns the cluster.
pub(super) async fn during<T>(
    context: &Context,
    remote: &Remote,
    target: &Target,
    kind: Kind,
    work: impl Future<Output = T> + Unpin,
) -> Result<T, Failure> {
    let progress = Progress::of(context);
    let own = match claim::take(remote, target, kind, &host()).await {
        Ok(own) => own,
        Err(error) => {
            require_free(&remote.read(target).await?, kind)?;
            // A rolling restart also works for an operator who may only read the store.
            progress.step(format!(
                "Warning: other commands cannot see this one: {error}"
            ));
            return Ok(work.await);
        }
    };
    let renewals = async {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            // The claim outlasts one failure, and the work reports a lost store itself.
            let _ = claim::renew(remote, target, &own).await;
        }
    };
    let result = tokio::select! {
        result = work => result,
        never = renewals => never,
    };
    if let Err(error) = claim::release(remote, target, |it| it.since == own.since).await {
        progress.step(format!(
            "Warning: {} refuses other planned work for a few minutes: {error}",
            target.scope
        ));
    }
    Ok(result)
}
