//! A host's own invitation, and how far its set-up has come. Only root can read it, because a member's has the authorities' keys.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::adoption::Adopted;
use super::invitation::Invitation;
use super::layout::Layout;
use super::requirements;
use super::tuning::Sizes;
use crate::Failure;
use crate::cli::Options;
use crate::error::refuse;
use crate::host::Account;

/// Format 2 has an invitation of format 3.
const FORMAT: u32 = 2;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) format: u32,
    pub(super) stage: Stage,
    pub(super) name: String,
    pub(super) site: Option<String>,
    /// `None` if the agent finds the programs itself.
    pub(super) bin_dir: Option<PathBuf>,
    /// The `external_pid_file` of Debian's cluster for this data. Without it, `pg_dropcluster` would delete the data of the running server.
    pub(super) pid_file: Option<PathBuf>,
    /// The directory to which `pg_wal` links. A new copy of the data uses it again.
    pub(super) wal_dir: Option<String>,
    /// The parameters that this member sets lower than `init --tune` has.
    #[serde(default)]
    pub(super) own_sizes: Sizes,
    /// The options of `init` that the invitation does not show. `None` after `join`.
    pub(super) init: Option<Vec<String>>,
    /// Set on the host of `init --adopt`.
    pub(super) adopted: Option<Adopted>,
    /// The addresses from which this host has moved, until their vote has followed.
    #[serde(default)]
    pub(super) former_addresses: Vec<String>,
    /// The last `rekey` on this host has replaced the root that applications trust.
    #[serde(default)]
    pub(super) has_new_root: bool,
    /// The root of an adopted server's certificate before the present command. `rekey --compromised` must not take it for an operator's.
    #[serde(default)]
    pub(super) former_server_root: String,
    pub(super) invitation: Invitation,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Stage {
    /// No service has run. Only in this stage does `init` create a store.
    New,
    /// All files exist, except perhaps the configuration.
    Installed,
    /// The keys are new, and the old ones may still be in use.
    Rekeying,
    Finished,
}

impl Record {
    /// Returns the record of a host on which nothing is installed yet.
    pub(super) fn new(
        options: &Options,
        bin_dir: Option<PathBuf>,
        invitation: Invitation,
    ) -> Result<Self, Failure> {
        Ok(Record {
            format: FORMAT,
            stage: Stage::New,
            name: requirements::member_name(options)?,
            site: requirements::site(options)?,
            bin_dir,
            pid_file: None,
            wal_dir: None,
            own_sizes: Sizes::new(),
            init: None,
            adopted: None,
            former_addresses: Vec::new(),
            has_new_root: false,
            former_server_root: String::new(),
            invitation: Invitation {
                extended_keys: None,
                ..invitation
            },
        })
    }

    pub(super) fn read(layout: &Layout) -> Result<Option<Self>, Failure> {
        let path = path(layout);
        if !path.exists() {
            return Ok(None);
        }
        match serde_json::from_slice(&std::fs::read(&path).map_err(Failure::file("read", &path))?) {
            Ok(
                mut record @ Record {
                    format: 1..=FORMAT, ..
                },
            ) => {
                if let Some(inherited) = &record.invitation.cluster.adoption
                    && (record.stage == Stage::Finished || !inherited.server_root.is_empty())
                {
                    record.former_server_root.clone_from(&inherited.server_root);
                }
                Ok(Some(record))
            }
            _ => refuse!(
                "{} is damaged, or from a later release. Upgrade Primacy, or replace this host",
                path.display()
            ),
        }
    }

    /// Reads the record of a member that is set up.
    pub(super) fn of_member(layout: &Layout) -> Result<Self, Failure> {
        match Self::read(layout)? {
            Some(record) if record.stage > Stage::Installed => Ok(record),
            Some(_) => refuse!(
                "the set-up of this host is not finished. Run `primacy init` or `primacy join` again"
            ),
            None => refuse!(
                "{} does not exist. Run this command on a member that `primacy init` or `primacy join` has set up",
                path(layout).display()
            ),
        }
    }

    pub(super) fn save(&mut self, layout: &Layout, stage: Stage) -> Result<(), Failure> {
        self.stage = stage;
        // Release 0.3.0 can use the record for as long as the cluster needs nothing newer.
        self.format = if self.invitation.format() < 3 {
            1
        } else {
            FORMAT
        };
        Account::current()?.write(&path(layout), &serde_json::json!(self).to_string(), 0o600)
    }
}

fn path(layout: &Layout) -> PathBuf {
    layout.tls.join("setup.json")
}
