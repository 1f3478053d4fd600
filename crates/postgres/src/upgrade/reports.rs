//! Reads the output and the report files of pg_upgrade. Its programs run with the locale C.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use itertools::Itertools;

use crate::data::directories::name;
use crate::process::command::Output;
use crate::{Error, read_lossy};

/// The directory of the reports, in the new data directory.
pub(super) const DIRECTORY: &str = "pg_upgrade_output.d";
/// Lines of pg_upgrade's reports that an error includes.
const REPORT_LINES: usize = 6;
/// Parts of fatal errors that cause no failure. pg_upgrade recognizes a running server by the second one.
const EXPECTED: [&str; 2] = ["terminating connection", "lock file"];

/// What a successful pg_upgrade has warned of.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Warnings {
    /// The text of all warnings.
    pub(super) text: String,
    /// The objects of its reports, each after the name of its database.
    pub(super) objects: Vec<(String, String)>,
}

pub(super) fn warnings(output: &Output, new_directory: &Path) -> Warnings {
    let lists = reports(new_directory)
        .into_iter()
        .filter(|it| name(it).ends_with(".txt"));
    parse_warnings(
        &output.stdout,
        &lists.filter_map(|it| read_lossy(&it).ok()).join("\n"),
    )
}

/// The result of each step stands at the end of its line, and a warning's text follows it.
fn parse_warnings(output: &str, lists: &str) -> Warnings {
    let mut found = Warnings::default();
    let mut is_warning = false;
    for line in output
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
    {
        match line.rsplit_once("  ").map(|(_, result)| result.trim()) {
            Some(result @ ("ok" | "warning" | "notice")) => is_warning = result == "warning",
            _ if line.starts_with("Performing ") || line.starts_with('*') => is_warning = false,
            _ if is_warning && !line.contains(DIRECTORY) => found.text += &format!("{line} "),
            _ => {}
        }
    }
    // The last sentence names the report, which is deleted.
    found
        .text
        .truncate(found.text.rfind(". ").map_or(0, |end| end + 1));
    let mut database = "";
    for line in lists.lines().map(str::trim).filter(|line| !line.is_empty()) {
        match line.strip_prefix("In database: ") {
            Some(name) => database = name,
            None => {
                let object = line
                    .strip_prefix("(oid=")
                    .and_then(|rest| rest.split_once(") "));
                found.objects.push((
                    database.into(),
                    object.map_or(line, |(_, name)| name).into(),
                ));
            }
        }
    }
    found
}

/// Returns the files in which pg_upgrade explains a failure. The dumps are not among them.
fn reports(new_directory: &Path) -> Vec<PathBuf> {
    let files = walkdir::WalkDir::new(new_directory.join(DIRECTORY));
    let files = files.sort_by_file_name().into_iter().flatten();
    let files = files.map(walkdir::DirEntry::into_path);
    let is_report = |file: &PathBuf| name(file).ends_with(".log") || name(file).ends_with(".txt");
    files.filter(is_report).collect()
}

/// Returns pg_upgrade's error with the lines of its reports that name the cause.
pub(super) fn failure(output: &Output, new_directory: &Path) -> Error {
    let lines = output.stdout.lines().chain(output.stderr.lines());
    let is_progress = |line: &&str| {
        let line = line.trim();
        line.ends_with(" ok") || line.starts_with("---") || line.starts_with("Performing ")
    };
    let is_for_manual_runs = |line: &&str| {
        [
            "pg_upgrade_output.d",
            "the probable cause",
            "Failure, exiting",
            "re-initdb",
            "before continuing",
            "is in the file",
            "child process",
        ]
        .iter()
        .any(|part| line.contains(part))
    };
    let said = lines.filter(|line| !is_progress(line) && !is_for_manual_runs(line));
    let said = said.flat_map(str::split_whitespace).join(" ");
    let mut causes = Vec::new();
    for report in reports(new_directory) {
        let is_list = name(&report).ends_with(".txt");
        let is_server_log = name(&report).contains("server");
        let text = read_lossy(&report).unwrap_or_default();
        let is_cause = |line: &&str| {
            is_list
                || line.contains("FATAL:") && !EXPECTED.iter().any(|it| line.contains(it))
                || line.contains("ERROR:") && !is_server_log
        };
        causes.extend(failed_object(&text));
        causes.extend(
            text.lines()
                .filter(is_cause)
                .map(|line| line.trim().to_owned()),
        );
    }
    let causes = causes.iter().unique().take(REPORT_LINES).join("; ");
    let text = format!("pg_upgrade failed ({}): {said} {causes}", output.status);
    Error::NotPossible(text.trim_end().to_owned())
}

/// Returns the database and the object at which this log of pg_restore ends with an error.
fn failed_object(log: &str) -> Option<String> {
    let (before, _) = log.split_once("pg_restore: error:")?;
    let mut created = before
        .lines()
        .filter_map(|line| line.strip_prefix("pg_restore: creating "));
    let database = created
        .clone()
        .find_map(|it| it.strip_prefix("DATABASE "))?;
    Some(format!(
        "in database {database}, at {}",
        created.next_back()?
    ))
}

/// Copies the reports into a private directory, because they contain password hashes.
pub(super) fn keep_reports(new: &Path, logs: &Path) -> std::io::Result<()> {
    for report in reports(new) {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(logs)?;
        crate::config::replace_file::replace(
            &logs.join(name(&report)),
            &std::fs::read(&report)?,
            0o600,
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_read_with_their_objects() {
        let output = "Checking database user is the install user      ok\nChecking for objects affected by Unicode update   warning\n\
                      Your installation contains relations.\nA list is in the file:\n    /new/pg_upgrade_output.d/1/rels.txt\n\
                      Checking for extension updates    notice\nUpdate them. Soon.\n";
        let found = parse_warnings(
            output,
            "In database: shop\n  (oid=16390) public.by_capitals\n",
        );
        assert_eq!(found.text, "Your installation contains relations.");
        assert_eq!(
            found.objects,
            [("shop".into(), "public.by_capitals".into())]
        );
        assert_eq!(
            parse_warnings("Checking   ok\nUpgrade Complete. Bye. \n", ""),
            Warnings::default()
        );
    }

    #[test]
    fn a_failed_restore_names_its_database_and_its_object() {
        let log = "pg_restore: creating DATABASE \"shop\"\npg_restore: creating TABLE \"public.a\"\n\
                   pg_restore: creating TABLE \"public.child\"\npg_restore: error: could not execute query: ERROR:  column \"b\"";
        assert_eq!(
            failed_object(log).unwrap(),
            "in database \"shop\", at TABLE \"public.child\""
        );
        assert_eq!(
            failed_object("pg_restore: creating DATABASE \"shop\"\n"),
            None
        );
    }
}
