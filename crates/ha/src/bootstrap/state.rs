//! The progress of a bootstrap.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapPhase {
    /// The first start or `post_bootstrap` has not ended.
    Pending,
    /// The cluster remains to be published.
    Succeeded,
    Failed,
}
