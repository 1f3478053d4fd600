//! Writers whose commits wait for no standby, although those of other sessions do.

use std::fmt;

use serde::Deserialize;

/// A source of commits with `synchronous_commit` `off` or `local`. The names are quoted for SQL where necessary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct AsynchronousWriter {
    pub subscription: Option<String>,
    pub role: Option<String>,
    pub database: Option<String>,
    /// The subscriptions of pglogical, which share one setting.
    pub is_pglogical: bool,
    pub level: String,
}

/// Continues the word "commits".
impl fmt::Display for AsynchronousWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.subscription, &self.role, &self.database) {
            _ if self.is_pglogical => write!(f, "of pglogical"),
            (Some(name), _, Some(database)) => {
                write!(f, "of subscription {name} in database {database}")
            }
            (_, Some(role), Some(database)) => write!(f, "of role {role} in database {database}"),
            (_, Some(role), None) => write!(f, "of role {role}"),
            (_, None, Some(database)) => write!(f, "in database {database}"),
            (_, None, None) => write!(f, "of all roles"),
        }?;
        write!(f, " (synchronous_commit = {})", self.level)
    }
}
