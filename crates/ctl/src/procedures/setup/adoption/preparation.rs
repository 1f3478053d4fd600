//! Everything that precedes the start of the agent: the plan of an adoption, its text, and its files.

use std::collections::BTreeMap;
use std::path::Path;

use ipnet::IpNet;
use itertools::Itertools;
use primacy_client::escape;
use primacy_client::secrets::may_contain_secret;
use primacy_config::Map;
use primacy_postgres::{read_lossy, rewind_grants, router_grants};
use serde_json::json;

use super::certificate::KeptFile;
use super::plan::{self, Change, NOT_COPIED};
use super::service::Service;
use super::survey::{self, ROLE_COMMENT, Survey};
use super::{Adopted, Before, certificate, keep_original};
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::host::{Account, value};
use crate::procedures::setup::invitation::DEDICATED_ROLES;
use crate::procedures::setup::keys::Lasting;
use crate::procedures::setup::layout::Layout;
use crate::procedures::setup::record::Record;
use crate::procedures::setup::requirements::CLIENT_NAMES;
use crate::procedures::setup::{files, first_member, init, requirements, sandbox};
use crate::sql::connection::Connection;

pub(super) struct Preparation {
    pub(super) record: Record,
    session: Connection,
    survey: Survey,
    service: Service,
    parameters: BTreeMap<String, String>,
    settings: Map,
    changes: Vec<Change>,
    kept_files: Vec<KeptFile>,
}

impl Preparation {
    /// Fails if the server cannot be adopted. Changes nothing.
    pub(super) async fn new(
        context: &Context,
        layout: &Layout,
        clients: &[IpNet],
    ) -> Result<Self, Failure> {
        let options = &context.options;
        let (requested, address) = (
            init::blueprint(options, None)?,
            requirements::address(options)?,
        );
        let session = survey::connect(
            &layout.account,
            requested.data_dir.as_deref(),
            requested.port,
        )
        .await?;
        let survey = Survey::of(&session).await?;
        plan::require_adoptable(&survey)?;
        let (data_dir, config_file) = (survey.data_dir(), Path::new(survey.get("config_file")));
        let owner = Account::owner_of(data_dir)?;
        if owner.name() != layout.account.name() {
            refuse!(
                "{} belongs to {}. Run the command as that user, with --directory",
                data_dir.display(),
                owner.name()
            );
        }
        let service = layout.root.as_ref().map_or_else(
            || Service::of(data_dir, config_file),
            |_| Service::default(),
        );
        if let Some(obstacle) = sandbox::forbidden_command(layout, survey.get("archive_command"))
            .filter(|_| plan::has_archive(&survey))
        {
            refuse!("{obstacle}");
        }
        let variables = layout.etc.join("env.conf");
        if let Some(path) = service.environment().filter(|_| !variables.exists()) {
            refuse!(
                "the server gets environment variables from {}. Write them into {} as NAME=VALUE, on each member",
                path.display(),
                variables.display()
            );
        }

        let mut cluster = init::blueprint(options, survey.get("port").parse().ok())?;
        cluster.data_dir = Some(data_dir.into());
        cluster.locales = survey.locales.clone();
        cluster.adoption = Some(certificate::inheritance(options, &survey, &address)?);
        let keeps_certificate = cluster.adoption.iter().any(|it| !it.server_root.is_empty());
        let kept_files = match keeps_certificate {
            true => KeptFile::all(layout, &survey),
            false => Vec::new(),
        };
        let own_parameters = own_parameters(layout, &survey, &kept_files);
        let listen = list(survey.get("listen_addresses"))
            .filter(|it| *it != address)
            .map(String::from)
            .collect();
        let shared = keeps_certificate.then(|| {
            (
                CLIENT_NAMES.into(),
                json!(certificate::shared_names(&survey, &address)),
            )
        });
        let names = requirements::client_names(options, &Map::from_iter(shared))?;
        let invitation = first_member::invitation(
            options,
            cluster,
            address,
            survey.major,
            names,
            Lasting::new()?,
        )?;
        let bin_dir = match requirements::programs(options, Some(survey.major)).await {
            Ok((found, _, bin_dir))
                if options.text("bin-dir").is_some()
                    || found.bin_dir.as_ref() == Some(&survey.bin_dir) =>
            {
                bin_dir
            }
            Err(error) if options.text("bin-dir").is_some() => return Err(error),
            _ => Some(survey.bin_dir.clone()),
        };
        let mut record = Record::new(options, bin_dir, invitation)?;
        record.adopted = Some(Adopted {
            listen,
            parameters: own_parameters,
            before: None,
        });
        record.wal_dir = files::outside_wal(data_dir);

        let parameters = plan::cluster_parameters(&survey);
        let settings = cluster_settings(layout, &record, &survey, &parameters, clients)?;
        let changes = plan::changes(
            &survey,
            parameters
                .clone()
                .into_iter()
                .chain(local_parameters(layout, &record)),
        );
        let is_kept = |name: &String| {
            !NOT_COPIED.contains(&name.as_str())
                && !primacy_postgres::is_recovery_guc(name)
                && changes.iter().all(|it| it.name != *name)
        };
        let kept = survey
            .settings
            .iter()
            .filter(|(name, it)| is_kept(name) && it.source != "override");
        let needs_restart = !service.units.is_empty() || changes.iter().any(|it| it.needs_restart);
        let (altered, moved) = plan::altered(&survey, &parameters);
        let before = Before {
            started_at: needs_restart.then(|| survey.started_at.clone()),
            service: service.clone(),
            altered,
            moved,
            settings: kept
                .map(|(name, it)| (name.clone(), it.value.clone()))
                .collect(),
        };
        if let Some(adopted) = &mut record.adopted {
            adopted.before = Some(before);
        }
        Ok(Preparation {
            record,
            session,
            survey,
            service,
            parameters,
            settings,
            changes,
            kept_files,
        })
    }

    pub(super) fn text(&self) -> String {
        let Self {
            record,
            survey,
            service,
            ..
        } = self;
        let cluster = &record.invitation.cluster;
        let needs_restart = record
            .adopted
            .iter()
            .flat_map(|it| &it.before)
            .any(|it| it.started_at.is_some());
        let mut lines = vec![
            format!("PostgreSQL {} in {} becomes the member {} of {}:", survey.major, survey.data_dir().display(), record.name, cluster.scope),
            format!("  1. create the roles {}", DEDICATED_ROLES.join(", ")),
            "  2. move the settings to postgresql.base.conf in that directory, and the access rules to `primacy edit-config`".into(),
            match service.units.is_empty() {
                true => "  3. start the agent. No service of this server was found: nothing else may start it from then on".into(),
                false => format!("  3. start the agent, and disable {}", service.units.join(" and ")),
            },
            match needs_restart {
                true => "  4. restart PostgreSQL once, which ends all sessions. These settings change:".into(),
                false => "  4. reload PostgreSQL. No restart is needed. These settings change:".into(),
            },
        ];
        let shown = |it: &str| {
            if may_contain_secret(it) {
                "(hidden)".into()
            } else {
                format!("'{it}'")
            }
        };
        lines.extend(self.changes.iter().map(|it| {
            format!(
                "       {}: {} -> {}",
                it.name,
                shown(&it.from),
                shown(&it.to)
            )
        }));
        lines.push(
            "Once a second member has joined, commits wait for it (synchronous_mode).".into(),
        );
        if let Some(inherited) = cluster
            .adoption
            .as_ref()
            .filter(|it| !it.server_root.is_empty())
        {
            let limit = inherited.lacks_address.then(|| {
                format!(
                    " It does not name {}, so other hosts verify only its root.",
                    record.invitation.address
                )
            });
            lines.push(format!(
                "The server keeps the certificate {}.{}",
                survey.get("ssl_cert_file"),
                limit.unwrap_or_default()
            ));
        }
        let copied = self.kept_files.iter().filter(|it| it.source.is_some());
        let copied = copied.map(|it| it.path.display()).join(" and ");
        if !copied.is_empty() {
            lines.push(format!("From now on, renew it in {copied}: a rewind would replace the files in the data directory."));
        }
        if survey.get("ssl_cert_file").contains("snakeoil")
            && cluster.adoption.iter().any(|it| !it.server_root.is_empty())
        {
            lines.push("That is Debian's own one. Unless a client verifies it, add --new-certificate: `check` warns while the members differ.".into());
        }
        if survey.get("ssl") != "on" || survey.get("ssl_ca_file").is_empty() {
            lines.push("The server will ask clients for a certificate. A client that offers one of another authority is refused, also with a password.".into());
        }
        if let Some(directory) = &record.wal_dir {
            lines.push(format!("The WAL of this member stays in {directory}. New copies on other hosts keep theirs in the data directory, unless their postgresql.basebackup has a waldir."));
        }
        if !record.invitation.client_names.is_empty() {
            lines.push(format!(
                "Further members and routers get certificates for {}.",
                record.invitation.client_names.join(", ")
            ));
        }
        if plan::has_archive(survey) {
            lines.push("The archive continues. Every member will need the programs and the storage that it uses.".into());
        }
        lines.extend(self.standby_lines());
        if !survey.slots.is_empty() {
            lines.push(format!("These slots stay, and `primacy check` says how to keep them through a failover: {}.", survey.slots.join(", ")));
        }
        lines.iter().map(|it| escape::line(it)).join("\n")
    }

    /// Describes the effect on standbys that are not members.
    fn standby_lines(&self) -> Vec<String> {
        let (standbys, mut lines) = (&self.survey.standbys, Vec::new());
        if !standbys.is_empty() {
            lines.push(format!(
                "These standbys continue, but follow no failover until they join: {}.",
                standbys.join(", ")
            ));
            let free = plan::free_senders(&self.survey);
            if free < plan::MEMBER_SENDERS {
                lines.push(format!(
                    "Warning: max_wal_senders leaves {free} free, and two new members need {}. Raise it on these standbys first, then with `primacy edit-config -p`.",
                    plan::MEMBER_SENDERS
                ));
            }
        }
        let names = plan::STANDBY_LIMITS.iter().map(|(name, _)| name);
        let raised = names
            .filter(|name| self.changes.iter().any(|it| it.name == **name))
            .join(", ");
        if !raised.is_empty() {
            lines.push(format!("No standby was found. If one exists, raise {raised} there first, or its replay stops."));
        }
        lines
    }

    /// Creates the roles, and writes all files. The server notices none of them yet.
    pub(super) async fn install(mut self, layout: &Layout) -> Result<Record, Failure> {
        layout.prepare(&mut self.record)?;
        for file in &self.kept_files {
            file.install(&layout.account)?;
        }
        first_member::create_store(layout, &self.record)?;
        let [superuser, replicator, router] = DEDICATED_ROLES;
        let roles = [
            (superuser, "SUPERUSER"),
            (replicator, "REPLICATION"),
            (router, ""),
        ];
        let missing = roles
            .iter()
            .filter(|(name, _)| !self.survey.roles.contains_key(*name));
        let mut statements = missing.map(|(name, right)| {
            format!("CREATE ROLE {name} LOGIN {right}; COMMENT ON ROLE {name} IS '{ROLE_COMMENT}';")
        });
        value(
            &self.session,
            &(statements.join("")
                + &rewind_grants(replicator, "postgres")
                + &router_grants(router)),
        )
        .await?;
        {
            let (owner, data_dir) = (&layout.account, self.survey.data_dir());
            let _owner = owner.assume()?;
            for name in [
                "postgresql.auto.conf",
                "postgresql.base.conf",
                "postgresql.conf",
                "pg_hba.conf",
                "pg_ident.conf",
            ] {
                keep_original(owner, &data_dir.join(name))?;
            }
            // With group access, the backups may run as another user.
            let mode = std::os::unix::fs::MetadataExt::mode(
                &data_dir
                    .metadata()
                    .map_err(Failure::file("read", data_dir))?,
            ) & 0o640;
            owner.write(
                &data_dir.join("postgresql.base.conf"),
                &plan::base_file(&self.survey, &self.parameters),
                mode,
            )?;
            // An agent fills an empty store from this file.
            owner.write(
                &data_dir.join("patroni.dynamic.json"),
                &json!(self.settings).to_string(),
                mode,
            )?;
        }
        layout.write_config(&mut self.record, None)?;
        Ok(self.record)
    }
}

fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',')
        .map(|it| it.trim().trim_matches('"'))
        .filter(|it| !it.is_empty())
}

/// Returns the parameters in which this host differs from those that join.
fn own_parameters(
    layout: &Layout,
    survey: &Survey,
    kept_files: &[KeptFile],
) -> BTreeMap<String, String> {
    let (sockets, usual) = (survey.get("unix_socket_directories"), layout.sockets());
    // PostgreSQL does not start with two paths to one directory.
    let is_missing = usual.canonicalize().is_ok_and(|usual| {
        list(sockets).all(|it| Path::new(it).canonicalize().ok().as_ref() != Some(&usual))
    });
    let sockets = if is_missing {
        format!("{sockets},{}", usual.display())
    } else {
        sockets.into()
    };
    kept_files
        .iter()
        .map(|it| (it.setting.into(), it.path.display().to_string()))
        // Debian's tools judge by this file. Without it, `pg_dropcluster` would delete the data of the running server.
        .chain(
            survey
                .file("external_pid_file")
                .map(|it| ("external_pid_file".into(), it.display().to_string())),
        )
        .chain([("unix_socket_directories".into(), sockets)])
        .collect()
}

/// Returns the parameters that the agent derives from this host's file.
fn local_parameters(layout: &Layout, record: &Record) -> impl Iterator<Item = (String, String)> {
    let cluster = &record.invitation.cluster;
    let mut parameters = files::tree(layout, record)["postgresql"]["parameters"].clone();
    parameters["cluster_name"] = json!(cluster.scope);
    parameters["listen_addresses"] = json!(files::listen_addresses(layout, record).join(","));
    for (name, file) in [
        ("config_file", "postgresql.conf"),
        ("hba_file", "pg_hba.conf"),
        ("ident_file", "pg_ident.conf"),
    ] {
        parameters[name] = json!(layout.data(cluster).join(file));
    }
    let parameters = parameters.as_object().cloned().unwrap_or_default();
    parameters
        .into_iter()
        .map(|(name, value)| (name, value.as_str().unwrap_or_default().to_owned()))
}

fn cluster_settings(
    layout: &Layout,
    record: &Record,
    survey: &Survey,
    parameters: &BTreeMap<String, String>,
    clients: &[IpNet],
) -> Result<Map, Failure> {
    let _owner = layout.account.assume()?;
    if read_lossy(survey.get("config_file"))
        .is_ok_and(|it| it.contains("It will be overwritten by Patroni!"))
    {
        refuse!(
            "Patroni or Primacy has written this server's postgresql.conf. To replace Patroni, follow migrate.md in the manual"
        );
    }
    let mut settings = files::initial_settings(layout);
    let section = &mut settings["postgresql"];
    section["parameters"] = json!(parameters);
    section["pg_hba"] = json!(survey::entries(Path::new(survey.get("hba_file")))?);
    let mappings = Some(Path::new(survey.get("ident_file"))).filter(|it| it.exists());
    section["pg_ident"] = json!(mappings.map(survey::entries).transpose()?);
    if let Some(recovery) = plan::recovery_settings(survey) {
        section["recovery_conf"] = recovery;
    }
    // The method md5 also admits SCRAM.
    let rules = files::client_rules(
        clients,
        if survey.has_md5_passwords {
            "md5"
        } else {
            "scram-sha-256"
        },
    );
    Ok(files::with_access(
        settings,
        record,
        rules,
        layout.account.name(),
    ))
}
