//! Takes over a standby that exists on a joining host, so that its data needs no new copy.
//!
//! The standby gets the configuration files that a copy would have. Its agent then treats it as any stopped member, and compares its WAL
//! with the leader's. Data that has last run as a primary is refused, because it may have commits of its own.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use primacy_client::escape;
use primacy_client::global_config;
use primacy_model::{Cluster, slot_name};
use primacy_postgres::backup::run;
use primacy_postgres::{Server, Settings, last_config_file};
use tokio::process::Command;
use tokio::time::Instant;

use super::adoption::keep_original;
use super::layout::Layout;
use super::record::Record;
use super::trial::Trial;
use crate::Failure;
use crate::error::refuse;
use crate::host::{AGENT_TIMEOUT, Account, value};
use crate::procedures::steps::Progress;

/// The configuration files that a copy gets from the leader.
const COPIED: [&str; 2] = ["postgresql.base.conf", "postgresql.auto.conf"];
/// The configuration files that the agent writes.
const GENERATED: [&str; 3] = ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"];

pub(super) fn exists(data: &Path) -> bool {
    ["global/pg_control", "standby.signal"]
        .iter()
        .all(|it| data.join(it).exists())
}

pub(super) struct Standby {
    settings: Settings,
    /// The slot from which it has streamed, or an empty text.
    slot: String,
}

impl Standby {
    /// Fails unless the data is a standby of this cluster that can become a member now. Changes nothing.
    pub(super) async fn examine(
        layout: &Layout,
        data: &Path,
        programs: &Settings,
        cluster: &Cluster,
    ) -> Result<Self, Failure> {
        let (path, user) = (data.display(), layout.account.name());
        if !Account::owner_of(data).is_ok_and(|it| it.name() == user) {
            refuse!(
                "the standby in {path} does not belong to {user}. Stop it, and change its owner"
            );
        }
        let _owner = layout.account.assume()?;
        let settings = Settings {
            bin_dir: programs.bin_dir.clone(),
            ..Settings::new("", "", data)
        };
        let server = Server::new(settings.clone());
        let control = server
            .control_file(Instant::now() + AGENT_TIMEOUT)
            .await?
            .data;
        if control.system_identifier.as_ref() != cluster.initialize.system_identifier() {
            refuse!(
                "{path} is not empty: it has a standby with another system identifier than this cluster. Move it away if its data is not needed"
            );
        }
        // A base backup has the control file of its source.
        if control.state.is_a_primarys() && !data.join("backup_label").exists() {
            refuse!(
                "{path} is not empty: its server has last run as a primary, and may have commits of its own. Move it away if its data is not needed"
            );
        }
        if cluster.leader_member().is_none() || global_config(cluster).pause {
            refuse!(
                "the standby in {path} can join only while the cluster has a leader, and is not paused. `primacy list` on a member shows both"
            );
        }
        let timeline = control
            .checkpoint_timeline
            .max(control.min_recovery_timeline);
        let leaders = cluster.leader_member().and_then(|it| it.data.timeline);
        if leaders.is_some() && timeline > leaders {
            refuse!(
                "{path} is not empty: its server has a later timeline than the leader, and may have commits of its own. Move it away if its data is not needed"
            );
        }
        if !["", "0"].contains(
            &setting(&settings, "recovery_min_apply_delay")
                .await
                .as_str(),
        ) {
            refuse!(
                "the standby in {path} has recovery_min_apply_delay, and would replay all WAL at once as a member. Reset that setting first"
            );
        }
        Ok(Standby {
            slot: setting(&settings, "primary_slot_name").await,
            settings,
        })
    }

    /// Stops the standby, and replaces its settings. Its service must be disabled. An interrupted call can be repeated.
    pub(super) async fn take_over(
        self,
        progress: &Progress,
        layout: &Layout,
        record: &Record,
        trial: &Trial,
    ) -> Result<(), Failure> {
        let (data, owner) = (&self.settings.data_dir, &layout.account);
        let leader = trial.leader_session().await?;
        let mut files = Vec::new();
        for name in COPIED {
            // The files may have any encoding.
            let query = format!("SELECT encode(pg_read_binary_file('{name}'), 'hex')");
            let digits = value(&leader, &query).await?;
            let byte = |at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
            files.push((
                name,
                Vec::from_iter((0..digits.len()).step_by(2).filter_map(byte)),
            ));
        }
        progress.step(format!(
            "Taking over the standby in {}, without a new copy. It stops now, and its agent starts it with the leader's settings.",
            data.display()
        ));
        progress.step(format!(
            "If the leader no longer has the WAL that it needs, it cannot stream, and may lack the cluster's roles. Then run `primacy reinit {} {}`.",
            record.invitation.cluster.scope, record.name
        ));
        if !self.slot.is_empty() && self.slot != slot_name(&record.name) {
            progress.step(escape::line(&format!(
                "Its former slot will retain WAL. When this member streams, run on its former upstream: SELECT pg_drop_replication_slot('{}')",
                self.slot
            )));
        }
        let _owner = owner.assume()?;
        let server = Server::new(self.settings.clone());
        if server
            .process(Instant::now() + AGENT_TIMEOUT)
            .await?
            .is_alive()
        {
            let mut command = Command::new(self.settings.binary("pg_ctl"));
            command.args(["stop", "--mode=fast", "-D"]).arg(data);
            run(command).await.map_err(|error| {
                Failure::refused(format!(
                    "{error}. When the standby has stopped, run the command again"
                ))
            })?;
        }
        for name in COPIED.iter().chain(&GENERATED) {
            keep_original(owner, &data.join(name))?;
        }
        // With group access, the backups may run as another user.
        let mode = data.metadata().map_err(Failure::file("read", data))?.mode() & 0o640;
        (files.iter()).try_for_each(|(name, content)| owner.write(&data.join(name), content, mode))
    }
}

/// Returns a value from the standby's own files, or an empty text if they are gone.
async fn setting(settings: &Settings, name: &str) -> String {
    let file = last_config_file(&settings.data_dir).unwrap_or_else(|| settings.config_file());
    let mut command = Command::new(settings.binary("postgres"));
    command.args(["-C", name, "-D"]).arg(&settings.data_dir);
    command.arg(format!("--config-file={}", file.display()));
    run(command)
        .await
        .map(|(value, _)| value.trim().to_owned())
        .unwrap_or_default()
}
