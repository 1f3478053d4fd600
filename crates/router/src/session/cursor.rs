//! Reads the few tokens that follow a word of SQL.

/// PostgreSQL cuts names to this length.
pub(super) const MAX_NAME_BYTES: usize = 63;
/// Maximum distance that is read after a word. It keeps a search linear.
pub(super) const LOOKAHEAD_BYTES: usize = 1024;

pub(super) fn begins_with(text: &[u8], keyword: &str) -> bool {
    Cursor::new(text).keyword(keyword)
}

/// Bytes outside ASCII separate words, because they depend on the client's encoding.
pub(super) fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

pub(super) fn word_length(text: &[u8]) -> usize {
    text.iter().take_while(|byte| is_word(**byte)).count()
}

/// The text after a word. Each method skips blanks and comments, and consumes only what it recognizes.
pub(super) struct Cursor<'a> {
    pub(super) rest: &'a [u8],
    is_cut: bool,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(text: &'a [u8]) -> Self {
        Self {
            rest: &text[..text.len().min(LOOKAHEAD_BYTES)],
            is_cut: text.len() > LOOKAHEAD_BYTES,
        }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.is_cut && self.rest.is_empty()
    }

    pub(super) fn skip_blanks(&mut self) {
        let mut depth = 0;
        loop {
            self.rest = match self.rest {
                [b'/', b'*', rest @ ..] => {
                    depth += 1;
                    rest
                }
                [b'*', b'/', rest @ ..] if depth > 0 => {
                    depth -= 1;
                    rest
                }
                [byte, rest @ ..] if depth > 0 || byte.is_ascii_whitespace() => rest,
                [b'-', b'-', rest @ ..] => {
                    &rest[rest
                        .iter()
                        .take_while(|byte| !b"\r\n".contains(byte))
                        .count()..]
                }
                _ => return,
            };
        }
    }

    pub(super) fn symbol(&mut self, symbol: &[u8]) -> bool {
        self.skip_blanks();
        self.rest
            .strip_prefix(symbol)
            .map(|rest| self.rest = rest)
            .is_some()
    }

    pub(super) fn call(&mut self) -> bool {
        self.symbol(b"\"");
        self.symbol(b"(")
    }

    pub(super) fn keyword(&mut self, keyword: &str) -> bool {
        self.skip_blanks();
        let (word, rest) = self.rest.split_at(word_length(self.rest));
        let is_found = word.eq_ignore_ascii_case(keyword.as_bytes()) && !rest.starts_with(b".");
        if is_found {
            self.rest = rest;
        }
        is_found
    }

    pub(super) fn any_keyword(&mut self, keywords: &[&str]) -> bool {
        keywords.iter().any(|keyword| self.keyword(keyword))
    }

    /// Returns a name without dots as PostgreSQL stores it.
    pub(super) fn identifier(&mut self) -> Vec<u8> {
        if !self.symbol(b"\"") {
            return self.name();
        }
        let name = self.rest.iter().take_while(|byte| **byte != b'"');
        name.take(MAX_NAME_BYTES).copied().collect()
    }

    /// Returns a name with its dots, in lower case and without quotes.
    pub(super) fn name(&mut self) -> Vec<u8> {
        let mut name = Vec::new();
        loop {
            let is_quoted = self.symbol(b"\"");
            let is_part = |byte: &&u8| match is_quoted {
                true => **byte != b'"',
                false => is_word(**byte) || !byte.is_ascii() || **byte == b'$',
            };
            if !is_quoted && self.rest.starts_with(b"$") {
                return name;
            }
            let (part, rest) = self
                .rest
                .split_at(self.rest.iter().take_while(is_part).count());
            name.extend(part[..part.len().min(MAX_NAME_BYTES)].to_ascii_lowercase());
            self.rest = rest;
            if is_quoted {
                self.symbol(b"\"");
            }
            if !self.symbol(b".") {
                return name;
            }
            name.push(b'.');
        }
    }

    pub(super) fn literal(&mut self) -> Option<&'a [u8]> {
        self.symbol(b"'").then_some(())?;
        let end = self.rest.iter().position(|byte| b"'\\".contains(byte))?;
        let text = self.rest.split_off(..end)?;
        self.symbol(b"'").then_some(text)
    }

    pub(super) fn parameter(&mut self) -> Option<usize> {
        self.symbol(b"$").then_some(())?;
        str::from_utf8(self.rest.split_off(..word_length(self.rest))?)
            .ok()?
            .parse()
            .ok()
    }
}
