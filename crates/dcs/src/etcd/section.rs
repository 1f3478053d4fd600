//! Converts the `etcd` and `etcd3` sections of the configuration.

use primacy_config::local::{EtcdSection, EtcdVerification};
use primacy_net::Verify;

use super::{Discovery, EtcdConfig};
use crate::Credentials;

impl From<&EtcdSection> for EtcdConfig {
    fn from(section: &EtcdSection) -> Self {
        let scheme = if section.tls { "https" } else { "http" };
        let discovery = section.srv.clone().filter(|_| !section.use_proxies);
        let endpoints = section.endpoints.iter();
        EtcdConfig {
            discovery: discovery.map(|domain| Discovery {
                domain,
                suffix: section.srv_suffix.clone(),
                ..Discovery::default()
            }),
            endpoints: endpoints.map(|at| format!("{scheme}://{at}")).collect(),
            credentials: Credentials::of_etcd(section),
            cacert: section.cacert.as_ref().map(Into::into),
            cert: section.cert.as_ref().map(Into::into),
            key: section.key.as_ref().map(Into::into),
            verify: match section.verification {
                EtcdVerification::Full => Verify::Full,
                EtcdVerification::FullWithCommonName => Verify::FullWithCommonName,
                EtcdVerification::Chain => Verify::Chain,
                EtcdVerification::None => Verify::None,
            },
            use_proxies: section.use_proxies,
        }
    }
}
