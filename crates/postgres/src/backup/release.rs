//! The releases of pgBackRest that know each version of PostgreSQL. An earlier one refuses its control file and its WAL.

use tokio::process::Command;
use tokio::time::{Instant, timeout_at};

use super::{Repository, run};
use crate::Error;

/// From pgBackRest's release notes. 2.52 knows only early betas of version 17, and 2.59.1 only those of 19.
const FIRST_RELEASES: [(u32, &str); 5] = [
    (15, "2.39"),
    (16, "2.46"),
    (17, "2.53.1"),
    (18, "2.55"),
    (19, "2.59.2"),
];

/// An installed pgBackRest that predates a version of PostgreSQL.
#[derive(Debug, PartialEq, Eq)]
pub struct Outdated {
    pub installed: String,
    pub needed: &'static str,
}

impl Repository {
    /// Returns `None` if this host's program knows the major version.
    pub async fn outdated_for(
        &self,
        major: u32,
        deadline: Instant,
    ) -> Result<Option<Outdated>, Error> {
        // Later releases refuse the usual options with this command.
        let mut command = Command::new(self.command(&[]).as_std().get_program());
        command.arg("version").stdin(std::process::Stdio::null());
        let output = timeout_at(deadline, run(command)).await;
        let (printed, _) = output.map_err(|_| Error::deadline("pgbackrest version"))??;
        outdated(&printed, major)
    }
}

fn outdated(printed: &str, major: u32) -> Result<Option<Outdated>, Error> {
    let numbers = |release: &str| -> Vec<u32> {
        let parts = release.split(|it: char| !it.is_ascii_digit());
        parts.map_while(|it| it.parse().ok()).collect()
    };
    let installed = printed.trim().strip_prefix("pgBackRest ");
    let installed = installed
        .filter(|it| !numbers(it).is_empty())
        .ok_or_else(|| Error::NotPossible("`pgbackrest version` prints no version".into()))?;
    let first = FIRST_RELEASES.into_iter().rfind(|it| it.0 <= major);
    Ok(first
        .filter(|(_, needed)| numbers(installed) < numbers(needed))
        .map(|(_, needed)| Outdated {
            installed: installed.into(),
            needed,
        }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_their_numbers() {
        assert_eq!(FIRST_RELEASES.last().unwrap().0, crate::MAX_MAJOR);
        for (installed, major, needed) in [
            ("2.45", 15, None),
            ("2.45", 16, Some("2.46")),
            ("2.53", 17, Some("2.53.1")),
            ("2.53.1", 17, None),
            ("2.55.0dev", 18, None),
            ("2.100.0", 18, None),
        ] {
            let found = outdated(&format!("pgBackRest {installed}\n"), major).unwrap();
            assert_eq!(found.map(|it| it.needed), needed, "{installed}");
        }
        assert!(outdated("", 17).is_err());
    }
}
