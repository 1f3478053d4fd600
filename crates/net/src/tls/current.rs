//! Reloads a client's certificates when their files change.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use super::{TlsClient, TlsClientOptions, TlsError};

/// Maximum time that a connection waits for a reload if previous certificates exist. The leader renews its lease over such connections, and
/// must not lose it because of a hung disk.
const CERT_RELOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// A TLS client that is reloaded when its files change.
pub(crate) struct CurrentTls {
    options: TlsClientOptions,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    good: Option<Loaded>,
    /// The reload in progress. There is at most one, so that a hung disk blocks only one thread.
    reload: Option<(Instant, JoinHandle<Result<Loaded, TlsError>>)>,
    /// The last problem that was logged.
    problem: Option<String>,
}

#[derive(Clone)]
struct Loaded {
    client: TlsClient,
    files: Vec<Option<Identity>>,
}

impl CurrentTls {
    /// Reads nothing yet.
    pub(crate) fn new(options: TlsClientOptions) -> Self {
        CurrentTls {
            options,
            state: Mutex::default(),
        }
    }

    /// Returns the client for a new connection. If the files are unusable, for example halfway through a renewal, logs a warning and
    /// returns the last good client. The next call checks again. Cancel safe.
    ///
    /// # Errors
    /// The files are unusable, and there is no previous client.
    pub(crate) async fn get(&self) -> Result<TlsClient, TlsError> {
        let mut state = self.state.lock().await;
        let State {
            good,
            reload,
            problem,
        } = &mut *state;
        let (since, reloading) = reload.get_or_insert_with(|| {
            let (options, known) = (self.options.clone(), good.clone());
            let reload = tokio::task::spawn_blocking(move || load_if_changed(&options, known));
            (Instant::now(), reload)
        });
        let found = match good {
            None => Ok(reloading.await),
            Some(_) => timeout_at(*since + CERT_RELOAD_TIMEOUT, reloading).await,
        };
        if found.is_ok() {
            *reload = None;
        }
        let found = match found {
            Ok(Ok(found)) => found,
            Ok(Err(panic)) => Err(TlsError::Settings(panic.to_string())),
            Err(_) => Err(TlsError::Settings("reading them takes too long".into())),
        };
        match (found, &*good) {
            (Ok(now), _) => {
                *problem = None;
                Ok(good.insert(now).client.clone())
            }
            (Err(error), None) => Err(error),
            (Err(error), Some(before)) => {
                let message = error.to_string();
                if problem.as_ref() != Some(&message) {
                    tracing::warn!("keeping the previous certificates: {message}");
                    *problem = Some(message);
                }
                Ok(before.client.clone())
            }
        }
    }
}

/// Loads the files if they have changed. Blocks.
fn load_if_changed(options: &TlsClientOptions, known: Option<Loaded>) -> Result<Loaded, TlsError> {
    // Read the metadata first, so that a change during loading triggers another reload.
    let files: Vec<_> = options.files().into_iter().flat_map(identities).collect();
    match known {
        Some(known) if known.files == files => Ok(known),
        _ => TlsClient::new(options).map(|client| Loaded { client, files }),
    }
}

/// Identifies a version of a file by device, inode, size, mtime, and ctime. The ctime reveals changes that preserve the mtime.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Identity([i128; 7]);

impl From<Metadata> for Identity {
    fn from(metadata: Metadata) -> Self {
        Identity([
            metadata.dev().into(),
            metadata.ino().into(),
            metadata.len().into(),
            metadata.mtime().into(),
            metadata.mtime_nsec().into(),
            metadata.ctime().into(),
            metadata.ctime_nsec().into(),
        ])
    }
}

/// Returns the identity of a file, or of a directory and its entries. Missing files yield `None`.
fn identities(path: &Path) -> Vec<Option<Identity>> {
    let of = |path: &Path| std::fs::metadata(path).ok().map(Identity::from);
    let mut entries: Vec<_> = std::fs::read_dir(path)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect();
    entries.sort();
    let entries = entries.iter().map(|entry| of(entry));
    std::iter::once(of(path)).chain(entries).collect()
}
