use std::time::Duration;

use futures_util::future::join_all;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use primacy_model::{JournalRecord, Member};

use crate::Failure;
use crate::context::{Context, Remote};
use crate::error::refuse;
use crate::render::MergedJournal;
use crate::schedule;

/// Maximum time to wait for one member's journal.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to show before and after `--at`. It reaches back to the last renewal of an expired lease.
const AT_MARGIN: SignedDuration = SignedDuration::from_secs(60);
/// Default for `--limit`.
const LIMIT: usize = 100;
/// Maximum number of entries to request from one member, enough for a long incident.
const MEMBER_LIMIT: usize = 2000;

/// `why`: explains what the members did or did not do. Patroni has no such command.
pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let format = context.options.format()?;
    let time = |name: &str| context.options.text(name).map(schedule::past).transpose();
    let at = time("at")?;
    let since = time("since")?.or(at.map(|at| at - AT_MARGIN));
    let until = time("until")?.or(at.map(|at| at + AT_MARGIN));
    let limit = match context.options.text("limit") {
        None => LIMIT,
        Some(text) => text
            .parse()
            .map_err(|_| Failure::refused(format!("--limit is {text:?}: give a number")))?,
    };
    let names = context.options.texts("MEMBER_NAMES");
    let files = context.options.texts("file");
    let records = if files.is_empty() {
        ask(context, until).await?
    } else {
        let read = files.iter().map(|path| read(path));
        read.collect::<Result<Vec<_>, _>>()?.concat()
    };
    let merged = MergedJournal::new(records);
    let whole = merged.clone().between(since, until, usize::MAX);
    let mut chosen = merged.without_idle_passes();
    if !names.is_empty() {
        chosen = chosen.about(&names);
    }
    let chosen = chosen.between(since, until, limit);
    context
        .console
        .write(&chosen.draw(&whole.leaders(), format, &TimeZone::system()))
}

/// Requests all journals in parallel, and warns about members that do not respond.
async fn ask(
    context: &mut Context,
    until: Option<Timestamp>,
) -> Result<Vec<JournalRecord>, Failure> {
    let target = context.target_of_own_group()?;
    let remote = context.connect()?;
    let cluster = remote.read(&target).await?;
    if cluster.members.is_empty() {
        refuse!(
            "cluster {} has no members that could be asked; --file reads a journal from disk",
            target.scope
        );
    }
    let answers = join_all(
        cluster
            .members
            .iter()
            .map(|member| of(&remote, member, until)),
    )
    .await;
    let mut records = Vec::new();
    for (member, answer) in cluster.members.iter().zip(answers) {
        match answer {
            Ok(entries) => records.extend(entries),
            Err(error) => context.warn(format!(
                "{} is left out: {error}; --file reads its journal, {}-{}.journal, on its host",
                member.name, target.scope, member.name
            )),
        }
    }
    Ok(records)
}

async fn of(
    remote: &Remote,
    member: &Member,
    until: Option<Timestamp>,
) -> Result<Vec<JournalRecord>, String> {
    let mut path = format!("journal?limit={MEMBER_LIMIT}");
    if let Some(until) = until {
        path.push_str(&format!("&until={until}"));
    }
    let answer = remote.get(member, &path, JOURNAL_TIMEOUT);
    let answer = answer.await?;
    serde_json::from_str(&answer.body).map_err(|_| {
        format!(
            "it answers with status {} and no journal, as Patroni does",
            answer.status
        )
    })
}

fn read(path: &str) -> Result<Vec<JournalRecord>, Failure> {
    let bytes = crate::console::read_file(path)
        .map_err(|error| Failure::refused(format!("the journal {path} cannot be read: {error}")))?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.lines().filter_map(JournalRecord::from_line).collect())
}
