//! Reads `synchronous_standby_names` (<https://www.postgresql.org/docs/current/runtime-config-replication.html>).

use std::collections::BTreeSet;

/// The name that strict mode waits for if there is no standby. No server may use it.
pub const STRICT_PLACEHOLDER: &str = "__patroni_strict_sync_replica_placeholder__";

/// The subset of `synchronous_standby_names` that the agent writes.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SynchronousStandbys {
    /// Lower case: PostgreSQL ignores case here.
    pub members: BTreeSet<String>,
    /// The number of standbys that a commit waits for.
    pub count: usize,
    /// The method is `ANY` rather than `FIRST`.
    pub any: bool,
}

impl SynchronousStandbys {
    /// Parses a value. `*` and invalid values yield no members, so no standby counts as synchronous.
    pub fn parse(value: &str) -> Self {
        let tokens = tokens(value);
        let (method, count, names) = match tokens.as_slice() {
            [
                Token::Word(method),
                Token::Word(count),
                Token::Open,
                names @ ..,
                Token::Close,
            ] => (method.as_str(), count.parse().ok(), names),
            [Token::Word(count), Token::Open, names @ .., Token::Close] => {
                ("FIRST", count.parse().ok(), names)
            }
            names => ("FIRST", Some(1), names),
        };
        let members: Option<BTreeSet<String>> = names
            .iter()
            .map(|token| match token {
                Token::Word(name) | Token::Quoted(name) if name == "*" => None,
                Token::Word(name) | Token::Quoted(name) => Some(name.to_lowercase()),
                Token::Open | Token::Close => None,
            })
            .collect();
        match (count, members) {
            (Some(count), Some(members))
                if !members.is_empty() && !members.contains(STRICT_PLACEHOLDER) =>
            {
                SynchronousStandbys {
                    count,
                    members,
                    any: method.eq_ignore_ascii_case("ANY"),
                }
            }
            _ => Self::default(),
        }
    }
}

#[derive(PartialEq, Eq)]
enum Token {
    /// A keyword, a number, a plain name, or `*`.
    Word(String),
    /// A name in double quotes.
    Quoted(String),
    Open,
    Close,
}

/// Splits a value into its tokens. Commas only separate them.
fn tokens(value: &str) -> Vec<Token> {
    let mut tokens = Vec::new();
    let mut chars = value.chars().peekable();
    while let Some(char) = chars.next() {
        match char {
            '(' => tokens.push(Token::Open),
            ')' => tokens.push(Token::Close),
            '"' => {
                let mut name = String::new();
                while let Some(char) = chars.next() {
                    if char == '"' && chars.next_if_eq(&'"').is_none() {
                        break;
                    }
                    name.push(char);
                }
                tokens.push(Token::Quoted(name));
            }
            ',' => {}
            char if char.is_whitespace() => {}
            char => {
                let mut word = String::from(char);
                let ends = |char: &char| char.is_whitespace() || "(),\"".contains(*char);
                while let Some(char) = chars.next_if(|char| !ends(char)) {
                    word.push(char);
                }
                tokens.push(Token::Word(word));
            }
        }
    }
    tokens
}
