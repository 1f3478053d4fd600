//! Asks PostgreSQL about parameters that `postgres --describe-config` omits, such as some that minor releases add.
//!
//! An invalid value would prevent the next start, so the value is tried too. An unknown name would make a running server ignore all
//! its files at each reload, and that server may be older than the installed programs.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;

use tokio::time::Instant;

use crate::config::recovery::quote;
use crate::process::command::Run;
use crate::{Error, OperationLimit, Server};

impl Server {
    /// Returns the names and values that a server of `version` accepts in its file. `version` is a `server_version_num`: that of the
    /// running server, or of installed programs.
    pub async fn accepted_parameters(
        &self,
        parameters: &[(String, String)],
        version: u32,
        deadline: Instant,
    ) -> Result<Vec<(String, String)>, Error> {
        let mut accepted = Vec::new();
        if parameters.is_empty() {
            return Ok(accepted);
        }
        let (programs, installed) = self
            .with_programs(&self.settings(), version / 10_000, deadline)
            .await?;
        for (name, value) in parameters {
            let is_word = name
                .chars()
                .all(|it| it.is_ascii_alphanumeric() || it == '_');
            if is_word
                && programs.accepts(name, value, deadline).await?
                && (installed == version || self.has_parameter(name, deadline).await?)
            {
                accepted.push((name.clone(), value.clone()));
            }
        }
        Ok(accepted)
    }

    async fn accepts(&self, name: &str, value: &str, deadline: Instant) -> Result<bool, Error> {
        // The value may be a secret, so it must not be on the command line.
        let line = format!("{name} = {}\n", quote(value));
        let write = move || {
            let directory =
                tempfile::tempdir().map_err(Error::file("write", std::env::temp_dir()))?;
            let path = directory.path().join("postgresql.conf");
            let mut options = OpenOptions::new();
            let file = options.write(true).create_new(true).mode(0o600).open(&path);
            file.and_then(|mut it| it.write_all(line.as_bytes()))
                .map_err(Error::file("write", path))?;
            Ok(directory)
        };
        let directory = self.disk("trying a parameter", deadline, write).await?;
        let output = Run::new(self.settings().binary("postgres"))
            .args(["-C", name, "-D"])
            .arg(directory.path())
            .quiet()
            .output(&OperationLimit::deadline(deadline))
            .await;
        tokio::task::spawn_blocking(move || drop(directory));
        Ok(output?.status.success())
    }

    async fn has_parameter(&self, name: &str, deadline: Instant) -> Result<bool, Error> {
        let sql = format!("SELECT 1 WHERE pg_catalog.current_setting('{name}', true) IS NOT NULL");
        Ok(!self.query(&sql, deadline).await?.is_empty())
    }
}
