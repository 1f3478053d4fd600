//! Explains a change of leader from the members' journals, as `primacy why` does.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use primacy_client::Remote;
use primacy_client::history::{LeaderChange, align, summary};
use primacy_client::observe::journals::journal_of;
use primacy_model::MemberName;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::overload::unless_overloaded;
use crate::published::StatusSnapshot;

/// Time before each reading of the journals. The promotion has the hosts to itself until then, and is usually complete.
const READ_DELAY: Duration = Duration::from_secs(2);
/// Maximum time to wait until the new leader accepts writes. After that, the message says that it does not.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(30);

/// What the journals say about a change of leader. The default stands for a change that no journal has.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Explanation {
    /// The questions and answers of `primacy why`.
    pub(super) summary: Vec<(&'static str, String)>,
    pub(super) is_planned: Option<bool>,
    pub(super) downtime: Option<SignedDuration>,
    pub(super) lost_commits: Option<u64>,
}

/// Explains the change to `leader` that followed `after`.
pub(super) async fn explain(
    remote: &Remote,
    status: &watch::Receiver<Arc<StatusSnapshot>>,
    leader: &MemberName,
    after: Timestamp,
) -> Explanation {
    let deadline = Instant::now() + PROMOTION_TIMEOUT;
    loop {
        sleep(READ_DELAY).await;
        let cluster = status.borrow().view.clone();
        let members = cluster.iter().flat_map(|it| &it.members);
        let requests = join_all(members.map(|it| journal_of(remote, it, None)));
        let journals = unless_overloaded(requests).await.unwrap_or_default();
        let (journal, _) = align(journals.into_iter().flatten().collect());
        let change = LeaderChange::of_journal(&journal)
            .into_iter()
            .rfind(|it| it.to.as_ref() == Some(leader) && it.from != it.to && it.ended() >= after);
        if change.as_ref().is_some_and(|it| !it.is_unfinished()) || Instant::now() >= deadline {
            let present = status.borrow().view.clone();
            let present = present.as_deref().filter(|it| it.is_led_by(leader));
            return change.map_or_else(Explanation::default, |it| {
                let mut answers = summary(&it, present, &TimeZone::UTC);
                answers[0].0 = "When (UTC)";
                Explanation {
                    summary: answers.into(),
                    is_planned: Some(it.is_switchover()),
                    downtime: it.downtime(),
                    lost_commits: it.lost_commits(),
                }
            });
        }
    }
}
