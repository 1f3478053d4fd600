//! The API server's address and credentials, from the pod's service account or a kubeconfig file.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use primacy_config::yaml;
use primacy_net::{HeaderValue, TlsClientOptions, Verify};
use serde_json::Value;
use tokio::time::Instant;

use super::KubernetesError;

/// Where the kubelet puts the service account's files.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Time between two readings of a token file. The kubelet renews a token long before it expires.
const TOKEN_MAX_AGE: Duration = Duration::from_secs(60);

/// The source of the API server's address and credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// The service account of the pod.
    ServiceAccount {
        /// `https://HOST:PORT`.
        server: String,
        /// The directory with the files `token` and `ca.crt`.
        directory: PathBuf,
    },
    /// A file as `kubectl` uses it.
    Kubeconfig {
        path: PathBuf,
        /// The context to use; the file's current one if absent.
        context: Option<String>,
    },
}

/// The address and credentials loaded from an [`Access`].
pub(super) struct Login {
    pub(super) server: String,
    pub(super) tls: TlsClientOptions,
    authorization: Authorization,
    /// Certificates and keys that the kubeconfig file contains. They exist as long as they are open.
    _files: Vec<File>,
}

enum Authorization {
    None,
    Fixed(HeaderValue),
    TokenFile {
        path: PathBuf,
        last: Mutex<Option<(HeaderValue, Instant)>>,
    },
}

impl Access {
    /// Returns the service account's access within a pod, and the kubeconfig file's elsewhere.
    pub fn from_environment(context: Option<String>) -> Access {
        let variable = |name| std::env::var(name).ok().filter(|text| !text.is_empty());
        let directory = PathBuf::from(SERVICE_ACCOUNT);
        if let (Some(host), Some(port)) = (
            variable("KUBERNETES_SERVICE_HOST"),
            variable("KUBERNETES_SERVICE_PORT"),
        ) && directory.join("token").exists()
        {
            let host = match host.contains(':') {
                true => format!("[{host}]"),
                false => host,
            };
            return Access::ServiceAccount {
                server: format!("https://{host}:{port}"),
                directory,
            };
        }
        let path = variable("KUBECONFIG").map_or_else(
            || Path::new(&variable("HOME").unwrap_or_default()).join(".kube/config"),
            PathBuf::from,
        );
        Access::Kubeconfig { path, context }
    }

    /// Reads the files. `cacert` overrides the service account's CA.
    pub(super) fn log_in(&self, cacert: Option<&Path>) -> Result<Login, KubernetesError> {
        match self {
            Access::ServiceAccount { server, directory } => {
                let authority = cacert.map_or_else(|| directory.join("ca.crt"), Path::to_owned);
                Ok(Login {
                    server: server.clone(),
                    tls: TlsClientOptions::of_files(Some(authority), None, None, Verify::Full),
                    authorization: Authorization::file(directory.join("token")),
                    _files: Vec::new(),
                })
            }
            Access::Kubeconfig { path, context } => {
                let text = std::fs::read_to_string(path).map_err(|error| {
                    KubernetesError::NoAccess(path.display().to_string(), error.to_string())
                })?;
                from_kubeconfig(path, &text, context.as_deref()).map_err(|reason| {
                    KubernetesError::Kubeconfig(path.display().to_string(), reason)
                })
            }
        }
    }
}

fn from_kubeconfig(path: &Path, text: &str, context: Option<&str>) -> Result<Login, String> {
    let config =
        yaml::parse(&path.display().to_string(), text).map_err(|error| error.to_string())?;
    let named = |kind: &str, name: &str| {
        let entries = config[format!("{kind}s")].as_array().into_iter().flatten();
        let mut entries = entries.filter(|entry| entry["name"] == name);
        let found = entries.next().map(|entry| entry[kind].clone());
        found.ok_or_else(|| format!("it has no {kind} {name}"))
    };
    let context = context.or(config["current-context"].as_str());
    let context = named("context", context.ok_or("it has no current-context")?)
        .map_err(|reason| format!("{reason}: name another one as kubernetes.context"))?;
    let name = |key: &str| context[key].as_str().unwrap_or_default();
    let (cluster, user) = (
        named("cluster", name("cluster"))?,
        named("user", name("user"))?,
    );
    let server = cluster["server"]
        .as_str()
        .ok_or("the cluster has no server")?;

    let mut files = Vec::new();
    let directory = path.parent().unwrap_or(Path::new(""));
    let mut file = |section: &Value, key: &str| -> Result<Option<PathBuf>, String> {
        if let Some(data) = section[format!("{key}-data")].as_str() {
            let content = STANDARD.decode(data.trim());
            let content = content.map_err(|_| format!("{key}-data is not base64"))?;
            let file = in_memory(&content).map_err(|error| format!("{key}-data: {error}"))?;
            let path = format!("/proc/self/fd/{}", file.as_raw_fd());
            files.push(file);
            return Ok(Some(path.into()));
        }
        Ok(section[key].as_str().map(|name| directory.join(name)))
    };
    let authority = file(&cluster, "certificate-authority")?;
    let (cert, key) = (
        file(&user, "client-certificate")?,
        file(&user, "client-key")?,
    );

    let authorization = if let Some(token) = user["token"].as_str() {
        Authorization::Fixed(header(&format!("Bearer {}", token.trim()))?)
    } else if let Some(name) = user["tokenFile"].as_str() {
        Authorization::file(directory.join(name))
    } else if let (Some(name), Some(password)) =
        (user["username"].as_str(), user["password"].as_str())
    {
        let credentials = STANDARD.encode(format!("{name}:{password}"));
        Authorization::Fixed(header(&format!("Basic {credentials}"))?)
    } else if cert.is_none() && (user["exec"].is_object() || user["auth-provider"].is_object()) {
        return Err("its user logs in with another program, which is not supported: use a token or a certificate".into());
    } else {
        Authorization::None
    };
    let verify = match cluster["insecure-skip-tls-verify"].as_bool() {
        Some(true) => Verify::None,
        _ => Verify::Full,
    };
    Ok(Login {
        server: server.trim_end_matches('/').to_owned(),
        tls: TlsClientOptions::of_files(authority, cert, key, verify),
        authorization,
        _files: files,
    })
}

/// Returns an in-memory file that other users cannot open.
fn in_memory(content: &[u8]) -> std::io::Result<File> {
    let file = rustix::fs::memfd_create("kubeconfig", rustix::fs::MemfdFlags::CLOEXEC)?;
    let mut file = File::from(file);
    file.write_all(content)?;
    Ok(file)
}

fn header(text: &str) -> Result<HeaderValue, String> {
    let mut value =
        HeaderValue::try_from(text).map_err(|_| "its user's credentials contain a line break")?;
    value.set_sensitive(true);
    Ok(value)
}

impl Login {
    /// Returns the value of the header `Authorization`.
    pub(super) async fn authorization(&self) -> Option<HeaderValue> {
        match &self.authorization {
            Authorization::None => None,
            Authorization::Fixed(value) => Some(value.clone()),
            Authorization::TokenFile { path, last } => {
                let known = last.lock().clone();
                if let Some((value, read)) = &known
                    && read.elapsed() < TOKEN_MAX_AGE
                {
                    return Some(value.clone());
                }
                let token = tokio::fs::read_to_string(path).await;
                let token = token.map_err(|error| error.to_string());
                let value = token.and_then(|token| header(&format!("Bearer {}", token.trim())));
                match value {
                    Ok(value) => {
                        let now = Some((value.clone(), Instant::now()));
                        *last.lock() = now;
                        Some(value)
                    }
                    Err(reason) => {
                        tracing::warn!("cannot read the token {}: {reason}", path.display());
                        known.map(|(value, _)| value)
                    }
                }
            }
        }
    }

    /// Reads a token file again at the next request. Returns false if there is none.
    pub(super) fn renew_token(&self) -> bool {
        let Authorization::TokenFile { last, .. } = &self.authorization else {
            return false;
        };
        last.lock().take();
        true
    }
}

impl Authorization {
    fn file(path: PathBuf) -> Self {
        Authorization::TokenFile {
            path,
            last: Mutex::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use primacy_net::Roots;

    use super::*;

    const KUBECONFIG: &str = "
current-context: one
contexts:
- {name: one, context: {cluster: c, user: by-token}}
- {name: two, context: {cluster: c, user: by-certificate}}
- {name: three, context: {cluster: c, user: by-program}}
clusters:
- {name: c, cluster: {server: 'https://api:6443/', certificate-authority-data: Q0E=}}
users:
- {name: by-token, user: {token: secret}}
- {name: by-certificate, user: {client-certificate: cert.pem, client-key-data: S0VZ}}
- {name: by-program, user: {exec: {command: aws}}}
";

    #[tokio::test]
    async fn kubeconfig_contexts() {
        let read =
            |context| from_kubeconfig(Path::new("/home/me/.kube/config"), KUBECONFIG, context);
        let login = read(None).unwrap();
        assert_eq!(login.server, "https://api:6443");
        assert_eq!(login.authorization().await.unwrap(), "Bearer secret");
        let Roots::File(authority) = &login.tls.roots else {
            panic!("{:?}", login.tls);
        };
        assert_eq!(std::fs::read(authority).unwrap(), b"CA");

        let login = read(Some("two")).unwrap();
        let certificate = login.tls.certificate.as_ref().unwrap();
        assert_eq!(certificate.cert, Path::new("/home/me/.kube/cert.pem"));
        assert_eq!(std::fs::read(&certificate.key).unwrap(), b"KEY");
        assert!(login.authorization().await.is_none());

        for (context, reason) in [("three", "another program"), ("four", "no context four")] {
            let error = read(Some(context)).err().unwrap();
            assert!(error.contains(reason), "{error}");
        }
    }
}
