//! The agent's command line, which is Patroni's.

use std::path::PathBuf;
use std::pin::Pin;
use std::process::ExitCode;

use crate::{config_commands, startup};

/// Manage a PostgreSQL server, or validate or generate a configuration
#[derive(clap::Args, Clone, Debug, Default)]
#[command(args_override_self = true)]
pub struct AgentArgs {
    /// Configuration file or directory; the output file of the generators. May also come from the environment
    #[arg(value_name = "configfile", value_hint = clap::ValueHint::AnyPath)]
    pub configfile: Option<PathBuf>,

    /// Print the version
    #[arg(long)]
    pub version: bool,

    /// Check the configuration, print one line per problem, and exit
    #[arg(long, conflicts_with_all = ["generate_sample_config", "generate_config"])]
    pub validate_config: bool,

    /// Write a sample configuration, with #FIXME for the values to fill in
    #[arg(long, conflicts_with = "generate_config")]
    pub generate_sample_config: bool,

    /// Write a configuration made from a running server
    #[arg(long)]
    pub generate_config: bool,

    /// With --generate-config: superuser connection string (default: the PG* variables)
    #[arg(long, value_name = "DSN")]
    pub dsn: Option<String>,

    /// With --validate-config: accept listen ports that are already in use
    #[arg(short, long)]
    pub ignore_listen_port: bool,

    /// With --validate-config: print the configuration merged from file and environment
    #[arg(short, long)]
    pub print: bool,

    /// Copy PostgreSQL's log from standard input to standard error: the agent starts this process
    #[arg(long, hide = true)]
    pub relay_server_log: bool,

    /// The program was called as `patroni`, and so validates as Patroni does.
    #[arg(skip)]
    pub is_patroni: bool,
}

/// This executable, whatever it is called and even if an upgrade has replaced it.
const RELAY: &[&str] = &["/proc/self/exe", "agent", "--relay-server-log"];

/// Runs the requested mode. The caller handles `--version`, because it knows the program's name.
pub fn run(args: AgentArgs) -> Pin<Box<dyn Future<Output = ExitCode>>> {
    Box::pin(run_mode(args))
}

async fn run_mode(args: AgentArgs) -> ExitCode {
    if args.validate_config {
        config_commands::validate(&args).await
    } else if args.generate_sample_config {
        config_commands::generate_sample(args.configfile.as_deref())
    } else if args.generate_config {
        config_commands::generate(args.configfile.as_deref(), args.dsn.as_deref()).await
    } else if args.relay_server_log {
        match primacy_postgres::relay_server_log() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("Error: PostgreSQL's log cannot be copied: {error}");
                ExitCode::FAILURE
            }
        }
    } else {
        primacy_postgres::relay_server_log_by(RELAY);
        startup::run(args.configfile).await
    }
}
