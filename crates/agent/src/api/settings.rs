//! Access rules and response headers from the `restapi` section.

use primacy_config::local::{RestApi, ServerTokens};
use primacy_model::PATRONI_VERSION;
use primacy_net::{HeaderName, HeaderValue, header};

use super::access::Access;

/// The current settings. A reload replaces them as a whole.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    pub(crate) access: Access,
    /// The `Server` header.
    pub(crate) server: Option<HeaderValue>,
    /// Added to JSON and text responses, in the configured order.
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    /// Maximum size of a request's body in bytes.
    pub(crate) body_limit: usize,
}

impl Settings {
    /// Builds the settings, and resolves the host names of the allowlist.
    pub(crate) async fn new(section: &RestApi) -> Self {
        Settings {
            access: Access::new(section).await,
            server: HeaderValue::from_str(&server_token(section.server_tokens)).ok(),
            headers: headers(section),
            body_limit: section.max_request_body_size,
        }
    }
}

/// Headers that delimit a response. A configured duplicate would corrupt it.
const FRAMING: [HeaderName; 2] = [header::CONTENT_LENGTH, header::TRANSFER_ENCODING];

fn server_token(tokens: ServerTokens) -> String {
    match tokens {
        ServerTokens::Minimal => format!("Patroni/{PATRONI_VERSION}"),
        ServerTokens::ProductOnly => "Patroni".into(),
        ServerTokens::Original => concat!("Primacy/", env!("CARGO_PKG_VERSION")).into(),
    }
}

fn headers(section: &RestApi) -> Vec<(HeaderName, HeaderValue)> {
    let mut merged = section.http_extra_headers.clone();
    if section.certfile.is_some() {
        merged.extend(section.https_extra_headers.clone());
    }
    let usable = |(name, value): (&String, &String)| {
        let header = HeaderName::try_from(name.as_str())
            .ok()
            .filter(|name| !FRAMING.contains(name))
            .zip(HeaderValue::from_str(value).ok());
        if header.is_none() {
            tracing::warn!(
                "restapi: the extra header {name:?} cannot be sent: not a valid name or value, or the server's own"
            );
        }
        header
    };
    merged.iter().filter_map(usable).collect()
}
