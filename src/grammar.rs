//! Defines the command lines of all program names, also for help, completions, and manual pages. `primacy_ctl` parses operator commands.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::PossibleValuesParser;
use clap::{Arg, ArgAction, Args, Command, ValueHint, value_parser};
use clap_complete::Shell;
use primacy_agent::AgentArgs;
use primacy_auxiliary::Program as Auxiliary;
use primacy_ctl::{Program, with_commands_by_task, with_guide};
use primacy_demo::DemoArgs;

pub(crate) const PRIMACY: &str = "primacy";
pub(crate) const PATRONI: &str = "patroni";
pub(crate) const RAFT_CONTROLLER: &str = "patroni_raft_controller";
pub(crate) const PATRONICTL: &str = "patronictl";

/// All names by which the executable may be called.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    [PRIMACY, PATRONI, PATRONICTL, RAFT_CONTROLLER]
        .into_iter()
        .chain(Auxiliary::ALL.map(Auxiliary::name))
}

/// Returns the command-line definition for a program name.
pub(crate) fn of(name: &str) -> Option<Command> {
    Some(match name {
        PRIMACY => primacy(),
        PATRONI => agent(PATRONI),
        RAFT_CONTROLLER => witness(RAFT_CONTROLLER),
        PATRONICTL => primacy_ctl::command(Program::Patronictl),
        _ => Auxiliary::of(name)?.command(),
    })
}

pub(crate) fn primacy() -> Command {
    let program = Command::new(PRIMACY)
        .about("High availability for PostgreSQL")
        .version(env!("CARGO_PKG_VERSION"))
        .disable_help_subcommand(true)
        .subcommand_value_name("COMMAND")
        .args(primacy_ctl::configuration_options())
        .arg(primacy_ctl::strict_option())
        .subcommand(agent("agent"))
        .subcommand(witness("witness"))
        .subcommand(router())
        .subcommand(demo())
        .subcommands(primacy_ctl::subcommands(Program::Primacy, |_| true))
        .subcommand(explain())
        .subcommand(completions())
        .subcommand(man());
    with_commands_by_task(program.mut_subcommands(with_guide))
}

/// Returns the command and its arguments, without the options before it that select the configuration.
pub(crate) fn from_command_on(arguments: &[OsString]) -> Option<(String, Vec<OsString>)> {
    let (command, matches) = Command::new(PRIMACY)
        .no_binary_name(true)
        .args(primacy_ctl::configuration_options())
        .arg(primacy_ctl::strict_option())
        .args_override_self(true)
        .allow_external_subcommands(true)
        .try_get_matches_from(arguments)
        .ok()?
        .remove_subcommand()?;
    let rest = matches.get_many::<OsString>("").into_iter().flatten();
    Some((command, rest.cloned().collect()))
}

/// The agent, with Patroni's command line.
pub(crate) fn agent(name: &'static str) -> Command {
    AgentArgs::augment_args(Command::new(name))
        .about("Run the agent that manages the local PostgreSQL server")
        .disable_version_flag(true)
        .infer_long_args(true)
}

pub(crate) fn witness(name: &'static str) -> Command {
    Command::new(name)
        .about("Run a witness: a voting member of the embedded Raft store that runs no PostgreSQL")
        .disable_version_flag(true)
        .arg(
            Arg::new("configfile")
                .value_parser(value_parser!(PathBuf))
                .help("Configuration file or directory; may also come from the environment"),
        )
        .arg(
            Arg::new("version")
                .long("version")
                .action(ArgAction::SetTrue)
                .help("Print the version"),
        )
}

pub(crate) fn router() -> Command {
    Command::new("router")
        .about("Run a router, which connects applications to the primary and keeps their sessions open when the primary changes")
        .arg(
            Arg::new("validate-config")
                .long("validate-config")
                .action(clap::ArgAction::SetTrue)
                .help("Check the configuration and its certificates, and exit"),
        )
        .arg(
            Arg::new("configfile")
                .value_parser(value_parser!(PathBuf))
                .help("Configuration file or directory; may also come from the environment"),
        )
}

pub(crate) fn demo() -> Command {
    DemoArgs::augment_args(Command::new("demo"))
}

pub(crate) fn explain() -> Command {
    Command::new("explain")
        .about("Explain a setting, a problem that `list` or `check` reports, or a rule that `why` names")
        .arg(
            Arg::new("NAME")
                .help("Key of a setting (ttl), id of a problem (archive.fails), or id of a rule (race.lag). Without it, list all rules"),
        )
        .arg(Arg::new("format").long("format").short('f').value_name("FORMAT").value_parser(["pretty", "json"]).help("Output format"))
}

pub(crate) fn completions() -> Command {
    Command::new("completions")
        .about("Print a shell completion script")
        .arg(
            Arg::new("SHELL")
                .required(true)
                .value_parser(value_parser!(Shell))
                .help("Shell for which to print the script"),
        )
        .arg(
            Arg::new("PROGRAM")
                .default_value(PRIMACY)
                .value_parser(PossibleValuesParser::new(names()))
                .help("Command name that the script completes"),
        )
}

pub(crate) fn man() -> Command {
    Command::new("man")
        .about("Write the manual pages into a directory")
        .arg(
            Arg::new("DIRECTORY")
                .required(true)
                .value_hint(ValueHint::DirPath)
                .value_parser(value_parser!(PathBuf))
                .help("Directory into which to write the manual pages"),
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_lines_are_sound() {
        for name in names() {
            of(name).unwrap().debug_assert();
        }
    }

    #[test]
    fn every_command_is_in_a_group_and_has_an_example() {
        let help = primacy().render_help().to_string();
        for command in primacy().get_subcommands_mut() {
            let name = command.get_name().to_owned();
            assert!(help.contains(&format!("\n  {name} ")), "{name}: {help}");
            let own = command.render_help().to_string();
            assert!(
                own.contains(&format!("Examples:\n  primacy {name}")),
                "{own}"
            );
        }
    }

    #[test]
    fn the_command_is_found_after_configuration_options() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        for options in [
            "-c man",
            "-cx.yml -k",
            "--config-file=x --dcs-url etcd3://h -c y",
        ] {
            let found = from_command_on(&words(&format!("{options} explain --help ttl")));
            assert_eq!(
                found,
                Some(("explain".into(), words("--help ttl"))),
                "{options}"
            );
        }
        assert_eq!(from_command_on(&words("-c explain")), None);
    }
}
