use std::borrow::{Borrow, Cow};
use std::fmt;
use std::ops::Deref;

use serde::{Deserialize, Serialize};

/// The name of a member, unique in its cluster. Compared exactly, except in `/sync` and with what PostgreSQL reports, where
/// case is ignored: see [`MemberName::matches`] and [`MemberName::matches_application_name`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MemberName(String);

/// Maximum length of a name in PostgreSQL, in bytes.
const APPLICATION_NAME_MAX: usize = 63;

impl MemberName {
    pub fn new(name: impl Into<String>) -> Self {
        MemberName(name.into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether `other`, taken from `/sync`, means this member. Such comparisons ignore case.
    pub fn matches(&self, other: &str) -> bool {
        self.0.eq_ignore_ascii_case(other)
    }

    /// Returns whether a replication connection with this `application_name` is this member's.
    pub fn matches_application_name(&self, other: &str) -> bool {
        self.application_name().eq_ignore_ascii_case(other)
    }

    /// Returns the `application_name` of this member's replication connection: its name, if PostgreSQL keeps it as it is.
    ///
    /// PostgreSQL cuts longer names to 63 bytes and replaces all characters but printable ASCII, so it would not find them in
    /// `synchronous_standby_names`. Such a member gets what can be kept of its name, and a hash of the whole name that
    /// distinguishes it from similar ones. Members of different releases compute the same value, so it must not change.
    pub fn application_name(&self) -> Cow<'_, str> {
        let is_kept = |char: char| char == ' ' || char.is_ascii_graphic();
        // In `synchronous_standby_names`, `*` means every standby.
        if self.0.len() <= APPLICATION_NAME_MAX && self.0.chars().all(is_kept) && self.0 != "*" {
            return Cow::Borrowed(&self.0);
        }
        // FNV-1a.
        let hash = self
            .0
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
                (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
            });
        let suffix = format!("-{hash:016x}");
        let kept = self.0.chars().take(APPLICATION_NAME_MAX - suffix.len());
        let kept: String = kept
            .map(|char| if is_kept(char) { char } else { '_' })
            .collect();
        Cow::Owned(kept + &suffix)
    }
}

impl Deref for MemberName {
    type Target = str;
    fn deref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for MemberName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl AsRef<str> for MemberName {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl From<&str> for MemberName {
    fn from(name: &str) -> Self {
        MemberName(name.to_owned())
    }
}

impl From<String> for MemberName {
    fn from(name: String) -> Self {
        MemberName(name)
    }
}

impl PartialEq<str> for MemberName {
    fn eq(&self, other: &str) -> bool {
        self.0 == other
    }
}

impl PartialEq<&str> for MemberName {
    fn eq(&self, other: &&str) -> bool {
        self.0 == *other
    }
}

impl fmt::Display for MemberName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for MemberName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// A timeline of the write-ahead log. Zero means "not known" on the wire and is never held here:
/// use [`Timeline::known`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Timeline(pub u32);

impl Timeline {
    /// Converts a number from the wire. Returns `None` if it is zero or out of range.
    pub fn known(number: u64) -> Option<Timeline> {
        u32::try_from(number).ok().filter(|n| *n > 0).map(Timeline)
    }

    pub fn next(self) -> Timeline {
        Timeline(self.0.saturating_add(1))
    }
}

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// PostgreSQL's database system identifier in decimal: digits only, at least ten of them. Servers with
/// different ones must never replicate from each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SystemIdentifier(String);

impl SystemIdentifier {
    /// `None` when the text is not a system identifier.
    pub fn parse(text: &str) -> Option<Self> {
        let valid = text.len() >= 10 && text.bytes().all(|b| b.is_ascii_digit());
        valid.then(|| SystemIdentifier(text.to_owned()))
    }

    /// Returns when `initdb` created the data. PostgreSQL stores that second in the upper half of the identifier.
    pub fn created_at(&self) -> Option<jiff::Timestamp> {
        let seconds = self.0.parse::<u64>().ok()? >> 32;
        jiff::Timestamp::from_second(seconds.try_into().ok()?).ok()
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for SystemIdentifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members of different releases must agree on these values.
    #[test]
    fn application_names_are_names_that_postgresql_keeps() {
        let long = "pg-node-01.production.database.eu-central-1.compute.internal.example.com";
        for (name, expected) in [
            ("pg1", "pg1"),
            ("PG 1%s, \"a\" 'b' \\", "PG 1%s, \"a\" 'b' \\"),
            (&long[..63], &long[..63]),
            (
                long,
                "pg-node-01.production.database.eu-central-1.co-6915af282af73166",
            ),
            ("caf\u{e9}", "caf_-48e8823acfa40d89"),
            ("a\tb", "a_b-e5bacb19041229c7"),
        ] {
            let name = MemberName::from(name);
            assert_eq!(name.application_name(), expected);
            assert!(name.matches_application_name(&expected.to_uppercase()));
            let again = MemberName::from(expected);
            assert_eq!(again.application_name(), expected, "it is kept");
        }
        let similar = MemberName::from(format!("{long}.other"));
        assert!(!similar.matches_application_name(&MemberName::from(long).application_name()));
    }
}
