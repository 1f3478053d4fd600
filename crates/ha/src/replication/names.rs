//! The value of `synchronous_standby_names` as the agent writes it
//! (<https://www.postgresql.org/docs/current/runtime-config-replication.html>).

use primacy_model::MemberName;
pub(crate) use primacy_model::{STRICT_PLACEHOLDER, SynchronousStandbys};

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
