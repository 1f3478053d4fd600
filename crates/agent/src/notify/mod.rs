//! Tells the operator about changes of leader and about problems, through `notify.command`.
//!
//! The task reads the published status, so it sends no request while nothing happens. The HA loop never waits for it.

mod choice;
mod delivery;
mod facts;
mod leader_change;
mod message;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use primacy_client::Remote;
use primacy_config::{Effective, LocalConfig, TimingLimits};
use primacy_dcs::Store;
use primacy_model::{Notified, Role};
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use self::choice::{Chooser, News};
pub(crate) use self::delivery::{Courier, DeliveryError};
use self::facts::Facts;
use self::message::Event;
use crate::published::StatusSnapshot;
use crate::request::Request;
use crate::{journal, settings};

/// Time between two looks at the status.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time from a failed delivery to the next attempt. Chats limit the rate of a webhook.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// Time after which a message is given up. It outlasts a restart of a chat or a mail server.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time after the end of an acknowledgement for which its member is missed. It lets a failed delivery be repeated.
const ACKNOWLEDGEMENT_MAX_AGE: Duration = RETRY_TIMEOUT;
/// Maximum time to wait for the record's file. A disk that hangs must not delay the message about it.
const FILE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Notifier {
    pub(crate) courier: Courier,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) status: watch::Receiver<Arc<StatusSnapshot>>,
    pub(crate) configuration: watch::Receiver<Arc<Effective>>,
    pub(crate) shell: mpsc::Sender<Request>,
}

impl Notifier {
    /// Runs for as long as the agent does.
    pub(crate) async fn run(self) {
        let mut configuration = self.configuration.clone();
        let has_command = |it: &Arc<Effective>| it.local.notify.is_some();
        while configuration.wait_for(has_command).await.is_ok() {
            tokio::select! {
                () = self.notify_forever() => {}
                _ = configuration.wait_for(|it| !has_command(it)) => {}
            }
            self.courier.forget_problem();
            let _ = self.shell.send(Request::Notified(None)).await;
        }
    }

    async fn notify_forever(&self) {
        let path = journal::path(&self.effective().local).with_extension("notified");
        let mut chooser = Chooser::default();
        chooser.sent = load(path.clone()).await.unwrap_or_default();
        let (mut published, mut failing_since) = (None, None);
        loop {
            let (status, now) = (Arc::clone(&self.status.borrow()), Instant::now());
            let wall = Timestamp::now();
            let ending_after = |time: Timestamp| {
                let entries = status.global.acknowledged_members.iter();
                Vec::from_iter(entries.filter(|it| time < *it.1).map(|it| it.0.as_str()))
            };
            let facts = Facts {
                me: &status.name,
                cluster: status.view(now),
                own: &status.diagnosis.problems,
                scope: &status.scope,
                is_paused: status.global.pause,
                is_demoted: status.is_former_primary && status.role != Role::Primary,
                is_primary: matches!(status.role, Role::Primary | Role::StandbyLeader),
                acknowledged: ending_after(wall),
                expected: ending_after(wall - ACKNOWLEDGEMENT_MAX_AGE),
                now,
                wall,
            };
            let due = chooser.next(&facts);
            let mut pause = INTERVAL;
            let first_attempt = failing_since.take().unwrap_or(now);
            if let Some((news, entries)) = due {
                let result = self.send(news).await;
                // The receiver is probably down, and a stand-in may never send the next message, which would end its problem.
                if facts.is_stand_in() {
                    self.courier.forget_problem();
                }
                match result {
                    Ok(()) => chooser.sent.merge(&entries, Timestamp::now()),
                    Err(error) if first_attempt.elapsed() < RETRY_TIMEOUT => {
                        tracing::warn!("a notification was not sent, and will be retried: {error}");
                        (failing_since, pause) = (Some(first_attempt), RETRY_DELAY);
                    }
                    Err(error) => {
                        tracing::error!("a notification is given up after an hour: {error}");
                        chooser.sent.merge(&entries, Timestamp::now());
                    }
                }
            }
            if published.as_ref() != Some(&chooser.sent) {
                published = Some(chooser.sent.clone());
                let _ = self.shell.send(Request::Notified(published.clone())).await;
                save(path.clone(), &chooser.sent).await;
            }
            sleep(pause).await;
        }
    }

    async fn send(&self, news: News) -> Result<(), DeliveryError> {
        let events = match news {
            News::Problems(events) => events,
            News::Leader { from, to } => {
                let remote = self.remote(&self.effective().local);
                let explanation = leader_change::explain(&remote, &self.status, &to, from.at).await;
                let from = from.name;
                vec![Event::Leader {
                    from,
                    to,
                    explanation,
                }]
            }
        };
        (self.courier.deliver(&self.effective().local, &events)).await
    }

    fn effective(&self) -> Arc<Effective> {
        Arc::clone(&self.configuration.borrow())
    }

    fn remote(&self, config: &LocalConfig) -> Remote {
        Remote {
            namespace: config.namespace.clone(),
            store: self.store.clone(),
            members: settings::peer_client(config).into(),
            limits: TimingLimits::of(&config.dcs),
        }
    }
}

/// Reads the record of the previous agent. The member keys lose it if all agents stop together.
async fn load(path: PathBuf) -> Option<Notified> {
    let read = timeout(FILE_TIMEOUT, spawn_blocking(|| std::fs::read(path)));
    serde_json::from_slice(&read.await.ok()?.ok()?.ok()?).ok()
}

/// Ignores errors, because a missing or damaged file can only repeat a message.
async fn save(path: PathBuf, record: &Notified) {
    let text = serde_json::json!(record).to_string();
    let _ = timeout(FILE_TIMEOUT, spawn_blocking(|| std::fs::write(path, text))).await;
}
