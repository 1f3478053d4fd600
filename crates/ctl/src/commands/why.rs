use std::time::Duration;

use futures_util::future::join_all;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use primacy_model::{JournalRecord, Member};

use crate::Failure;
use crate::context::{Context, Remote};
use crate::error::refuse;
use crate::render::journal::time;
use crate::render::leader_changes::LeaderChange;
use crate::render::{Format, MergedJournal};
use crate::schedule;
use crate::top::monitor::local_member;

/// Maximum time to wait for one member's journal.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time to show before and after `--at`. It reaches back to the last renewal of an expired lease.
const AT_MARGIN: SignedDuration = SignedDuration::from_secs(60);
/// Default for `--limit`.
const LIMIT: usize = 100;
/// Maximum number of entries in one response, enough for a long incident.
const PAGE_LIMIT: usize = 2000;
/// Maximum number of requests to one member. They cover a journal of the default size.
const MAX_PAGES: usize = 25;

/// `why`: explains what the members did or did not do. Patroni has no such command.
pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let format = context.options.format()?;
    let option = |name: &str| context.options.text(name).map(schedule::past).transpose();
    let at = option("at")?;
    let since = option("since")?.or(at.map(|at| at - AT_MARGIN));
    let until = option("until")?.or(at.map(|at| at + AT_MARGIN));
    let limit = match context.options.text("limit") {
        None => LIMIT,
        Some(text) => text
            .parse()
            .map_err(|_| Failure::refused(format!("--limit is {text:?}: give a number")))?,
    };
    let names = context.options.texts("MEMBER_NAMES");
    let files = context.options.texts("file");
    let records = if files.is_empty() {
        ask(context, since, until).await?
    } else {
        let read = files.iter().map(|path| read(path));
        read.collect::<Result<Vec<_>, _>>()?.concat()
    };
    let merged = MergedJournal::new(records);
    let zone = TimeZone::system();
    let changes = changes(&merged, since, until, &zone);
    let whole = merged.clone().between(since, until, usize::MAX);
    let mut chosen = merged.without_idle_passes();
    if !names.is_empty() {
        chosen = chosen.about(&names);
    }
    let period = (
        since.unwrap_or(Timestamp::MIN),
        until.unwrap_or(Timestamp::MAX),
    );
    let count = chosen.slice(period.0, period.1).len();
    let omission = (count > limit).then(|| {
        format!(
            "Only the newest {limit} of {count} entries are shown. `--limit {count}` shows all."
        )
    });
    // An entry from before the period would seem to precede the first one that is shown.
    let chosen = chosen.between(since.filter(|_| omission.is_none()), until, limit);
    let entries = chosen.draw(&whole.leaders(), format, &zone);
    if format != Format::Pretty {
        omission.inspect(|text| context.warn(text));
        return context.console.write(&entries);
    }
    let omission = omission.map(|text| format!("\n{text}\n"));
    let text = [changes, entries, omission.unwrap_or_default()].concat();
    context.console.write(&text)
}

/// Returns one sentence for each change of leader in the period.
fn changes(
    journal: &MergedJournal,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    zone: &TimeZone,
) -> String {
    let changes = LeaderChange::of_journal(journal).into_iter();
    let lines: String = changes
        .filter(|it| since.is_none_or(|since| it.to.is_none() || it.ended() >= since))
        .filter(|it| until.is_none_or(|until| it.began <= until))
        .map(|it| format!("  {}  {}\n", time(it.began, zone, true), it.sentence()))
        .collect();
    match lines.is_empty() {
        true => lines,
        false => format!("Changes of leader\n{lines}\n"),
    }
}

/// Requests all journals in parallel, and warns about members that do not respond. Without the store, it asks the local agent.
async fn ask(
    context: &mut Context,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
) -> Result<Vec<JournalRecord>, Failure> {
    let target = context.target_of_own_group()?;
    let remote = context.connect()?;
    let (members, store_failure) =
        match (remote.read(&target).await, local_member(context, &target)) {
            (Ok(cluster), _) => (cluster.members, None),
            (Err(failure), Some(local)) => (vec![local], Some(failure)),
            (Err(failure), None) => return Err(failure),
        };
    if members.is_empty() {
        refuse!(
            "cluster {} has no members that could be asked; --file reads a journal from disk",
            target.scope
        );
    }
    let requests = members
        .iter()
        .map(|it| journal_of(&remote, it, since, until));
    let mut records = Vec::new();
    for (Member { name, .. }, answer) in members.iter().zip(join_all(requests).await) {
        match answer {
            Ok(entries) => {
                if let Some(first) = entries.first().filter(|it| since.is_some_and(|since| it.at > since)) {
                    let begin = time(first.at, &TimeZone::system(), true);
                    context.console.note(&format!("The entries of {name} begin at {begin}."));
                }
                records.extend(entries);
            }
            Err(error) => context.warn(format!(
                "{name} is left out: {error}; --file reads its journal, {}-{name}.journal, on its host",
                target.scope
            )),
        }
    }
    match store_failure {
        Some(failure) if records.is_empty() => return Err(failure),
        Some(failure) => context.warn(format!("only {} was asked: {failure}", members[0].name)),
        None => {}
    }
    Ok(records)
}

/// Requests a member's journal back to `since`, or else its newest entries.
pub(crate) async fn journal_of(
    remote: &Remote,
    member: &Member,
    since: Option<Timestamp>,
    mut until: Option<Timestamp>,
) -> Result<Vec<JournalRecord>, String> {
    let mut records: Vec<JournalRecord> = Vec::new();
    for _ in 0..MAX_PAGES {
        let end = until.map(|at| format!("&until={at}")).unwrap_or_default();
        let path = format!("journal?limit={PAGE_LIMIT}{end}");
        let answer = remote.get(member, &path, JOURNAL_TIMEOUT).await?;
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
    Ok(records)
}

fn read(path: &str) -> Result<Vec<JournalRecord>, Failure> {
    let bytes = crate::console::read_file(path)
        .map_err(|error| Failure::refused(format!("the journal {path} cannot be read: {error}")))?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.lines().filter_map(JournalRecord::from_line).collect())
}
