//! The result of a drill, as Markdown and JSON. The names of the serialized fields are an interface.

use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use primacy_client::Target;
use primacy_client::escape::{self, markdown, markdown_sentence};
use primacy_model::MemberName;
use serde::Serialize;
use serde_json::{Value, json};

use crate::Failure;

#[derive(Serialize)]
pub(super) struct Report {
    cluster: String,
    group: Option<u32>,
    pub(super) started_at: Timestamp,
    pub(super) result: Verdict,
    pub(super) errors: Vec<String>,
    pub(super) steps: Vec<Step>,
    pub(super) commits: Option<Commits>,
    /// The output of `check --json` before the drill.
    pub(super) check: Value,
    #[serde(skip)]
    pub(super) check_text: String,
    events: Vec<Event>,
    /// The cluster after the drill, in sentences.
    pub(super) state: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Verdict {
    Passed,
    Failed,
    Interrupted,
    NotStarted,
}

/// One change of the leader.
#[derive(Serialize)]
pub(super) struct Step {
    pub(super) kind: StepKind,
    pub(super) from: MemberName,
    pub(super) to: Option<MemberName>,
    /// The longest time without an acknowledged commit. It is a lower bound if `recovery_ms` is absent.
    pub(super) outage_ms: u128,
    /// The time until all standbys streamed and the client wrote again.
    pub(super) recovery_ms: Option<u128>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum StepKind {
    Switchover,
    Kill,
    Return,
}

#[derive(Serialize)]
pub(super) struct Commits {
    pub(super) acknowledged: usize,
    /// Absent if the commits could not be verified.
    pub(super) lost: Option<usize>,
}

#[derive(Serialize)]
struct Event {
    at: Timestamp,
    text: String,
}

impl Report {
    pub(super) fn new(target: &Target) -> Self {
        Report {
            cluster: target.scope.clone(),
            group: target.group,
            started_at: Timestamp::now(),
            result: Verdict::Passed,
            errors: Vec::new(),
            steps: Vec::new(),
            commits: None,
            check: Value::Null,
            check_text: String::new(),
            events: Vec::new(),
            state: String::new(),
        }
    }

    pub(super) fn fail(&mut self, verdict: Verdict, reason: String) {
        self.result = verdict;
        if !self.errors.contains(&reason) {
            self.errors.push(reason);
        }
    }

    pub(super) fn add_event(&mut self, text: String) {
        let at = Timestamp::now();
        self.events.push(Event { at, text });
    }

    /// Marks the drill as failed if an outage was longer than `limit`.
    pub(super) fn limit_outage(&mut self, limit: Duration) {
        let longest = self.steps.iter().map(|step| step.outage_ms).max();
        if let Some(outage) = longest.filter(|outage| *outage > limit.as_millis()) {
            let (outage, limit) = (seconds(outage), limit.as_secs_f64());
            self.fail(
                Verdict::Failed,
                format!("writes stopped for {outage}, but --max-outage is {limit} s"),
            );
        }
    }

    pub(super) fn json(&self) -> String {
        format!("{:#}\n", json!(self))
    }

    pub(super) fn markdown(&self) -> String {
        let verdict = match self.result {
            Verdict::Passed => "passed",
            Verdict::Failed => "FAILED",
            Verdict::Interrupted => "interrupted",
            Verdict::NotStarted => "not started",
        };
        let section = |heading: &str, body: String| match body.is_empty() {
            true => body,
            false => format!("{heading}\n{body}"),
        };
        let event = |it: &Event| {
            let text = markdown_sentence(&it.text);
            format!("- {} {text}\n", it.at.strftime("%H:%M:%S%.3f"))
        };
        let indented = |line| format!("    {line}").trim_end().to_owned() + "\n";
        let mut blocks = vec![
            format!(
                "# Failover drill of {}: {verdict}\n",
                markdown(&self.name())
            ),
            format!("{}\n", self.started_at.strftime("%Y-%m-%d %H:%M:%S UTC")),
            self.errors
                .iter()
                .map(|text| format!("- {}\n", markdown_sentence(text)))
                .collect(),
            section(
                "| Step | From | To | Writes stopped for | Cluster complete after |\n|---|---|---|---|---|",
                self.steps.iter().map(Step::row).collect(),
            ),
            self.commits
                .as_ref()
                .map(Commits::sentence)
                .unwrap_or_default(),
            section(
                "## Check before the drill\n",
                escape::output(&self.check_text)
                    .lines()
                    .map(indented)
                    .collect(),
            ),
            section("## Events (UTC)\n", self.events.iter().map(event).collect()),
            format!(
                "## State of the cluster\n\n{}\n",
                markdown_sentence(&self.state)
            ),
        ];
        blocks.retain(|block| !block.is_empty());
        blocks.join("\n")
    }

    /// Writes both formats into new files.
    pub(super) fn save(&self, directory: &Path) -> Result<(), Failure> {
        let name = self.name().replace('/', "-");
        let time = self.started_at.strftime("%Y%m%dT%H%M%S%.3fZ");
        for (extension, text) in [("md", self.markdown()), ("json", self.json())] {
            let path = directory.join(format!("drill-{name}-{time}.{extension}"));
            std::fs::write(&path, text).map_err(|error| {
                Failure::Refused(format!("cannot write {}: {error}", path.display()))
            })?;
        }
        Ok(())
    }

    fn name(&self) -> String {
        match self.group {
            Some(group) => format!("{}/{group}", self.cluster),
            None => self.cluster.clone(),
        }
    }
}

impl Step {
    fn row(&self) -> String {
        let kind = match self.kind {
            StepKind::Switchover => "switchover",
            StepKind::Kill => "kill",
            StepKind::Return => "return",
        };
        let to = markdown(self.to.as_ref().map_or("-", MemberName::as_str));
        let outage = seconds(self.outage_ms);
        let times = match self.recovery_ms {
            Some(recovery) => format!("{outage} | {}", seconds(recovery)),
            None => format!("at least {outage} | -"),
        };
        format!("| {kind} | {} | {to} | {times} |\n", markdown(&self.from))
    }
}

impl Commits {
    fn sentence(&self) -> String {
        let lost = self
            .lost
            .map_or("not verified".into(), |lost| format!("{lost} lost"));
        format!(
            "Commits of the client: {} acknowledged, {lost}.\n",
            self.acknowledged
        )
    }
}

/// Creates the directory and tests that it is writable, before an outage is caused for a report that cannot be saved.
pub(super) fn prepare_directory(directory: &Path) -> Result<(), Failure> {
    let file = std::fs::create_dir_all(directory).and_then(|()| tempfile::tempfile_in(directory));
    file.map(drop).map_err(|error| {
        Failure::Untested(format!(
            "cannot write reports to {}: {error}",
            directory.display()
        ))
    })
}

fn seconds(milliseconds: u128) -> String {
    format!("{:.2} s", milliseconds as f64 / 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_no_markup() {
        let step = Step {
            kind: StepKind::Kill,
            from: "a|*b*".into(),
            to: Some("<i>\n".into()),
            outage_ms: 0,
            recovery_ms: Some(0),
        };
        let expected = r"| kill | a\|\*b\* | \<i>\n | 0.00 s | 0.00 s |";
        assert_eq!(step.row().trim_end(), expected);
    }
}
