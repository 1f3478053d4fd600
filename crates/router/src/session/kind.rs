//! Decides whether a text can end a transaction block. A wrong guess may cost a session, but must never hide a commit.

use super::cursor::{Cursor, begins_with, word_length};

/// The first words of statements that cannot commit inside a block. `EXECUTE` can run a prepared `COMMIT`.
const PLAIN: [&str; 12] = [
    "select",
    "insert",
    "update",
    "delete",
    "merge",
    "with",
    "set",
    "show",
    "lock",
    "savepoint",
    "release",
    "deallocate",
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Kind {
    Begin,
    Commit,
    Rollback,
    /// The text leaves a block open.
    Plain,
    #[default]
    Other,
}

impl Kind {
    pub(super) fn of(text: &[u8]) -> Self {
        // A semicolon in a literal counts too, because settings decide where a literal ends.
        let mut starts = (1..=text.len()).filter(|at| text[at - 1] == b';');
        if is_plain(text) && starts.all(|at| is_plain(&text[at..])) {
            return Self::Plain;
        }
        let mut cursor = Cursor::new(text);
        let kind = match () {
            () if is_begin(text) => return Self::Begin,
            () if cursor.any_keyword(&["commit", "end"]) => Self::Commit,
            () if cursor.any_keyword(&["rollback", "abort"]) => Self::Rollback,
            () => return Self::Other,
        };
        cursor.any_keyword(&["work", "transaction"]);
        cursor.symbol(b";");
        cursor.skip_blanks();
        if cursor.rest.is_empty() && !cursor.is_exhausted() {
            kind
        } else {
            Self::Other
        }
    }

    pub(super) fn ends_block(self) -> bool {
        matches!(self, Self::Commit | Self::Rollback)
    }
}

fn is_plain(statement: &[u8]) -> bool {
    let mut cursor = Cursor::new(statement);
    cursor.skip_blanks();
    let word = &cursor.rest[..word_length(cursor.rest)];
    if cursor.rest.is_empty() {
        return !cursor.is_exhausted();
    }
    PLAIN
        .iter()
        .any(|plain| word.eq_ignore_ascii_case(plain.as_bytes()))
        || cursor.keyword("rollback") && cursor.keyword("to")
}

/// Returns whether `text` only begins a transaction.
fn is_begin(text: &[u8]) -> bool {
    let text = text.trim_ascii();
    let text = text.strip_suffix(b";").unwrap_or(text);
    text.len() < 128
        && (begins_with(text, "begin") || begins_with(text, "start"))
        && text
            .iter()
            .all(|byte| byte.is_ascii_alphabetic() || b" ,".contains(byte))
}
