//! Decides who may use the console.
//!
//! Any web site can make an operator's browser send requests to the loopback. `Host` stops a site whose name resolves to this host,
//! `Origin` stops its forms, and the cookie or the login stops the other users of the host.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::header::{self, HeaderName, HeaderValue};
use axum::http::uri::Authority;
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Redirect, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use primacy_config::{ConsoleConfig, Secret};
use subtle::ConstantTimeEq as _;

use super::{App, pages};
use crate::Failure;
use crate::error::refuse;

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
/// With `no-referrer`, a form would have the origin `null`.
const HEADERS: [(&str, &str); 5] = [
    ("content-security-policy", POLICY),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("cache-control", "no-store"),
];

pub(super) struct Access {
    login: Login,
    /// The scheme that browsers use.
    scheme: &'static str,
    /// `console.url`.
    url: Option<Uri>,
}

enum Login {
    /// The printed token yields the cookie.
    Token {
        token: String,
        cookie: String,
    },
    Password(String, Secret),
}

/// The sender of a request, for the log.
#[derive(Clone)]
pub(super) struct Viewer(pub(super) String);

impl Access {
    /// Refuses a configuration with which other hosts could read the traffic, or use the console without a login.
    pub(super) fn new(config: &ConsoleConfig, address: SocketAddr) -> Result<Self, Failure> {
        let is_encrypted = config.certfile.is_some() || config.proxy_tls;
        if !address.ip().is_loopback() {
            if config.authentication.is_none() {
                refuse!(
                    "other hosts can reach {address}, so the console needs a login: set console.authentication.username and password"
                );
            }
            if !is_encrypted {
                refuse!(
                    "other hosts can reach {address}, so the console needs TLS: set console.certfile, or console.proxy_tls if a proxy provides it"
                );
            }
        }
        let url = match config.url.as_deref().map(str::parse::<Uri>) {
            None => None,
            Some(Ok(url)) if matches!(url.scheme_str(), Some("http" | "https")) => Some(url),
            Some(_) => refuse!("console.url is no address such as https://db.example.com/console/"),
        };
        let random = || format!("{:032x}", rand::random::<u128>());
        Ok(Access {
            login: match config.authentication.clone() {
                Some((user, password)) => Login::Password(user, password),
                None => Login::Token {
                    token: random(),
                    cookie: random(),
                },
            },
            scheme: if is_encrypted { "https" } else { "http" },
            url,
        })
    }

    /// Takes new settings. The printed token stays valid until there is a login.
    pub(super) fn replace(&mut self, mut new: Access) {
        if matches!(new.login, Login::Token { .. }) {
            std::mem::swap(&mut new.login, &mut self.login);
        }
        *self = new;
    }

    /// Returns the address for the operator to open.
    pub(super) fn first_url(&self, address: SocketAddr) -> String {
        let url = match &self.url {
            Some(url) => format!("{}/", url.to_string().trim_end_matches('/')),
            None => format!("{}://{address}/", self.scheme),
        };
        match &self.login {
            Login::Token { token, .. } => format!("{url}?token={token}"),
            Login::Password(..) => url,
        }
    }

    /// No other site can own an IP address or `localhost`. The port is free, because a tunnel changes it.
    fn is_own_host(&self, host: &str) -> bool {
        let public = self.url.as_ref().and_then(Uri::host);
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || ["localhost"]
                .into_iter()
                .chain(public)
                .any(|it| it.eq_ignore_ascii_case(host))
    }

    fn is_own_origin(&self, origin: &str, host: &Authority) -> bool {
        let parts = |url: &Uri| {
            let usual = if url.scheme_str()? == "https" {
                443
            } else {
                80
            };
            Some((
                usual,
                url.host()?.to_lowercase(),
                url.port_u16().unwrap_or(usual),
            ))
        };
        let parse = |text: &str| parts(&text.parse().ok()?);
        let own = [
            parse(&format!("{}://{host}", self.scheme)),
            self.url.as_ref().and_then(parts),
        ];
        parse(origin).is_some_and(|origin| own.contains(&Some(origin)))
    }
}

pub(super) async fn guard(
    State(app): State<Arc<App>>,
    ConnectInfo(client): ConnectInfo<SocketAddr>,
    mut request: Request,
    next: Next,
) -> Response {
    let mut response = match admit(&app, &request, client.ip()) {
        Ok(viewer) => {
            request.extensions_mut().insert(viewer);
            next.run(request).await
        }
        Err(response) => *response,
    };
    for (name, value) in HEADERS {
        let (name, value) = (
            HeaderName::from_static(name),
            HeaderValue::from_static(value),
        );
        response.headers_mut().insert(name, value);
    }
    response
}

/// Returns the sender, or the response for a request that goes no further.
fn admit(app: &App, request: &Request, client: IpAddr) -> Result<Viewer, Box<Response>> {
    let access = app.access.read();
    let value = |name: HeaderName| Some(request.headers().get(name)?.to_str().unwrap_or_default());
    let forbidden = |text| Box::new((StatusCode::FORBIDDEN, text).into_response());
    let host = value(header::HOST).and_then(|it| it.parse::<Authority>().ok());
    let Some(host) = host.filter(|it| access.is_own_host(it.host())) else {
        return Err(forbidden(
            "The console does not know this host name. Set console.url to the address that you use.\n",
        ));
    };
    let is_own_origin = match value(header::ORIGIN) {
        Some(origin) => access.is_own_origin(origin, &host),
        None => [Method::GET, Method::HEAD].contains(request.method()),
    };
    if !is_own_origin {
        return Err(forbidden(
            "The request comes from another site. Behind a proxy, set console.url to the address that you use.\n",
        ));
    }
    let is_same = |given: &[u8], secret: &str| bool::from(given.ct_eq(secret.as_bytes()));
    match &access.login {
        Login::Password(user, password) => {
            let given = value(header::AUTHORIZATION).and_then(|it| it.strip_prefix("Basic "));
            let given = given.map(|it| BASE64_STANDARD.decode(it).unwrap_or_default());
            match given.map(|it| is_same(&it, &format!("{user}:{}", password.expose()))) {
                Some(true) => return Ok(Viewer(format!("{user} at {client}"))),
                Some(false) => app.log(&format!("a login from {client} has failed")),
                None => {}
            }
            let challenge = [(
                header::WWW_AUTHENTICATE,
                r#"Basic realm="Primacy", charset="UTF-8""#,
            )];
            let text = "The console needs the login of console.authentication.\n";
            Err(Box::new(
                (StatusCode::UNAUTHORIZED, challenge, text).into_response(),
            ))
        }
        Login::Token { token, cookie } => {
            // Browsers share cookies among the ports of a host.
            let name = format!("primacy-console-{}", host.port_u16().unwrap_or_default());
            let given = request
                .uri()
                .query()
                .and_then(|it| it.strip_prefix("token="));
            if request.uri().path() == "/" && given.is_some_and(|it| is_same(it.as_bytes(), token))
            {
                let secure = if access.scheme == "https" {
                    "; Secure"
                } else {
                    ""
                };
                let set = format!("{name}={cookie}; HttpOnly; SameSite=Strict{secure}");
                return Err(Box::new(
                    ([(header::SET_COOKIE, set)], Redirect::to("./")).into_response(),
                ));
            }
            let cookies = value(header::COOKIE).unwrap_or_default().split(';');
            let mut cookies = cookies.filter_map(|it| it.trim().split_once('='));
            match cookies.any(|(key, value)| key == name && is_same(value.as_bytes(), cookie)) {
                true => Ok(Viewer(format!("the holder of the token at {client}"))),
                false => Err(Box::new(
                    (StatusCode::UNAUTHORIZED, pages::without_cookie()).into_response(),
                )),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn access(address: &str, section: &Value) -> Result<Access, Failure> {
        let config = ConsoleConfig::from_local(json!({"console": section}).as_object().unwrap())?;
        Access::new(&config, address.parse().unwrap())
    }

    #[test]
    fn another_address_needs_a_login_and_tls() {
        let login = json!({"username": "a", "password": "b"});
        for (address, section, refusal) in [
            ("127.0.0.1:1", json!({}), None),
            ("[::1]:1", json!({}), None),
            ("0.0.0.0:1", json!({}), Some("needs a login")),
            (
                "192.0.2.1:1",
                json!({"certfile": "x"}),
                Some("needs a login"),
            ),
            (
                "[::]:1",
                json!({"authentication": login}),
                Some("needs TLS"),
            ),
            (
                "[::]:1",
                json!({"authentication": login, "proxy_tls": "false"}),
                Some("needs TLS"),
            ),
            (
                "[::]:1",
                json!({"authentication": login, "proxy_tls": true}),
                None,
            ),
            (
                "[::]:1",
                json!({"authentication": login, "certfile": "x"}),
                None,
            ),
            (
                "[::1]:1",
                json!({"authentication": {"username": "a"}}),
                Some("password"),
            ),
            (
                "[::1]:1",
                json!({"url": "db.example.com"}),
                Some("console.url"),
            ),
        ] {
            let error = access(address, &section).err().map(|it| it.to_string());
            let is_expected = match (&error, refusal) {
                (Some(error), Some(refusal)) => error.contains(refusal),
                (error, refusal) => error.is_none() && refusal.is_none(),
            };
            assert!(is_expected, "{address} {section}: {error:?}");
        }
    }

    #[test]
    fn hosts_and_origins() {
        let access = access(
            "127.0.0.1:1",
            &json!({"url": "https://DB.example.com:443/x"}),
        )
        .unwrap();
        for host in ["127.0.0.1", "[::1]", "LOCALHOST", "db.example.com"] {
            assert!(access.is_own_host(host), "{host}");
        }
        for host in [
            "example.com",
            "localhost.example.com",
            "127.0.0.1.example.com",
        ] {
            assert!(!access.is_own_host(host), "{host}");
        }
        let host = Authority::from_static("localhost:8010");
        for origin in ["http://localhost:8010", "https://db.example.com"] {
            assert!(access.is_own_origin(origin, &host), "{origin}");
        }
        for origin in ["null", "", "http://localhost:8011", "http://db.example.com"] {
            assert!(!access.is_own_origin(origin, &host), "{origin}");
        }
    }
}
