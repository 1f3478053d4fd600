//! Reads pgBackRest's retention, and runs its expiry within the limits that [`super::expiry`] decides.

use std::collections::BTreeSet;
use std::str::FromStr;

use jiff::Timestamp;

use super::expiry::{FullRetention, Retention};
use super::{Lineage, Repository, run};
use crate::Error;

impl Repository {
    /// Replaces the expiry at the end of `pgbackrest backup`, which knows of no damage. Returns pgBackRest's warnings.
    pub async fn expire(
        &self,
        system: &str,
        lineage: &Lineage,
        damaged: &BTreeSet<String>,
    ) -> Result<String, Error> {
        let automatic = self.option("backup", "expire-auto").await?;
        if matches!(automatic.as_deref(), Some("false" | "n")) {
            return Ok(String::new());
        }
        let of_backup = self.retention("backup").await?;
        let of_expire = self.retention("expire").await?;
        // A section such as `[global:backup]` applies to only one of the commands.
        let configured = if of_backup.full == of_expire.full {
            &of_expire
        } else {
            &of_backup
        };
        let catalog = self
            .existing_catalog()
            .await?
            .examine(self, damaged)
            .await?;
        let Some(safe) = catalog.safe_retention(configured, system, lineage, Timestamp::now())
        else {
            return Ok(String::new());
        };
        let mut command = self.command(&["expire"]);
        command.args(safe.arguments(&of_expire, catalog.repository));
        // The oldest backup keeps damaged pages only if no better one precedes it.
        if catalog.backups.iter().any(|it| it.is_damaged) {
            command.args(self.accepting_damaged_pages("expire").await);
        }
        run(command).await.map(|(_, warnings)| warnings)
    }

    async fn retention(&self, command: &str) -> Result<Retention, Error> {
        let unit = self.option(command, "repo-retention-full-type").await?;
        Ok(Retention {
            full: match unit.as_deref() {
                Some("time") => self.limit(command, "full").await?.map(FullRetention::Days),
                _ => self.limit(command, "full").await?.map(FullRetention::Count),
            },
            diff: self.limit(command, "diff").await?,
            archive: self.limit(command, "archive").await?,
            archive_kind: self.option(command, "repo-retention-archive-type").await?,
            // The oldest releases lack this option. No restore depends on it.
            history: self.limit(command, "history").await.unwrap_or_default(),
        })
    }

    async fn limit<T: FromStr>(&self, command: &str, name: &str) -> Result<Option<T>, Error> {
        let name = format!("repo-retention-{name}");
        let Some(text) = self.option(command, &name).await? else {
            return Ok(None);
        };
        text.parse().map(Some).map_err(|_| {
            Error::NotPossible(format!(
                "no backup has expired: {name} is {text:?}. Set a number in pgbackrest.conf"
            ))
        })
    }
}

impl Retention {
    /// Returns the arguments with which `expire` applies this retention instead of the `configured` one, and to no other repository.
    pub(super) fn arguments(&self, configured: &Retention, repository: u64) -> Vec<String> {
        let mut arguments = vec![format!("--repo={repository}")];
        let configured = configured.options();
        let changed = self
            .options()
            .into_iter()
            .filter(|it| !configured.contains(it));
        arguments.extend(changed.map(|(name, value)| match value {
            Some(value) => format!("--repo{repository}-retention-{name}={value}"),
            None => format!("--reset-repo{repository}-retention-{name}"),
        }));
        arguments
    }

    fn options(&self) -> [(&'static str, Option<String>); 6] {
        let (unit, full) = match self.full {
            Some(FullRetention::Days(days)) => ("time", Some(days.to_string())),
            Some(FullRetention::Count(count)) => ("count", Some(count.to_string())),
            None => ("count", None),
        };
        [
            ("full-type", Some(unit.into())),
            ("full", full),
            ("diff", self.diff.map(|it| it.to_string())),
            ("archive-type", self.archive_kind.clone()),
            ("archive", self.archive.map(|it| it.to_string())),
            ("history", self.history.map(|it| it.to_string())),
        ]
    }
}
