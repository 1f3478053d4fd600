//! A private certificate authority, as `primacy init` creates it.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};

use super::{TlsError, Validity};

/// Time by which certificates are backdated, for hosts whose clocks are behind.
const CLOCK_MARGIN: Duration = Duration::from_secs(86_400);

/// It has no `Debug`, because it contains a key.
#[derive(Clone, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// The common name, which no other authority has.
    pub name: String,
    /// PEM.
    pub certificate: String,
    key: String,
    pub end: Timestamp,
}

/// An [extended](Authority::extended) authority is still the same one.
impl PartialEq for Authority {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name && self.key == other.key
    }
}

impl Authority {
    /// The beginning of the common names of these authorities, and of their certificates.
    pub const PREFIX: &str = "primacy-";

    pub fn new(purpose: &str, end: Timestamp) -> Result<Self, TlsError> {
        let name = format!("{}{purpose}-{:016x}", Self::PREFIX, rand::random::<u64>());
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = of_authority(&name, end)?
            .self_signed(&key)
            .map_err(failed)?;
        Ok(Authority {
            name,
            certificate: pem("CERTIFICATE", certificate.der()),
            key: pem("PRIVATE KEY", key.serialized_der()),
            end,
        })
    }

    /// Returns this authority with a later end. It keeps its name and key, so each of its two certificates verifies all that it issues.
    pub fn extended(&self, end: Timestamp) -> Result<Self, TlsError> {
        let certificate = of_authority(&self.name, end)?
            .self_signed(&self.key_pair()?)
            .map_err(failed)?;
        Ok(Authority {
            certificate: pem("CERTIFICATE", certificate.der()),
            end,
            ..self.clone()
        })
    }

    /// Returns the time at which one of these authorities has issued a certificate.
    pub fn issued_at(certificate: &Validity) -> Timestamp {
        certificate
            .start
            .saturating_add(CLOCK_MARGIN)
            .unwrap_or(certificate.start)
    }

    fn key_pair(&self) -> Result<KeyPair, TlsError> {
        let key = PrivatePkcs8KeyDer::from_pem_slice(self.key.as_bytes()).map_err(failed)?;
        KeyPair::try_from(&key).map_err(failed)
    }

    /// Returns a certificate for both ends of TLS, and its key, in one PEM text. It ends with the authority at the latest.
    pub fn issue(&self, holder: &str, hosts: &[&str], end: Timestamp) -> Result<String, TlsError> {
        let issuer = Issuer::new(of_authority(&self.name, self.end)?, self.key_pair()?);
        let mut subject = parameters(
            &format!("{}{holder}", Self::PREFIX),
            hosts,
            end.min(self.end),
        )?;
        subject.is_ca = IsCa::ExplicitNoCa;
        subject.use_authority_key_identifier_extension = true;
        subject.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        subject.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = subject.signed_by(&key, &issuer).map_err(failed)?;
        Ok(pem("CERTIFICATE", certificate.der()) + &pem("PRIVATE KEY", key.serialized_der()))
    }
}

fn of_authority(name: &str, end: Timestamp) -> Result<CertificateParams, TlsError> {
    let mut authority = parameters(name, &[], end)?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(authority)
}

fn parameters(name: &str, hosts: &[&str], end: Timestamp) -> Result<CertificateParams, TlsError> {
    let mut parameters =
        CertificateParams::new(Vec::from_iter(hosts.iter().map(|it| it.to_string())))
            .map_err(failed)?;
    // Before version 15, libpq compares an address only with the host names of a certificate.
    for address in hosts
        .iter()
        .filter(|it| it.parse::<std::net::IpAddr>().is_ok())
    {
        parameters.subject_alt_names.push(rcgen::SanType::DnsName(
            (*address).try_into().map_err(failed)?,
        ));
    }
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters.not_before = (SystemTime::now() - CLOCK_MARGIN).into();
    parameters.not_after = SystemTime::try_from(end).map_err(failed)?.into();
    Ok(parameters)
}

pub(super) fn pem(label: &str, der: &[u8]) -> String {
    let lines: String = der
        .chunks(48)
        .map(|it| STANDARD.encode(it) + "\n")
        .collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

fn failed(error: impl std::fmt::Display) -> TlsError {
    TlsError::Settings(format!("cannot create a certificate: {error}"))
}
