//! The multi-call executable. Under the name of a Patroni program, such as `patroni` or `patronictl`, it accepts that program's command
//! line. As `primacy`, it offers the agent, the demo, and the operator commands as subcommands.

mod explain;
mod grammar;
mod init;
mod manual;
#[cfg(test)]
mod reference;

use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{ArgMatches, Command, FromArgMatches};
use clap_complete::Shell;
use grammar::{PATRONI, PATRONICTL, PRIMACY, RAFT_CONTROLLER};
use primacy_agent::AgentArgs;
use primacy_auxiliary::Program as Auxiliary;
use primacy_ctl::{CommandEnvironment, Program};
use primacy_demo::DemoArgs;
use tokio::runtime::{Builder, Runtime};

/// The environment variable that shell startup files set to get the completion script from `patronictl`.
const COMPLETE: &str = "_PATRONICTL_COMPLETE";

/// Maximum idle time of a blocking thread. The agent reads the server's files less often, so these threads exit in between.
const DISK_THREAD_IDLE: Duration = Duration::from_secs(1);
/// Stack size of the agent's threads. Without optimization, a job needs most of the default of 2 MB. Unused pages cost no memory.
const STACK_BYTES: usize = 8 << 20;

fn main() -> ExitCode {
    let mut arguments = std::env::args_os();
    let called = arguments.next().unwrap_or_default();
    let arguments: Vec<OsString> = arguments.collect();
    if init::is_first() {
        return run(
            Builder::new_current_thread().enable_all().build(),
            init::supervise(called, arguments),
        );
    }
    // Accept `fence` under every program name: agents of earlier releases start the fence under their own name.
    if let [command, address] = &arguments[..]
        && command == "fence"
        && primacy_fence::is_address(address)
    {
        return fence(&arguments[1..]);
    }
    match Path::new(&called)
        .file_stem()
        .and_then(|name| name.to_str())
    {
        Some(PATRONI) => agent(PATRONI, called, arguments),
        Some(RAFT_CONTROLLER) => witness(RAFT_CONTROLLER, called, arguments),
        Some(PATRONICTL) => match std::env::var(COMPLETE).ok().as_deref() {
            Some("bash_source") => print_completions(Shell::Bash, PATRONICTL),
            Some("zsh_source") => print_completions(Shell::Zsh, PATRONICTL),
            Some("fish_source") => print_completions(Shell::Fish, PATRONICTL),
            _ => ctl(Program::Patronictl, arguments),
        },
        Some(name) if let Some(program) = Auxiliary::of(name) => auxiliary(program, arguments),
        _ => primacy(arguments),
    }
}

fn primacy(arguments: Vec<OsString>) -> ExitCode {
    let Some(first) = arguments.first().and_then(|first| first.to_str()) else {
        let _ = grammar::primacy().print_help();
        return ExitCode::from(2);
    };
    let rest = || arguments[1..].to_vec();
    match first {
        "agent" => agent("agent", "primacy agent".into(), rest()),
        "witness" => witness("witness", "primacy witness".into(), rest()),
        "router" => router(rest()),
        "demo" => demo(rest()),
        // An internal command that the agent runs.
        "fence" => fence(&arguments[1..]),
        "explain" => explain(rest()),
        "completions" => completions(rest()),
        "man" => man(rest()),
        "help"
            if let [_, command, action @ ..] = &arguments[..]
                && command
                    .to_str()
                    .is_some_and(|it| it != "fence" && !it.starts_with('-')) =>
        {
            // In any later place, `--help` could be the value of an option, and the command would run.
            primacy([&[command.clone(), "--help".into()], action].concat())
        }
        "help" | "--help" | "-h" => {
            let _ = grammar::primacy().print_help();
            ExitCode::SUCCESS
        }
        "--version" | "-V" => {
            println!("primacy {}", env!("CARGO_PKG_VERSION"));
            ExitCode::SUCCESS
        }
        _ if first.starts_with('-') => after_options(arguments),
        _ => ctl(Program::Primacy, arguments),
    }
}

/// Runs a command that follows `-c FILE` or its like. An alias puts these options before every command, also one that needs none.
fn after_options(arguments: Vec<OsString>) -> ExitCode {
    let (command, rest) = grammar::from_command_on(&arguments).unwrap_or_default();
    match command.as_str() {
        "explain" | "completions" | "man" | "demo" | "help" => {
            primacy([vec![command.into()], rest].concat())
        }
        "" if arguments
            .last()
            .is_some_and(|it| it == "--help" || it == "-h") =>
        {
            primacy(vec!["help".into()])
        }
        // To ignore the option would start a server with another configuration.
        "agent" | "witness" | "router" => {
            eprintln!(
                "Error: `{command}` takes no options before it. Run `primacy {command} FILE`"
            );
            ExitCode::from(2)
        }
        _ => ctl(Program::Primacy, arguments),
    }
}

/// Parses a command line. After printing help or a usage error, returns the exit code as `Err`.
fn read(
    command: Command,
    called: OsString,
    arguments: Vec<OsString>,
) -> Result<ArgMatches, ExitCode> {
    let command = match command.get_name() {
        PATRONI | RAFT_CONTROLLER => command,
        _ => primacy_ctl::with_guide(command),
    };
    let called_by_name = command.bin_name(called.to_string_lossy().into_owned());
    called_by_name
        .try_get_matches_from([called].into_iter().chain(arguments))
        .map_err(|error| {
            let _ = error.print();
            ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2))
        })
}

fn agent(name: &'static str, called: OsString, arguments: Vec<OsString>) -> ExitCode {
    let matches = match read(grammar::agent(name), called, arguments) {
        Ok(matches) => matches,
        Err(code) => return code,
    };
    if matches.get_flag("version") {
        return version(name);
    }
    let args = match AgentArgs::from_arg_matches(&matches) {
        Ok(args) => AgentArgs {
            is_patroni: name == PATRONI,
            ..args
        },
        Err(error) => {
            let _ = error.print();
            return ExitCode::from(2);
        }
    };
    // The main thread runs the HA state machine. Two workers serve requests and execute its actions.
    run(
        Builder::new_multi_thread()
            .worker_threads(2)
            .thread_keep_alive(DISK_THREAD_IDLE)
            .thread_stack_size(STACK_BYTES)
            .enable_all()
            .build(),
        primacy_agent::run(args),
    )
}

fn witness(name: &'static str, called: OsString, arguments: Vec<OsString>) -> ExitCode {
    let matches = match read(grammar::witness(name), called, arguments) {
        Ok(matches) => matches,
        Err(code) => return code,
    };
    if matches.get_flag("version") {
        return version(name);
    }
    run(
        Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build(),
        primacy_agent::run_witness(matches.get_one::<PathBuf>("configfile").cloned()),
    )
}

fn router(arguments: Vec<OsString>) -> ExitCode {
    let matches = match read(grammar::router(), "primacy router".into(), arguments) {
        Ok(matches) => matches,
        Err(code) => return code,
    };
    let path = matches.get_one::<PathBuf>("configfile").map(Path::new);
    if matches.get_flag("validate-config") {
        return primacy_router::validate(path);
    }
    run(
        Builder::new_current_thread().enable_all().build(),
        primacy_router::run(path),
    )
}

/// Prints the version. Under Patroni's program names, this is the compatible Patroni version.
fn version(name: &str) -> ExitCode {
    match name {
        PATRONI | RAFT_CONTROLLER => println!("{name} {}", primacy_agent::PATRONI_VERSION),
        _ => println!("{PRIMACY} {}", env!("CARGO_PKG_VERSION")),
    }
    ExitCode::SUCCESS
}

fn completions(arguments: Vec<OsString>) -> ExitCode {
    let matches = match read(
        grammar::completions(),
        "primacy completions".into(),
        arguments,
    ) {
        Ok(matches) => matches,
        Err(code) => return code,
    };
    let shell = matches.get_one::<Shell>("SHELL").copied();
    let program = matches.get_one::<String>("PROGRAM");
    let (Some(shell), Some(program)) = (shell, program) else {
        return ExitCode::from(2);
    };
    print_completions(shell, program)
}

fn print_completions(shell: Shell, program: &str) -> ExitCode {
    match manual::completions(shell, program, &mut std::io::stdout()) {
        Ok(()) => ExitCode::SUCCESS,
        // The reader has closed the pipe.
        Err(_) => ExitCode::FAILURE,
    }
}

fn man(arguments: Vec<OsString>) -> ExitCode {
    let matches = match read(grammar::man(), "primacy man".into(), arguments) {
        Ok(matches) => matches,
        Err(code) => return code,
    };
    let Some(directory) = matches.get_one::<PathBuf>("DIRECTORY") else {
        return ExitCode::from(2);
    };
    match manual::write_pages(directory) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("Error: cannot write into {}: {error}", directory.display());
            ExitCode::FAILURE
        }
    }
}

fn explain(arguments: Vec<OsString>) -> ExitCode {
    let ignored = primacy_ctl::configuration_options().map(|option| option.hide(true));
    let command = grammar::explain().args(ignored);
    let matches = match read(command, "primacy explain".into(), arguments) {
        Ok(matches) => matches,
        Err(code) => return code,
    };
    let is_json = matches
        .get_one::<String>("format")
        .is_some_and(|it| it == "json");
    let explanation = match matches.get_one::<String>("NAME") {
        name if is_json => explain::json(name.map(String::as_str)).map(|it| format!("{it}\n")),
        Some(name) => explain::explain(name),
        None => Ok(explain::list()),
    };
    match explanation {
        // An error means that the reader has closed the pipe.
        Ok(text) => match std::io::stdout().write_all(text.as_bytes()) {
            Ok(()) => ExitCode::SUCCESS,
            Err(_) => ExitCode::FAILURE,
        },
        Err(error) => {
            eprintln!("Error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the fence, which uses neither an async runtime nor logging.
fn fence(arguments: &[OsString]) -> ExitCode {
    let Some(address) = arguments.first().and_then(|address| address.to_str()) else {
        eprintln!("Error: the fence is started by the agent, not by hand");
        return ExitCode::from(2);
    };
    match primacy_fence::run(address) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("Error: the fence cannot run: {error}");
            ExitCode::FAILURE
        }
    }
}

fn demo(arguments: Vec<OsString>) -> ExitCode {
    let matches = match read(grammar::demo(), "primacy demo".into(), arguments) {
        Ok(matches) => matches,
        Err(code) => return code,
    };
    let args = match DemoArgs::from_arg_matches(&matches) {
        Ok(args) => args,
        Err(error) => {
            let _ = error.print();
            return ExitCode::from(2);
        }
    };
    run(
        Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build(),
        async {
            match primacy_demo::run(args).await {
                Ok(code) => code,
                Err(error) => {
                    eprintln!("Error: {error:#}");
                    ExitCode::FAILURE
                }
            }
        },
    )
}

fn ctl(program: Program, arguments: Vec<OsString>) -> ExitCode {
    run(
        Builder::new_current_thread().enable_all().build(),
        primacy_ctl::run(program, arguments, CommandEnvironment::of_process()),
    )
}

fn auxiliary(program: Auxiliary, arguments: Vec<OsString>) -> ExitCode {
    run(Builder::new_current_thread().enable_all().build(), async {
        ExitCode::from(program.run(arguments).await)
    })
}

/// The large programs return a boxed future. Otherwise, this crate would compile all of their async functions, after any change.
fn run(runtime: std::io::Result<Runtime>, program: impl Future<Output = ExitCode>) -> ExitCode {
    match runtime {
        Ok(runtime) => {
            let code = runtime.block_on(program);
            // The remaining tasks are no longer needed, so a panic in one must not change the exit code.
            drop(std::panic::take_hook());
            // A thread that is blocked on disk I/O must not prevent the exit.
            runtime.shutdown_background();
            code
        }
        Err(error) => {
            eprintln!("Error: the runtime cannot be started: {error}");
            ExitCode::FAILURE
        }
    }
}
