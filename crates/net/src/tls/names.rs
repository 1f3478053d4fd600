//! Reads the names for which a server's certificate is valid.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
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
        covers(&self.names, host)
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
            names.extend(common_names(&certificate));
        }
        Some(CertificateNames {
            names,
            is_self_signed: certificate.subject().as_raw() == certificate.issuer().as_raw(),
        })
    }
}

/// Returns whether a certificate has no alternative host name or address, and its Common Name is valid for `host`.
///
/// The verification of a chain applies name constraints only to alternative names, so a CA with constraints permits no Common Name.
pub(super) fn matches_common_name(
    host: &str,
    certificate: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    trusted: &[CertificateDer<'_>],
) -> bool {
    fn parse<'a>(der: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
        Some(x509_parser::parse_x509_certificate(der).ok()?.1)
    }
    let sent: Option<Vec<_>> = [certificate]
        .into_iter()
        .chain(intermediates)
        .map(parse)
        .collect();
    let Some(sent) = sent else {
        return false;
    };
    let Ok(alternatives) = sent[0].subject_alternative_name() else {
        return false;
    };
    let mut alternatives = alternatives.iter().flat_map(|it| &it.value.general_names);
    if alternatives.any(|it| matches!(it, GeneralName::DNSName(_) | GeneralName::IPAddress(_))) {
        return false;
    }
    let trusted: Vec<_> = trusted.iter().filter_map(parse).collect();
    let is_constrained = sent.iter().chain(&trusted).any(|authority| {
        !matches!(authority.name_constraints(), Ok(None))
            && sent
                .iter()
                .any(|it| it.issuer().as_raw() == authority.subject().as_raw())
    });
    !is_constrained && covers(&common_names(&sent[0]).collect(), host)
}

fn common_names<'a>(certificate: &'a X509Certificate<'_>) -> impl Iterator<Item = String> + 'a {
    let names = certificate.subject().iter_common_name();
    names.filter_map(|it| Some(it.as_str().ok()?.to_lowercase()))
}

/// Returns whether one of the names is valid for `host`. A wildcard stands for the first label of a host name.
fn covers(names: &BTreeSet<String>, host: &str) -> bool {
    if let Ok(address) = host.parse::<IpAddr>() {
        return names.contains(&address.to_string());
    }
    let host = host.to_lowercase();
    names.contains(&host)
        || host
            .split_once('.')
            .is_some_and(|(_, domain)| names.contains(&format!("*.{domain}")))
}
