//! The invitation that creates a standby cluster.
//!
//! It has the lasting keys, and no authority of the inviting cluster. So the other site can replicate and rewind, and applications
//! verify it with the same root. It can change neither the data nor the settings here.

use primacy_client::{global_config, members};
use primacy_config::{GlobalConfig, Map, TimingLimits};
use primacy_ha::link::changes;
use primacy_model::link::{OTHERS_KEY, OWN_KEY, SLOT_PREFIX, SWITCH_KEY, Site, slot};
use primacy_model::{ConnUrl, slot_name};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::invitation::{Blueprint, Invitation, Role};
use super::keys::Lasting;
use super::layout::Layout;
use super::record::{Record, Stage};
use super::{files, first_member, init, rekey, requirements, trial};
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::host::LocalMember;
use crate::procedures::steps::Progress;
use crate::sql::connection::Connection;
use crate::sql::libpq::Login;

#[derive(Serialize, Deserialize)]
pub(super) struct SecondSite {
    pub(super) cluster: Blueprint,
    address: String,
    major: u32,
    client_names: Vec<String>,
    lasting: Lasting,
    /// `None` if the site exists, and only needs the keys.
    source: Option<Source>,
}

#[derive(Serialize, Deserialize)]
struct Source {
    /// The names of the members, and the hosts of those that may lead.
    members: Vec<String>,
    hosts: Vec<String>,
    settings: Map,
}

/// Returns whether a cluster with these settings follows another site, or keeps WAL for one.
pub(super) fn is_linked(settings: &Map) -> bool {
    let global = GlobalConfig::from_dynamic(settings, TimingLimits::EMBEDDED).0;
    global.standby_cluster.is_some()
        || !global.links.others.is_empty()
        || global
            .permanent_slots
            .keys()
            .any(|it| it.starts_with(SLOT_PREFIX))
}

/// Writes the invitation, and creates the slot from which the site will stream.
pub(super) async fn invite(
    context: &Context,
    own: &Invitation,
    member: &LocalMember,
    scope: &str,
) -> Result<SecondSite, Failure> {
    let (options, scope) = (&context.options, requirements::name("cluster", scope)?);
    let Some(lasting) = own.keys.lasting() else {
        refuse!(
            "the keys of this cluster are from release 0.3.0, and cannot be shared. Upgrade all hosts, and run `primacy rekey` once"
        );
    };
    if scope == own.cluster.scope {
        refuse!("the standby cluster needs another name than {scope}");
    }
    let mut site = SecondSite {
        cluster: Blueprint {
            scope,
            id: format!("{:032x}", rand::random::<u128>()),
            ..own.cluster.clone()
        },
        address: requirements::address(options)?,
        major: member.major().await?.unwrap_or(own.major),
        client_names: own.client_names.clone(),
        lasting: lasting.clone(),
        source: None,
    };
    if options.is_set("rekey") {
        return Ok(site);
    }
    let (clients, cluster) = (init::clients(options)?, member.read().await?);
    if global_config(&cluster).standby_cluster.is_some() {
        refuse!("this is a standby cluster. Run the command on a member of the primary site");
    }
    let leaders = cluster
        .members
        .iter()
        .filter(|it| !it.data.tags.nofailover() || cluster.is_led_by(&it.name));
    let hosts: Vec<String> = leaders
        .filter_map(|it| Some(members::address(it).ok()?.host))
        .collect();
    if hosts.contains(&site.address) {
        refuse!(
            "{} is a member of this cluster. --address is the first host of the other site",
            site.address
        );
    }
    let mut settings = cluster
        .config
        .as_ref()
        .map(|it| it.value.clone())
        .unwrap_or_default();
    // The slots are for the consumers of this site.
    settings.retain(|key, _| {
        ![
            "slots",
            "permanent_slots",
            "permanent_replication_slots",
            SWITCH_KEY,
        ]
        .contains(&key.as_str())
    });
    if let Some(rules) = settings
        .get_mut("postgresql")
        .and_then(|it| it["pg_hba"].as_array_mut())
    {
        rules.extend(
            files::client_rules(&clients, "scram-sha-256")
                .into_iter()
                .map(Into::into),
        );
    }
    let slot = slot(&site.cluster.scope);
    let first = Site {
        name: own.cluster.scope.clone(),
        hosts: hosts.clone(),
        ..global_config(&cluster).links.own
    };
    let link = changes::link(&first, &site.cluster.scope, &site.address);
    settings.extend(link.standby_records);
    member.patch_config(link.primary_patch.into()).await?;
    Progress::of(context).step(format!(
        "The slot {slot} keeps WAL for that site from now on. If you do not create the site, \
         run `{}`.",
        changes::unlink(&first.name, &site.cluster.scope)
    ));
    let members = cluster
        .members
        .iter()
        .map(|it| slot_name(&it.name))
        .collect();
    site.source = Some(Source {
        members,
        hosts,
        settings,
    });
    Ok(site)
}

/// Makes this host the first member of the standby cluster, or gives an existing one the new lasting keys.
pub(super) async fn join(context: &mut Context, site: SecondSite) -> Result<(), Failure> {
    let layout = Layout::new(&context.options, Role::Member)?;
    let _lock = layout.lock()?;
    let scope = &site.cluster.scope;
    let known = Record::read(&layout)?;
    if let Some(known) = known
        .as_ref()
        .filter(|it| it.invitation.cluster.scope != *scope || it.invitation.address != site.address)
    {
        return Err(first_member::other_options(&layout, known));
    }
    let has_same_keys = known
        .as_ref()
        .is_none_or(|it| it.invitation.keys.lasting() == Some(&site.lasting));
    let (mut record, source) = match (known, &site.source) {
        (Some(known), _) if known.stage > Stage::Installed => {
            return match (has_same_keys, context.options.is_set("rekey")) {
                (true, _) if known.stage == Stage::Finished => context.print(format!(
                    "This host is already a member of {scope}.\n{}Nothing changed.",
                    layout.stopped_notice().await
                )),
                (_, true) => rekey::follow(context, &layout, known, site.lasting).await,
                (_, false) => refuse!(
                    "the invitation has other keys than this site. If that is intended, add --rekey"
                ),
            };
        }
        (_, None) => refuse!(
            "this invitation only has new keys for an existing site. Write it without --rekey"
        ),
        (Some(known), Some(_)) if !has_same_keys => {
            return Err(first_member::other_options(&layout, &known));
        }
        (Some(known), Some(source)) => (known, source),
        (None, Some(source)) => (admitted(context, &layout, &site, source).await?, source),
    };
    if record.stage == Stage::New {
        super::tuning::fit(&Progress::of(context), &layout, &mut record)?;
        layout.prepare(&mut record)?;
        first_member::create_store(&layout, &record)?;
    }
    if !layout.config().exists() {
        let mut settings = files::cluster_settings(source.settings.clone(), &record, &[], &layout);
        let section = json!({"host": source.hosts.join(","), "port": site.cluster.port, "primary_slot_name": slot(scope)});
        settings.insert("standby_cluster".into(), section);
        for key in [OWN_KEY, OTHERS_KEY] {
            settings.extend(
                source
                    .settings
                    .get(key)
                    .map(|it| (key.to_owned(), it.clone())),
            );
        }
        layout.write_config(&mut record, Some(json!({"dcs": settings})))?;
    }
    if first_member::start(context, &layout, &record)
        .await?
        .is_none()
    {
        return Ok(());
    }
    record.save(&layout, Stage::Finished)?;
    context.print(format!(
        "{} leads the standby cluster {scope}.",
        record.name
    ))?;
    context.print("Next, add two hosts with `primacy invite` on this one, and `primacy join`.")
}

/// Returns the record of the first host, after all checks.
async fn admitted(
    context: &Context,
    layout: &Layout,
    site: &SecondSite,
    source: &Source,
) -> Result<Record, Failure> {
    let options = &context.options;
    requirements::locales(&site.cluster.locales).await?;
    let (_, major, bin_dir) = requirements::programs(options, Some(site.major)).await?;
    let invitation = first_member::invitation(
        options,
        site.cluster.clone(),
        site.address.clone(),
        major,
        site.client_names.clone(),
        site.lasting.clone(),
    )?;
    let record = Record::new(options, bin_dir, invitation)?;
    if source.members.contains(&slot_name(&record.name)) {
        refuse!(
            "the other site has a member {}. Choose another name with --name",
            record.name
        );
    }
    requirements::unused_host(layout, &record)?;
    let (trial, _keys) = trial::with_keys(layout, &record)?;
    let login = Login::of_role(
        &files::tree(&trial, &record),
        "replication",
        &Default::default(),
    );
    // Any of them may be the primary later.
    for host in &source.hosts {
        let server = ConnUrl {
            host: host.clone(),
            port: site.cluster.port,
            database: None,
        };
        Connection::open(&server, &login).await.map_err(|error| {
            Failure::refused(format!(
                "this host cannot use the other site: {}. Check the firewall",
                error.text.trim_end()
            ))
        })?;
    }
    Ok(record)
}
