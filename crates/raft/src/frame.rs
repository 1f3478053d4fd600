//! Frames: a length, the protocol's version, a JSON text, and a proof that its sender knows the key.
//!
//! ```text
//! length (4 bytes, big-endian: of all that follows) | version (1 byte) | JSON | HMAC-SHA256 (32 bytes)
//! ```
//!
//! The proof covers the frame's number on its connection, so that nothing on the way can inject, change,
//! drop, repeat or reorder a frame unnoticed. The frames of the handshake carry none.

use aws_lc_rs::hmac;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Incremented when older members could not understand the messages.
pub(crate) const PROTOCOL: u8 = 1;

/// The largest frame: a snapshot of [`crate::machine::MAX_TOTAL_BYTES`] as base64, with room for the rest.
const MAX_FRAME_BYTES: usize = 40 << 20;

/// The largest frame accepted from an unauthenticated peer.
const MAX_HANDSHAKE_BYTES: usize = 16 << 10;

const PROOF_BYTES: usize = 32;

/// A secret known to both ends.
#[derive(Clone)]
pub(crate) struct Key(hmac::Key);

/// Why a connection ends.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("connection lost: {0}")]
    Io(#[from] std::io::Error),
    #[error("it speaks protocol {0}, this release speaks {PROTOCOL}")]
    Protocol(u8),
    #[error("a frame of {0} bytes is out of bounds")]
    Size(usize),
    #[error("a frame was forged or damaged on the way")]
    Forged,
    #[error("a frame is not understood: {0}")]
    Json(#[from] serde_json::Error),
}

impl Key {
    /// HMAC-SHA256 with this secret.
    pub(crate) fn new(secret: &[u8]) -> Key {
        Key(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    /// Returns the MAC of the parts.
    pub(crate) fn sign(&self, parts: &[&[u8]]) -> [u8; PROOF_BYTES] {
        let mut code = [0; PROOF_BYTES];
        code.copy_from_slice(hmac::sign(&self.0, &joined(parts)).as_ref());
        code
    }

    /// Compares in constant time.
    pub(crate) fn verify(&self, parts: &[&[u8]], code: &[u8]) -> bool {
        hmac::verify(&self.0, &joined(parts), code).is_ok()
    }
}

/// Returns each part after its length, so that different lists never yield the same bytes.
fn joined(parts: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for part in parts {
        bytes.extend_from_slice(&(part.len() as u64).to_be_bytes());
        bytes.extend_from_slice(part);
    }
    bytes
}

/// The receiving half of a connection.
pub(crate) struct Receiver {
    half: Box<dyn AsyncRead + Send + Unpin>,
    proof: Option<(Key, u64)>,
}

impl Receiver {
    pub(crate) fn new(half: impl AsyncRead + Send + Unpin + 'static) -> Self {
        Receiver {
            half: Box::new(half),
            proof: None,
        }
    }

    /// Requires a valid MAC on all further frames.
    pub(crate) fn demand(&mut self, key: Key) {
        self.proof = Some((key, 0));
    }

    /// Receives the next frame. Not cancel safe: the receiver is unusable after cancellation.
    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> Result<T, FrameError> {
        Ok(serde_json::from_slice(&self.receive_bytes().await?)?)
    }

    pub(crate) async fn receive_bytes(&mut self) -> Result<Vec<u8>, FrameError> {
        let size = self.half.read_u32().await? as usize;
        let (least, most) = match self.proof {
            Some(_) => (1 + PROOF_BYTES, MAX_FRAME_BYTES),
            None => (1, MAX_HANDSHAKE_BYTES),
        };
        if !(least..=most).contains(&size) {
            return Err(FrameError::Size(size));
        }
        let version = self.half.read_u8().await?;
        if version != PROTOCOL {
            return Err(FrameError::Protocol(version));
        }
        let mut bytes = vec![0; size - 1];
        self.half.read_exact(&mut bytes).await?;
        if let Some((key, number)) = &mut self.proof {
            let code = bytes.split_off(bytes.len() - PROOF_BYTES);
            if !key.verify(&[&number.to_be_bytes(), &bytes], &code) {
                return Err(FrameError::Forged);
            }
            *number += 1;
        }
        Ok(bytes)
    }
}

/// The sending half of a connection.
pub(crate) struct Sender {
    half: Box<dyn AsyncWrite + Send + Unpin>,
    proof: Option<(Key, u64)>,
}

impl Sender {
    pub(crate) fn new(half: impl AsyncWrite + Send + Unpin + 'static) -> Self {
        Sender {
            half: Box::new(half),
            proof: None,
        }
    }

    /// Adds a MAC to all further frames.
    pub(crate) fn prove(&mut self, key: Key) {
        self.proof = Some((key, 0));
    }

    pub(crate) async fn send(&mut self, message: &impl Serialize) -> Result<(), FrameError> {
        self.send_bytes(&serde_json::to_vec(message)?).await
    }

    /// Sends a frame. Not cancel safe.
    pub(crate) async fn send_bytes(&mut self, json: &[u8]) -> Result<(), FrameError> {
        let size = 1 + json.len() + self.proof.as_ref().map_or(0, |_| PROOF_BYTES);
        let length = u32::try_from(size).ok().filter(|_| size <= MAX_FRAME_BYTES);
        let length = length.ok_or(FrameError::Size(size))?;
        let mut frame = Vec::with_capacity(4 + size);
        frame.extend_from_slice(&length.to_be_bytes());
        frame.push(PROTOCOL);
        frame.extend_from_slice(json);
        if let Some((key, number)) = &mut self.proof {
            frame.extend_from_slice(&key.sign(&[&number.to_be_bytes(), json]));
            *number += 1;
        }
        self.half.write_all(&frame).await?;
        // Without a flush, TLS would buffer the end of the frame.
        Ok(self.half.flush().await?)
    }
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, Engine};

    use super::Key;

    /// Members of other releases compute the same. The values are from Python's `hmac`.
    #[test]
    fn macs_are_those_of_the_protocol() {
        let parts: [&[u8]; 3] = [b"one", b"", b"three"];
        for (length, expected) in [
            (0, "E9XuYu7yEyq1McQ+ZF+EtgoYuXNXM3e7ZFkMXoPyiNM="),
            (6, "btMV23anoGhigB0PWYap8Wcq8+M/ShqCx7z54n8K9D8="),
            (100, "eniTSGFZIaWhwl+0CHwZn/LnK3XOakpxBbZo6eyn2z8="),
        ] {
            let key = Key::new(&vec![b'k'; length]);
            let code = key.sign(&parts);
            assert_eq!(BASE64_STANDARD.encode(code), expected);
            assert!(key.verify(&parts, &code));
            assert!(!key.verify(&parts, &code[..31]));
            assert!(!key.verify(&[b"onethree"], &code));
        }
    }
}
