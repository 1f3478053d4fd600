//! Splits SQL into statements, and these into code and literals. It gives up where the result would depend on a setting.

use super::cursor::is_word;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Span<'a> {
    Code(&'a [u8]),
    Comment,
    /// The text with its quotes.
    Literal(&'a [u8]),
}

#[derive(Debug)]
pub(super) struct Lexed<'a> {
    /// The statement without its semicolon.
    pub(super) text: &'a [u8],
    pub(super) spans: Vec<Span<'a>>,
}

pub(super) fn statements(text: &[u8]) -> Option<Vec<Lexed<'_>>> {
    // In some encodings, the second byte of a character can look like a backslash.
    if text.contains(&b'\\') && str::from_utf8(text).is_err() {
        return None;
    }
    let (mut statements, mut spans) = (Vec::new(), Vec::new());
    let (mut statement, mut code, mut at) = (0, 0, 0);
    while at <= text.len() {
        let rest = &text[at..];
        let literal = |length| (length, Some(Span::Literal(&rest[..length])));
        let (length, span) = match rest {
            [] | [b';', ..] => {
                spans.push(Span::Code(&text[code..at]));
                statements.push(Lexed {
                    text: &text[statement..at],
                    spans: std::mem::take(&mut spans),
                });
                (statement, code) = (at + 1, at + 1);
                (1, None)
            }
            [b'-', b'-', ..] => (
                count(rest, |byte| !b"\r\n".contains(&byte)),
                Some(Span::Comment),
            ),
            [b'/', b'*', ..] => (comment_length(rest)?, Some(Span::Comment)),
            [b'\'', ..] => literal(quoted_length(rest, false)?),
            [b'e' | b'E', b'\'', ..] => literal(1 + quoted_length(&rest[1..], true)?),
            [b'"', name @ ..] => (2 + name.iter().position(|byte| *byte == b'"')?, None),
            [b'$', ..] if let Some(tag) = dollar_tag(rest) => literal(
                2 * tag.len()
                    + rest[tag.len()..]
                        .windows(tag.len())
                        .position(|end| end == tag)?,
            ),
            [first, ..] if is_letter(*first) && !first.is_ascii_digit() => {
                (count(rest, |byte| is_letter(byte) || byte == b'$'), None)
            }
            _ => (1, None),
        };
        if let Some(span) = span {
            spans.extend([Span::Code(&text[code..at]), span]);
            code = at + length;
        }
        at += length;
    }
    Some(statements)
}

/// Returns the content of a literal in dollar quotes.
pub(super) fn dollar_content(literal: &[u8]) -> Option<&[u8]> {
    let tag = dollar_tag(literal)?;
    literal.strip_prefix(tag)?.strip_suffix(tag)
}

fn is_letter(byte: u8) -> bool {
    is_word(byte) || !byte.is_ascii()
}

fn count(text: &[u8], belongs: impl Fn(u8) -> bool) -> usize {
    text.iter().take_while(|byte| belongs(**byte)).count()
}

fn dollar_tag(text: &[u8]) -> Option<&[u8]> {
    let name = text.strip_prefix(b"$")?;
    let tag = text.get(..2 + count(name, is_letter))?;
    (tag.ends_with(b"$") && !name[0].is_ascii_digit()).then_some(tag)
}

fn comment_length(text: &[u8]) -> Option<usize> {
    let (mut depth, mut at) = (1, 2);
    while depth > 0 {
        (depth, at) = match text.get(at..at + 2)? {
            b"/*" => (depth + 1, at + 2),
            b"*/" => (depth - 1, at + 2),
            _ => (depth, at + 1),
        };
    }
    Some(at)
}

fn quoted_length(text: &[u8], has_escapes: bool) -> Option<usize> {
    let mut at = 1;
    loop {
        at += match text.get(at..)? {
            // `standard_conforming_strings` decides whether this quote ends the literal.
            [b'\\', b'\'', ..] if !has_escapes => return None,
            [b'\\', ..] | [b'\'', b'\'', ..] => 2,
            [b'\'', ..] => return Some(at + 1),
            _ => 1,
        };
    }
}
