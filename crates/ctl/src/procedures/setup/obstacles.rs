//! Collects the refusals of independent checks, so that the operator can correct a host in one go.

use crate::Failure;
use crate::error::refuse;

#[derive(Default)]
pub(super) struct Obstacles(Vec<String>);

impl Obstacles {
    pub(super) fn add(&mut self, text: String) {
        self.0.push(text);
    }

    /// Returns the value of a check that has passed.
    pub(super) fn note<T>(&mut self, result: Result<T, Failure>) -> Option<T> {
        result.map_err(|it| self.add(it.to_string())).ok()
    }

    pub(super) fn require_none(self) -> Result<(), Failure> {
        match &self.0[..] {
            [] => Ok(()),
            [only] => refuse!("{only}"),
            all => refuse!(
                "this host has {} obstacles:\n  - {}",
                all.len(),
                all.join("\n  - ")
            ),
        }
    }
}
