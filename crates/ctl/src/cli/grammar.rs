use clap::builder::{PossibleValue, StringValueParser, TypedValueParser};
use clap::{Arg, ArgAction, Command, ValueHint};

use crate::render::Format;

/// The variant of the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// Exactly Patroni's `patronictl`.
    Patronictl,
    /// `primacy`, where the same commands are subcommands.
    Primacy,
}

impl Program {
    /// Returns the program name for usage texts.
    pub fn name(self) -> &'static str {
        match self {
            Program::Patronictl => "patronictl",
            Program::Primacy => "primacy",
        }
    }
}

/// A command's name, usage arguments, and description.
struct Summary(&'static str, &'static str, &'static str);

const ONE: &str = "[OPTIONS] [CLUSTER_NAME]";
const MANY: &str = "[OPTIONS] [CLUSTER_NAMES]...";
const MEMBERS: &str = "[OPTIONS] CLUSTER_NAME [MEMBER_NAMES]...";

const SUMMARIES: [Summary; 37] = [
    Summary(
        "backup",
        "[OPTIONS] enable | list | run [-- COMMAND] | verify",
        "Turn on daily backups with pgBackRest, list them, take one, or test a restore",
    ),
    Summary(
        CHECK,
        ONE,
        "Check whether a failover would work now, and what would go wrong",
    ),
    Summary(
        CONSOLE,
        "[OPTIONS]",
        "Show all clusters of a store in a browser",
    ),
    Summary("demote-cluster", ONE, "Demote cluster to a standby cluster"),
    Summary(
        DRILL,
        ONE,
        "Rehearse a failover on the real cluster, measure the outage, and return to the original leader",
    ),
    Summary(
        "dsn",
        ONE,
        "Generate a dsn for the provided member, defaults to a dsn of the leader",
    ),
    Summary("edit-config", ONE, "Edit cluster configuration"),
    Summary("failover", ONE, "Failover to a replica"),
    Summary(
        "flush",
        "[OPTIONS] CLUSTER_NAME [MEMBER_NAMES]... {restart|switchover}",
        "Discard scheduled events",
    ),
    Summary(
        "forget",
        "[OPTIONS] MEMBER_NAME",
        "Remove a stopped or lost member or witness: drop its slot and, in a cluster of `init`, move its vote",
    ),
    Summary(
        HAPROXY_CONFIG,
        ONE,
        "Print the sections with which HAProxy follows a failover at once",
    ),
    Summary("history", ONE, "Show the history of failovers/switchovers"),
    Summary(
        "init",
        "[OPTIONS] --address HOST (--clients NETWORK | --adopt) CLUSTER_NAME",
        "Create a cluster with TLS and without passwords, with this host as its first member",
    ),
    Summary(
        "invite",
        "[OPTIONS] (--address HOST | --switchover)",
        "Write the invitation with which another host joins a cluster of `init`",
    ),
    Summary(
        "join",
        "[OPTIONS] [FILE]",
        "Make this host a member, router, or witness, with an invitation on the standard input",
    ),
    Summary("list", MANY, "List the cluster members"),
    Summary("pause", ONE, "Disable auto failover"),
    Summary(
        "promote-cluster",
        ONE,
        "Promote cluster, make it run standalone",
    ),
    Summary("query", ONE, "Send SQL to a member's server"),
    Summary("reinit", MEMBERS, "Reinitialize cluster member"),
    Summary(
        "rekey",
        "[OPTIONS]",
        "Replace the authorities and certificates of a cluster of `init`",
    ),
    Summary("reload", MEMBERS, "Reload cluster member configuration"),
    Summary(
        "remove",
        "[OPTIONS] CLUSTER_NAME",
        "Remove cluster from DCS",
    ),
    Summary("restart", MEMBERS, "Restart cluster member"),
    Summary(
        "restore",
        "[OPTIONS] --to TIME (--beside [-- COMMAND] | --replace)",
        "Restore the data of an earlier time from the backups, beside the cluster or in its place",
    ),
    Summary("resume", ONE, "Resume auto failover"),
    Summary(
        SESSIONS,
        ONE,
        "List the sessions of the routers: their clients, their backends, and why they cannot move",
    ),
    Summary("show-config", ONE, "Show cluster configuration"),
    Summary(
        STORE,
        "[OPTIONS] status | migrate | members [add ADDRESS | remove ADDRESS] | backup FILE | restore FILE | recover",
        "Show which members of the store respond; move the cluster to another store; change, back up, and recover the embedded store",
    ),
    Summary("switchover", ONE, "Switchover to a replica"),
    Summary(
        SWITCHOVER_SITE,
        "[OPTIONS] --to FILE [CLUSTER_NAME]",
        "Exchange the roles of this cluster and its standby cluster, without losing a commit (experimental)",
    ),
    Summary(
        TEST_NOTIFICATION,
        ONE,
        "Make each member send a test message with its notify.command",
    ),
    Summary(
        TOP,
        ONE,
        "Show the members, problems, and journal of a cluster live in the terminal",
    ),
    Summary(
        "topology",
        MANY,
        "Print the topology of the cluster as a tree",
    ),
    Summary(
        UPGRADE,
        ONE,
        "Upgrade the whole cluster to a new major version of PostgreSQL",
    ),
    Summary(
        "version",
        "[OPTIONS] [CLUSTER_NAME] [MEMBER_NAMES]...",
        "Output version of the command or of a running instance",
    ),
    Summary(
        WHY,
        "[OPTIONS] [MEMBER_NAMES]...",
        "Explain what the members did, or did not do, and why",
    ),
];

const QUERY: &str = "query";

/// patronictl has no such commands.
const CHECK: &str = "check";
const CONSOLE: &str = "console";
const DRILL: &str = "drill";
const HAPROXY_CONFIG: &str = "haproxy-config";
const SESSIONS: &str = "sessions";
const STORE: &str = "store";
const SWITCHOVER_SITE: &str = "switchover-site";
const TEST_NOTIFICATION: &str = "test-notification";
const TOP: &str = "top";
const UPGRADE: &str = "upgrade";
const WHY: &str = "why";
/// These commands write the configuration, and read none.
const SETUP: [&str; 4] = ["init", "invite", "join", "rekey"];

pub(super) const ROLES: [&str; 6] = [
    "leader",
    "primary",
    "standby-leader",
    "replica",
    "standby",
    "any",
];

/// The help layout, in the same order as patronictl's.
const HELP: &str = "Usage: {usage}\n\n  {about}\n\nOptions:\n{options}{after-help}\n";

/// Returns whether this crate implements the command.
pub fn is_command(name: &str) -> bool {
    SUMMARIES.iter().any(|Summary(known, ..)| *known == name)
}

/// The whole command line of a program.
pub fn command(program: Program) -> Command {
    without_subcommands(program).subcommands(subcommands(program, |_| true))
}

pub(super) fn without_subcommands(program: Program) -> Command {
    Command::new(program.name())
        .bin_name(program.name())
        .override_usage(format!("{} [OPTIONS] COMMAND [ARGS]...", program.name()))
        .help_template(format!("{HELP}\nCommands:\n{{subcommands}}\n"))
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .disable_version_flag(true)
        .args_override_self(true)
        .subcommand_value_name("COMMAND")
        .about("Manage a cluster of PostgreSQL servers")
        .args(configuration_options())
        .args((program == Program::Primacy).then(super::strict_option))
        .arg(help_option())
}

/// Returns the subcommands. Only the `wanted` ones have their options, for `primacy` including the [`configuration_options`].
pub fn subcommands(program: Program, wanted: impl Fn(&str) -> bool) -> Vec<Command> {
    SUMMARIES
        .iter()
        .filter(|Summary(name, ..)| {
            program == Program::Primacy
                || !SETUP.contains(name) && !["backup", "forget", "restore", CHECK,
                    CONSOLE,
                    DRILL,
                    HAPROXY_CONFIG,
                    SESSIONS,
                    STORE,
                    SWITCHOVER_SITE,
                    TEST_NOTIFICATION,
                    TOP,
                    UPGRADE,
                    WHY,
                ]
                .contains(name)
        })
        .map(|Summary(name, usage, about)| {
            let command = Command::new(*name).about(*about);
            if !wanted(name) {
                return command;
            }
            let command = command
                .override_usage(format!("{} {name} {usage}", program.name()))
                .help_template(match *name {
                    WHY => HELP.replace("Options:", "Arguments:\n{positionals}\n\nOptions:"),
                    _ => HELP.to_owned(),
                })
                .disable_help_flag(true)
                .args_override_self(true)
                .args(arguments(name))
                .arg(help_option());
            match program {
                Program::Patronictl => command,
                Program::Primacy if SETUP.contains(name) => command,
                // `query` uses these short options for other purposes.
                Program::Primacy if *name == QUERY => {
                    command.args(configuration_options().map(|option| option.short(None::<char>)))
                }
                Program::Primacy if *name == CONSOLE => command
                    .args(configuration_options())
                    .mut_arg("config-file", |option| {
                        let help = "Configuration file; may be repeated";
                        option.action(ArgAction::Append).help(help)
                    }),
                Program::Primacy if *name == "edit-config" => command
                    .arg(flag("restrict-roles", "Tighten the pg_hba lines that `init` of release 0.3.0 or 0.4.0 wrote for the cluster's own roles"))
                    .args(configuration_options()),
                Program::Primacy if *name == "restart" => command
                    .args(rolling_options())
                    .arg(max_downtime().help("With --rolling: refuse if the forecast says that writes would stop for longer"))
                    .args(configuration_options()),
                Program::Primacy if *name == "resume" => command
                    .arg(option("abandon", None, "Give up this long operation, such as restore, after the loss of its host").value_name("OPERATION"))
                    .args(configuration_options()),
                Program::Primacy if *name == "switchover" => command
                    .arg(flag(
                        "make-synchronous",
                        "If the candidate is an asynchronous standby, make all standbys synchronous until it leads",
                    ))
                    .arg(flag("keep-sessions", "Check before the switchover whether a router would close a session or end a long transaction, and give up if so"))
                    .arg(max_downtime())
                    .args(configuration_options()),
                Program::Primacy => command.args(configuration_options()),
            }
        })
        .map(|command| match program == Program::Primacy && wanted(command.get_name()) {
            true => super::additions::extended(command),
            false => command,
        })
        .collect()
}

/// Returns the options that select the configuration. clap does not read their environment variables, because an option after the
/// subcommand must take precedence.
pub fn configuration_options() -> [Arg; 3] {
    [
        option("config-file", Some('c'), "Configuration file").value_hint(ValueHint::AnyPath),
        option("dcs-url", Some('d'), "The DCS connect url").visible_alias("dcs"),
        flag("insecure", "Allow connections to SSL sites without certs").short('k'),
    ]
}

fn max_downtime() -> Arg {
    let help = "Refuse, and change nothing, if the forecast says that writes would stop for longer";
    option("max-downtime", None, help).value_name("SECONDS")
}

/// Returns the options of `restart` that patronictl does not have.
fn rolling_options() -> Vec<Arg> {
    vec![
        flag(
            "rolling",
            "Restart one member at a time, and switch over instead of restarting the leader. --timeout limits each wait (default: 300)",
        ),
        flag(
            "no-switchover",
            "With --rolling: restart the leader in place",
        ),
        flag(
            "return",
            "With --rolling: switch back to the original leader",
        ),
        option(
            "since",
            None,
            "With --rolling: skip the members that have started since this time",
        )
        .value_name("TIME"),
        flag(
            "dry-run",
            "With --rolling: print the plan, and change nothing",
        ),
    ]
}

fn help_option() -> Arg {
    Arg::new("help")
        .long("help")
        .action(ArgAction::HelpShort)
        .help("Show this message and exit.")
}

pub(super) fn option(name: &'static str, short: Option<char>, help: &'static str) -> Arg {
    let option = Arg::new(name)
        .long(name)
        .help(help)
        .num_args(1)
        .value_name("TEXT")
        .value_hint(ValueHint::Other)
        .allow_hyphen_values(true);
    match short {
        Some(short) => option.short(short),
        None => option,
    }
}

/// Suggests values for an option. Invalid values are rejected later, with patronictl's error text.
pub(super) fn choice(option: Arg, words: &'static [&'static str]) -> Arg {
    option.value_parser(Suggested(words))
}

/// A parser that accepts any text, and lists suggested values in help and shell completion.
#[derive(Clone)]
struct Suggested(&'static [&'static str]);

impl TypedValueParser for Suggested {
    type Value = String;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &std::ffi::OsStr,
    ) -> Result<String, clap::Error> {
        StringValueParser::new().parse_ref(command, arg, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(self.0.iter().map(PossibleValue::new)))
    }
}

pub(super) fn file(name: &'static str, short: Option<char>, help: &'static str) -> Arg {
    option(name, short, help)
        .value_name("FILE")
        .value_hint(ValueHint::FilePath)
}

pub(super) fn flag(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name)
        .long(name)
        .help(help)
        .action(ArgAction::SetTrue)
}

fn arguments(command: &str) -> Vec<Arg> {
    let cluster = || Arg::new("CLUSTER_NAME").value_hint(ValueHint::Other);
    let required = || cluster().required(true);
    let clusters = || {
        Arg::new("CLUSTER_NAMES")
            .num_args(0..)
            .action(ArgAction::Append)
            .value_hint(ValueHint::Other)
    };
    let members = || {
        Arg::new("MEMBER_NAMES")
            .num_args(0..)
            .action(ArgAction::Append)
            .value_hint(ValueHint::Other)
    };
    let group = || option("group", None, "Citus group (experimental)").value_name("INTEGER");
    let force = || flag("force", "Do not ask for confirmation at any point");
    let role = |help| {
        let role = option("role", Some('r'), help).value_name("ROLE");
        choice(role, &ROLES)
    };
    let format = || {
        let format = option("format", Some('f'), "Output format").value_name("FORMAT");
        choice(format, &Format::NAMES)
    };
    let watch = || {
        [
            flag("watch2", "Auto update the screen every 2 seconds")
                .short('W')
                .long(None::<&str>),
            option("watch", Some('w'), "Auto update the screen every X seconds")
                .value_name("SECONDS"),
        ]
    };
    let with = |mut some: Vec<Arg>, more: Vec<Arg>| {
        some.extend(more);
        some
    };
    match command {
        "demote-cluster" => vec![
            cluster(),
            option("host", None, "Address of the remote node"),
            option("port", None, "Port of the remote node").value_name("INTEGER"),
            option("restore-command", None, "Command to restore WAL records from the remote primary"),
            option("primary-slot-name", None, "Name of the slot on the remote node to use for replication"),
            force(),
        ],
        "promote-cluster" => vec![cluster(), force()],
        CONSOLE => vec![
            option("listen", None, "The address of the console, instead of console.listen (default: 127.0.0.1:8010)").value_name("HOST:PORT"),
            flag("allow-changes", "Offer switchover, restart, reinit, pause, resume, and edits of the settings"),
        ],
        DRILL => vec![
            cluster(),
            option("candidate", None, "The member to switch over to (default: the one that check names)"),
            flag("kill", "Kill PostgreSQL on the primary instead of a switchover"),
            flag("allow-data-loss", "Allow --kill with asynchronous replication, where it can lose commits"),
            flag("no-return", "Keep the new leader"),
            option("via", None, "Write through this proxy or virtual address instead of directly to the members").value_name("HOST:PORT"),
            option("username", Some('U'), "The client's user (default: PGUSER, or the superuser of the configuration)"),
            option("dbname", None, "The database for the table primacy_drill (default: PGDATABASE, or postgres)"),
            max_downtime(),
            option("max-outage", None, "Report a failure if writes stop for longer").value_name("SECONDS"),
            option("timeout", None, "Maximum time for each wait, such as for the former leader to stream (default: 300)").value_name("SECONDS"),
            option("window", None, "Change the leader only in this period of local time, such as 'Sat,Sun 02:00-04:00'"),
            flag("wait", "Wait until the window opens"),
            option("report", None, "Also save the report in this directory, as Markdown and JSON").value_name("DIRECTORY").value_hint(ValueHint::DirPath),
            flag("json", "Print the report as JSON instead of Markdown"),
            force(),
            group(),
        ],
        TOP => vec![
            cluster(),
            option("interval", None, "Time between two updates (default: 1, minimum: 0.1)").value_name("SECONDS"),
            flag("read-only", "Disable the keys that change the cluster"),
            group(),
        ],
        "dsn" => vec![cluster(), role("Give a dsn of any member with this role"), option("member", Some('m'), "Generate a dsn for this member"), group()],
        "edit-config" => vec![
            cluster(),
            flag("quiet", "Do not show changes").short('q'),
            option("set", Some('s'), "Set specific configuration value. Can be specified multiple times")
                .action(ArgAction::Append),
            option("pg", Some('p'), "Set specific PostgreSQL parameter value. Shorthand for -s postgresql.parameters. Can be specified multiple times")
                .action(ArgAction::Append),
            file("apply", None, "Apply configuration from file. Use - for stdin."),
            file("replace", None, "Apply configuration from file, replacing existing configuration. Use - for stdin."),
            force(),
            group(),
        ],
        "failover" => vec![cluster(), option("candidate", None, "The name of the candidate"), force(), group()],
        "switchover" => vec![
            cluster(),
            option("leader", None, "The name of the current leader").visible_alias("primary"),
            option("candidate", None, "The name of the candidate"),
            option("site", None, "The site of the next leader, instead of a candidate"),
            option("scheduled", None, "Timestamp of a scheduled switchover in unambiguous format (e.g. ISO 8601)"),
            flag("dry-run", "Test whether the switchover would work, as `check` does, and change nothing"),
            force(),
            group(),
        ],
        SWITCHOVER_SITE => vec![
            cluster(),
            file("to", None, "The configuration file of an agent of the standby cluster, or its `invite --switchover`. Use - for stdin."),
            option("timeout", None, "Maximum time for the standby cluster to receive all WAL, after which this cluster accepts writes again (default: 30)").value_name("SECONDS"),
            flag("dry-run", "Run the checks, print the plan, and change nothing"),
            force(),
        ],
        "flush" => vec![
            required(),
            choice(members().help("The members, then what to discard"), &["restart", "switchover"]),
            role("Flush only members with this role"),
            force(),
            group(),
        ],
        SESSIONS => vec![cluster(), flag("closed", "List the last sessions that the routers have closed instead"), format(), group()],
        "forget" => vec![Arg::new("MEMBER_NAME").required(true).value_hint(ValueHint::Other), flag("force", "Do not ask for confirmation at any point"), group()],
        TEST_NOTIFICATION => vec![cluster(), group()],
        "history" => vec![cluster(), format(), group()],
        "list" => with(
            vec![
                clusters(),
                flag("extended", "Show some extra information").short('e'),
                flag("timestamp", "Print timestamp").short('t'),
                option("site", None, "List only the members of this site"),
                format(),
                group(),
            ],
            watch().into(),
        ),
        "topology" => with(vec![clusters(), group()], watch().into()),
        "pause" | "resume" => vec![cluster(), flag("wait", "Wait until the state is applied on all nodes"), group()],
        QUERY => with(
            vec![
                cluster(),
                option("command", Some('c'), "The SQL to execute"),
                file("file", Some('f'), "Execute the SQL in this file. Use - for stdin."),
                choice(option("format", None, "Output format").value_name("FORMAT"), &Format::NAMES),
                option("delimiter", None, "The column separator for format tsv"),
                option("username", Some('U'), "The user to connect as"),
                flag("password", "Ask for the user's password"),
                option("dbname", Some('d'), "The database to connect to"),
                role("Send it to a member with this role"),
                option("member", Some('m'), "Send it to this member"),
                group(),
            ],
            watch().into(),
        ),
        "reinit" => vec![
            required(),
            members(),
            flag("from-leader", "Get basebackup from leader"),
            flag("wait", "Wait until reinitialization completes"),
            force(),
            group(),
        ],
        "reload" => vec![required(), members(), role("Reload only members with this role"), force(), group()],
        "remove" => vec![required(), format(), group()],
        "restart" => vec![
            required(),
            members(),
            role("Restart only members with this role"),
            flag("any", "Restart a single member only"),
            option("scheduled", None, "Timestamp of a scheduled restart in unambiguous format (e.g. ISO 8601)"),
            option("pg-version", None, "Restart if the PostgreSQL version is less than provided (e.g. 9.5.2)"),
            flag("pending", "Restart if pending"),
            option("timeout", None, "Return error and fail over if necessary when restarting takes longer than this."),
            force(),
            group(),
        ],
        "show-config" | HAPROXY_CONFIG => vec![cluster(), group()],
        STORE => vec![
            choice(
                Arg::new("ACTION").required(true),
                &["status", "migrate", "members", "backup", "restore", "recover"],
            ),
            Arg::new("ARGUMENTS").num_args(0..).action(ArgAction::Append),
            file("to", None, "migrate: an agent's configuration file with the section of the new store"),
            flag("dry-run", "Print what the action would do, and change nothing"),
            format(),
            force(),
        ],
        UPGRADE => vec![
            cluster(),
            option("to", None, "The new major version. Without it, follow the upgrade in progress, or show the last one").value_name("VERSION"),
            flag("check", "Test whether the upgrade would work, and change nothing").visible_alias("dry-run"),
            option("set", Some('s'), "Change a setting together with the version, as edit-config does; may be repeated")
                .action(ArgAction::Append),
            option("pg", Some('p'), "Change a PostgreSQL parameter together with the version; may be repeated")
                .action(ArgAction::Append),
            option("max-outage", None, "Return to the old version if writes have stopped for this long (default: three times the estimate, at least 60)").value_name("SECONDS"),
            option("keep", None, "Leave this standby stopped on the old version, for --revert").value_name("MEMBER"),
            option("recreate-slot", None, "Create this logical slot again, without the changes that its consumer has not confirmed; may be repeated")
                .value_name("NAME")
                .action(ArgAction::Append),
            flag("abort", "Return to the old version, before the point of no return"),
            flag("finish", "Also upgrade the member of --keep"),
            flag("revert", "Make the member of --keep the primary of the old version. All writes since the upgrade are lost"),
            force(),
        ],
        "version" => vec![cluster(), members(), group()],
        CHECK => vec![
            cluster(),
            flag("json", "Print the result as JSON"),
            flag("all-databases", "Test the extensions and collations of all databases, for up to ten minutes instead of three seconds"),
            file("haproxy", None, "Also test whether HAProxy with this file or directory would follow a failover; may be repeated")
                .action(ArgAction::Append),
            group(),
        ],
        WHY => vec![
            members().help("Show only the entries of these members, and other members' entries that mention them"),
            option("CLUSTER_NAME", None, "The cluster, instead of the configured one").long("cluster"),
            option("at", None, "Show entries within one minute of this time: ISO 8601, or a time of day"),
            option("since", None, "Show only entries from this time on"),
            option("until", None, "Show only entries up to this time"),
            option("limit", Some('n'), "Show at most this many of the newest entries (default: 100)"),
            file("file", None, "Read a journal from disk instead of asking the members; may be repeated")
                .action(ArgAction::Append),
            format(),
            group(),
        ],
        other => super::host_options::arguments(other),
    }
}

/// Returns the command path and the arguments for the usage line of a command, or of the program.
pub(super) fn usage(program: Program, command: Option<&str>) -> (String, &'static str) {
    let mut summaries = SUMMARIES.iter();
    match summaries.find(|Summary(name, ..)| Some(*name) == command) {
        Some(Summary(name, usage, _)) => (format!("{} {name}", program.name()), usage),
        None => (program.name().to_owned(), "[OPTIONS] COMMAND [ARGS]..."),
    }
}
