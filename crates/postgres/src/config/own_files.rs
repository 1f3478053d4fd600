//! Notices and undoes what other programs do to the files that the agent has written for a running server.
//!
//! A repair puts back the last written content, and generates nothing. So it cannot apply a setting before its time, such as a change of
//! `synchronous_standby_names`.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use primacy_model::{ChangedFile, FileChange};
use tokio::time::Instant;

use crate::config::files::{self, AUTO_CONF, mode_of, parameter_name, write_if_changed};
use crate::config::pgpass;
use crate::config::recovery::is_recovery_guc;
use crate::{Error, Server, Settings};

const STANDBY_SIGNAL: &str = "standby.signal";
const IS_IN_RECOVERY: &str = "SELECT 1 WHERE pg_catalog.pg_is_in_recovery()";
pub(crate) const STREAMS: &str =
    "SELECT 1 FROM pg_catalog.pg_stat_wal_receiver WHERE status = 'streaming'";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Parameters,
    AccessRules,
    /// PostgreSQL does not read the file.
    Agent,
}

pub(crate) type OwnText = (PathBuf, (Purpose, Arc<str>));

/// What the files should contain. A write forgets a file before it begins, so after a failure nothing older is put back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnFiles {
    pub(crate) texts: BTreeMap<PathBuf, (Purpose, Arc<str>)>,
    /// The lines that the password file needs for the current upstream.
    pub(crate) passwords: String,
}

/// Whether the server is in recovery, as far as its files depend on that.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Recovery {
    None,
    /// An operator's promotion may be in progress. PostgreSQL then ends the stream, removes `standby.signal`, and is still in recovery.
    WithoutStream,
    Streaming,
}

impl OwnFiles {
    fn changes(&self, settings: &Settings, recovery: Recovery) -> Vec<ChangedFile> {
        let mut found = Vec::new();
        let mut note = |path: PathBuf, change: Option<FileChange>| {
            found.extend(change.map(|change| ChangedFile { path, change }));
        };
        for (path, (purpose, text)) in &self.texts {
            note(path.clone(), change_of(path, *purpose, text));
        }
        // Until the first write, the files are those of an operator or of another agent.
        if self.texts.contains_key(&settings.config_file()) {
            let base = settings.base_config_file();
            let is_missing = settings.custom_conf.is_none() && is_missing(&base);
            note(base, is_missing.then_some(FileChange::Other));
            let auto_conf = settings.data_dir.join(AUTO_CONF);
            note(auto_conf.clone(), change_of_auto_conf(&auto_conf, settings));
        }
        if recovery != Recovery::None {
            let is_usable = pgpass::provides(&settings.pgpass, &self.passwords);
            let change = |is_changed: bool| is_changed.then_some(FileChange::Replication);
            note(settings.pgpass.clone(), change(!is_usable));
            let signal = settings.data_dir.join(STANDBY_SIGNAL);
            let is_lost = recovery == Recovery::Streaming && lacks_signal(&settings.data_dir);
            note(signal, change(is_lost));
        }
        found
    }

    /// Repairs one file. Returns whether PostgreSQL must reload its configuration.
    fn repair(&self, settings: &Settings, path: &Path) -> Result<bool, Error> {
        if let Some((purpose, text)) = self.texts.get(path) {
            let is_changed = write_if_changed(path, &**text, mode_of(settings, path))?;
            Ok(is_changed && *purpose != Purpose::Agent)
        } else if path == settings.pgpass {
            pgpass::add(path, &self.passwords).map_err(Error::file("write", path))?;
            Ok(false)
        } else if path == settings.base_config_file() && is_missing(path) {
            files::restore_base(settings).map(|()| true)
        } else if path == settings.data_dir.join(AUTO_CONF) {
            files::strip_auto_conf(&settings.data_dir, &settings.agent_parameters)
        } else {
            Ok(false)
        }
    }
}

fn change_of(path: &Path, purpose: Purpose, text: &str) -> Option<FileChange> {
    let present = std::fs::read(path).ok();
    if present.as_deref() == Some(text.as_bytes()) {
        return None;
    }
    let recovery_lines = |content: &[u8]| -> Vec<Vec<u8>> {
        let lines = content.split(|byte| *byte == b'\n');
        let lines = lines.filter(|line| is_recovery_guc(&parameter_name(line)));
        lines.map(Vec::from).collect()
    };
    let present = present.unwrap_or_default();
    Some(match purpose {
        Purpose::AccessRules if !present.is_empty() => FileChange::EditedRules,
        Purpose::Parameters if recovery_lines(&present) != recovery_lines(text.as_bytes()) => {
            FileChange::Replication
        }
        _ => FileChange::Other,
    })
}

fn change_of_auto_conf(path: &Path, settings: &Settings) -> Option<FileChange> {
    let content = match std::fs::read(path) {
        Ok(content) => content,
        // The repair fails, and so reports the error.
        Err(error) => return (error.kind() != ErrorKind::NotFound).then_some(FileChange::Other),
    };
    let mut names = content.split(|byte| *byte == b'\n').map(parameter_name);
    if names.clone().any(|name| is_recovery_guc(&name)) {
        return Some(FileChange::Replication);
    }
    let is_managed = names.any(|name| settings.agent_parameters.contains(&name));
    is_managed.then_some(FileChange::Other)
}

/// Returns whether a repair may have written this file of the data directory. One that overlaps an `rm -r` leaves such files behind.
pub(crate) fn is_generated(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let has_header = || crate::read_lossy(path).is_ok_and(|it| it.starts_with(files::HEADER));
    [STANDBY_SIGNAL, "patroni.dynamic.json"].contains(&&*name)
        || name.ends_with(".base.conf")
        || name.ends_with(".conf") && has_header()
}

fn is_missing(path: &Path) -> bool {
    matches!(path.try_exists(), Ok(false))
}

fn lacks_signal(data_dir: &Path) -> bool {
    let signals = [STANDBY_SIGNAL, "recovery.signal"];
    signals.iter().all(|name| is_missing(&data_dir.join(name)))
}

impl Server {
    /// Compares the files with what the agent has written, and keeps the result for the next observations.
    pub(crate) async fn look_for_changed_files(&self, recovery: Recovery, deadline: Instant) {
        // The password file may be on a network volume that hangs. It must not take one thread after the other.
        let Ok(permit) = Arc::clone(&self.inner.comparing).try_lock_owned() else {
            return;
        };
        let (settings, own) = (self.settings(), self.memory(|it| it.own_files.clone()));
        let compare = move || {
            let _permit = permit;
            Ok((own.changes(&settings, recovery), own))
        };
        let compared = self.disk("comparing files", deadline, compare).await;
        // The agent's own write may have overlapped the comparison.
        let is_writing = self.inner.writing.try_lock().is_err();
        self.memory(|memory| {
            memory.changed_files = match compared {
                Ok((changes, own)) if !is_writing && own == memory.own_files => changes,
                _ => Vec::new(),
            }
        });
    }

    /// Repairs these changed files, and reloads PostgreSQL if it reads one of them. One failure does not keep the others from their repair.
    pub async fn repair_files(&self, paths: Vec<PathBuf>, deadline: Instant) -> Result<(), Error> {
        let _writing = self.lock_files(deadline).await?;
        let signal = self.settings().data_dir.join(STANDBY_SIGNAL);
        let signal = match paths.contains(&signal) {
            true => self.restore_signal_if(STREAMS, deadline).await,
            false => Ok(()),
        };
        let (settings, own) = (self.settings(), self.memory(|it| it.own_files.clone()));
        let repair = move || {
            Ok(Vec::from_iter(
                paths.iter().map(|it| own.repair(&settings, it)),
            ))
        };
        let results = self.disk("repairing files", deadline, repair).await?;
        self.memory(|memory| memory.changed_files.clear());
        if results.iter().any(|it| matches!(it, Ok(true))) {
            self.reload(deadline).await?;
        }
        let errors = results
            .into_iter()
            .filter_map(Result::err)
            .chain(signal.err());
        let texts = Vec::from_iter(errors.map(|it| primacy_model::chain(&it)));
        match texts.is_empty() {
            true => Ok(()),
            false => Err(Error::NotPossible(texts.join("; "))),
        }
    }

    /// Writes `standby.signal` again if a running standby has lost it. Without the file, PostgreSQL fails in its promotion, and the next
    /// `pg_ctl start` would create a second primary.
    pub(crate) async fn restore_standby_signal(&self, deadline: Instant) -> Result<(), Error> {
        self.restore_signal_if(IS_IN_RECOVERY, deadline).await
    }

    /// Writes a missing `standby.signal` if `sql` returns a row after the file was found missing.
    async fn restore_signal_if(&self, sql: &str, deadline: Instant) -> Result<(), Error> {
        let postmaster = self.running(deadline).await?;
        // A promotion removes the file before recovery ends.
        let is_lost = move |data_dir: &Path| {
            Ok(lacks_signal(data_dir) && !crate::promoting::is_marked(data_dir, postmaster))
        };
        let what = "looking for standby.signal";
        if !self.in_data_dir(what, deadline, is_lost).await? {
            return Ok(());
        }
        if self.query(sql, deadline).await?.is_empty() {
            return Ok(());
        }
        self.in_data_dir("writing standby.signal", deadline, |data_dir| {
            let mode = files::data_file_mode(data_dir);
            write_if_changed(&data_dir.join(STANDBY_SIGNAL), "", mode).map(drop)
        })
        .await
    }

    /// Like [`Server::keep_file`], but the file is also repaired if another program changes it.
    pub async fn own_file(
        &self,
        name: &'static str,
        text: String,
        deadline: Instant,
    ) -> Result<(), Error> {
        let _writing = self.lock_files(deadline).await?;
        let (path, entry) = (self.settings().data_dir.join(name), Arc::from(&*text));
        self.memory(|it| it.own_files.texts.remove(&path));
        self.keep_file(name, text, deadline).await?;
        self.memory(|it| it.own_files.texts.insert(path, (Purpose::Agent, entry)));
        Ok(())
    }
}
