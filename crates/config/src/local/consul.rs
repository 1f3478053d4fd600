use super::dcs::Url;
use crate::section::Section;
use crate::tree::empty;
use crate::{ConfigError, HostPort, Secret};

#[derive(Clone, Debug, PartialEq)]
pub struct ConsulSection {
    /// The Consul agent's HTTP API: `url`, or `host` and `port`.
    pub address: HostPort,
    /// `https` rather than `http`.
    pub tls: bool,
    /// ACL token.
    pub token: Option<Secret>,
    /// Whether to check the certificate.
    pub verify: bool,
    /// CA certificate for verifying Consul.
    pub cacert: Option<String>,
    /// Client certificate.
    pub cert: Option<String>,
    /// Private key of the client certificate.
    pub key: Option<String>,
    /// Datacenter. Defaults to that of the Consul agent.
    pub dc: Option<String>,
    /// Health checks that end the sessions if they fail.
    pub checks: Vec<String>,
    /// Whether the member is registered as a service, and how.
    pub service: ServiceSettings,
}

/// How members are registered as services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSettings {
    /// `register_service`.
    pub enabled: bool,
    /// `service_tags`, sorted.
    pub tags: Vec<String>,
    /// `service_check_interval`.
    pub check_interval: String,
    /// `service_check_tls_server_name`.
    pub check_server_name: Option<String>,
}

impl ConsulSection {
    pub(crate) fn parse(section: Section<'_>) -> Result<ConsulSection, ConfigError> {
        let port = section.count("port")?;
        let default_port = section.or_default("port", Section::count)?;
        let (address, tls) = if let Some(url) = section.text("url")? {
            let standard_port =
                Section::new("consul", empty()).or_default("port", Section::count)?;
            let url = Url::parse(&section.key("url"), &url, standard_port)?;
            (url.address, url.tls)
        } else {
            let host = section.text("host")?.unwrap_or_else(|| "127.0.0.1".into());
            let mut address = HostPort::parse(&section.key("host"), &host, default_port)?;
            // The `port` key takes precedence over a port in `host`.
            address.port = port.unwrap_or(address.port);
            let scheme = section.text("scheme")?;
            (
                address,
                scheme.is_some_and(|it| it.eq_ignore_ascii_case("https")),
            )
        };
        let cacert = section.text("cacert")?;
        let is_unverified = section.get("verify").is_some() && !section.bool("verify")?;
        let mut tags = section.texts("service_tags")?.unwrap_or_default();
        tags.sort();
        Ok(ConsulSection {
            address,
            tls,
            token: section.secret("token")?,
            // A configured CA certificate implies verification.
            verify: !is_unverified || cacert.is_some(),
            cacert,
            cert: section.text("cert")?,
            key: section.text("key")?,
            dc: section.text("dc")?,
            checks: section.texts("checks")?.unwrap_or_default(),
            service: ServiceSettings {
                enabled: section.bool("register_service")?,
                tags,
                check_interval: section.or_default("service_check_interval", Section::text)?,
                check_server_name: section.text("service_check_tls_server_name")?,
            },
        })
    }
}
