//! Runs the commands behind the console's buttons, and remembers their results.
//!
//! A command runs on a thread of its own, so that it completes if the browser disconnects.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::io::{self, Cursor, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;

use jiff::Timestamp;
use parking_lot::Mutex;
use primacy_config::{Map, yaml};
use serde_json::Value;

use super::App;
use super::access::Viewer;
use super::address::{ClusterId, target_of};
use super::secrets::scrub;
use super::watched::Watched;
use crate::top::overview::Operation;
use crate::{CommandEnvironment, ConfiguredStore, Console, Program};

/// Number of results that are kept, of all clusters together.
const MAX_JOBS: usize = 50;

/// A command line without its cluster.
pub(super) struct Command {
    name: &'static str,
    options: Vec<String>,
    member: Option<String>,
    input: String,
}

#[derive(Clone)]
pub(super) struct Outcome {
    pub(super) at: Instant,
    pub(super) has_succeeded: bool,
    pub(super) output: String,
    /// Warnings and errors.
    pub(super) errors: String,
}

#[derive(Default)]
pub(super) struct Jobs(Mutex<VecDeque<Arc<Job>>>);

pub(super) struct Job {
    cluster: ClusterId,
    pub(super) title: String,
    pub(super) at: Timestamp,
    pub(super) outcome: Mutex<Option<Outcome>>,
}

impl Command {
    /// `leader` is the one that the operator saw. If it has changed, the command refuses what was meant for the previous roles.
    pub(super) fn of(operation: Operation, member: &str, leader: &str) -> Self {
        let role = if member == leader {
            "--role=leader"
        } else {
            "--role=replica"
        };
        let switchover = [
            format!("--leader={leader}"),
            format!("--candidate={member}"),
        ];
        let (name, options, member) = match operation {
            Operation::Switchover => (
                "switchover",
                [&switchover[..], &["--force".into()]].concat(),
                None,
            ),
            Operation::Restart => ("restart", vec![role.into(), "--force".into()], Some(member)),
            // `--force` would also cancel what the member is doing.
            Operation::Reinit => ("reinit", Vec::new(), Some(member)),
            Operation::Pause => ("pause", Vec::new(), None),
            Operation::Resume => ("resume", Vec::new(), None),
        };
        let input = if operation == Operation::Reinit {
            "y\n"
        } else {
            ""
        };
        Command {
            name,
            options,
            member: member.map(str::to_owned),
            input: input.into(),
        }
    }

    pub(super) fn dry_run_of_switchover(candidate: &str) -> Self {
        let options = vec!["--dry-run".into(), format!("--candidate={candidate}")];
        Command {
            name: "switchover",
            options,
            member: None,
            input: String::new(),
        }
    }

    /// Unless it is confirmed, `edit-config` prints its warnings and stores nothing.
    pub(super) fn edit(patch: Map, is_confirmed: bool) -> Self {
        let options = ["--apply=-"]
            .into_iter()
            .chain(is_confirmed.then_some("--force"));
        Command {
            name: "edit-config",
            options: options.map(str::to_owned).collect(),
            member: None,
            input: yaml::to_block(&Value::Object(patch), yaml::KeyOrder::Sorted),
        }
    }

    /// Returns a future that owns all that it needs.
    pub(super) fn run(self, watched: &Watched) -> impl Future<Output = Outcome> + use<> {
        let (source, target) = (&watched.source, target_of(&watched.id.name));
        let mut arguments = [vec![self.name.to_owned()], self.options].concat();
        arguments.extend(target.group.map(|group| format!("--group={group}")));
        arguments.extend(source.is_insecure.then(|| "--insecure".to_owned()));
        arguments.extend(
            ["--".to_owned(), target.scope]
                .into_iter()
                .chain(self.member),
        );
        let arguments: Vec<OsString> = arguments.into_iter().map(OsString::from).collect();
        // The command gets the configuration that the console has read. The file's Citus group would apply to every cluster.
        let mut tree = source.tree.clone();
        tree.shift_remove("citus");
        let configuration = yaml::to_block(&Value::Object(tree), yaml::KeyOrder::Sorted);
        let (output, errors) = (Buffer::default(), Buffer::default());
        let streams = (Box::new(output.clone()), Box::new(errors.clone()));
        let surroundings = CommandEnvironment {
            variables: [("PATRONI_CONFIGURATION".to_owned(), configuration)].into(),
            console: Console::new(Cursor::new(self.input), streams.0, streams.1, false),
            stores: Box::new(ConfiguredStore),
        };
        let stored = watched.observer.overview().cluster.and_then(|it| it.config);
        let stored = Value::from(stored.map(|it| it.value));
        let is_edit = self.name == "edit-config";
        let finished = tokio::task::spawn_blocking(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            io::Result::Ok(runtime.block_on(crate::run(Program::Primacy, arguments, surroundings)))
        });
        async move {
            let code = finished.await.map_err(io::Error::other).flatten();
            let [output, mut errors] = [output, errors].map(|it| it.text(&stored));
            if let Err(error) = &code {
                errors += &format!("The command has not completed: {error}");
            }
            // As in patronictl, a refusal by a member leaves the exit code at 0.
            let refusals = ["Failed: ", "Switchover failed", "Switchover result unknown"];
            Outcome {
                at: Instant::now(),
                has_succeeded: code.is_ok_and(|it| it == ExitCode::SUCCESS)
                    && (is_edit || !refusals.iter().any(|it| output.contains(it))),
                // The difference of an edit, and the tags in the table of members, may contain passwords.
                output: match is_edit {
                    true => output.lines().last().unwrap_or_default().to_owned(),
                    false => without_tables(&output),
                },
                errors,
            }
        }
    }
}

fn without_tables(output: &str) -> String {
    let lines = output.split_inclusive('\n');
    lines
        .filter(|it| !it.starts_with(['+', '|']) && !it.starts_with("Current cluster topology"))
        .collect()
}

impl Jobs {
    /// Returns the jobs of a cluster, the newest first.
    pub(super) fn of(&self, cluster: &ClusterId) -> Vec<Arc<Job>> {
        let jobs = self.0.lock();
        jobs.iter()
            .filter(|it| it.cluster == *cluster)
            .cloned()
            .collect()
    }
}

/// Starts a confirmed command, and logs who asked for it and how it ended.
pub(super) fn start(
    app: Arc<App>,
    viewer: &Viewer,
    watched: &Watched,
    title: String,
    command: Command,
) {
    let subject = format!("cluster {}: {title}", watched.id.name);
    app.log(&format!("{subject}: requested by {}", viewer.0));
    let job = Arc::new(Job {
        cluster: watched.id.clone(),
        title,
        at: Timestamp::now(),
        outcome: Mutex::default(),
    });
    {
        let mut jobs = app.jobs.0.lock();
        jobs.push_front(job.clone());
        jobs.truncate(MAX_JOBS);
    }
    let finished = command.run(watched);
    tokio::spawn(async move {
        let outcome = finished.await;
        let result = if outcome.has_succeeded {
            "done"
        } else {
            "failed"
        };
        app.log(&format!("{subject}: {result}: {}", outcome.text()));
        *job.outcome.lock() = Some(outcome);
    });
}

impl Outcome {
    pub(super) fn text(&self) -> String {
        format!("{}\n{}", self.output.trim(), self.errors)
            .trim()
            .to_owned()
    }
}

#[derive(Clone, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl Buffer {
    fn text(&self, stored: &Value) -> String {
        let mut text = String::from_utf8_lossy(&self.0.lock()).into_owned();
        scrub(&mut text, "", stored);
        text
    }
}

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
