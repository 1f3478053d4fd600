//! The help of `primacy`: commands by task, examples, and suggestions. `patronictl` keeps Patroni's help.

use clap::Command;
use clap::error::{ContextKind, ContextValue};
use itertools::Itertools;

use super::guides::{Guide, TASKS};

pub(super) fn guides() -> impl Iterator<Item = &'static Guide> + Clone {
    TASKS.iter().flat_map(|(_, guides)| *guides)
}

/// Ends the help of a command with its dangers and examples.
pub fn with_guide(command: Command) -> Command {
    let text = guide_text(command.get_name());
    command.after_help(text)
}

/// Returns the dangers and examples of a command, or of an action such as `store recover`.
pub(super) fn guide_text(words: &str) -> String {
    let guides = guides().filter(|it| it.words == words || it.command() == words);
    let mut examples = guides.clone().flat_map(|guide| {
        let line = move |rest| {
            format!("  primacy {} {rest}", guide.words)
                .trim_end()
                .to_owned()
        };
        guide.examples.iter().map(line)
    });
    let dangers = guides.filter_map(|it| Some(format!("Caution: {}", it.danger?)));
    dangers
        .chain([format!("Examples:\n{}", examples.join("\n"))])
        .join("\n\n")
}

/// Groups the commands in the help of the program. clap has headings only for options, so it renders each group separately.
pub fn with_commands_by_task(program: Command) -> Command {
    let group = |(task, guides): &(&str, &[Guide])| {
        let names = guides.iter().map(Guide::command).dedup();
        let commands = names.filter_map(|name| {
            Some(Command::new(name).about(program.find_subcommand(name)?.get_about()?.clone()))
        });
        Command::new("group")
            .disable_help_subcommand(true)
            .help_template(format!("{task}:\n{{subcommands}}"))
            .subcommands(commands)
            .render_help()
    };
    let groups = TASKS.iter().map(group).join("\n");
    program
        .help_template(format!("{{about}}\n\nUsage: {{usage}}\n\n{groups}\nOptions:\n{{options}}{{after-help}}"))
        .after_help("Run `primacy help COMMAND` for a command's options and examples. To see a failover on this machine, run `primacy demo`.")
}

/// Returns what the operator may have meant by an unknown command or option.
pub(super) fn suggestion(error: &clap::Error) -> Option<String> {
    let word = |kind| match error.get(kind)? {
        ContextValue::String(word) => Some(word.as_str()),
        // The most similar word is the last.
        ContextValue::Strings(words) => words.last().map(String::as_str),
        _ => None,
    };
    match word(ContextKind::InvalidSubcommand) {
        Some("status" | "health") => Some(
            "`primacy list` shows the members, and `primacy check` whether a failover would work."
                .into(),
        ),
        Some("report") => Some("For a bug report, attach the output of `primacy list -e`, `primacy check`, and `primacy why`.".into()),
        Some("promote") => Some("`primacy switchover` and `primacy failover` promote a member, and `primacy promote-cluster` a standby cluster.".into()),
        Some(file) if file.contains('.') => None,
        _ => word(ContextKind::SuggestedSubcommand)
            .or_else(|| word(ContextKind::SuggestedArg))
            .map(|it| format!("Did you mean '{it}'?")),
    }
}
