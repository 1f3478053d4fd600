//! `backup list`: the backups, and the periods that can be restored.

use std::collections::BTreeSet;

use itertools::Itertools;
use primacy_client::{escape, global_config};
use primacy_model::Period;
use primacy_model::Timeline;
use primacy_postgres::backup::{ArchiveReader, Backup, Catalog, Repository};

use super::results;
use crate::Failure;
use crate::context::Context;
use crate::host::LocalMember;
use crate::procedures::restore::wanted::{last_timeline, repository_number};
use crate::render::{Format, backup_table};

pub(super) async fn run(context: &mut Context, member: &mut LocalMember) -> Result<(), Failure> {
    let format = context.options.format()?;
    // A member that has lost its data has also lost its copy of `archive_command`.
    if !member.repository().is_archive {
        let _ = member.refresh().await;
    }
    let number = repository_number(&context.options)?;
    let repository = member.repository().numbered(number);
    let catalog = repository.existing_catalog().await?;
    let cluster = member.read().await.ok();
    let is_covered = results::cover(member, number).await;
    let results =
        (cluster.as_ref().filter(|_| is_covered)).map(|it| global_config(it).backup.results);
    let cluster = cluster.unwrap_or_default();
    let damaged = match is_covered {
        true => member.known_damage(&cluster),
        false => BTreeSet::new(),
    };
    let catalog = catalog.examine(&repository, &damaged).await?;
    context
        .console
        .write(&backup_table(&catalog.backups, format))?;
    if format != Format::Pretty {
        return Ok(());
    }
    let system = cluster.initialize.system_identifier();
    let (mut lines, mut usual) = (Vec::new(), Vec::new());
    for first in catalog.backups.iter().unique_by(|it| &it.archive) {
        let is_own = repository.is_archive && system.is_some_and(|it| it.as_str() == first.system);
        let own = last_timeline(&cluster).filter(|_| is_own);
        let (described, periods) = describe(&repository, &catalog, first, own).await?;
        lines.extend(described);
        usual.extend(periods);
    }
    if lines.is_empty() && !catalog.backups.is_empty() {
        lines.push("No time can be restored yet: that needs a backup without errors, and an archived commit after it.".into());
    }
    if let Some(results) = results.filter(|_| !catalog.backups.is_empty()) {
        let tests = results.lines(usual.iter().map(|it| it.from..=it.to));
        lines.extend(tests.iter().map(|it| escape::line(it)));
    }
    lines.into_iter().try_for_each(|it| context.print(it))
}

/// Describes the archive of `first`: the timeline that a restore follows by default, and then the branches that it has left.
/// Also returns the periods of that timeline.
async fn describe(
    repository: &Repository,
    catalog: &Catalog,
    first: &Backup,
    own: Option<Timeline>,
) -> Result<(Vec<String>, Vec<Period>), Failure> {
    let mut reader = ArchiveReader::open(repository, catalog, &first.archive).await?;
    reader.list_files(None).await?;
    let version = match first.archive == catalog.archive {
        true => String::new(),
        false => format!(", with PostgreSQL {}", first.major),
    };
    let (mut lines, mut printed) = (Vec::new(), BTreeSet::new());
    let mut remaining = reader.timelines(catalog).split_off(&first.timeline);
    let mut next = own.or(remaining.last().copied());
    let rivals = match own {
        Some(_) => Ok(Vec::new()),
        None => {
            reader
                .rivals(catalog, &reader.lineage(catalog, next).await?)
                .await
        }
    };
    let usual = next.filter(|_| rivals.as_ref().is_ok_and(Vec::is_empty));
    let (rivals, mut usual_periods) = (rivals.unwrap_or_default(), Vec::new());
    while let Some(timeline) = next {
        let lineage = reader.lineage(catalog, next).await?;
        remaining.retain(|it| {
            *it != timeline
                && (!lineage.continued().contains(it)
                    || rivals.iter().any(|rival| rival.timeline == *it))
        });
        let coverage = reader.coverage(catalog, lineage).await;
        let option = match next == usual {
            true => String::new(),
            false => format!(", only with --timeline {timeline}"),
        };
        // Each competing history gets all of its periods.
        if rivals.iter().any(|it| it.timeline == timeline) {
            printed.clear();
        }
        let periods = coverage
            .periods()
            .into_iter()
            .filter(|it| printed.insert((it.from, it.to)));
        lines.extend(periods.map(|it| format!("Restorable: {it}{version}{option}")));
        if next == usual {
            usual_periods = coverage.periods();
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
    Ok((lines, usual_periods))
}
