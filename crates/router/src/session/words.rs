//! Searches SQL for words that can change a session's state. Command tags are not enough: `set_config` has the tag `SELECT`.
//!
//! A word in a literal or a comment may cause a probe. It is an obstacle only where it can be executed, or where that is unclear.

use std::collections::HashMap;

use super::cursor::{Cursor, LOOKAHEAD_BYTES, MAX_NAME_BYTES, begins_with, is_word, word_length};
use super::effect::Effect;
use super::lexer::{self, Lexed, Span};
use super::obstacle::Obstacle;
use crate::lineage::Durability;

/// The effects of a database's objects, by a word of their name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Stateful {
    /// Routines and views.
    pub(super) used: HashMap<Vec<u8>, Effect>,
    /// Tables, through their triggers.
    pub(super) written: HashMap<Vec<u8>, Effect>,
}

/// Where a text stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// `EXECUTE` names a prepared statement here, and `LOAD` has a command tag.
    Request,
    /// The body of a routine or a `DO` block.
    Body,
}

impl Effect {
    /// Reads what follows the word `set`, and returns whether the name may be completed at run time.
    fn read_set(&mut self, mut after: Cursor<'_>, is_in_update: bool) -> bool {
        let is_local = after.keyword("local");
        if after.keyword("transaction") || after.keyword("constraints") {
            return false;
        }
        after.keyword("session");
        self.mentions_set |= !is_local;
        let name = after.name();
        if name.iter().any(|byte| b"%'".contains(byte)) || name.ends_with(b"$") {
            return !is_local && !is_in_update;
        }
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

/// Returns the effect of `text`, including those of the routines that it names. `note` gets each word.
pub(super) fn search(
    text: &[u8],
    routines: &Stateful,
    place: Place,
    note: impl FnMut(&[u8]),
) -> Effect {
    let mut effect = scan(text, routines, Place::Body, note);
    if (effect.obstacle.is_some() || effect.runs_text || !effect.name_parameters.is_empty())
        && let Some(executed) = executed_effect(text, routines, place)
    {
        effect.obstacle = None;
        effect.runs_text = false;
        effect.include(&executed);
        effect.name_parameters = executed.name_parameters;
    }
    effect.changes |= effect.runs_text;
    effect.signals = effect.signals && only_signals(text);
    effect
}

/// Returns whether a text only signals a backend. In any other text, a number may be something else than a process id.
fn only_signals(text: &[u8]) -> bool {
    const WORDS: &str = "pg_catalog int int4 integer from pg_stat_activity where pid";
    let is_known = |word: &[u8]| {
        WORDS
            .split(' ')
            .any(|known| word.eq_ignore_ascii_case(known.as_bytes()))
    };
    let mut cursor = Cursor::new(text);
    cursor.keyword("select")
        && cursor.name().ends_with(b"_backend")
        && cursor
            .rest
            .split(|byte| !is_word(*byte))
            .all(|word| word.iter().all(u8::is_ascii_digit) || is_known(word))
        && text.len() <= LOOKAHEAD_BYTES
}

/// Returns the effect of those parts of a text that can be executed.
fn executed_effect(text: &[u8], routines: &Stateful, place: Place) -> Option<Effect> {
    let statements = lexer::statements(text)?;
    let mut effect = scan(&mask(&statements, |_| false), routines, place, |_| {});
    // Without its literals, each `EXECUTE` of a body counts as unknown text.
    if effect.runs_text {
        let is_no_message = |code: &[u8]| !has_word(code, "raise");
        return Some(scan(
            &mask(&statements, is_no_message),
            routines,
            Place::Body,
            |_| {},
        ));
    }
    let is_block = |it: &&Lexed<'_>| {
        begins_with(it.text, "do") || place == Place::Body && has_do_block(it.text)
    };
    for block in statements.iter().filter(is_block) {
        let code = mask(std::slice::from_ref(block), |_| false);
        if place == Place::Body || has_word(&code, "language") && !has_word(&code, "plpgsql") {
            return None;
        }
        for span in &block.spans {
            if let Span::Literal(body) = span {
                effect.include(&executed_effect(
                    lexer::dollar_content(body)?,
                    routines,
                    Place::Body,
                )?);
            }
        }
    }
    Some(effect)
}

/// Returns the statements without comments. A statement's literals are emptied from the first piece of code for which `keeps` fails.
fn mask(statements: &[Lexed<'_>], keeps: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    let mut masked = Vec::new();
    for statement in statements {
        let mut is_kept = true;
        for span in &statement.spans {
            let piece: &[u8] = match *span {
                Span::Code(code) => {
                    is_kept &= keeps(code);
                    code
                }
                Span::Comment => b" ",
                Span::Literal(literal) if is_kept || ends_with_set_config(&masked) => literal,
                Span::Literal(_) => b"''",
            };
            masked.extend(piece);
        }
        masked.push(b';');
    }
    masked
}

fn ends_with_set_config(code: &[u8]) -> bool {
    let letters = code
        .iter()
        .rev()
        .filter(|byte| !byte.is_ascii_whitespace() && **byte != b'"');
    let call = b"set_config(";
    letters
        .take(call.len())
        .map(u8::to_ascii_lowercase)
        .eq(call.iter().rev().copied())
}

/// Returns the names of the prepared statements that a request runs with `EXECUTE`.
pub(super) fn executed_statements(text: &[u8]) -> Vec<Vec<u8>> {
    let code = lexer::statements(text)
        .map_or_else(|| text.to_vec(), |statements| mask(&statements, |_| false));
    after_each(&code, "execute")
        .map(|mut after| after.identifier())
        .filter(|name| !name.is_empty())
        .collect()
}

/// Returns the text after each occurrence of a word.
fn after_each<'a>(text: &'a [u8], word: &'a str) -> impl Iterator<Item = Cursor<'a>> {
    let mut end = 0;
    text.split(|byte| !is_word(*byte)).filter_map(move |found| {
        end += found.len() + 1;
        found
            .eq_ignore_ascii_case(word.as_bytes())
            .then(|| Cursor::new(&text[end - 1..]))
    })
}

fn has_word(text: &[u8], word: &str) -> bool {
    after_each(text, word).next().is_some()
}

pub(super) fn has_do_block(text: &[u8]) -> bool {
    after_each(text, "do").any(|mut after| {
        after.symbol(b"$")
            || after.keyword("language")
            || after.symbol(b"'") && after.any_keyword(&["begin", "declare"])
    })
}

/// Returns whether the dynamic SQL after `EXECUTE` begins with a statement that changes no setting by itself.
fn is_known_statement(mut after: Cursor<'_>) -> bool {
    if after.any_keyword(&["on", "function", "procedure"]) {
        return true;
    }
    after.keyword("format");
    after.symbol(b"(");
    if after.symbol(b"$") {
        after.rest = &after.rest[word_length(after.rest)..];
    }
    (after.symbol(b"'") || after.symbol(b"$"))
        && after.any_keyword(&[
            "select", "insert", "update", "delete", "merge", "with", "create", "alter", "drop",
            "truncate", "notify",
        ])
}

/// Reads the value after the name `synchronous_commit` in `SET` or `set_config`.
fn assigned_durability(mut after: Cursor<'_>) -> Durability {
    while [&b"'"[..], b"\"", b"=", b",", b"::text"]
        .iter()
        .any(|it| after.symbol(it))
        || after.keyword("to")
    {}
    match after.keyword("default") {
        // The session's default counts in any case.
        true => Durability::Replicated,
        false => Durability::of(&after.rest[..word_length(after.rest)]),
    }
}

/// Maximum distance between `LOCK` and its mode. It keeps the search of a long text linear.
const MAX_LOCK_BYTES: usize = 256;

/// Returns whether the word `lock` is a command, and not prose in a literal. In a request, the command tag shows every other form.
fn is_lock_command(mut after: Cursor<'_>, begins_statement: bool, is_body: bool) -> bool {
    let statement = after
        .rest
        .iter()
        .take(MAX_LOCK_BYTES)
        .take_while(|it| **it != b';');
    let statement = after.rest[..statement.count()].to_ascii_lowercase();
    let modes: [&[u8]; 2] = [b"share mode", b"exclusive mode"];
    let has = |mode: &[u8]| statement.windows(mode.len()).any(|it| it == mode);
    is_body && modes.into_iter().any(has)
        || after.any_keyword(&["table", "only"])
        || begins_statement
            && !after.name().is_empty()
            && (after.symbol(b";") || after.any_keyword(&["in", "nowait"]))
}

/// Returns the effect of all words, also of those in literals and comments.
pub(super) fn scan(
    text: &[u8],
    routines: &Stateful,
    place: Place,
    mut note: impl FnMut(&[u8]),
) -> Effect {
    let mut effect = Effect::default();
    let (mut is_in_update, mut has_partial_set) = (false, false);
    let (mut writes, mut has_set_clause) = (false, false);
    let is_body = place == Place::Body;
    let mut comment_end: Option<&[u8]> = None;
    let mut previous: &[u8] = b"";
    let mut lower = [0; MAX_NAME_BYTES];
    let mut at = 0;
    while at < text.len() {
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
            b"update" => {
                is_in_update |= comment_end.is_none();
                (writes, has_set_clause) = (true, true);
            }
            b"alter" => has_set_clause = true,
            b"insert" | b"delete" | b"merge" | b"copy" | b"truncate" => writes = true,
            b"begin" | b"then" | b"else" | b"loop" => is_in_update = false,
            b"set" if effect.read_set(Cursor::new(rest), is_in_update) => {
                let quote = before.trim_ascii_end().strip_suffix(b"'");
                let is_appended =
                    quote.is_some_and(|before| before.trim_ascii_end().ends_with(b"||"));
                let blanks = &before[before.trim_ascii_end().len()..];
                let begins_line = blanks.contains(&b'\n')
                    || [b"*/", b"\\n"]
                        .iter()
                        .any(|end| before.trim_ascii_end().ends_with(*end));
                has_partial_set |= match has_set_clause {
                    true => begins_statement() && !is_appended,
                    false => begins_statement() || begins_line,
                };
            }
            b"current_setting" if after.call() => {
                effect.add_read_name(after.literal().unwrap_or_default())
            }
            b"show" if begins_statement() => effect.add_read_name(&after.name()),
            b"lastval" | b"currval" => effect.asks_id = true,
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
            b"execute" => {
                effect.executes = true;
                effect.runs_text |= is_body && !is_known_statement(after);
            }
            b"listen" | b"prepare" | b"deallocate" | b"discard" => effect.changes = true,
            b"hold" => effect.changes |= follows("with"),
            b"pg_settings" => effect.changes |= is_in_update,
            b"temp" | b"temporary" => {
                effect.changes |= follows("into")
                    || ["table", "view", "sequence", "recursive"]
                        .into_iter()
                        .any(|kind| after.keyword(kind));
            }
            b"synchronous_commit"
                if ["set", "local", "session", "set_config"]
                    .into_iter()
                    .any(follows) =>
            {
                effect.durability = effect.durability.max(assigned_durability(after))
            }
            b"load"
                if is_body
                    && matches!(
                        rest.trim_ascii_start(),
                        [b'\'' | b'$', ..] | [b'%', b'L' | b's' | b'1', ..]
                    )
                    && !rest.starts_with(b"'")
                    && begins_statement() =>
            {
                effect.prevent(Obstacle::Library)
            }
            b"lock" if is_lock_command(Cursor::new(rest), begins_statement(), is_body) => {
                effect.transaction_lock.get_or_insert(Obstacle::TableLock);
            }
            b"setseed" if after.call() => effect.prevent(Obstacle::Seed),
            b"dblink_connect" | b"dblink_connect_u" if after.call() => {
                effect.prevent(Obstacle::Dblink)
            }
            b"pg_replication_origin_session_setup" if after.call() => {
                effect.prevent(Obstacle::ReplicationOrigin)
            }
            b"pg_backup_start" | b"pg_start_backup" if after.call() => {
                effect.prevent(Obstacle::BaseBackup)
            }
            b"query_to_xml" | b"query_to_xml_and_xmlschema" | b"ts_stat" => {
                effect.runs_text |= after.call()
            }
            [b'p', b'g', b'_', name @ ..] => {
                let name = name.strip_prefix(b"try_").unwrap_or(name);
                effect.locks |= name.starts_with(b"advisory_lock");
                if name.starts_with(b"advisory_xact_lock") {
                    effect.transaction_lock = Some(Obstacle::AdvisoryLock);
                }
                effect.signals |= matches!(name, b"cancel_backend" | b"terminate_backend");
                effect.changes |= effect.locks
                    || name.starts_with(b"temp")
                    || name.ends_with(b"replication_slot");
                effect.reverts |= name.starts_with(b"advisory_unlock");
            }
            _ => {}
        }
        if let Some(routine) = routines.used.get(&*word) {
            effect.include(routine);
        }
        if writes && let Some(triggers) = routines.written.get(&*word) {
            effect.include(triggers);
        }
        effect.blame(word);
        if !word[0].is_ascii_digit() {
            note(word);
        }
        previous = original;
    }
    if is_body && has_partial_set && (effect.executes || effect.runs_text) {
        effect.prevent(Obstacle::ComputedName);
        effect.blame(b"set");
    }
    // Dynamic SQL may compute the name of its table.
    if is_body && effect.executes && (writes || effect.runs_text) {
        routines
            .written
            .values()
            .for_each(|triggers| effect.include(triggers));
    }
    effect
}

/// Returns the word by which [`search`] finds a routine, if its name has one.
pub(super) fn key(name: &[u8]) -> Option<Vec<u8>> {
    let word = name
        .split(|byte| !is_word(*byte))
        .filter(|word| word.first().is_some_and(|first| !first.is_ascii_digit()))
        .max_by_key(|word| word.len())?;
    Some(word.to_ascii_lowercase())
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
