//! Tests whether PostgreSQL can start with its configured settings, while the real server keeps running.
//!
//! A second postmaster starts in a scratch directory that has the control file, but no data and no WAL. It reads the configuration, loads
//! libraries and certificates, allocates shared memory, and opens its port. Then recovery fails for the lack of WAL, and it exits. So it
//! never accepts a client, archives, or connects to an upstream.
//!
//! The trial may fail where the real start would not: the running server occupies memory, and an extension may miss its files. Only errors
//! that are known to prevent the real start count. For all others, the agent falls back to the settings of the last start.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;

use itertools::Itertools;
use procfs::{Current, Meminfo};
use tokio::time::Instant;

use crate::config::working_settings::set_start_error;
use crate::process::arguments::arguments;
use crate::process::command::Run;
use crate::process::isolation::{PrivateDirectory, READABLE_LOG};
use crate::{Error, OperationLimit, Server};

/// Parts of the errors that the configuration alone causes.
const CONFIGURATION_ERRORS: [&str; 9] = [
    "configuration file",
    "for parameter",
    "could not access file",
    "could not load",
    "private key",
    "TCP/IP sockets",
    "must be less than",
    "wal_level",
    "could not set",
];

/// Parameters whose relative paths refer to the data directory.
const TLS_FILES: [&str; 6] = [
    "ssl_cert_file",
    "ssl_key_file",
    "ssl_ca_file",
    "ssl_crl_file",
    "ssl_crl_dir",
    "ssl_dh_params_file",
];

impl Server {
    /// Writes the configuration files, and returns why the running server must not be stopped for a restart.
    pub async fn restart_refusal(&self, deadline: Instant) -> Option<String> {
        self.last_postmaster()?;
        // The restart reports files that cannot be written.
        self.write_files(None, deadline).await.ok()?;
        let error = self.trial_start(true, deadline).await?;
        let text = format!(
            "PostgreSQL was not stopped, because it cannot start with its new settings: {error}"
        );
        set_start_error(Some(text.clone()));
        Some(text)
    }

    /// Returns PostgreSQL's error if it certainly cannot start with its files as they are now. Only with `tests_memory`, the trial allocates
    /// all shared memory.
    pub async fn trial_start(&self, tests_memory: bool, deadline: Instant) -> Option<String> {
        let log = self.run_trial(tests_memory, Vec::new(), deadline).await;
        let log = log
            .inspect_err(|error| {
                tracing::warn!("the settings of PostgreSQL were not tested: {error}")
            })
            .ok()?;
        let huge_pages = match tests_memory {
            true => self.value_after_start("huge_pages", deadline).await,
            false => Ok(String::new()),
        };
        let memory = Meminfo::current().map_or(u64::MAX, |host| match huge_pages.as_deref() {
            Ok("on") => host.hugetlb.unwrap_or(host.mem_total),
            _ => host.mem_total + host.swap_total,
        });
        certain_error(&log, memory)
    }

    /// Returns PostgreSQL's error if these values, and nothing else, would certainly keep it from starting.
    pub async fn rejection_of(
        &self,
        values: &[(&str, String)],
        deadline: Instant,
    ) -> Result<Option<String>, Error> {
        // Files may be put in place after the change, and the trial would look for them in its own directory.
        let needs_no_file = |name: &str| {
            let name = name.to_ascii_lowercase();
            !name.starts_with("ssl") && !name.ends_with("_file") && !name.contains("_director")
        };
        let values = values.iter().filter(|(name, _)| needs_no_file(name));
        let values = Vec::from_iter(values.map(|(name, value)| format!("{name}={value}")));
        if values.is_empty() {
            return Ok(None);
        }
        let error = async |values| {
            let log = self.run_trial(false, values, deadline).await;
            log.map(|it| certain_error(&it, u64::MAX))
        };
        Ok(match error(values).await? {
            Some(rejection) => error(Vec::new()).await?.is_none().then_some(rejection),
            None => None,
        })
    }

    /// Returns the log of the trial. The settings that isolate it take precedence over `overrides`.
    async fn run_trial(
        &self,
        tests_memory: bool,
        mut overrides: Vec<String>,
        deadline: Instant,
    ) -> Result<String, Error> {
        let in_effect = self.settings();
        let configured = self.memory(|memory| memory.configured.clone());
        let settings = configured.unwrap_or_else(|| in_effect.clone());
        let data_dir = settings.data_dir.clone();
        let prepare = move || {
            scratch_directory(&data_dir)
                .map_err(Error::file("create a directory in", std::env::temp_dir()))
        };
        let scratch = self
            .disk("preparing a trial start", deadline, prepare)
            .await?;
        let place = scratch.path().display();
        overrides.extend([
            format!("data_directory={place}"),
            format!("unix_socket_directories={place}"),
            format!("external_pid_file={place}/external.pid"),
        ]);
        let log = [
            "log_line_prefix=",
            "log_min_messages=warning",
            "log_error_verbosity=default",
        ];
        overrides.extend(READABLE_LOG.into_iter().chain(log).map(str::to_owned));
        if !tests_memory {
            overrides.extend(
                ["shared_buffers=16MB", "wal_buffers=-1", "huge_pages=off"].map(str::to_owned),
            );
        }
        if settings.port == in_effect.port {
            overrides.push(
                match settings.listen_addresses == in_effect.listen_addresses {
                    true => "listen_addresses=".into(),
                    false => format!("port={}", free_port()?),
                },
            );
        }
        if self
            .value_after_start("ssl", deadline)
            .await
            .is_ok_and(|ssl| ssl == "on")
        {
            for name in TLS_FILES {
                let path = self
                    .value_after_start(name, deadline)
                    .await
                    .unwrap_or_default();
                if !path.is_empty() {
                    overrides.push(format!("{name}={}", settings.data_dir.join(path).display()));
                }
            }
        }
        let trial = Run::new(settings.binary("postgres"))
            .args(arguments(&settings, &[], None))
            .args(overrides.iter().flat_map(|setting| ["-c", setting]))
            .c_locale()
            .quiet();
        Ok(trial
            .output(&OperationLimit::deadline(deadline))
            .await?
            .stderr)
    }
}

fn scratch_directory(data_dir: &Path) -> io::Result<PrivateDirectory> {
    let scratch = PrivateDirectory::new("pg-trial-")?;
    for directory in ["global", "pg_dynshmem", "pg_notify", "pg_stat_tmp"] {
        std::fs::create_dir(scratch.path().join(directory))?;
    }
    for file in ["PG_VERSION", "global/pg_control", "postgresql.auto.conf"] {
        if data_dir.join(file).exists() {
            std::fs::copy(data_dir.join(file), scratch.path().join(file))?;
        }
    }
    Ok(scratch)
}

fn free_port() -> Result<u16, Error> {
    let address = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|it| it.local_addr());
    address
        .map(|it| it.port())
        .map_err(|error| Error::NotPossible(format!("no port is free: {error}")))
}

/// Returns the error in the log if the real start would have it too. `memory` is the most shared memory that the host can provide.
fn certain_error(log: &str, memory: u64) -> Option<String> {
    let lines: Vec<&str> = log.lines().collect();
    let fatal = lines
        .iter()
        .position(|line| line.contains("FATAL:") || line.starts_with("postgres: "))?;
    let requested = log
        .split_once("(currently ")
        .and_then(|(_, rest)| rest.split(' ').next()?.parse::<u64>().ok());
    let is_certain = requested.is_some_and(|bytes| bytes > memory)
        || CONFIGURATION_ERRORS
            .iter()
            .any(|part| lines[fatal].contains(part));
    // The lines before it name the parameter or the address.
    let causes = lines[..fatal].iter().filter(|line| {
        ["parameter", " line ", "could not bind"]
            .iter()
            .any(|part| line.contains(part))
    });
    is_certain.then(|| {
        [&lines[fatal]]
            .into_iter()
            .chain(causes.take(2))
            .copied()
            .join("; ")
    })
}

#[cfg(test)]
mod tests {
    use super::certain_error;

    #[test]
    fn memory_that_the_running_server_occupies_refuses_no_restart() {
        let error = "FATAL:  could not map anonymous shared memory: Cannot allocate memory";
        let log = format!(
            "{error}\nHINT:  To reduce the request size (currently 9000 bytes), reduce shared_buffers."
        );
        assert_eq!(certain_error(&log, 10_000), None);
        assert_eq!(certain_error(&log, 8_000).as_deref(), Some(error));
    }
}
