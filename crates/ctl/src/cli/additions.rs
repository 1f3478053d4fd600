//! What `primacy` adds to the grammar that it shares with `patronictl`.

use clap::{Arg, ArgAction, Command};

use super::grammar::{choice, flag, option};
use super::help::with_guide;

/// The formats of an output that is not a table.
pub(super) const DOCUMENT_FORMATS: [&str; 2] = ["pretty", "json"];

/// These commands accept a member's name in place of the cluster's.
pub(crate) const MEMBER_COMMANDS: [&str; 3] = ["reinit", "reload", "restart"];
pub(super) const MEMBER_USAGE: &str = "[OPTIONS] [CLUSTER_NAME] [MEMBER_NAMES]...";

/// patronictl's help for this option mentions only the confirmation.
const REINIT_FORCE_HELP: &str =
    "Do not ask for confirmation, and cancel a clone or rewind that is in progress on the member";

/// Replaces the descriptions of Patroni that only repeat the command's name.
fn about(command: &str) -> Option<&'static str> {
    Some(match command {
        "dsn" => "Print the host and port of the leader, or of another member",
        "failover" => "Promote a replica, even if that loses commits",
        "flush" => "Cancel a scheduled restart or switchover",
        "pause" => "Enter maintenance mode, which disables automatic failover",
        "reinit" => "Reinitialize a replica: delete its data, and clone the database again",
        "reload" => "Make members reload their local configuration files",
        "remove" => "Delete a cluster's keys from the DCS",
        "restart" => "Restart PostgreSQL on members",
        "resume" => "Leave maintenance mode, which enables automatic failover again",
        "switchover" => {
            "Make a replica the new primary in a planned change, without losing a commit"
        }
        _ => return None,
    })
}

/// Returns the option that every operator command accepts, before or after its name.
pub fn strict_option() -> Arg {
    flag(
        "strict-exit-codes",
        "Exit with 0 only if the cluster has reached the requested state, even if ctl.strict_exit_codes is false",
    )
}

fn options(command: &str) -> Vec<Arg> {
    let format = |help| {
        choice(
            option("format", Some('f'), help).value_name("FORMAT"),
            &DOCUMENT_FORMATS,
        )
    };
    match command {
        "check" | "drill" | "dsn" | "show-config" | "topology" | "version" => {
            vec![format("Output format")]
        }
        "switchover" => vec![format("With --dry-run: output format").requires("dry-run")],
        "edit-config" => vec![
            option(
                "append",
                None,
                "Append a line to a list such as postgresql.pg_hba, unless the list already has that line; may be repeated",
            )
            .value_name("KEY=LINE")
            .action(ArgAction::Append),
            flag(
                "dry-run",
                "Validate and show the change, and do not apply it",
            ),
        ],
        "failover" => vec![
            flag(
                "dry-run",
                "Show what the failover would lose, and change nothing",
            ),
        ],
        "promote-cluster" => vec![flag(
            "test",
            "Promote the standby cluster for a disaster recovery test or as a copy, so that the primary cluster keeps accepting writes",
        )],
        "reinit" => vec![flag(
            "dry-run",
            "Name the members whose data would be deleted, and change nothing",
        )],
        _ => Vec::new(),
    }
}

pub(super) fn extended(mut command: Command) -> Command {
    let name = command.get_name().to_owned();
    if MEMBER_COMMANDS.contains(&name.as_str()) {
        command = command
            .override_usage(format!("primacy {name} {MEMBER_USAGE}"))
            .mut_args(|it| match it.get_id().as_str() {
                // An empty variable in `restart $member --force` must not restart the primary.
                "CLUSTER_NAME" if name == "restart" => it
                    .required(false)
                    .required_unless_present_any(["rolling", "role"]),
                "CLUSTER_NAME" => it.required(false),
                "force" if name == "reinit" => it.help(REINIT_FORCE_HELP),
                _ => it,
            });
    }
    if let Some(text) = about(&name) {
        command = command.about(text);
    }
    with_guide(command)
        .args(options(&name))
        .arg(strict_option())
        .mut_arg("help", |it| it.short('h').display_order(usize::MAX))
}
