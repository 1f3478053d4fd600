//! The demo's additions to the view of `primacy top`: the writer, the keys that inject faults, and the last report.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use primacy_ctl::top::{self, Extension, Extras, Panel};
use primacy_model::{JournalRecord, MemberName};
use tokio::task::JoinSet;

use crate::Fault;
use crate::events::{DEMO, WRITER};
use crate::process::ProcessState;
use crate::report::Report;
use crate::scenario::Demo;
use crate::status::MemberStatus;
use crate::writer::OUTAGE;

/// Time between two updates of the view. A failover of the demo takes about a second.
const UPDATE_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum age of the samples from which the writer's rate is computed.
const SAMPLE_MAX_AGE: Duration = Duration::from_secs(2);
/// Maximum number of the demo's own events in the journal.
const EVENTS: usize = 100;

const KEYS: [(&str, &str); 5] = [
    ("k", "kill primary"),
    ("p", "kill PostgreSQL"),
    ("f", "freeze agent"),
    ("s", "switch over"),
    ("b", "bring back"),
];

/// Shows the demo until the user quits, then prints the reports of all faults.
pub(crate) async fn run(demo: Arc<Demo>, verbose: bool) -> anyhow::Result<()> {
    let is_complete = Cell::new(false);
    let mut controls = Controls {
        demo: demo.clone(),
        is_complete: &is_complete,
        observers: JoinSet::new(),
        reports: Vec::new(),
        samples: VecDeque::new(),
    };
    let startup = async {
        demo.ready().await?;
        is_complete.set(true);
        demo.cluster.events.add(DEMO, "the cluster is complete");
        anyhow::Ok(())
    };
    let config = demo.cluster.members()[0].config();
    let outcome = tokio::select! {
        outcome = top::show(&config, UPDATE_INTERVAL, &mut controls) => outcome.map_err(Into::into),
        Err(error) = startup => Err(error),
    };
    for report in controls.reports {
        print!("\n{}\n{report}", report.events(verbose));
    }
    outcome
}

struct Controls<'a> {
    demo: Arc<Demo>,
    /// All members have started, so faults may be injected.
    is_complete: &'a Cell<bool>,
    /// Tasks that wait for the takeover after a fault.
    observers: JoinSet<Report>,
    reports: Vec<Report>,
    /// The number of acknowledged transactions at each time.
    samples: VecDeque<(Instant, u64)>,
}

impl Extension for Controls<'_> {
    fn extras(&mut self) -> Extras {
        while let Some(Ok(report)) = self.observers.try_join_next() {
            self.reports.push(report);
        }
        let report = match self.observers.is_empty() {
            true => self
                .reports
                .last()
                .map(|it| format!("{it}\n{}", it.events(false))),
            false => Some("waiting for the takeover ...".into()),
        };
        let events = self.demo.cluster.events.last(EVENTS).into_iter();
        // The members' own journals cover the other events.
        let events = events.filter(|event| [DEMO, WRITER].contains(&event.member.as_str()));
        Extras {
            status: Some(self.writer_panel()),
            notes: self
                .demo
                .statuses
                .borrow()
                .iter()
                .filter_map(process_note)
                .collect(),
            report: report.map(|text| Panel {
                title: "Last fault".into(),
                text,
                is_alarming: false,
            }),
            events: events
                .map(|it| JournalRecord::event(it.at, MemberName::new(it.member), it.text))
                .collect(),
            keys: if self.is_complete.get() { &KEYS } else { &[] },
        }
    }

    fn press(&mut self, key: char) {
        match key {
            _ if !self.is_complete.get() => {}
            'k' => self.inject(Fault::KillNode),
            'p' => self.inject(Fault::KillPostgres),
            's' => self.inject(Fault::Switchover),
            'f' => self.freeze_or_release(),
            'b' => self.bring_all_back(),
            _ => {}
        }
    }
}

impl Controls<'_> {
    fn writer_panel(&mut self) -> Panel {
        let (tally, now) = (self.demo.writer.tally(), Instant::now());
        let (total, waiting) = (tally.acknowledged.len(), tally.waiting(now));
        self.samples.retain(|(at, _)| now - *at <= SAMPLE_MAX_AGE);
        let rate = self.samples.front().map_or(0.0, |(at, before)| {
            (total - before) as f64 / (now - *at).max(UPDATE_INTERVAL).as_secs_f64()
        });
        self.samples.push_back((now, total));
        let state = match tally.last_outage() {
            _ if !self.is_complete.get() => "creating the cluster ...".into(),
            _ if waiting >= OUTAGE => format!("OUTAGE for {} ms", waiting.as_millis()),
            Some(last) => format!("writing   last outage {} ms", last.as_millis()),
            None => "writing   no outage yet".into(),
        };
        Panel {
            title: format!(
                "Writer, through the router (demo in {})",
                self.demo.cluster.directory().display()
            ),
            text: format!(
                "{rate:.0} transactions/s   {total} acknowledged   {} errors\n{state}\n{}\n{}",
                tally.errors,
                self.demo.cluster.console(),
                self.demo.cluster.commands_to_try()
            ),
            is_alarming: waiting >= OUTAGE,
        }
    }

    /// Injects a fault and waits for the takeover in the background.
    fn inject(&mut self, fault: Fault) {
        let mut injected = match self.demo.inject(fault) {
            Ok(injected) => injected,
            Err(error) => return self.say(&format!("{error:#}")),
        };
        let demo = self.demo.clone();
        self.observers.spawn(async move {
            let taken_over = demo.takeover(&mut injected).await;
            let mut report = demo
                .report(&injected, taken_over.as_ref().ok().copied())
                .await;
            if let Err(error) = taken_over {
                report.problem = Some(format!("{error:#}"));
            }
            report
        });
    }

    fn freeze_or_release(&mut self) {
        if !self.bring_back(|state| state == ProcessState::Frozen) {
            self.inject(Fault::FreezeAgent);
        }
    }

    fn bring_all_back(&self) {
        if !self.bring_back(|state| state != ProcessState::Alive) {
            self.say("every agent lives");
        }
    }

    /// Restarts or resumes the agents whose state matches. Returns false if none matches.
    fn bring_back(&self, wanted: impl Fn(ProcessState) -> bool) -> bool {
        let cluster = &self.demo.cluster;
        let mut any = false;
        for member in 0..cluster.members().len() {
            if wanted(cluster.agent_state(member)) {
                any = true;
                if let Err(error) = cluster.bring_back(member) {
                    self.say(&format!("{error:#}"));
                }
            }
        }
        any
    }

    fn say(&self, text: &str) {
        self.demo.cluster.events.add(DEMO, text);
    }
}

/// Returns the member's name and a note, if one of its processes does not run.
fn process_note(status: &MemberStatus) -> Option<(String, String)> {
    let processes = [("agent", status.agent), ("postmaster", status.postmaster)];
    let notes = processes.iter().filter_map(|(process, state)| match state {
        ProcessState::Alive => None,
        ProcessState::Frozen => Some(format!("{process} frozen")),
        ProcessState::Dead => Some(format!("no {process}")),
    });
    let note = Vec::from_iter(notes).join(", ");
    (!note.is_empty()).then(|| (status.name.clone(), note))
}
