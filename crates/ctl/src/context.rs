use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use primacy_client::http::MemberApi;
use primacy_client::{Remote, Target};
use primacy_config::{
    ClientConfig, ConfigError, DcsSection, Map, TimingLimits, from_environment, layers,
};
use primacy_model::{Cluster, Member, MemberData, MemberName, Version};
use serde_json::Value;

use crate::cli::{Options, Parsed};
use crate::error::refuse;
use crate::render::{Format, Style, View, member_table};
use crate::store::override_store;
use crate::{Console, Failure, OpenStore, Program};

/// The agent's file in the package's service, which `primacy` reads if nothing else names a store.
pub(crate) const PACKAGED_FILE: &str = "/etc/primacy/primacy.yml";
/// The directory of the files of the services `patroni` and `patroni@NAME`.
const PATRONI_DIRECTORY: &str = "/etc/patroni";

/// The external dependencies of a command.
pub struct CommandEnvironment {
    /// The environment variables.
    pub variables: BTreeMap<String, String>,
    pub console: Console,
    /// Where stores come from; [`crate::ConfiguredStore`] outside of tests.
    pub stores: Box<dyn OpenStore>,
}

impl CommandEnvironment {
    pub fn of_process() -> Self {
        let text = |text: std::ffi::OsString| text.into_string().ok();
        CommandEnvironment {
            variables: std::env::vars_os()
                .filter_map(|(name, value)| Some((text(name)?, text(value)?)))
                .collect(),
            console: Console::standard(),
            stores: Box::new(crate::ConfiguredStore),
        }
    }
}

/// A command while it runs.
pub(crate) struct Context {
    pub(crate) program: Program,
    pub(crate) options: Options,
    pub(crate) console: Console,
    pub(crate) variables: BTreeMap<String, String>,
    stores: Box<dyn OpenStore>,
    /// The configuration: file, environment, and the store's URL of the command line.
    pub(crate) tree: Map,
    origin: Origin,
    pub(crate) insecure: bool,
    /// Exit code 0 means that the requested state holds.
    pub(crate) is_strict: bool,
    /// The reasons of [`Context::fail_if_strict`].
    pub(crate) shortfalls: Vec<String>,
}

/// Where the configuration comes from.
struct Origin {
    file: Option<String>,
    url: Option<String>,
    uses_packaged: bool,
}

impl Origin {
    fn read(
        &self,
        variables: &BTreeMap<String, String>,
        console: &mut Console,
    ) -> Result<Map, Failure> {
        let mut tree = match &self.file {
            None if self.uses_packaged => load_default(Path::new(PACKAGED_FILE), variables)?,
            file => load(file.clone(), variables)?,
        };
        if let Some(url) = &self.url {
            for warning in override_store(&mut tree, url)? {
                console.warn(&warning);
            }
        }
        Ok(tree)
    }
}

impl Context {
    /// Reads the configuration.
    pub(crate) fn new(
        program: Program,
        parsed: Parsed,
        surroundings: CommandEnvironment,
    ) -> Result<Self, Failure> {
        let Parsed {
            global,
            options,
            command,
        } = parsed;
        let CommandEnvironment {
            variables,
            mut console,
            stores,
        } = surroundings;
        console.show_warnings(warnings_wanted(&variables));
        let given = |option: &str, variable: &str| {
            let own = options.text(option).map(str::to_owned);
            let global = || global.get_one::<String>(option).cloned();
            let variable = || {
                variables
                    .get(variable)
                    .filter(|value| !value.is_empty())
                    .cloned()
            };
            own.or_else(global).or_else(variable)
        };
        let insecure = options.is_set("insecure") || global.get_flag("insecure");
        let file = given("config-file", "PATRONICTL_CONFIG_FILE");
        let url = given("dcs-url", "DCS_URL");
        let needs_store = match command.as_str() {
            "version" => options.cluster().is_some(),
            "init" | "invite" | "join" | "rekey" => false,
            "why" => options.text("file").is_none(),
            _ => true,
        };
        let origin = Origin {
            uses_packaged: program == Program::Primacy && needs_store && url.is_none(),
            file,
            url,
        };
        let tree = origin.read(&variables, &mut console)?;
        let is_strict = program == Program::Primacy
            && (options.is_set("strict-exit-codes")
                || global.get_flag("strict-exit-codes")
                || ClientConfig::from_local(&tree.clone().into())
                    .ok()
                    .is_none_or(|it| it.ctl.strict_exit_codes));
        Ok(Context {
            is_strict,
            shortfalls: Vec::new(),
            origin,
            program,
            options,
            console,
            variables,
            stores,
            tree,
            insecure,
        })
    }

    /// Records a failure after which `patronictl` continues, and exits with 0. A strict command also continues, but exits with 1.
    pub(crate) fn fail_if_strict(&mut self, reason: impl Into<String>) {
        let reason = reason.into();
        if self.is_strict && !self.shortfalls.contains(&reason) {
            self.shortfalls.push(reason);
        }
    }

    /// Returns the advice for a command of `primacy` that needs a configuration, and has found none.
    pub(crate) fn missing_configuration(&self) -> Option<String> {
        (self.origin.uses_packaged && self.origin.file.is_none() && self.tree.is_empty())
            .then(|| advice_without_file(Path::new(PATRONI_DIRECTORY)))
    }

    /// Returns whether the command was given another file than the one that the package's services read.
    pub(crate) fn has_other_file(&self) -> bool {
        let real = |path: &str| std::fs::canonicalize(path).ok();
        (self.origin.file.as_ref()).is_some_and(|file| real(file) != real(PACKAGED_FILE))
    }

    /// Reads the configuration again.
    pub(crate) fn reread(&mut self) -> Result<Map, Failure> {
        self.origin.read(&self.variables, &mut self.console)
    }

    /// Creates the clients for the store and the members, without sending a request.
    pub(crate) fn connect(&self) -> Result<Remote, Failure> {
        self.connect_by(&self.tree)
    }

    /// Like [`Context::connect`], but with another configuration file. Also returns that file's cluster name.
    pub(crate) fn connect_with(&self, file: &str) -> Result<(Remote, Option<String>), Failure> {
        let tree = load(Some(file.to_owned()), &self.variables)?;
        let scope = tree.get("scope").and_then(Value::as_str);
        Ok((self.connect_by(&tree)?, scope.map(str::to_owned)))
    }

    pub(crate) fn connect_by(&self, tree: &Map) -> Result<Remote, Failure> {
        let config = ClientConfig::from_local(&Value::Object(tree.clone()))?;
        Ok(Remote {
            namespace: config.namespace.clone(),
            store: self.stores.open(&config)?,
            members: MemberApi::new(&config, self.insecure),
            limits: TimingLimits::of(&config.dcs),
        })
    }

    pub(crate) fn store_section(&self) -> Result<DcsSection, Failure> {
        Ok(ClientConfig::from_local(&Value::Object(self.tree.clone()))?.dcs)
    }

    /// Returns a top-level value of the configuration.
    pub(crate) fn section(&self, name: &str) -> Option<&Value> {
        self.tree.get(name)
    }

    /// Returns whether the file is like those of `primacy init`, whose roles log in with certificates.
    pub(crate) fn has_own_authorities(&self) -> bool {
        self.section("restapi")
            .is_some_and(|it| it["router_cafile"].is_string())
            && self
                .section("postgresql")
                .is_some_and(|it| it["authentication"]["superuser"]["sslcert"].is_string())
    }

    /// The cluster name of the configuration.
    pub(crate) fn configured_scope(&self) -> Option<&str> {
        self.tree
            .get("scope")
            .and_then(Value::as_str)
            .filter(|scope| !scope.is_empty())
    }

    /// The Citus group of the configuration, if it is a Citus configuration.
    pub(crate) fn configured_group(&self) -> Option<u32> {
        let citus = primacy_config::local::Citus::parse(self.tree.get("citus"));
        Some(citus.ok()??.group.0)
    }

    /// The cluster named on the command line, else the one of the configuration.
    pub(crate) fn target(&self) -> Result<Target, Failure> {
        let scope = self.options.cluster().or_else(|| self.configured_scope());
        let scope = scope.ok_or_else(|| {
            Failure::refused("no cluster name was given: name it on the command line, or set scope in the configuration")
        })?;
        Ok(Target {
            scope: scope.to_owned(),
            group: self.options.group()?,
        })
    }

    /// As [`Context::target`], with the configured group where none is given.
    pub(crate) fn target_of_own_group(&self) -> Result<Target, Failure> {
        let target = self.target()?;
        Ok(Target {
            group: target.group.or_else(|| self.configured_group()),
            ..target
        })
    }

    /// Returns the member that the configuration file describes, if it belongs to the target.
    pub(crate) fn local_member(&self, target: &Target) -> Option<Member> {
        if self.configured_scope()? != target.scope || self.configured_group() != target.group {
            return None;
        }
        let restapi = self.section("restapi")?;
        let address = restapi["connect_address"]
            .as_str()
            .or(restapi["listen"].as_str())?;
        let scheme = if restapi["certfile"].is_string() {
            "https"
        } else {
            "http"
        };
        Some(Member {
            name: MemberName::new(self.section("name")?.as_str()?),
            version: Version(0),
            session: None,
            data: MemberData {
                api_url: Some(format!("{scheme}://{address}/patroni")),
                ..MemberData::default()
            },
        })
    }

    /// Draws the member table.
    pub(crate) fn show_members(
        &mut self,
        target: &Target,
        cluster: &Cluster,
    ) -> Result<(), Failure> {
        self.show(target, View::of(target, cluster), Format::Pretty)
    }

    pub(crate) fn show(
        &mut self,
        target: &Target,
        view: View<'_>,
        format: Format,
    ) -> Result<(), Failure> {
        let table = member_table(&target.scope, view, false, Style::List(format));
        self.console.write(&table)
    }

    pub(crate) fn print(&mut self, line: impl AsRef<str>) -> Result<(), Failure> {
        self.console.print(line.as_ref())
    }

    pub(crate) fn warn(&mut self, text: impl AsRef<str>) {
        self.console.warn(text.as_ref());
    }

    /// Returns the value of an option, or else asks for it. With `--force`, the default applies without a question.
    pub(crate) async fn option_or_prompt(
        &mut self,
        option: &str,
        question: &str,
        default: &str,
    ) -> Result<String, Failure> {
        match self.options.text(option) {
            Some(given) => Ok(given.to_owned()),
            None if self.options.is_set("force") => Ok(default.to_owned()),
            None => self.console.prompt(question, Some(default)).await,
        }
    }

    /// Like [`Context::confirmed`], and fails with `refusal` if the operator declines.
    pub(crate) async fn confirm(&mut self, question: &str, refusal: &str) -> Result<(), Failure> {
        match self.confirmed(question).await? {
            true => Ok(()),
            false => Err(Failure::refused(refusal)),
        }
    }

    /// Asks for confirmation, unless `--force` is given.
    pub(crate) async fn confirmed(&mut self, question: &str) -> Result<bool, Failure> {
        let is_confirmed = self.options.is_set("force") || self.console.confirm(question).await?;
        if !is_confirmed {
            self.fail_if_strict("the change was not confirmed");
        }
        Ok(is_confirmed)
    }
}

/// Returns the advice for a host without the packaged file. It names Patroni's files, because a command must not guess among clusters.
fn advice_without_file(patroni: &Path) -> String {
    let entries = std::fs::read_dir(patroni).into_iter().flatten().flatten();
    let mut files: Vec<_> = entries
        .map(|entry| entry.path().display().to_string())
        // Debian's `dcs.yml` is only a part of a template.
        .filter(|path| path.ends_with(".yml") && !path.ends_with("/dcs.yml"))
        .collect();
    files.sort();
    let remedy = match files.as_slice() {
        [] => "Run the command on a member, or name a file with -c. `primacy init` creates a cluster, and `primacy demo` runs one to try".into(),
        [file] => format!(
            "Add `-c {file}`, or link Patroni's service and file to Primacy's names, as migrate.md in the manual describes"
        ),
        _ => format!("Name one of these files with -c: {}", files.join(", ")),
    };
    format!("this host has no configuration in {PACKAGED_FILE}. {remedy}")
}

/// Loads the configuration. A missing file is an error unless it is the default file.
pub(crate) fn load(
    named: Option<String>,
    variables: &BTreeMap<String, String>,
) -> Result<Map, Failure> {
    let path = named
        .clone()
        .map(PathBuf::from)
        .or_else(|| usual_path(variables));
    let readable = path.filter(|path| std::fs::File::open(path).is_ok());
    if let (None, Some(named)) = (&readable, named)
        && Some(PathBuf::from(&named)) != usual_path(variables)
    {
        refuse!(
            "Provided config file {named} not existing or no read rights. Check the -c/--config-file parameter"
        );
    }
    let environment = from_environment(variables.clone());
    match layers::load(readable.as_deref(), &environment) {
        Ok(Value::Object(tree)) => Ok(tree),
        Ok(_) | Err(ConfigError::Empty) => Ok(Map::new()),
        Err(error) => Err(error.into()),
    }
}

/// Loads the configuration if no file is named. `packaged` comes last, so it changes no command that works without it.
fn load_default(packaged: &Path, variables: &BTreeMap<String, String>) -> Result<Map, Failure> {
    let tree = load(None, variables)?;
    let mut stores = primacy_config::local::STORES.into_iter();
    if stores.any(|it| tree.contains_key(it)) || usual_path(variables).is_some_and(|it| it.exists())
    {
        return Ok(tree);
    }
    let name = packaged.display();
    match std::fs::File::open(packaged) {
        Ok(_) => load(Some(name.to_string()), variables),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(tree),
        Err(error) => refuse!(
            "cannot read {name}: {error}. Run the command as its owner, or name another file with -c"
        ),
    }
}

fn usual_path(variables: &BTreeMap<String, String>) -> Option<PathBuf> {
    let set = |name: &str| {
        variables
            .get(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let directory = set("XDG_CONFIG_HOME").or_else(|| Some(set("HOME")?.join(".config")))?;
    Some(directory.join("patroni").join("patronictl.yaml"))
}

/// Returns false if the log level in the environment is above WARNING.
fn warnings_wanted(variables: &BTreeMap<String, String>) -> bool {
    let level = ["PATRONI_LOG_LEVEL", "PATRONI_LOGLEVEL", "LOGLEVEL"]
        .iter()
        .find_map(|name| variables.get(*name));
    !level.is_some_and(|level| {
        matches!(
            level.to_uppercase().as_str(),
            "ERROR" | "CRITICAL" | "FATAL"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_patroni_are_named() {
        let directory = tempfile::tempdir().unwrap();
        let advice_with = |name: &str| {
            std::fs::write(directory.path().join(name), "").unwrap();
            advice_without_file(directory.path()).replace(directory.path().to_str().unwrap(), "")
        };
        assert!(advice_with("dcs.yml").contains("primacy init"));
        assert!(advice_with("config.yml.in").contains("primacy init"));
        assert!(advice_with("15-b.yml").contains("Add `-c /15-b.yml`"));
        assert!(advice_with("15-a.yml").ends_with("with -c: /15-a.yml, /15-b.yml"));
    }

    #[test]
    fn the_packaged_file_comes_last() {
        let directory = tempfile::tempdir().unwrap();
        let packaged = directory.path().join("primacy.yml");
        let scope = |more: &[(&str, &str)]| {
            let home = [("XDG_CONFIG_HOME", directory.path().to_str().unwrap())];
            let variables = home.iter().chain(more);
            let variables =
                variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            let tree = load_default(&packaged, &variables.collect()).unwrap();
            tree.get("scope")
                .and_then(Value::as_str)
                .unwrap_or("none")
                .to_owned()
        };
        assert_eq!(scope(&[]), "none");
        std::fs::write(&packaged, "{scope: packaged, etcd3: {host: h:1}}").unwrap();
        assert_eq!(scope(&[]), "packaged");
        assert_eq!(scope(&[("PATRONI_SCOPE", "variable")]), "variable");
        assert_eq!(scope(&[("PATRONI_CONSUL_HOST", "h:1")]), "none");
        assert_eq!(
            scope(&[(
                "PATRONI_CONFIGURATION",
                "{scope: whole, etcd3: {host: h:1}}"
            )]),
            "whole"
        );
        std::fs::create_dir(directory.path().join("patroni")).unwrap();
        std::fs::write(
            directory.path().join("patroni/patronictl.yaml"),
            "scope: own",
        )
        .unwrap();
        assert_eq!(scope(&[]), "own");
    }
}
