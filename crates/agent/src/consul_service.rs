//! This member as a service of Consul, whose tags and health check follow the role.

use std::time::Duration;

use primacy_config::{DcsSection, LocalConfig, Secret};
use primacy_dcs::{Service, Services};
use primacy_model::{MemberData, Role, State};
use primacy_net::Uri;
use tokio::time::Instant;

/// Longest name that leaves room for `replica.` and `.service.consul` in the name of a host.
const LONGEST_NAME: usize = 230;

/// The desired state of this member in Consul's service registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Registration {
    /// Keep the current entry, for example while PostgreSQL starts or changes its role.
    Unchanged,
    Absent,
    /// The service, and the token that registers and owns it.
    Present(Box<Service>, Option<Secret>),
}

impl Registration {
    /// The registration that a member key stands for.
    pub(crate) fn of(config: &LocalConfig, data: &MemberData, ttl: Duration) -> Self {
        let DcsSection::Consul(section) = &config.dcs else {
            return Registration::Unchanged;
        };
        let settings = &section.service;
        if !settings.enabled || data.state == Some(State::Stopped) {
            return Registration::Absent;
        }
        let role = data.role.filter(|role| {
            matches!(role, Role::Primary | Role::Replica | Role::StandbyLeader)
                && data.state == Some(State::Running)
        });
        let uri = |url: &Option<String>| url.as_ref()?.parse::<Uri>().ok();
        let (Some(role), Some(server), Some(api)) = (role, uri(&data.conn_url), uri(&data.api_url))
        else {
            return Registration::Unchanged;
        };
        let (Some(host), Some(port), Some(scheme), Some(authority)) = (
            server.host(),
            server.port_u16(),
            api.scheme_str(),
            api.authority(),
        ) else {
            return Registration::Unchanged;
        };
        // Underscores are not allowed in names of hosts.
        let tag = role.as_str().replace('_', "-");
        let mut tags = settings.tags.clone();
        tags.push(tag.clone());
        if role == Role::Primary {
            tags.push("master".into());
        }
        let service = Service {
            id: format!("{}/{}", config.scope, config.name),
            name: service_name(&config.scope),
            address: host.trim_matches(['[', ']']).to_owned(),
            port,
            tags,
            check_url: format!("{scheme}://{authority}/{tag}"),
            check_interval: settings.check_interval.clone(),
            check_server_name: settings.check_server_name.clone(),
            remove_after: ttl.as_secs() * 5,
        };
        Registration::Present(Box::new(service), section.token.clone())
    }
}

/// Brings Consul's registry up to date.
pub(crate) struct Registrar {
    services: Option<Services>,
    /// The service that was registered last, and the token that it belongs to.
    registered: Option<(Service, Option<Secret>)>,
    /// Whether the last request has succeeded, and still applies. Consul is still asked whether the service exists. Its tags are not
    /// compared, because Consul's agent undoes changes that others make in the catalog.
    is_current: bool,
    has_failed: bool,
}

impl Registrar {
    /// `None`: the store is not Consul.
    pub(crate) fn new(services: Option<Services>) -> Self {
        Registrar {
            services,
            registered: None,
            is_current: false,
            has_failed: false,
        }
    }

    /// Registers or deregisters the member if something has changed, if the last request has failed, or if Consul has lost the service.
    pub(crate) async fn apply(&mut self, wanted: Registration, deadline: Instant) {
        let Some(services) = &self.services else {
            return;
        };
        let result = match (wanted, &self.registered) {
            (Registration::Absent, None) => return,
            (Registration::Unchanged, _) => {
                // Consul removes a service whose check fails for too long.
                self.is_current = false;
                return;
            }
            (Registration::Present(service, token), registered) => {
                let wanted = (*service, token);
                if self.is_current && registered.as_ref() == Some(&wanted) {
                    // Consul loses a service with its agent's data, and removes one whose check fails for too long.
                    if services.has(&wanted.0.id, deadline).await.unwrap_or(true) {
                        return;
                    }
                    tracing::info!("Consul no longer has this member's service");
                }
                let result = services.register(&wanted.0, deadline).await;
                if result.is_ok() {
                    let Service { name, tags, .. } = &wanted.0;
                    tracing::info!("registered as {name} in Consul: {}", tags.join(", "));
                }
                self.registered = Some(wanted);
                result
            }
            (Registration::Absent, Some((service, _))) => {
                let result = services.deregister(&service.id, deadline).await;
                if result.is_ok() {
                    self.registered = None;
                }
                result
            }
        };
        self.is_current = result.is_ok();
        let had_failed = std::mem::replace(&mut self.has_failed, result.is_err());
        if let Err(error) = result
            && !had_failed
        {
            tracing::warn!("cannot update this member's service in Consul, retrying: {error}");
        }
    }
}

/// Converts the scope to a host name in the same way as Patroni, so that clients find both kinds of members.
fn service_name(scope: &str) -> String {
    let mut name = String::new();
    for character in scope.to_lowercase().chars() {
        match character {
            'a'..='z' | '0'..='9' | '-' => name.push(character),
            '.' | '_' | ' ' => name.push('-'),
            other => name.push_str(&format!("u{:04}", u32::from(other))),
        }
    }
    name.truncate(LONGEST_NAME);
    name
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use primacy_config::{Effective, Map, TimingLimits};

    fn config(consul: Value) -> LocalConfig {
        let tree = json!({
            "scope": "My_App.ü", "name": "pg1", "consul": consul, "restapi": {"listen": "127.0.0.1:8008"},
            "postgresql": {"listen": "127.0.0.1", "data_dir": "/data", "authentication": {}},
        });
        let effective = Effective::build(&tree, &Map::new(), TimingLimits::PATRONI);
        effective.unwrap().local
    }

    #[test]
    fn tags_and_check_follow_the_role() {
        let config = config(json!({"register_service": true, "service_tags": ["b", "a"]}));
        let data = |role, state| MemberData {
            conn_url: Some("postgres://[fe80::1]:5433/postgres".into()),
            api_url: Some("https://db1:8008/patroni".into()),
            role: Some(role),
            state: Some(state),
            ..MemberData::default()
        };
        let ttl = Duration::from_secs(30);
        for (role, tags, path) in [
            (Role::Primary, "a b primary master", "primary"),
            (Role::Replica, "a b replica", "replica"),
            (Role::StandbyLeader, "a b standby-leader", "standby-leader"),
        ] {
            let registration = Registration::of(&config, &data(role, State::Running), ttl);
            let Registration::Present(service, _) = registration else {
                panic!("{role:?}: {registration:?}");
            };
            assert_eq!(service.tags.join(" "), tags);
            assert_eq!(service.check_url, format!("https://db1:8008/{path}"));
            assert_eq!((service.address.as_str(), service.port), ("fe80::1", 5433));
            assert_eq!(service.id, "My_App.ü/pg1");
            assert_eq!(service.name, "my-app-u0252");
            assert_eq!(service.remove_after, 150);
        }
        let of = |role, state| Registration::of(&config, &data(role, state), ttl);
        let unchanged = Registration::Unchanged;
        assert_eq!(of(Role::Replica, State::Starting), unchanged);
        assert_eq!(of(Role::Demoted, State::Running), unchanged);
        assert_eq!(of(Role::Replica, State::Stopped), Registration::Absent);
    }

    #[test]
    fn only_on_request() {
        let data = MemberData::default();
        let registration = Registration::of(&config(json!({})), &data, Duration::ZERO);
        assert_eq!(registration, Registration::Absent);
        assert_eq!(service_name(&"x".repeat(300)).len(), LONGEST_NAME);
    }
}
