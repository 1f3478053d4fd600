//! The control plane of Kubernetes with a real etcd, without nodes: a test creates the pods as objects, and runs their agents.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use primacy_net::{
    Bytes, ClientOptions, HeaderMap, HeaderValue, HttpClient, Method, Roots, TlsClientOptions,
};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::certificates::Certificates;
use crate::daemon::Daemon;
use crate::etcd::EtcdCluster;
use crate::network::free_port;
use crate::scratch::Scratch;
use crate::wait::wait_until;

/// Where `scripts/program.sh` puts the programs.
const PROGRAMS: &str = "/var/tmp/primacy-test-kubernetes-server/usr/bin";

/// Maximum time for the API server to start on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(90);

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The administrator's token.
const ADMINISTRATOR: &str = "administrator";

/// A token of the service account `agent` that stays valid if etcd loses its data.
pub(crate) const AGENT: &str = "agent";

/// The agents' permissions.
const ROLE: &str = include_str!("../../../packaging/kubernetes/role.yaml");

/// A control plane. Dropping it removes its processes and data.
#[derive(Debug)]
pub struct KubernetesCluster {
    scratch: Scratch,
    certificates: Certificates,
    etcd: EtcdCluster,
    host: Ipv4Addr,
    port: u16,
    api_server: Daemon,
    controllers: Daemon,
}

impl KubernetesCluster {
    /// Starts the control plane, with a service account `agent` in the namespace `default`.
    pub async fn start() -> Result<Self> {
        Self::start_on(EtcdCluster::start(1).await?, Ipv4Addr::LOCALHOST).await
    }

    /// Starts the control plane on this etcd. The API server listens at `host`, an address of the test's own machine.
    pub async fn start_on(etcd: EtcdCluster, host: Ipv4Addr) -> Result<Self> {
        ensure!(
            Path::new(PROGRAMS).exists(),
            "there is no Kubernetes in {PROGRAMS}: install micromamba, and run scripts/program.sh kube-apiserver"
        );
        let scratch = Scratch::new()?;
        let cluster = KubernetesCluster {
            certificates: Certificates::issue_for(&scratch, &[host])?,
            etcd,
            host,
            port: free_port(&None)?,
            api_server: Daemon::default(),
            controllers: Daemon::default(),
            scratch,
        };
        let tokens = format!(
            "{ADMINISTRATOR},administrator,1,system:masters\n{AGENT},system:serviceaccount:default:agent,2\n"
        );
        cluster.write("tokens.csv", &tokens)?;
        cluster.start_api_server()?;
        cluster.wait_healthy().await?;
        cluster.authorize_agents().await?;
        Ok(cluster)
    }

    /// Creates the service account `agent` with its role.
    pub(crate) async fn authorize_agents(&self) -> Result<()> {
        self.create("serviceaccounts", &json!({"metadata": {"name": "agent"}}))
            .await?;
        self.apply(ROLE, false).await?;
        let binding = json!({
            "metadata": {"name": "agent"},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "primacy"},
            "subjects": [{"kind": "ServiceAccount", "name": "agent", "namespace": "default"}],
        });
        self.create("rolebindings", &binding).await.map(drop)
    }

    /// Starts the API server if it does not run.
    pub fn start_api_server(&self) -> Result<()> {
        let file = |name: &str| self.certificates.file(name);
        let arguments = [
            ("etcd-servers", self.etcd.endpoints().join(",")),
            ("bind-address", self.host.to_string()),
            ("secure-port", self.port.to_string()),
            // No agent connects to it. Loopback addresses are not allowed.
            ("advertise-address", "192.0.2.1".into()),
            ("tls-cert-file", file("member.pem")),
            ("tls-private-key-file", file("member-key.pem")),
            ("token-auth-file", self.file("tokens.csv")),
            ("authorization-mode", "RBAC".into()),
            ("service-account-issuer", "test".into()),
            ("service-account-key-file", file("member.pem")),
            ("service-account-signing-key-file", file("member-key.pem")),
            ("service-cluster-ip-range", "10.96.0.0/16".into()),
            // Pods are created without a service account.
            ("disable-admission-plugins", "ServiceAccount".into()),
        ];
        let log = self.scratch.path().join("api-server.log");
        self.api_server.start(&log, || {
            let mut command = self.scratch.command(format!("{PROGRAMS}/kube-apiserver"));
            command.args(arguments.map(|(name, value)| format!("--{name}={value}")));
            command
        })
    }

    /// Starts the controllers that remove Endpoints without a Service, and create the pods of StatefulSets.
    pub fn start_controllers(&self) -> Result<()> {
        let kubeconfig = self.kubeconfig("administrator", ADMINISTRATOR)?;
        let log = self.scratch.path().join("controllers.log");
        self.controllers.start(&log, || {
            let mut command = self
                .scratch
                .command(format!("{PROGRAMS}/kube-controller-manager"));
            command.args([
                "--kubeconfig",
                &kubeconfig,
                "--leader-elect=false",
                "--secure-port=0",
            ]);
            command.args(["--controllers=endpoints-controller,statefulset-controller"]);
            command
        })
    }

    /// Waits until the API server responds and its own roles exist.
    pub async fn wait_healthy(&self) -> Result<()> {
        wait_until("the API server", TEST_TIMEOUT, async || {
            let (status, answer) = self.send(Method::GET, "/readyz", "", Bytes::new()).await?;
            ensure!(status == 200, "{status}: {answer}");
            let path = "/api/v1/namespaces/default";
            let (status, answer) = self.send(Method::GET, path, "", Bytes::new()).await?;
            ensure!(status == 200, "{status}: {answer}");
            Ok(())
        })
        .await
    }

    /// Kills the API server. Nothing happens if it does not run.
    pub fn kill_api_server(&self) -> Result<()> {
        self.api_server.kill()
    }

    /// Sends SIGSTOP to the API server. Its connections stay open.
    pub fn freeze_api_server(&self) {
        self.api_server.signal(Signal::SIGSTOP);
    }

    pub fn thaw_api_server(&self) {
        self.api_server.signal(Signal::SIGCONT);
    }

    /// Sends SIGSTOP to etcd, which leaves the API server with only its cache.
    pub fn freeze_etcd(&self) {
        self.etcd.freeze_member(0);
    }

    pub fn thaw_etcd(&self) {
        self.etcd.thaw_member(0);
    }

    /// The etcd in which the API server keeps its objects.
    pub fn etcd(&self) -> &EtcdCluster {
        &self.etcd
    }

    /// The processes of the API server and etcd.
    pub fn pids(&self) -> Vec<Pid> {
        let pids = [self.api_server.pid(), self.etcd.pid(0)];
        pids.into_iter().flatten().collect()
    }

    /// `HOST:PORT` of the API server.
    pub fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    pub fn ports(&self) -> Vec<u16> {
        let mut ports = self.etcd.ports();
        ports.push(self.port);
        ports
    }

    /// Returns a new token of the service account `agent`, which is valid as long as the pod exists, if one is given.
    pub async fn token(&self, pod: Option<&str>) -> Result<String> {
        let mut spec = json!({"expirationSeconds": 7200});
        if let Some(pod) = pod {
            spec["boundObjectRef"] = json!({"apiVersion": "v1", "kind": "Pod", "name": pod});
        }
        let request =
            json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
        let answer = self.create("serviceaccounts/agent/token", &request).await?;
        let token = answer["status"]["token"].as_str();
        Ok(token.context("no token")?.to_owned())
    }

    /// Writes a kubeconfig file for a user with this token, and returns its path.
    pub fn kubeconfig(&self, name: &str, token: &str) -> Result<String> {
        self.kubeconfig_for(name, token, &self.address())
    }

    /// Like [`Self::kubeconfig`], with another address for the API server.
    pub fn kubeconfig_for(&self, name: &str, token: &str, address: &str) -> Result<String> {
        let config = json!({
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "clusters": [{"name": "test", "cluster": {
                "server": format!("https://{address}"),
                "certificate-authority": self.certificates.file("ca.pem"),
            }}],
            "users": [{"name": "test", "user": {"token": token}}],
        });
        self.write(&format!("{name}.kubeconfig"), &config.to_string())
    }

    /// Returns the path of the CA certificate.
    pub fn authority(&self) -> String {
        self.certificates.file("ca.pem")
    }

    /// Creates a pod that runs, as far as the API server knows.
    pub async fn create_pod(&self, name: &str, scope: &str, ip: &str) -> Result<()> {
        let pod = json!({
            "metadata": {"name": name, "labels": {"application": "patroni", "cluster-name": scope}},
            "spec": {"serviceAccountName": "agent", "containers": [{"name": "postgres", "image": "postgres"}]},
        });
        self.create("pods", &pod).await?;
        let status = json!({"status": {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}]}});
        self.patch(&format!("pods/{name}/status"), &status)
            .await
            .map(drop)
    }

    /// Creates an object in the namespace `default`.
    pub async fn create(&self, resource: &str, object: &Value) -> Result<Value> {
        let body = Bytes::from(object.to_string());
        self.success(Method::POST, resource, "application/json", body)
            .await
    }

    /// Changes an object in the namespace `default`.
    pub async fn patch(&self, path: &str, patch: &Value) -> Result<Value> {
        let kind = "application/strategic-merge-patch+json";
        self.success(Method::PATCH, path, kind, Bytes::from(patch.to_string()))
            .await
    }

    /// Deletes an object in the namespace `default` at once.
    pub async fn delete(&self, path: &str) -> Result<()> {
        let path = format!("{path}?gracePeriodSeconds=0");
        self.success(Method::DELETE, &path, "", Bytes::new())
            .await
            .map(drop)
    }

    /// Reads an object, or lists objects, in the namespace `default`.
    pub async fn get(&self, path: &str) -> Result<Value> {
        self.success(Method::GET, path, "", Bytes::new()).await
    }

    /// Applies a manifest with one or more documents, as `kubectl apply --server-side` does.
    pub async fn apply(&self, manifest: &str, dry_run: bool) -> Result<()> {
        let dry_run = if dry_run { "&dryRun=All" } else { "" };
        for document in manifest.split("\n---\n") {
            let field = |name: &str| {
                let mut lines = document.lines().map(str::trim_start);
                lines.find_map(|line| line.strip_prefix(name).map(str::trim))
            };
            let Some(kind) = field("kind:") else {
                continue;
            };
            let name = field("name:").context("a document without a name")?;
            let path = format!("{}s/{name}?fieldManager=test{dry_run}", kind.to_lowercase());
            let body = Bytes::from(document.to_owned());
            self.success(Method::PATCH, &path, "application/apply-patch+yaml", body)
                .await?;
        }
        Ok(())
    }

    async fn success(&self, method: Method, path: &str, kind: &str, body: Bytes) -> Result<Value> {
        let group = match path.split(['/', '?']).next() {
            Some("roles" | "rolebindings") => "apis/rbac.authorization.k8s.io/v1",
            Some("statefulsets" | "deployments") => "apis/apps/v1",
            Some("poddisruptionbudgets") => "apis/policy/v1",
            _ => "api/v1",
        };
        let url = format!("/{group}/namespaces/default/{path}");
        let (status, answer) = self.send(method, &url, kind, body).await?;
        ensure!((200..300).contains(&status), "{path}: {status}: {answer}");
        Ok(answer)
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        kind: &str,
        body: Bytes,
    ) -> Result<(u16, Value)> {
        let http = HttpClient::new(ClientOptions {
            tls: TlsClientOptions {
                roots: Roots::File(self.authority().into()),
                ..TlsClientOptions::default()
            },
            ..ClientOptions::default()
        });
        let mut headers = HeaderMap::new();
        let token = HeaderValue::try_from(format!("Bearer {ADMINISTRATOR}"))?;
        headers.insert("authorization", token);
        headers.insert("content-type", HeaderValue::try_from(kind)?);
        let url = format!("https://{}{path}", self.address());
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let answer = http.request(method, &url, headers, body, deadline).await?;
        let body = serde_json::from_slice(&answer.body);
        let text = || String::from_utf8_lossy(&answer.body).into();
        Ok((answer.status.as_u16(), body.unwrap_or_else(|_| text())))
    }

    fn file(&self, name: &str) -> String {
        self.scratch.path().join(name).display().to_string()
    }

    fn write(&self, name: &str, text: &str) -> Result<String> {
        let path = self.scratch.path().join(name);
        self.scratch.account().write(&path, text)?;
        Ok(path.display().to_string())
    }
}
