//! The manual: its commands work as printed, and its links lead to pages and headings that exist.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use primacy_testkit::patroni;
use tokio::process::Command;

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Runs the commands of these pages on hosts of their own.
async fn follow(pages: &[&str], with_patroni: bool) -> Result<()> {
    let mut command = runner(crate::EXECUTABLE);
    if with_patroni {
        let program = patroni::program("patroni")?;
        let directory = program.parent().context("patroni is in no directory")?;
        command.arg("--patroni").arg(directory);
    }
    run(command, pages).await
}

/// Returns the command that runs pages on hosts whose package has this executable.
pub(crate) fn runner(executable: impl AsRef<Path>) -> Command {
    let mut command = Command::new(root().join("scripts/manual.py"));
    command.arg("--executable").arg(executable.as_ref());
    command
}

pub(crate) async fn run(mut command: Command, pages: &[&str]) -> Result<()> {
    let result = command.args(pages).kill_on_drop(true).status().await?;
    ensure!(
        result.success(),
        "{pages:?}: {result}; the output above says why"
    );
    Ok(())
}

#[tokio::test]
async fn life_of_a_cluster_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/life.md"], false).await
}

#[tokio::test]
async fn second_life_with_keepalived_as_root() -> Result<()> {
    follow(&["tests/manual/second-life.md"], false).await
}

#[tokio::test]
async fn notifications_to_a_webhook_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/notifications.md"], false).await
}

#[tokio::test]
async fn returns_of_hosts_and_of_an_uninstalled_server_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/returns.md"], false).await
}

#[tokio::test]
async fn repetitions_exit_codes_and_prometheus_as_root() -> Result<()> {
    follow(&["tests/manual/scripts.md"], false).await
}

#[tokio::test]
async fn no_dry_run_changes_anything_with_pgbackrest_and_upgrade_as_root() -> Result<()> {
    follow(&["tests/manual/dry-runs.md"], false).await
}

#[tokio::test]
async fn adoption_of_a_grown_server_as_root() -> Result<()> {
    follow(&["tests/manual/grown-server.md"], false).await
}

#[tokio::test]
async fn adoptions_with_pgbackrest_and_upgrade_as_root() -> Result<()> {
    follow(&["tests/manual/adoptions.md"], false).await
}

#[tokio::test]
async fn join_of_hosts_with_a_standby_or_a_service_as_root() -> Result<()> {
    follow(&["tests/manual/used-hosts.md"], false).await
}

#[tokio::test]
async fn starts_without_a_volume_or_with_damaged_files_as_root() -> Result<()> {
    follow(&["tests/manual/boots.md"], false).await
}

#[tokio::test]
async fn rights_and_loss_of_a_site_as_root() -> Result<()> {
    follow(&["tests/manual/second-site.md"], false).await
}

#[tokio::test]
async fn a_failover_in_either_site_as_root() -> Result<()> {
    follow(&["tests/manual/site-failovers.md"], false).await
}

#[tokio::test]
async fn a_lost_site_returns_as_root() -> Result<()> {
    follow(&["tests/manual/site-returns.md"], false).await
}

#[tokio::test]
async fn tests_of_the_standby_site_and_a_copy_as_root() -> Result<()> {
    follow(&["tests/manual/site-tests.md"], false).await
}

#[tokio::test]
async fn restore_with_a_second_site_and_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/site-restore.md"], false).await
}

#[tokio::test]
async fn wal_that_a_site_is_missing_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/site-gaps.md"], false).await
}

#[tokio::test]
async fn hosts_lost_in_a_switch_of_sites_as_root() -> Result<()> {
    follow(&["tests/manual/site-switch.md"], false).await
}

#[tokio::test]
async fn remedies_of_a_switch_of_sites_as_root() -> Result<()> {
    follow(&["tests/manual/site-remedies.md"], false).await
}

#[tokio::test]
async fn silent_host_in_the_other_site_as_root() -> Result<()> {
    follow(&["tests/manual/silent-upstream.md"], false).await
}

#[tokio::test]
async fn new_addresses_and_pgbouncer_as_root() -> Result<()> {
    follow(&["tests/manual/moves.md"], false).await
}

#[tokio::test]
async fn refusals_and_rights_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/setup.md"], false).await
}

#[tokio::test]
async fn loss_of_the_first_hosts_as_root() -> Result<()> {
    follow(&["tests/manual/first-hosts.md"], false).await
}

#[tokio::test]
async fn recovery_from_an_outdated_store_as_root() -> Result<()> {
    follow(&["tests/manual/outdated-store.md"], false).await
}

#[tokio::test]
async fn votes_follow_the_hosts_as_root() -> Result<()> {
    follow(&["tests/manual/voters.md"], false).await
}

#[tokio::test]
async fn restores_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/restores.md"], false).await
}

#[tokio::test]
async fn abandoned_operations_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/abandoned.md"], false).await
}

#[tokio::test]
async fn damaged_pages_with_newest_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/damaged-pages.md"], false).await
}

#[tokio::test]
async fn restore_tests_and_damage_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/restore-tests.md"], false).await
}

#[tokio::test]
async fn secrets_and_side_effects_of_a_copy_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/copies.md"], false).await
}

#[tokio::test]
async fn copies_and_two_histories_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/histories.md"], false).await
}

#[tokio::test]
async fn outages_of_two_repositories_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/repositories.md"], false).await
}

#[tokio::test]
async fn load_of_lost_rows_as_root() -> Result<()> {
    follow(&["tests/manual/lost-rows.md"], false).await
}

#[tokio::test]
async fn restores_on_several_disks_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/layouts.md"], false).await
}

#[tokio::test]
async fn archive_of_a_demoted_site_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/demoted-archive.md"], false).await
}

#[tokio::test]
async fn archive_of_a_crashed_site_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/crashed-archive.md"], false).await
}

#[tokio::test]
async fn leader_of_a_demoted_site_as_root() -> Result<()> {
    follow(&["tests/manual/demoted-leader.md"], false).await
}

#[tokio::test]
async fn changing_leaders_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/changing-leaders.md"], false).await
}

#[tokio::test]
async fn interrupted_and_late_rekey_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/keys.md"], false).await
}

#[tokio::test]
async fn renewal_under_load_as_root() -> Result<()> {
    follow(&["tests/manual/renewals.md"], false).await
}

#[tokio::test]
async fn renewal_after_expiry_as_root() -> Result<()> {
    follow(&["tests/manual/late-renewal.md"], false).await
}

#[tokio::test]
async fn rights_of_each_credential_as_root() -> Result<()> {
    follow(&["tests/manual/rights.md"], false).await
}

#[tokio::test]
async fn targets_and_gaps_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/targets.md"], false).await
}

#[tokio::test]
async fn second_attempts_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/second-attempts.md"], false).await
}

#[tokio::test]
async fn member_that_misses_a_restore_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/absent.md"], false).await
}

#[tokio::test]
async fn failing_archive_and_dropped_database_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/failing-archive.md"], false).await
}

#[tokio::test]
async fn pgbackrest_in_an_object_store_as_root() -> Result<()> {
    follow(&["tests/manual/object-store.md"], false).await
}

#[tokio::test]
async fn own_files_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/own-files.md"], false).await
}

#[tokio::test]
async fn mistakes_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/mistakes.md"], false).await
}

#[tokio::test]
async fn ipv6_and_names_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/addresses.md"], false).await
}

#[tokio::test]
async fn patroni_is_replaced_and_returns_as_root() -> Result<()> {
    follow(&["tests/manual/migration.md"], true).await
}

#[tokio::test]
async fn tags_volumes_and_removal_with_pgbackrest_as_root() -> Result<()> {
    follow(&["tests/manual/tasks.md"], false).await
}

#[tokio::test]
async fn company_certificates_and_ldap_as_root() -> Result<()> {
    follow(&["tests/manual/company.md"], false).await
}

fn files(directory: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with('.') && name != ".config" || name == "target" {
            continue;
        }
        if path.is_dir() {
            files(&path, found)?;
        } else {
            found.push(path);
        }
    }
    Ok(())
}

/// Returns the text without blocks of code, whose lines may look like headings or links.
fn prose(text: &str) -> String {
    let mut in_code = false;
    let lines = text.lines().filter(|line| {
        let fence = line.trim_start().starts_with("```");
        in_code ^= fence;
        !in_code && !fence
    });
    lines.map(|line| format!("{line}\n")).collect()
}

/// Returns the anchors of all headings, as GitHub makes them.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = text.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| -> String {
        let title = heading.trim_start_matches('#').trim().to_lowercase();
        let kept = title
            .chars()
            .filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        kept.map(|c| if c == ' ' { '-' } else { c }).collect()
    };
    headings.map(anchor).collect()
}

fn links(text: &str) -> impl Iterator<Item = &str> {
    let parts = text.split("](").skip(1);
    parts.filter_map(|rest| rest.split_once(')').map(|(target, _)| target))
}

mod quick {
    use super::*;

    #[tokio::test]
    async fn quickstart_with_pgbackrest_as_root() -> Result<()> {
        follow(
            &[
                "docs/operate/quickstart.md",
                "tests/manual/dropped-table.md",
            ],
            false,
        )
        .await
    }

    #[tokio::test]
    async fn adoption_and_second_site_as_root() -> Result<()> {
        follow(&["tests/manual/adopted.md"], false).await
    }

    #[test]
    fn links_lead_somewhere() -> Result<()> {
        let mut all = Vec::new();
        files(root(), &mut all)?;
        let mut broken = Vec::new();
        let mut checked = 0;
        for page in all
            .iter()
            .filter(|path| path.extension().is_some_and(|it| it == "md"))
        {
            let text = prose(&std::fs::read_to_string(page)?);
            for link in links(&text).filter(|link| !link.contains("://")) {
                let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
                let target = match file {
                    "" => page.clone(),
                    _ => page.with_file_name("").join(file),
                };
                let there = target.exists()
                    && (anchor.is_empty()
                        || anchors(&prose(&std::fs::read_to_string(&target)?)).contains(anchor));
                checked += 1;
                if !there {
                    broken.push(format!("{}: {link}", page.display()));
                }
            }
        }
        ensure!(checked > 100, "only {checked} links were found");
        ensure!(broken.is_empty(), "broken links: {broken:#?}");
        Ok(())
    }

    /// Comments, messages, and scripts name pages by their paths.
    #[test]
    fn pages_that_sources_name_exist() -> Result<()> {
        let mut all = Vec::new();
        files(root(), &mut all)?;
        let mut missing = Vec::new();
        for path in all {
            let Ok(text) = std::fs::read_to_string(&path) else {
                continue;
            };
            for (at, _) in text.match_indices("docs/") {
                let is_part = |c: &char| c.is_ascii_alphanumeric() || "/-_.".contains(*c);
                let name: String = text[at..].chars().take_while(is_part).collect();
                let outside = text[..at].ends_with(['/', '.']);
                if let Some((page, _)) = name.split_once(".md")
                    && !outside
                    && !root().join(format!("{page}.md")).exists()
                {
                    missing.push(format!("{}: {name}", path.display()));
                }
            }
        }
        ensure!(missing.is_empty(), "these pages do not exist: {missing:#?}");
        Ok(())
    }
}
