//! The table of problems in the reference.

#![expect(clippy::disallowed_methods, reason = "the pages are files")]

use std::path::Path;

use primacy_model::ProblemKind;

#[test]
fn page_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/problems.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let header = "| Id | Severity | Meaning | What to do |\n|---|---|---|---|\n";
    let mut expected = format!("{}{header}", page.split_once(header).unwrap().0);
    for kind in ProblemKind::ALL {
        expected += &format!(
            "| `{}` | {} | {} | {} |\n",
            kind.id(),
            kind.severity(),
            kind.meaning(),
            kind.remedy()
        );
    }
    match std::env::var_os("PRIMACY_WRITE_DOCS") {
        Some(_) => std::fs::write(path, expected).unwrap(),
        None => assert!(
            page == expected,
            "docs/reference/problems.md is out of date: run `make docs`"
        ),
    }
}
