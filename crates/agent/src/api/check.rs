//! `POST /check`: runs the tests that are too costly for each pass. It changes nothing, and is protected because it opens connections.

use std::sync::Arc;
use std::time::Duration;

use primacy_config::problems::of_own_parameters;
use primacy_config::{DcsSection, GucMap};
use primacy_dcs::StoreMemberState;
use primacy_model::{Problem, State, StoreView};
use primacy_postgres::DatabaseScan;
use serde_json::{Map, Value, json};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::answer::Answer;
use super::peer_trials::PeerTrials;
use super::{Api, profile};
use crate::overload::unless_overloaded;
use crate::problems::CheckRequest;
use crate::request::Request;

/// Maximum time for all tests, several of which may wait for a host that is down.
const TIMEOUT: Duration = Duration::from_secs(25);

/// Maximum time for a write to the store, or for a query. The member key is not published meanwhile.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time to fetch a WAL segment from a distant archive.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

impl Api {
    pub(super) async fn check(
        &self,
        body: Map<String, Value>,
        caller: std::net::IpAddr,
    ) -> Result<Answer, Answer> {
        if let Some(upstreams) = body.get("upstreams") {
            return self.check_upstreams(upstreams, caller).await;
        }
        if let Some(configuration) = self
            .configuration
            .as_ref()
            .filter(|_| body.contains_key("repository"))
        {
            let repository = crate::settings::repository(&configuration.borrow().local);
            let found = match repository.existing_catalog().await {
                Ok(catalog) => match repository.require_writable(&catalog).await {
                    Ok(()) => json!({"system": catalog.system()}),
                    Err(error) => json!({"error": error.to_string()}),
                },
                Err(error) => json!({"error": error.to_string()}),
            };
            return Ok(Answer::json(
                200,
                json!({"problems": [], "repository": found}),
            ));
        }
        if let Some((server, file)) = self.server.as_ref().zip(body.get("fetch")) {
            let file = file
                .as_str()
                .filter(|it| primacy_postgres::is_archived_name(it));
            let file = file.ok_or_else(|| {
                Answer::text(
                    400,
                    "fetch must be the name of a WAL segment or a history file",
                )
            })?;
            let (fetched, stored) = tokio::join!(
                server.can_fetch(file, Instant::now() + FETCH_TIMEOUT),
                server.find_archived(file, Instant::now() + STEP_TIMEOUT)
            );
            let fetched =
                fetched.map_err(|_| Answer::text(503, "the tests did not end in time"))?;
            return Ok(Answer::json(
                200,
                json!({"problems": [], "fetched": fetched, "stored": stored}),
            ));
        }
        let is_set = |key| body.get(key) == Some(&Value::Bool(true));
        let parameters = match body.get("parameters") {
            None => None,
            Some(Value::Object(parameters)) => Some(GucMap::from_object(parameters)),
            Some(_) => return Err(Answer::text(400, "parameters must be an object")),
        };
        let scan = match (is_set("routine"), is_set("all_databases")) {
            (true, _) => DatabaseScan::None,
            (false, true) => DatabaseScan::All,
            (false, false) => DatabaseScan::Brief,
        };
        let limit = TIMEOUT + profile::extra_time(scan);
        let tests = async {
            if parameters.is_none() && self.server.is_some() {
                let deadline = Instant::now() + STEP_TIMEOUT;
                self.ask(|reply| Request::TestWrite { deadline, reply })
                    .await
                    .ok()?;
            }
            self.ask(|reply| Request::Observe { reply }).await.ok()?;
            match parameters {
                Some(parameters) => {
                    let mut problems = self.monitored(Some(parameters.clone()), false).await?;
                    if let Some(own) = self.configuration.as_ref().map(|it| it.borrow()) {
                        problems.extend(of_own_parameters(
                            &own.local.name,
                            &own.local_tree,
                            &parameters,
                        ));
                    }
                    Some(json!({"problems": problems}))
                }
                None => self.test(is_set("profile"), scan).await,
            }
        };
        match tokio::time::timeout(limit, unless_overloaded(Box::pin(tests))).await {
            Ok(Some(Some(document))) => Ok(Answer::json(200, document)),
            Ok(None) => Err(Answer::text(
                503,
                "its CPU is overloaded, so it runs no tests",
            )),
            _ => Err(Answer::text(503, "the tests did not end in time")),
        }
    }

    /// Returns the findings of the problem monitor.
    async fn monitored(
        &self,
        parameters: Option<GucMap>,
        is_routine: bool,
    ) -> Option<Vec<Problem>> {
        let monitor = self.checks.as_ref()?;
        let (reply, problems) = oneshot::channel();
        let request = CheckRequest {
            parameters,
            is_routine,
            reply,
        };
        monitor.send(request).await.ok()?;
        problems.await.ok()
    }

    async fn test(&self, with_profile: bool, scan: DatabaseScan) -> Option<Value> {
        let is_routine = scan == DatabaseScan::None;
        let Some((server, configuration)) = self.server.as_ref().zip(self.configuration.as_ref())
        else {
            return Some(json!({"problems": self.monitored(None, is_routine).await?}));
        };
        let (status, effective) = (self.published(), Arc::clone(&configuration.borrow()));
        let section = &effective.local.postgresql;
        let peers = PeerTrials {
            status: &status,
            server,
            client: self.peers(),
            use_pg_rewind: section.use_pg_rewind,
            is_routine,
        };
        let profile = async {
            match with_profile && status.state == State::Running {
                true => Some(profile::collect(&status, server, section, scan).await),
                false => None,
            }
        };
        let monitored = async {
            if !is_routine {
                self.routers.test_connections().await;
            }
            self.monitored(None, is_routine).await
        };
        let (problems, (peers, of_logins), profile) = tokio::join!(monitored, peers.run(), profile);
        let (profile, of_profile) = profile.unzip();
        // The monitor's text of a problem has the better remedy.
        let others = Problem::joined([of_logins, of_profile.unwrap_or_default()].concat());
        let problems = Problem::distinct([problems?, others].concat());
        let advice = Vec::from_iter(primacy_config::problems::open_api(&effective.local));
        // The shell takes requests in order, so it has published the monitor's figures when it replies.
        self.ask(|reply| Request::Observe { reply }).await.ok()?;
        let mut document = json!({"problems": problems, "peers": peers, "advice": advice});
        if let Some(end) = self.published().diagnosis.last_backup {
            document["last_backup"] = json!(end);
            document["restorable"] = json!(self.published().diagnosis.restorable);
        }
        if !is_routine && status.state == State::Running {
            document["archived"] = json!(server.last_archived(Instant::now() + STEP_TIMEOUT).await);
        }
        if let (DcsSection::Raft(section), Some(majority)) =
            (&effective.local.dcs, &self.published().diagnosis.majority)
        {
            let silent = majority
                .members
                .iter()
                .filter(|it| it.state == StoreMemberState::Silent);
            document["store"] = json!(StoreView {
                address: section
                    .self_addr
                    .as_ref()
                    .map(|it| it.to_string().to_lowercase())
                    .unwrap_or_default(),
                unreached: silent.map(|it| it.address.clone()).collect()
            });
        }
        match profile {
            Some(Ok(profile)) => document["profile"] = json!(profile),
            Some(Err(error)) => document["profile_error"] = error.into(),
            None => {}
        }
        Some(document)
    }
}
