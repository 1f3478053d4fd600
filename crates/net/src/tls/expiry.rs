//! Finds out when a certificate stops working: at its own end, or at the end of an authority that has signed it.
//!
//! A server is asked for its certificate, because it keeps using the old one until it reloads a renewed file. Of a file with
//! authorities, only those in the certificate's chain count: bundles often contain expired ones that nothing needs.

use std::io;
use std::path::PathBuf;

use jiff::Timestamp;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use super::{ClientCertificate, TlsClient, TlsClientOptions, Verify, pem};
use crate::connect::connect;
use crate::libpq::SSL_REQUEST;

/// Maximum number of certificates in a chain. Authorities that have signed each other form a circle.
const MAX_CHAIN_LENGTH: usize = 8;

/// Limits the threads that a hung disk can block.
static DISK: Semaphore = Semaphore::const_new(2);

/// Where a certificate is found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateSource {
    /// A PEM file with the chain, own certificate first.
    File(PathBuf),
    Server {
        host: String,
        port: u16,
        /// The server expects PostgreSQL's request before the handshake.
        is_postgres: bool,
        /// The certificate to present if the server requests one.
        client: Option<ClientCertificate>,
    },
}

/// The period in which a certificate is valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Validity {
    /// `CN=pg1`
    pub subject: String,
    /// The certificate has signed the one that was examined, directly or not.
    pub is_authority: bool,
    pub start: Timestamp,
    pub end: Timestamp,
}

impl Validity {
    /// Reads the first certificate of a PEM text.
    pub fn of_pem(text: &[u8]) -> Option<Self> {
        follow_issuers(&[CertificateDer::from_pem_slice(text).ok()?]).pop()
    }
}

impl CertificateSource {
    /// Returns the validity of the certificate and of its authorities, as far as its chain and these files or directories contain them.
    ///
    /// # Errors
    /// The certificate could not be read by the deadline.
    pub async fn validities(
        &self,
        authorities: &[PathBuf],
        deadline: Instant,
    ) -> io::Result<Vec<Validity>> {
        let authorities = authorities.to_vec();
        let work = async {
            let chain = self.chain(deadline).await?;
            on_disk(move || {
                let trusted = authorities
                    .iter()
                    .filter_map(|it| pem::authorities(it).ok());
                let trusted = trusted.flat_map(|it| it.certificates);
                let all: Vec<_> = chain.into_iter().chain(trusted).collect();
                Ok(follow_issuers(&all))
            })
            .await
        };
        timeout_at(deadline, work).await?
    }

    async fn chain(&self, deadline: Instant) -> io::Result<Vec<CertificateDer<'static>>> {
        match self.clone() {
            CertificateSource::File(path) => {
                on_disk(move || pem::certificates("certificate", &path)).await
            }
            CertificateSource::Server {
                host,
                port,
                is_postgres,
                client,
            } => {
                // Nothing is sent over this connection, and an expired certificate must not end the handshake.
                let options = TlsClientOptions {
                    certificate: client,
                    verify: Verify::None,
                    ..TlsClientOptions::default()
                };
                let client = on_disk(move || TlsClient::new(&options)).await?;
                let mut stream = connect(&host, port, None, deadline).await?;
                if is_postgres {
                    stream.write_all(&SSL_REQUEST).await?;
                    if stream.read_u8().await? != b'S' {
                        return Ok(Vec::new());
                    }
                }
                let mut stream = client.connect(&host, stream).await?;
                let chain = stream.get_ref().1.peer_certificates();
                let chain = chain.unwrap_or_default().to_vec();
                // Servers log a connection that is reset, which closing one with unread data does.
                let _ = stream.shutdown().await;
                let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
                Ok(chain)
            }
        }
    }
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, super::TlsError> + Send + 'static,
) -> io::Result<T> {
    let permit = DISK.acquire().await.map_err(io::Error::other)?;
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    task.await?.map_err(io::Error::other)
}

/// Returns the validity of the first certificate and of its issuers. Of an authority that was issued several times, the last end counts.
fn follow_issuers(certificates: &[CertificateDer<'_>]) -> Vec<Validity> {
    let parsed: Vec<_> = (certificates.iter())
        .map(|it| x509_parser::parse_x509_certificate(it).ok().map(|it| it.1))
        .collect();
    // "No end" is written as the last second of the year 9999, which is later than `Timestamp::MAX`.
    let time = |seconds| Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX);
    let mut found = Vec::new();
    let mut next = parsed.first().and_then(Option::as_ref);
    while let Some(certificate) = next.filter(|_| found.len() < MAX_CHAIN_LENGTH) {
        let (issuer, validity) = (certificate.issuer().as_raw(), certificate.validity());
        found.push(Validity {
            subject: certificate.subject().to_string(),
            is_authority: !found.is_empty(),
            start: time(validity.not_before.timestamp()),
            end: time(validity.not_after.timestamp()),
        });
        next = (parsed.iter().flatten())
            .filter(|it| it.subject().as_raw() == issuer)
            .max_by_key(|it| it.validity().not_after.timestamp())
            .filter(|_| certificate.subject().as_raw() != issuer);
    }
    found
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DistinguishedName, DnType, Issuer, KeyPair, date_time_ymd};

    use super::*;

    fn certificate(subject: &str, issuer: &str, year: i32) -> CertificateDer<'static> {
        let named = |name: &str| {
            let mut parameters = CertificateParams::default();
            parameters.distinguished_name = DistinguishedName::new();
            parameters.distinguished_name.push(DnType::CommonName, name);
            parameters.not_after = date_time_ymd(year, 12, 31);
            parameters
        };
        let key = || KeyPair::generate().unwrap();
        let issuer = Issuer::new(named(issuer), key());
        named(subject).signed_by(&key(), &issuer).unwrap().into()
    }

    #[test]
    fn only_the_authorities_of_the_chain_count() {
        let all = [
            certificate("pg1", "middle", 2040),
            certificate("unused", "unused", 2001),
            CertificateDer::from(vec![1, 2, 3]),
            certificate("root", "root", 2002),
            certificate("middle", "root", 2030),
            certificate("root", "root", 9999),
        ];
        let shown = |it: &Validity| {
            let year = it.end.strftime("%Y");
            format!("{} {year} {}", it.subject, it.is_authority)
        };
        let found: Vec<_> = follow_issuers(&all).iter().map(shown).collect();
        let expected = [
            "CN=pg1 2040 false",
            "CN=middle 2030 true",
            "CN=root 9999 true",
        ];
        assert_eq!(found, expected);
        assert_eq!(follow_issuers(&all[2..]), []);
        let circle = [certificate("a", "b", 2030), certificate("b", "a", 2030)];
        assert_eq!(follow_issuers(&circle).len(), MAX_CHAIN_LENGTH);
    }
}
