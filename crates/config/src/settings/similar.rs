//! Suggests a known name for a mistyped one.

use strsim::osa_distance;

/// Returns the first of the known names that need the fewest edits. An exchange of two adjacent characters is one edit.
pub fn nearest<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // The time grows with the length, and no known name is longer.
    let name: String = name.chars().take(100).collect();
    known.into_iter().min_by_key(|it| osa_distance(&name, it))
}

/// Like [`nearest`] in any case, but only if the difference looks like a slip: one edit for every four characters, and at most three.
pub fn resembling<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let name = name.to_lowercase();
    let edits = (name.len() / 4).clamp(1, 3);
    let close = |it: &&str| it.len().abs_diff(name.len()) <= edits;
    nearest(&name, known.into_iter().filter(close)).filter(|it| osa_distance(&name, it) <= edits)
}
