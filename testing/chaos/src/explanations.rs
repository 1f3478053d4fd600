//! Compares each outage that `why` reports with the one that the clients have seen.

use std::fmt;

use anyhow::Result;
use jiff::Timestamp;
use primacy_testkit::{Ledger, TestCluster, why};

use crate::log;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Explanations {
    agree: usize,
    lack_a_journal: usize,
    differ: usize,
}

impl Explanations {
    pub(crate) async fn audit(cluster: &TestCluster, ledger: &Ledger) -> Result<Self> {
        let mut found = Explanations::default();
        for pair in ledger
            .acknowledged
            .windows(2)
            .filter(|it| it[0].port != it[1].port)
        {
            let (outage, end) = (
                pair[1].at - pair[0].at,
                Timestamp::now() - pair[1].at.elapsed(),
            );
            let output = cluster
                .control_ok(&["why", "--until", &end.to_string()])
                .await?;
            let (answer, agrees) = (
                why::answer(&output, "How long")?,
                why::agrees(&output, outage)?,
            );
            log(&format!(
                "the clients waited {:.1} s, and why says: {answer}",
                outage.as_secs_f64()
            ));
            if agrees {
                found.agree += 1;
            } else if answer.contains("is missing") {
                found.lack_a_journal += 1;
            } else {
                found.differ += 1;
                log(&format!("their outage ended at {end}:\n{output}"));
            }
        }
        Ok(found)
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.agree += other.agree;
        self.lack_a_journal += other.lack_a_journal;
        self.differ += other.differ;
    }
}

impl fmt::Display for Explanations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} agree with the clients, {} lack a journal, {} differ",
            self.agree, self.lack_a_journal, self.differ
        )
    }
}
