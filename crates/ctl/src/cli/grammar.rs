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
        "Enable daily backups with pgBackRest, list the backups, take a backup, or test a restore",
    ),
    Summary(
        CHECK,
        ONE,
        "Check whether a failover would work now, and list the cluster's problems",
    ),
    Summary(
        CONSOLE,
        "[OPTIONS]",
        "Run the web console, which shows all clusters in a DCS",
    ),
    Summary("demote-cluster", ONE, "Demote cluster to a standby cluster"),
    Summary(
        DRILL,
        ONE,
        "Rehearse a failover on the real cluster, measure the downtime, and switch back to the original leader",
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
        "Remove a stopped or failed member or witness: drop its replication slot and, in a cluster created with `primacy init`, replace it as a voting member",
    ),
    Summary(
        HAPROXY_CONFIG,
        ONE,
        "Print HAProxy configuration sections that send clients to the new primary immediately after a failover",
    ),
    Summary("history", ONE, "Show the history of failovers/switchovers"),
    Summary(
        "init",
        "[OPTIONS] --address HOST (--clients NETWORK | --adopt) CLUSTER_NAME",
        "Create a cluster with this host as its first member. The members authenticate with TLS certificates instead of passwords",
    ),
    Summary(
        "invite",
        "[OPTIONS] (--address HOST | --switchover)",
        "Create an invitation that lets another host join a cluster created with `primacy init`",
    ),
    Summary(
        "join",
        "[OPTIONS] [FILE]",
        "Add this host to a cluster as a member, router, or witness, using an invitation from FILE or standard input",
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
        "Rotate the CAs of a cluster created with `primacy init`, which revokes its old certificates",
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
        "Run a point-in-time recovery (PITR) from the backups, into a temporary server or in place of the cluster's data",
    ),
    Summary("resume", ONE, "Resume auto failover"),
    Summary(
        SESSIONS,
        ONE,
        "List the routers' sessions with their clients and backends, and show what prevents a session from moving to a new primary",
    ),
    Summary("show-config", ONE, "Show cluster configuration"),
    Summary(
        STORE,
        "[OPTIONS] status | migrate | members [add ADDRESS | remove ADDRESS] | backup FILE | restore FILE | recover",
        "Show the status of the DCS, move the cluster to another DCS, or administer the embedded Raft store",
    ),
    Summary("switchover", ONE, "Switchover to a replica"),
    Summary(
        SWITCHOVER_SITE,
        "[OPTIONS] --to FILE [CLUSTER_NAME]",
        "Exchange the roles of this cluster and its standby cluster, without losing a commit",
    ),
    Summary(
        TEST_NOTIFICATION,
        ONE,
        "Make each member send a test notification with its notify.command",
    ),
    Summary(
        TOP,
        ONE,
        "Show the members, problems, and decision journal of a cluster live in the terminal",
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
        "Show the agents' decision journals, which explain why a failover did or did not happen",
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
                        let help = "Configuration file that names the DCS to show; may be repeated";
                        option.action(ArgAction::Append).help(help)
                    }),
                Program::Primacy if *name == "edit-config" => command
                    .arg(flag("restrict-roles", "Tighten the pg_hba lines that an earlier release of `primacy init` wrote for the superuser, replication, and router roles"))
                    .args(configuration_options()),
                Program::Primacy if *name == "restart" => command
                    .args(rolling_options())
                    .arg(max_downtime().help("With --rolling: refuse if writes are predicted to stop for longer than this"))
                    .args(configuration_options()),
                Program::Primacy if *name == "resume" => command
                    .arg(option("abandon", None, "Abandon this unfinished operation, such as restore, because the host that ran it has failed").value_name("OPERATION"))
                    .args(configuration_options()),
                Program::Primacy if *name == "switchover" => command
                    .arg(flag(
                        "make-synchronous",
                        "If the candidate is an asynchronous standby, make all standbys synchronous until the candidate is the leader",
                    ))
                    .arg(flag("keep-sessions", "Cancel the switchover if a check beforehand shows that a router would have to close a session or end a long transaction"))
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
    let help = "Refuse, and change nothing, if writes are predicted to stop for longer than this";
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
            "With --rolling: restart the leader's PostgreSQL instead of switching over",
        ),
        flag(
            "return",
            "With --rolling: switch back to the original leader at the end",
        ),
        option(
            "since",
            None,
            "With --rolling: skip the members whose PostgreSQL has started since this time",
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
            option("application-name", None, "Value of application_name with which the standby leader streams from the remote node"),
            force(),
        ],
        "promote-cluster" => vec![cluster(), force()],
        CONSOLE => vec![
            option("listen", None, "Address on which the console listens; overrides console.listen (default: 127.0.0.1:8010)").value_name("HOST:PORT"),
            flag("allow-changes", "Let users switch over, restart and reinitialize members, enter and leave maintenance mode, and edit the dynamic configuration"),
        ],
        DRILL => vec![
            cluster(),
            option("candidate", None, "Member to switch over to (default: the member that `primacy check` names)"),
            flag("kill", "Kill PostgreSQL on the primary to cause a failover, instead of switching over"),
            flag("allow-data-loss", "Allow --kill with asynchronous replication, where it can lose commits"),
            flag("no-return", "Keep the new leader instead of switching back to the original leader"),
            option("via", None, "Send the test writes through this proxy or virtual IP address instead of directly to the members").value_name("HOST:PORT"),
            option("username", Some('U'), "Database user for the test writes (default: PGUSER, or the superuser in the configuration file)"),
            option("dbname", None, "Database in which the drill writes to its table primacy_drill (default: PGDATABASE, or postgres)"),
            max_downtime(),
            option("max-outage", None, "Report the drill as failed if writes stop for longer than this").value_name("SECONDS"),
            option("timeout", None, "Maximum time for each wait, such as for the former leader to stream (default: 300)").value_name("SECONDS"),
            option("window", None, "Change the leader only in this period of local time, such as 'Sat,Sun 02:00-04:00'"),
            flag("wait", "Wait until the period in --window begins"),
            option("report", None, "Also save the report in this directory, as Markdown and JSON").value_name("DIRECTORY").value_hint(ValueHint::DirPath),
            flag("json", "Print the report as JSON instead of Markdown"),
            force(),
            group(),
        ],
        TOP => vec![
            cluster(),
            option("interval", None, "Time between two updates of the screen (default: 1, minimum: 0.1)").value_name("SECONDS"),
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
        "failover" => vec![
            cluster(),
            option("candidate", None, "The name of the candidate"),
            option("site", None, "Accept only a candidate in this availability zone"),
            force(),
            group(),
        ],
        "switchover" => vec![
            cluster(),
            option("leader", None, "The name of the current leader").visible_alias("primary"),
            option("candidate", None, "The name of the candidate"),
            option("site", None, "Availability zone from which to choose the new leader, instead of --candidate"),
            option("scheduled", None, "Timestamp of a scheduled switchover in unambiguous format (e.g. ISO 8601)"),
            flag("dry-run", "Test whether the switchover would work, as `primacy check` does, and change nothing"),
            force(),
            group(),
        ],
        SWITCHOVER_SITE => vec![
            cluster(),
            file("to", None, "Local configuration file of a member of the standby cluster, or the output of `primacy invite --switchover` in that cluster. Use - for stdin"),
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
        SESSIONS => vec![cluster(), flag("closed", "List the sessions that the routers have closed most recently, instead of the open sessions"), format(), group()],
        "forget" => vec![Arg::new("MEMBER_NAME").required(true).value_hint(ValueHint::Other), flag("force", "Do not ask for confirmation at any point"), group()],
        TEST_NOTIFICATION => vec![cluster(), group()],
        "history" => vec![cluster(), format(), group()],
        "list" => with(
            vec![
                clusters(),
                flag("extended", "Show some extra information").short('e'),
                flag("timestamp", "Print timestamp").short('t'),
                option("site", None, "List only the members in this availability zone"),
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
            file("to", None, "With migrate: a local configuration file that has the section for the new DCS"),
            flag("dry-run", "Print what the action would do, and change nothing"),
            format(),
            force(),
        ],
        UPGRADE => vec![
            cluster(),
            option("to", None, "New major version of PostgreSQL. Without this option, the command follows the upgrade in progress, or shows the last upgrade").value_name("VERSION"),
            flag("check", "Test whether the upgrade would work, and change nothing").visible_alias("dry-run"),
            option("set", Some('s'), "Change a setting of the dynamic configuration as part of the upgrade, as edit-config does; may be repeated")
                .action(ArgAction::Append),
            option("pg", Some('p'), "Change a PostgreSQL parameter as part of the upgrade; may be repeated")
                .action(ArgAction::Append),
            option("max-outage", None, "Roll back to the old version if writes have stopped for this long (default: three times the estimated downtime, at least 60)").value_name("SECONDS"),
            option("keep", None, "Leave this standby stopped on the old version, so that you can roll back with --revert").value_name("MEMBER"),
            option("recreate-slot", None, "Recreate this logical replication slot in the new version, which loses the changes that its consumer has not confirmed; may be repeated")
                .value_name("NAME")
                .action(ArgAction::Append),
            flag("abort", "Cancel the upgrade in progress and roll back to the old version, unless the upgrade has passed its point of no return"),
            flag("finish", "Upgrade the standby that --keep left on the old version. You can then no longer use --revert"),
            flag("revert", "Roll back to the old version by promoting the standby that --keep left on it. All writes since the upgrade are lost"),
            force(),
        ],
        "version" => vec![cluster(), members(), group()],
        CHECK => vec![
            cluster(),
            flag("json", "Print the result as JSON"),
            flag("all-databases", "Allow up to ten minutes instead of three seconds for testing the extensions and collations of all databases"),
            file("haproxy", None, "Also test whether HAProxy would follow a failover with this configuration file or directory; may be repeated")
                .action(ArgAction::Append),
            group(),
        ],
        WHY => vec![
            members().help("Show only the entries of these members, and other members' entries that mention them"),
            option("CLUSTER_NAME", None, "Name of the cluster (default: scope in the configuration file)").long("cluster"),
            option("at", None, "Show entries within one minute of this time: ISO 8601, or a time of day"),
            option("since", None, "Show only entries from this time on"),
            option("until", None, "Show only entries up to this time"),
            option("limit", Some('n'), "Show at most this many of the newest entries (default: 100)"),
            file("file", None, "Read this decision journal from disk instead of asking the members; may be repeated")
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
