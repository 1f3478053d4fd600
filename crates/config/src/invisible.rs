//! Detects invisible characters. When pasted from a web page or a chat, they silently change a key or a value.

use serde_json::Value;

use crate::{Map, Warning};

const INVISIBLE: [(char, &str); 15] = [
    ('\u{a0}', "no-break space"),
    ('\u{ad}', "soft hyphen"),
    ('\u{2002}', "en space"),
    ('\u{2003}', "em space"),
    ('\u{2009}', "thin space"),
    ('\u{200b}', "zero-width space"),
    ('\u{200c}', "zero-width non-joiner"),
    ('\u{200d}', "zero-width joiner"),
    ('\u{200e}', "left-to-right mark"),
    ('\u{2028}', "line separator"),
    ('\u{2029}', "paragraph separator"),
    ('\u{202f}', "narrow no-break space"),
    ('\u{2060}', "word joiner"),
    ('\u{3000}', "ideographic space"),
    ('\u{feff}', "byte order mark"),
];

/// Returns the name of an invisible character for error messages.
pub(crate) fn name(character: char) -> Option<String> {
    let (_, name) = INVISIBLE.iter().find(|(known, _)| *known == character)?;
    Some(format!("U+{:04X} ({name})", u32::from(character)))
}

/// Returns the name of an invisible character at the start or at the end of the text.
fn at_an_end(text: &str) -> Option<String> {
    let mut ends = text
        .chars()
        .next()
        .into_iter()
        .chain(text.chars().next_back());
    ends.find_map(name)
}

/// Returns a warning for each key and each value that begins or ends with an invisible character. It does not contain the
/// value, which may be a password.
pub(crate) fn warnings(map: &Map) -> Vec<Warning> {
    let mut warnings = Vec::new();
    collect("", map, &mut warnings);
    warnings
}

fn collect(path: &str, map: &Map, warnings: &mut Vec<Warning>) {
    for (key, value) in map {
        let path = if path.is_empty() {
            key.clone()
        } else {
            format!("{path}.{key}")
        };
        if let Some(name) = at_an_end(key) {
            warnings.push(Warning(format!(
                "the key {} begins or ends with the invisible character {name}: delete it",
                path.trim_matches(|c| self::name(c).is_some())
            )));
        }
        collect_from_value(&path, value, warnings);
    }
}

fn collect_from_value(path: &str, value: &Value, warnings: &mut Vec<Warning>) {
    match value {
        Value::Object(map) => collect(path, map, warnings),
        Value::Array(items) => {
            for item in items {
                collect_from_value(path, item, warnings);
            }
        }
        Value::String(text) => {
            if let Some(name) = at_an_end(text) {
                warnings.push(Warning(format!(
                    "{path} begins or ends with the invisible character {name}: delete it if it is not part of the value"
                )));
            }
        }
        _ => {}
    }
}
