use std::path::PathBuf;

use crate::section::Section;
use crate::{ConfigError, Map, Secret, Warning, settings};

/// The section `console`.
#[derive(Clone, Debug, PartialEq)]
pub struct ConsoleConfig {
    pub listen: String,
    /// The address that browsers use.
    pub url: Option<String>,
    /// User name and password.
    pub authentication: Option<(String, Secret)>,
    pub certfile: Option<PathBuf>,
    /// The key, if it is not in `certfile`.
    pub keyfile: Option<PathBuf>,
    pub proxy_tls: bool,
    pub warnings: Vec<Warning>,
}

impl ConsoleConfig {
    /// Reads the local tree.
    ///
    /// # Errors
    /// A value is invalid, or the login is incomplete.
    pub fn from_local(root: &Map) -> Result<ConsoleConfig, ConfigError> {
        let section = Section::or_empty("console", root, "console")?;
        let login = Section::of("console.authentication", section.map(), "authentication")?;
        let authentication = match login {
            Some(login) => {
                let hint = "The login needs a user name and a password";
                let password = Secret::new(login.required("password", hint)?);
                Some((login.required("username", hint)?, password))
            }
            None => None,
        };
        let keys = section.map().keys();
        let unknown = keys.filter(|key| !settings::has("console", key));
        let warning = |key| format!("console.{key} has no effect: there is no such setting");
        Ok(ConsoleConfig {
            listen: section.or_default("listen", Section::text)?,
            url: section.text("url")?,
            authentication,
            certfile: section.text("certfile")?.map(PathBuf::from),
            keyfile: section.text("keyfile")?.map(PathBuf::from),
            proxy_tls: section.bool("proxy_tls")?,
            warnings: unknown.map(warning).map(Warning).collect(),
        })
    }
}
