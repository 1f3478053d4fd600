//! `backup list`: the backups, and the periods that can be restored.

use std::collections::BTreeSet;

use itertools::Itertools;
use primacy_model::Timeline;
use primacy_postgres::backup::{ArchiveReader, Backup, Catalog, Repository};

use crate::Failure;
use crate::context::Context;
use crate::host::LocalMember;
use crate::procedures::restore::wanted::last_timeline;
use crate::render::{Format, backup_table};

pub(super) async fn run(context: &mut Context, member: &mut LocalMember) -> Result<(), Failure> {
    let format = context.options.format()?;
    // A member that has lost its data has also lost its copy of `archive_command`.
    if !member.repository().is_archive {
        let _ = member.refresh().await;
    }
    let repository = member.repository();
    let catalog = repository.existing_catalog().await?;
    context
        .console
        .write(&backup_table(&catalog.backups, format))?;
    if format != Format::Pretty {
        return Ok(());
    }
    // Without the store, a restore also follows the highest timeline.
    let cluster = member.read().await.unwrap_or_default();
    let system = cluster.initialize.system_identifier();
    let mut lines = Vec::new();
    for first in catalog.backups.iter().unique_by(|it| &it.archive) {
        let is_own = repository.is_archive && system.is_some_and(|it| it.as_str() == first.system);
        let own = last_timeline(&cluster).filter(|_| is_own);
        lines.extend(describe(&repository, &catalog, first, own).await?);
    }
    if lines.is_empty() && !catalog.backups.is_empty() {
        lines.push("No time can be restored yet: that needs a backup without errors, and an archived commit after it.".into());
    }
    lines.into_iter().try_for_each(|it| context.print(it))
}

/// Describes the archive of `first`: the timeline that a restore follows by default, and then the branches that it has left.
async fn describe(
    repository: &Repository,
    catalog: &Catalog,
    first: &Backup,
    own: Option<Timeline>,
) -> Result<Vec<String>, Failure> {
    let mut reader = ArchiveReader::open(repository, catalog, &first.archive).await?;
    reader.list_files(None).await?;
    let version = match first.archive == catalog.archive {
        true => String::new(),
        false => format!(", with PostgreSQL {}", first.major),
    };
    let (mut lines, mut printed) = (Vec::new(), BTreeSet::new());
    let mut remaining = reader.timelines(catalog).split_off(&first.timeline);
    let mut next = own.or(remaining.last().copied());
    let usual = next;
    while let Some(timeline) = next {
        let lineage = reader.lineage(catalog, next).await?;
        remaining.retain(|it| *it != timeline && !lineage.continued().contains(it));
        let coverage = reader.coverage(catalog, lineage).await;
        let option = match next == usual {
            true => String::new(),
            false => format!(", only with --timeline {timeline}"),
        };
        let periods = coverage
            .periods()
            .into_iter()
            .filter(|it| printed.insert((it.from, it.to)));
        lines.extend(periods.map(|it| format!("Restorable: {it}{version}{option}")));
        if next == usual {
            lines.extend(
                coverage
                    .gaps()
                    .iter()
                    .map(|it| format!("The archive lacks {it}.")),
            );
            lines.extend(
                coverage
                    .unreadable_end()
                    .map(|it| format!("Later times are unknown, because {it}.")),
            );
        }
        next = remaining.last().copied();
    }
    Ok(lines)
}
