//! `init`: creates the authorities, the store, and the first member.

use ipnet::IpNet;
use itertools::Itertools;
use primacy_config::Map;
use primacy_postgres::{SYNC_METHOD, can_recover_with_syncfs};
use serde_json::json;

use super::invitation::{Blueprint, DEDICATED_ROLES, Inheritance, Role};
use super::keys::Lasting;
use super::layout::Layout;
use super::record::{Record, Stage};
use super::{adoption, files, first_member, repetition, requirements, restored, tuning};
use crate::Failure;
use crate::cli::Options;
use crate::context::Context;
use crate::error::refuse;
use crate::procedures::restore::wanted::Wanted;

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let options = &context.options;
    let (layout, clients, wanted) = (
        Layout::new(options, Role::Member)?,
        clients(options)?,
        Wanted::read(options)?,
    );
    let restores = options.is_set("restore");
    if !restores
        && (Wanted::has_target(options) || wanted.timeline.is_some() || wanted.backup.is_some())
    {
        return Err(
            options.invalid("'--to', its variants, '--backup', and '--timeline' need '--restore'.")
        );
    }
    if restores && options.text("locale").is_some() {
        return Err(options.invalid("With '--restore', the backup determines the locale."));
    }
    if options.is_set("adopt") {
        if restores || options.text("locale").is_some() {
            return Err(options.invalid("'--adopt' cannot be used with '--restore' or '--locale'."));
        }
        if options.is_set("tune") {
            return Err(options.invalid(
                "'--adopt' keeps the server's settings, so it cannot be used with '--tune'.",
            ));
        }
        return adoption::run(context, &layout, &clients).await;
    }
    if options.text("server-ca").is_some()
        || ["new-certificate", "dry-run"]
            .iter()
            .any(|it| options.is_set(it))
    {
        return Err(
            options.invalid("'--server-ca', '--new-certificate', and '--dry-run' need '--adopt'.")
        );
    }
    let requested = requested(options, &layout).await?;
    let _lock = layout.lock()?;
    let mut record = match Record::read(&layout)? {
        Some(known) => repetition::continued(known, requested, &layout)?,
        None => requirements::unused_host(&layout, &requested).map(|()| requested)?,
    };
    let (scope, name) = (record.invitation.cluster.scope.clone(), record.name.clone());
    if record.stage > Stage::Installed {
        return context.print(format!(
            "This host is already the member {name} of {scope}.\n{}Nothing changed.",
            layout.stopped_notice().await
        ));
    }
    if record.stage == Stage::New {
        let restore = if restores {
            Some(restored::plan(context, &layout, &mut record, &wanted).await?)
        } else {
            None
        };
        layout.prepare(&mut record)?;
        let _owner = layout.account.assume()?;
        if let Some(restore) = restore {
            restored::replay(context, &restore).await?;
        }
        first_member::create_store(&layout, &record)?;
    } else if restores && !restored::has_data(&layout, &record) {
        if layout.root.is_none() {
            layout.systemctl(&["stop"]).await?;
        }
        // The agent may just have moved the data.
        if !restored::has_data(&layout, &record) {
            let restore = restored::plan(context, &layout, &mut record, &wanted).await?;
            let _owner = layout.account.assume()?;
            restored::replay(context, &restore).await?;
        }
    }
    if !layout.config().exists() {
        let (mut bootstrap, former) = match restores {
            true => restored::bootstrap(&layout, &record),
            false => (
                json!({"initdb": ["data-checksums", {"encoding": "UTF8"}, {"locale": locale(options)}]}),
                Map::new(),
            ),
        };
        // The clients of an adopted server may log in with the usual roles.
        let rules = former
            .get("postgresql")
            .and_then(|it| it["pg_hba"].as_array());
        if rules.into_iter().flatten().any(|it| {
            it.as_str()
                .is_some_and(|it| it.contains(&DEDICATED_ROLES.join(",")))
        }) {
            record.invitation.cluster.adoption = Some(Inheritance::default());
        }
        bootstrap["dcs"] = files::cluster_settings(former, &record, &clients, &layout).into();
        let cluster = &record.invitation.cluster;
        // Otherwise PostgreSQL calls fsync for each of its files after a crash, while no client can write.
        if !restores && can_recover_with_syncfs(&layout.data(cluster), record.invitation.major) {
            bootstrap["dcs"]["postgresql"]["parameters"][SYNC_METHOD] = "syncfs".into();
        }
        let sizes = cluster.sizes.clone();
        for (name, value) in tuning::parameters(&sizes) {
            bootstrap["dcs"]["postgresql"]["parameters"][name] = value.into();
        }
        layout.write_config(&mut record, Some(bootstrap))?;
        if !sizes.is_empty() {
            context.print(format!(
                "Tuned PostgreSQL for this host. `primacy edit-config -p` changes these values:\n  {}",
                tuning::assignments(&sizes).join("\n  ")
            ))?;
        }
    }
    let Some(member) = first_member::start(context, &layout, &record).await? else {
        return Ok(());
    };
    if restores {
        let _owner = layout.account.assume()?;
        restored::copy(&layout, &record)
            .remove(&member.programs(None).await?)
            .await?;
    }
    record.save(&layout, Stage::Finished)?;
    let locale =
        (record.invitation.cluster.locales.first()).map(|it| format!(" and the locale {it}"));
    context.print(format!(
        "{name} leads the cluster {scope}, with PostgreSQL {}{}.",
        record.invitation.major,
        locale.unwrap_or_default()
    ))?;
    context.print("Next, add two hosts with `primacy invite` and `primacy join`. There are no backups until `primacy backup enable`.")
}

fn locale(options: &Options) -> &str {
    options.text("locale").unwrap_or("C.UTF-8")
}

pub(super) fn clients(options: &Options) -> Result<Vec<IpNet>, Failure> {
    networks(&options.texts("clients"))
}

pub(super) fn networks(texts: &[String]) -> Result<Vec<IpNet>, Failure> {
    let parse = |text: &str| match text
        .parse::<IpNet>()
        .or_else(|_| text.parse::<std::net::IpAddr>().map(IpNet::from))
    {
        Ok(network) => Ok(network.trunc()),
        Err(_) => refuse!("--clients has {text:?}. Name a network such as 10.0.0.0/24"),
    };
    texts
        .iter()
        .flat_map(|it| it.split(','))
        .map(str::trim)
        .map(parse)
        .collect()
}

/// Returns the cluster that the options describe. `own_port` is that of an adopted server.
pub(super) fn blueprint(options: &Options, own_port: Option<u16>) -> Result<Blueprint, Failure> {
    let port = |name, usual| {
        let given = options.parsed(name, "a port from 1024 to 65534", |it| {
            it.parse().ok().filter(|it| (1024..u16::MAX).contains(it))
        });
        given.map(|it| it.unwrap_or(usual))
    };
    let cluster = Blueprint {
        scope: requirements::name("cluster", options.cluster().unwrap_or_default())?,
        id: format!("{:032x}", rand::random::<u128>()),
        data_dir: requirements::path(options, "data-dir")?,
        port: own_port.map_or_else(|| port("port", 5432), Ok)?,
        api_port: port("api-port", 8008)?,
        store_port: port("store-port", 2380)?,
        router_port: port("router-port", 5000)?,
        locales: Vec::from_iter((!options.is_set("restore")).then(|| locale(options).into())),
        listens_locally: true,
        strict_exit_codes: true,
        sizes: tuning::Sizes::new(),
        adoption: None,
    };
    // Routers on hosts of their own may have the port that applications already use.
    let port = Some(cluster.port)
        .filter(|it| *it != cluster.router_port)
        .unwrap_or(0);
    if ![
        port,
        cluster.store_port,
        cluster.api_port,
        cluster.api_port + 1,
        cluster.router_port,
        cluster.router_port + 1,
    ]
    .iter()
    .all_unique()
    {
        refuse!(
            "the ports must differ. Routers also use the ones after --api-port and --router-port"
        );
    }
    Ok(cluster)
}

/// Returns the record of a new cluster with these options.
async fn requested(options: &Options, layout: &Layout) -> Result<Record, Failure> {
    let (mut cluster, address) = (blueprint(options, None)?, requirements::address(options)?);
    if options.is_set("tune") {
        cluster.sizes = tuning::of_host(layout, &cluster)?;
    }
    requirements::locales(&cluster.locales).await?;
    let (_, major, bin_dir) = requirements::programs(options, None).await?;
    let mut init = options.texts("clients");
    init.extend(
        [
            options.is_set("restore").then_some("restore"),
            options.text("to"),
            options.text("timeline"),
            options.text("to-lsn"),
            options.text("to-xid"),
            options.text("to-name"),
            options.is_set("exclusive").then_some("exclusive"),
            options.text("backup"),
            options.text("stanza"),
            options.text("repo"),
        ]
        .into_iter()
        .flatten()
        .map(String::from),
    );
    let names = requirements::client_names(options, &Map::new())?;
    let invitation =
        first_member::invitation(options, cluster, address, major, names, Lasting::new()?)?;
    let mut record = Record::new(options, bin_dir, invitation)?;
    record.init = Some(init);
    Ok(record)
}
