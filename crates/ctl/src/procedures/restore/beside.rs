//! `restore --beside`: a temporary server with the data of an earlier time.
//!
//! It is promoted, because a paused one would still hold the locks of open transactions, such as that of the `DROP TABLE`.

use std::path::{Path, PathBuf};

use primacy_postgres::backup::RestoredCopy;

use super::preparation::Preparation;
use super::wanted::Wanted;
use crate::Failure;
use crate::context::Context;
use crate::host::{LocalMember, run_command};
use crate::procedures::backup::results;
use crate::procedures::steps::Progress;

/// Returns the place of a temporary copy. `purpose` ends its name.
pub(crate) fn directory(
    context: &Context,
    member: &LocalMember,
    purpose: &str,
) -> Result<PathBuf, Failure> {
    Ok(match context.options.text("into").map(Path::new) {
        Some(path) => path
            .canonicalize()
            .map_err(Failure::file("use", path))?
            .join(format!(
                "{}.{}.{purpose}",
                member.config.scope, member.config.name
            )),
        None => member.data_dir().with_added_extension(purpose),
    })
}

pub(super) async fn run(
    context: &mut Context,
    member: &mut LocalMember,
    wanted: Wanted,
) -> Result<(), Failure> {
    let (progress, job) = (Progress::of(context), context.options.texts("COMMAND"));
    let cluster = member.refresh().await.inspect_err(|error| {
        progress.step(format!("The archive may lack the last commits: {error}"))
    });
    let plan = wanted
        .plan_in(member, &cluster.unwrap_or_default(), &progress)
        .await?;
    let directory = directory(context, member, "beside")?;
    let preparation = Preparation {
        repository: member.repository(),
        programs: member.programs(Some(plan.backup.major)).await?,
        plan,
        copy: RestoredCopy { directory },
        damage: Default::default(),
    };
    preparation.make_room().await?;
    let user = member
        .config
        .postgresql
        .authentication
        .superuser
        .username
        .clone()
        .unwrap_or(member.owner()?.name().into());
    let mut is_offered = false;
    let serve = async {
        let server = preparation
            .replay(&progress, "promote", Some(member.data_dir()))
            .await?;
        let socket = server.socket_directory().display().to_string();
        if job.is_empty() {
            let dump = preparation.programs.binary("pg_dump");
            progress.step(format!("The copy is ready. Ctrl-C deletes it. To read a table, run in another terminal:\n\n    {} -h {socket} -p 5432 -U {} -t TABLE DATABASE\n", dump.display(), shell_words::quote(&user)));
            is_offered = true;
            return std::future::pending().await;
        }
        let programs = preparation
            .programs
            .bin_dir
            .clone()
            .unwrap_or_else(|| "/usr/bin".into());
        let path = format!(
            "{}:{}",
            programs.display(),
            context
                .variables
                .get("PATH")
                .map_or("/usr/bin:/bin", |it| it)
        );
        run_command(
            &job,
            &[
                ("PGHOST", socket),
                ("PGPORT", "5432".into()),
                ("PGUSER", user),
                ("PATH", path),
            ],
        )
        .await
    };
    let result = preparation.guard(context, serve).await;
    results::record_damage(member, &preparation, &progress).await;
    match result {
        Err(Failure::Aborted) if is_offered => {}
        result => result?,
    }
    preparation.copy.remove(&preparation.programs).await?;
    progress.step("The copy is deleted.");
    Ok(())
}
