//! Splits a line into words, with HAProxy's quotes, escapes, comments, and variables.

use std::collections::BTreeMap;

use itertools::Itertools;

/// Limits of a line that affects the routing. They bound the memory that variables and inherited settings can take.
const MAX_WORDS: usize = 64;
const MAX_WORD_BYTES: usize = 256;

/// The reason why the words of a line are not those that HAProxy reads.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Flaw {
    OpenQuote,
    UnknownVariable(String),
    TooLong,
}

pub(super) fn split(
    line: &str,
    variables: &BTreeMap<String, String>,
) -> (Vec<String>, Option<Flaw>) {
    let (mut words, mut flaw) = (Vec::new(), None);
    let (mut word, mut quote) = (None::<String>, None);
    // HAProxy ignores everything from a CR to the next LF.
    let mut rest = line.chars().take_while(|it| *it != '\r').peekable();
    while let Some(character) = rest.next() {
        if words.len() == MAX_WORDS || word.as_ref().is_some_and(|it| it.len() > MAX_WORD_BYTES) {
            return (words, Some(Flaw::TooLong));
        }
        match (character, quote) {
            ('#', None) => break,
            (_, None) if character.is_ascii_whitespace() => words.extend(word.take()),
            ('"' | '\'', None) => {
                word.get_or_insert_default();
                quote = Some(character);
            }
            _ if quote == Some(character) => quote = None,
            ('\\', None | Some('"')) => {
                let escaped = match rest.next_if(|it| " #\\'\"$nrtx".contains(*it)) {
                    Some('n') => '\n',
                    Some('r') => '\r',
                    Some('t') => '\t',
                    Some('x') => {
                        let digits: String = rest.by_ref().take(2).collect();
                        u8::from_str_radix(&digits, 16).map_or('\u{fffd}', char::from)
                    }
                    other => other.unwrap_or('\\'),
                };
                word.get_or_insert_default().push(escaped);
            }
            ('$', Some('"')) => {
                let name: String = match rest.next_if_eq(&'{') {
                    Some(_) => rest.by_ref().take_while(|it| *it != '}').collect(),
                    None => rest
                        .peeking_take_while(|it| it.is_ascii_alphanumeric() || *it == '_')
                        .collect(),
                };
                // A default after the hyphen does not apply: the variable may be set for HAProxy.
                let name = name.split('-').next().unwrap_or_default();
                match variables.get(name) {
                    Some(value) => word.get_or_insert_default().push_str(value),
                    None => flaw = Some(Flaw::UnknownVariable(shortened(name))),
                }
            }
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    (words, quote.map(|_| Flaw::OpenQuote).or(flaw))
}

/// Returns the beginning of a word, for a message.
pub(super) fn shortened(word: &str) -> String {
    let printable = word.chars().take(40).filter(|it| !it.is_control());
    printable.collect()
}

/// Returns whether a list with spaces between its entries has this word.
pub(super) fn is_in(word: &str, list: &str) -> bool {
    list.split_whitespace().any(|entry| entry == word)
}
