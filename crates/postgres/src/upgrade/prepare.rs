//! Prepares an upgrade while the server runs, so that the outage is short.

use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::carry;
use super::consequences::Dependents;
use super::scratch::{Sandbox, end_processes};
use super::{UpgradeMarker, UpgradePlan, UpgradeStep, limited};
use crate::config::files;
use crate::data::directories::remove_tree;
use crate::{ControlFile, Error, OperationLimit, Server};

/// The first major version whose logical slots and subscriptions pg_upgrade migrates.
pub(super) const MIGRATES_LOGICAL_REPLICATION: u32 = 17;
/// The first major version whose initdb enables checksums by default.
const DEFAULT_CHECKSUMS: u32 = 18;

/// The facts about the old cluster that are needed after its server has stopped.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Source {
    /// The role with OID 10.
    pub(super) install_user: String,
    pub(super) archives: bool,
    pub(super) logical_slots: Vec<LogicalSlot>,
    /// The cluster has something for [`super::carry`].
    #[serde(default)]
    pub(super) needs_carrying: bool,
    #[serde(default)]
    pub(super) has_subscriptions: bool,
    /// Only the leader looks for them.
    #[serde(default)]
    pub(super) dependents: Dependents,
    /// The options of initdb for a compatible cluster, except for checksums.
    initdb_options: Vec<String>,
    checksums: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogicalSlot {
    pub(super) slot_name: String,
    pub(super) plugin: String,
    pub(super) database: String,
    pub(super) active: bool,
    /// Absent before version 14.
    #[serde(default)]
    pub(super) two_phase: bool,
}

impl Server {
    /// Writes the marker and runs a checkpoint. The leader also creates the new cluster.
    pub async fn prepare_upgrade(
        &self,
        plan: &UpgradePlan,
        is_leader: bool,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let (target, _) = self
            .with_programs(&plan.target, plan.to, until.deadline)
            .await?;
        let (mut marker, control) = self.begin_upgrade(plan, until).await?;
        match marker.step {
            UpgradeStep::Preparing => {}
            UpgradeStep::Prepared => return Ok(()),
            _ => return Err(marker.refuse("prepare the upgrade")),
        }
        if is_leader {
            let mut source = self.upgrade_source(&control, until).await?;
            source.dependents = self.dependents(&plan.member_slots, until.deadline).await?;
            let new = self.upgrade_files("preparing the upgrade", until, |layout, _| {
                Ok(layout.new.clone())
            });
            let new = new.await?;
            end_processes(&new).await?;
            self.upgrade_files("preparing the upgrade", until, |layout, _| {
                remove_tree(&layout.new)
            })
            .await?;
            let sandbox = Sandbox::new(&new, &source.install_user)?;
            source
                .initdb(&sandbox, &target, plan.to, &new, until)
                .await?;
            marker.source = Some(source);
        }
        limited("the checkpoint", until, self.checkpoint(until.deadline)).await?;
        self.upgrade_files("preparing the upgrade", until, move |layout, _| {
            marker.save(layout, UpgradeStep::Prepared)
        })
        .await
    }

    /// Returns the marker, which it writes if it is missing, and the old control file.
    pub(super) async fn begin_upgrade(
        &self,
        plan: &UpgradePlan,
        until: &OperationLimit,
    ) -> Result<(UpgradeMarker, ControlFile), Error> {
        let control = self.control_file(until.deadline).await?;
        let from = self.data_version(until.deadline).await?;
        let from = from.filter(|from| *from < plan.to);
        let Some((from, identifier)) = from.zip(control.data.system_identifier.clone()) else {
            return Err(Error::NotPossible(format!(
                "{} has no cluster that is older than PostgreSQL {}",
                self.settings().data_dir.display(),
                plan.to
            )));
        };
        let (id, versions) = (plan.id.clone(), (from, plan.to));
        let begin = self.upgrade_files("beginning the upgrade", until, move |layout, _| {
            UpgradeMarker::begin(layout, &id, versions, identifier)
        });
        Ok((begin.await?, control))
    }

    /// Queries the running server.
    pub(super) async fn upgrade_source(
        &self,
        control: &ControlFile,
        until: &OperationLimit,
    ) -> Result<Source, Error> {
        // Whole rows are selected, because their columns depend on the version.
        let sql = "SELECT json_build_object(\
                   'user', (SELECT rolname FROM pg_roles WHERE oid = 10), \
                   'archives', current_setting('archive_mode') <> 'off', \
                   'subscribes', EXISTS (SELECT FROM pg_subscription), \
                   'slots', (SELECT coalesce(json_agg(s), '[]') FROM pg_replication_slots s \
                             WHERE slot_type = 'logical' AND NOT temporary), \
                   'encoding', pg_encoding_to_char(encoding), 'template', to_json(d)) \
                   FROM pg_database d WHERE datname = 'template0'";
        let connection = self.connect(until.deadline).await?;
        let json = connection.value(sql, until.deadline).await?;
        let invalid = |error| {
            Error::NotPossible(format!(
                "cannot describe the cluster and its template0: {error}"
            ))
        };
        let facts: Value = serde_json::from_str(&json.unwrap_or_default()).map_err(invalid)?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let template = &facts["template"];
        let segment = control.fields.get("Bytes per WAL segment");
        let segment = segment.and_then(|bytes| bytes.parse::<u64>().ok());
        let mut options = vec![
            format!("--username={}", text(&facts["user"])),
            format!("--encoding={}", text(&facts["encoding"])),
            format!("--lc-collate={}", text(&template["datcollate"])),
            format!("--lc-ctype={}", text(&template["datctype"])),
        ];
        options.extend(segment.map(|bytes| format!("--wal-segsize={}", bytes >> 20)));
        let locale = text(&template["daticulocale"]) + &text(&template["datlocale"]);
        let provider = match template["datlocprovider"].as_str() {
            Some("i") => Some("icu"),
            Some("b") => Some("builtin"),
            _ => None,
        };
        if let Some(provider) = provider {
            options.push(format!("--locale-provider={provider}"));
            options.push(format!("--{provider}-locale={locale}"));
        }
        options.extend(
            template["daticurules"]
                .as_str()
                .map(|rules| format!("--icu-rules={rules}")),
        );
        let mode = self.in_data_dir("reading the data directory", until.deadline, |data_dir| {
            Ok(files::data_file_mode(data_dir))
        });
        if mode.await? == 0o640 {
            options.push("--allow-group-access".into());
        }
        let checksums = control.fields.get("Data page checksum version");
        Ok(Source {
            install_user: text(&facts["user"]),
            archives: facts["archives"] == true,
            logical_slots: serde_json::from_value(facts["slots"].clone()).map_err(invalid)?,
            needs_carrying: !connection
                .query(carry::STATEMENTS, until.deadline)
                .await?
                .is_empty(),
            has_subscriptions: facts["subscribes"] == true,
            dependents: Dependents::default(),
            initdb_options: options,
            checksums: checksums.is_some_and(|version| version != "0"),
        })
    }
}

impl Source {
    /// Creates an empty cluster that pg_upgrade accepts as compatible. It has no configuration files: each member keeps its own.
    pub(super) async fn initdb(
        &self,
        sandbox: &Sandbox,
        programs: &Server,
        major: u32,
        directory: &Path,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let checksums = match self.checksums {
            true => Some("--data-checksums"),
            false => (major >= DEFAULT_CHECKSUMS).then_some("--no-data-checksums"),
        };
        let run = sandbox.run(programs.settings().binary("initdb"));
        let run = run
            .args(["--no-sync", "--auth=reject"])
            .args(&self.initdb_options);
        run.args(checksums).arg(directory).success(until).await?;
        let directory = directory.to_owned();
        let remove = move || {
            let names = [
                "postgresql.conf",
                "postgresql.auto.conf",
                "pg_hba.conf",
                "pg_ident.conf",
                "pg_hosts.conf",
            ];
            names
                .iter()
                .try_for_each(|name| files::remove(&directory.join(name)))
        };
        programs
            .disk("preparing a new cluster", until.deadline, remove)
            .await
    }
}
