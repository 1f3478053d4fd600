//! The member on this host, as a command sees it.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use primacy_client::members::address;
use primacy_client::status::Status;
use primacy_client::{Remote, Target};
use primacy_config::{Effective, GlobalConfig, LocalConfig, Map, TimingLimits};
use primacy_model::{Cluster, ConnUrl, Member, Timeline};
use primacy_net::Method;
use primacy_postgres::backup::{Lineage, Repository, run};
use primacy_postgres::{Server, Settings};
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::{AGENT_TIMEOUT, Account};
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::sql::connection::Connection;
use crate::sql::libpq::Login;

/// Maximum time for a statement that reads no table, and for `postgres --version`.
const QUICK_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct LocalMember {
    pub(crate) config: LocalConfig,
    pub(crate) remote: Remote,
    pub(crate) target: Target,
    tree: Value,
    superuser: Login,
}

impl LocalMember {
    /// Uses the cluster's settings that the agent has saved, and so needs no store.
    pub(crate) fn of(context: &Context) -> Result<Self, Failure> {
        let tree = Value::Object(context.tree.clone());
        let alone = Effective::build(&tree, &Map::new(), TimingLimits::EMBEDDED);
        let alone = alone.map_err(|error| {
            Failure::refused(format!(
                "this command needs the file of this host's agent: {error}"
            ))
        })?;
        // The agent may have another working directory, and the command must not create or replace data in the wrong place.
        let data_dir = &alone.local.postgresql.data_dir;
        if tree["postgresql"]["data_dir"]
            .as_str()
            .is_some_and(|it| !it.starts_with('/'))
            && !data_dir.is_dir()
        {
            return Err(Failure::refused(format!(
                "postgresql.data_dir is a relative path, and {} does not exist. Run this command in the agent's working directory, or \
                 set an absolute path",
                data_dir.display()
            )));
        }
        let mut member = LocalMember {
            config: alone.local,
            remote: context.connect()?,
            target: context.target_of_own_group()?,
            tree,
            superuser: Login::of_role(&context.tree, "superuser", &context.variables),
        };
        member.adopt(&cached_settings(member.data_dir()))?;
        Ok(member)
    }

    fn adopt(&mut self, dynamic: &Map) -> Result<(), Failure> {
        self.config = Effective::build(&self.tree, dynamic, TimingLimits::EMBEDDED)?.local;
        Ok(())
    }

    /// Reads the cluster, and takes its settings.
    pub(crate) async fn refresh(&mut self) -> Result<Cluster, Failure> {
        let cluster = self.read().await?;
        if let Some(config) = &cluster.config {
            self.adopt(&config.value)?;
        }
        Ok(cluster)
    }

    pub(crate) async fn read(&self) -> Result<Cluster, Failure> {
        Ok(self.remote.read(&self.target).await?)
    }

    pub(crate) fn data_dir(&self) -> &Path {
        &self.config.postgresql.data_dir
    }

    /// Returns the directory that contains the data directory.
    pub(crate) fn parent(&self) -> &Path {
        self.data_dir().parent().unwrap_or(Path::new("/"))
    }

    pub(crate) fn owner(&self) -> Result<Account, Failure> {
        Account::owner_of(self.data_dir())
    }

    pub(crate) fn repository(&self) -> Repository {
        Repository::new(&self.config.scope, self.config.postgresql.archive_command())
    }

    /// Returns the repository's damaged files. If the store is down or empty, the settings that the agent has saved still name them.
    pub(crate) fn known_damage(&self, cluster: &Cluster) -> BTreeSet<String> {
        let dynamic = match &cluster.config {
            Some(config) => &config.value,
            None => &cached_settings(self.data_dir()),
        };
        let (config, _) = GlobalConfig::from_dynamic(dynamic, TimingLimits::EMBEDDED);
        config.backup.results.damaged
    }

    fn server(&self) -> Server {
        let section = &self.config.postgresql;
        Server::new(Settings {
            config_dir: section.config_dir.clone(),
            config_base_name: section.config_base_name.clone(),
            bin_dir: section.bin_dir.clone(),
            bin_dirs: section.bin_dirs.clone(),
            bin_names: section.bin_name.clone().into_iter().collect(),
            ..Settings::new("", "", self.data_dir())
        })
    }

    pub(crate) async fn major(&self) -> Result<Option<u32>, Failure> {
        Ok(self
            .server()
            .data_version(Instant::now() + QUICK_TIMEOUT)
            .await?)
    }

    /// Finds the programs of a major version, or else those of the data.
    pub(crate) async fn programs(&self, major: Option<u32>) -> Result<Settings, Failure> {
        let major = match major {
            None => self.major().await?,
            major => major,
        };
        Ok(self
            .server()
            .find_programs(major, Instant::now() + QUICK_TIMEOUT)
            .await?
            .0)
    }

    pub(crate) async fn lineage(&self, timeline: Timeline) -> Result<Lineage, Failure> {
        Ok(Lineage::of_server(&self.server(), timeline).await?)
    }

    /// Runs `pg_ctl` if PostgreSQL runs, and returns whether it does.
    pub(crate) async fn pg_ctl(&self, arguments: &[&str]) -> Result<bool, Failure> {
        let _owner = self.owner()?.assume()?;
        if self
            .server()
            .process(Instant::now() + QUICK_TIMEOUT)
            .await?
            .postmaster()
            .is_none()
        {
            return Ok(false);
        }
        let mut command = tokio::process::Command::new(self.programs(None).await?.binary("pg_ctl"));
        command.args(arguments).arg("-D").arg(self.data_dir());
        run(command).await?;
        Ok(true)
    }

    pub(crate) fn key<'a>(&self, cluster: &'a Cluster) -> Result<&'a Member, Failure> {
        let name = &self.config.name;
        cluster
            .member(name)
            .ok_or_else(|| Failure::refused(format!("the agent of {name} does not run. Start it")))
    }

    /// Returns the status of a member, which is empty if the member does not respond.
    pub(crate) async fn status(&self, member: &Member) -> Status {
        Status::read(&self.remote, member).await.unwrap_or_default()
    }

    /// Sends a request that must succeed.
    pub(crate) async fn request(
        &self,
        member: &Member,
        method: Method,
        path: &str,
        body: Value,
    ) -> Result<(), Failure> {
        let reason = match self
            .remote
            .members
            .call(member, method, path, Some(&body), AGENT_TIMEOUT)
            .await
        {
            Ok(answer) if answer.status == 200 => return Ok(()),
            Ok(answer) => format!("status {}, {}", answer.status, answer.body),
            Err(error) => error,
        };
        refuse!(
            "the request for /{path} to {} has failed: {reason}",
            member.name
        )
    }

    /// Makes the agent read its file again.
    pub(crate) async fn reload(&self) -> Result<(), Failure> {
        let cluster = self.read().await?;
        let answer = self
            .remote
            .request(self.key(&cluster)?, Method::POST, "reload", None);
        answer.await.map(drop).map_err(Failure::refused)
    }

    pub(crate) async fn patch_config(&self, patch: Value) -> Result<(), Failure> {
        self.request(
            self.key(&self.read().await?)?,
            Method::PATCH,
            "config",
            patch,
        )
        .await
    }

    pub(crate) async fn log_in(&self, address: &ConnUrl) -> Result<Connection, Failure> {
        Connection::open(address, &self.superuser)
            .await
            .map_err(|it| Failure::refused(it.text.trim_end()))
    }

    /// Opens a session of the superuser. `pg_hba.conf` may admit that role only locally.
    pub(crate) async fn session(&self, member: &Member) -> Result<Connection, Failure> {
        let section = &self.config.postgresql;
        let sockets = section
            .parameters
            .get("unix_socket_directories")
            .and_then(Value::as_str);
        let host = section
            .local_host(section.use_unix_socket, sockets)
            .unwrap_or_else(|| "/var/run/postgresql".into());
        if member.name == self.config.name
            && let Ok(session) = self
                .log_in(&ConnUrl {
                    host,
                    port: section.listen.port,
                    database: None,
                })
                .await
        {
            return Ok(session);
        }
        self.log_in(&address(member)?).await
    }
}

/// Returns the last value that the statements select.
pub(crate) async fn value(session: &Connection, sql: &str) -> Result<String, Failure> {
    match timeout(
        QUICK_TIMEOUT,
        session.first_column(&format!("SET search_path = pg_catalog; {sql}")),
    )
    .await
    {
        Ok(Ok(mut values)) => Ok(values.pop().unwrap_or_default()),
        Ok(Err(error)) => refuse!("a query has failed: {}", error.detail.unwrap_or(error.text)),
        Err(_) => refuse!("PostgreSQL does not respond"),
    }
}

/// Returns the cluster's settings in a data directory, or none.
pub(crate) fn cached_settings(data_dir: &Path) -> Map {
    let bytes = std::fs::read(data_dir.join("patroni.dynamic.json")).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}
