//! Escapes text from the store or from a member, which must neither control the terminal nor change the structure of the output.

use std::fmt::Write as _;

/// Escapes all control characters.
pub fn line(text: &str) -> String {
    controls(text, &[])
}

/// Escapes all control characters except line breaks.
pub fn lines(text: &str) -> String {
    controls(text, &['\n'])
}

/// Escapes the control characters that no output format uses. In YAML, U+0085 is a line break.
pub fn output(text: &str) -> String {
    controls(text, &['\n', '\t', '\u{85}'])
}

/// Uses JSON's notation, so that a JSON document keeps its value.
fn controls(text: &str, kept: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            _ if !character.is_control() || kept.contains(&character) => escaped.push(character),
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            _ => drop(write!(escaped, "\\u{:04x}", u32::from(character))),
        }
    }
    escaped
}

/// Escapes a name for Markdown. Underscores within a word and brackets without a link are no markup, and stay readable.
pub fn markdown(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for (at, character) in text.char_indices() {
        let is_markup = match character {
            '\\' | '|' | '*' | '<' | '`' | '~' | '&' => true,
            '_' => !text[..at].ends_with(char::is_alphanumeric),
            '(' => text[..at].ends_with(']'),
            _ => false,
        };
        escaped.extend(is_markup.then_some('\\'));
        escaped.push(character);
    }
    line(&escaped)
}

/// Escapes a sentence for Markdown, and keeps its commands in backticks.
pub fn markdown_sentence(text: &str) -> String {
    let parts: Vec<&str> = text.split('`').collect();
    if parts.len().is_multiple_of(2) || text.contains("``") {
        return markdown(text);
    }
    let part = |(index, part): (usize, &&str)| match index % 2 {
        0 => markdown(part),
        _ => format!("`{}`", line(part)),
    };
    parts.iter().enumerate().map(part).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_its_value() {
        let value = serde_json::json!(["a\u{1b}\u{7f}\u{9b}\n"]);
        let escaped = output(&value.to_string());
        assert!(!escaped.contains(char::is_control), "{escaped:?}");
        assert_eq!(escaped.parse::<serde_json::Value>().unwrap(), value);
    }

    #[test]
    fn only_markup_is_escaped() {
        for (text, expected) in [
            ("pg_1 lags [replica.lag]", "pg_1 lags [replica.lag]"),
            ("_a_ [b](c) <i>\n", r"\_a_ [b]\(c) \<i>\n"),
            ("a*b: run `ls *`.", r"a\*b: run `ls *`."),
            ("a`b<i>", r"a\`b\<i>"),
        ] {
            assert_eq!(markdown_sentence(text), expected);
        }
    }
}
