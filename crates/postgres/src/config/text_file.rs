//! Reads files that PostgreSQL or a person has written, in any encoding.

use std::io;
use std::path::Path;

/// Returns the text of a file. Bytes that are not UTF-8 are replaced, so the result must not be written back.
pub fn read_lossy(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(path)?).into_owned())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_restore_point_may_have_a_name_in_latin_1() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"1\t0/3000000\tat restore point \"M\xe4rz\"\n").unwrap();
        let lines = crate::parse_history(&super::read_lossy(&file).unwrap()).unwrap();
        assert_eq!(lines[0].switch_lsn.0, 0x0300_0000);
    }
}
