//! The router's work in a session at a boundary: it verifies the routines, and reads the session's state.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use super::Session;
use super::link::{Broken, Conversation, Link};
use super::snapshot::{ProbeError, Snapshot};

/// The number of attempts before a planned stop. A late cancel request or a tiny `statement_timeout` can end one.
const PROBE_ATTEMPTS: usize = 3;

impl Session {
    /// Does the work that is due. With `is_leaving`, the state is read even if no request looked like a change. The routines must then
    /// be as new as `since`, which must follow the session's last response.
    pub(super) async fn examine(
        &mut self,
        link: &mut Link,
        is_leaving: bool,
        since: Instant,
    ) -> Result<(), Broken> {
        let now = Instant::now();
        let is_probe_due = self
            .earliest_probe()
            .is_some_and(|earliest| earliest <= now);
        let is_new = !self.knows_routines();
        let state = &mut self.tracker.exchange.state;
        let is_thorough = is_leaving && (state.is_active || state.is_changed) && !state.is_pinned();
        let mut conversation = Conversation {
            link,
            responses: &mut self.responses,
            parameters: state.parameters.clone(),
        };
        let mut is_verified = false;
        if self.entry.database.claim(self.router.sessions.millis(now)) || is_thorough {
            is_verified = self
                .entry
                .database
                .verify(since, &mut conversation)
                .await?
                .is_ok();
        } else if is_new && self.entry.database.version() == 0 {
            drop(self.entry.database.turn(&conversation.link.server).await);
        }
        let comparisons = self.entry.database.comparisons();
        self.routines_version = Some(self.entry.database.version());
        state.adopt(self.entry.database.routines());
        if comparisons >= self.words_expire_at {
            state.words.age();
            // The next comparison may already have begun, so only the one after it covers the words until now.
            self.words_expire_at = comparisons + 2;
        }
        // New routines may read a setting for which no probe has asked.
        let attempts = if is_thorough || is_leaving && state.is_changed && !state.is_pinned() {
            PROBE_ATTEMPTS
        } else {
            usize::from(is_probe_due && !is_leaving)
        };
        for _ in 0..attempts {
            self.router.sessions.probes.fetch_add(1, Relaxed);
            // A sweep must not delay the probe after the session's next change, or a crash would close more sessions.
            if !is_leaving || is_probe_due {
                self.probed = Some(Instant::now());
            }
            let is_other_user =
                state.parameters.get(b"session_authorization") != self.first_user.as_deref();
            // The server lists these itself, and refuses to show some of them to the client's role.
            let mut names = state.names();
            names.retain(|name| {
                !conversation
                    .link
                    .server
                    .extension_settings
                    .iter()
                    .any(|it| it == name)
            });
            match Snapshot::read(
                conversation
                    .ask(Snapshot::probe(&names, is_other_user))
                    .await?,
            ) {
                Ok((snapshot, statements)) => {
                    state.refresh(snapshot, &statements);
                    state.is_active &= !is_verified;
                    self.failed_probe = None;
                    break;
                }
                Err(ProbeError::RoleLost) => return Err(Broken::Damaged),
                Err(ProbeError::Failed(error)) => {
                    if self.failed_probe.replace(self.transactions).is_none() {
                        tracing::warn!(
                            "could not read the state of the session of {}: {error:?}. It cannot move until that succeeds",
                            self.identity.address
                        );
                    }
                    state.is_changed = true;
                }
            }
        }
        let mut changes = Vec::new();
        state
            .parameters
            .update(conversation.parameters, &mut changes);
        self.responses.outgoing.queue().extend(changes);
        Ok(())
    }
}
