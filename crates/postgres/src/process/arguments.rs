//! The command line of the postmaster.

use std::ffi::{OsStr, OsString};

use crate::server::BootstrapFiles;
use crate::settings::{LocalAddress, Settings};

/// A parameter whose configured value is overridden: a standby needs at least its primary's value, or PostgreSQL refused the new one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaisedParameter {
    pub name: String,
    /// The value in effect, taken from the control file or from the last start.
    pub control: String,
    pub configured: String,
}

impl RaisedParameter {
    /// Returns the argument of `postgres` that sets the value in effect.
    pub(crate) fn argument(&self) -> String {
        format!("--{}={}", self.name, self.control)
    }
}

/// Returns the postmaster's arguments, followed by the paths that the agent relies on. Configuration files may name other paths, but the
/// command line takes precedence, even over `postgresql.auto.conf`.
///
/// The paths have the form `-c name=value`, because single-user mode repeats every `--name=value` of `postmaster.opts`, here and in
/// Patroni. In a copy of the data directory it would use the paths of the original.
pub(crate) fn arguments(
    settings: &Settings,
    raised: &[RaisedParameter],
    bootstrap: Option<BootstrapFiles>,
) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = vec!["-D".into(), settings.data_dir.clone().into()];
    arguments.push(config_file_argument(settings));
    for (name, value) in &settings.command_line {
        let control = raised.iter().find(|parameter| parameter.name == *name);
        let value = match control {
            Some(raised) => &raised.control,
            None if bootstrap.is_some_and(|files| files.hot_standby_off)
                && name == "hot_standby" =>
            {
                "off"
            }
            None => value,
        };
        arguments.push(format!("--{name}={value}").into());
    }
    for parameter in raised {
        let given = |(name, _): &(String, String)| *name == parameter.name;
        if !settings.command_line.iter().any(given) {
            arguments.push(parameter.argument().into());
        }
    }
    let mut place = |name: &str, path: &OsStr| {
        let mut setting = OsString::from(format!("{name}="));
        setting.push(path);
        arguments.extend(["-c".into(), setting]);
    };
    place("data_directory", settings.data_dir.as_os_str());
    for (name, file, lines) in [
        ("hba_file", "pg_hba.conf", &settings.pg_hba),
        ("ident_file", "pg_ident.conf", &settings.pg_ident),
    ] {
        let configured = settings.parameters.get(name);
        match configured.filter(|_| bootstrap.is_none()) {
            Some(path) => place(name, OsStr::new(path)),
            // If no lines are configured, the operator controls the content and the location of the file.
            None if lines.is_empty() && bootstrap.is_none() => {}
            None => place(name, settings.config_dir.join(file).as_os_str()),
        }
    }
    let by_socket = [&settings.local, &settings.local_replication]
        .iter()
        .any(|address| matches!(address, LocalAddress::Unix(_)));
    if let Some(directories) = settings
        .parameters
        .get("unix_socket_directories")
        .filter(|_| by_socket)
    {
        place("unix_socket_directories", OsStr::new(directories));
    }
    arguments
}

pub(crate) fn config_file_argument(settings: &Settings) -> OsString {
    format!("--config-file={}", settings.config_file().display()).into()
}
