//! Finds the messages in one direction of a connection, however the reads have split them.

use super::cursor::{LOOKAHEAD_BYTES, MAX_NAME_BYTES};
use crate::wire::{self, response};

/// Maximum size of a message that is inspected as a whole. Of a larger one, a reader gets only the beginning.
pub(super) const MAX_WHOLE_BYTES: usize = 1 << 20;
/// Minimum size of that beginning. It covers the names of a statement and a portal, and the code of an error.
const HEAD_BYTES: usize = 4096;
/// The bytes that two pieces of a long text share, so that one has each word with all that is read after it.
const OVERLAP_BYTES: usize = LOOKAHEAD_BYTES + 64;
pub(super) const HEADER_BYTES: usize = 5;

pub(super) struct Message<'a> {
    pub(super) tag: u8,
    /// Empty unless [`Reader::needs_body`].
    pub(super) body: &'a [u8],
    pub(super) is_whole: bool,
    /// The bytes that have arrived after this message.
    pub(super) following: &'a [u8],
}

pub(super) enum Verdict {
    Forward,
    /// Forward the message, and pass its body to [`Reader::text`] if it is not whole.
    ForwardText,
    /// Stop before the message. It is offered again.
    Keep,
}

pub(super) trait Reader {
    fn needs_body(&self, tag: u8) -> bool;
    fn message(&mut self, message: Message<'_>) -> Verdict;
    fn text(&mut self, _piece: &[u8]) {}
    /// Reports a length that no message can have.
    fn malformed(&mut self);
}

#[derive(Debug, Default)]
pub(super) struct Frames {
    /// The bytes of the current message that have not been forwarded.
    remaining: usize,
    is_text: bool,
}

impl Frames {
    pub(super) fn is_between_messages(&self) -> bool {
        self.remaining == 0
    }

    /// Returns how many bytes may be forwarded. The caller offers the others again, followed by what arrives next.
    pub(super) fn scan<R: Reader>(&mut self, bytes: &[u8], reader: &mut R) -> usize {
        let mut at = 0;
        loop {
            let mut length = self.remaining.min(bytes.len() - at);
            if self.is_text && length > 0 {
                reader.text(&bytes[at..at + length]);
                if length < self.remaining {
                    length = length.saturating_sub(OVERLAP_BYTES);
                }
            }
            at += length;
            self.remaining -= length;
            if self.remaining > 0 {
                return at;
            }
            let Some((tag, length)) = header(&bytes[at..]) else {
                return at;
            };
            let Some(length) = length else {
                reader.malformed();
                return bytes.len();
            };
            let arrived = &bytes[at + HEADER_BYTES..];
            let is_whole = length <= MAX_WHOLE_BYTES;
            let needed = match reader.needs_body(tag) {
                true if is_whole => length,
                true => HEAD_BYTES,
                false => 0,
            };
            let Some(body) = arrived.get(..needed) else {
                return at;
            };
            let following = arrived.get(length..).unwrap_or_default();
            self.is_text = match reader.message(Message {
                tag,
                body,
                is_whole,
                following,
            }) {
                Verdict::Keep => return at,
                Verdict::Forward => false,
                Verdict::ForwardText => !is_whole,
            };
            at += HEADER_BYTES;
            self.remaining = length;
        }
    }
}

/// Returns the tag and the length of the body, which is `None` if it is invalid.
fn header(bytes: &[u8]) -> Option<(u8, Option<usize>)> {
    let [tag, length @ ..] = *bytes.first_chunk::<HEADER_BYTES>()?;
    let length = usize::try_from(i32::from_be_bytes(length)).ok();
    Some((tag, length.and_then(|length| length.checked_sub(4))))
}

/// Splits a complete message into its tag, its body, and the bytes after it.
pub(super) fn split(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (tag, length) = header(bytes)?;
    let (body, rest) = bytes[HEADER_BYTES..].split_at_checked(length?)?;
    Some((tag, body, rest))
}

/// Returns the values of a `DataRow`, or the parameters of a `Bind`, which begin with their count.
pub(super) fn values(bytes: &[u8]) -> Option<Vec<Option<&[u8]>>> {
    let (count, mut rest) = bytes.split_first_chunk()?;
    let mut values = Vec::new();
    for _ in 0..u16::from_be_bytes(*count) {
        let length;
        (length, rest) = rest.split_first_chunk()?;
        values.push(match usize::try_from(i32::from_be_bytes(*length)) {
            Ok(length) => Some(rest.split_off(..length)?),
            Err(_) => None,
        });
    }
    Some(values)
}

/// Returns the parameters from the part of a `Bind` after the names.
pub(super) fn bound_values(bind: &[u8]) -> Option<Vec<Option<&[u8]>>> {
    let (formats, rest) = bind.split_first_chunk()?;
    values(rest.get(2 * usize::from(u16::from_be_bytes(*formats))..)?)
}

/// Splits off the name of a statement or portal, as far as PostgreSQL compares it.
pub(super) fn name(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (name, rest) = wire::string(bytes)?;
    Some((&name[..name.len().min(MAX_NAME_BYTES)], rest))
}

/// Returns whether a backend sends this message just before it exits. After a crash or an immediate shutdown, that is a warning.
pub(super) fn ends_backend(tag: u8, body: &[u8]) -> bool {
    match tag {
        response::ERROR => matches!(wire::field(body, b'V'), b"FATAL" | b"PANIC"),
        response::NOTICE => wire::field(body, b'C').starts_with(b"57P"),
        _ => false,
    }
}
