//! Reports the effects of a fault.

use std::fmt;

use itertools::Itertools;
use serde::{Serialize, Serializer};

use crate::Fault;
use crate::timeline::TimelineEntry;

/// The report of one fault. `--json` prints it serialized.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Report {
    #[serde(serialize_with = "fault_name")]
    pub(crate) scenario: Fault,
    /// Time from the old leader's last acknowledgement to the new leader's first. `None` if no member took over.
    pub(crate) outage_ms: Option<u64>,
    /// Transactions acknowledged to the writer since the demo began.
    pub(crate) acknowledged: u64,
    /// Number of acknowledged transactions that are missing on the new leader. `None` if they could not be counted.
    pub(crate) lost: Option<u64>,
    /// Number of errors that the writer has seen since the fault.
    pub(crate) errors: u64,
    pub(crate) old_leader: String,
    pub(crate) new_leader: Option<String>,
    /// The other two members stream from the new leader.
    pub(crate) rejoined: bool,
    pub(crate) timeline: Vec<TimelineEntry>,
    /// Number of transactions with an unknown outcome.
    #[serde(skip)]
    pub(crate) unknown: u64,
    /// The error that made the scenario fail.
    #[serde(skip)]
    pub(crate) problem: Option<String>,
}

fn fault_name<S: Serializer>(fault: &Fault, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(fault)
}

impl Report {
    pub(crate) fn is_success(&self) -> bool {
        self.new_leader.is_some() && self.lost == Some(0) && self.rejoined && self.problem.is_none()
    }

    /// Returns a line for each milestone. With `verbose`, or if the fault has caused harm, returns a line for each event.
    pub(crate) fn events(&self, verbose: bool) -> String {
        let line = |entry: &TimelineEntry, text| {
            format!("{:>7} ms  {:<7}{text}\n", entry.at_ms, entry.member)
        };
        let entries = self.timeline.iter();
        if verbose || self.problem.is_some() || self.lost != Some(0) {
            return entries.map(|entry| line(entry, &entry.event)).collect();
        }
        entries
            .filter_map(|entry| Some((entry, entry.milestone.as_ref()?)))
            .unique_by(|(entry, text)| (&entry.member, *text))
            .map(|(entry, text)| line(entry, text))
            .collect()
    }
}

/// The verdict, without the events.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report {
            scenario,
            old_leader,
            ..
        } = self;
        match &self.new_leader {
            Some(new) => writeln!(f, "{scenario}: {new} took over from {old_leader}")?,
            None => writeln!(f, "{scenario}: no member took over from {old_leader}")?,
        }
        if let Some(problem) = &self.problem {
            writeln!(f, "  problem            {problem}")?;
        }
        if let Some(outage_ms) = self.outage_ms {
            writeln!(f, "  write outage       {outage_ms} ms")?;
        }
        writeln!(f, "  client errors      {}", self.errors)?;
        let unknown = match self.unknown {
            0 => String::new(),
            unknown => format!(", {unknown} without an answer"),
        };
        writeln!(
            f,
            "  acknowledged       {} transactions{unknown}",
            self.acknowledged
        )?;
        match self.lost {
            Some(lost) => writeln!(f, "  missing            {lost} of the acknowledged")?,
            None => writeln!(f, "  missing            could not be counted")?,
        }
        if self.rejoined {
            writeln!(f, "  rejoined           all members stream")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> Report {
        Report {
            scenario: Fault::KillNode,
            outage_ms: Some(5123),
            acknowledged: 4200,
            lost: Some(0),
            errors: 1,
            old_leader: "pg1".into(),
            new_leader: Some("pg2".into()),
            rejoined: true,
            timeline: vec![TimelineEntry {
                at_ms: 0,
                member: "demo".into(),
                event: "killed pg1".into(),
                milestone: Some("killed pg1".into()),
            }],
            unknown: 1,
            problem: None,
        }
    }

    #[test]
    fn json_has_exactly_the_promised_keys() {
        assert_eq!(
            serde_json::to_string(&report()).unwrap(),
            r#"{"scenario":"kill-node","outage_ms":5123,"acknowledged":4200,"lost":0,"errors":1,"old_leader":"pg1","new_leader":"pg2","rejoined":true,"timeline":[{"at_ms":0,"member":"demo","event":"killed pg1"}]}"#
        );
    }

    #[test]
    fn success_needs_everything() {
        assert!(report().is_success());
        let spoiled: [fn(&mut Report); 5] = [
            |report| report.new_leader = None,
            |report| report.lost = None,
            |report| report.lost = Some(1),
            |report| report.rejoined = false,
            |report| report.problem = Some("late".into()),
        ];
        for spoil in spoiled {
            let mut report = report();
            spoil(&mut report);
            assert!(!report.is_success(), "{report:?}");
        }
    }

    #[test]
    fn all_events_appear_only_on_request_or_after_harm() {
        let mut report = report();
        let repeated = report.timeline[0].clone();
        let routine = TimelineEntry {
            milestone: None,
            ..repeated.clone()
        };
        report.timeline.extend([repeated, routine]);
        assert_eq!(report.events(false), "      0 ms  demo   killed pg1\n");
        assert_eq!(report.events(true).lines().count(), 3);
        report.lost = Some(1);
        assert_eq!(report.events(false), report.events(true));
    }

    #[test]
    fn text_is_for_people() {
        assert_eq!(
            report().to_string(),
            "\
kill-node: pg2 took over from pg1
  write outage       5123 ms
  client errors      1
  acknowledged       4200 transactions, 1 without an answer
  missing            0 of the acknowledged
  rejoined           all members stream
"
        );
    }
}
