//! PATCH and PUT `/config`.

use std::time::Duration;

use primacy_client::long_operation::{RequiredLeader, review_edit};
use primacy_client::operations::config::WRITE_ATTEMPTS;
use primacy_client::secrets::unmasked_map;
use primacy_config::problems::of_edit;
use primacy_config::scalar::{patch, same};
use primacy_config::{GlobalConfig, Warning};
use primacy_dcs::{Expected, Outcome, StoreError};
use primacy_ha::link::changes::keep_records;
use primacy_model::{Cluster, Version};
use serde_json::{Map, Value};
use tokio::time::Instant;

use super::Api;
use super::answer::{Answer, ErrorPage};
use crate::peers::{ASK_TIMEOUT, route};
use crate::request::Request;

/// Maximum time to wait until the HA loop has read a written configuration, so that a following GET shows it. The request succeeds even
/// after a timeout, because the write has been applied.
const READ_BACK_TIMEOUT: Duration = Duration::from_secs(1);

impl Api {
    /// Merges the body into the stored configuration. The agents write records of their own into that key, for example about a linked
    /// cluster, so a concurrent write must not fail the request.
    pub(super) async fn patch_config(&self, changes: Map<String, Value>) -> Result<Answer, Answer> {
        for _ in 0..WRITE_ATTEMPTS {
            if let Some(config) = self.patch_once(&changes).await? {
                return Ok(Answer::json(200, config));
            }
        }
        Err(Answer::Page(ErrorPage::Conflict))
    }

    /// Returns the resulting configuration, or `None` if another write came first.
    async fn patch_once(
        &self,
        changes: &Map<String, Value>,
    ) -> Result<Option<Map<String, Value>>, Answer> {
        let cluster = self.read_cluster().await?;
        let Some(stored) = &cluster.config else {
            return Err(Answer::Page(ErrorPage::Unavailable));
        };
        self.refuse_unusable(changes)?;
        let changes = unmasked(&stored.value, changes)?;
        let mut config = stored.value.clone();
        if patch(&mut config, &changes) {
            self.guard_pause(&cluster, &mut config).await?;
            self.warn_of_unusable_values(&stored.value, &config);
            let expected = Expected::Version(stored.version);
            match self
                .store
                .write_config(&config, expected, self.store_deadline())
                .await
            {
                Ok(Outcome::Done(version)) => self.wait_until_read(version).await,
                Ok(Outcome::ConditionFailed) => return Ok(None),
                Err(error) if error.is_too_large() => return Err(too_large(&error)),
                Err(error) => {
                    return Err(Answer::Dropped(format!(
                        "cannot write the configuration: {error}"
                    )));
                }
            }
        } else {
            self.send(Request::WakeUp).await?;
        }
        Ok(Some(config))
    }

    /// Replaces the stored configuration.
    pub(super) async fn put_config(
        &self,
        mut config: Map<String, Value>,
    ) -> Result<Answer, Answer> {
        self.refuse_unusable(&config)?;
        let cluster = self.read_cluster().await?;
        let stored = cluster.config.as_ref().map(|it| &it.value);
        config = unmasked(stored.unwrap_or(&Map::new()), &config)?;
        if let Some(stored) = &cluster.config {
            keep_records(&stored.value, &mut config);
        }
        self.guard_pause(&cluster, &mut config).await?;
        let stored = cluster.config.map(|stored| Value::Object(stored.value));
        let config = Value::Object(config);
        if let Value::Object(object) = &config
            && stored.as_ref().is_none_or(|stored| !same(&config, stored))
        {
            let old = stored.as_ref().and_then(Value::as_object);
            self.warn_of_unusable_values(old.unwrap_or(&Map::new()), object);
            match self
                .store
                .write_config(object, Expected::Anything, self.store_deadline())
                .await
            {
                Ok(Outcome::Done(version)) => self.wait_until_read(version).await,
                Ok(Outcome::ConditionFailed) => return Err(Answer::Page(ErrorPage::BadGateway)),
                Err(error) if error.is_too_large() => return Err(too_large(&error)),
                Err(error) => {
                    tracing::error!("cannot write the configuration: {error}");
                    return Err(Answer::Page(ErrorPage::BadGateway));
                }
            }
        }
        Ok(Answer::json(200, config))
    }

    /// Refuses the end of a pause that must last. See [`review_edit`].
    async fn guard_pause(
        &self,
        cluster: &Cluster,
        edited: &mut Map<String, Value>,
    ) -> Result<(), Answer> {
        let refused = |reason: String| Answer::text(409, format!("{reason}. Nothing was changed"));
        let authority = self.peers().authority(Instant::now() + ASK_TIMEOUT).await;
        let Some(RequiredLeader { member, refusal }) =
            review_edit(cluster, edited, authority.as_deref()).map_err(refused)?
        else {
            return Ok(());
        };
        let deadline = Instant::now() + ASK_TIMEOUT;
        match member.data.api_url.and_then(|it| route(&it, "liveness")) {
            Some(url) if self.peers().get(&url, deadline).await.is_ok() => Ok(()),
            _ => Err(refused(refusal)),
        }
    }

    /// Refuses values with which the members would ignore the whole configuration. Only the request is judged, so that a bad stored
    /// value prevents no `pause`.
    fn refuse_unusable(&self, request: &Map<String, Value>) -> Result<(), Answer> {
        let mut values = request.clone();
        values.retain(|_, value| !value.is_null());
        let checked = GlobalConfig::check(&values, self.limits);
        checked
            .map(drop)
            .map_err(|error| Answer::text(400, format!("{error}. Nothing was changed")))
    }

    /// Logs what the members will refuse, ignore, or adjust.
    fn warn_of_unusable_values(&self, old: &Map<String, Value>, new: &Map<String, Value>) {
        let warnings = of_edit(&self.published().scope, old, new, self.limits);
        for warning in warnings.unwrap_or_else(|error| {
            let text = format!("{error}. All members keep their present settings");
            vec![Warning(text)]
        }) {
            tracing::warn!("Configuration written through the REST API: {warning}");
        }
    }

    async fn wait_until_read(&self, version: Version) {
        if self.send(Request::WakeUp).await.is_err() {
            return;
        }
        let mut published = self.published.clone();
        let seen = published.wait_for(|published| {
            let config = published
                .view
                .as_ref()
                .and_then(|view| view.config.as_ref());
            config.is_some_and(|config| config.version == version)
        });
        let _ = tokio::time::timeout(READ_BACK_TIMEOUT, seen).await;
    }
}

/// A client may have read the configuration without credentials, and so with masks.
fn unmasked(
    stored: &Map<String, Value>,
    request: &Map<String, Value>,
) -> Result<Map<String, Value>, Answer> {
    unmasked_map(stored, request)
        .map_err(|reason| Answer::text(400, format!("{reason} Nothing was changed")))
}

fn too_large(error: &StoreError) -> Answer {
    Answer::text(
        413,
        format!("The configuration is too large for the store: {error}"),
    )
}
