//! Reads what routers cannot see of `pg_hba.conf`: quoted keywords, and whether a newer file has the same content.
//!
//! To PostgreSQL, `"all"` is a name. `pg_hba_file_rules` prints it as the keyword `all`, so a router that reads this view would admit too
//! many clients.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use primacy_model::PostmasterIdentity;
use primacy_model::routing::HbaHistory;
use tokio::time::Instant;

use crate::{Error, Server};

/// Maximum nesting of included files, as in PostgreSQL.
const MAX_DEPTH: usize = 10;
/// Maximum number of periods in a report to routers.
const MAX_PERIODS: usize = 16;

/// The state between two checks.
#[derive(Debug, Default)]
pub struct HbaCheck {
    /// The setting `hba_file`, which changes only with a restart.
    file: Option<(Option<PostmasterIdentity>, PathBuf)>,
    is_quoted: bool,
    pub history: HbaHistory,
    /// A digest of the files, and the Unix time at which it was last taken.
    content: (u64, u64),
}

impl HbaCheck {
    fn record(&mut self, digest: u64, changed: u64, now: u64) {
        let (history, (known, seen)) = (&mut self.history, self.content);
        if digest != known {
            history.periods.clear();
        } else if changed != history.changed && history.periods.len() < MAX_PERIODS {
            history.periods.push((history.changed, seen));
        }
        (history.changed, self.content) = (changed, (digest, now));
    }
}

impl Server {
    /// Returns whether the server's rules may have a quoted keyword. A corrected file counts only after the server has loaded it.
    pub async fn has_quoted_keyword(
        &self,
        check: &mut HbaCheck,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let postmaster = self.last_postmaster();
        check.file.take_if(|(of, _)| *of != postmaster);
        let mut loaded_at = UNIX_EPOCH;
        if postmaster.is_some() && (check.file.is_none() || check.is_quoted) {
            let sql = "SELECT pg_catalog.current_setting('hba_file'), \
                       pg_catalog.date_part('epoch', pg_catalog.pg_conf_load_time())";
            let rows = self.query(sql, deadline).await.unwrap_or_default();
            if let Some(row) = rows.first() {
                check.file = row.get(0).map(|file| (postmaster, file.into()));
                let seconds = row.get(1).and_then(|it| it.parse().ok());
                loaded_at +=
                    Duration::try_from_secs_f64(seconds.unwrap_or(0.0)).unwrap_or_default();
            }
        }
        let settings = self.settings();
        let file = match (&check.file, settings.parameters.get("hba_file")) {
            (Some((_, file)), _) => file.clone(),
            (None, Some(file)) => settings.data_dir.join(file),
            (None, None) => settings.config_dir.join("pg_hba.conf"),
        };
        let scan = move || {
            let mut scan = Scan::default();
            scan.rules(&file, 0);
            Ok(scan)
        };
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let scan = self.disk("reading pg_hba.conf", deadline, scan).await?;
        check.record(scan.digest.finish(), scan.changed, now);
        check.is_quoted = scan.is_quoted || check.is_quoted && scan.modified > Some(loaded_at);
        Ok(check.is_quoted)
    }
}

#[derive(Default)]
struct Scan {
    is_quoted: bool,
    /// The time of the newest file.
    modified: Option<SystemTime>,
    /// The last change of status, in Unix seconds.
    changed: u64,
    digest: DefaultHasher,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct HbaToken {
    pub text: String,
    pub is_quoted: bool,
}

impl Scan {
    fn rules(&mut self, file: &Path, depth: usize) {
        for line in self.read(file, depth) {
            let word = |index: usize| Some(line.get(index)?.first()?.text.as_str());
            match (word(0), word(1).map(|name| beside(file, name))) {
                (Some("include" | "include_if_exists"), Some(path)) => self.rules(&path, depth + 1),
                (Some("include_dir"), Some(path)) => {
                    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
                    for path in entries.map(|it| it.path()) {
                        if path.extension().is_some_and(|it| it == "conf") {
                            self.rules(&path, depth + 1);
                        }
                    }
                }
                _ => {
                    for (column, tokens) in line.iter().enumerate() {
                        self.field(tokens, column, file, depth);
                    }
                }
            }
        }
    }

    fn field(&mut self, tokens: &[HbaToken], column: usize, file: &Path, depth: usize) {
        for token in tokens {
            if token.is_quoted {
                self.is_quoted |= is_keyword(&token.text, column);
            } else if let Some(name) = token.text.strip_prefix('@') {
                let list = beside(file, name);
                for tokens in self.read(&list, depth + 1).iter().flatten() {
                    self.field(tokens, column, &list, depth + 1);
                }
            }
        }
    }

    /// Returns the fields of each line. PostgreSQL has the agent's permissions, so it loads no file that cannot be read here.
    fn read(&mut self, file: &Path, depth: usize) -> Vec<Vec<Vec<HbaToken>>> {
        if depth > MAX_DEPTH {
            return Vec::new();
        }
        let bytes = std::fs::read(file).unwrap_or_default();
        if let Ok(status) = std::fs::metadata(file) {
            self.modified = self.modified.max(status.modified().ok());
            self.changed = self.changed.max(status.ctime().unsigned_abs());
            (&bytes, status.modified().ok()).hash(&mut self.digest);
        }
        let text = String::from_utf8_lossy(&bytes).replace("\r\n", "\n");
        // Before PostgreSQL 14, a backslash does not continue a line, such as a comment.
        let joined = text.replace("\\\n", "");
        let separate = text.lines().filter(|_| joined != text);
        joined.lines().chain(separate).map(hba_fields).collect()
    }
}

fn beside(file: &Path, name: &str) -> PathBuf {
    file.parent().unwrap_or(file).join(name)
}

/// The columns are type, database, role, and address.
fn is_keyword(text: &str, column: usize) -> bool {
    match column {
        1 => ["all", "sameuser", "samegroup", "samerole", "replication"].contains(&text),
        2 => text == "all" || text.starts_with('+'),
        3 => ["all", "samehost", "samenet"].contains(&text),
        _ => false,
    }
}

/// Splits a line as PostgreSQL does. A comma directly after a token continues the field.
pub fn hba_fields(line: &str) -> Vec<Vec<HbaToken>> {
    let mut fields: Vec<Vec<HbaToken>> = Vec::new();
    let (mut token, mut in_quotes, mut continues) = (HbaToken::default(), false, false);
    for letter in line.chars().chain(['#']) {
        match letter {
            '"' => {
                in_quotes = !in_quotes;
                token.is_quoted |= token.text.is_empty();
            }
            ' ' | '\t' | '\r' | ',' | '#' if !in_quotes => {
                if token.is_quoted || !token.text.is_empty() {
                    let token = std::mem::take(&mut token);
                    match fields.last_mut().filter(|_| continues) {
                        Some(field) => field.push(token),
                        None => fields.push(vec![token]),
                    }
                    continues = letter == ',';
                }
                if letter == '#' {
                    return fields;
                }
            }
            _ => token.text.push(letter),
        }
    }
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_keyword_counts_only_in_its_column() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        std::fs::create_dir(path("more")).unwrap();
        std::fs::write(path("more/a.conf"), "host \"all\" all all md5").unwrap();
        std::fs::write(path("names"), "alice bob\n\"+admins\"").unwrap();
        for (text, expected) in [
            ("host all all all md5", false),
            ("host \"all\" all all md5", true),
            ("host a, \"same\"user all all md5", true),
            ("host all \"all\" all md5", true),
            ("host all a,\"+b\" all md5", true),
            ("host all +\"b\" all md5", false),
            ("host all all \"samenet\" md5", true),
            ("host replication \"replication\" all md5", false),
            ("host \"my db\" all all ldap ldapprefix=\"all\"", false),
            ("host all # \"all\"", false),
            ("host \"#\" \\\n \"all\" all md5", true),
            ("host all @names all md5", true),
            ("host @names all all md5", false),
            ("include more/a.conf", true),
            ("include_dir \"more\"", true),
            ("include_if_exists absent", false),
            ("include pg_hba.conf", false),
        ] {
            std::fs::write(path("pg_hba.conf"), text).unwrap();
            let mut scan = Scan::default();
            scan.rules(&path("pg_hba.conf"), 0);
            assert_eq!(scan.is_quoted, expected, "{text}");
        }
    }
}
