//! The result of the leader's regular check.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::{Cluster, Problem};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    pub at: Timestamp,
    /// A failover would work.
    pub works: bool,
    /// The sentence of `check`.
    pub text: String,
    /// The problems that no member finds by itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
}

impl Cluster {
    pub fn verdict(&self) -> Option<&Verdict> {
        self.leader_member()?.data.verdict.as_ref()
    }
}
