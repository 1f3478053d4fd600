//! Finds missing and damaged files in the repository.
//!
//! `pgbackrest info` reads only an index, which outlasts the backups. `pgbackrest verify` reads every file, but exits with 0 whatever it
//! finds. The names here are those of [`primacy_model::BackupResults::damaged`].

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};
use itertools::Itertools;

use super::reader::{Entry, PARALLEL_LISTINGS};
use super::{ArchiveReader, Backup, Catalog, Repository, RestorePlan, WalFile, run};
use crate::Error;

impl Catalog {
    /// Applies the known damage, and marks the backups that lack a manifest.
    pub async fn examine(
        mut self,
        repository: &Repository,
        damaged: &BTreeSet<String>,
    ) -> Result<Self, Error> {
        let searches = Vec::from_iter(self.backups.iter().map(|it| repository.has_manifest(it)));
        let found: Vec<bool> = stream::iter(searches)
            .buffered(PARALLEL_LISTINGS)
            .try_collect()
            .await?;
        let gone = self.backups.iter().zip(found).filter(|it| !it.1);
        self.damaged = gone.map(|it| &it.0.label).chain(damaged).cloned().collect();
        for backup in &mut self.backups {
            let is_broken = backup.parts().any(|it| self.damaged.contains(it));
            backup.is_broken = is_broken;
        }
        Ok(self)
    }

    /// Lets a restore try the WAL files that were damaged, because an operator may have repaired them.
    #[must_use]
    pub fn trusting_wal(self) -> Self {
        Catalog {
            damaged: BTreeSet::new(),
            ..self
        }
    }

    pub(super) fn damaged_files(&self, archive: &str) -> BTreeSet<WalFile> {
        let names = self
            .damaged
            .iter()
            .filter_map(|it| it.strip_prefix(archive)?.strip_prefix('/'));
        names.filter_map(WalFile::parse).collect()
    }

    /// Reads the report and the log of `verify`. Returns `None` if they show an error that concerns no particular file.
    ///
    /// Omits what has expired meanwhile. Of the WAL between two backups, the first damaged file suffices.
    pub(super) fn damage_in(&self, report: &str, log: &str) -> Option<BTreeSet<String>> {
        let backups = report.lines().filter_map(|line| {
            let (label, status) = line
                .trim()
                .strip_prefix("backup: ")?
                .split_once(", status: ")?;
            (!status.starts_with("valid") && !status.starts_with("in-progress")).then_some(label)
        });
        let backups = backups.collect_vec();
        let findings = log.lines().filter(|it| it.contains(": invalid "));
        let files = findings
            .flat_map(|it| it.split([' ', '\'', ':']))
            .filter_map(|path| {
                let (name, _, archive) = path.rsplit('/').next_tuple()?;
                Some((archive, WalFile::of_stored(name)?))
            });
        let files = files.sorted().collect_vec();
        let is_explained =
            !backups.is_empty() || !files.is_empty() || log.contains(": file missing ");
        if !is_explained && !report.lines().contains(&"status: ok") {
            return None;
        }
        let earlier = |(archive, file): &(&str, WalFile)| {
            (self.backups.iter()).rposition(|it| it.archive == *archive && it.first_file <= *file)
        };
        let files = files
            .iter()
            .filter(|it| earlier(it).is_some())
            .unique_by(|it| (earlier(it), it.1.timeline));
        let backups = backups
            .into_iter()
            .filter(|label| self.backups.iter().any(|it| it.label == *label));
        Some(
            backups
                .map(String::from)
                .chain(files.map(|(archive, file)| format!("{archive}/{file}")))
                .collect(),
        )
    }
}

impl Repository {
    async fn has_manifest(&self, backup: &Backup) -> Result<bool, Error> {
        let (number, path) = (
            format!("--repo={}", backup.repository),
            format!("backup/{}/{}", self.stanza, backup.label),
        );
        let text = self
            .read(&["repo-ls", &number, "--output=json", &path])
            .await?;
        let entries: BTreeMap<String, Entry> = serde_json::from_str(&text).map_err(|it| {
            Error::NotPossible(format!("cannot read {path} in the repository: {it}"))
        })?;
        Ok(["backup.manifest", "backup.manifest.copy"]
            .iter()
            .filter_map(|it| entries.get(*it))
            .any(|it| it.size != Some(0)))
    }

    /// Compares all files with their checksums, and returns the damaged backups and WAL files.
    pub async fn verify(&self, catalog: &Catalog) -> Result<BTreeSet<String>, Error> {
        let number = format!("--repo={}", catalog.repository);
        let (report, log) =
            run(self.command_with_log("info", &[&number, "--output=text", "--verbose", "verify"]))
                .await?;
        self.existing_catalog()
            .await?
            .damage_in(&report, &log)
            .ok_or_else(|| {
                Error::NotPossible(format!(
                    "pgBackRest finds an error in the repository. As postgres, `{}` prints it",
                    self.verify_line(catalog.repository)
                ))
            })
    }

    /// Returns a command that names each damaged file.
    pub fn verify_line(&self, number: u64) -> String {
        self.shell_line(&[
            &format!("--repo={number}"),
            "--log-level-console=info",
            "verify",
        ])
    }

    /// Returns the WAL file at which a replay has failed, if the repository has it, and it cannot be read.
    pub async fn damaged_wal(
        &self,
        plan: &RestorePlan,
        last: Option<WalFile>,
    ) -> Result<Option<String>, Error> {
        let (archive, repository) = (
            &plan.backup.archive,
            self.clone().numbered(Some(plan.backup.repository)),
        );
        let reader =
            ArchiveReader::open(self, &repository.existing_catalog().await?, archive).await?;
        for file in plan.suspects(last) {
            if reader.summarize(file, reader.end_of(file)).await.is_err()
                && (reader.files_in(Some(file)).await?.iter()).any(|it| it.0 == file)
            {
                return Ok(Some(format!("{archive}/{file}")));
            }
        }
        Ok(None)
    }
}
