//! Ties the catalogue of log messages to the source. Levels and texts come from the source, causes and actions from the page itself.

use std::collections::BTreeSet;
use std::path::Path;

use super::{END, assert_current};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const PAGE: &str = "docs/reference/log-messages.md";

/// The crates that write to the log of an agent or a witness.
const CRATES: [&str; 8] = [
    "agent", "config", "dcs", "ha", "leases", "net", "postgres", "raft",
];

/// The code that precedes a message, and the level of that message.
const CALLS: [(&str, &str); 4] = [
    ("error!(", "ERROR"),
    ("LogLevel::Error,", "ERROR"),
    ("warn!(", "WARNING"),
    ("LogLevel::Warning,", "WARNING"),
];

#[test]
fn log_messages_page_is_current() {
    let root = Path::new(ROOT);
    let page = std::fs::read_to_string(root.join(PAGE)).unwrap();
    let source = CRATES
        .map(|name| read_source(&root.join("crates").join(name).join("src")))
        .concat();

    let mut messages = BTreeSet::new();
    for (call, level) in CALLS {
        for (at, _) in source.match_indices(call) {
            let (before, arguments) = source.split_at(at + call.len());
            messages.extend(message(before, arguments).map(|text| (level, text)));
        }
    }
    let mut table = String::from("\n| Level | Text | Cause | What to do |\n|---|---|---|---|\n");
    let mut list = String::from("\nThe following messages need no further explanation:\n\n");
    for (level, text) in &messages {
        let item = format!("- {level}: {text}\n");
        if page.contains(&item) {
            list += &item;
            continue;
        }
        let start = format!("| {level} | {text} |");
        let explanation = page.lines().find_map(|row| row.strip_prefix(&start));
        table += &format!("{start}{}\n", explanation.unwrap_or(" ? | ? |"));
    }
    assert_current(PAGE, &format!("{table}{list}"));
    assert!(!table.contains("| ? |"), "fill in each `?` in {PAGE}");

    let literals = BTreeSet::from_iter(source.split('"').map(template));
    for row in page.split_once(END).unwrap().1.lines() {
        if let Some(text) = row.split(" | ").nth(1).filter(|text| *text != "Text") {
            let exists = literals.iter().any(|literal| literal.starts_with(text));
            assert!(exists, "{PAGE}: no text in the source begins with {text:?}");
        }
    }
}

/// Concatenates the Rust files below `path`, without their tests. Escaped quotes become `&quot;`, so that they end no literal.
fn read_source(path: &Path) -> String {
    if path.file_stem().is_some_and(|name| name == "tests") {
        String::new()
    } else if path.is_dir() {
        let entries = std::fs::read_dir(path).unwrap();
        entries.map(|it| read_source(&it.unwrap().path())).collect()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let text = std::fs::read_to_string(path).unwrap();
        let code = text.split("\nmod tests {").next().unwrap();
        code.replace("\\\"", "&quot;")
    } else {
        String::new()
    }
}

/// Returns the text that a call logs: a literal, or the preceding `let text`. Returns `None` if the text is built elsewhere.
fn message(before: &str, arguments: &str) -> Option<String> {
    let expression = match arguments.trim_start().starts_with("text") {
        true => before.rsplit_once("let text =")?.1,
        false => arguments,
    };
    let (code, rest) = expression.split_once('"')?;
    let text = template(rest.split_once('"')?.0);
    (!code.contains(')') && text != "…").then_some(text)
}

/// Joins the lines of a format string, and replaces each placeholder by `…`.
fn template(literal: &str) -> String {
    let line: String = literal.split("\\\n").map(str::trim_start).collect();
    Vec::from_iter(line.split(['{', '}']).step_by(2)).join("…")
}
