//! Makes the library accept the syntax that PyYAML accepts, although YAML 1.2 forbids it.

use std::borrow::Cow;

use granit_parser::{ErrorKind, Parser, StrInput};

/// Maximum number of repairs in a document. Each one parses the text again.
const MAX_REPAIRS: usize = 64;

/// Precedes an indicator that is the first character of a plain scalar. Unicode has no character at this code point.
const GUARD: char = '\u{10ffff}';

pub(super) fn parser(text: &str) -> Parser<'_, StrInput<'_>> {
    let options = granit_parser::options! {
        strict_indentation: false,
        bom_inside_document_as_content: true,
        block_scalar_eof_without_line_feed: true,
    };
    Parser::new_from_str_with_options(text, options)
}

/// Inserts a character at each place that the library refuses, but that has an obvious meaning. Line numbers do not change.
pub(super) fn repair(text: &str) -> Cow<'_, str> {
    let mut text = Cow::Borrowed(text);
    for _ in 0..MAX_REPAIRS {
        let Some((at, insertion)) = next_repair(&text) else {
            break;
        };
        text.to_mut().insert(at, insertion);
    }
    text
}

/// Returns a plain scalar of a repaired text as the user wrote it.
pub(super) fn original(scalar: &str) -> &str {
    scalar.strip_prefix(GUARD).unwrap_or(scalar)
}

fn next_repair(text: &str) -> Option<(usize, char)> {
    let error = parser(text).find_map(Result::err)?;
    let insertion = match error.kind() {
        // `'a'#comment`
        ErrorKind::CommentNotSeparated => ' ',
        // `[cat, -]`
        ErrorKind::PlainScalarStartsWithDashFlowIndicator => GUARD,
        // `{password: >a}`: PyYAML refuses it too, but Primacy 0.1.0 accepted it.
        ErrorKind::UnexpectedCharacter {
            character: '>' | '|',
        } => GUARD,
        _ => return None,
    };
    let (at, _) = text.char_indices().nth(error.marker().index())?;
    Some((at, insertion))
}
