//! Tries the new version on scratch clusters: the member's settings, its libraries, and pg_upgrade on a copy of the schema.
//!
//! `pg_upgrade --check` does not restore the schema, so it misses errors that would end a real run after writes have stopped.

use std::path::Path;
use std::time::Duration;

use primacy_model::chain;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::checks::{Subject, UpgradeReport};
use super::layout::local_entries;
use super::prepare::MIGRATES_LOGICAL_REPLICATION;
use super::reports::keep_reports;
use super::scratch::{
    Cluster, SESSION_OPTIONS, Sandbox, current_configuration, end_processes, future_configuration,
};
use super::{carry, limited};
use crate::data::directories::{create_directory, name, remove_tree};
use crate::process::command::Run;
use crate::sql::connection::literal;
use crate::{Error, OperationLimit, Server, Settings};

/// Maximum time to delete the scratch clusters, also after the checks' own deadline. They have two files for each of the member's.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3600);
/// The outage in relation to the rehearsed pg_upgrade. Packing and staging also grow with the number of relations.
const ESTIMATE_FACTOR: f64 = 1.4;
/// Seconds of the outage that do not depend on the schema: the stop, the commit, and the start.
const ESTIMATE_BASE: f64 = 1.5;

/// Held during the checks, because they all use the same directory.
static CHECKING: Mutex<()> = Mutex::const_new(());

impl Server {
    pub(super) async fn check_with_scratch_servers(
        &self,
        subject: &Subject<'_>,
        rehearses: bool,
        report: &mut UpgradeReport,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let _checking = limited("the wait for another check", until, async {
            Ok(CHECKING.lock().await)
        })
        .await?;
        // An earlier attempt to remove them may have failed.
        self.remove_scratch_clusters().await?;
        let create =
            self.upgrade_files("creating a directory for the checks", until, |layout, _| {
                create_directory(&layout.check, &layout.data).map(|()| layout.check.clone())
            });
        let place = create.await?;
        let sandbox = Sandbox::new(&place, &subject.source.install_user);
        let checked = async {
            let sandbox = sandbox?;
            let new = Cluster {
                programs: subject.target.clone(),
                major: subject.plan.to,
                directory: place.join("new"),
                configuration: future_configuration(&subject.plan.target),
                is_original: false,
            };
            subject
                .source
                .initdb(&sandbox, &new.programs, new.major, &new.directory, until)
                .await?;
            if let Some(error) = try_settings(&new, &place.join("trial"), until).await? {
                report.refuse(
                    format!("PostgreSQL {} cannot start with this member's settings: {error}", new.major),
                    "install what is missing, or change the setting: with -p, in postgresql.base.conf, or with ALTER SYSTEM RESET",
                );
                return Ok(());
            }
            try_libraries(&sandbox, &new, subject, report, until).await?;
            if report.is_refused() {
                return Ok(());
            }
            let release = report.to_release.clone().unwrap_or_default();
            report.pass(format!(
                "PostgreSQL {release}, its libraries, and the settings work"
            ));
            if rehearses {
                self.check_logical_replication(&sandbox, subject, &new, report, until)
                    .await?;
            }
            if rehearses && !report.is_refused() {
                self.rehearse(&sandbox, subject, &new, &place, report, until)
                    .await?;
            }
            Ok(())
        };
        let checked = checked.await;
        checked.and(self.remove_scratch_clusters().await)
    }

    /// Stops and deletes the scratch clusters of an agent that was killed during its checks.
    pub async fn remove_abandoned_checks(&self) -> Result<(), Error> {
        let _checking = CHECKING.lock().await;
        let until = OperationLimit::deadline(Instant::now() + CLEANUP_TIMEOUT);
        let exists = self.upgrade_files("looking for files of checks", &until, |layout, _| {
            Ok(layout.check.exists())
        });
        match exists.await? {
            true => self.remove_scratch_clusters().await,
            false => Ok(()),
        }
    }

    async fn remove_scratch_clusters(&self) -> Result<(), Error> {
        let until = OperationLimit::deadline(Instant::now() + CLEANUP_TIMEOUT);
        let what = "deleting the files of the checks";
        let place = self
            .upgrade_files(what, &until, |layout, _| Ok(layout.check.clone()))
            .await?;
        end_processes(&place).await?;
        self.upgrade_files(what, &until, |layout, _| remove_tree(&layout.check))
            .await
    }

    /// Runs pg_upgrade's checks on the real server, because the rehearsal has no subscriptions and no slots.
    async fn check_logical_replication(
        &self,
        sandbox: &Sandbox,
        subject: &Subject<'_>,
        new: &Cluster,
        report: &mut UpgradeReport,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let (settings, source) = (self.settings(), &subject.source);
        if subject.from < MIGRATES_LOGICAL_REPLICATION
            || !source.has_subscriptions && source.logical_slots.is_empty()
        {
            return Ok(());
        }
        let old = Cluster {
            programs: self.clone(),
            major: subject.from,
            directory: std::path::absolute(&settings.data_dir)
                .map_err(Error::file("resolve", &settings.data_dir))?,
            configuration: current_configuration(&settings),
            is_original: true,
        };
        let port = self
            .connect(until.deadline)
            .await?
            .value("SHOW port", until.deadline)
            .await?;
        let port = port.and_then(|it| it.parse().ok()).unwrap_or_default();
        match sandbox.check_live(&old, port, new, until).await {
            // pg_upgrade needs a Unix socket, and the role that has run initdb.
            Err(Error::NotPossible(problem)) if problem.contains("connection to server") => report
                .warn(
                    format!("the subscriptions and the logical slots are not checked: {problem}"),
                    "if pg_upgrade fails on them, the cluster returns to the old version",
                ),
            Err(Error::NotPossible(problem)) => report.refuse(
                problem,
                "correct that. -p changes a setting of the new version",
            ),
            result => result?,
        }
        Ok(())
    }

    async fn rehearse(
        &self,
        sandbox: &Sandbox,
        subject: &Subject<'_>,
        new: &Cluster,
        place: &Path,
        report: &mut UpgradeReport,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let settings = self.settings();
        let old = Cluster {
            programs: self.clone(),
            major: subject.from,
            directory: place.join("old"),
            configuration: current_configuration(&settings),
            is_original: false,
        };
        let schema = place.join("schema.sql");
        let (dump, _passwords) = self.client_program("pg_dumpall", "--dbname")?;
        let dump = dump.args([
            "--schema-only",
            "--no-tablespaces",
            "--no-subscriptions",
            "--no-role-passwords",
            "--no-sync",
        ]);
        // pg_dumpall ignores the database of a connection string.
        let dump = dump
            .arg(format!("--database={}", settings.database))
            .arg("--file")
            .arg(&schema);
        let initdb = subject
            .source
            .initdb(sandbox, self, old.major, &old.directory, until);
        tokio::try_join!(initdb, async { Ok(dump.quiet().success(until).await?) })?;

        let server = sandbox.start(&old, &[], until).await?;
        let load = sandbox
            .run(settings.binary("psql"))
            .args(["-X", "-q", "-d", "postgres", "-f"]);
        let loaded = load.arg(&schema).success(until).await?;
        server.stop().await?;
        let own_role = format!("role \"{}\" already exists", subject.source.install_user);
        let errors = loaded
            .stderr
            .lines()
            .filter_map(|line| Some(line.split_once("ERROR:")?.1.trim()));
        let errors: Vec<&str> = errors.filter(|error| *error != own_role).collect();
        if let Some(first) = errors.first() {
            report.warn(
                format!("the rehearsal lacks {} statements of the schema. The first one failed with: {first}", errors.len()),
                "if pg_upgrade fails on these objects, the cluster returns to the old version",
            );
        }

        let began = Instant::now();
        match sandbox.pg_upgrade(&old, new, until).await {
            Ok(warnings) => {
                warnings.consequence().inspect(|it| report.foresee(it));
                let seconds = began.elapsed().as_secs_f64();
                report.pass(format!(
                    "rehearsal: pg_upgrade converted a copy of the schema in {seconds:.1} s"
                ));
                report.estimate_seconds = Some(seconds * ESTIMATE_FACTOR + ESTIMATE_BASE);
                if subject.source.needs_carrying {
                    carry::rehearse(self, sandbox, new, until).await?;
                }
            }
            Err(Error::NotPossible(problem)) => {
                // A minor release of the old version has added this function.
                let mut remedy = match problem.contains("pg_attver") {
                    true => format!("this release of PostgreSQL {} is too old: install the latest one", new.major),
                    false => "change or drop that object, or install the latest release of the new version".into(),
                };
                if let Some(logs) = &subject.plan.log_directory
                    && keep_reports(&new.directory, logs).is_ok()
                {
                    remedy += &format!(". The logs are in {}", logs.display());
                }
                report.refuse(
                    format!("the rehearsal on a copy of the schema failed: {problem}"),
                    &remedy,
                );
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Prepares a client program that connects to the local server as the superuser. The password file must outlive the program.
    pub(super) fn client_program(
        &self,
        program: &str,
        option: &str,
    ) -> Result<(Run<'static>, Option<tempfile::NamedTempFile>), Error> {
        let settings = self.settings();
        let major = self
            .memory(|memory| memory.major)
            .unwrap_or(crate::MIN_MAJOR);
        let target = settings.local_conninfo();
        let passwords = self.password_file(&target, &settings.superuser)?;
        let target = target
            .with_credentials(&settings.superuser)
            .for_version(major);
        let mut run = Run::new(settings.binary(program))
            .arg(format!("{option}={target}"))
            .arg("--no-password")
            .logs_in_as(&settings.superuser)
            .env("PGOPTIONS", SESSION_OPTIONS)
            .kerberos(&settings)
            .c_locale();
        if let Some(file) = &passwords {
            run = run.env("PGPASSFILE", file.path());
        }
        Ok((run, passwords))
    }
}

/// Returns the error of a trial start of the new version with all of the member's settings, including memory and certificates.
async fn try_settings(
    new: &Cluster,
    trial: &Path,
    until: &OperationLimit,
) -> Result<Option<String>, Error> {
    let real = new.programs.settings();
    let settings = Settings {
        data_dir: trial.to_owned(),
        config_dir: trial.to_owned(),
        pg_hba: Vec::new(),
        pg_ident: Vec::new(),
        pg_hosts: Vec::new(),
        ..Settings::clone(&real)
    };
    let (file, configuration) = (settings.config_file(), new.configuration.clone());
    let (cluster, trial) = (new.directory.clone(), trial.to_owned());
    let prepare = move || {
        create_directory(&trial, &cluster)?;
        std::fs::write(&file, configuration).map_err(Error::file("write", &file))?;
        // The paths of certificates may be relative to the data directory. The trial only reads through these links.
        let data_dir =
            std::path::absolute(&real.data_dir).map_err(Error::file("resolve", &real.data_dir))?;
        let mut linked = local_entries(&data_dir)?;
        linked.retain(|entry| name(entry) != name(&file) && !name(entry).is_empty());
        linked.extend(["PG_VERSION", "global"].map(|name| cluster.join(name)));
        linked.iter().try_for_each(|entry| {
            let link = trial.join(name(entry));
            std::os::unix::fs::symlink(entry, &link).map_err(Error::file("create", link))
        })
    };
    new.programs
        .disk("preparing a trial start", until.deadline, prepare)
        .await?;
    let trial = Server::new(settings);
    let start = async { Ok(trial.trial_start(true, until.deadline).await) };
    let error = limited("the trial start", until, start).await?;
    // The operator knows the files by their real place.
    let [from, to] = [&trial, &new.programs].map(|it| it.settings().data_dir.display().to_string());
    Ok(error.map(|error| error.replace(&from, &to)))
}

/// Loads each library in the new version, and compares the collations.
async fn try_libraries(
    sandbox: &Sandbox,
    new: &Cluster,
    subject: &Subject<'_>,
    report: &mut UpgradeReport,
    until: &OperationLimit,
) -> Result<(), Error> {
    let remedy = format!(
        "install it for PostgreSQL {} on this host, or drop what uses it",
        new.major
    );

    let server = match sandbox.start(new, &[], until).await {
        Ok(server) => server,
        Err(error) => {
            report.refuse(
                format!(
                    "PostgreSQL {} does not work with this member's settings: {}",
                    new.major,
                    chain(&error)
                ),
                &remedy,
            );
            return Ok(());
        }
    };
    let connection = sandbox.connect("template1", until).await?;
    for library in &subject.libraries {
        match connection
            .query(&format!("LOAD {}", literal(library)), until.deadline)
            .await
        {
            Ok(_) => {}
            Err(Error::Refused { problem, .. }) => {
                report.refuse(
                    format!(
                        "PostgreSQL {} cannot load the library {library}: {problem}",
                        new.major
                    ),
                    &remedy,
                );
            }
            Err(error) => return Err(error),
        }
    }
    let collations = subject
        .source
        .dependents
        .collations(&connection, until.deadline);
    collations.await?.inspect(|it| report.foresee(it));
    drop(connection);
    server.stop().await
}
