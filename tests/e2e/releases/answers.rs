//! What a release answers, as lines that the next release must also produce. It may add more.
//!
//! Numbers and texts with digits (positions, times, addresses, member names) change all the time, so only their types are compared.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use primacy_config::Secret;
use primacy_config::local::RaftTimings;
use primacy_dcs::{Etcd3, EtcdConfig, Store};
use primacy_raft::{RaftClient, RaftConfig};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Agent, StoreKind, TestCluster, http, ports, store, wait_until};
use serde_json::Value;
use tokio::time::Instant;

use super::agents::{CORRECTED, TEST_TIMEOUT, control, output};

/// Fields that exist only in some moments.
const TRANSIENT_FIELDS: [&str; 2] = ["problems", "checkpoint_after_promote"];

/// Parts of the names of Patroni's metrics whose values change. Primacy's own metrics are compared without values.
const CHANGING_METRICS: &[&str] = &[
    "patroni_version",
    "_location",
    "_time",
    "_last_seen",
    "_timestamp",
];

/// Requests that change nothing, in addition to a `GET` of each route: method, target, and body.
const REQUESTS: &[(&str, &str, &str)] = &[
    ("OPTIONS", "/primary", ""),
    ("HEAD", "/replica", ""),
    ("GET", "/replica?lag=1GB", ""),
    ("GET", "/replica?tag_zone=a", ""),
    ("PATCH", "/config", r#"{"absent": null}"#),
    ("PUT", "/config", "{}"),
    ("POST", "/reload", ""),
    ("POST", "/switchover", r#"{"leader": "nobody"}"#),
    ("POST", "/failover", r#"{"candidate": "nobody"}"#),
    ("POST", "/failover", "{}"),
    ("POST", "/restart", r#"{"restart_pending": true}"#),
    ("POST", "/restart", r#"{"role": "other"}"#),
    ("POST", "/failsafe", "{}"),
    ("DELETE", "/restart", ""),
    ("DELETE", "/switchover", ""),
];

/// Commands that leave the cluster as it was.
const COMMANDS: &[&str] = &[
    "list -f json",
    "list -e -f json",
    "list nobody",
    "list -f other",
    "topology",
    "history -f json",
    "show-config",
    "why",
    "dsn",
    "dsn -m nobody",
    "version e2e",
    "reload e2e --force",
    "restart e2e --pending --force",
    "restart e2e nobody --force",
    "reinit e2e nobody --force",
    "flush e2e restart --force",
    "flush e2e switchover --force",
    "switchover --candidate nobody --force",
    "failover --force",
    "edit-config --set loop_wait=10 --force",
    "resume",
    "pause --wait",
    "pause",
    "resume --wait",
    "other",
];

/// Additions to a valid configuration file, with their names.
const ADDITIONS: &[(&str, &str)] = &[
    ("nothing", ""),
    ("zookeeper", "zookeeper: {hosts: ['LISTENING']}"),
    ("zookeeper stopped", "zookeeper: {hosts: ['UNUSED']}"),
    ("kubernetes", "kubernetes: {labels: {application: patroni}}"),
    ("an unknown section", "other: {key: value}"),
    ("a log section", "log: {level: DEBUG, type: json}"),
    ("a wrong log level", "log: {level: LOUD}"),
    ("a watchdog", "watchdog: {mode: 'off', safety_margin: -1}"),
    ("a wrong watchdog mode", "watchdog: {mode: sometimes}"),
    ("broken YAML", "log: ["),
];

#[derive(Default)]
pub(crate) struct Answers(BTreeSet<String>);

impl Answers {
    /// Returns the exit codes of `--validate-config`.
    pub(crate) async fn of_validation(cluster: &TestCluster, program: &Path) -> Result<Self> {
        let mut answers = Self::default();
        // The check refuses to advertise 127.0.0.1, and connects to the members of the store.
        let valid = std::fs::read_to_string(&cluster.agents[0].config)?
            .replace("connect_address: 127.0.0.1", "connect_address: 127.0.0.2")
            .replace(r#""self_addr":"127.0.0.1"#, r#""self_addr":"127.0.0.2"#);
        let _partners: Vec<TcpListener> = match &cluster.store {
            store::Store::Embedded { addresses, .. } => {
                let partners = addresses[1..].iter().map(TcpListener::bind);
                partners.collect::<Result<_, _>>()?
            }
            _ => Vec::new(),
        };
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let listening = listener.local_addr()?.to_string();
        let unused = format!("127.0.0.1:{}", ports::free()?);
        let file = cluster.scratch().path().join("validated.yml");
        for (name, addition) in ADDITIONS {
            let addition = addition.replace("LISTENING", &listening);
            let addition = addition.replace("UNUSED", &unused);
            let account = cluster.scratch().account();
            account.write(&file, &format!("{valid}{addition}\n"))?;
            let mut command = cluster.scratch().command(program);
            command.args(["agent", "--validate-config"]).arg(&file);
            let output = output(command).await?;
            ensure!(output.status.success() || *name != "nothing", "{output:?}");
            answers.add(format!("--validate-config with {name}: {}", output.status));
        }
        Ok(answers)
    }

    /// Returns the exit codes of the operators' commands, and the fields that they print as JSON.
    pub(crate) async fn of_commands(cluster: &TestCluster, program: &Path) -> Result<Self> {
        let mut answers = Self::default();
        for line in COMMANDS {
            let output = control(cluster, program, line).await?;
            answers.add(format!("`{line}`: {}", output.status));
            if let Ok(json) = serde_json::from_slice(&output.stdout) {
                answers.add_json(&format!("`{line}`: "), &json);
            }
        }
        Ok(answers)
    }

    /// Returns what `check` says about a replica whose agent was stopped, and about one whose host is lost.
    pub(crate) async fn of_losses(cluster: &mut TestCluster, program: &Path) -> Result<Self> {
        let mut answers = Self::default();
        for how in ["stopped", "lost"] {
            let leader = cluster.wait_healthy().await?;
            let replica = cluster.others(leader)[0];
            match how {
                "stopped" => drop(cluster.agents[replica].sigterm(TEST_TIMEOUT).await?),
                _ => cluster.agents[replica].kill_node().await?,
            }
            let output = control(cluster, program, "check --json").await?;
            let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let problems = report["problems"].as_array().into_iter().flatten();
            let ids = problems
                .filter(|it| it["member"] == *cluster.agents[replica].name)
                .filter_map(|it| it["id"].as_str());
            for id in ids.filter(|id| id.starts_with("member.")) {
                answers.add(format!("`check --json` with a {how} member: {id}"));
            }
            cluster.start_agent(replica)?;
        }
        cluster.wait_healthy().await?;
        Ok(answers)
    }

    /// Returns the responses of the primary and a replica, and the keys of the store.
    pub(crate) async fn of_cluster(cluster: &TestCluster) -> Result<Self> {
        let mut answers = Self::default();
        let leader = cluster.wait_healthy().await?;
        let replica = &cluster.agents[cluster.others(leader)[0]];
        wait_until("the replica to see the cluster", TEST_TIMEOUT, async || {
            let seen = roles_and_states(replica).await?;
            let current = roles_and_states(&cluster.agents[leader]).await?;
            ensure!(seen == current, "{seen:?}");
            ensure!(!cluster.synchronous || replica.check("/sync").await? == 200);
            Ok(())
        })
        .await?;
        answers
            .add_routes(&cluster.agents[leader], "primary")
            .await?;
        answers.add_routes(replica, "replica").await?;
        let prefix = format!("/service/{SCOPE}/");
        let deadline = Instant::now() + TEST_TIMEOUT;
        for entry in open_store(cluster)?.read(&prefix, deadline).await?.entries {
            let key = match entry.key.trim_start_matches(&prefix) {
                key if key == format!("members/{}", cluster.agents[leader].name) => "the primary",
                key if key.starts_with("members/") => "a replica",
                key => key,
            };
            answers.add(format!("key of {key}: lease {}", entry.lease.is_some()));
            if let Ok(json) = serde_json::from_slice(&entry.value) {
                answers.add_json(&format!("key of {key}: "), &json);
            }
        }
        Ok(answers)
    }

    /// Returns the answers of `commit` that `later` lacks, except those that were corrected on purpose.
    pub(crate) fn lost_in(&self, later: &Self, commit: &str) -> Vec<String> {
        let is_corrected = |answer: &str| {
            let mut corrected = CORRECTED.iter();
            corrected.any(|(release, start)| *release == commit && answer.starts_with(start))
        };
        let lost = self.0.difference(&later.0);
        lost.filter(|it| !is_corrected(it)).cloned().collect()
    }

    fn add(&mut self, answer: String) {
        self.0.insert(answer);
    }

    async fn add_routes(&mut self, agent: &Agent, role: &str) -> Result<()> {
        let description = agent.get("/openapi.json").await?;
        let routes = description["paths"].as_object().context("no routes")?;
        let gets = routes.keys().map(|route| ("GET", route.as_str(), ""));
        for (method, target, body) in gets.chain(REQUESTS.iter().copied()) {
            let json: Option<Value> = serde_json::from_str(body).ok();
            let port = agent.rest_port;
            let response = http::request(port, method, target, json.as_ref(), TEST_TIMEOUT).await?;
            let request = format!("{method} {target} {body} on the {role}: ");
            let content_type = response.header("content-type").unwrap_or_default();
            self.add(format!("{request}{} {content_type}", response.status));
            match (target, response.json()) {
                ("/metrics", _) => self.add_metrics(&response.body, role),
                // Their content is prose, and depends on what has happened.
                ("/openapi.json" | "/journal", _) | (_, Err(_)) => {}
                (_, Ok(mut json)) => {
                    remove_idle_wal_senders(&mut json);
                    self.add_json(&request, &json)
                }
            }
        }
        Ok(())
    }

    fn add_metrics(&mut self, text: &str, role: &str) {
        // The first exists only while a problem does. A new primary keeps the second until its next periodic check.
        let is_momentary = |line: &str| {
            line.contains("primacy_problem")
                || role == "primary" && line.contains("primacy_clock_offset_seconds")
        };
        for line in text.lines().filter(|line| !is_momentary(line)) {
            if line.starts_with("# TYPE ") {
                self.add(format!("metric {line} on the {role}"));
            }
            let Some((series, value)) = line.rsplit_once(' ').filter(|_| !line.starts_with('#'))
            else {
                continue;
            };
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            let labels = labels.split("\",").filter_map(|it| it.split_once('='));
            let labels: BTreeSet<&str> = labels.map(|(label, _)| label).collect();
            let labels = Vec::from_iter(labels).join(",");
            self.add(format!("metric {name}{{{labels}}} on the {role}"));
            if name.starts_with("patroni_") && !CHANGING_METRICS.iter().any(|it| name.contains(it))
            {
                self.add(format!("metric {name}{{{labels}}} = {value} on the {role}"));
            }
        }
    }

    fn add_json(&mut self, path: &str, value: &Value) {
        let has_digits = |text: &str| text.contains(|letter: char| letter.is_ascii_digit());
        match value {
            Value::Object(fields) => {
                for (name, field) in fields {
                    if !TRANSIENT_FIELDS.contains(&name.as_str()) {
                        let name = if has_digits(name) { "*" } else { name };
                        self.add_json(&format!("{path}.{name}"), field);
                    }
                }
            }
            Value::Array(items) => {
                for item in items {
                    self.add_json(&format!("{path}[]"), item);
                }
            }
            Value::Number(_) => self.add(format!("{path} is a number")),
            Value::String(text) if has_digits(text) => self.add(format!("{path} is a text")),
            _ => self.add(format!("{path} = {value}")),
        }
    }
}

/// Removes the WAL senders that do not stream. Any member has one for a moment when another agent tests a login.
fn remove_idle_wal_senders(status: &mut Value) {
    if let Some(senders) = status.get_mut("replication").and_then(Value::as_array_mut) {
        senders.retain(|sender| sender["state"] == "streaming");
    }
}

async fn roles_and_states(agent: &Agent) -> Result<Vec<String>> {
    let document = agent.get("/cluster").await?;
    let members = document["members"].as_array().into_iter().flatten();
    let describe = |member: &Value| format!("{} {}", member["role"], member["state"]);
    Ok(members.map(describe).collect())
}

fn open_store(cluster: &TestCluster) -> Result<Arc<dyn Store>> {
    let hosts = cluster.store.hosts();
    if cluster.store.kind() == StoreKind::Etcd3 {
        return Ok(Arc::new(Etcd3::new(EtcdConfig {
            endpoints: hosts.iter().map(|host| format!("http://{host}")).collect(),
            ..EtcdConfig::default()
        })?));
    }
    let client = RaftClient::new(&RaftConfig {
        had_store: false,
        create: true,
        self_addr: None,
        bind_addr: None,
        partner_addrs: hosts,
        data_dir: PathBuf::new(),
        password: Some(Secret::new(store::PASSWORD)),
        timings: RaftTimings::default(),
        tls: None,
    })?;
    Ok(client.store())
}
