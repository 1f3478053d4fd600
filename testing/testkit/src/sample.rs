//! The configuration samples that users copy (`packaging/samples`), with a test's own addresses and paths in them.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::scratch::Scratch;

const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/samples");

/// The prefix of the placeholder addresses in the samples.
const ADDRESSES: &str = "10.0.0.";

/// A sample that a test is adapting.
#[derive(Debug, Clone)]
pub struct Sample {
    name: String,
    text: String,
}

impl Sample {
    /// Reads a sample by its file name.
    pub fn read(name: &str) -> Result<Self> {
        let path = Path::new(SAMPLES).join(name);
        let text = std::fs::read_to_string(&path)
            .with_context(|| format!("cannot read {}", path.display()))?;
        Ok(Self {
            name: name.to_owned(),
            text,
        })
    }

    /// Replaces every occurrence of `theirs` with `ours`.
    ///
    /// # Errors
    /// The sample does not contain `theirs`. Update the test if the sample has changed.
    pub fn with(mut self, theirs: &str, ours: &str) -> Result<Self> {
        ensure!(
            self.text.contains(theirs),
            "{} has no {theirs:?}: {}",
            self.name,
            self.text
        );
        self.text = self.text.replace(theirs, ours);
        Ok(self)
    }

    /// Returns the text. Fails if a placeholder address remains outside comments, so that tests never contact other hosts.
    pub fn text(self) -> Result<String> {
        let mut lines = self.text.lines().map(str::trim_start);
        let left =
            lines.find(|line| line.contains(ADDRESSES) && !line.starts_with(['#', ';', '!']));
        ensure!(left.is_none(), "{} still has {left:?}", self.name);
        Ok(self.text)
    }

    /// Writes the sample to the scratch directory under its original name.
    pub fn write(self, scratch: &Scratch) -> Result<PathBuf> {
        let path = scratch.path().join(&self.name);
        self.write_to(&path, scratch)?;
        Ok(path)
    }

    pub fn write_to(self, path: &Path, scratch: &Scratch) -> Result<()> {
        scratch.account().write(path, &self.text()?)
    }
}
