//! `primacy demo` without a terminal.

mod quick {
    use anyhow::{Context, Result, ensure};
    use primacy_testkit::{Scratch, programs};

    #[test]
    fn a_few_events_lead_to_the_verdict() -> Result<()> {
        let scratch = Scratch::new()?;
        let output = scratch
            .command(crate::console::install(&scratch)?)
            .args(["demo", "--scenario", "kill-node", "--bin-dir"])
            .arg(programs::postgresql_bin_dir()?)
            .env("TMPDIR", scratch.path())
            .output()?;
        ensure!(output.status.success(), "{output:?}");
        let text = String::from_utf8(output.stdout)?;
        let (events, verdict) = text.trim().split_once("\n\n").context(text.clone())?;
        ensure!(events.lines().count() <= 15, "{text}");
        for event in ["killed", "promoted self", "writes to", "all members stream"] {
            ensure!(events.contains(event), "no {event:?} in {text}");
        }
        ensure!(!verdict.contains("first ttl"), "{text}");
        ensure!(verdict.contains(" 0 of the acknowledged"), "{text}");
        ensure!(
            verdict.ends_with("rejoined           all members stream"),
            "{text}"
        );
        Ok(())
    }
}
