//! What PostgreSQL reads in its configuration files, and why a reload has no effect.

use tokio::time::Instant;

use crate::sql::connection::literal;
use crate::{Error, Server};

/// The lines with errors, if they make PostgreSQL ignore all files. A syntax error, an unknown parameter, or a missing file
/// does, and then no line counts as applied. A value out of range concerns its own line only.
const BLOCKING_LINES: &str = "SELECT sourcefile, sourceline, name, error FROM \
     (SELECT *, pg_catalog.bool_or(applied) OVER () AS reloadable FROM pg_catalog.pg_file_settings) f \
     WHERE error IS NOT NULL AND NOT reloadable ORDER BY seqno LIMIT 3";

impl Server {
    /// Returns an error that names file and line if a reload has no effect, because the configuration files have an error.
    pub async fn check_files(&self, deadline: Instant) -> Result<(), Error> {
        let rows = self.query(BLOCKING_LINES, deadline).await?;
        if rows.is_empty() {
            return Ok(());
        }
        let lines: Vec<String> = rows
            .iter()
            .map(|row| {
                let field = |column| row.get(column).unwrap_or_default();
                let name = row.get(2).map(|name| format!(" {name:?}"));
                let name = name.unwrap_or_default();
                format!("{} line {}: {}{name}", field(0), field(1), field(3))
            })
            .collect();
        Err(Error::NotPossible(format!(
            "PostgreSQL ignores all changes of its configuration files until this is corrected: {}",
            lines.join("; ")
        )))
    }

    /// Returns the value that the files give a parameter, or an error that names what takes precedence over `wanted`.
    /// Without `wanted`, any value is right.
    pub(crate) async fn value_in_files(
        &self,
        name: &str,
        wanted: Option<&str>,
        deadline: Instant,
    ) -> Result<String, Error> {
        self.check_files(deadline).await?;
        let sql = format!(
            "SELECT s.source, f.setting, f.sourcefile, f.sourceline, pg_catalog.current_setting('config_file') \
             FROM pg_catalog.pg_settings s \
             LEFT JOIN pg_catalog.pg_file_settings f ON pg_catalog.lower(f.name) = s.name AND f.applied \
             WHERE s.name = {}",
            literal(name)
        );
        let rows = self.query(&sql, deadline).await?;
        let field = |column| rows.first().and_then(|row| row.get(column));
        let value = field(1).unwrap_or_default();
        let problem = if field(0) == Some("command line") {
            "PostgreSQL was started with another value on its command line; restart it".to_owned()
        } else if wanted.is_none_or(|wanted| wanted == value) {
            return Ok(value.to_owned());
        } else if let (Some(file), Some(line)) = (field(2), field(3)) {
            format!("{file} line {line} takes precedence; remove that line")
        } else {
            format!(
                "PostgreSQL reads {}, and the agent writes {}; restart PostgreSQL",
                field(4).unwrap_or("another file"),
                self.settings().config_file().display()
            )
        };
        Err(Error::NotPossible(format!(
            "{name} cannot be changed: {problem}"
        )))
    }
}
