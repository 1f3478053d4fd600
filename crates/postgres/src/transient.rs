//! Settings that follow the state of the cluster. They exist only in the agent's memory, so the next agent, and the next start of a
//! standby, write the configuration file without them.

use tokio::time::Instant;

use crate::recovery::quote;
use crate::{Error, Server};

/// The first major version that reads `restore_command` on a reload.
const RELOADS_RESTORE_COMMAND: u32 = 14;

/// Settings that the agent adds to the configured ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransientSettings {
    /// The standby does not call `restore_command`. Has no effect before PostgreSQL 14.
    pub withholds_archive: bool,
    /// The default of `synchronized_standby_slots`. Must be empty before PostgreSQL 17.
    pub standby_slots: Vec<String>,
}

impl TransientSettings {
    /// Returns the lines before all others in the configuration file. A value of the operator takes precedence, in whichever file.
    pub(crate) fn first_lines(&self) -> String {
        if self.standby_slots.is_empty() {
            return String::new();
        }
        let slots = quote(&self.standby_slots.join(","));
        format!("synchronized_standby_slots = {slots}\n")
    }

    /// Returns the end of the configuration file. Because of its comment, the line is not read as a part of the recovery section.
    pub(crate) fn last_lines(&self) -> &'static str {
        match self.withholds_archive {
            true => "restore_command = '' # until the failover has ended\n",
            false => "",
        }
    }
}

impl Server {
    /// Uses these settings in future configuration files. Returns whether [`Server::apply_transient_settings`] is due.
    pub fn set_transient_settings(&self, mut wanted: TransientSettings) -> bool {
        let (before, has_failed) = self.memory(|memory| {
            wanted.withholds_archive &= memory.major >= Some(RELOADS_RESTORE_COMMAND);
            (
                std::mem::replace(&mut memory.transient, wanted.clone()),
                std::mem::take(&mut memory.transient_has_failed),
            )
        });
        if before.withholds_archive != wanted.withholds_archive {
            self.reset_timeline_search(wanted.withholds_archive);
        }
        before != wanted || has_failed
    }

    /// Writes the configuration file of a running server, and reloads.
    pub async fn apply_transient_settings(&self, deadline: Instant) -> Result<(), Error> {
        let applied = async {
            self.write_files(None, deadline).await?;
            self.reload(deadline).await
        };
        let result = applied.await;
        self.memory(|memory| memory.transient_has_failed |= result.is_err());
        result
    }
}
