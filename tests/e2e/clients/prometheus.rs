//! Prometheus: its own parser reads the metrics, and a server with the sample's configuration and alerts scrapes them.
//! It also evaluates the queries of the Grafana dashboard.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::client::output;
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{
    Client, Router, Sample, StoreKind, TestCluster, http, ports, sql, wait_until,
};
use serde_json::{Value, json};

const TEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time to wait for alerts. The leader publishes a bad verdict after its second check.
const ALERT_TIMEOUT: Duration = Duration::from_secs(90);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrapes_and_alerts() -> Result<()> {
    let cluster = crate::cluster(StoreKind::Embedded)
        .members(2)
        .merge_dynamic(
            "postgresql",
            &json!({"parameters": {"archive_mode": "on", "archive_command": "true"}}),
        )
        .start()
        .await?;
    let writer = cluster.writer().await?;
    for member in 0..2 {
        promtool_understands(&cluster, member).await?;
    }

    let router = Router::start(&cluster).await?;
    let prometheus = Prometheus::start(&cluster, &router)?;
    prometheus.wait_value("sum(up)", "3").await?;
    prometheus
        .wait_value("sum by (scope) (patroni_primary)", "1")
        .await?;
    prometheus
        .wait_value(&format!("sum(patroni_replica{{scope=\"{SCOPE}\"}})"), "1")
        .await?;
    // The store has an even number of members, and would lose its majority with the leader's host.
    prometheus
        .wait_alerts(&["FailoverWouldFail", "CriticalProblem", "Problem"])
        .await?;
    // The router reports only the reasons that some session has.
    let unmovable = sql::connect(router.port, "test").await?;
    unmovable
        .batch_execute("CREATE TEMPORARY TABLE t ()")
        .await?;
    dashboard_has_data(&cluster, &prometheus).await?;
    cluster.control_ok(&["pause", "--wait", SCOPE]).await?;
    prometheus
        .wait_alerts(&["Problem", "ClusterIsPaused"])
        .await?;
    cluster.control_ok(&["resume", "--wait", SCOPE]).await?;

    let ledger = TestCluster::collect([writer]).await?;
    cluster.finish(ledger).await
}

/// Every query and every metric in it has samples, with the labels that the legend shows.
async fn dashboard_has_data(cluster: &TestCluster, prometheus: &Prometheus) -> Result<()> {
    let sample = Sample::read("grafana-dashboard.json")?.with("$scope", SCOPE)?;
    let text = sample
        .with("$router", ".+")?
        .with("$__rate_interval", "1m")?
        .text()?;
    let words = text.split(|it: char| !it.is_alphanumeric() && it != '_');
    for metric in words.filter(|it| it.starts_with("patroni_") || it.starts_with("primacy_")) {
        prometheus.wait_samples(metric).await?;
    }
    let dashboard: Value = serde_json::from_str(&text)?;
    for variable in dashboard["templating"]["list"]
        .as_array()
        .context("no variables")?
    {
        let query = variable["query"]
            .as_str()
            .and_then(|it| it.strip_prefix("label_values("));
        if let Some((metric, label)) =
            query.and_then(|it| it.trim_end_matches(')').split_once(", "))
        {
            let samples = prometheus.wait_samples(metric).await?;
            ensure!(samples[0]["metric"][label].is_string(), "{variable}");
        }
    }
    let panels = dashboard["panels"].as_array().context("no panels")?;
    for target in panels
        .iter()
        .flat_map(|it| it["targets"].as_array())
        .flatten()
    {
        let samples = prometheus
            .wait_samples(target["expr"].as_str().context("no query")?)
            .await?;
        let legend = target["legendFormat"].as_str().unwrap_or_default();
        for (label, _) in legend.split("{{").filter_map(|it| it.split_once("}}")) {
            ensure!(
                samples[0]["metric"][label].is_string(),
                "{target}: {samples:?}"
            );
        }
    }
    let query = |title: &str| {
        let panel = panels.iter().find(|it| it["title"] == title);
        panel
            .and_then(|it| it["targets"][0]["expr"].as_str())
            .context("no such panel")
    };
    let leader = cluster.leader().await?;
    let samples = prometheus.wait_samples(query("Leader")?).await?;
    ensure!(
        samples.len() == 1 && samples[0]["metric"]["name"] == *cluster.agents[leader].name,
        "{samples:?}"
    );
    for (title, function, value) in [
        ("Roles", "max", "4"),
        ("Roles", "min", "3"),
        ("Synchronous standbys", "max", "1"),
        ("Failover candidates", "max", "1"),
        ("Spare store members", "max", "0"),
        ("Replay lag", "count", "1"),
    ] {
        prometheus
            .wait_value(&format!("{function}({} >= 0)", query(title)?), value)
            .await?;
    }
    Ok(())
}

/// `promtool check metrics` exits with 3 for naming complaints and with 1 for parse errors.
async fn promtool_understands(cluster: &TestCluster, member: usize) -> Result<()> {
    let agent = &cluster.agents[member];
    let metrics = http::request(agent.rest_port, "GET", "/metrics", None, TEST_TIMEOUT).await?;
    let file = agent.dir.join("metrics");
    std::fs::write(&file, metrics.body)?;
    let mut promtool = cluster.scratch().command("sh");
    promtool
        .args(["-c", "promtool check metrics < \"$0\""])
        .arg(&file);
    let output = output(promtool, TEST_TIMEOUT).await?;
    let printed = String::from_utf8_lossy(&output.stderr);
    let code = output.status.code();
    let mut lines = printed.lines();
    ensure!(
        // Complaints may concern only Patroni's metric names.
        matches!(code, Some(0 | 3)) && lines.all(|line| line.starts_with("patroni_")),
        "promtool ended with {code:?} for {}: {printed}",
        agent.name
    );
    Ok(())
}

struct Prometheus {
    port: u16,
    _process: Client,
}

impl Prometheus {
    fn start(cluster: &TestCluster, router: &Router) -> Result<Self> {
        let scratch = cluster.scratch();
        Sample::read("prometheus-rules.yml")?.write(scratch)?;
        let target = |member: usize| format!("127.0.0.1:{}", cluster.agents[member].rest_port);
        let config = Sample::read("prometheus.yml")?
            .with("10.0.0.11:8008", &target(0))?
            .with("10.0.0.12:8008", &target(1))?
            .with(", '10.0.0.13:8008'", "")?
            .with("scheme: https", "")?
            .with("tls_config: {ca_file: all.pem}", "")?
            .with("# - job_name", "- job_name")?
            .with("#   static_configs", "  static_configs")?
            .with("#   - targets", "  - targets")?
            .with(
                "10.0.0.21:8009', '10.0.0.22:8009",
                &format!("127.0.0.1:{}", router.http_port),
            )?
            .with("interval: 15s", "interval: 1s")?
            .with("timeout: 5s", "timeout: 1s")?
            .write(scratch)?;
        let port = ports::free()?;
        let mut command = scratch.command("prometheus");
        command
            .arg(format!("--config.file={}", config.display()))
            .arg(format!(
                "--storage.tsdb.path={}",
                scratch.path().join("prometheus").display()
            ))
            .arg(format!("--web.listen-address=127.0.0.1:{port}"));
        Ok(Self {
            port,
            _process: Client::start(scratch, "prometheus", command)?,
        })
    }

    async fn get(&self, path: &str) -> Result<Value> {
        let answer = http::request(self.port, "GET", path, None, TEST_TIMEOUT).await?;
        ensure!(answer.status == 200, "{path}: {answer:?}");
        Ok(answer.json()?["data"].take())
    }

    async fn query(&self, query: &str) -> Result<Vec<Value>> {
        let encoded: String = query.bytes().map(|it| format!("%{it:02X}")).collect();
        let answer = self.get(&format!("/api/v1/query?query={encoded}")).await?;
        answer["result"].as_array().cloned().context("no result")
    }

    async fn wait_samples(&self, query: &str) -> Result<Vec<Value>> {
        wait_until(query, TEST_TIMEOUT, async || {
            let samples = self.query(query).await?;
            ensure!(!samples.is_empty(), "no sample");
            Ok(samples)
        })
        .await
    }

    /// Waits until a query has one result with this value.
    async fn wait_value(&self, query: &str, expected: &str) -> Result<()> {
        wait_until(query, TEST_TIMEOUT, async || {
            let results = self.query(query).await?;
            ensure!(
                results.len() == 1 && results[0]["value"][1] == expected,
                "not {expected}: {results:?}"
            );
            Ok(())
        })
        .await
    }

    /// Waits until all rules are healthy and exactly these alerts are pending or firing.
    async fn wait_alerts(&self, expected: &[&str]) -> Result<()> {
        wait_until("alerts", ALERT_TIMEOUT, async || {
            let answer = self.get("/api/v1/rules").await?;
            let rules = answer["groups"][0]["rules"]
                .as_array()
                .context("no rules")?;
            ensure!(!rules.is_empty(), "{answer}");
            ensure!(rules.iter().all(|rule| rule["health"] == "ok"), "{answer}");
            let active = rules.iter().filter(|rule| rule["state"] != "inactive");
            let names: Vec<&Value> = active.map(|rule| &rule["name"]).collect();
            ensure!(names == expected, "{names:?}, not {expected:?}");
            Ok(())
        })
        .await
    }
}
