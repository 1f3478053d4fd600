//! The routes of a major upgrade, and the refusal of other operations while the primary is stopped for one.

use std::sync::Arc;

use primacy_client::long_operation::Kind;
use primacy_client::operations::claim;
use primacy_dcs::{Expected, Outcome};
use primacy_model::{Cluster, UpgradePhase};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::Api;
use super::answer::Answer;
use super::route::Route;
use crate::request::Request;
use crate::upgrade::{self, Order, Upgrader};

impl Api {
    /// `POST /upgrade/check`.
    pub(super) async fn check_upgrade(&self, body: Map<String, Value>) -> Result<Answer, Answer> {
        let order = Order::parse(&body).map_err(|error| Answer::text(400, error))?;
        let (cluster, upgrader) = (self.read_cluster().await?, self.upgrader()?);
        let report = upgrader.check(order, cluster, true);
        Ok(Answer::json(200, json!(report.await)))
    }

    /// `POST /upgrade`: repeats the quick checks, and writes the record. The HA loops of all members do the rest.
    pub(super) async fn start_upgrade(&self, body: Map<String, Value>) -> Result<Answer, Answer> {
        let order = Order::parse(&body).map_err(|error| Answer::text(400, error))?;
        let (cluster, upgrader) = (self.read_cluster().await?, self.upgrader()?);
        let status = self.published();
        let record = (status.observation.major_version)
            .and_then(|from| order.clone().record(&cluster, from))
            .filter(|record| record.leader == status.name)
            .ok_or_else(|| Answer::text(409, "this member is not the leader"))?;
        let key = cluster.upgrade.as_ref();
        let expected = key.map_or(Expected::Absent, |key| Expected::Version(key.version));
        let report = upgrader.check(order, cluster, false).await;
        if report.is_refused() {
            return Err(Answer::json(412, json!(report)));
        }
        // The checks take seconds, in which another operation may have begun.
        claim::require_free(&self.read_cluster().await?, Kind::Upgrade, "")
            .map_err(|reason| Answer::text(409, reason.to_string()))?;
        let write = (self.store).write_upgrade(&record, expected, self.store_deadline());
        match write.await {
            Ok(Outcome::Done(_)) => {
                let (from, to) = (record.from, record.to);
                tracing::info!("the upgrade from PostgreSQL {from} to {to} was requested");
                self.send(Request::WakeUp).await?;
                Ok(Answer::json(202, json!({"id": record.id})))
            }
            Ok(Outcome::ConditionFailed) => Err(Answer::text(409, "another upgrade has begun")),
            Err(error) => Err(Answer::Dropped(format!(
                "cannot write the record of the upgrade: {error}"
            ))),
        }
    }

    /// `POST /upgrade/files`.
    pub(super) async fn upgrade_files(&self, body: Map<String, Value>) -> Result<Answer, Answer> {
        let id = body.get("id").and_then(Value::as_str);
        let Some((id, offset)) = id.zip(body.get("offset").and_then(Value::as_u64)) else {
            return Err(Answer::text(400, "id and offset are required"));
        };
        let is_staging = |cluster: &Cluster| {
            let record = cluster.upgrade_record();
            record.is_some_and(|it| it.id == id && it.phase == UpgradePhase::Staging)
        };
        // A standby may see the phase before this member's view has it.
        let is_known = (self.published().view(Instant::now())).is_some_and(is_staging);
        if !is_known && !is_staging(&self.read_cluster().await?) {
            return Err(Answer::text(409, "no such upgrade is in the phase staging"));
        }
        match self.upgrader()?.piece(id, offset).await {
            Ok(piece) => Ok(Answer::new(200, "application/octet-stream", piece)),
            Err(error) => Err(Answer::text(503, upgrade::text(&error))),
        }
    }

    /// Refuses changes of the leader, the servers, and the settings.
    pub(super) fn refuse_during_upgrade(&self, route: Route) -> Result<(), Answer> {
        use Route::*;
        if !matches!(
            route,
            Failover | Switchover | Restart | Reinitialize | PatchConfig | PutConfig
        ) {
            return Ok(());
        }
        let status = self.published();
        let cluster = status.view(Instant::now());
        match cluster.and_then(|it| it.refusal_during_upgrade()) {
            Some(text) => Err(Answer::text(409, text)),
            None => Ok(()),
        }
    }

    fn upgrader(&self) -> Result<&Arc<Upgrader>, Answer> {
        let upgrader = self.upgrader.as_ref();
        upgrader.ok_or_else(|| Answer::text(503, "this agent manages no server"))
    }
}
