//! `scripts/gate.py`, in a repository whose only part prints a prepared log.

mod quick {
    use std::fs;
    use std::process::Command;

    use anyhow::{Result, ensure};
    use tempfile::TempDir;

    const NIGHTLY: &str = r#"#!/bin/bash
if [[ $1 == --list ]]; then [[ $2 != 1 ]] || echo part; exit; fi
. ./attempt"#;
    const LOST_ROW: &str = "1 of 90 acknowledged commits are missing";

    struct Gate(TempDir);

    impl Gate {
        fn new() -> Result<Self> {
            let gate = Gate(TempDir::new()?);
            let script = r#"git init -q; mkdir .ci; cp -r "$0/scripts" .; echo "$1" > .ci/nightly; chmod +x .ci/nightly"#;
            let status = Command::new("bash")
                .args(["-ec", script, env!("CARGO_MANIFEST_DIR"), NIGHTLY])
                .current_dir(gate.0.path())
                .status()?;
            ensure!(status.success(), "cannot create the repository");
            Ok(gate)
        }

        /// Runs the gate with this script as its part. Returns whether it has passed, and its output.
        fn run(&self, attempt: &str) -> Result<(bool, String)> {
            fs::write(self.0.path().join("attempt"), attempt)?;
            let output = Command::new(self.0.path().join("scripts/gate.py"))
                .arg("--results")
                .arg(self.0.path().join("results"))
                .output()?;
            Ok((output.status.success(), String::from_utf8(output.stdout)?))
        }
    }

    /// Returns a script that prints what nextest prints for tests with these errors.
    fn failed_tests(errors: &[&str]) -> String {
        let line =
            |number| format!("        FAIL [   9.000s] (1/9) primacy::e2e some::test_{number}\n");
        let failures = (0..).zip(errors);
        let run: String = failures
            .map(|(number, error)| format!("{}    Error: {error}\n", line(number)))
            .collect();
        let (failed, list): (_, String) = (errors.len(), (0..errors.len()).map(line).collect());
        let summary = format!(
            "     Summary [  90.000s] 9 tests run: {} passed, {failed} failed\n",
            9 - failed
        );
        format!("printf '{run}{summary}{list}'; exit 100")
    }

    #[test]
    fn a_failure_counts_until_it_has_a_cause_as_root() -> Result<()> {
        let before_interruption =
            "echo 'seed 7 FAILED'; kill $(cut -d ' ' -f 4 /proc/$PPID/stat); sleep 60";
        for attempt in [
            failed_tests(&[LOST_ROW]),
            failed_tests(&["the set-up failed", LOST_ROW]),
            failed_tests(&["the set-up failed: panicked at"]),
            format!("echo 'Error: {LOST_ROW}'; exit 1"),
            before_interruption.to_owned(),
        ] {
            let gate = Gate::new()?;
            ensure!(!gate.run(&attempt)?.0, "{attempt}");
            ensure!(!gate.run("true")?.0, "a repetition has cleared {attempt}");
            fs::write(gate.0.path().join("Cargo.toml"), "")?;
            ensure!(!gate.run("true")?.0, "other sources have cleared {attempt}");
            let renamed = NIGHTLY.replace("echo part", "echo other");
            fs::write(gate.0.path().join(".ci/nightly"), renamed)?;
            let (has_passed, table) = gate.run("true")?;
            ensure!(!has_passed, "another name has cleared {attempt}");

            let file = table.split_whitespace().find(|it| it.ends_with(".cause"));
            fs::write(file.unwrap_or_default(), "The test was wrong.\n")?;
            let (has_passed, table) = gate.run("false")?;
            ensure!(
                has_passed && table.contains(": The test was wrong.\n"),
                "{table}"
            );
        }
        Ok(())
    }

    #[test]
    fn only_a_few_failed_seeds_are_repeated_alone_as_root() -> Result<()> {
        for (summary, expected) in [
            ("2 seeds failed: [7, 81]", "^(7|81)$"),
            ("30 seeds failed: [7, 81]", ""),
        ] {
            let gate = Gate::new()?;
            gate.run(&format!("echo '9s in all; {summary}'; exit 1"))?;
            gate.run(r#"printf %s "${ONLY:-}" > only"#)?;
            let only = fs::read_to_string(gate.0.path().join("only"))?;
            ensure!(only == expected, "{summary}: {only}");
        }
        Ok(())
    }

    #[test]
    fn a_failed_set_up_and_an_interruption_need_no_cause_as_root() -> Result<()> {
        let gate = Gate::new()?;
        ensure!(
            !gate
                .run("kill $(cut -d ' ' -f 4 /proc/$PPID/stat); sleep 60")?
                .0
        );
        ensure!(!gate.run(&failed_tests(&["the set-up failed"]))?.0);
        let (has_passed, table) = gate.run("[[ $ONLY == '^(some::test_0)$' ]]")?;
        ensure!(
            has_passed && table.contains("only the set-up failed"),
            "{table}"
        );
        Ok(())
    }
}
