//! What `primacy` adds to the grammar that it shares with `patronictl`.

use clap::{Arg, Command};

use super::grammar::flag;
use super::help::with_guide;

/// Replaces the descriptions of Patroni that only repeat the command's name.
fn about(command: &str) -> Option<&'static str> {
    Some(match command {
        "dsn" => "Print the host and port of the leader, or of another member",
        "failover" => "Promote a replica, even if that loses commits",
        "flush" => "Cancel a scheduled restart or switchover",
        "pause" => "Enter maintenance mode, which disables automatic failover",
        "reinit" => "Delete the data of a replica, and copy it again",
        "reload" => "Make members read their configuration files again",
        "remove" => "Delete a cluster from the store",
        "restart" => "Restart PostgreSQL on members",
        "resume" => "Leave maintenance mode",
        "switchover" => "Move the primary to a replica, without losing a commit",
        _ => return None,
    })
}

/// Returns the option that every operator command accepts, before or after its name.
pub fn strict_option() -> Arg {
    flag(
        "strict-exit-codes",
        "Exit with 0 only if the requested state holds, as with ctl.strict_exit_codes",
    )
}

pub(super) fn extended(mut command: Command) -> Command {
    if let Some(text) = about(command.get_name()) {
        command = command.about(text);
    }
    with_guide(command)
        .arg(strict_option())
        .mut_arg("help", |it| it.short('h'))
}
