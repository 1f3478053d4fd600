//! Suspends all processes of a primary that may have been replaced, so that it serves nobody and loses no session.
//!
//! A suspended server must never stay so. The caller suspends it only under an armed fence, which kills it when the lease expires, and a
//! new agent calls [`Server::resume_abandoned`]. The postmaster is suspended first and resumed last, so its state shows that of the server.

use primacy_model::PostmasterIdentity;
use rustix::process::Signal;
use tokio::time::Instant;

use crate::process::postmaster;
use crate::{Error, Server};

/// What this agent has done to its server. Its lock orders a suspension and a stop.
#[derive(Default)]
pub(crate) struct Suspension {
    suspended: Option<PostmasterIdentity>,
    /// The postmaster that has got its stop signal. It ends its sessions anyway, and needs the rest of the lease for its checkpoint.
    stopping: Option<PostmasterIdentity>,
    /// When the last suspension ended.
    ended_at: Option<Instant>,
}

impl Server {
    /// Suspends the postmaster and its descendants, without disk I/O. New connections wait in the kernel's backlog.
    pub fn suspend(&self, identity: PostmasterIdentity) -> Result<(), Error> {
        let mut state = self.inner.suspension.lock();
        // The postmaster comes first, so that it starts no backend that the list would miss.
        if state.stopping != Some(identity) && self.signal(identity, Signal::STOP)? {
            state.suspended = Some(identity);
            signal_descendants(identity, Signal::STOP);
            tracing::warn!("PostgreSQL is suspended, so its clients wait");
        }
        Ok(())
    }

    /// Ends a suspension. The sessions continue where they were.
    pub fn resume(&self) -> Result<(), Error> {
        let mut state = self.inner.suspension.lock();
        let Some(identity) = state.suspended.take() else {
            return Ok(());
        };
        state.ended_at = Some(Instant::now());
        tracing::info!("resuming PostgreSQL");
        self.continue_all(identity)
    }

    /// Resumes a server that the previous agent has left suspended.
    pub async fn resume_abandoned(&self, deadline: Instant) -> Result<(), Error> {
        match self.process(deadline).await?.postmaster() {
            Some(identity) if postmaster::is_suspended(identity) => {
                tracing::warn!("PostgreSQL was left suspended: resuming it");
                self.continue_all(identity)
            }
            _ => Ok(()),
        }
    }

    /// Returns whether this agent keeps the server from responding.
    pub(crate) fn is_suspended(&self) -> bool {
        let suspended = self.inner.suspension.lock().suspended;
        suspended.is_some_and(postmaster::is_alive)
    }

    /// Returns whether this agent has kept the server from responding at any time after `since`.
    pub(crate) fn was_suspended(&self, since: Instant) -> bool {
        self.is_suspended() || self.inner.suspension.lock().ended_at >= Some(since)
    }

    /// Sends the stop signal. A suspended server is then resumed in such a way that it answers no request that has waited.
    pub(crate) fn signal_stop(
        &self,
        identity: PostmasterIdentity,
        signal: Signal,
    ) -> Result<(), Error> {
        let mut state = self.inner.suspension.lock();
        state.stopping = Some(identity);
        self.signal(identity, signal)?;
        if state.suspended.take() != Some(identity) {
            return Ok(());
        }
        state.ended_at = Some(Instant::now());
        let settings = self.settings();
        let clients = postmaster::client_backends(identity.pid, &settings);
        for (child, title) in postmaster::children(identity.pid, &settings) {
            // No standby responds, so its walsender would only delay the shutdown. A postmaster that stops forwards no reload, and the
            // checkpointer needs the last one to keep the WAL for a rewind.
            let must_end = clients.contains(&child.pid) || title.starts_with("walsender");
            postmaster::kill(child.pid, if must_end { Signal::TERM } else { Signal::HUP });
        }
        self.continue_all(identity)
    }

    fn continue_all(&self, identity: PostmasterIdentity) -> Result<(), Error> {
        if postmaster::is_alive(identity) {
            signal_descendants(identity, Signal::CONT);
        }
        self.signal(identity, Signal::CONT).map(drop)
    }
}

fn signal_descendants(identity: PostmasterIdentity, signal: Signal) {
    for pid in postmaster::descendants(identity.pid) {
        postmaster::kill(pid, signal);
    }
}
