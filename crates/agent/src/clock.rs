//! The clock of the HA loop: CLOCK_BOOTTIME. It advances while the host is suspended, because a lease also expires during that time.

use std::time::Duration;

use primacy_ha::Moment;
use tokio::time::Instant;

pub(crate) fn now() -> Moment {
    Moment(primacy_dcs::boottime())
}

/// Converts to the clock of the runtime's timers. Do not store the result: that clock stops while the host is suspended.
pub(crate) fn instant(at: Moment) -> Instant {
    let (moment, instant) = (now(), Instant::now());
    if at >= moment {
        instant + at.since(moment)
    } else {
        instant.checked_sub(moment.since(at)).unwrap_or(instant)
    }
}

/// Returns the deadline of an operation that begins now.
pub(crate) fn within(timeout: Duration) -> Instant {
    Instant::now() + timeout
}

/// Waits until the moment, or forever if there is none.
pub(crate) async fn until(moment: Option<Instant>) {
    match moment {
        Some(moment) => tokio::time::sleep_until(moment).await,
        None => std::future::pending().await,
    }
}
