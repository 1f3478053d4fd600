use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;

use crate::effective::translate_legacy_keys;
use crate::local::{Authentication, Credentials, Ctl, Log, RestApi};
use crate::scalar::{parse_bool, parse_real};
use crate::section::Section;
use crate::tree::object;
use crate::{ConfigError, HostPort, Warning, settings};

/// The configuration of a router. An agent's file also works.
#[derive(Clone, Debug, PartialEq)]
pub struct RouterConfig {
    /// The cluster's name. Without it, the first member that responds decides.
    pub scope: Option<String>,
    /// The URLs of some members' REST APIs, without a path.
    pub members: Vec<String>,
    pub listen: HostPort,
    pub read_listen: HostPort,
    pub http_listen: HostPort,
    pub certfile: Option<PathBuf>,
    /// The key, if it is not in `certfile`.
    pub keyfile: Option<PathBuf>,
    pub max_lag: Duration,
    pub hold_timeout: Duration,
    pub members_file: Option<PathBuf>,
    pub confirm_commits: bool,
    /// `lost_transaction` is `error`, or `commit_outcome` implies that.
    pub replaces_transactions: bool,
    pub commit_outcome: bool,
    /// Addresses and networks, as written.
    pub proxy_from: Vec<String>,
    /// `postgresql.authentication.router`, or else the superuser.
    pub role: Credentials,
    pub ctl: Ctl,
    pub log: Log,
    /// Warnings about ignored or adjusted values.
    pub warnings: Vec<Warning>,
}

impl RouterConfig {
    /// Reads the local tree.
    ///
    /// # Errors
    /// No member or no role is named, or a value is invalid.
    pub fn from_local(tree: &Value) -> Result<RouterConfig, ConfigError> {
        let mut root = tree.as_object().cloned().unwrap_or_default();
        translate_legacy_keys(&mut root);
        let section = Section::or_empty("router", &root, "router")?;
        let address = |key| {
            let text = section.or_default(key, Section::text)?;
            HostPort::parse_with_port(&section.key(key), &text)
        };
        let seconds = |key| {
            section.or_default(key, |section, key| {
                section.parsed(key, "seconds, more than 0 and at most 86400", |value| {
                    let seconds = parse_real(value).filter(|it| *it > 0.0 && *it <= 86_400.0)?;
                    Some(Duration::from_secs_f64(seconds))
                })
            })
        };
        let flag = |key| {
            section.or_default(key, |section, key| {
                section.parsed(key, "true or false", parse_bool)
            })
        };
        let gives_errors = section.or_default("lost_transaction", |section, key| {
            section.parsed(key, "close or error", |value| {
                match &*value.as_str()?.to_ascii_lowercase() {
                    "close" => Some(false),
                    "error" => Some(true),
                    _ => None,
                }
            })
        })?;
        let ctl = Ctl::parse(&root)?;
        let restapi = object(&root, "restapi");
        let has_tls = restapi.contains_key("certfile") || ctl.cacert.is_some();
        let scheme = if has_tls { "https" } else { "http" };
        let members = match section.texts("members")?.filter(|it| !it.is_empty()) {
            Some(members) => members
                .iter()
                .map(|member| member_url(scheme, member))
                .collect::<Result<_, _>>()?,
            None if restapi.contains_key("listen") => {
                let mut restapi = RestApi::parse(&root)?;
                if ["", "*", "0.0.0.0", "::"].contains(&restapi.connect_address.host.as_str()) {
                    restapi.connect_address.host = "localhost".into();
                }
                vec![restapi.api_url().trim_end_matches("/patroni").to_owned()]
            }
            None => {
                return Err(ConfigError::missing(
                    "router.members",
                    "List the host:port of the REST API of one member or more",
                ));
            }
        };
        let postgresql = Section::or_empty("postgresql", &root, "postgresql")?;
        let roles = match postgresql.get("authentication") {
            Some(_) => Authentication::parse(postgresql)?,
            None => Authentication::default(),
        };
        let role = roles.router.unwrap_or(roles.superuser);
        if role.username.is_none() {
            return Err(ConfigError::missing(
                "postgresql.authentication.router.username",
                "Name the role with which the router logs in on the members",
            ));
        }
        let unknown = section
            .map()
            .keys()
            .filter(|key| !settings::has("router", key));
        let mut warnings = unknown
            .map(|key| {
                Warning(format!(
                    "router.{key} has no effect: there is no such setting"
                ))
            })
            .collect();
        Ok(RouterConfig {
            scope: Section::new("", &root).text("scope")?,
            members,
            listen: address("listen")?,
            read_listen: address("read_listen")?,
            http_listen: address("http_listen")?,
            certfile: section.text("certfile")?.map(PathBuf::from),
            keyfile: section.text("keyfile")?.map(PathBuf::from),
            max_lag: seconds("max_lag")?,
            hold_timeout: seconds("hold_timeout")?,
            members_file: section.text("members_file")?.map(PathBuf::from),
            confirm_commits: flag("confirm_commits")?,
            replaces_transactions: gives_errors || flag("commit_outcome")?,
            commit_outcome: flag("commit_outcome")?,
            proxy_from: section.texts("proxy_from")?.unwrap_or_default(),
            role,
            ctl,
            log: Log::parse(&root, &mut warnings)?,
            warnings,
        })
    }
}

/// Turns `host`, `host:port`, or a URL into a URL without a path.
fn member_url(scheme: &str, member: &str) -> Result<String, ConfigError> {
    let key = "router.members";
    match member.split_once("://") {
        None => Ok(format!(
            "{scheme}://{}",
            HostPort::parse(key, member, 8008)?
        )),
        Some((scheme @ ("http" | "https"), rest)) if !rest.contains('@') => {
            let address = rest.split('/').next().unwrap_or_default();
            Ok(format!("{scheme}://{address}"))
        }
        // The error omits the value, which may contain a password.
        Some(_) => Err(ConfigError::invalid(
            key,
            "another kind of URL",
            "<host>:<port>, or an http or https URL without credentials",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read(router: Value) -> Result<RouterConfig, ConfigError> {
        RouterConfig::from_local(&json!({
            "router": router,
            "restapi": {"listen": "0.0.0.0:8008"},
            "postgresql": {"authentication": {"superuser": {"username": "postgres"}}},
        }))
    }

    #[test]
    fn the_file_of_an_agent_is_enough() {
        let config = read(Value::Null).unwrap();
        assert_eq!(config.members, ["http://localhost:8008"]);
        assert_eq!(config.listen.to_string(), "*:5000");
        assert_eq!(config.max_lag, Duration::from_secs(5));
        assert_eq!(config.role.username.as_deref(), Some("postgres"));
    }

    #[test]
    fn members_are_addresses_or_urls() {
        let config = read(json!({"members": ["a", "[::1]:9", "https://b/patroni"]})).unwrap();
        assert_eq!(
            config.members,
            ["http://a:8008", "http://[::1]:9", "https://b"]
        );
    }

    #[test]
    fn an_error_names_the_setting() {
        for (key, value) in [
            ("members", json!(["a:b"])),
            ("members", json!(["http://user:secret@a"])),
            ("listen", json!("5000")),
            ("max_lag", json!(0)),
            ("lost_transaction", json!("retry")),
            ("commit_outcome", json!("maybe")),
            ("hold_timeout", json!(1e300)),
        ] {
            let error = read(json!({key: value})).unwrap_err().to_string();
            assert!(error.contains(&format!("router.{key}")), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }
}
