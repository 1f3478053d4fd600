//! Remembers the members in a file, so that a router can start after all those in `router.members` were replaced.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::Router;
use crate::routes::State;

const FORMAT: u32 = 1;

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Memory {
    format: u32,
    /// The value of `router.members`. With another one, the operator may mean another cluster.
    configured: Vec<String>,
    pub(super) scope: String,
    pub(super) members: Vec<String>,
}

impl Memory {
    /// The file is only a cache, so one that cannot be used counts as empty. Blocks.
    ///
    /// With a CA of the cluster's own, no other cluster can respond. The file then outlasts a new list, which each `join` may write.
    pub(super) fn read(path: &Path, configured: &[String], has_own_authority: bool) -> Self {
        let memory = std::fs::read(path)
            .ok()
            .and_then(|bytes| serde_json::from_slice::<Self>(&bytes).ok());
        memory
            .filter(|it| it.format == FORMAT && (has_own_authority || it.configured == configured))
            .unwrap_or_default()
    }

    /// Writes the file after each change of the members. It never returns.
    pub(super) async fn keep(mut self, router: &Router, path: PathBuf) {
        let urls = |state: &State| {
            state
                .directory
                .members
                .values()
                .filter_map(|it| it.api_url.clone())
                .collect::<Vec<_>>()
        };
        loop {
            router
                .routes
                .wait_until(|state| state.primary.is_some() && urls(state) != self.members)
                .await;
            self = router.routes.read(|state| Self {
                format: FORMAT,
                configured: router.config.members.clone(),
                scope: state.directory.scope.clone().unwrap_or_default(),
                members: urls(state),
            });
            let (memory, path) = (self.clone(), path.clone());
            let write = move || {
                if let Err(error) = memory.write(&path) {
                    tracing::warn!(
                        "cannot remember the members in {} (router.members_file): {error}",
                        path.display()
                    );
                }
            };
            let _ = tokio::task::spawn_blocking(write).await;
        }
    }

    /// The umask decides who may read the file.
    fn write(&self, path: &Path) -> std::io::Result<()> {
        let file = tempfile::Builder::new()
            .suffix(".new")
            .permissions(Permissions::from_mode(0o666))
            .tempfile_in(path.parent().unwrap_or(path))?;
        serde_json::to_writer(&file, self)?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        Ok(())
    }
}
