//! `primacy explain`: describes a rule, problem, or setting. It needs neither a cluster nor a configuration file.

use primacy_config::settings;
use primacy_ha::Rule;
use primacy_model::ProblemKind;
use serde_json::{Value, json};

/// Width of the printed text, in characters.
const WIDTH: usize = 100;

/// Looks up a name. Add new kinds of names both here and in [`names`].
fn explanation(name: &str) -> Option<String> {
    Rule::find(name)
        .map(rule)
        .or_else(|| ProblemKind::find(name).map(problem))
        .or_else(|| setting(name))
}

/// Returns the names that are suggested for an unknown one.
fn names() -> impl Iterator<Item = &'static str> {
    Rule::ALL
        .iter()
        .map(|rule| rule.id())
        .chain(ProblemKind::ALL.iter().map(|kind| kind.id()))
        .chain(settings::keys())
}

fn setting(name: &str) -> Option<String> {
    let text = settings::explain(name)?;
    let lines = text.lines().map(|line| match line.chars().count() {
        0..=WIDTH => format!("{line}\n"),
        _ => wrapped(line),
    });
    Some(lines.collect())
}

fn rule(rule: Rule) -> String {
    let paragraphs = [
        rule.id().to_owned(),
        rule.condition().to_owned(),
        format!("Reason: {}", rule.reason()),
        format!("What to do: {}", rule.remedy()),
    ];
    paragraphs.map(|paragraph| wrapped(&paragraph)).join("\n")
}

fn problem(kind: ProblemKind) -> String {
    let paragraphs = [
        format!("{} ({})", kind.id(), kind.severity()),
        kind.meaning().to_owned(),
        format!("What to do: {}", kind.remedy()),
    ];
    paragraphs.map(|paragraph| wrapped(&paragraph)).join("\n")
}

/// Returns the explanation of one name.
///
/// # Errors
/// The name is unknown; the text suggests similar ones.
pub(crate) fn explain(name: &str) -> Result<String, String> {
    // `primacy why` prints rule ids in brackets.
    let name = name.trim_matches(['[', ']']);
    explanation(name).ok_or_else(|| {
        format!(
            "nothing is called `{name}`; did you mean {}? `primacy explain` lists all rules",
            similar(name).join(" or ")
        )
    })
}

/// Returns the explanation of one name, or else of all rules, as data.
pub(crate) fn json(name: Option<&str>) -> Result<Value, String> {
    let of_rule = |it: &Rule| json!({"kind": "rule", "id": it.id(), "text": it.condition(), "reason": it.reason(), "remedy": it.remedy()});
    let Some(name) = name.map(|it| it.trim_matches(['[', ']'])) else {
        return Ok(Rule::ALL.iter().map(of_rule).collect());
    };
    Ok(match (Rule::find(name), ProblemKind::find(name)) {
        (Some(rule), _) => of_rule(&rule),
        (_, Some(it)) => {
            json!({"kind": "problem", "id": it.id(), "text": it.meaning(), "severity": it.severity().to_string(), "remedy": it.remedy()})
        }
        _ => json!({"kind": "setting", "id": name, "text": explain(name)?}),
    })
}

/// Returns all rules, one per line, with their conditions.
pub(crate) fn list() -> String {
    let rules = Rule::ALL.iter();
    let width = rules.clone().map(|rule| rule.id().len()).max();
    let width = width.unwrap_or_default();
    rules
        .map(|rule| format!("{rule:width$}  {}\n", rule.condition()))
        .collect()
}

/// Returns the names that contain `name`, or else the one with the fewest different characters.
fn similar(name: &str) -> Vec<String> {
    let containing = names().filter(|known| !name.is_empty() && known.contains(name));
    let mut found: Vec<&str> = containing.take(5).collect();
    if found.is_empty() {
        found.extend(settings::nearest(name, names()));
    }
    found.iter().map(|name| format!("`{name}`")).collect()
}

fn wrapped(text: &str) -> String {
    let mut lines = String::new();
    let mut length = 0;
    for word in text.split_whitespace() {
        let needed = word.chars().count() + 1;
        if length > 0 && length + needed > WIDTH {
            lines.push('\n');
            length = 0;
        } else if length > 0 {
            lines.push(' ');
        }
        lines.push_str(word);
        length += needed;
    }
    lines + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_is_explained_with_its_reason_and_remedy() {
        let text = explain("race.lag").unwrap();
        assert!(text.starts_with("race.lag\n\nA replica takes the free leader lock only if"));
        assert!(text.contains("\n\nReason: "), "{text}");
        assert!(text.contains("\n\nWhat to do: "), "{text}");
        assert!(text.contains("failover --candidate"), "{text}");
        assert!(text.lines().all(|line| line.len() <= WIDTH), "{text}");
        assert_eq!(explain("[race.lag]").unwrap(), text);
    }

    #[test]
    fn a_setting_is_explained_with_its_row() {
        let text = explain("ttl").unwrap();
        assert!(
            text.starts_with("ttl\n\nLifetime of the leader key."),
            "{text}"
        );
        assert!(text.contains("\nDefault       `30`\n"), "{text}");
        assert!(text.lines().all(|line| line.len() <= WIDTH), "{text}");
        assert!(explain("tttl").unwrap_err().contains("did you mean `ttl`?"));
    }

    #[test]
    fn unknown_names_suggest_similar_ones() {
        let suggestion = |name| explain(name).unwrap_err();
        assert!(suggestion("race.lagg").contains("did you mean `race.lag`?"));
        assert!(suggestion("rice.votes").contains("did you mean `race.votes`?"));
        assert!(suggestion("lag").contains(
            "`race.lag` or `switchover.lag` or `replica.replay-lag` or `maximum_lag_on_failover`"
        ));
        assert!(suggestion("").contains("did you mean `"));
    }

    #[test]
    fn the_list_has_a_line_for_every_rule() {
        let list = list();
        assert_eq!(list.lines().count(), Rule::ALL.len());
        for rule in Rule::ALL {
            let mut lines = list.lines();
            assert!(lines.any(|line| line.split(' ').next() == Some(rule.id())));
        }
    }
}
