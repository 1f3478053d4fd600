//! Commits that a member had and its leader lacks. The agent saves them before it erases diverged data.

use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The settings `postgresql.salvage`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SalvageLimits {
    /// Time after which the agent removes the files. With zero, it never does.
    pub keep: Duration,
    /// Maximum bytes of WAL and rows from one divergence.
    pub max_size: u64,
    /// Maximum time by which saving delays a repair.
    pub timeout: Duration,
}

impl Default for SalvageLimits {
    fn default() -> Self {
        SalvageLimits {
            keep: Duration::from_secs(30 * 24 * 3600),
            max_size: 1 << 30,
            timeout: Duration::from_secs(60),
        }
    }
}

/// What one divergence has lost. Journals and problems show it to everybody, so it has only names and counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LostCommits {
    /// The server that lacks the commits.
    pub leader: String,
    /// `None` if they could not be counted.
    pub count: Option<u64>,
    /// The times of the first and the last commit.
    pub period: Option<(Timestamp, Timestamp)>,
    pub promotion: Promotion,
    /// The tables with the most rows.
    pub tables: Vec<String>,
    pub more_tables: usize,
    /// The number of prepared transactions among them that are still pending on the leader.
    pub prepared: usize,
    pub saved: Saved,
    /// `None` if no directory could be written.
    pub directory: Option<String>,
}

/// What is known about the promotion that has left the commits behind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Promotion {
    /// The leader was a confirmed synchronous standby, so no client that waited for a standby saw the commits succeed.
    Confirmed,
    /// An operator has restored a backup in order to discard the commits.
    Restore,
    #[default]
    #[serde(other)]
    Unconfirmed,
}

/// How much of the lost commits is in files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Saved {
    Rows,
    SomeRows,
    Wal,
    SomeWal,
    #[default]
    #[serde(other)]
    Nothing,
}

impl LostCommits {
    /// Returns whether the application may miss one of the commits.
    pub fn may_be_missed(&self) -> bool {
        self.count != Some(0) && self.promotion == Promotion::Unconfirmed
    }

    /// Returns what `member` had, and where it is now.
    pub fn describe(&self, member: &str) -> String {
        let mut text = match self.count {
            None => format!("{member} may have had commits"),
            Some(0) => return format!("{member} had no commit that {} lacks", self.leader),
            Some(1) => format!("{member} had 1 commit"),
            Some(count) => format!("{member} had {count} commits"),
        };
        if let Some((first, last)) = self.period {
            let [first, last] = [first, last].map(|it| it.strftime("%H:%M:%S").to_string());
            text += &match first == last {
                true => format!(" ({first} UTC)"),
                false => format!(" ({first} to {last} UTC)"),
            };
        }
        text += &format!(" that {} lacks", self.leader);
        text += &match (self.tables.as_slice(), self.more_tables) {
            ([], _) => String::new(),
            (tables, 0) => format!(", in {}", tables.join(" and ")),
            (tables, 1) => format!(", in {}, and 1 more table", tables.join(", ")),
            (tables, more) => format!(", in {}, and {more} more tables", tables.join(", ")),
        };
        text += match self.promotion {
            Promotion::Confirmed => {
                ". Only clients with synchronous_commit local or off, or with a cancelled wait, can have seen such commits succeed"
            }
            Promotion::Restore => ". A restore has discarded them",
            Promotion::Unconfirmed => "",
        };
        if self.prepared > 0 {
            text += &format!(
                ". Prepared transactions ({}) are still pending on the leader: commit those in report.json instead of loading their rows",
                self.prepared
            );
        }
        text += &match (self.saved, &self.directory) {
            (_, None) => format!(". Nothing could be saved: the log of {member} says why"),
            (Saved::Rows, Some(path)) if self.tables.is_empty() => {
                format!(". They left no row in a table. The report is in {path}")
            }
            (Saved::Rows, Some(path)) => format!(". The rows are in {path}"),
            (Saved::Wal, Some(path)) if !self.may_be_missed() => format!(". The WAL is in {path}"),
            (saved, Some(path)) => format!(
                ". {} saved in {path}: its report.json says why",
                match saved {
                    Saved::Rows | Saved::SomeRows => "Not everything is",
                    Saved::Wal => "Only the WAL is",
                    Saved::SomeWal => "Only a part of the WAL is",
                    Saved::Nothing => "No WAL and no row is",
                }
            ),
        };
        // The names of tables are the application's, and this text reaches terminals.
        text.replace(char::is_control, " ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_description_has_the_count_the_tables_and_the_place() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut lost = LostCommits {
            leader: "pg2".into(),
            count: Some(698),
            period: Some((at(8261), at(8263))),
            tables: vec!["orders".into(), "\"a\x1bb\"".into()],
            more_tables: 5,
            saved: Saved::Rows,
            directory: Some("/data.salvage/1-0_50A3F10".into()),
            ..LostCommits::default()
        };
        assert_eq!(
            lost.describe("pg1"),
            "pg1 had 698 commits (02:17:41 to 02:17:43 UTC) that pg2 lacks, in orders, \"a b\", and 5 more tables. The rows are in \
             /data.salvage/1-0_50A3F10"
        );
        (lost.count, lost.period, lost.directory) = (None, None, None);
        lost.tables.clear();
        assert_eq!(
            lost.describe("pg1"),
            "pg1 may have had commits that pg2 lacks. Nothing could be saved: the log of pg1 says why"
        );
        assert!(lost.may_be_missed());
    }
}
