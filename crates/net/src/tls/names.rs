//! Reads the names for which a server's certificate is valid.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use x509_parser::extensions::GeneralName;

use super::pem;

/// The parts of a certificate that a client verifies, apart from its dates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateNames {
    /// Host names in lower case, and IP addresses.
    pub names: BTreeSet<String>,
    pub is_self_signed: bool,
}

impl CertificateNames {
    pub fn covers(&self, host: &str) -> bool {
        let host = host
            .parse()
            .map_or_else(|_| host.to_lowercase(), |it: IpAddr| it.to_string());
        self.names.contains(&host)
            || host
                .split_once('.')
                .is_some_and(|(_, domain)| self.names.contains(&format!("*.{domain}")))
    }

    /// Reads the first certificate of a PEM file. As in libpq, the common name counts only without an alternative host name.
    pub fn read(path: &Path) -> Option<Self> {
        let chain = pem::certificates("certificate", path).ok()?;
        let (_, certificate) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
        let alternatives = certificate.subject_alternative_name().ok()?;
        let (mut names, mut has_host_name) = (BTreeSet::new(), false);
        for name in alternatives.iter().flat_map(|it| &it.value.general_names) {
            match name {
                GeneralName::DNSName(name) => {
                    has_host_name = true;
                    names.insert(name.to_lowercase());
                }
                GeneralName::IPAddress(bytes) => {
                    let address = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                    let address = address.or(<[u8; 16]>::try_from(*bytes).map(IpAddr::from));
                    names.extend(address.ok().map(|it| it.to_string()));
                }
                _ => {}
            }
        }
        if !has_host_name {
            let common = certificate.subject().iter_common_name();
            names.extend(common.filter_map(|it| Some(it.as_str().ok()?.to_lowercase())));
        }
        Some(CertificateNames {
            names,
            is_self_signed: certificate.subject().as_raw() == certificate.issuer().as_raw(),
        })
    }
}
