//! Adds the agent's knowledge to the profile of its server, and finds the problems that the profile alone shows.

use std::collections::BTreeSet;
use std::time::Duration;

use primacy_client::observe::facts::ALL_DATABASES_TIMEOUT;
use primacy_config::local::Postgresql;
use primacy_model::{ConnUrl, Problem, ProblemKind, Profile};
use primacy_postgres::{DatabaseScan, LoginRole, MissingFile, Server};
use tokio::time::Instant;

use super::{access, host};
use crate::published::StatusSnapshot;
use crate::upstream::conninfo;

/// Maximum time for the profile. It is shorter than the time for all tests, whose results must not be lost with it.
const PROFILE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the time that a scan adds to the limits of a check.
pub(super) fn extra_time(scan: DatabaseScan) -> Duration {
    match scan {
        DatabaseScan::All => ALL_DATABASES_TIMEOUT,
        DatabaseScan::None | DatabaseScan::Brief => Duration::ZERO,
    }
}

/// Returns the profile, or the reason why there is none.
pub(super) async fn collect(
    status: &StatusSnapshot,
    server: &Server,
    section: &Postgresql,
    scan: DatabaseScan,
) -> (Result<Profile, String>, Vec<Problem>) {
    let deadline = Instant::now() + PROFILE_TIMEOUT;
    let own = status.conn_url.as_deref().and_then(ConnUrl::parse);
    let is_routine = scan == DatabaseScan::None;
    let (found, addresses, misplaced) = tokio::join!(
        server.profile(scan, deadline + extra_time(scan)),
        addresses(status, own.as_ref()),
        misplaced(status, server, own.as_ref(), is_routine, deadline)
    );
    let deadline = (deadline + extra_time(scan)).min(Instant::now() + PROFILE_TIMEOUT);
    let mut problems = Vec::from_iter(misplaced);
    let (name, files) = (
        &status.name,
        server.unusable_files(deadline).await.unwrap_or_default(),
    );
    problems.extend(files.iter().map(|it| {
        Problem::new(
            ProblemKind::UnusableFile,
            name,
            format!("PostgreSQL on {name} {it}"),
        )
    }));
    for program in ["pg_ctl", "pg_controldata", "pg_basebackup"] {
        if let Some(error) = server.program_error(program, deadline).await {
            let mut problem = Problem::new(
                ProblemKind::MissingFile,
                name,
                format!("on {name}: {error}"),
            );
            // It performs the promotion.
            if program == "pg_ctl" && !status.configured_tags.nofailover() {
                problem.severity = primacy_model::Severity::Critical;
            }
            problems.push(problem);
        }
    }
    if let Some(error) = server.replica_program_error(deadline).await {
        let text = format!("{name} could not make a new copy of the data: {error}");
        problems.push(Problem::new(ProblemKind::MissingFile, name, text));
    }
    let (mut profile, missing) = match found {
        Ok(found) => found,
        Err(error) => return (Err(error.to_string()), problems),
    };
    problems.extend(missing.iter().filter_map(|it| missing_file(status, it)));
    profile.addresses = addresses;
    omit_role_overrides(&mut profile, section);
    (Ok(profile), problems)
}

async fn addresses(status: &StatusSnapshot, own: Option<&ConnUrl>) -> BTreeSet<String> {
    let mut addresses = BTreeSet::from_iter(own.map(|it| it.host.clone()));
    addresses.extend(status.api_url.as_deref().and_then(host));
    for name in addresses.clone() {
        let resolved = access::lookup(&name).await.unwrap_or_default();
        addresses.extend(resolved.iter().map(ToString::to_string));
    }
    addresses.extend(
        nix::unistd::gethostname()
            .ok()
            .and_then(|it| it.into_string().ok()),
    );
    addresses
}

/// Returns the problem of a member at whose address another server responds.
async fn misplaced(
    status: &StatusSnapshot,
    server: &Server,
    own: Option<&ConnUrl>,
    is_routine: bool,
    deadline: Instant,
) -> Option<Problem> {
    let (name, own) = (&status.name, own?);
    let address = conninfo(&own.clone().into());
    let text = format!(
        "another server responds at {}:{}, which {name} publishes as its own address. Correct postgresql.connect_address",
        own.host, own.port
    );
    let inputs = server.login_inputs().filter(|_| is_routine);
    // A failed login proves nothing, and must be repeated too.
    let trial = async {
        Some(server.is_elsewhere(&address, deadline).await).filter(|it| *it != Some(false))
    };
    let is_elsewhere = server
        .try_login(&address, LoginRole::Replication, inputs, Box::pin(trial))
        .await??;
    is_elsewhere.then(|| Problem::new(ProblemKind::Address, name, text))
}

fn missing_file(status: &StatusSnapshot, missing: &MissingFile) -> Option<Problem> {
    let (name, MissingFile { setting, file }) = (&status.name, missing);
    let (kind, text) = match *setting {
        "pre_promote" if status.configured_tags.nofailover() => return None,
        "pre_promote" => (
            ProblemKind::PrePromote,
            format!(
                "{name} would give up its promotion: {file} of postgresql.pre_promote is missing or not executable"
            ),
        ),
        _ if setting.ends_with("_libraries") => (
            ProblemKind::MissingFile,
            format!(
                "{name} lacks the library {file} of {setting}, and cannot load it again. Install it"
            ),
        ),
        _ => (
            ProblemKind::MissingFile,
            format!("{name} cannot run postgresql.{setting}: {file} is missing or not executable"),
        ),
    };
    Some(Problem::new(kind, name, text))
}

/// Removes the parts that a promotion would change.
fn omit_role_overrides(profile: &mut Profile, section: &Postgresql) {
    let mut omitted = BTreeSet::new();
    for role in [
        &section.on_primary,
        &section.on_replica,
        &section.on_standby_leader,
    ] {
        let before = (profile.settings.len(), profile.resources.len());
        profile
            .settings
            .retain(|name, _| !role.parameters.contains(name));
        for (parameter, resource) in [("archive_", "archive_command"), ("ssl", "certificate")] {
            if role
                .parameters
                .iter()
                .any(|(name, _)| name.starts_with(parameter))
            {
                profile
                    .resources
                    .retain(|name, _| !name.ends_with(resource));
            }
        }
        if before != (profile.settings.len(), profile.resources.len()) {
            omitted.insert("parameters");
        }
        if role.pg_hba.is_some() {
            profile.access_rules = None;
            omitted.insert("pg_hba");
        }
        if role.pg_ident.is_some() {
            profile.user_mappings = None;
            omitted.insert("pg_ident");
        }
    }
    let untested = omitted
        .iter()
        .map(|it| format!("the parts of postgresql.{it} that depend on the role"));
    profile.untested.extend(untested);
}
