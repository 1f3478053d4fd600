//! Owns both sites during a switchover. One that has begun needs no claim to continue, because both sites may be read-only.

use primacy_client::long_operation::Kind::SiteSwitchover;
use primacy_client::operations::claim::release;

use super::plan::Stage;
use crate::Failure;
use crate::context::Context;
use crate::procedures::claim;
use crate::procedures::planned::Site;

pub(super) async fn require_free(sites: [&Site; 2], stage: Stage) -> Result<(), Failure> {
    for site in sites.into_iter().filter(|_| stage == Stage::Demote) {
        let free = site.require_free(SiteSwitchover).await;
        free.map_err(|reason| Failure::refused(format!("in {}, {reason}", site.name)))?;
    }
    Ok(())
}

pub(super) async fn during<T>(
    context: &Context,
    [from, to]: [&Site; 2],
    stage: Stage,
    work: impl Future<Output = Result<T, Failure>> + Unpin,
) -> Result<T, Failure> {
    if stage == Stage::Demote {
        let work = Box::pin(claim::during(
            context,
            &to.remote,
            &to.target,
            SiteSwitchover,
            work,
        ));
        return claim::during(context, &from.remote, &from.target, SiteSwitchover, work).await??;
    }
    let result = work.await?;
    for site in [from, to] {
        // If this fails, the claim of the interrupted command expires.
        let _ = release(&site.remote, &site.target, |it| it.kind == SiteSwitchover).await;
    }
    Ok(result)
}
