//! `restore --dry-run`. Unlike a restore, it does not have the primary commit and archive, so it sees only the WAL that is archived now.

use primacy_client::global_config;
use primacy_model::readable_size;
use primacy_postgres::backup::{Places, utc};

use super::marker::Marker;
use super::preparation::require_space;
use super::wanted::{Wanted, last_timeline};
use super::{beside, replace};
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::host::{LocalMember, bytes_in};
use crate::procedures::steps::Progress;

pub(super) async fn run(
    context: &mut Context,
    member: &mut LocalMember,
    wanted: &Wanted,
    replaces: bool,
) -> Result<(), Failure> {
    let (progress, cluster) = (Progress::of(context), member.refresh().await);
    let (cluster, directory, outcome) = if replaces {
        let (cluster, places) = (cluster?, Places::of(member.data_dir())?);
        if let Some(marker) = Marker::read(&places.marker)? {
            if marker.is_superseded(&cluster) {
                return Err(replace::superseded(&marker));
            }
            let alternative = match marker.is_final {
                true => "",
                false => ", or run `primacy restore --abort`",
            };
            refuse!(
                "a restore with `{}` was interrupted. Repeat that one without --dry-run{alternative}",
                marker.wanted
            );
        }
        replace::require_lead(member, &cluster)?;
        replace::require_replaceable(member, &cluster, &places)?;
        let mut outcome = format!(
            "Would stop the cluster, move its data to {}, and discard all later commits.",
            places.before.display()
        );
        outcome.extend(replace::site_warnings(&cluster).map(|it| format!("\n{it}")));
        (cluster, places.copy.directory, outcome)
    } else {
        let outcome = "Would start a temporary server on that copy.".into();
        (
            cluster.unwrap_or_default(),
            beside::directory(context, member, "beside")?,
            outcome,
        )
    };

    let (repository, damaged) = (member.repository(), member.known_damage(&cluster));
    let own = (cluster
        .initialize
        .system_identifier()
        .map(ToString::to_string))
    .zip(last_timeline(&cluster));
    let archives = repository.is_archive
        && !cluster.is_unlocked()
        && global_config(&cluster).standby_cluster.is_none()
        && wanted
            .timeline
            .is_none_or(|it| Some(it) == last_timeline(&cluster));
    let plan = wanted
        .preview(&repository, own, &damaged, archives, &progress)
        .await?;
    if replaces {
        replace::require_same_system(&cluster, &plan)?;
    }
    let backup = &plan.backup;
    member.programs(Some(backup.major)).await?;
    require_space(
        &directory,
        backup.database_bytes.saturating_sub(bytes_in(&directory)),
        "`--beside --into DIRECTORY`",
    )?;

    if let Some(time) = plan.last_commit {
        let rest = if archives {
            " The primary would first archive the later ones."
        } else {
            ""
        };
        context.print(format!(
            "The last archived commit is from {}.{rest}",
            utc(time)
        ))?;
    }
    context.print(format!(
        "Would fetch the backup {} ({}) into {}.\nWould replay timeline {} up to {}.\n{outcome}\nNothing changed.",
        backup.label, readable_size(backup.database_bytes), directory.display(), plan.timeline, wanted.target
    ))
}
