//! Commands that validate or generate a configuration without starting an agent. Their standard output is machine-readable.

use std::io::{self, BufRead, IsTerminal, Write};
use std::net::{IpAddr, ToSocketAddrs};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use primacy_config::generate::{self, FIXME, Host, RunningServer};
use primacy_config::{Effective, TimingLimits, Warning, layers, validate, yaml};
use primacy_model::Secret;
use primacy_postgres::{Conninfo, Credentials, Description, Server, Settings, describe};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use serde_json::{Map, Value};
use tokio::time::Instant;

use crate::{AgentArgs, startup};

/// Maximum time to read the settings of a running server, which may be under load.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(10);

/// `--validate-config`: a line on standard error for each warning and each fault. The exit code is 1 if there is a fault.
pub(crate) async fn validate(args: &AgentArgs) -> ExitCode {
    let (path, ignore_listen_port) = (args.configfile.as_deref(), args.ignore_listen_port);
    let checked = async || -> anyhow::Result<Vec<String>> {
        let tree = layers::load(path, &startup::environment())?;
        let options = validate::Options { ignore_listen_port };
        let faults = match args.is_patroni {
            true => validate::validate(&tree, options),
            false => validate::validate(&with_found_programs(tree.clone()).await, options),
        };
        let (warnings, checked) = check_as_agent(&tree);
        for warning in warnings {
            eprintln!("Warning: {warning}");
        }
        for warning in validate::silent_partners(&tree) {
            eprintln!("Warning: {warning}");
        }
        if !primacy_config::local::STORES
            .iter()
            .any(|store| tree.get(store).is_some())
        {
            eprintln!(
                "Warning: no store is configured; add one of the sections that the next lines name"
            );
        }
        if !faults.is_empty() {
            return Ok(faults);
        }
        checked?;
        if args.print {
            print_out(&yaml::to_file(&validate::with_defaults(&tree)))?;
        }
        Ok(faults)
    };
    match checked().await {
        Ok(faults) if faults.is_empty() => ExitCode::SUCCESS,
        Ok(faults) => {
            for fault in faults {
                eprintln!("{fault}");
            }
            ExitCode::FAILURE
        }
        Err(error) => failed(&error),
    }
}

/// Sets an absent `bin_dir` to the directory in which the agent would find PostgreSQL's programs.
async fn with_found_programs(mut tree: Value) -> Value {
    let section = &tree["postgresql"];
    let (Some(data_dir), None) = (section["data_dir"].as_str(), section.get("bin_dir")) else {
        return tree;
    };
    let server = Server::new(Settings::new("", "", data_dir));
    let deadline = Instant::now() + DESCRIBE_TIMEOUT;
    let major = server.data_version(deadline).await.ok().flatten();
    let found = server.find_programs(major, deadline).await.ok();
    if let Some(directory) = found.and_then(|(settings, _)| settings.bin_dir) {
        tree["postgresql"]["bin_dir"] = directory.to_string_lossy().into();
    }
    tree
}

/// Reads the configuration as an agent does that creates a cluster with it. Returns the agent's warnings, and its error.
fn check_as_agent(tree: &Value) -> (Vec<Warning>, anyhow::Result<()>) {
    let mut warnings = Vec::new();
    let alone =
        Effective::build_with_warnings(tree, &Map::new(), TimingLimits::PATRONI, &mut warnings);
    let alone = match alone {
        Ok(effective) => effective.local,
        Err(error) => return (warnings, Err(error.into())),
    };
    let dynamic = alone.bootstrap.as_ref().map(|bootstrap| &bootstrap.dcs);
    let (dynamic, limits) = (
        dynamic.cloned().unwrap_or_default(),
        TimingLimits::of(&alone.dcs),
    );
    match Effective::build_with_warnings(tree, &dynamic, limits, &mut warnings) {
        Ok(effective) => {
            let problems = primacy_config::problems::of_new_cluster(&effective);
            let problems = problems
                .iter()
                .map(|it| Warning(it.to_string()))
                .chain(unverifiable_name(&effective.local.postgresql));
            (
                effective.warnings.into_iter().chain(problems).collect(),
                Ok(()),
            )
        }
        Err(error) => (warnings, Err(error.into())),
    }
}

/// Returns a warning if the other members would refuse the certificate of this one.
fn unverifiable_name(section: &primacy_config::local::Postgresql) -> Option<Warning> {
    let roles = &section.authentication;
    let mut modes = [&roles.superuser, &roles.replication]
        .into_iter()
        .chain(&roles.rewind)
        .filter_map(|it| it.settings.get("sslmode"));
    let file = section
        .data_dir
        .join(section.parameters.get("ssl_cert_file")?.as_str()?);
    let host = &section.connect_address.host;
    let is_refused = modes.any(|it| it.expose() == "verify-full")
        && !primacy_net::CertificateNames::read(&file)?.covers(host);
    is_refused.then(|| Warning(format!("{} is not valid for {host} of postgresql.connect_address, which sslmode verify-full requires", file.display())))
}

/// `--generate-sample-config`.
pub(crate) fn generate_sample(output: Option<&Path>) -> ExitCode {
    finished(sample().and_then(|tree| write(output, &tree)))
}

/// `--generate-config`: the configuration of a member that takes a running server over.
pub(crate) async fn generate(output: Option<&Path>, dsn: Option<&str>) -> ExitCode {
    let tree = of_running_server(dsn).await;
    finished(tree.and_then(|tree| write(output, &tree)))
}

fn sample() -> anyhow::Result<Map<String, Value>> {
    let environment = environment()?;
    let version = validate::server_version(&environment).map_err(|error| anyhow!(error))?;
    let host = this_host();
    let tree = generate::sample(&environment, &host, version);
    warn_about_loopback(&tree, &host);
    Ok(tree)
}

async fn of_running_server(dsn: Option<&str>) -> anyhow::Result<Map<String, Value>> {
    let environment = environment()?;
    let target = match dsn {
        Some(dsn) => Conninfo::from_dsn(dsn).map_err(|_| anyhow!("Failed to parse DSN string"))?,
        None => Conninfo::default(),
    };
    let (target, credentials) = connection(target, &environment)?;
    let required: Vec<&str> = generate::required_parameters().collect();
    let deadline = Instant::now() + DESCRIBE_TIMEOUT;
    let description = describe(&target, &credentials, &required, deadline)
        .await
        .map_err(|error| anyhow!("Failed to establish PostgreSQL connection: {error}"))?;
    if !description.is_superuser {
        bail!("The provided user does not have superuser privilege");
    }
    let data_dir = parameter(&description, "data_directory").to_owned();
    let server = RunningServer {
        superuser: superuser(&target, &credentials, dsn.is_some(), description.version),
        port: target.get("port").map(str::to_owned),
        bin_dir: directory_of_binaries(Path::new(&data_dir))?,
        replication_slots: description.replication_slots.clone(),
        parameters: description.parameters.clone(),
    };
    let host = this_host();
    let mut tree = generate::from_server(&environment, &host, &server);
    warn_about_loopback(&tree, &host);
    let lists = [
        ("pg_hba", "hba_file", "pg_hba.conf"),
        ("pg_ident", "ident_file", "pg_ident.conf"),
    ];
    for (key, parameter_name, file) in lists {
        let path = Path::new(&data_dir).join(file);
        // A file in a non-default location is managed externally.
        if Path::new(parameter(&description, parameter_name)) != path {
            continue;
        }
        let text = primacy_postgres::read_lossy(&path)
            .map_err(|error| anyhow!("Failed to read {file}: {error}: {}", path.display()))?;
        let lines = match key {
            "pg_hba" => generate::hba_lines(&text, description.version),
            _ => generate::ident_lines(&text),
        };
        if let (false, Some(Value::Object(section))) =
            (lines.is_empty(), tree.get_mut("postgresql"))
        {
            section.insert(key.to_owned(), lines.into());
        }
    }
    Ok(tree)
}

/// Fills in missing connection parameters from the `PG*` variables, then the configured superuser, then the OS user. Prompts for the
/// password if none is found.
fn connection(
    mut target: Conninfo,
    environment: &Map<String, Value>,
) -> anyhow::Result<(Conninfo, Credentials)> {
    for (keyword, variable) in FROM_ENVIRONMENT {
        if target.get(keyword).is_none()
            && let Ok(value) = std::env::var(variable)
        {
            target.set(keyword, &value);
        }
    }
    let configured = environment
        .get("postgresql")
        .and_then(|section| section.get("authentication")?.get("superuser"));
    let configured = |key: &str| {
        let value = configured.and_then(|section| section.get(key));
        value.and_then(Value::as_str).map(str::to_owned)
    };
    let username = target
        .get("user")
        .map(str::to_owned)
        .or_else(|| configured("username"))
        .or_else(|| {
            let user = nix::unistd::User::from_uid(nix::unistd::geteuid());
            user.ok().flatten().map(|user| user.name)
        });
    let password = target
        .get("password")
        .map(str::to_owned)
        .or_else(|| configured("password"));
    let password = match password {
        Some(password) => password,
        None => ask_password().context("the password of the superuser cannot be read")?,
    };
    let credentials = Credentials {
        username,
        password: Some(Secret::new(&password)),
        ..Credentials::default()
    };
    Ok((target, credentials))
}

/// Keywords of libpq with their variables.
const FROM_ENVIRONMENT: [(&str, &str); 14] = [
    ("host", "PGHOST"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("sslmode", "PGSSLMODE"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcrldir", "PGSSLCRLDIR"),
    ("gssencmode", "PGGSSENCMODE"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
];

/// Optional keys of `authentication.superuser`: the name, the minimum server version, and the default in a connection string.
const SUPERUSER: [(&str, u32, Option<&str>); 10] = [
    ("sslmode", 0, Some("prefer")),
    ("sslcert", 0, None),
    ("sslkey", 0, None),
    ("sslpassword", 130_000, None),
    ("sslrootcert", 0, None),
    ("sslcrl", 0, None),
    ("sslcrldir", 140_000, None),
    ("gssencmode", 120_000, Some("prefer")),
    ("channel_binding", 130_000, Some("prefer")),
    ("sslnegotiation", 170_000, Some("postgres")),
];

fn superuser(
    target: &Conninfo,
    credentials: &Credentials,
    by_string: bool,
    version: u32,
) -> Map<String, Value> {
    let mut section = Map::new();
    for (keyword, since, default) in SUPERUSER {
        let value = target.get(keyword).or(default.filter(|_| by_string));
        if let Some(value) = value.filter(|_| version >= since) {
            section.insert(keyword.into(), value.into());
        }
    }
    let username = credentials.username.as_deref().unwrap_or(FIXME);
    section.insert("username".into(), username.into());
    let password = credentials.password.as_ref().map(|secret| secret.expose());
    section.insert("password".into(), password.into());
    section
}

fn parameter<'d>(description: &'d Description, name: &str) -> &'d str {
    let found = description
        .parameters
        .iter()
        .find(|(known, _)| known == name);
    found.map_or("", |(_, value)| value)
}

/// Returns the directory of the running postmaster's executable. The host may have several PostgreSQL installations.
fn directory_of_binaries(data_dir: &Path) -> anyhow::Result<String> {
    let file = data_dir.join("postmaster.pid");
    let text = primacy_postgres::read_lossy(&file).map_err(|error| {
        anyhow!(
            "Error while reading postmaster.pid file: {error}: {}",
            file.display()
        )
    })?;
    let pid: i32 = text
        .lines()
        .next()
        .and_then(|line| line.trim().parse().ok())
        .context("Failed to obtain postmaster pid from postmaster.pid file")?;
    let executable = match std::fs::read_link(format!("/proc/{pid}/exe")) {
        Ok(path) => path,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            bail!("Obtained postmaster pid doesn't exist.")
        }
        Err(error) => bail!(
            "the executable of process {pid} cannot be seen ({error}): run this as the user who runs PostgreSQL"
        ),
    };
    let directory = executable.parent().unwrap_or(Path::new(""));
    Ok(directory.display().to_string())
}

/// Loads the configuration only from the environment, because the path on the command line is the output file.
fn environment() -> anyhow::Result<Map<String, Value>> {
    let tree = layers::load(None, &startup::environment())?;
    Ok(tree.as_object().cloned().unwrap_or_default())
}

/// The name of this machine and the first address of that name, IPv4 if there is one.
fn this_host() -> Host {
    let found = || -> anyhow::Result<Host> {
        let name = nix::unistd::gethostname()?
            .into_string()
            .map_err(|name| anyhow!("{name:?} is not UTF-8"))?;
        let mut addresses: Vec<_> = (name.as_str(), 0).to_socket_addrs()?.collect();
        addresses.sort_by_key(|address| address.is_ipv6());
        let address = addresses.first().context("it has none")?.ip().to_string();
        Ok(Host { name, address })
    };
    found().unwrap_or_else(|error| {
        eprintln!("Warning: cannot resolve this host's name: {error:#}");
        Host::default()
    })
}

/// Writes to standard output, or to the file, creating its directory. A new file gets mode 0600 because it may contain passwords.
fn write(output: Option<&Path>, tree: &Map<String, Value>) -> anyhow::Result<()> {
    let text = generate::to_text(tree);
    let Some(path) = output else {
        return print_out(&text);
    };
    let failed = || format!("Unexpected exception: cannot write {}", path.display());
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory).with_context(failed)?;
    }
    let file = std::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path);
    let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
    written.with_context(failed)
}

fn print_out(text: &str) -> anyhow::Result<()> {
    let mut output = io::stdout().lock();
    let written = output.write_all(text.as_bytes());
    written
        .and_then(|()| output.flush())
        .context("cannot write the output")
}

/// Reads a password from standard input, without echo on a terminal.
fn ask_password() -> io::Result<String> {
    let input = io::stdin().lock();
    let before = input.is_terminal().then(|| tcgetattr(&input)).transpose()?;
    let mut output = io::stderr();
    write!(output, "Please enter the user password:")?;
    output.flush()?;
    if let Some(before) = &before {
        let mut silent = before.clone();
        silent.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&input, OptionalActions::Flush, &silent)?;
    }
    let mut input = input;
    let mut line = String::new();
    let read = input.read_line(&mut line);
    if let Some(before) = &before {
        tcsetattr(&input, OptionalActions::Now, before)?;
    }
    writeln!(output)?;
    read?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

/// Warns if other members could not reach this one at the address that its host name leads to, as on Debian.
fn warn_about_loopback(tree: &Map<String, Value>, host: &Host) {
    let is_loopback = |address: &str| address.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    if !is_loopback(&host.address) {
        return;
    }
    for section in ["restapi", "postgresql"] {
        let address = tree
            .get(section)
            .and_then(|section| section.get("connect_address"));
        let address = address.and_then(Value::as_str).unwrap_or_default();
        if address
            .rsplit_once(':')
            .is_some_and(|(name, _)| name == host.address)
        {
            eprintln!(
                "Warning: other members cannot reach {section}.connect_address {address}: replace {} by an address of \
                 this host, also in `listen`",
                host.address
            );
        }
    }
}

fn finished(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => failed(&error),
    }
}

fn failed(error: &anyhow::Error) -> ExitCode {
    eprintln!("{error:#}");
    ExitCode::FAILURE
}
