//! The actions of `store` and `backup`. Each accepts all options of its command, because a refusal would break scripts.

use std::ffi::OsString;

use clap::Command;
use clap::parser::ValueSource;

use super::Options;

struct Action {
    /// The command and the action.
    words: [&'static str; 2],
    arguments: &'static str,
    about: &'static str,
    /// The options that this action reads, apart from those that all actions read.
    options: &'static [&'static str],
}

const ACTIONS: [Action; 10] = [
    Action {
        words: ["store", "status"],
        arguments: "",
        about: "Show which members of the DCS respond",
        options: &["format"],
    },
    Action {
        words: ["store", "migrate"],
        arguments: " --to FILE",
        about: "Move the cluster to another DCS",
        options: &["to"],
    },
    Action {
        words: ["store", "members"],
        arguments: " [add ADDRESS | remove ADDRESS]",
        about: "List the voting members of the embedded Raft store, or add or remove a voting member",
        options: &["format"],
    },
    Action {
        words: ["store", "backup"],
        arguments: " FILE",
        about: "Save the dynamic configuration and the failover history from the embedded Raft store to a new file",
        options: &[],
    },
    Action {
        words: ["store", "restore"],
        arguments: " FILE",
        about: "Restore the keys that are missing in the embedded Raft store from a file that `store backup` wrote",
        options: &[],
    },
    Action {
        words: ["store", "recover"],
        arguments: "",
        about: "Recover the embedded Raft store from a permanent quorum loss, by continuing with a single voting member",
        options: &["format"],
    },
    Action {
        words: ["backup", "enable"],
        arguments: " --daily HH:MM",
        about: "Enable WAL archiving and daily backups with pgBackRest",
        options: &["daily", "verify"],
    },
    Action {
        words: ["backup", "list"],
        arguments: "",
        about: "List the backups, and the periods that are available for point-in-time recovery",
        options: &["format", "repo"],
    },
    Action {
        words: ["backup", "run"],
        arguments: " [-- COMMAND]",
        about: "Take a backup, or run COMMAND instead, if the primary runs on this host",
        options: &["if-due", "full", "COMMAND"],
    },
    Action {
        words: ["backup", "verify"],
        arguments: "",
        about: "Test the backups: verify all checksums, and restore the last backup into a temporary directory",
        options: &["if-due", "into", "repo"],
    },
];

impl Action {
    fn ignores(&self, option: &str) -> bool {
        !self.options.contains(&option) && ACTIONS.iter().any(|it| it.options.contains(&option))
    }
}

/// Limits the help of a command to the action that the command line names, if it names one.
pub(super) fn with_help_of_action(command: Command, line: &[OsString]) -> Command {
    let name = command.get_name();
    let mut words = line
        .iter()
        .skip_while(|it| *it != name)
        .filter_map(|it| it.to_str());
    let Some(action) = words.find_map(|word| ACTIONS.iter().find(|it| it.words == [name, word]))
    else {
        return command;
    };
    command
        .about(action.about)
        .after_help(super::help::guide_text(&action.words.join(" ")))
        .override_usage(format!(
            "primacy {} [OPTIONS]{}",
            action.words.join(" "),
            action.arguments
        ))
        .mut_args(|it| {
            let is_ignored = action.ignores(it.get_id().as_str());
            it.hide(is_ignored)
        })
}

impl Options {
    /// Returns the error for an action that does not exist, or not with these arguments.
    pub(crate) fn unknown_action(&self, arguments: &[&str]) -> crate::Failure {
        let (command, action) = (
            self.command.as_str(),
            self.text("ACTION").unwrap_or_default(),
        );
        let known = ACTIONS.iter().filter(|it| it.words[0] == command);
        let meant = primacy_config::settings::resembling(action, known.map(|it| it.words[1]));
        let hint = (meant.filter(|it| *it != action)).map(|it| format!(" Did you mean '{it}'?"));
        let line = [&[command, action], arguments].concat().join(" ");
        self.invalid(format!(
            "No such command '{line}'.{}",
            hint.unwrap_or_default()
        ))
    }

    /// Returns a warning for each given option that the action does not read.
    pub(crate) fn ignored(&self) -> Vec<String> {
        let words = [&self.command, self.text("ACTION").unwrap_or_default()];
        let Some(action) = ACTIONS.iter().find(|it| it.words == words) else {
            return Vec::new();
        };
        let is_given = |name| self.matches.value_source(name) == Some(ValueSource::CommandLine);
        let names = self.matches.ids().map(clap::Id::as_str);
        names
            .filter(|it| action.ignores(it) && is_given(*it))
            .map(|it| {
                let dashes = if it == "COMMAND" { "-- " } else { "--" };
                format!("`{}` ignores {dashes}{it}", words.join(" "))
            })
            .collect()
    }
}
