//! Looks for the files that the data and the configuration need on this host. All functions block.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use primacy_model::Profile;
use primacy_net::CertificateNames;
use rustix::fs::{Access, access};

use super::Catalog;
use super::settings::libraries;
use crate::{Settings, read_lossy};

/// A configured program that cannot be run, or a preloaded library that does not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissingFile {
    pub setting: &'static str,
    pub file: String,
}

/// Adds the state of each file to the profile. `used` are the libraries of functions, roles, and databases.
pub(super) fn add(
    settings: &Settings,
    catalog: &Catalog,
    used: &BTreeSet<String>,
    profile: &mut Profile,
) -> Vec<MissingFile> {
    let (data_dir, mut missing) = (&settings.data_dir, Vec::new());
    let mut record =
        |name: String, state: &str| drop(profile.resources.insert(name, state.to_owned()));
    let presence = |exists| if exists { "present" } else { "missing" };
    for name in used {
        record(
            format!("library {name}"),
            presence(has_library(catalog, data_dir, name)),
        );
    }
    for (name, oid) in &catalog.tablespaces {
        let directory = data_dir.join("pg_tblspc").join(oid);
        record(
            format!("the directory of tablespace {name}"),
            presence(directory.is_dir()),
        );
    }
    for setting in ["shared_preload_libraries", "session_preload_libraries"] {
        let absent =
            libraries(catalog.setting(setting)).filter(|it| !has_library(catalog, data_dir, it));
        missing.extend(absent.map(|it| MissingFile {
            setting,
            file: it.to_owned(),
        }));
    }
    if catalog.setting("archive_mode") != "off" {
        // The shell may know a program that is no file. Then it is missing on the leader too.
        let state = match program(catalog.setting("archive_command")) {
            Some(it) if can_run(&it, data_dir) => format!("`{}`", file_name(&it)),
            Some(it) => format!("`{}` (not found)", file_name(&it)),
            None => Profile::UNSET.to_owned(),
        };
        record("the program of archive_command".into(), &state);
    }
    let callbacks = &settings.callbacks;
    for (setting, command) in [
        ("pre_promote", &settings.pre_promote),
        ("before_stop", &settings.before_stop),
        ("callbacks.on_role_change", &callbacks.on_role_change),
        ("callbacks.on_start", &callbacks.on_start),
        ("callbacks.on_stop", &callbacks.on_stop),
        ("callbacks.on_restart", &callbacks.on_restart),
        ("callbacks.on_reload", &callbacks.on_reload),
    ] {
        let program = command.as_deref().and_then(program);
        record(
            format!("postgresql.{setting}"),
            program.as_ref().map_or(Profile::UNSET, |_| "set"),
        );
        let absent = program.filter(|it| !can_run(it, Path::new(".")));
        missing.extend(absent.map(|file| MissingFile { setting, file }));
    }
    if catalog.setting("ssl") == "on" {
        match CertificateNames::read(&data_dir.join(catalog.setting("ssl_cert_file"))) {
            Some(certificate) => {
                let issuer = if certificate.is_self_signed {
                    "self-signed"
                } else {
                    "signed by an authority"
                };
                record("PostgreSQL's certificate".into(), issuer);
                profile.certificate_names = Some(certificate.names);
            }
            None => record("PostgreSQL's certificate".into(), "unreadable"),
        }
    }
    let mappings = read_lossy(catalog.setting("ident_file")).unwrap_or_default();
    let lines = mappings.lines().filter_map(|it| it.split('#').next());
    let lines = lines.map(|it| it.split_whitespace().join(" "));
    profile.user_mappings = Some(lines.filter(|it| !it.is_empty()).collect());
    missing
}

/// Returns the program of a command. The variables before it and the arguments may contain secrets.
fn program(command: &str) -> Option<String> {
    let words = shell_words::split(command).ok()?;
    let is_plain = |word: &str| {
        word.chars()
            .all(|it| it.is_alphanumeric() || "/._-+ ".contains(it))
    };
    // After a variable whose value is computed, the next word may be a part of that value.
    let is_variable = |word: &str| word.contains('=') && !word.contains(['(', '`', '{']);
    let first = words.into_iter().find(|it| !is_variable(it))?;
    Some(if is_plain(&first) {
        first
    } else {
        "sh".to_owned()
    })
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn can_run(program: &str, working_directory: &Path) -> bool {
    let is_executable = |path: PathBuf| path.is_file() && access(&path, Access::EXEC_OK).is_ok();
    if program.contains('/') {
        return is_executable(working_directory.join(program));
    }
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    std::env::split_paths(&path).any(|it| is_executable(it.join(program)))
}

/// Searches as PostgreSQL does. From version 18 on, it also searches the path for a name that begins with `$libdir`.
fn has_library(catalog: &Catalog, data_dir: &Path, name: &str) -> bool {
    let exists = |path: &str| {
        let path = path.replacen("$libdir", &catalog.library_directory, 1);
        ["", ".so"]
            .iter()
            .any(|suffix| data_dir.join(format!("{path}{suffix}")).is_file())
    };
    let simple = name
        .strip_prefix("$libdir/")
        .filter(|_| catalog.major >= 18)
        .unwrap_or(name);
    let mut directories = catalog.setting("dynamic_library_path").split(':');
    exists(name) || !simple.contains('/') && directories.any(|it| exists(&format!("{it}/{simple}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_program_of_a_command_is_shown() {
        for (command, expected) in [
            (
                "KEY='a secret' /usr/bin/wal-g wal-push %p",
                Some("/usr/bin/wal-g"),
            ),
            ("KEY=$(decrypt secret) wal-g", Some("sh")),
            ("(cd /archive && cp %p .)", Some("sh")),
            (" ", None),
        ] {
            assert_eq!(program(command).as_deref(), expected, "{command}");
        }
    }
}
