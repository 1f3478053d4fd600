//! docs/develop/rules.md lists every rule with its tests, and no file refers to a document outside the repository.

#![expect(clippy::disallowed_methods, reason = "the pages are files")]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::{Path, PathBuf};

use primacy_ha::Rule;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn sources(directory: &Path, files: &mut Vec<PathBuf>) {
    let entries =
        std::fs::read_dir(directory).unwrap_or_else(|error| panic!("{directory:?}: {error}"));
    for path in entries.map(|entry| entry.unwrap().path()) {
        if path.is_dir() && !path.ends_with("target") {
            sources(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
}

/// `fn` after a test's attribute, and the names given to a macro that makes tests.
fn tests_in(text: &str) -> BTreeSet<String> {
    let name = |text: &str| -> String {
        let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        text.chars().take_while(|c| word(*c)).collect()
    };
    let mut tests = BTreeSet::new();
    let mut marked = false;
    for line in text.lines().map(str::trim) {
        if line.starts_with("#[test]") || line.starts_with("#[tokio::test") {
            marked = true;
        } else if marked && let Some((_, rest)) = line.split_once("fn ") {
            tests.insert(name(rest));
            marked = false;
        }
    }
    for makes in ["on_both_stores!(", "server_test!("] {
        for (_, given) in text
            .match_indices(makes)
            .map(|(at, _)| text.split_at(at + makes.len()))
        {
            let end = given.find([')', '{']).unwrap_or_default();
            tests.extend(given[..end].split(',').map(|word| name(word.trim())));
        }
    }
    tests.remove("");
    tests
}

fn all_tests() -> Vec<String> {
    let mut files = Vec::new();
    for directory in ["crates", "src", "testing", "tests"] {
        sources(&root().join(directory), &mut files);
    }
    files
        .iter()
        .flat_map(|file| tests_in(&std::fs::read_to_string(file).unwrap()))
        .collect()
}

/// Returns the rule that a test shows: the name of the test begins with the id.
fn shown_by(test: &str) -> Option<Rule> {
    let words = |rule: Rule| rule.id().replace(['.', '-'], "_") + "_";
    let shown = Rule::ALL.iter().copied();
    shown
        .filter(|rule| test.starts_with(&words(*rule)))
        .max_by_key(|rule| rule.id().len())
}

fn tests_by_rule() -> BTreeMap<Rule, BTreeSet<String>> {
    let mut found: BTreeMap<Rule, BTreeSet<String>> = BTreeMap::new();
    for test in all_tests() {
        if let Some(rule) = shown_by(&test) {
            found.entry(rule).or_default().insert(test);
        }
    }
    found
}

const INTRODUCTION: &str = "\
# Rules

Every decision of the HA logic is the result of rules. `primacy why` prints the id of each rule that was applied, with the values that it
compared, and `primacy explain ID` adds what an operator can do. This page lists all rules with the tests that show them.

To add a rule, add an entry to `crates/ha/src/rules.rs` and a test whose name begins with the id (`race.lag`: `race_lag_…`), then run
`make docs`. The ids are an interface: they are stored in journals, so they are never renamed.
";

fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    let tests = tests_by_rule();
    let mut group = "";
    for rule in Rule::ALL {
        let begins = rule.id().split('.').next().unwrap_or_default();
        if begins != group {
            group = begins;
            write!(
                page,
                "\n## {group}\n\n| Id | Condition | Reason | Tests |\n|---|---|---|---|\n"
            )
            .unwrap();
        }
        let names = tests.get(rule).into_iter().flatten();
        let names: Vec<String> = names.map(|name| format!("`{name}`")).collect();
        writeln!(
            page,
            "| `{rule}` | {} | {} | {} |",
            rule.condition(),
            rule.reason(),
            names.join(" ")
        )
        .unwrap();
    }
    page
}

#[test]
fn rules_page_is_current() {
    let path = root().join("docs/develop/rules.md");
    if std::env::var_os("PRIMACY_WRITE_DOCS").is_some() {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, page()).unwrap();
    }
    let written = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        written == page(),
        "docs/develop/rules.md is out of date: run `make docs`"
    );
}

#[test]
fn every_rule_has_a_test() {
    let tests = tests_by_rule();
    let missing: Vec<&str> = Rule::ALL
        .iter()
        .filter(|rule| !tests.contains_key(rule))
        .map(|rule| rule.id())
        .collect();
    assert!(
        missing.is_empty(),
        "no name of a test begins with these ids: {missing:?}"
    );
}

/// Text files of the repository, without what builds write.
fn texts(directory: &Path, found: &mut Vec<(PathBuf, String)>) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name == "target" || name == ".git" {
            continue;
        }
        if path.is_dir() {
            texts(&path, found);
        } else if let Ok(text) = std::fs::read_to_string(&path) {
            found.push((path, text));
        }
    }
}

/// Returns the words of a line that refer to a document outside the repository: names of missing Markdown files, section signs,
/// and numbers of weaknesses.
fn outside_references<'a>(line: &'a str, documents: &BTreeSet<String>) -> Vec<&'a str> {
    let is_outside = |word: &&str| {
        let document = word.rsplit('/').next().unwrap_or_default();
        let is_missing =
            document.ends_with(".md") && document != ".md" && !documents.contains(document);
        let number = word.strip_prefix('W').unwrap_or_default();
        let is_weakness = matches!(number.parse::<u8>(), Ok(1..=29));
        is_missing && !word.contains("//") || is_weakness || word.contains('\u{a7}')
    };
    line.split(|c: char| !c.is_alphanumeric() && !"./-_:\u{a7}".contains(c))
        .map(|word| word.trim_end_matches(['.', ':', '-']))
        .filter(is_outside)
        .collect()
}

#[test]
fn no_file_refers_to_a_document_outside_the_repository() {
    let mut files = Vec::new();
    texts(&root(), &mut files);
    assert!(files.len() > 500, "{} files were read", files.len());
    let name = |path: &Path| {
        path.file_name()
            .map(|name| name.to_string_lossy().into_owned())
    };
    let documents = files.iter().filter_map(|(path, _)| name(path)).collect();
    let mut found = Vec::new();
    for (path, text) in &files {
        for (number, line) in text.lines().enumerate() {
            for word in outside_references(line, &documents) {
                found.push(format!("{}:{}: {word}", path.display(), number + 1));
            }
        }
    }
    assert!(
        found.is_empty(),
        "state the fact instead of a reference that readers cannot follow: {found:#?}"
    );
}

#[test]
fn outside_references_are_recognized() {
    let documents = BTreeSet::from(["README.md".to_owned()]);
    for (line, expected) in [
        // Split, so that this file has no such reference itself.
        (
            concat!("as in `notes", ".md`, see README.md."),
            &[concat!("notes", ".md")][..],
        ),
        (
            concat!("[lag](../notes", ".md#lag)"),
            &[concat!("../notes", ".md")],
        ),
        ("https://example.org/other.md", &[]),
        ("(\u{a7}10.2.1)", &["\u{a7}10.2.1"]),
        (concat!("closed: W", "7"), &[concat!("W", "7")]),
        ("W30, W7a, 2W", &[]),
    ] {
        assert_eq!(outside_references(line, &documents), expected, "{line}");
    }
}

#[test]
fn tests_are_found_in_every_form() {
    let text = "#[test]\nfn a_1() {\n#[tokio::test(flavor = \"x\")]\nasync fn b() {\non_both_stores!(c, d_2,\n e);\nfn helper() {\n\
                server_test!(life, f_g, {";
    let found: Vec<String> = tests_in(text).into_iter().collect();
    assert_eq!(found, ["a_1", "b", "c", "d_2", "e", "f_g", "life"]);
}
