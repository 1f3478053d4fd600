//! Reads a file that an operator names. It may be huge by mistake, or a device or pipe that never ends.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// Reads a whole file.
///
/// # Errors
/// The kind is `FileTooLarge` if the file has more than `limit` bytes.
pub fn read(path: impl AsRef<Path>, limit: usize) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    check_size(file.metadata()?.len(), limit)?;
    read_to_end(file, limit)
}

/// Reads a stream to its end, with the errors of [`read`].
pub fn read_to_end(input: impl Read, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    check_size(bytes.len() as u64, limit)?;
    Ok(bytes)
}

fn check_size(size: u64, limit: usize) -> io::Result<()> {
    if size <= limit as u64 {
        return Ok(());
    }
    let text = format!("larger than {} MiB", limit >> 20);
    Err(io::Error::new(io::ErrorKind::FileTooLarge, text))
}
