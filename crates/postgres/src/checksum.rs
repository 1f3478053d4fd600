//! Checksums of files that members compare.

use std::io::{self, Read};

use data_encoding::HEXLOWER;
use digest_io::IoWrapper;
use sha2::{Digest, Sha256};

/// Returns the SHA-256 of everything that `reader` yields, in hexadecimal.
pub(crate) fn sha256(mut reader: impl Read) -> io::Result<String> {
    let mut hasher = IoWrapper(Sha256::new());
    io::copy(&mut reader, &mut hasher)?;
    Ok(HEXLOWER.encode(&hasher.0.finalize()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_checksum_is_written_as_sha256sum_writes_it() {
        assert_eq!(
            super::sha256(&b"abc"[..]).unwrap(),
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
    }
}
