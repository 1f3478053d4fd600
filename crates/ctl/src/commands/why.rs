use futures_util::future::join_all;
use itertools::Itertools;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use primacy_client::check::Incident;
use primacy_client::escape;
use primacy_client::history::{LeaderChange, MemberJournal, align, span, summary, time};
use primacy_client::long_operation::LongOperation;
use primacy_client::observe::facts::incident;
use primacy_client::observe::journals::journal_of;
use primacy_model::{Cluster, JournalRecord, Member};

use crate::context::Context;
use crate::error::refuse;
use crate::render::{Format, journal};
use crate::{Failure, schedule};

/// Time to show before and after `--at`. It reaches back to the last renewal of an expired lease.
const AT_MARGIN: SignedDuration = SignedDuration::from_secs(60);
/// Default for `--limit`.
const LIMIT: usize = 100;

#[derive(Default)]
struct Responses {
    journals: Vec<MemberJournal>,
    cluster: Option<Cluster>,
    incident: Option<Incident>,
}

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
    let Responses {
        journals,
        cluster,
        incident,
    } = if files.is_empty() {
        let wants_incident = format == Format::Pretty && until.is_none();
        ask(context, since, until, wants_incident).await?
    } else {
        Responses {
            journals: files.iter().map(|path| read(path)).try_collect()?,
            ..Responses::default()
        }
    };
    let (merged, clocks) = align(journals);
    let zone = TimeZone::system();
    let mut changes = LeaderChange::of_journal(&merged);
    let newest = changes.last().cloned();
    changes.retain(|it| {
        since.is_none_or(|since| it.to.is_none() || it.ended() >= since)
            && until.is_none_or(|until| it.began <= until)
    });
    // The journals may know nothing of the present outage yet, or it has no change of leader.
    let earlier = changes.last().filter(|it| {
        !it.is_unfinished() && incident.as_ref().is_some_and(|it| it.writes.is_alarming())
    });
    let present = cluster
        .as_ref()
        .filter(|_| changes.last() == newest.as_ref() && earlier.is_none());
    let operation = (cluster.as_ref().filter(|_| until.is_none()))
        .and_then(|it| LongOperation::of(it, Timestamp::now()));
    let answer = introduce(incident.as_ref(), operation, earlier)
        + &describe(changes.last(), present, &zone);
    let changes =
        list(&changes, &zone) + &String::from_iter(clocks.iter().map(|it| format!("{it}\n\n")));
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
    let entries = journal::draw(&chosen, &whole.leaders(), format, &zone);
    if format != Format::Pretty {
        omission
            .iter()
            .chain(&clocks)
            .for_each(|text| context.warn(text));
        return context.console.write(&entries);
    }
    let omission = omission.map(|text| format!("\n{text}\n"));
    let details = [changes, entries, omission.unwrap_or_default()].concat();
    // A terminal shows only the end of a long output.
    let text = match context.console.is_terminal() && !answer.is_empty() {
        true => format!("{details}\n{}\n", answer.trim_end()),
        false => answer + &details,
    };
    context.console.write(&text)
}

/// Returns the first line of `check` and the long operation, and separates them from an `earlier` change.
fn introduce(
    incident: Option<&Incident>,
    operation: Option<LongOperation>,
    earlier: Option<&LeaderChange>,
) -> String {
    let age = earlier.map(|it| span(Timestamp::now().duration_since(it.ended())));
    let age = age.map(|it| format!("The last change of leader was {it} ago:\n"));
    let first = incident.map(|it| format!("{}\n\n", escape::line(&it.to_string())));
    let operation = operation.map(|it| format!("{}.\n\n", escape::line(&it.to_string())));
    first.into_iter().chain(operation).chain(age).collect()
}

/// Returns five lines for the last change of leader.
fn describe(last: Option<&LeaderChange>, present: Option<&Cluster>, zone: &TimeZone) -> String {
    let Some(last) = last else {
        return String::new();
    };
    let answers = summary(last, present, zone)
        .map(|(question, answer)| format!("{:10}{answer}\n", format!("{question}:")));
    answers.concat() + "\n"
}

/// Returns a line for each change of leader, and one for each loss.
fn list(changes: &[LeaderChange], zone: &TimeZone) -> String {
    if changes.is_empty() {
        return String::new();
    }
    let lines = changes.iter().map(|it| {
        let loss = it.loss_sentence().map(|text| format!("    {text}\n"));
        format!(
            "  {}  {}\n{}",
            time(it.began, zone, true),
            it.sentence(),
            loss.unwrap_or_default()
        )
    });
    format!("Changes of leader\n{}\n", String::from_iter(lines))
}

/// Requests all journals in parallel, and warns about members that do not respond. Without the store, it asks the local agent.
async fn ask(
    context: &mut Context,
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    wants_incident: bool,
) -> Result<Responses, Failure> {
    let target = context.target_of_own_group()?;
    let remote = context.connect()?;
    let (members, cluster) = match (remote.read(&target).await, context.local_member(&target)) {
        (Ok(cluster), _) => (cluster.members.clone(), Ok(cluster)),
        (Err(failure), Some(local)) => (vec![local], Err(failure)),
        (Err(failure), None) => return Err(failure.into()),
    };
    if members.is_empty() {
        refuse!(
            "cluster {} has no members that could be asked; --file reads a journal from disk",
            target.scope
        );
    }
    let requests = members
        .iter()
        .map(|it| journal_of(&remote, it, since.or(until.map(|_| Timestamp::MIN))));
    let present = async {
        match wants_incident {
            true => incident(&remote, cluster.as_ref().ok(), &members).await,
            false => None,
        }
    };
    let (answers, incident) = tokio::join!(join_all(requests), present);
    let mut records = Vec::new();
    for (Member { name, .. }, answer) in members.iter().zip(answers) {
        match answer {
            Ok(entries) => {
                if let Some(first) = entries.records.first().filter(|it| since.is_some_and(|since| it.at > since)) {
                    let begin = time(first.at, &TimeZone::system(), true);
                    context.console.note(&format!("The entries of {name} begin at {begin}."));
                }
                records.push(entries);
            }
            Err(error) => context.warn(format!(
                "{name} is left out: {error}; --file reads its journal, {}-{name}.journal, on its host",
                target.scope
            )),
        }
    }
    let cluster = match cluster {
        Err(failure) if records.is_empty() => return Err(failure.into()),
        Err(failure) => {
            context.warn(format!("only {} was asked: {failure}", members[0].name));
            None
        }
        Ok(cluster) => Some(cluster),
    };
    Ok(Responses {
        journals: records,
        cluster,
        incident,
    })
}

fn read(path: &str) -> Result<MemberJournal, Failure> {
    let bytes = crate::console::read_file(path)
        .map_err(|error| Failure::refused(format!("the journal {path} cannot be read: {error}")))?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(MemberJournal {
        records: text.lines().filter_map(JournalRecord::from_line).collect(),
        ahead: SignedDuration::ZERO,
    })
}
