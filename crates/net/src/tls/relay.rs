//! TLS for both ends of a relayed PostgreSQL session, with the data for SCRAM's channel binding.

use std::cell::RefCell;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use pkcs8::der::asn1::AnyRef;
use pkcs8::der::{Decode, Reader, SliceReader};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::NoServerSessionStorage;
use rustls::{ProtocolVersion, ServerConfig};
use sha2::{Digest, Sha224, Sha256, Sha384, Sha512};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use super::verify::own_certificate;
use super::{Duplex, TlsClient, TlsError, pem, provider};
use crate::libpq::SSL_REQUEST;

/// PostgreSQL's name in ALPN.
const PROTOCOL: &[u8] = b"postgresql";

/// A connection after the TLS handshake. A write may stay in its buffer until it is flushed.
pub struct Encrypted {
    pub stream: Box<dyn Duplex>,
    /// The `tls-server-end-point` data of RFC 5929. `None` if the certificate's signature algorithm has no hash function.
    pub binding: Option<Vec<u8>>,
    pub is_tls13: bool,
}

/// The TLS end that PostgreSQL's clients connect to.
#[derive(Clone)]
pub struct RelayAcceptor {
    config: Arc<ServerConfig>,
    binding: Option<Vec<u8>>,
}

impl RelayAcceptor {
    /// Reads a certificate chain and its key, or creates a self-signed certificate if `files` is `None`. Blocks.
    ///
    /// # Errors
    /// A file cannot be read, or has invalid content.
    pub fn new(files: Option<(&Path, &Path)>) -> Result<Self, TlsError> {
        const WHAT: &str = "server certificate";
        let (chain, key) = match files {
            Some((cert, key)) => (pem::certificates(WHAT, cert)?, pem::private_key(key, None)?),
            None => {
                let made = rcgen::generate_simple_self_signed(["primacy-router".to_owned()])
                    .map_err(|error| TlsError::Settings(error.to_string()))?;
                let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
                (vec![made.cert.der().clone()], key.into())
            }
        };
        let binding = chain.first().and_then(|own| end_point(own));
        let provider = provider();
        let own = own_certificate(chain, key, &provider).map_err(|error| match files {
            Some((cert, _)) => pem::unusable(WHAT, cert, error),
            None => TlsError::Settings(error.to_string()),
        })?;
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::Settings(error.to_string()))?
            .with_no_client_auth()
            .with_cert_resolver(own);
        config.alpn_protocols = vec![PROTOCOL.to_vec()];
        // PostgreSQL resumes no sessions, so its clients do not expect tickets.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(RelayAcceptor {
            config: Arc::new(config),
            binding,
        })
    }

    /// Performs the handshake. A client that sent no `SSLRequest` (`is_direct`) must name PostgreSQL's protocol in ALPN, so that a
    /// connection meant for another service cannot be redirected here.
    ///
    /// # Errors
    /// The handshake failed.
    pub async fn accept(self, stream: TcpStream, is_direct: bool) -> io::Result<Encrypted> {
        let acceptor = TlsAcceptor::from(self.config);
        let stream = acceptor.accept(ReadAhead::new(stream)).await?;
        if is_direct && stream.get_ref().1.alpn_protocol() != Some(PROTOCOL) {
            return Err(io::Error::other(
                "direct TLS requires the ALPN protocol \"postgresql\"",
            ));
        }
        Ok(Encrypted {
            is_tls13: stream.get_ref().1.protocol_version() == Some(ProtocolVersion::TLSv1_3),
            stream: Box::new(stream),
            binding: self.binding,
        })
    }
}

impl TlsClient {
    /// Sends `SSLRequest` to a PostgreSQL server, and performs the handshake.
    ///
    /// # Errors
    /// The connection broke, or the handshake failed. The kind is `Unsupported` if the server has no TLS, and `InvalidData` if its
    /// certificate is refused.
    pub async fn request_tls(&self, host: &str, mut stream: TcpStream) -> io::Result<Encrypted> {
        stream.write_all(&SSL_REQUEST).await?;
        match stream.read_u8().await? {
            b'S' => {}
            b'N' => {
                let reason = "server does not support TLS";
                return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
            }
            _ => return Err(io::Error::other("server could not start a session")),
        }
        let stream = self.connect(host, ReadAhead::new(stream)).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        Ok(Encrypted {
            is_tls13: stream.get_ref().1.protocol_version() == Some(ProtocolVersion::TLSv1_3),
            binding: chain.first().and_then(|own| end_point(own)),
            stream: Box::new(stream),
        })
    }
}

/// Hashes a certificate with the hash function of its signature. SHA-256 replaces MD5 and SHA-1.
fn end_point(certificate: &[u8]) -> Option<Vec<u8>> {
    /// The encoded identifiers 1.2.840.113549.1.1, 1.2.840.10045.4, and 2.16.840.1.101.3.4.2.
    const RSA: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x01";
    const ECDSA: &[u8] = b"\x2a\x86\x48\xce\x3d\x04";
    const SHA2: &[u8] = b"\x60\x86\x48\x01\x65\x03\x04\x02";

    let mut fields = SliceReader::new(AnyRef::from_der(certificate).ok()?.value()).ok()?;
    fields.tlv_bytes().ok()?;
    let algorithm = AnyRef::decode(&mut fields).ok()?.value();
    let identifier = AnyRef::decode(&mut SliceReader::new(algorithm).ok()?).ok()?;
    let identifier = identifier.value();
    // RSA-PSS names its hash function in its first parameter. The default is SHA-1.
    let mut parts = algorithm.windows(SHA2.len() + 1);
    let parameter = parts.find_map(|part| part.strip_prefix(SHA2));
    let (rsa, ecdsa) = (identifier.strip_prefix(RSA), identifier.strip_prefix(ECDSA));
    Some(match (rsa, ecdsa, parameter) {
        (Some([4 | 5 | 11]), ..)
        | (_, Some([1] | [3, 2]), _)
        | (Some([10]), _, None | Some([1])) => Sha256::digest(certificate).to_vec(),
        (Some([12]), ..) | (_, Some([3, 3]), _) | (Some([10]), _, Some([2])) => {
            Sha384::digest(certificate).to_vec()
        }
        (Some([13]), ..) | (_, Some([3, 4]), _) | (Some([10]), _, Some([3])) => {
            Sha512::digest(certificate).to_vec()
        }
        (Some([14]), ..) | (_, Some([3, 1]), _) | (Some([10]), _, Some([4])) => {
            Sha224::digest(certificate).to_vec()
        }
        _ => return None,
    })
}

thread_local! {
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; 64 * 1024]);
}

/// A socket that is read in large pieces. The TLS library asks for 4 kB at a time, which would cost a large result sixteen times the
/// system calls. An idle connection owns no buffer.
struct ReadAhead {
    stream: TcpStream,
    unread: Bytes,
}

impl ReadAhead {
    fn new(stream: TcpStream) -> Self {
        let unread = Bytes::new();
        ReadAhead { stream, unread }
    }
}

impl AsyncRead for ReadAhead {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.unread.is_empty() {
            let length = self.unread.len().min(buffer.remaining());
            buffer.put_slice(&self.unread[..length]);
            self.unread.advance(length);
            if self.unread.is_empty() {
                self.unread = Bytes::new();
            }
            return Poll::Ready(Ok(()));
        }
        SCRATCH.with_borrow_mut(|scratch| {
            let mut scratch = ReadBuf::new(scratch);
            ready!(Pin::new(&mut self.stream).poll_read(cx, &mut scratch))?;
            let read = scratch.filled();
            let (now, later) = read.split_at(read.len().min(buffer.remaining()));
            buffer.put_slice(now);
            if !later.is_empty() {
                self.unread = Bytes::copy_from_slice(later);
            }
            Poll::Ready(Ok(()))
        })
    }
}

impl AsyncWrite for ReadAhead {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match parts {
            // `send` is cheaper than `writev`, which passes through the file layer.
            [bytes] => Pin::new(&mut self.stream).poll_write(cx, bytes),
            _ => Pin::new(&mut self.stream).poll_write_vectored(cx, parts),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn certificate(options: &str) -> Vec<u8> {
        let arguments = "req -x509 -nodes -subj /CN=a -keyout /dev/null -outform DER -newkey";
        let output = std::process::Command::new("openssl")
            .args(arguments.split(' ').chain(options.split(' ')))
            .output();
        let certificate = output.expect("openssl").stdout;
        assert!(!certificate.is_empty(), "{options}");
        certificate
    }

    #[test]
    fn channel_binding_uses_the_hash_function_of_the_signature() {
        for (options, length) in [
            ("rsa:1024 -sha1", Some(32)),
            ("rsa:1024 -sha256", Some(32)),
            ("rsa:1024 -sha512", Some(64)),
            ("rsa:1024 -sha384 -sigopt rsa_padding_mode:pss", Some(48)),
            ("ec -pkeyopt ec_paramgen_curve:P-256 -sha256", Some(32)),
            ("ec -pkeyopt ec_paramgen_curve:P-256 -sha384", Some(48)),
            ("ed25519", None),
        ] {
            let binding = end_point(&certificate(options));
            assert_eq!(binding.map(|hash| hash.len()), length, "{options}");
        }
    }
}

/// Fuzzes certificates; run with `make fuzz`.
#[cfg(test)]
mod fuzz {
    #[test]
    #[ignore = "long: make fuzz"]
    fn signature_algorithms() {
        let sample = super::tests::certificate("rsa:1024 -sigopt rsa_padding_mode:pss");
        primacy_fuzz::bytes(&[&sample], |input| super::end_point(input).is_some());
    }
}
