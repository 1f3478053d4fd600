use indexmap::IndexMap;

use crate::section::Section;
use crate::{ConfigError, HostPort, Map, Secret};

/// Minimum of `max_request_body_size`, as in Patroni.
const BODY_SIZE_MIN: usize = 1024;

/// The `restapi` section.
#[derive(Clone, Debug, PartialEq)]
pub struct RestApi {
    /// Where to listen; the host `*` or an empty one means all addresses.
    pub listen: HostPort,
    /// The address that other members use; the default is `listen`. Port 0 means the protocol's default port, as behind a proxy.
    pub connect_address: HostPort,
    /// Required of callers of unsafe endpoints.
    pub authentication: Option<BasicAuth>,
    /// Server certificate (PEM); set: the API speaks HTTPS.
    pub certfile: Option<String>,
    /// Key, if it is not in `certfile`.
    pub keyfile: Option<String>,
    /// Passphrase of the key.
    pub keyfile_password: Option<Secret>,
    /// CA certificate for verifying clients.
    pub cafile: Option<String>,
    /// The authority and the password that permit only the requests of a router.
    pub router_cafile: Option<String>,
    pub router_password: Option<Secret>,
    /// OpenSSL cipher list.
    pub ciphers: Option<String>,
    /// Whether callers need a certificate.
    pub verify_client: VerifyClient,
    /// Hosts, addresses and networks that may call unsafe endpoints; empty: all.
    pub allowlist: Vec<String>,
    /// Cluster members may also call unsafe endpoints.
    pub allowlist_include_members: bool,
    /// Headers added to every response.
    pub http_extra_headers: IndexMap<String, String>,
    /// Further headers when HTTPS is on.
    pub https_extra_headers: IndexMap<String, String>,
    /// The content of the `Server` header.
    pub server_tokens: ServerTokens,
    /// Connections that may wait to be accepted.
    pub request_queue_size: u32,
    /// Maximum size of a request's body in bytes.
    pub max_request_body_size: usize,
}

/// User name and password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BasicAuth {
    pub username: String,
    pub password: Secret,
}

/// `restapi.verify_client`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum VerifyClient {
    /// No certificate is asked for.
    #[default]
    None,
    /// Unsafe requests need one.
    Optional,
    /// All requests need one.
    Required,
}

/// `restapi.server_tokens`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum ServerTokens {
    /// Name and version.
    Minimal,
    /// Name only.
    ProductOnly,
    /// Primacy's own name and version.
    #[default]
    Original,
}

/// The `ctl` section.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Ctl {
    /// Credentials for the members' REST API; those of `restapi` when not configured.
    pub authentication: Option<BasicAuth>,
    /// Do not check certificates.
    pub insecure: bool,
    /// Exit code 0 of `primacy` means that the requested state holds.
    pub strict_exit_codes: bool,
    /// CA certificate for verifying members. The default is `restapi.cafile`.
    pub cacert: Option<String>,
    /// Client certificate.
    pub certfile: Option<String>,
    /// Private key of the client certificate.
    pub keyfile: Option<String>,
    /// Passphrase of the key.
    pub keyfile_password: Option<Secret>,
}

/// This message and the one for an invalid `listen` use Patroni's wording, because operators search logs for it.
const NO_LISTEN: &str =
    "Can not find \"restapi.listen\" config: set it to <host>:<port>, such as 0.0.0.0:8008";

impl RestApi {
    /// Returns whether requests with side effects need a password, a certificate, or a listed address.
    pub fn is_guarded(&self) -> bool {
        self.authentication.is_some()
            || !self.allowlist.is_empty()
            || self.allowlist_include_members
            || self.certfile.is_some() && self.verify_client != VerifyClient::None
    }

    /// Returns the URL published in the member key, such as `http://10.0.0.11:8008/patroni`.
    pub fn api_url(&self) -> String {
        let scheme = match self.certfile {
            Some(_) => "https",
            None => "http",
        };
        let address = self.connect_address.to_string();
        let address = address.strip_suffix(":0").unwrap_or(&address);
        format!("{scheme}://{address}/patroni")
    }

    pub(crate) fn parse(root: &Map) -> Result<RestApi, ConfigError> {
        let section = Section::of("restapi", root, "restapi")?
            .ok_or_else(|| ConfigError::missing("restapi", NO_LISTEN))?;
        let listen = section.required("listen", NO_LISTEN)?;
        let listen = HostPort::parse_with_port("restapi.listen", &listen).map_err(|mut error| {
 if let ConfigError::Invalid { expected, .. } = &mut error {
 *expected += &format!(". Invalid \"restapi\" config: expected <HOST>:<PORT> for \"listen\", but got \"{listen}\"");
 }
 error
 })?;
        let word = |key| Ok::<_, ConfigError>(section.text(key)?.map(|it| it.to_lowercase()));
        let connect_address = match section.text("connect_address")? {
            Some(text) => HostPort::parse("restapi.connect_address", &text, 0)?,
            None => listen.clone(),
        };
        Ok(RestApi {
            listen,
            connect_address,
            authentication: BasicAuth::parse(section, "restapi.authentication")?,
            certfile: section.text("certfile")?,
            keyfile: section.text("keyfile")?,
            keyfile_password: section.secret("keyfile_password")?,
            cafile: section.text("cafile")?,
            router_cafile: section.text("router_cafile")?,
            router_password: section.secret("router_password")?,
            ciphers: section.text("ciphers")?,
            verify_client: match word("verify_client")?.as_deref() {
                Some("optional") => VerifyClient::Optional,
                Some("required") => VerifyClient::Required,
                _ => VerifyClient::None,
            },
            allowlist: section.texts("allowlist")?.unwrap_or_default(),
            allowlist_include_members: section.bool("allowlist_include_members")?,
            http_extra_headers: section.table("http_extra_headers")?,
            https_extra_headers: section.table("https_extra_headers")?,
            server_tokens: match word("server_tokens")?.as_deref() {
                Some("minimal") => ServerTokens::Minimal,
                Some("productonly") => ServerTokens::ProductOnly,
                _ => ServerTokens::Original,
            },
            request_queue_size: section.or_default("request_queue_size", Section::count)?,
            max_request_body_size: section
                .or_default("max_request_body_size", Section::count::<usize>)?
                .max(BODY_SIZE_MIN),
        })
    }
}

impl BasicAuth {
    fn parse(section: Section<'_>, path: &str) -> Result<Option<BasicAuth>, ConfigError> {
        if !section.map().contains_key("authentication") {
            return BasicAuth::together(section);
        }
        // Reject an empty section: it would leave the API unprotected.
        let section = Section::or_empty(path, section.map(), "authentication")?;
        let hint = "Set both username and password, or leave authentication out";
        Ok(Some(BasicAuth {
            username: section.required("username", hint)?,
            password: Secret::new(section.required("password", hint)?),
        }))
    }

    /// Parses the legacy form `auth: <username>:<password>`. Ignoring it would leave the API unprotected.
    fn together(section: Section<'_>) -> Result<Option<BasicAuth>, ConfigError> {
        let Some(text) = section.text("auth")? else {
            return Ok(None);
        };
        let (username, password) = text.split_once(':').ok_or_else(|| {
            // The error omits the value, which may be the password.
            ConfigError::invalid(
                section.key("auth"),
                "text without a colon",
                "<username>:<password>",
            )
        })?;
        Ok(Some(BasicAuth {
            username: username.to_owned(),
            password: Secret::new(password),
        }))
    }
}

impl Ctl {
    /// Parses the `ctl` section, with defaults from `restapi`.
    pub(crate) fn parse(root: &Map) -> Result<Ctl, ConfigError> {
        let section = Section::or_empty("ctl", root, "ctl")?;
        let restapi = Section::or_empty("restapi", root, "restapi")?;
        let authentication = match BasicAuth::parse(section, "ctl.authentication")? {
            Some(own) => Some(own),
            None => BasicAuth::parse(restapi, "restapi.authentication")?,
        };
        let cacert = match section.text("cacert")? {
            Some(own) => Some(own),
            None => restapi.text("cafile")?,
        };
        Ok(Ctl {
            authentication,
            insecure: section.bool("insecure")?,
            strict_exit_codes: section.optional_bool("strict_exit_codes")?.unwrap_or(true),
            cacert,
            certfile: section.text("certfile")?,
            keyfile: section.text("keyfile")?,
            keyfile_password: section.secret("keyfile_password")?,
        })
    }
}
