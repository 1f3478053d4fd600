//! Finds the root with which clients verify a server's certificate.

use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::parse_x509_certificate;

use super::authority::pem as to_pem;
use super::client::ServerChecks;
use super::verify::{Trusted, verify_name};
use super::{TlsError, pem, provider};

/// What a client needs to verify one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerRoot {
    /// The root, and the intermediate certificates of its file that the server does not send.
    pub pem: String,
    /// The server's certificate names the host.
    pub has_host: bool,
}

impl ServerRoot {
    /// Searches the `candidates` for the root of the certificate in the file `chain`. Candidates that cannot be read are skipped. Blocks.
    ///
    /// # Errors
    /// The chain cannot be read.
    pub fn find(chain: &Path, candidates: &[&Path], host: &str) -> Result<Option<Self>, TlsError> {
        let chain = pem::certificates("server certificate", chain)?;
        let name =
            ServerName::try_from(host).map_err(|error| TlsError::Settings(error.to_string()))?;
        let Some((own, sent)) = chain.split_first() else {
            return Ok(None);
        };
        // libpq accepts only a chain that ends with a self-signed certificate.
        let is_root = |it: &CertificateDer<'_>| {
            parse_x509_certificate(it).is_ok_and(|(_, it)| it.subject() == it.issuer())
        };
        let search = |file: &&Path| {
            let certificates = pem::certificates("authority", file).ok()?;
            let (roots, mut others): (Vec<_>, Vec<_>) = certificates.into_iter().partition(is_root);
            others.retain(|it| !chain.contains(it));
            let intermediates = [sent, &others].concat();
            let certifies = |root: &CertificateDer<'static>| {
                let trusted = Trusted::parsable(vec![root.clone()])?;
                let provider = provider();
                let algorithms = provider.signature_verification_algorithms;
                let verifier = WebPkiServerVerifier::builder_with_provider(
                    Arc::clone(&trusted.anchors),
                    provider,
                );
                let checks = ServerChecks {
                    chain: Some((verifier.build().ok()?, trusted)),
                    verify: super::Verify::Chain,
                    algorithms,
                };
                checks
                    .verify_server_cert(own, &intermediates, &name, &[], UnixTime::now())
                    .ok()
            };
            let root = roots.iter().find(|it| certifies(it).is_some())?;
            Some(ServerRoot {
                pem: [root]
                    .into_iter()
                    .chain(&others)
                    .map(|it| to_pem("CERTIFICATE", it))
                    .collect(),
                has_host: verify_name(own, &name).is_ok(),
            })
        };
        Ok(candidates.iter().find_map(search))
    }
}
