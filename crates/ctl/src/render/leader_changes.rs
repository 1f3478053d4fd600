//! Finds the changes of leader in the members' journals, with their causes and phases. `why` and the console show them.
//!
//! The journal of a lost host is missing, and the clocks of the members differ. So a cause is named only if an entry shows it, and no
//! phase ends before it begins.

use jiff::{SignedDuration, Timestamp};
use primacy_ha::Rule;
use primacy_model::{HistoryEntry, JournalKind, JournalRecord, MemberName};

use super::journal::{MergedJournal, span};

/// Maximum time between a sign of a failure and the loss of the leader lock. It is twice the default `primary_start_timeout`.
const CAUSE_MAX_AGE: SignedDuration = SignedDuration::from_mins(10);
/// Maximum time between the last report of a silence and its consequence. It is twice the default `ttl`.
const SILENCE_MAX_AGE: SignedDuration = SignedDuration::from_secs(60);
/// Maximum difference between the times that `/history` and a journal have for one promotion.
const HISTORY_MARGIN: SignedDuration = SignedDuration::from_secs(60);

/// The rules by which a leader gives up the lock, and what they mean.
const CAUSES: [(Rule, &str); 9] = [
    (
        Rule::HangNoResponse,
        "had a PostgreSQL that did not respond",
    ),
    (Rule::HangBlockedExit, "had a disk that did not respond"),
    (Rule::StartFailover, "had a crash of PostgreSQL"),
    (Rule::StartLongRecovery, "had a crash of PostgreSQL"),
    (Rule::StartFailed, "could not start PostgreSQL"),
    (Rule::LeaseStoreUnreachable, "could not reach the store"),
    (Rule::LeaseNotRenewed, "could not renew its lease"),
    (Rule::LeaseExpired, "could not renew its lease"),
    (Rule::AgentShutdown, "had its agent shut down"),
];

/// The end of one leadership, and the start of the next.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LeaderChange {
    pub(crate) from: Option<MemberName>,
    /// `None` if no successor is recorded.
    pub(crate) to: Option<MemberName>,
    /// A clause that follows "because". `None` if only `/history` has the change.
    cause: Option<String>,
    pub(crate) is_planned: bool,
    /// The first sign of the failure, or the start of the shutdown.
    pub(crate) began: Timestamp,
    /// When the members began to choose a successor.
    noticed: Timestamp,
    /// When the successor had the leader lock.
    pub(crate) acquired: Option<Timestamp>,
    promoted: Option<Timestamp>,
    /// When the former leader streamed again.
    repaired: Option<Timestamp>,
}

pub(crate) struct Phase {
    pub(crate) name: &'static str,
    pub(crate) meaning: &'static str,
    pub(crate) start: Timestamp,
    pub(crate) end: Timestamp,
}

impl LeaderChange {
    /// Returns the changes that the journals show, oldest first.
    pub(crate) fn of_journal(journal: &MergedJournal) -> Vec<LeaderChange> {
        let leaders = journal.leaders();
        let mut changes = Vec::new();
        for (index, (since, leader)) in leaders.iter().enumerate() {
            let (Some(from), Some((lost, _))) = (leader, leaders.get(index + 1)) else {
                continue;
            };
            let mut later = leaders[index + 1..].iter().skip_while(|it| it.1.is_none());
            let successor = later.next().and_then(|(at, it)| Some((*at, it.as_ref()?)));
            let until = later.next().map_or(Timestamp::MAX, |it| it.0);
            let start = earlier(*lost, CAUSE_MAX_AGE).max(*since);
            let evidence = Evidence {
                before: journal.slice(start, successor.map_or(until, |it| it.0)),
                after: journal.slice(*lost, until),
                from,
                lost: *lost,
            };
            changes.push(evidence.change(successor));
        }
        changes
    }

    /// Adds the promotions that only `/history` has: those of Patroni, and those older than the journals.
    pub(crate) fn with_history(mut changes: Vec<Self>, history: &[HistoryEntry]) -> Vec<Self> {
        let (mut from, journaled) = (None, changes.len());
        for entry in history {
            let to = entry.new_leader.as_deref().map(MemberName::from);
            let from = std::mem::replace(&mut from, to.clone());
            let Some(at) = entry.timestamp.as_deref().and_then(|it| it.parse().ok()) else {
                continue;
            };
            let is_same =
                |it: &Self| it.to == to && it.ended().duration_since(at).abs() < HISTORY_MARGIN;
            if to.is_some() && !changes[..journaled].iter().any(is_same) {
                changes.push(LeaderChange {
                    from,
                    to,
                    cause: None,
                    is_planned: false,
                    began: at,
                    noticed: at,
                    acquired: Some(at),
                    promoted: None,
                    repaired: None,
                });
            }
        }
        changes.sort_by_key(|it| it.began);
        changes
    }

    /// Returns when the successor was promoted, or the last known moment before that.
    pub(crate) fn ended(&self) -> Timestamp {
        self.promoted.or(self.acquired).unwrap_or(self.noticed)
    }

    /// Returns who took over, how long that took, and why.
    pub(crate) fn sentence(&self) -> String {
        let time = span(self.ended().duration_since(self.began));
        let (from, to) = (self.from.as_deref(), self.to.as_deref());
        match (from.unwrap_or_default(), to, &self.cause) {
            (_, to, None) => format!(
                "{} was promoted. No journal that could be read has the reason.",
                to.unwrap_or_default()
            ),
            (from, None, Some(cause)) => {
                format!("{from} lost the leader lock, because {cause}. No successor is recorded.")
            }
            (from, Some(to), Some(cause)) if from == to => {
                format!("{from} led again after {time} without a leader, because {cause}.")
            }
            (from, Some(to), Some(cause)) => {
                format!("{to} took over from {from} in {time}, because {cause}.")
            }
        }
    }

    /// Returns the phases whose end is recorded.
    pub(crate) fn phases(&self) -> Vec<Phase> {
        let first = match self.is_planned {
            true => ("Shutdown", "until the leader released the lock"),
            false => ("Silence", "until the members gave up on the leader"),
        };
        let ends = [
            (first, Some(self.noticed)),
            (("Decision", "until a member held the lock"), self.acquired),
            (("Promotion", "until it left recovery"), self.promoted),
            (
                ("Repair", "until the former leader streamed"),
                self.repaired,
            ),
        ];
        let (mut phases, mut start) = (Vec::new(), self.began);
        for ((name, meaning), end) in ends.into_iter().filter(|_| self.cause.is_some()) {
            if let Some(end) = end.map(|it| it.max(start)) {
                let start = std::mem::replace(&mut start, end);
                phases.push(Phase {
                    name,
                    meaning,
                    start,
                    end,
                });
            }
        }
        phases
    }
}

/// The entries around the end of one leadership.
struct Evidence<'a> {
    /// From shortly before its end until the successor had the lock.
    before: &'a [JournalRecord],
    /// From its end until that of the next leadership.
    after: &'a [JournalRecord],
    from: &'a MemberName,
    lost: Timestamp,
}

impl Evidence<'_> {
    fn change(&self, successor: Option<(Timestamp, &MemberName)>) -> LeaderChange {
        let (from, to) = (self.from, successor.map(|it| it.1));
        let request = self.last(None, |it| {
            it.text.ends_with(" is requested")
                || it.text.contains(" is requested for ")
                || it.text.ends_with(" request was cleared")
        });
        let request = request.filter(|it| !it.text.ends_with(" cleared"));
        let stop = self.last(Some(from), |it| {
            let steps = ["start: switchover", "start: demot", "start: shutdown"];
            steps.iter().any(|step| it.step.starts_with(step)) || cites(it, Rule::LeaseExpired)
        });
        let stop = stop.or(self.last(Some(from), |it| it.step.starts_with("release the leader")));
        let is_requested = match stop {
            Some(stop) => stop.step.starts_with("start: switchover"),
            // A scheduled request may wait while the leader fails.
            None => request.is_some_and(|it| it.text.ends_with(" is requested")),
        };
        let mut steps = self.before.iter().rev();
        let is_deposed = steps.any(|it| cites(it, Rule::SealTakeover));
        let cause = match stop {
            _ if is_deposed => format!("{from} was silent"),
            _ if is_requested => "an operator requested it".to_owned(),
            Some(stop) => match CAUSES.iter().find(|(rule, _)| cites(stop, *rule)) {
                Some((_, cause)) => format!("{from} {cause}"),
                None => format!("{from} stepped down ({})", stop.text),
            },
            None if self.after.iter().any(|it| it.member == *from) => {
                format!("the lease of {from} expired")
            }
            None => format!("{from} stopped or could not be reached"),
        };

        let sealed = self.last(to, |it| is_deposed && it.step.starts_with("refuse WAL"));
        let noticed = sealed.map_or(self.lost, |it| it.at.min(self.lost));
        let signs = [
            stop.or(request.filter(|_| is_requested)).map(|it| it.at),
            self.last(Some(from), |it| {
                it.text.starts_with("PostgreSQL runs as") || is_exit(it)
            })
            .filter(|it| is_exit(it))
            .map(|it| it.at),
            to.and_then(|to| self.last(Some(to), |it| it.text.starts_with("WAL streams ")))
                .filter(|it| it.text.starts_with("WAL streams no longer"))
                .map(|it| it.at),
            self.silent_since(to).filter(|_| !is_requested),
        ];
        let first = |member: Option<&MemberName>, beginning: &str| {
            let mut records = self.after.iter();
            let found =
                records.find(|it| Some(&it.member) == member && it.text.starts_with(beginning));
            found.map(|it| it.at)
        };
        LeaderChange {
            from: Some(from.clone()),
            to: to.cloned(),
            cause: Some(cause),
            is_planned: !is_deposed
                && (is_requested || stop.is_some_and(|it| cites(it, Rule::AgentShutdown))),
            began: signs.into_iter().flatten().fold(noticed, Timestamp::min),
            noticed,
            acquired: successor.map(|it| it.0),
            promoted: first(to, "promote: done"),
            repaired: first(Some(from), "WAL streams from").filter(|_| to != Some(from)),
        }
    }

    /// Returns the last wanted entry before the takeover, of this member or of any.
    fn last(
        &self,
        member: Option<&MemberName>,
        is_wanted: impl Fn(&JournalRecord) -> bool,
    ) -> Option<&JournalRecord> {
        let mut records = self.before.iter().rev();
        records.find(|it| member.is_none_or(|member| it.member == *member) && is_wanted(it))
    }

    fn silent_since(&self, witness: Option<&MemberName>) -> Option<Timestamp> {
        let beginning = format!("{} has not responded for ", self.from);
        let record = self.last(witness, |it| it.text.starts_with(&beginning))?;
        let seconds = record.text[beginning.len()..].strip_suffix(" s")?;
        let silence = SignedDuration::try_from_secs_f64(seconds.parse().ok()?).ok()?;
        (record.at >= earlier(self.lost, SILENCE_MAX_AGE)).then(|| earlier(record.at, silence))
    }
}

fn cites(record: &JournalRecord, rule: Rule) -> bool {
    record.kind == JournalKind::Step && record.reasons.iter().any(|it| it.rule == rule.id())
}

fn is_exit(record: &JournalRecord) -> bool {
    record.text.starts_with("PostgreSQL's process") && record.text.ends_with(" is gone")
}

fn earlier(at: Timestamp, by: SignedDuration) -> Timestamp {
    at.checked_sub(by).unwrap_or(at)
}

#[cfg(test)]
mod tests {
    use primacy_model::{History, JournalReason};

    use super::*;

    /// Reads lines of `milliseconds|member|leader|text|step|rule`.
    fn changes(lines: &str) -> Vec<LeaderChange> {
        let record = |line: &str| {
            let mut fields = line.trim().split('|');
            let mut next = || fields.next().unwrap_or_default();
            let at = Timestamp::from_millisecond(next().parse().unwrap()).unwrap();
            let (member, leader) = (next(), next());
            let mut record = JournalRecord::event(at, member.into(), next());
            record.leader = (!leader.is_empty()).then(|| leader.into());
            record.step = next().into();
            if !record.step.is_empty() {
                let (rule, text) = (next().into(), String::new());
                record.kind = JournalKind::Step;
                record.reasons.push(JournalReason { rule, text });
            }
            record
        };
        let lines = ["0|b|a|a leads"].into_iter().chain(lines.lines());
        LeaderChange::of_journal(&MergedJournal::new(lines.map(record).collect()))
    }

    const TAKEOVER: &str = "9000|b||no member leads\n9200|b|b|b leads\n9500|b|b|promote: done";

    #[test]
    fn each_cause_has_its_sentence() {
        for (evidence, expected) in [
            (
                "8000|a|a|switchover: demoting myself|start: switchover: demote|x",
                "1.5 s, because an operator requested it",
            ),
            (
                "8000|b|a|a switchover from a to b is requested",
                "1.5 s, because an operator requested it",
            ),
            (
                "1000|b|a|a switchover from a to b is requested\n2000|b|a|the switchover or failover request was cleared",
                "0.5 s, because a stopped or could not be reached",
            ),
            (
                "1000|b|a|a switchover from a to b is requested for tomorrow",
                "0.5 s, because a stopped or could not be reached",
            ),
            (
                "7000|a|a|shutting down|start: shutdown|agent.shutdown",
                "2.5 s, because a had its agent shut down",
            ),
            (
                "6000|a|a|PostgreSQL's process 7 is gone\n8900|a|a|x|release the leader key|start.failover",
                "3.5 s, because a had a crash of PostgreSQL",
            ),
            (
                "8000|a|a|demoting self because of x|start: demote|x",
                "1.5 s, because a stepped down (demoting self because of x)",
            ),
            (
                "1000|b|a|WAL streams no longer from a\n20000|a|b|the agent begins",
                "8.5 s, because the lease of a expired",
            ),
            (
                "1000|b|a|WAL streams no longer from a\n2000|b|a|WAL streams from a",
                "0.5 s, because a stopped or could not be reached",
            ),
            (
                "8500|b|a|a has not responded for 0.50 s\n9100|b||x|take over from a|seal.takeover",
                "1.5 s, because a was silent",
            ),
        ] {
            let changes = changes(&format!("{evidence}\n{TAKEOVER}"));
            let sentences: Vec<String> = changes.iter().map(LeaderChange::sentence).collect();
            assert_eq!(sentences, [format!("b took over from a in {expected}.")]);
        }
    }

    #[test]
    fn an_outage_without_another_leader_is_a_change_too() {
        let sentence = |lines| changes(lines)[0].sentence();
        assert!(sentence("5000|b||no member leads").ends_with("No successor is recorded."));
        assert!(sentence("5000|b||none\n8000|b|a|a leads").starts_with("a led again after 3.0 s"));
    }

    #[test]
    fn phases_follow_each_other() {
        let lines = format!(
            "1000|b|a|WAL streams no longer from a\n{TAKEOVER}\n12000|a|b|WAL streams from b"
        );
        let phases = changes(&lines)[0].phases().into_iter();
        let phases = phases.map(|it| (it.name, it.start.as_millisecond(), it.end.as_millisecond()));
        let expected = [
            ("Silence", 1000, 9000),
            ("Decision", 9000, 9200),
            ("Promotion", 9200, 9500),
            ("Repair", 9500, 12000),
        ];
        assert_eq!(Vec::from_iter(phases), expected);
    }

    #[test]
    fn history_adds_only_what_the_journals_lack() {
        let history = r#"[[1,1,"","1970-01-01T00:00:10+00:00","b"],[2,2,"","1970-01-02T00:00:00+00:00","c"]]"#;
        let history = History::from_json(history).unwrap();
        let all = LeaderChange::with_history(changes(TAKEOVER), &history.entries);
        let names = all.iter().map(|it| (it.from.as_deref(), it.to.as_deref()));
        assert_eq!(
            Vec::from_iter(names),
            [(Some("a"), Some("b")), (Some("b"), Some("c"))]
        );
    }
}
