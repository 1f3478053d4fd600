//! Converts the `consul` section of the configuration.

use primacy_config::local::ConsulSection;

use super::ConsulConfig;
use crate::Credentials;

impl From<&ConsulSection> for ConsulConfig {
    fn from(section: &ConsulSection) -> Self {
        let scheme = if section.tls { "https" } else { "http" };
        ConsulConfig {
            address: format!("{scheme}://{}", section.address),
            token: section.token.as_ref().map(|it| it.expose().to_owned()),
            datacenter: section.dc.clone(),
            cacert: section.cacert.as_ref().map(Into::into),
            cert: section.cert.as_ref().map(Into::into),
            key: section.key.as_ref().map(Into::into),
            insecure: !section.verify,
            checks: section.checks.clone(),
            session_name: "primacy".into(),
        }
    }
}

impl Credentials {
    /// The ACL token, if there is one: a password without a user name.
    pub fn of_token(section: &ConsulSection) -> Option<Credentials> {
        section.token.as_ref().map(|token| Credentials {
            username: String::new(),
            password: token.expose().to_owned(),
        })
    }
}
