//! `init --restore`: the data and the settings of a new cluster come from a backup.
//!
//! The command replays the copy, so that it can show the progress and the errors. The agent's custom bootstrap then only moves it into
//! place, and creates the roles.

use primacy_config::Map;
use primacy_postgres::backup::{ReplayState, Repository, RestoredCopy};
use primacy_postgres::is_recovery_guc;
use serde_json::{Value, json};

use super::layout::Layout;
use super::record::Record;
use super::requirements;
use crate::Failure;
use crate::context::Context;
use crate::host::cached_settings;
use crate::procedures::restore::preparation::{Preparation, Wanted};
use crate::procedures::steps::{Probe, Progress};

pub(super) fn copy(layout: &Layout, record: &Record) -> RestoredCopy {
    RestoredCopy {
        directory: layout
            .data(&record.invitation.cluster)
            .with_added_extension("restore"),
    }
}

/// Chooses the backup, and gives the record its major version.
pub(super) async fn plan(
    context: &Context,
    layout: &Layout,
    record: &mut Record,
    wanted: Wanted,
) -> Result<Preparation, Failure> {
    let _owner = layout.account.assume()?;
    let repository = Repository::new(&record.invitation.cluster.scope, "");
    let plan = wanted.plan(&repository, None).await?;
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
    };
    preparation.make_room().await?;
    Ok(preparation)
}

pub(super) async fn replay(context: &Context, preparation: &Preparation) -> Result<(), Failure> {
    let progress = Progress::of(context);
    preparation
        .guard(context, async {
            let mut server = preparation.replay(&progress, "promote", None).await?;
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
            Ok(preparation.copy.alter(
                |it| is_recovery_guc(it) || it.starts_with("archive_") || it.starts_with("ssl"),
                &[],
            )?)
        })
        .await
}

/// Returns the section `bootstrap`, and the cluster's settings in the backup.
pub(super) fn bootstrap(layout: &Layout, record: &Record) -> (Value, Map) {
    let (copy, data) = (
        copy(layout, record).data(),
        layout.data(&record.invitation.cluster),
    );
    let command = shell_words::join(["mv", "-T", &copy.to_string_lossy(), &data.to_string_lossy()]);
    (
        json!({"method": "restored", "restored": {"command": command, "no_params": true}}),
        cached_settings(&copy),
    )
}
