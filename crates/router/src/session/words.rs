//! Searches SQL for words that can change a session's state. Command tags are not enough: `set_config` has the tag `SELECT`.
//!
//! Words in literals and comments count too. They may be dynamic SQL, and where a literal ends depends on settings and on the encoding.
//! A wrong guess costs a probe or a session, but must never hide a change.

use std::collections::HashMap;

use super::obstacle::Obstacle;

/// PostgreSQL cuts names to this length.
pub(super) const MAX_NAME_BYTES: usize = 63;
/// Maximum distance that is read after a word. It keeps the search linear.
const LOOKAHEAD_BYTES: usize = 1024;
/// Maximum number of custom settings in a text or a session.
const MAX_NAMES: usize = 256;

/// The effects of routines and views, by a word of their name.
pub(super) type Stateful = HashMap<Vec<u8>, Effect>;

/// What a text may do to its session.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Effect {
    pub(super) changes: bool,
    /// It may undo earlier changes, as `RESET` does.
    pub(super) reverts: bool,
    /// It may run a prepared statement by name.
    pub(super) executes: bool,
    /// It has a `SET` that is not limited to the transaction, possibly that of an `UPDATE`.
    pub(super) mentions_set: bool,
    /// An obstacle that no probe can see.
    pub(super) obstacle: Option<Obstacle>,
    /// The names of custom settings, sorted. PostgreSQL cannot list them.
    pub(super) names: Vec<String>,
    /// The parameters whose values are names of settings, counted from 1.
    pub(super) name_parameters: Vec<usize>,
}

impl Effect {
    /// Adds what lasts of the effect of a routine or a request.
    pub(super) fn include(&mut self, other: &Effect) {
        self.changes |= other.changes;
        self.reverts |= other.reverts;
        self.obstacle = self.obstacle.or(other.obstacle);
        for name in &other.names {
            self.add_name(name.as_bytes());
        }
    }

    pub(super) fn is_stateful(&self) -> bool {
        self.changes || self.reverts || self.obstacle.is_some()
    }

    pub(super) fn prevent(&mut self, obstacle: Obstacle) {
        self.obstacle.get_or_insert(obstacle);
    }

    pub(super) fn add_name(&mut self, name: &[u8]) {
        if name.eq_ignore_ascii_case(b"seed") {
            self.prevent(Obstacle::Seed);
        }
        if !name.contains(&b'.') {
            return;
        }
        if !name
            .iter()
            .all(|byte| is_word(*byte) || b".$".contains(byte))
        {
            return self.prevent(Obstacle::ComputedName);
        }
        let name = String::from_utf8_lossy(name).to_ascii_lowercase();
        match self.names.binary_search(&name) {
            Ok(_) => {}
            Err(_) if self.names.len() == MAX_NAMES => self.prevent(Obstacle::ManyNames),
            Err(at) => self.names.insert(at, name),
        }
    }

    /// Reads what follows the word `set`, and returns whether the name may be completed at run time.
    fn read_set(&mut self, mut after: Cursor<'_>, is_in_update: bool) -> bool {
        let is_local = after.keyword("local");
        if after.keyword("transaction") || after.keyword("constraints") {
            return false;
        }
        after.keyword("session");
        self.mentions_set |= !is_local;
        let name = after.name();
        let assigns = after.symbol(b"=") || after.keyword("to") || after.keyword("from");
        if assigns && (!is_in_update || name.contains(&b'.')) {
            self.add_name(&name);
        }
        if after.is_exhausted() {
            self.prevent(Obstacle::ComputedName);
        }
        if is_local || is_in_update {
            return false;
        }
        let special: [&[u8]; 7] = [
            b"role",
            b"authorization",
            b"characteristics",
            b"time",
            b"names",
            b"schema",
            b"xml",
        ];
        let is_complete = assigns || special.contains(&&name[..]);
        self.changes |= is_complete;
        !is_complete && matches!(after.rest.first(), Some(b'\'' | b'%' | b'$'))
    }

    /// Reads the arguments of `set_config`.
    fn read_set_config(&mut self, mut after: Cursor<'_>) {
        let is_local = ends_with_true(after.rest);
        self.changes |= !is_local;
        let literal = after.literal();
        let parameter = after.parameter();
        if after.symbol(b"::") {
            after.name();
        }
        match (after.symbol(b","), literal, parameter) {
            (true, Some(name), None) => self.add_name(name),
            _ if is_local => {}
            (true, None, Some(number)) => self.name_parameters.push(number),
            _ => self.prevent(Obstacle::ComputedName),
        }
    }
}

/// Returns the effect of `text`, including those of the routines that it names.
pub(super) fn search(text: &[u8], routines: &Stateful) -> Effect {
    let mut effect = Effect::default();
    let (mut is_in_update, mut has_partial_set) = (false, false);
    let mut comment_end: Option<&[u8]> = None;
    let mut previous: &[u8] = b"";
    let mut lower = [0; MAX_NAME_BYTES];
    let mut at = 0;
    while at < text.len() && effect.obstacle.is_none() {
        let (before, rest) = text.split_at(at);
        if !is_word(rest[0]) {
            match (rest, comment_end) {
                ([b';', ..], _) => is_in_update = false,
                ([b'\\', b'n' | b'r' | b't', ..], _) => at += 1,
                ([b'-', b'-', ..], None) => comment_end = Some(b"\n"),
                ([b'/', b'*', ..], None) => comment_end = Some(b"*/"),
                (_, Some(end)) if rest.starts_with(end) => comment_end = None,
                _ => {}
            }
            at += 1;
            continue;
        }
        let (original, rest) = rest.split_at(word_length(rest));
        at += original.len();
        let word = &mut lower[..original.len().min(MAX_NAME_BYTES)];
        for (lower, byte) in word.iter_mut().zip(original) {
            *lower = byte.to_ascii_lowercase();
        }
        let mut after = Cursor::new(rest);
        let follows = |keyword: &str| previous.eq_ignore_ascii_case(keyword.as_bytes());
        let begins_statement = || {
            matches!(
                before.trim_ascii_end().last(),
                None | Some(b';' | b'\'' | b'$')
            ) || ["begin", "then", "else", "loop"].into_iter().any(follows)
        };
        match &*word {
            b"update" => is_in_update |= comment_end.is_none(),
            b"begin" | b"then" | b"else" | b"loop" => is_in_update = false,
            b"set" => has_partial_set |= effect.read_set(after, is_in_update) && begins_statement(),
            b"set_config" if after.call() => effect.read_set_config(after),
            b"reset" => {
                effect.reverts = true;
                let name = after.name();
                if !name.ends_with(b".")
                    && matches!(after.rest.first(), None | Some(b';' | b'\'' | b'$'))
                {
                    effect.add_name(&name);
                }
            }
            b"execute" => effect.executes = true,
            b"listen" | b"prepare" | b"deallocate" | b"discard" => effect.changes = true,
            b"hold" => effect.changes |= follows("with"),
            b"pg_settings" => effect.changes |= is_in_update,
            b"temp" | b"temporary" => {
                effect.changes |= follows("into")
                    || ["table", "view", "sequence", "recursive"]
                        .into_iter()
                        .any(|kind| after.keyword(kind));
            }
            b"load" if matches!(rest, [b' ', b'\'' | b'%', ..]) && begins_statement() => {
                effect.prevent(Obstacle::Library)
            }
            b"setseed" if after.call() => effect.prevent(Obstacle::Seed),
            b"dblink_connect" | b"dblink_connect_u" if after.call() => {
                effect.prevent(Obstacle::Dblink)
            }
            [b'p', b'g', b'_', name @ ..] => {
                effect.changes |= name.starts_with(b"temp")
                    || name.starts_with(b"advisory_lock")
                    || name.starts_with(b"try_advisory_lock");
                effect.reverts |= name.starts_with(b"advisory_unlock");
            }
            _ => {}
        }
        if let Some(routine) = routines.get(&*word) {
            effect.include(routine);
        }
        previous = original;
    }
    if has_partial_set && effect.executes {
        effect.prevent(Obstacle::ComputedName);
    }
    effect
}

/// Returns the word by which [`search`] finds a routine, if its name has one.
pub(super) fn key(name: &[u8]) -> Option<Vec<u8>> {
    let word = name
        .split(|byte| !is_word(*byte))
        .max_by_key(|word| word.len())?;
    (!word.is_empty()).then(|| word.to_ascii_lowercase())
}

/// Returns whether `text` only begins a transaction.
pub(super) fn is_begin(text: &[u8]) -> bool {
    let text = text.trim_ascii();
    let text = text.strip_suffix(b";").unwrap_or(text);
    text.len() < 128
        && (begins_with(text, "begin") || begins_with(text, "start"))
        && text
            .iter()
            .all(|byte| byte.is_ascii_alphabetic() || b" ,".contains(byte))
}

pub(super) fn begins_with(text: &[u8], keyword: &str) -> bool {
    Cursor::new(text).keyword(keyword)
}

/// Bytes outside ASCII separate words, because they depend on the client's encoding.
fn is_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_'
}

fn word_length(text: &[u8]) -> usize {
    text.iter().take_while(|byte| is_word(**byte)).count()
}

/// Returns whether the last of the arguments is certainly `true`.
fn ends_with_true(arguments: &[u8]) -> bool {
    let (mut depth, mut is_quoted, mut last) = (0, false, 0);
    for at in 0..arguments.len() {
        match (&arguments[at..], is_quoted) {
            ([b'\\', ..], _) => return false,
            ([b'\'', ..], _) => is_quoted = !is_quoted,
            (_, true) | ([b'$', b'0'..=b'9', ..], _) => {}
            ([b'$' | b'"', ..] | [b'-', b'-', ..] | [b'/', b'*', ..], _) => return false,
            ([b'(', ..], _) => depth += 1,
            ([b')', ..], _) if depth == 0 => {
                return arguments[last..at]
                    .trim_ascii()
                    .eq_ignore_ascii_case(b"true");
            }
            ([b')', ..], _) => depth -= 1,
            ([b',', ..], _) if depth == 0 => last = at + 1,
            _ => {}
        }
    }
    false
}

/// The text after a word. Each method skips blanks and comments, and consumes only what it recognizes.
struct Cursor<'a> {
    rest: &'a [u8],
    is_cut: bool,
}

impl<'a> Cursor<'a> {
    fn new(text: &'a [u8]) -> Self {
        Self {
            rest: &text[..text.len().min(LOOKAHEAD_BYTES)],
            is_cut: text.len() > LOOKAHEAD_BYTES,
        }
    }

    fn is_exhausted(&self) -> bool {
        self.is_cut && self.rest.is_empty()
    }

    fn skip_blanks(&mut self) {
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

    fn symbol(&mut self, symbol: &[u8]) -> bool {
        self.skip_blanks();
        self.rest
            .strip_prefix(symbol)
            .map(|rest| self.rest = rest)
            .is_some()
    }

    fn call(&mut self) -> bool {
        self.symbol(b"\"");
        self.symbol(b"(")
    }

    fn keyword(&mut self, keyword: &str) -> bool {
        self.skip_blanks();
        let (word, rest) = self.rest.split_at(word_length(self.rest));
        let is_found = word.eq_ignore_ascii_case(keyword.as_bytes()) && !rest.starts_with(b".");
        if is_found {
            self.rest = rest;
        }
        is_found
    }

    /// Returns a name with its dots, in lower case and without quotes.
    fn name(&mut self) -> Vec<u8> {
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
            let (part, rest) = self.rest.split_at(
                self.rest
                    .iter()
                    .take(2 * MAX_NAME_BYTES + 1)
                    .take_while(is_part)
                    .count(),
            );
            name.extend(part.to_ascii_lowercase());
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

    fn literal(&mut self) -> Option<&'a [u8]> {
        self.symbol(b"'").then_some(())?;
        let end = self.rest.iter().position(|byte| b"'\\".contains(byte))?;
        let text = self.rest.split_off(..end)?;
        self.symbol(b"'").then_some(text)
    }

    fn parameter(&mut self) -> Option<usize> {
        self.symbol(b"$").then_some(())?;
        str::from_utf8(self.rest.split_off(..word_length(self.rest))?)
            .ok()?
            .parse()
            .ok()
    }
}
