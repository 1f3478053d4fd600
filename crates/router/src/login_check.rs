//! Shares one login among the sessions that ask whether their server still runs.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

/// Delay before the login. A crashed backend closes its socket just before the postmaster notices the crash.
const LOGIN_DELAY: Duration = Duration::from_millis(10);

/// The last result, with the time before which a session must have asked to share it.
#[derive(Default)]
pub(crate) struct LoginCheck(Mutex<Option<(Instant, bool)>>);

impl LoginCheck {
    pub(crate) async fn run<F: Future<Output = bool>>(&self, log_in: impl FnOnce() -> F) -> bool {
        let asked = Instant::now();
        let mut last = self.0.lock().await;
        if let Some((_, is_running)) = last.filter(|(limit, _)| asked < *limit) {
            return is_running;
        }
        sleep(LOGIN_DELAY).await;
        let start = Instant::now();
        let is_running = log_in().await;
        let limit = match is_running {
            true => start - LOGIN_DELAY,
            // A further login could come after a short crash recovery, and miss the crash.
            false => Instant::now(),
        };
        *last = Some((limit, is_running));
        is_running
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_session_that_asks_during_a_login_shares_only_a_refusal() {
        for is_running in [true, false] {
            let check = LoginCheck::default();
            let first = check.run(|| async {
                sleep(5 * LOGIN_DELAY).await;
                is_running
            });
            let second = async {
                sleep(2 * LOGIN_DELAY).await;
                check.run(|| async { !is_running }).await
            };
            assert_eq!(tokio::join!(first, second), (is_running, false));
            assert!(check.run(|| async { true }).await, "a later session");
        }
    }
}
