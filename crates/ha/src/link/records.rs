//! Keeps the records of the sites in `/config` current, and the settings that follow from them. Only the leader writes them.

use std::collections::BTreeSet;

use primacy_config::{GlobalConfig, Map};
use primacy_model::link::{self, Announcement, Answer, Links, Purpose, Site};
use primacy_model::{Cluster, slot_name};
use serde_json::json;

use super::changes;
use super::round::{Reply, Round};

/// The beginning of a line of `pg_ident` that only clusters of `init` have. It admits the certificate that their sites share.
const SHARED_CERTIFICATE: &str = "primacy primacy-replicator ";

/// Returns whether the cluster has another site. A link that release 0.4.0 has made has no records, and only its slot shows it.
pub fn may_be_linked(scope: &str, global: &GlobalConfig, cluster: &Cluster) -> bool {
    let section = global.standby_cluster.as_ref();
    let has_slot = section.is_some_and(|it| it.primary_slot_name == Some(link::slot(scope)))
        || (global.permanent_slots.keys()).any(|it| it.starts_with(link::SLOT_PREFIX));
    let postgresql = cluster
        .config
        .as_ref()
        .and_then(|it| it.value.get("postgresql"));
    let lines = postgresql.and_then(|it| it["pg_ident"].as_array());
    let mut lines = lines.into_iter().flatten().filter_map(|it| it.as_str());
    !global.links.others.is_empty()
        || has_slot && lines.any(|it| it.starts_with(SHARED_CERTIFICATE))
}

/// Returns what the servers show to other sites. A site that has ended its links shows nothing, and so keeps no other from starting.
pub fn announcement(global: &GlobalConfig) -> Option<Announcement> {
    let has_slot = (global.permanent_slots.keys()).any(|it| it.starts_with(link::SLOT_PREFIX));
    let is_standby = global.standby_cluster.is_some();
    let is_linked = has_slot || is_standby || !global.links.others.is_empty();
    (is_linked && !global.links.own.name.is_empty()).then(|| Announcement {
        site: Site {
            purpose: (is_standby.then_some(Purpose::Standby)).or(global.links.own.purpose),
            ..global.links.own.clone()
        },
        is_standby,
        upstream: global.upstream_site().map(|it| it.name.clone()),
    })
}

/// Removes what an interrupted `switchover-site` has left in the site that now follows `upstream`.
fn complete_switch(config: &mut Map, upstream: &str) {
    if config.shift_remove(link::SWITCH_KEY).is_some()
        && let Some(slots) = config.get_mut("slots").and_then(|it| it.as_object_mut())
    {
        slots.shift_remove(&link::slot(upstream));
    }
}

impl Round<'_> {
    /// Returns the next value of `/config`, if it must change.
    pub fn updated_config(&self) -> Option<Map> {
        let is_upgrading = self
            .cluster
            .upgrade_record()
            .is_some_and(|it| !it.phase.is_over());
        if self.global.pause || is_upgrading {
            return None;
        }
        let stored = &self.cluster.config.as_ref()?.value;
        let (mut config, mut links) = (stored.clone(), self.global.links.clone());
        self.update_own(&mut links.own);
        self.discover(&mut links);
        let has_slot = |site: &Site| {
            self.global
                .permanent_slots
                .contains_key(&link::slot(&site.name))
        };
        for site in links.others.values_mut() {
            if !has_slot(site) && self.needs_slot(site) {
                let patch = json!({link::slot(&site.name): {"type": "physical"}});
                primacy_config::scalar::patch(
                    &mut config,
                    &Map::from_iter([("slots".into(), patch)]),
                );
            }
            if let Some(answer) = self.best_answer(&site.name) {
                let current = &answer.announcement.site;
                if self.adopts_hosts(site, current) {
                    config["standby_cluster"]["host"] = current.hosts.join(",").into();
                }
                if self.is_followed_by(answer) {
                    // A server of that site whose agent is down may still announce the promotion that the operator has given up.
                    links.own.term = links.own.term.max(current.term);
                    links.own.purpose = Some(Purpose::Production);
                }
                if answer.is_writable
                    && self.streams()
                    && self
                        .global
                        .upstream_site()
                        .is_some_and(|it| it.name == site.name)
                {
                    complete_switch(&mut config, &site.name);
                }
                *site = current.clone();
            }
        }
        // This also removes the field `has_slot`, with which a leader of release 0.5.0 would end the link when the slot is dropped.
        config.insert(link::OWN_KEY.into(), json!(links.own));
        config.insert(link::OTHERS_KEY.into(), json!(links.others));
        if self.global.standby_cluster.is_none() && links.own.purpose == Some(Purpose::Standby) {
            // Patroni's command and `edit-config` only remove `standby_cluster`, and so do not say whether this is a test.
            let production = changes::production(&links).filter(|_| self.reaches_primary_site());
            let promotion = changes::promote(&config, production, self.wall);
            primacy_config::scalar::patch(&mut config, &promotion);
        }
        (config != *stored).then_some(config)
    }

    /// Returns whether this site accepts writes, and the other one is its standby cluster.
    fn is_followed_by(&self, answer: &Answer) -> bool {
        let theirs = &answer.announcement;
        self.is_primary()
            && self.global.standby_cluster.is_none()
            && theirs.site.purpose == Some(Purpose::Standby)
            && theirs.upstream.as_deref() == Some(self.scope)
    }

    /// Returns whether a server responds that may belong to a primary site, even if it accepts no writes at present.
    fn reaches_primary_site(&self) -> bool {
        self.replies.values().any(|reply| match reply {
            Reply::Answer(answer) => !answer.announcement.is_standby,
            Reply::Starting | Reply::Refused(_) => true,
            Reply::Failed(_) => false,
        })
    }

    /// An absent member keeps its address for as long as its slot, so that a reboot changes no setting of the other site.
    fn update_own(&self, own: &mut Site) {
        let members = self.cluster.members.iter();
        let mut hosts =
            BTreeSet::from_iter(members.filter_map(|it| Some(it.data.connection()?.host)));
        if self.cluster.absent_members().next().is_some() || self.cluster.leader_member().is_none()
        {
            hosts.extend(own.hosts.iter().cloned());
        }
        let hosts = Vec::from_iter(hosts);
        own.revision = own.revision.saturating_add(u64::from(own.hosts != hosts));
        (own.name, own.hosts) = (self.scope.into(), hosts);
        if self.global.standby_cluster.is_some() {
            own.purpose = Some(Purpose::Standby);
        }
    }

    /// Adds the sites that this one follows, or has a slot for.
    fn discover(&self, links: &mut Links) {
        for (host, answer) in self.answers() {
            let site = &answer.announcement.site;
            let is_linked = self.global.upstream_hosts().any(|it| it == host)
                || self
                    .global
                    .permanent_slots
                    .contains_key(&link::slot(&site.name));
            if is_linked && site.name != self.scope {
                links
                    .others
                    .entry(slot_name(&site.name))
                    .or_insert_with(|| site.clone());
            }
        }
    }

    /// Returns whether a site has returned, and will follow this one. A rewound server accepts no connections before it has streamed.
    fn needs_slot(&self, site: &Site) -> bool {
        let is_starting = |host| matches!(self.replies.get(host), Some(Reply::Starting));
        let will_follow = match self.best_answer(&site.name) {
            Some(it) if it.is_writable => false,
            Some(it) if it.announcement.is_standby => {
                it.announcement.upstream.as_deref() == Some(self.scope)
            }
            Some(it) => it.announcement.site.term < self.global.links.own.term,
            None => site.hosts.iter().any(is_starting),
        };
        will_follow
            && self.is_primary()
            && self.global.standby_cluster.is_none()
            && self.global.use_slots
    }

    /// Returns whether `standby_cluster.host` becomes the site's current list. An operator's own addresses stay, and so does a choice
    /// among the members while it works.
    fn adopts_hosts(&self, recorded: &Site, current: &Site) -> bool {
        let configured = BTreeSet::from_iter(self.global.upstream_hosts());
        let [old, new] =
            [recorded, current].map(|it| BTreeSet::from_iter(it.hosts.iter().map(String::as_str)));
        let section = self.global.standby_cluster.as_ref();
        let has_one_port =
            section.is_some_and(|it| it.port.as_ref().is_none_or(|it| !it.contains(',')));
        has_one_port
            && !configured.is_empty()
            && !new.is_empty()
            && configured != new
            && (configured == old || !self.streams() && !configured.is_disjoint(&new))
    }
}
