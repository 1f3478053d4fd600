use std::path::{Path, PathBuf};

use tokio::time::Instant;

use crate::data::copy_marker;
use crate::data::unfinished::Unfinished;
use crate::process::command::Run;
use crate::{Error, MAX_MAJOR, MIN_MAJOR, OperationLimit, Server, read_lossy};

impl Server {
    /// Returns the major version of the installed binaries.
    pub async fn binaries_version(&self, deadline: Instant) -> Result<u32, Error> {
        Ok(self.binaries_release(deadline).await? / 10_000)
    }

    /// Returns the release of the installed binaries (`postgres --version`), in the format of `server_version_num`.
    ///
    /// Errors: [`Error::UnsupportedVersion`], or the binary is missing.
    pub(crate) async fn binaries_release(&self, deadline: Instant) -> Result<u32, Error> {
        let binary = self.settings().binary("postgres");
        let until = OperationLimit::deadline(deadline);
        let output = Run::new(&binary)
            .arg("--version")
            .c_locale()
            .quiet()
            .success(&until)
            .await?;
        let major = supported(&output.stdout, binary)?;
        Ok(major * 10_000 + parse_minor(&output.stdout, major))
    }

    /// Names of the parameters that `postgres --describe-config` lists. See [`Server::accepted_parameters`] for the others.
    pub async fn known_parameters(&self, deadline: Instant) -> Result<Vec<String>, Error> {
        self.select_programs_of_data(deadline).await?;
        self.describe_parameters(deadline).await
    }

    pub(crate) async fn describe_parameters(
        &self,
        deadline: Instant,
    ) -> Result<Vec<String>, Error> {
        let output = Run::new(self.settings().binary("postgres"))
            .arg("--describe-config")
            .c_locale()
            .quiet()
            .success(&OperationLimit::deadline(deadline))
            .await?;
        let names = output
            .stdout
            .lines()
            .filter_map(|line| line.split('\t').next());
        Ok(names.map(str::to_owned).collect())
    }

    /// Major version of the data directory (`PG_VERSION`), `None` when there is no cluster in it.
    pub async fn data_version(&self, deadline: Instant) -> Result<Option<u32>, Error> {
        self.in_data_dir("reading PG_VERSION", deadline, read_version)
            .await
    }

    /// Checks that the agent can manage the server, and returns the `server_version_num` of the binaries. Fails if binaries are missing, a
    /// version is unsupported or mismatched, the agent runs as root, or the data directory is not writable.
    pub async fn check(&self, deadline: Instant) -> Result<u32, Error> {
        self.refuse_root()?;
        let data = self.data_version(deadline).await?;
        let release = self.select_programs_of_data(deadline).await?;
        let binaries = release / 10_000;
        let data_dir = self.settings().data_dir.clone();
        if let Some(data) = data.filter(|data| *data != binaries) {
            return Err(Error::Configuration(format!(
                "the data directory {} was made by PostgreSQL {data}, but the binaries are PostgreSQL \
                 {binaries}; set postgresql.bin_dir to those of {data}",
                data_dir.display()
            )));
        }
        if binaries > MAX_MAJOR {
            tracing::warn!(
                "this release of Primacy was tested with PostgreSQL {MIN_MAJOR} to {MAX_MAJOR}, not with {binaries}. Update Primacy"
            );
        }
        self.disk("checking the data directory", deadline, move || {
            writable(&data_dir)
        })
        .await?;
        Ok(release)
    }

    pub(crate) fn refuse_root(&self) -> Result<(), Error> {
        if rustix::process::geteuid().is_root() {
            return Err(Error::RunningAsRoot {
                data_dir: self.settings().data_dir.clone(),
            });
        }
        Ok(())
    }
}

fn read_version(data_dir: &Path) -> Result<Option<u32>, Error> {
    let path = data_dir.join("PG_VERSION");
    // The programs of these operations sync only at their end, so a power cut may leave the file empty.
    let is_unfinished = || {
        copy_marker::is_incomplete(data_dir)
            || Unfinished::Bootstrap.is_marked(data_dir)
            || Unfinished::Rewind.is_marked(data_dir)
    };
    match read_lossy(&path) {
        Ok(text) if parse_major(&text).is_some() => supported(&text, path).map(Some),
        Ok(_) if is_unfinished() => Ok(None),
        Ok(_) => Err(Error::BadFile {
            path,
            problem: "the file is damaged, and names no version. If another member has the data, move the data directory away, and this \
                      member makes a new copy. Otherwise, write the major version of PostgreSQL into the file"
                .into(),
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::file("read", path)(source)),
    }
}

/// Checks that the data directory is writable, or can be created.
fn writable(data_dir: &Path) -> Result<(), Error> {
    let access = rustix::fs::Access::WRITE_OK | rustix::fs::Access::EXEC_OK;
    for directory in data_dir.ancestors() {
        match rustix::fs::access(directory, access) {
            Ok(()) => return Ok(()),
            Err(rustix::io::Errno::NOENT) => {}
            Err(error) => return Err(Error::file("write", data_dir)(error.into())),
        }
    }
    Ok(())
}

fn supported(text: &str, place: PathBuf) -> Result<u32, Error> {
    match parse_major(text) {
        Some(major @ MIN_MAJOR..100) => Ok(major),
        _ => {
            let found = text.trim().rsplit(") ").next().unwrap_or_default();
            let found = found
                .split_whitespace()
                .next()
                .unwrap_or("of an unknown version");
            Err(Error::UnsupportedVersion {
                found: found.into(),
                place,
            })
        }
    }
}

/// `postgres (PostgreSQL) 15.18 (Debian 15.18-0)`, `15`, `9.6`, `19devel`, `18beta1`.
pub(crate) fn parse_major(text: &str) -> Option<u32> {
    let number = text
        .trim()
        .rsplit_once("(PostgreSQL) ")
        .map_or(text.trim(), |(_, rest)| rest);
    let digits: &str = number.split(|char: char| !char.is_ascii_digit()).next()?;
    digits.parse().ok()
}

/// Returns 0 for versions such as `18beta1`.
fn parse_minor(text: &str, major: u32) -> u32 {
    let prefix = format!("{major}.");
    let mut words = text.split_whitespace();
    let minor = words.find_map(|word| word.strip_prefix(&prefix)?.parse::<u8>().ok());
    minor.map_or(0, u32::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions() {
        for (text, major) in [
            (
                "postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)\n",
                Some(15),
            ),
            ("postgres (PostgreSQL) 18beta1\n", Some(18)),
            ("9.6\n", Some(9)),
            ("17", Some(17)),
            ("", None),
        ] {
            assert_eq!(parse_major(text), major, "{text:?}");
        }
    }

    #[test]
    fn minor_releases() {
        let debian = "postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)\n";
        assert_eq!(parse_minor(debian, 15), 18);
        assert_eq!(parse_minor("postgres (PostgreSQL) 18beta1\n", 18), 0);
    }

    #[test]
    fn older_ones_are_refused_clearly() {
        let error = supported(
            "postgres (PostgreSQL) 11.22\n",
            "/usr/lib/postgresql/11/bin/postgres".into(),
        );
        assert_eq!(
            error.unwrap_err().to_string(),
            "PostgreSQL 11.22 in /usr/lib/postgresql/11/bin/postgres is not supported; \
             Primacy manages 12 to 19"
        );
        assert_eq!(supported("20devel", "x".into()).unwrap(), 20);
        assert!(supported("nonsense", "x".into()).is_err());
    }
}
