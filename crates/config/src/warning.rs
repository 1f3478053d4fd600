//! Mistakes in a configuration that do not prevent its use.

use std::fmt;

/// A message about an ignored or adjusted setting, to be logged once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning(pub String);

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
