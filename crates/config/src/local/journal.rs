use std::path::PathBuf;

use crate::relative_path::resolve;
use crate::scalar::parse_int_in;
use crate::section::Section;
use crate::tree::empty;
use crate::{ConfigError, Map};

/// Minimum useful journal size in bytes.
const SIZE_MIN: u64 = 64 * 1024;

/// The `journal` section. Patroni ignores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Journal {
    /// Directory of the journal file; the default is the parent of the data directory. It must not be the data directory, which may be
    /// wiped or rewound.
    pub directory: Option<PathBuf>,
    /// Bytes, on disk and in memory.
    pub size: u64,
}

impl Default for Journal {
    fn default() -> Self {
        Journal::parse(empty()).expect("the default settings are valid")
    }
}

impl Journal {
    pub(crate) fn parse(root: &Map) -> Result<Journal, ConfigError> {
        let section = Section::or_empty("journal", root, "journal")?;
        Ok(Journal {
            directory: section.text("directory")?.map(resolve),
            size: section.or_default("size", size)?,
        })
    }
}

fn size(section: &Section<'_>, key: &str) -> Result<Option<u64>, ConfigError> {
    section.parsed(key, "bytes, at least 64kB, such as 8MB", |value| {
        let bytes = u64::try_from(parse_int_in(value, Some("B"))?).ok()?;
        (bytes >= SIZE_MIN).then_some(bytes)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn parse(section: Value) -> Result<Journal, ConfigError> {
        let mut root = Map::new();
        root.insert("journal".into(), section);
        Journal::parse(&root)
    }

    #[test]
    fn settings_of_the_journal() {
        assert_eq!(Journal::parse(&Map::new()).unwrap(), Journal::default());
        assert_eq!(parse(Value::Null).unwrap(), Journal::default());
        for (section, directory, size) in [
            (json!({"size": "1MB"}), None, 1 << 20),
            (json!({"size": 100_000}), None, 100_000),
            (
                json!({"directory": "/var/log/primacy", "size": "64kB"}),
                Some("/var/log/primacy"),
                64 << 10,
            ),
        ] {
            let journal = parse(section).unwrap();
            assert_eq!(
                (journal.directory, journal.size),
                (directory.map(PathBuf::from), size)
            );
        }
        for wrong in [json!({"size": "much"}), json!({"size": "1kB"}), json!("x")] {
            let error = parse(wrong).unwrap_err().to_string();
            assert!(error.contains("journal"), "{error}");
        }
    }
}
