//! `init --restore`: the data and the settings of a new cluster come from a backup.
//!
//! The command replays the copy, so that it can show the progress and the errors. The agent's custom bootstrap then only moves it into
//! place, and creates the roles. If the first start fails, the agent renames the data to `DATA.failed`, and the next bootstrap takes that.

use std::fs;
use std::path::Path;

use primacy_client::escape;
use primacy_config::{Map, yaml};
use primacy_postgres::backup::{ReplayState, Repository, RestoredCopy};
use primacy_postgres::{is_recovery_guc, replace_file};
use serde_json::{Value, json};

use super::layout::Layout;
use super::record::Record;
use super::requirements;
use super::side_effects::{self, IsolatedServer};
use crate::Failure;
use crate::context::Context;
use crate::host::cached_settings;
use crate::procedures::restore::preparation::Preparation;
use crate::procedures::restore::wanted::Wanted;
use crate::procedures::steps::{Probe, Progress};

/// Shows that the copy is complete. It stays in the copy's directory when the agent takes the data.
const READY: &str = "ready";

/// The settings that the copy has not inherited, as input for `edit-config --apply`. The file is beside the data directory.
const DROPPED: &str = "dropped-settings.yml";

/// The custom bootstrap. Its arguments are the copy's directory and the data directory. A failed bootstrap also renames the tablespaces.
const BOOTSTRAP: &str = r#"set -e; from=$1/data; [ -e "$from" ] || from=$2.failed
[ -e "$1/ready" ] && [ -e "$from/PG_VERSION" ] || { echo 'there is no restored data: run primacy init again' >&2; exit 1; }
for it in "$from"/pg_tblspc/*/*.failed; do [ ! -e "$it" ] || mv -T "$it" "${it%.failed}"; done
mv -T "$from" "$2""#;

pub(super) fn copy(layout: &Layout, record: &Record) -> RestoredCopy {
    RestoredCopy {
        directory: layout
            .data(&record.invitation.cluster)
            .with_added_extension("restore"),
    }
}

/// Returns whether an earlier run has restored the data, and it still exists.
pub(super) fn has_data(layout: &Layout, record: &Record) -> bool {
    let (copy, data) = (
        copy(layout, record),
        layout.data(&record.invitation.cluster),
    );
    let exists = |it: &Path| it.join("PG_VERSION").exists();
    exists(&data)
        || copy.directory.join(READY).exists()
            && (exists(&copy.data()) || exists(&data.with_added_extension("failed")))
}

/// Chooses the backup, and gives the record its major version.
pub(super) async fn plan(
    context: &Context,
    layout: &Layout,
    record: &mut Record,
    wanted: &Wanted,
) -> Result<Preparation, Failure> {
    let _owner = layout.account.assume()?;
    let stanza = (context.options.text("stanza")).unwrap_or(&record.invitation.cluster.scope);
    let repository = Repository::new(stanza, "");
    let plan = wanted
        .plan(
            &repository,
            None,
            &Default::default(),
            &Progress::of(context),
        )
        .await?;
    let (programs, major, bin_dir) =
        requirements::programs(&context.options, Some(plan.backup.major)).await?;
    // Without data, the agent would choose the newest version.
    record.bin_dir = programs
        .bin_dir
        .clone()
        .filter(|_| major != record.invitation.major || record.bin_dir.is_some())
        .or(bin_dir);
    record.invitation.major = major;
    let preparation = Preparation {
        repository,
        plan,
        programs,
        copy: copy(layout, record),
        damage: Default::default(),
    };
    preparation.make_room().await?;
    Ok(preparation)
}

pub(super) async fn replay(context: &Context, preparation: &Preparation) -> Result<(), Failure> {
    let progress = Progress::of(context);
    preparation
        .guard(context, async {
            let (copy, ready) = (&preparation.copy, preparation.copy.directory.join(READY));
            if ready.exists() {
                fs::remove_file(&ready).map_err(Failure::file("delete", &ready))?;
            }
            let mut server = preparation.replay(&progress, "promote", None).await?;
            let isolated = IsolatedServer {
                socket_directory: server.socket_directory(),
            };
            let commands = isolated.disable_workers().await?;
            let parameters = isolated.override_archive(&copy.data()).await?;
            server.stop();
            progress
                .wait(None, async || {
                    Ok(Probe::ready_if(
                        server.state()? == ReplayState::Stopped,
                        "PostgreSQL is writing its checkpoint",
                    ))
                })
                .await?;
            // `ALTER SYSTEM` would take precedence over the new cluster's settings.
            copy.alter(
                |it| is_recovery_guc(it) || it.starts_with("archive_") || it.starts_with("ssl"),
                &[],
            )?;
            provide_settings(&copy.data(), &progress)?;
            drop_hooks(copy, commands, &parameters, &progress)?;
            replace_file(&ready, b"", 0o600).map_err(Failure::file("write", &ready))
        })
        .await
}

/// Removes the side effects from the cluster's settings in the copy, which an agent also uses before it has read the store. Lists them with
/// the overridden `parameters`, and with the `commands` that enable what was disabled in the databases.
fn drop_hooks(
    copy: &RestoredCopy,
    mut commands: Vec<String>,
    parameters: &[String],
    progress: &Progress,
) -> Result<(), Failure> {
    let write = |path: &Path, text: String| {
        replace_file(path, text.as_bytes(), 0o600).map_err(Failure::file("write", path))
    };
    let mut settings = cached_settings(&copy.data());
    if !settings.is_empty() {
        side_effects::detach(&mut settings);
        let (names, hooks) = side_effects::take_hooks(&mut settings);
        if !names.is_empty() {
            let path = copy.directory.with_file_name(DROPPED);
            write(&path, yaml::to_block(&hooks, yaml::KeyOrder::Sorted))?;
            let path = shell_words::quote(&path.to_string_lossy()).into_owned();
            commands.push(format!(
                "primacy edit-config --apply {path}    # {}",
                names.join(", ")
            ));
        }
        let cache = copy.data().join("patroni.dynamic.json");
        write(&cache, Value::from(settings).to_string())?;
    }
    let resets = parameters.iter().map(|it| format!(", {it}"));
    progress.step(format!(
        "The new cluster inherits nothing that acts outside it, such as the backup's archive_command{}.",
        String::from_iter(resets)
    ));
    if !commands.is_empty() {
        progress.step(
            "The following is turned off. If the new cluster replaces the original one, and that one has stopped, run on this host:",
        );
    }
    for command in commands {
        progress.step(format!("    {}", escape::line(&command)));
    }
    Ok(())
}

/// Creates the files that a backup lacks if the server kept them elsewhere, as Debian's do. Otherwise the agent would use Patroni's
/// copies of them, which name the directories of the old host.
fn provide_settings(data: &Path, progress: &Progress) -> Result<(), Failure> {
    if data.join("postgresql.conf").exists() {
        return Ok(());
    }
    for path in ["postgresql.base.conf", "postgresql.conf"].map(|it| data.join(it)) {
        if !path.exists() {
            replace_file(&path, b"", 0o600).map_err(Failure::file("write", &path))?;
        }
    }
    progress.step(
        "The backup has no postgresql.conf, so its settings are lost: max_connections, timezone, work_mem, shared_preload_libraries, and \
         all others. Only those of ALTER SYSTEM, Patroni, and Primacy return. Set the rest with `primacy edit-config -p NAME=VALUE`.",
    );
    Ok(())
}

/// Returns the section `bootstrap`, and the cluster's settings in the backup.
pub(super) fn bootstrap(layout: &Layout, record: &Record) -> (Value, Map) {
    let (copy, data) = (
        copy(layout, record),
        layout.data(&record.invitation.cluster),
    );
    let (directory, script) = (
        copy.directory.to_string_lossy(),
        BOOTSTRAP.replace('\n', "; "),
    );
    let command = shell_words::join([
        "sh",
        "-c",
        &script,
        "restored",
        &directory,
        &data.to_string_lossy(),
    ]);
    (
        json!({"method": "restored", "restored": {"command": command, "no_params": true}}),
        cached_settings(&copy.data()),
    )
}
