//! A cluster that a release has created with `init`.

use anyhow::Result;
use primacy_testkit::programs;

use crate::manual;

pub(super) async fn with_an_interrupted_restore(commit: &str) -> Result<()> {
    follow(commit, "tests/manual/release.md").await
}

pub(super) async fn adopted_with_a_second_site(commit: &str) -> Result<()> {
    follow(commit, "tests/manual/release-adopted.md").await
}

pub(super) async fn renewed_and_restricted(commit: &str) -> Result<()> {
    follow(commit, "tests/manual/release-keys.md").await
}

pub(super) async fn with_linked_sites(commit: &str) -> Result<()> {
    follow(commit, "tests/manual/release-sites.md").await
}

pub(super) async fn stopped_down_to_one_voter(commit: &str) -> Result<()> {
    follow(commit, "tests/manual/release-voters.md").await
}

pub(super) async fn with_a_recorded_number_of_voters(commit: &str) -> Result<()> {
    follow(commit, "tests/manual/release-wanted-voters.md").await
}

async fn follow(commit: &str, page: &str) -> Result<()> {
    let mut command = manual::runner(programs::installed_by("release.sh", commit)?);
    command.env("PRIMACY_TEST_NEW_EXECUTABLE", crate::EXECUTABLE);
    manual::run(command, &[page]).await
}
