//! What rules record while they decide.

use std::collections::BTreeMap;

use primacy_model::MemberName;

use crate::decision::{LogLevel, Reason};
use crate::rules::Rule;

/// The members whose reports a rule needs, each with its API address.
#[derive(Debug)]
pub(crate) struct NeedsPeerReports(pub(crate) BTreeMap<MemberName, String>);

/// The result of a rule, unless it needs the reports of other members first.
pub(crate) type RuleResult<T> = Result<T, NeedsPeerReports>;

/// Collects the reasons of one decision.
#[derive(Default)]
pub(crate) struct Reasons {
    pub(crate) reasons: Vec<Reason>,
    pub(crate) summary: String,
    pub(crate) log_lines: Vec<(LogLevel, String)>,
}

impl Reasons {
    /// Records that a rule applied, with the values that it compared.
    pub(crate) fn record(&mut self, rule: Rule, text: impl Into<String>) {
        self.reasons.push(Reason {
            rule,
            text: text.into(),
        });
    }

    /// Sets the summary of this pass for the log.
    pub(crate) fn summary(&mut self, text: impl Into<String>) {
        self.summary = text.into();
    }

    /// Records that a rule applied, and also logs the text.
    pub(crate) fn record_and_log(&mut self, rule: Rule, level: LogLevel, text: impl Into<String>) {
        let text = text.into();
        self.log_lines.push((level, text.clone()));
        self.record(rule, text);
    }
}
