//! The addresses that a host has learned. They are saved, so that it finds the store after all its configured partners were replaced.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::RaftConfig;
use crate::config::canonical;
use crate::core::Core;
use crate::disk::file_name;

const FORMAT: u32 = 1;

/// Time between two comparisons with the file. The members exchange their addresses equally often.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time for which a silent caller is remembered. If it returns later, it calls again.
pub(crate) const CALLER_MAX_AGE: Duration = Duration::from_secs(3600);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contacts {
    pub(crate) group: Option<String>,
    pub(crate) members: BTreeSet<String>,
    /// The hosts that have called this one. Any of them may get the votes, or replace the group, while this host is away.
    pub(crate) callers: BTreeSet<String>,
    /// The registered hosts, as of this host's last time as the leader of the store. Unlike `callers`, they omit forgotten hosts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) registered: Option<BTreeSet<String>>,
    /// The hosts that a recovery has given up: see [`crate::given_up::call_lost_hosts`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) lost: BTreeSet<String>,
}

#[derive(Serialize, Deserialize)]
struct Saved {
    format: u32,
    configured: Vec<String>,
    contacts: Contacts,
}

impl Contacts {
    /// A file that cannot be used counts as empty. Blocks.
    pub(crate) fn read(config: &RaftConfig) -> Self {
        let read = || serde_json::from_slice::<Saved>(&std::fs::read(path(config)?).ok()?).ok();
        // With other partners, the operator may want a new store.
        let applies = |it: &Saved| {
            it.format == FORMAT && (!config.create || it.configured == config.members())
        };
        read()
            .filter(applies)
            .map(|it| it.contacts)
            .unwrap_or_default()
    }

    /// Returns the hosts that belong to the cluster, as far as this host knows.
    pub(crate) fn hosts(&self) -> BTreeSet<String> {
        self.registered.as_ref().unwrap_or(&self.callers).clone()
    }

    pub(crate) fn addresses(&self) -> BTreeSet<String> {
        &self.members | &self.callers
    }
}

/// Saves each change of `saved`. A hung disk delays only this task.
///
/// A deleted file returns with the next change, or after the next start. That start then needs one of the configured partners, or of the
/// members in the store's own file.
pub(crate) async fn keep(core: Arc<Core>, config: RaftConfig, mut saved: Contacts) {
    let Some(path) = path(&config) else { return };
    let saving = async {
        loop {
            tokio::time::sleep(SAVE_INTERVAL).await;
            let contacts = core.learned.lock().clone();
            if contacts == saved {
                continue;
            }
            let (target, content) = (
                path.clone(),
                Saved {
                    format: FORMAT,
                    configured: config.members(),
                    contacts: contacts.clone(),
                },
            );
            match spawn_blocking(move || write(&target, &content)).await {
                Ok(Err(error)) => core.problems.report(
                    "contacts",
                    format!("raft: cannot write {}: {error}", path.display()),
                ),
                _ => saved = contacts,
            }
        }
    };
    core.stop.run_until_cancelled(saving).await;
}

fn path(config: &RaftConfig) -> Option<PathBuf> {
    let name = file_name(&canonical(config.self_addr.as_ref()?));
    Some(config.data_dir.join(name).with_extension("contacts"))
}

/// The umask decides who may read the file.
fn write(path: &Path, content: &Saved) -> std::io::Result<()> {
    let file = tempfile::Builder::new()
        .suffix(".new")
        .permissions(Permissions::from_mode(0o666))
        .tempfile_in(path.parent().unwrap_or(path))?;
    serde_json::to_writer(&file, content)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}
