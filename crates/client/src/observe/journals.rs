//! Requests the journal of a member, and measures its clock.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use primacy_model::{JournalRecord, Member};

use crate::Remote;
use crate::history::MemberJournal;
use crate::http::Answer;

/// Maximum time to wait for one member's journal.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of entries in one response, enough for a long incident.
const PAGE_LIMIT: usize = 2000;

/// Maximum number of requests to one member. They cover a journal of the default size.
const MAX_PAGES: usize = 25;

/// Requests a member's journal back to `since`, or else its newest entries. Later entries show whether its clock was set.
pub async fn journal_of(
    remote: &Remote,
    member: &Member,
    since: Option<Timestamp>,
) -> Result<MemberJournal, String> {
    let (mut until, mut ahead) = (None::<Timestamp>, SignedDuration::ZERO);
    let mut records: Vec<JournalRecord> = Vec::new();
    for _ in 0..MAX_PAGES {
        let end = until.map(|at| format!("&until={at}")).unwrap_or_default();
        let path = format!("journal?limit={PAGE_LIMIT}{end}");
        let sent = Timestamp::now();
        let answer = remote.get(member, &path, JOURNAL_TIMEOUT).await?;
        ahead = clock_offset(&answer, sent);
        let mut page: Vec<JournalRecord> = serde_json::from_str(&answer.body).map_err(|_| {
            format!(
                "it answers with status {} and no journal, as Patroni does",
                answer.status
            )
        })?;
        let is_full = page.len() >= PAGE_LIMIT;
        // `until` is inclusive, so this page repeats the oldest entries of the previous one.
        page.extend(records.into_iter().filter(|it| Some(it.at) > until));
        records = page;
        until = records.first().map(|it| it.at);
        if !is_full || since.is_none() || until < since {
            break;
        }
    }
    Ok(MemberJournal { records, ahead })
}

/// Returns by how much the member's clock is ahead of this host's, or zero if the measurement allows equal clocks.
fn clock_offset(answer: &Answer, sent: Timestamp) -> SignedDuration {
    let (now, half) = (Timestamp::now(), SignedDuration::from_millis(500));
    let (theirs, error) = match (answer.clock, answer.date) {
        (Some(clock), _) => (clock, SignedDuration::ZERO),
        (None, Some(second)) => (second.checked_add(half).unwrap_or(second), half),
        (None, None) => return SignedDuration::ZERO,
    };
    if (sent - error..=now + error).contains(&theirs) {
        SignedDuration::ZERO
    } else {
        theirs.duration_since(now)
    }
}
