//! Generates completion scripts and manual pages from the command-line definitions.

use std::fmt::Write as _;
use std::io::{self, Write};
use std::path::Path;

use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;

use crate::grammar::{self, PATRONI, PATRONICTL, PRIMACY, RAFT_CONTROLLER};

/// Writes the completion script of `program` for `shell`.
pub(crate) fn completions(shell: Shell, program: &str, output: &mut dyn Write) -> io::Result<()> {
    let mut command = grammar::of(program).ok_or(io::ErrorKind::InvalidInput)?;
    // The generator panics when it cannot write.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, program, &mut script);
    output.write_all(&script)
}

/// Writes a page for every name of the executable and for every command.
pub(crate) fn write_pages(directory: &Path) -> io::Result<()> {
    std::fs::create_dir_all(directory)?;
    for name in grammar::names() {
        let mut command = grammar::of(name).ok_or(io::ErrorKind::InvalidInput)?;
        command.build();
        for subcommand in command.get_subcommands() {
            write_page(directory, subcommand.clone(), name)?;
        }
        write_page(directory, command, name)?;
    }
    Ok(())
}

fn write_page(directory: &Path, command: Command, program: &str) -> io::Result<()> {
    let is_agent = command.get_name() == "agent" || program == PATRONI;
    let is_witness = command.get_name() == "witness" || program == RAFT_CONTROLLER;
    let is_operators = [PRIMACY, PATRONICTL].contains(&command.get_name());
    let name = command.get_name().to_owned();
    let man = Man::new(command)
        .manual("Primacy")
        .source(format!("Primacy {}", env!("CARGO_PKG_VERSION")));
    let mut page = Vec::new();
    man.render(&mut page)?;
    let sections: &[Section] = match (is_agent, is_operators) {
        _ if is_witness => &WITNESS,
        _ if name == "router" => &ROUTER,
        _ if name == "drill" => &DRILL,
        _ if name == "top" => &TOP,
        (true, _) => &AGENT,
        (false, true) => &OPERATOR,
        (false, false) => &[],
    };
    for section in sections {
        page.write_all(section.roff().as_bytes())?;
    }
    std::fs::write(directory.join(man.get_filename()), page)
}

/// A list of terms and their meanings that follows the options in a manual page.
struct Section {
    heading: &'static str,
    entries: &'static [(&'static str, &'static str)],
}

impl Section {
    fn roff(&self) -> String {
        let escaped = |text: &str| text.replace('-', "\\-");
        let mut text = format!(".SH \"{}\"\n", self.heading);
        for (term, meaning) in self.entries {
            let _ = write!(
                text,
                ".TP\n\\fB{}\\fR\n{}\n",
                escaped(term),
                escaped(meaning)
            );
        }
        text
    }
}

const DRILL: [Section; 2] = [
    Section {
        heading: "SIGNALS",
        entries: &[(
            "SIGINT, SIGTERM, SIGHUP",
            "Finish the current request, restore temporary settings, and report the state of the cluster. The original leader does not return.",
        )],
    },
    Section {
        heading: "EXIT STATUS",
        entries: &[
            ("0", "The drill passed."),
            (
                "1",
                "The drill failed, was interrupted, or was not confirmed.",
            ),
            ("2", "The command line is invalid."),
            ("3", "A condition was not met, so the drill did not start."),
        ],
    },
];

const ROUTER: [Section; 1] = [Section {
    heading: "SIGNALS",
    entries: &[
        (
            "SIGTERM, SIGINT",
            "Stop listening, and close each session after its transaction, within drain_timeout.",
        ),
        ("SIGHUP", "Read the passwords and certificates again."),
        (
            "SIGUSR2",
            "Start a new process on the same ports, and stop when it is ready.",
        ),
    ],
}];

const TOP: [Section; 1] = [Section {
    heading: "KEYS",
    entries: &[
        ("Up, Down", "Select a member."),
        ("S", "Switch over to the selected member."),
        ("P", "Pause or resume automatic failover."),
        ("R", "Restart PostgreSQL on the selected member."),
        (
            "I",
            "Reinitialize the selected member. This deletes its data.",
        ),
        ("y", "Confirm S, P, R, or I. Other keys cancel."),
        ("w", "Show or hide the reasons of journal entries."),
        ("PgUp, PgDn, End", "Scroll the journal."),
        ("q, Ctrl-C", "Quit."),
    ],
}];

const WITNESS: [Section; 3] = [
    Section {
        heading: "CONFIGURATION",
        entries: &[(
            "raft",
            "The only required section; log is optional. self_addr is the address at which the agents reach the witness.",
        )],
    },
    Section {
        heading: "SIGNALS",
        entries: &[
            ("SIGTERM, SIGINT", "Shut down the witness."),
            ("SIGHUP", "Read the log section again."),
        ],
    },
    Section {
        heading: "EXIT STATUS",
        entries: &[
            ("0", "Clean shutdown."),
            ("1", "Fatal error; see the last line of the log."),
            ("5", "Clean shutdown, but the log could not be written."),
        ],
    },
];

const AGENT: [Section; 3] = [
    Section {
        heading: "SIGNALS",
        entries: &[
            (
                "SIGTERM, SIGINT",
                "Stop PostgreSQL, release the leader lock, and exit.",
            ),
            ("SIGHUP", "Read the configuration again."),
            (
                "SIGKILL",
                "PostgreSQL keeps running until the next agent adopts it or the lease expires.",
            ),
        ],
    },
    Section {
        heading: "EXIT STATUS",
        entries: &[
            ("0", "Clean shutdown."),
            ("1", "Fatal error; see the last line of the log."),
            ("5", "Clean shutdown, but the log could not be written."),
        ],
    },
    Section {
        heading: "ENVIRONMENT",
        entries: &[
            (
                "PATRONI_CONFIGURATION",
                "The configuration as YAML, instead of a file.",
            ),
            (
                "PATRONI_NAME, PATRONI_SCOPE, PATRONI_ETCD3_HOSTS, ...",
                "Each variable sets one key and overrides the file.",
            ),
        ],
    },
];

const OPERATOR: [Section; 3] = [
    Section {
        heading: "EXIT STATUS",
        entries: &[
            (
                "0",
                "With primacy, the requested state holds. With patronictl, the command ran, and the responses of members that refused it are printed.",
            ),
            ("1", "The command was refused, or aborted at a prompt."),
            ("2", "The command line is invalid."),
        ],
    },
    Section {
        heading: "ENVIRONMENT",
        entries: &[
            (
                "PATRONICTL_CONFIG_FILE",
                "The configuration file, as --config-file.",
            ),
            ("DCS_URL", "The store, as --dcs-url."),
            ("EDITOR, PAGER", "The programs that edit-config starts."),
            (
                "LOGLEVEL, PATRONI_LOGLEVEL, PATRONI_LOG_LEVEL",
                "The log level. ERROR hides warnings.",
            ),
            ("PATRONI_*", "Configuration keys, as for the agent."),
        ],
    },
    Section {
        heading: "FILES",
        entries: &[
            (
                "~/.config/patroni/patronictl.yaml",
                "The default configuration file, below $XDG_CONFIG_HOME if that is set. An agent's configuration file also works.",
            ),
            (
                "/etc/primacy/primacy.yml",
                "Read by primacy, not by patronictl, if no other file is given and neither --dcs-url nor the environment names a store.",
            ),
        ],
    },
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_completed_and_has_a_page() {
        let directory = tempfile::tempdir().unwrap();
        write_pages(directory.path()).unwrap();
        let page = |name: String| {
            std::fs::read_to_string(directory.path().join(name + ".1")).unwrap_or_default()
        };
        let mut missing = Vec::new();
        for program in grammar::names() {
            let command = grammar::of(program).unwrap();
            let names: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
            for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
                let mut script = Vec::new();
                completions(shell, program, &mut script).unwrap();
                let script = String::from_utf8(script).unwrap();
                missing.extend(
                    names
                        .iter()
                        .filter(|name| !script.contains(**name))
                        .map(|name| format!("{program} {name} in {shell}")),
                );
            }
            let pages = names
                .iter()
                .map(|name| format!("{program}-{name}"))
                .chain([program.to_owned()]);
            missing.extend(pages.filter(|name| !page(name.clone()).contains(".SH SYNOPSIS")));
        }
        let agent = page("patroni".into());
        assert!(missing.is_empty(), "{missing:?}");
        assert!(agent.contains(".SH \"SIGNALS\""), "{agent}");
    }
}
