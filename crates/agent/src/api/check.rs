//! `POST /check`: runs the tests that are too costly for each pass. It changes nothing, and is protected because it opens connections.

use std::sync::Arc;
use std::time::Duration;

use primacy_config::problems::of_own_parameters;
use primacy_config::scalar::python_str;
use primacy_config::{DcsSection, GucMap};
use primacy_dcs::StoreMemberState;
use primacy_model::api::{CheckBody, FetchResult, RepositoryResult, Stanza, TrialResults};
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

/// Maximum time for two trial starts of PostgreSQL on a busy host.
const START_TIMEOUT: Duration = Duration::from_secs(10);

const TOO_SLOW: &str = "the tests did not end in time";

impl Api {
    pub(super) async fn check(
        &self,
        body: Map<String, Value>,
        caller: std::net::IpAddr,
    ) -> Result<Answer, Answer> {
        let document = match CheckBody::from_json(body).map_err(|it| Answer::text(400, it))? {
            CheckBody::Upstreams { upstreams } => {
                json!(self.check_upstreams(upstreams, caller).await?)
            }
            CheckBody::Repository { .. } => {
                json!(self.check_repository().await.unwrap_or_default())
            }
            CheckBody::BaseBackup { .. } => json!(TrialResults {
                obstacle: self.base_backup_obstacle().await,
                ..TrialResults::default()
            }),
            CheckBody::Fetch { fetch } => json!(self.fetch(&fetch).await?),
            CheckBody::Parameters { parameters } => {
                let problems = self.overrides(GucMap::from_object(&parameters));
                json!(in_time(TIMEOUT, problems).await?)
            }
            CheckBody::Trials(trials) => {
                let scan = match (trials.routine, trials.all_databases) {
                    (true, _) => DatabaseScan::None,
                    (false, true) => DatabaseScan::All,
                    (false, false) => DatabaseScan::Brief,
                };
                let limit = TIMEOUT + profile::extra_time(scan);
                json!(in_time(limit, self.test(trials.profile, scan)).await?)
            }
        };
        Ok(Answer::json(200, document))
    }

    async fn base_backup_obstacle(&self) -> Option<String> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        let file = self.server.as_ref()?.uncopiable_file(deadline).await?;
        Some(format!(
            "pg_basebackup would fail, because PostgreSQL on {} cannot read {}. Fix its permissions, or move it out of the data directory",
            self.published().name,
            file.display()
        ))
    }

    async fn check_repository(&self) -> Option<RepositoryResult> {
        let repository = crate::settings::repository(&self.configuration.as_ref()?.borrow().local);
        let found = async {
            let catalog = repository.existing_catalog().await?;
            let writable = repository.require_writable(&catalog).await;
            writable.map(|()| Stanza::System(catalog.system().into()))
        };
        Some(RepositoryResult {
            problems: Vec::new(),
            repository: Some(
                found
                    .await
                    .unwrap_or_else(|it| Stanza::Error(it.to_string())),
            ),
        })
    }

    async fn fetch(&self, file: &str) -> Result<FetchResult, Answer> {
        if !primacy_postgres::is_archived_name(file) {
            return Err(Answer::text(400, CheckBody::WRONG_FILE));
        }
        let server = self.server()?;
        let (fetched, stored) = tokio::join!(
            server.can_fetch(file, Instant::now() + FETCH_TIMEOUT),
            server.find_archived(file, Instant::now() + STEP_TIMEOUT)
        );
        Ok(FetchResult {
            problems: Vec::new(),
            fetched: fetched.map_err(|_| Answer::text(503, TOO_SLOW))?,
            stored,
        })
    }

    /// Returns what keeps these parameters from taking effect on this member.
    async fn overrides(&self, parameters: GucMap) -> Option<TrialResults> {
        self.ask(|reply| Request::Observe { reply }).await.ok()?;
        let mut problems = self.monitored(Some(parameters.clone()), false).await?;
        if let Some(own) = self.configuration.as_ref().map(|it| it.borrow()) {
            problems.extend(of_own_parameters(
                &own.local.name,
                &own.local_tree,
                &parameters,
            ));
        }
        let rejection = match &self.server {
            Some(server) => {
                let values = parameters.iter().map(|(name, it)| (name, python_str(it)));
                let (values, deadline) = (Vec::from_iter(values), Instant::now() + START_TIMEOUT);
                match server.rejection_of(&values, deadline).await {
                    Ok(rejection) => rejection,
                    Err(_) if Instant::now() >= deadline => return None,
                    // A member without data cannot try a start.
                    Err(_) => None,
                }
            }
            None => None,
        };
        let name = &self.published().name;
        Some(TrialResults {
            obstacle: rejection.map(|it| format!("PostgreSQL on {name} could not start: {it}")),
            ..only(problems)
        })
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

    async fn test(&self, with_profile: bool, scan: DatabaseScan) -> Option<TrialResults> {
        let is_routine = scan == DatabaseScan::None;
        if self.server.is_some() {
            let deadline = Instant::now() + STEP_TIMEOUT;
            self.ask(|reply| Request::TestWrite { deadline, reply })
                .await
                .ok()?;
        }
        self.ask(|reply| Request::Observe { reply }).await.ok()?;
        let Some((server, configuration)) = self.server.as_ref().zip(self.configuration.as_ref())
        else {
            return self.monitored(None, is_routine).await.map(only);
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
        let mut document = only(problems);
        (document.peers, document.advice) = (Some(peers), Some(advice));
        if let Some(end) = self.published().diagnosis.last_backup {
            document.last_backup = Some(end);
            document.restorable = Some(self.published().diagnosis.restorable.clone());
        }
        if !is_routine && status.state == State::Running {
            document.archived = Some(server.last_archived(Instant::now() + STEP_TIMEOUT).await);
        }
        if let (DcsSection::Raft(section), Some(majority)) =
            (&effective.local.dcs, &self.published().diagnosis.majority)
        {
            let silent = majority
                .members
                .iter()
                .filter(|it| it.state == StoreMemberState::Silent);
            document.store = Some(StoreView {
                address: section
                    .self_addr
                    .as_ref()
                    .map(|it| it.to_string().to_lowercase())
                    .unwrap_or_default(),
                unreached: silent.map(|it| it.address.clone()).collect(),
            });
        }
        match profile {
            Some(Ok(profile)) => document.profile = Some(profile),
            Some(Err(error)) => document.profile_error = Some(error),
            None => {}
        }
        Some(document)
    }
}

fn only(problems: Vec<Problem>) -> TrialResults {
    TrialResults {
        problems,
        ..TrialResults::default()
    }
}

async fn in_time<T>(limit: Duration, tests: impl Future<Output = Option<T>>) -> Result<T, Answer> {
    match tokio::time::timeout(limit, unless_overloaded(Box::pin(tests))).await {
        Ok(Some(Some(results))) => Ok(results),
        Ok(None) => Err(Answer::text(
            503,
            "its CPU is overloaded, so it runs no tests",
        )),
        _ => Err(Answer::text(503, TOO_SLOW)),
    }
}
