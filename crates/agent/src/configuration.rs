//! The effective configuration. SIGHUP updates the local part, and the store updates the dynamic part.

use std::io::{self};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use primacy_config::parameters::{Managed, unlisted};
use primacy_config::problems::ignored_bootstrap_values;
use primacy_config::{ConfigError, Effective, Environment, TimingLimits, Warning, layers};
use primacy_model::{PendingRestartReasons, Role, json_line};
use primacy_postgres::{Server, Settings};
use serde_json::{Map, Value};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::parameter_trial::ParameterTrial;
use crate::{pending_restarts, settings};

/// The sources of the configuration, and its current values.
pub(crate) struct Configuration {
    path: Option<PathBuf>,
    environment: Environment,
    effective: Arc<Effective>,
    /// Notified after each change, and after a reload without one.
    changes: watch::Sender<Arc<Effective>>,
    limits: TimingLimits,
    /// Parameters that the installed server knows.
    known: Option<Vec<String>>,
    pub(crate) trial: ParameterTrial,
    umask: u32,
    /// The last logged warnings about server settings. The settings are rebuilt often, and the warnings must not repeat.
    logged_warnings: Mutex<Vec<Warning>>,
}

impl Configuration {
    /// Reads the local configuration and the dynamic configuration cached in the data directory. Without a cache, it uses `bootstrap.dcs`.
    pub(crate) fn load(
        path: Option<PathBuf>,
        environment: Environment,
        umask: u32,
    ) -> Result<Self, ConfigError> {
        let tree = layers::load(path.as_deref(), &environment)?;
        let first = Effective::build(&tree, &Map::new(), TimingLimits::PATRONI)?;
        let limits = TimingLimits::of(&first.local.dcs);
        let data_dir = &first.local.postgresql.data_dir;
        let known = cached(data_dir).and_then(|dynamic| {
            let effective = Effective::build(&tree, &dynamic, limits);
            let warn = |error: &ConfigError| {
                let path = data_dir.join(CACHE);
                tracing::warn!("{} cannot be used, ignoring it: {error}", path.display());
            };
            effective.inspect_err(warn).ok()
        });
        let effective = match (known, &first.local.bootstrap) {
            (Some(known), _) => known,
            (None, Some(bootstrap)) => Effective::build(&tree, &bootstrap.dcs, limits)?,
            (None, None) => Effective::build(&tree, &Map::new(), limits)?,
        };
        let effective = Arc::new(effective);
        Ok(Configuration {
            changes: watch::Sender::new(Arc::clone(&effective)),
            path,
            environment,
            effective,
            limits,
            known: None,
            trial: ParameterTrial::default(),
            umask,
            logged_warnings: Mutex::default(),
        })
    }

    /// Both layers, typed.
    pub(crate) fn effective(&self) -> &Effective {
        &self.effective
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Effective>> {
        self.changes.subscribe()
    }

    /// Warns if `bootstrap.dcs` differs from the cluster's configuration.
    pub(crate) fn warn_of_bootstrap_values(&self, dynamic: &Map<String, Value>) {
        let bootstrap = self.effective.local.bootstrap.as_ref();
        if let Some(warning) =
            bootstrap.and_then(|it| ignored_bootstrap_values(&it.dcs, dynamic, self.limits))
        {
            tracing::warn!("{warning}");
        }
    }

    /// The smallest timings that the store allows.
    pub(crate) fn limits(&self) -> TimingLimits {
        self.limits
    }

    /// Returns the current dynamic configuration, with adjusted timings.
    pub(crate) fn dynamic(&self) -> &Map<String, Value> {
        &self.effective.dynamic
    }

    /// Sets the parameters that the installed server supports. They are passed on even if Primacy has no validation rule for them.
    pub(crate) fn know(&mut self, parameters: Vec<String>) {
        self.known = Some(parameters);
    }

    /// Returns the trial that must replace [`Self::trial`] before the server's settings are complete.
    pub(crate) fn due_trial(&self, version: u32) -> Option<ParameterTrial> {
        let listed = self.known.as_deref().unwrap_or_default();
        self.trial
            .next(version, unlisted(&self.effective, version, listed))
    }

    /// Applies a dynamic configuration from the store. Keeps the previous one on error.
    pub(crate) fn take_dynamic(&mut self, dynamic: &Map<String, Value>) -> Result<(), ConfigError> {
        let effective = Effective::build(&self.effective.local_tree, dynamic, self.limits)?;
        self.replace(effective);
        Ok(())
    }

    /// Returns a function that rereads the local configuration. Call it on a blocking thread, because the disk may hang.
    pub(crate) fn reader(&self) -> impl Fn() -> Result<Value, ConfigError> + use<> {
        let (path, environment) = (self.path.clone(), self.environment.clone());
        move || layers::load(path.as_deref(), &environment)
    }

    /// Notifies the subscribers of a reload that has changed nothing.
    pub(crate) fn announce_reload(&self) {
        self.changes.send_modify(|_| {});
    }

    /// Applies a reread local configuration. Returns whether it has changed.
    pub(crate) fn take_local(&mut self, tree: Value) -> Result<bool, ConfigError> {
        if tree == self.effective.local_tree {
            self.announce_reload();
            return Ok(false);
        }
        let effective = Effective::build(&tree, &self.effective.dynamic, self.limits)?;
        let bootstrap = |it: &Effective| it.local.bootstrap.as_ref().map(|it| it.dcs.clone());
        let has_changed = bootstrap(&effective) != bootstrap(&self.effective);
        self.replace(effective);
        if has_changed {
            self.warn_of_bootstrap_values(self.dynamic());
        }
        Ok(true)
    }

    /// Replaces the configuration and logs new warnings.
    fn replace(&mut self, mut effective: Effective) {
        effective.keep_until_restart(&self.effective);
        let before = std::mem::replace(&mut self.effective, Arc::new(effective));
        self.changes.send_replace(Arc::clone(&self.effective));
        for warning in &self.effective.warnings {
            if !before.warnings.contains(warning) {
                tracing::warn!("{warning}");
            }
        }
    }

    /// The settings of the server, for its version and role.
    pub(crate) fn server_settings(
        &self,
        version: Option<u32>,
        role: Role,
        managed: Managed<'_>,
    ) -> Settings {
        let managed = Managed {
            known_to_server: self.known.as_deref(),
            accepted_by_server: self.trial.accepted(version.unwrap_or_default()),
            ..managed
        };
        let (settings, warnings) =
            settings::server(&self.effective, version, role, &managed, self.umask);
        if version.is_some_and(|it| self.due_trial(it).is_none()) {
            let mut logged_warnings = self.logged_warnings.lock();
            for warning in warnings
                .iter()
                .filter(|warning| !logged_warnings.contains(warning))
            {
                tracing::warn!("{warning}");
            }
            *logged_warnings = warnings;
        }
        settings
    }
}

/// The cache of the dynamic configuration, in the data directory.
const CACHE: &str = "patroni.dynamic.json";

fn cached(data_dir: &Path) -> Option<Map<String, Value>> {
    let path = data_dir.join(CACHE);
    let text = match std::fs::read_to_string(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => {
            tracing::warn!("{} cannot be read, ignoring it: {error}", path.display());
            return None;
        }
    };
    match serde_json::from_str(&text) {
        Ok(Value::Object(map)) => Some(map),
        _ => {
            tracing::warn!("{} holds no JSON object, ignoring it", path.display());
            None
        }
    }
}

/// Returns the deadline for writing changed settings to PostgreSQL's files.
pub(crate) fn apply_deadline() -> Instant {
    Instant::now() + std::time::Duration::from_secs(10)
}

/// Caches the dynamic configuration in the data directory, for a start while the store is unreachable.
pub(crate) async fn cache(
    server: &Server,
    dynamic: &Map<String, Value>,
    deadline: Instant,
) -> Result<(), primacy_postgres::Error> {
    let text = json_line(&dynamic.clone().into());
    server.own_file(CACHE, text, deadline).await
}

/// Rewrites and reloads the access rules of a server that rejects the agent. Parameters are not written until the server responds: without
/// the effective `synchronous_standby_names`, for example, it would acknowledge commits that no standby has.
pub(crate) async fn restore_agent_access(
    server: &Server,
    always_reload: bool,
    deadline: Instant,
) -> Result<(), primacy_postgres::Error> {
    if server.write_access_rules(deadline).await? || always_reload {
        server.reload(deadline).await?;
    }
    Ok(())
}

/// Writes the settings of a running server and reloads it. Returns the parameters that need a restart, with their old and new values.
pub(crate) async fn apply_to_running(
    server: &Server,
    always_reload: bool,
    deadline: Instant,
) -> Result<PendingRestartReasons, primacy_postgres::Error> {
    server.remember_first_working_settings(deadline).await;
    if server.write_files(None, deadline).await? || always_reload {
        server.reload(deadline).await?;
        // The postmaster reloads asynchronously and does not signal completion.
        tokio::time::sleep(RELOAD_DELAY).await;
    }
    pending_restarts::reasons(server, deadline).await
}

/// Time to wait after a reload, as in Patroni.
const RELOAD_DELAY: std::time::Duration = std::time::Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_cache_is_written_as_python_does() {
        let dynamic =
            json!({"ttl": 30, "a": {"b": [1, null, "x\"y"], "c": {}, "d": []}, "e": true});
        assert_eq!(
            json_line(&dynamic),
            r#"{"ttl": 30, "a": {"b": [1, null, "x\"y"], "c": {}, "d": []}, "e": true}"#
        );
    }

    #[test]
    fn an_agent_starts_with_the_cached_configuration_or_that_of_the_bootstrap() {
        let place = tempfile::tempdir().unwrap();
        let data_dir = place.path().join("data");
        std::fs::create_dir(&data_dir).unwrap();
        let file = place.path().join("patroni.yml");
        let local = json!({
            "scope": "demo", "name": "pg1",
            "restapi": {"listen": "127.0.0.1:8008"},
            "raft": {"self_addr": "127.0.0.1:2222"},
            "bootstrap": {"dcs": {"ttl": 50, "pause": true}},
            "postgresql": {"listen": "127.0.0.1", "data_dir": data_dir, "authentication": {}},
        });
        std::fs::write(&file, local.to_string()).unwrap();
        let dynamic = || {
            let environment = primacy_config::from_environment([]);
            let configuration = Configuration::load(Some(file.clone()), environment, 0o77).unwrap();
            (
                configuration.dynamic().clone(),
                configuration.effective().global.ttl.as_secs(),
            )
        };
        let map = |value: Value| value.as_object().cloned().unwrap();
        let bootstrap = (map(json!({"ttl": 50, "pause": true})), 50);
        assert_eq!(dynamic(), bootstrap);

        let cache = data_dir.join(CACHE);
        std::fs::write(&cache, r#"{"ttl": 40}"#).unwrap();
        assert_eq!(dynamic(), (map(json!({"ttl": 40})), 40));

        for unusable in ["", "{\"ttl\": 4", "[1]", "null", "{\"ttl\": \"40s\"}"] {
            std::fs::write(&cache, unusable).unwrap();
            assert_eq!(dynamic(), bootstrap, "{unusable:?}");
        }
        std::fs::write(&cache, b"{\"a\": \"\xff\"}").unwrap();
        assert_eq!(dynamic(), bootstrap);
        std::fs::remove_file(&cache).unwrap();
        std::fs::create_dir(&cache).unwrap();
        assert_eq!(dynamic(), bootstrap);
    }
}
