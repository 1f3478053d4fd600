//! Reads timeline histories, and finds where two of them part.

use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use crate::{Error, Server, read_lossy};

/// A line of a timeline history file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryLine {
    /// The timeline that ended at `switch_lsn`.
    pub timeline: Timeline,
    pub switch_lsn: Lsn,
    pub reason: String,
}

impl HistoryLine {
    /// Returns the recovery target, if a restore has ended the timeline. PostgreSQL does not translate the reasons.
    pub(crate) fn target(&self) -> Option<&str> {
        let (word, target) = self.reason.split_once(' ')?;
        ["before", "after", "at", "reached"]
            .contains(&word)
            .then_some(target)
    }
}

/// A line that is neither empty, a comment, nor a history line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a line of a timeline history: {0:?}")]
pub struct HistoryParseError(pub String);

/// Reads a timeline history file.
pub fn parse_history(text: &str) -> Result<Vec<HistoryLine>, HistoryParseError> {
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines
        .map(|line| parse_line(line).ok_or_else(|| HistoryParseError(line.to_owned())))
        .collect()
}

fn parse_line(line: &str) -> Option<HistoryLine> {
    let (timeline, rest) = line.split_once(char::is_whitespace)?;
    let rest = rest.trim_start();
    let (lsn, reason) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    Some(HistoryLine {
        timeline: Timeline::known(u64::from(timeline.parse::<u32>().ok()?))?,
        switch_lsn: lsn.parse().ok()?,
        reason: reason.trim().to_owned(),
    })
}

/// Returns where each timeline of a history ends. A restore copies the whole history of its target timeline, so a later line can have a
/// lower position, which then applies.
pub(crate) fn ends(history: &[HistoryLine]) -> Vec<(Timeline, Lsn)> {
    let mut lowest = Lsn(u64::MAX);
    let end = |line: &HistoryLine| {
        lowest = lowest.min(line.switch_lsn);
        (line.timeline, lowest)
    };
    let mut ends: Vec<_> = history.iter().rev().map(end).collect();
    ends.reverse();
    ends
}

/// Returns the result of [`ends`] for one timeline.
pub(crate) fn end_of(history: &[HistoryLine], timeline: Timeline) -> Option<Lsn> {
    let from_own = history.iter().skip_while(|it| it.timeline != timeline);
    from_own.map(|it| it.switch_lsn).min()
}

/// The end of a timeline that has not ended.
pub(crate) const OPEN: Lsn = Lsn(u64::MAX);

/// The timelines of one server with their ends, oldest first.
pub(crate) type Lineage = Vec<(Timeline, Lsn)>;

pub(crate) fn lineage(history: &[HistoryLine], current: Timeline) -> Lineage {
    ends(history).into_iter().chain([(current, OPEN)]).collect()
}

/// Returns the timeline whose file of this position's segment is complete. The segment in which a timeline ends is complete only on the
/// next timeline.
pub(crate) fn timeline_of_segment(lineage: &Lineage, position: Lsn, size: u64) -> Timeline {
    let end = Lsn((position.0 / size + 1) * size);
    let found = lineage.iter().find(|(_, left)| *left >= end);
    found.map_or(Timeline(0), |it| it.0)
}

/// Returns the last timeline that two servers share, and where the first of them left it. That is [`OPEN`] if neither has. Returns `None`
/// if they share none, which happens only if the local history file is missing.
///
/// The result is the latest possible fork. Two timelines can have the same number and history, which only their content shows.
pub(crate) fn fork(mine: &Lineage, theirs: &Lineage) -> Option<(Timeline, Lsn)> {
    let oldest = mine.first()?.0;
    let theirs = theirs.iter().skip_while(|it| it.0 != oldest);
    let mut fork = None;
    for (mine, theirs) in mine.iter().zip(theirs).take_while(|(a, b)| a.0 == b.0) {
        fork = Some((mine.0, mine.1.min(theirs.1)));
        if mine.1 != theirs.1 {
            break;
        }
    }
    fork
}

impl Server {
    /// Returns the ancestors of a local timeline. There are none if its history file is missing.
    pub(crate) async fn ancestors(
        &self,
        timeline: Timeline,
        deadline: Instant,
    ) -> Result<Vec<HistoryLine>, Error> {
        let history = self.local_history(timeline, deadline).await?;
        Ok(history.map(|it| it.0).unwrap_or_default())
    }

    /// The local history file of a timeline with its modification time; `None` when there is none.
    pub async fn local_history(
        &self,
        timeline: Timeline,
        deadline: Instant,
    ) -> Result<Option<(Vec<HistoryLine>, jiff::Timestamp)>, Error> {
        let path = self
            .settings()
            .data_dir
            .join("pg_wal")
            .join(format!("{:08X}.history", timeline.0));
        self.disk("reading the timeline history", deadline, move || {
            let read = read_lossy(&path)
                .and_then(|text| Ok((text, std::fs::metadata(&path)?.modified()?)));
            let (text, modified) = match read {
                Ok(read) => read,
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
                Err(source) => return Err(Error::file("read", path)(source)),
            };
            let bad = |problem: String| Error::BadFile {
                path: path.clone(),
                problem,
            };
            let lines = parse_history(&text).map_err(|error| bad(error.to_string()))?;
            let modified = modified
                .try_into()
                .map_err(|error: jiff::Error| bad(error.to_string()))?;
            Ok(Some((lines, modified)))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn lines_comments_and_nothing() {
        let text =
            "1\t0/3000060\tno recovery target specified\n\n# note\n2\t16/B374D848\tbefore 2026\n";
        let lines = parse_history(text).unwrap();
        assert_eq!(lines.len(), 2);
        assert_eq!(lines[0].timeline, Timeline(1));
        assert_eq!(lines[0].reason, "no recovery target specified");
        assert_eq!(lines[1].switch_lsn, Lsn(0x16_B374_D848));
        assert_eq!(parse_history("").unwrap(), []);
    }

    #[test]
    fn the_fork_is_where_the_first_server_left_a_shared_timeline() {
        const O: u64 = OPEN.0;
        let of = |ends: &[(u32, u64)]| ends.iter().map(|it| (Timeline(it.0), Lsn(it.1))).collect();
        let fork = |mine, theirs| fork(&of(mine), &of(theirs)).map(|it| (it.0.0, it.1.0));
        assert_eq!(fork(&[(1, O)], &[(1, 5), (2, 7), (3, O)]), Some((1, 5)));
        assert_eq!(fork(&[(1, 9), (2, O)], &[(1, 5), (2, O)]), Some((1, 5)));
        assert_eq!(fork(&[(1, 5), (2, O)], &[(1, 5), (3, O)]), Some((1, 5)));
        assert_eq!(fork(&[(1, 5), (2, O)], &[(1, O)]), Some((1, 5)));
        let other_parent = [(1, 5), (2, 7), (3, O)];
        assert_eq!(fork(&[(1, 5), (3, O)], &other_parent), Some((1, 5)));
        assert_eq!(fork(&[(1, O)], &[(1, O)]), Some((1, O)));
        assert_eq!(fork(&[(2, O)], &[(1, 5), (2, O)]), Some((2, O)));
        assert_eq!(fork(&[(3, O)], &[(1, 5), (2, O)]), None);
    }

    #[test]
    fn broken_lines_are_refused() {
        for text in [
            "1",
            "x\t0/1\t",
            "0\t0/1\treason",
            "1\t0-1\treason",
            "-1\t0/1\tr",
        ] {
            assert!(parse_history(text).is_err(), "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn what_is_written_is_read(tl in 1u32.., lsn: u64, reason in "[a-z]([a-z ]*[a-z])?") {
            let text = format!("{tl}\t{}\t{reason}\n", Lsn(lsn));
            let expected = HistoryLine { timeline: Timeline(tl), switch_lsn: Lsn(lsn), reason };
            prop_assert_eq!(parse_history(&text), Ok(vec![expected]));
        }

        #[test]
        fn any_text_is_parsed_or_refused(text: String) {
            let _ = parse_history(&text);
        }
    }
}
