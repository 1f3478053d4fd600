use std::io;
use std::path::PathBuf;

use crate::Warning;
use crate::yaml::YamlError;

/// Why a configuration cannot be used. Each text names the file or the key and says what to do.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// Neither a file nor the environment provides any setting.
    #[error("Config is empty. Give a configuration file, or set PATRONI_* environment variables")]
    Empty,
    #[error("Node 'name' can't be set to '{0}'")]
    ReservedName(&'static str),
    /// A required key is absent.
    #[error("{key} is not defined. {hint}")]
    Missing {
        /// Dotted path.
        key: String,
        /// Advice on the value to set.
        hint: String,
    },
    /// A key has an invalid value.
    #[error("{key} is {found}: expected {expected}")]
    Invalid {
        /// Dotted path.
        key: String,
        /// The value, or only its type if it may be secret.
        found: String,
        /// A description of valid values.
        expected: String,
    },
    /// No store is configured.
    #[error(
        "Can not find suitable configuration of distributed configuration store\nAvailable implementations: consul, etcd, etcd3, exhibitor, kubernetes, raft, zookeeper"
    )]
    NoStore,
    /// The file cannot be read.
    #[error("cannot read configuration {}: check that it exists and is readable", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The path is neither a file nor a directory.
    #[error("invalid config path {}: it is neither a file nor a directory", .0.display())]
    InvalidPath(PathBuf),
    /// The file holds no mapping.
    #[error("invalid config file {}: it must hold a mapping of keys to values", .0.display())]
    NotAMapping(PathBuf),
    #[error("{0}")]
    Yaml(YamlError),
    /// An error, and what may have caused it.
    #[error("{0} ({1})")]
    Hint(Box<ConfigError>, Warning),
}

impl ConfigError {
    pub(crate) fn missing(key: impl Into<String>, hint: impl Into<String>) -> Self {
        ConfigError::Missing {
            key: key.into(),
            hint: hint.into(),
        }
    }

    pub(crate) fn invalid(
        key: impl Into<String>,
        found: impl Into<String>,
        expected: impl Into<String>,
    ) -> Self {
        ConfigError::Invalid {
            key: key.into(),
            found: found.into(),
            expected: expected.into(),
        }
    }
}
