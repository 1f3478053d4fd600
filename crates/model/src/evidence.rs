//! What is known about a statement such as "writes work". An error, a timeout, or an old result is never good news.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// In JSON, `holds` is true, false with a `reason`, or null. A release that sends nothing is read as [`Evidence::Unknown`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Document", into = "Document")]
#[must_use]
pub enum Evidence {
    /// A recent observation shows that the statement is true.
    Confirmed,
    /// A recent observation shows that it is false. The text is the observed error.
    Refuted(String),
    #[default]
    Unknown,
}

impl Evidence {
    /// Returns the evidence of an observation of this age.
    pub fn aged(self, age: Duration, max_age: Duration) -> Self {
        match age <= max_age {
            true => self,
            false => Evidence::Unknown,
        }
    }

    /// Returns this evidence, or the weaker one if nothing is known.
    pub fn or(self, weaker: Self) -> Self {
        match self {
            Evidence::Unknown => weaker,
            known => known,
        }
    }

    pub fn holds(&self) -> Option<bool> {
        match self {
            Evidence::Confirmed => Some(true),
            Evidence::Refuted(_) => Some(false),
            Evidence::Unknown => None,
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Document {
    holds: Option<bool>,
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
}

impl From<Document> for Evidence {
    fn from(document: Document) -> Self {
        match document.holds {
            Some(true) => Evidence::Confirmed,
            Some(false) => Evidence::Refuted(document.reason),
            None => Evidence::Unknown,
        }
    }
}

impl From<Evidence> for Document {
    fn from(evidence: Evidence) -> Self {
        Document {
            holds: evidence.holds(),
            reason: match evidence {
                Evidence::Refuted(reason) => reason,
                Evidence::Confirmed | Evidence::Unknown => String::new(),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_recent_explicit_answer_counts() {
        for (document, expected) in [
            (json!({"holds": true}), Evidence::Confirmed),
            (
                json!({"holds": false, "reason": "full"}),
                Evidence::Refuted("full".into()),
            ),
            (json!({"holds": null}), Evidence::Unknown),
        ] {
            assert_eq!(Evidence::deserialize(&document).unwrap(), expected);
            assert_eq!(json!(expected), document);
            let limit = Duration::from_secs(5);
            assert_eq!(expected.clone().aged(limit, limit), expected);
            assert_eq!(expected.aged(limit * 2, limit), Evidence::Unknown);
        }
        assert_eq!(Evidence::deserialize(json!({})).unwrap(), Evidence::Unknown);
    }
}
