//! Uses the `restore_command` that a replica method has written, until the standby streams.
//!
//! A restored backup needs WAL that the upstream may have recycled. Tools such as pgBackRest and Barman write the command for that WAL into
//! `postgresql.auto.conf`, from which the agent removes all recovery settings. The command becomes a part of the standby's target instead,
//! so that the safeguards for a configured archive apply to it too.

use std::path::Path;

use tokio::time::Instant;

use crate::config::files::{AUTO_CONF, data_file_mode, parameter_name, remove, write_if_changed};
use crate::config::own_files::STREAMS;
use crate::config::recovery::{RecoveryTarget, parse_line};
use crate::{Error, Server, read_lossy};

const PARAMETER: &str = "restore_command";
/// The file in the data directory that has the command, because the replay can outlast the agent.
const FILE: &str = "primacy.restore_command";

impl Server {
    /// Keeps the command of the method that has just filled the data directory. `pg_basebackup` writes none: a command in its copy is a
    /// leftover of the source, and may read another cluster's archive.
    pub(super) async fn keep_method_archive(
        &self,
        method: &str,
        deadline: Instant,
    ) -> Result<(), Error> {
        let is_custom = method != "basebackup";
        let keep = move |data_dir: &Path| {
            let text = read_lossy(data_dir.join(AUTO_CONF)).unwrap_or_default();
            let line = (text.lines()).rfind(|it| parameter_name(it.as_bytes()) == PARAMETER);
            let path = data_dir.join(FILE);
            match line.filter(|_| is_custom).and_then(parse_line) {
                Some((_, command)) => {
                    write_if_changed(&path, command, data_file_mode(data_dir)).map(drop)
                }
                None => remove(&path),
            }
        };
        self.in_data_dir("keeping restore_command", deadline, keep)
            .await
    }

    /// Adds the kept command to the target, unless another one is configured. Deletes the kept command if the standby streams.
    pub(crate) async fn with_method_archive(
        &self,
        target: &RecoveryTarget,
        deadline: Instant,
    ) -> Result<RecoveryTarget, Error> {
        let mut target = target.clone();
        let read = |data_dir: &Path| Ok(read_lossy(data_dir.join(FILE)).ok());
        let kept = self.in_data_dir("reading restore_command", deadline, read);
        let kept = kept.await?;
        self.memory(|it| it.has_method_archive = kept.is_some());
        let Some(command) = kept else {
            return Ok(target);
        };
        if self.process(deadline).await?.is_alive()
            && (self.query(STREAMS, deadline).await).is_ok_and(|rows| !rows.is_empty())
        {
            let delete = |data_dir: &Path| remove(&data_dir.join(FILE));
            self.in_data_dir("deleting restore_command", deadline, delete)
                .await?;
            self.memory(|memory| {
                memory.has_method_archive = false;
                memory.failing_archive.take_if(|it| it.command == command)
            });
        } else if self.restore_command("").is_empty() {
            target.settings.entry(PARAMETER.into()).or_insert(command);
        }
        Ok(target)
    }
}
