//! The value of `synchronous_standby_names`, read and written
//! (<https://www.postgresql.org/docs/current/runtime-config-replication.html>).

use std::collections::BTreeSet;

use primacy_model::MemberName;

/// The name that strict mode waits for if there is no standby. No server may use it.
pub(crate) const STRICT_PLACEHOLDER: &str = "__patroni_strict_sync_replica_placeholder__";

/// The subset of `synchronous_standby_names` that the agent writes.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(crate) struct SynchronousStandbys {
    /// Lower case: PostgreSQL ignores case here.
    pub(crate) members: BTreeSet<String>,
    /// The number of standbys that a commit waits for.
    pub(crate) count: usize,
    /// The method is `ANY` rather than `FIRST`.
    pub(crate) any: bool,
}

impl SynchronousStandbys {
    /// Parses a value. `*` and invalid values yield no members, so no standby counts as synchronous.
    pub(crate) fn parse(value: &str) -> Self {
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

/// The value in priority mode: sorted; one name bare, several with their number, so that commits wait
/// for all of them.
pub(crate) fn priority_names(members: &[MemberName]) -> String {
    let mut names: Vec<String> = members
        .iter()
        .map(|name| quoted(&name.application_name()))
        .collect();
    names.sort();
    match names.as_slice() {
        [] => String::new(),
        [one] => one.clone(),
        several => format!("{} ({})", several.len(), several.join(",")),
    }
}

/// The value in quorum mode: `ANY n (a,b)`, also with one name. PostgreSQL refuses to wait for any 0.
pub(crate) fn any_names(count: usize, members: &[MemberName]) -> String {
    let mut names: Vec<String> = members
        .iter()
        .map(|name| quoted(&name.application_name()))
        .collect();
    names.sort();
    if names.is_empty() || count == 0 {
        String::new()
    } else {
        format!("ANY {count} ({})", names.join(","))
    }
}

/// The member's name as [`SynchronousStandbys`] lists it.
pub(crate) fn listed_name(name: &MemberName) -> String {
    name.application_name().to_lowercase()
}

pub(crate) fn quoted(name: &str) -> String {
    let mut chars = name.chars();
    let plain = chars
        .next()
        .is_some_and(|c| c.is_ascii_alphabetic() || c == '_')
        && chars.all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '$')
        && !name.eq_ignore_ascii_case("first")
        && !name.eq_ignore_ascii_case("any");
    if plain {
        name.to_owned()
    } else {
        format!("\"{}\"", name.replace('"', "\"\""))
    }
}

pub(crate) fn names<'a>(names: impl Iterator<Item = &'a MemberName>) -> String {
    names
        .map(|name| name.as_str())
        .collect::<Vec<_>>()
        .join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(value: &str) -> (usize, Vec<String>) {
        let parsed = SynchronousStandbys::parse(value);
        (parsed.count, parsed.members.into_iter().collect())
    }

    #[test]
    fn names_are_read_in_every_form() {
        let list = |names: &[&str]| names.iter().map(|n| n.to_string()).collect::<Vec<_>>();
        assert_eq!(parse(""), (0, vec![]));
        assert_eq!(parse("*"), (0, vec![]));
        assert_eq!(parse("a"), (1, list(&["a"])));
        assert_eq!(parse("\"Pg-1\""), (1, list(&["pg-1"])));
        assert_eq!(parse("2 (a,b)"), (2, list(&["a", "b"])));
        assert_eq!(parse("FIRST 1 (a, \"b,c\")"), (1, list(&["a", "b,c"])));
        assert_eq!(parse("any 1 (a)"), (1, list(&["a"])));
        assert_eq!(parse("a, b"), (1, list(&["a", "b"])));
        assert_eq!(parse("anyone"), (1, list(&["anyone"])));
        assert_eq!(parse("\"a (1)\""), (1, list(&["a (1)"])));
        assert!(!SynchronousStandbys::parse("anyone,firstly").any);
        assert!(SynchronousStandbys::parse("ANY 1 (\"any\")").any);
    }

    #[test]
    fn what_is_written_is_read() {
        for members in [
            vec![],
            vec!["a"],
            vec!["pg-1", "b"],
            vec!["first"],
            vec!["a\"b", "x,y"],
            vec!["anyone", "first one", "100%", "a(b)", "'"],
        ] {
            let names: Vec<MemberName> =
                members.iter().map(|name| MemberName::from(*name)).collect();
            let parsed = SynchronousStandbys::parse(&priority_names(&names));
            assert_eq!(parsed.count, members.len());
            assert_eq!(
                parsed.members,
                members.iter().map(|m| m.to_string()).collect()
            );
        }
    }
}
