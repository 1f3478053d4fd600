//! Certificate verification by clients and servers.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use primacy_net::{
    Bytes, ClientCertificate, ClientOptions, ClientVerification, Full, HeaderMap, HttpClient,
    HttpError, Method, Passphrase, Peer, Request, RequestBody, Response, Roots, ServerLimits,
    TlsClientOptions, TlsError, TlsServer, TlsServerOptions, Verify, serve,
};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A certificate authority in a scratch directory, and what it has signed.
struct Authority {
    directory: TempDir,
}

impl Authority {
    fn new() -> Self {
        let authority = Authority {
            directory: tempfile::tempdir().unwrap(),
        };
        authority.make("ca", &[]);
        authority
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Makes `<name>.pem` and `<name>-key.pem`, good for a subject alternative name such as `IP:127.0.0.1`.
    fn sign(&self, name: &str, alternative_name: &str) {
        let path = |name| self.path(name).to_str().unwrap().to_owned();
        let alternative_name = format!("subjectAltName={alternative_name}");
        let not_ca = "basicConstraints=critical,CA:FALSE";
        let (ca, key) = (path("ca.pem"), path("ca-key.pem"));
        self.make(
            name,
            &[
                "-CA",
                &ca,
                "-CAkey",
                &key,
                "-addext",
                &alternative_name,
                "-addext",
                not_ca,
            ],
        );
    }

    fn make(&self, name: &str, more: &[&str]) {
        let new = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2";
        let files = format!("-subj /CN={name} -keyout {name}-key.pem -out {name}.pem");
        self.openssl(&format!("{new} {files}"), more);
    }

    /// Creates a certificate from a signing request. Without extensions, it has X.509 version 1.
    fn answer(&self, name: &str, issuer: &str, days: i32, extensions: &str) {
        let new = "req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
        let files = format!("-subj /CN={name} -keyout {name}-key.pem -out request");
        self.openssl(&format!("{new} {files}"), &[]);
        let mut more = Vec::new();
        if !extensions.is_empty() {
            std::fs::write(self.path("extensions"), extensions).unwrap();
            more = vec!["-extfile", "extensions"];
        }
        let by = if issuer == name {
            format!("-key {name}-key.pem")
        } else {
            format!("-CA {issuer}.pem -CAkey {issuer}-key.pem")
        };
        // Versions of OpenSSL that have options for the dates refuse a negative duration, and create version 1 only on request.
        let help = Command::new("openssl")
            .args(["x509", "-help"])
            .output()
            .unwrap();
        let takes_dates =
            String::from_utf8_lossy(&[help.stdout, help.stderr].concat()).contains("-not_after");
        let validity = match days < 0 && takes_dates {
            true => "-not_before 20200101000000Z -not_after 20200102000000Z".into(),
            false => format!("-days {days}"),
        };
        let command = match takes_dates && extensions.is_empty() {
            true => "req -x509v1 -config /dev/null",
            false => "x509 -req",
        };
        let how = format!("{command} -in request {validity} {by} -out {name}.pem");
        self.openssl(&how, &more);
    }

    /// Runs `openssl` in the directory. `arguments` is split at spaces.
    fn openssl(&self, arguments: &str, more: &[&str]) {
        let made = Command::new("openssl")
            .args(arguments.split(' '))
            .args(more)
            .current_dir(self.directory.path())
            .output()
            .expect("openssl is installed");
        let said = String::from_utf8_lossy(&made.stderr);
        assert!(made.status.success(), "{arguments}: {said}");
    }
}

async fn who(_: Request<RequestBody>, peer: Peer) -> Response<Full<Bytes>> {
    let text = format!(
        "tls={} certificate={}",
        peer.tls,
        peer.client_certificate == primacy_net::Certified::Fully
    );
    Response::new(Full::new(text.into()))
}

fn options(authority: &Authority, name: &str) -> TlsServerOptions {
    TlsServerOptions {
        guest_ca: None,
        cert: authority.path(&format!("{name}.pem")),
        key: Some(authority.path(&format!("{name}-key.pem"))),
        passphrase: None,
        client_ca: Some(authority.path("ca.pem")),
        client_verification: ClientVerification::None,
        ciphers: None,
    }
}

async fn start(tls: TlsServer) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let stop = CancellationToken::new();
    tokio::spawn(serve(
        listener,
        Some(tls),
        ServerLimits::default(),
        who,
        stop,
    ));
    address
}

fn client(tls: TlsClientOptions) -> HttpClient {
    HttpClient::new(ClientOptions {
        tls,
        ..ClientOptions::default()
    })
}

async fn ask(tls: TlsClientOptions, address: SocketAddr) -> Result<String, HttpError> {
    ask_by(&client(tls), address).await
}

async fn ask_by(client: &HttpClient, address: SocketAddr) -> Result<String, HttpError> {
    let (url, deadline) = (
        format!("https://{address}/"),
        Instant::now() + Duration::from_secs(20),
    );
    let answer = client
        .request(Method::POST, &url, HeaderMap::new(), "x".into(), deadline)
        .await?;
    Ok(String::from_utf8_lossy(&answer.body).into_owned())
}

#[tokio::test]
async fn servers_are_checked_as_far_as_wanted() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    ours.sign("named", "IP:127.0.0.1");
    ours.sign("other", "DNS:elsewhere");
    let named = start(TlsServer::new(&options(&ours, "named")).unwrap()).await;
    let other = start(TlsServer::new(&options(&ours, "other")).unwrap()).await;
    for (authority, server, verify, trusted) in [
        (&ours, named, Verify::Full, true),
        (&ours, other, Verify::Full, false),
        (&theirs, named, Verify::Full, false),
        (&ours, other, Verify::Chain, true),
        (&theirs, named, Verify::Chain, false),
        (&theirs, other, Verify::None, true),
    ] {
        let roots = Roots::File(authority.path("ca.pem"));
        let answer = ask(
            TlsClientOptions {
                roots,
                verify,
                certificate: None,
            },
            server,
        )
        .await;
        match answer {
            Ok(answer) => assert!(
                trusted && answer == "tls=true certificate=false",
                "{verify:?}"
            ),
            Err(error) => {
                assert!(
                    matches!(error, HttpError::Tls { .. }) && !error.was_sent(),
                    "{error}"
                );
                assert!(!trusted, "{verify:?}: {error}");
            }
        }
    }
}

#[tokio::test]
async fn the_common_name_counts_on_request_and_without_other_names() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    let constraint = "nameConstraints=critical,permitted;DNS:example.test";
    ours.make("limited", &["-addext", constraint]);
    let (here, leaf) = ("127.0.0.1", "basicConstraints=CA:FALSE");
    let wanted = Verify::FullWithCommonName;
    for (name, issuer, extensions, trusting, verify, is_accepted) in [
        (here, "ca", leaf, &ours, wanted, true),
        (here, "ca", "", &ours, wanted, true),
        (
            "other",
            "ca",
            "subjectAltName=IP:127.0.0.1",
            &ours,
            wanted,
            true,
        ),
        (here, "ca", leaf, &ours, Verify::Full, false),
        (here, "ca", leaf, &theirs, wanted, false),
        (here, "limited", leaf, &ours, wanted, false),
        (here, "ca", "subjectAltName=DNS:other", &ours, wanted, false),
        (
            here,
            "ca",
            "subjectAltName=IP:127.0.0.2",
            &ours,
            wanted,
            false,
        ),
        ("other", "ca", leaf, &ours, wanted, false),
        ("*.0.0.1", "ca", leaf, &ours, wanted, false),
    ] {
        ours.answer(name, issuer, 2, extensions);
        let server = start(TlsServer::new(&options(&ours, name)).unwrap()).await;
        let root = trusting.path(&format!("{issuer}.pem"));
        let answer = ask(
            TlsClientOptions::of_files(Some(root), None, None, verify),
            server,
        )
        .await;
        let case = format!("{name} {issuer} {extensions} {verify:?}: {answer:?}");
        assert_eq!(answer.is_ok(), is_accepted, "{case}");
    }
}

/// The directory holds keys as well.
#[tokio::test]
async fn authorities_of_a_directory() {
    let authority = Authority::new();
    authority.sign("server", "IP:127.0.0.1");
    let server = start(TlsServer::new(&options(&authority, "server")).unwrap()).await;
    let trusting = |directory: &std::path::Path| TlsClientOptions {
        roots: Roots::File(directory.to_owned()),
        ..TlsClientOptions::default()
    };
    ask(trusting(authority.directory.path()), server)
        .await
        .unwrap();
    let empty = tempfile::tempdir().unwrap();
    let error = ask(trusting(empty.path()), server).await.unwrap_err();
    assert!(
        error
            .to_string()
            .contains("no file in it has a certificate"),
        "{error}"
    );
}

#[tokio::test]
async fn clients_are_checked_as_far_as_wanted() {
    use ClientVerification::{None, Optional, Required};
    let (ours, theirs) = (Authority::new(), Authority::new());
    for (authority, name) in [(&ours, "server"), (&ours, "client"), (&theirs, "client")] {
        authority.sign(name, "IP:127.0.0.1");
    }
    // One of them with its key encrypted.
    let (plain, encrypted) = (ours.path("client-key.pem"), ours.path("encrypted.pem"));
    let made = Command::new("openssl")
        .args(["pkcs8", "-topk8", "-passout", "pass:sesame", "-in"])
        .args([&plain, Path::new("-out"), &encrypted])
        .status()
        .unwrap();
    assert!(made.success());
    std::fs::rename(&encrypted, &plain).unwrap();
    let certificate = |authority: &Authority| ClientCertificate {
        cert: authority.path("client.pem"),
        key: authority.path("client-key.pem"),
        passphrase: Some(Passphrase::new("sesame")),
    };
    let cases = [
        (None, Some(&ours), Ok(false)),
        (Optional, Option::None, Ok(false)),
        (Optional, Some(&ours), Ok(true)),
        (Optional, Some(&theirs), Err(())),
        (Required, Option::None, Err(())),
        (Required, Some(&ours), Ok(true)),
        (Required, Some(&theirs), Err(())),
    ];
    for (client_verification, shown, expected) in cases {
        let server = TlsServerOptions {
            client_verification,
            ..options(&ours, "server")
        };
        let server = start(TlsServer::new(&server).unwrap()).await;
        let roots = Roots::File(ours.path("ca.pem"));
        let certificate = shown.map(certificate);
        let answer = ask(
            TlsClientOptions {
                roots,
                certificate,
                verify: Verify::Full,
            },
            server,
        )
        .await;
        match (answer, expected) {
            (Ok(answer), Ok(known)) => assert_eq!(answer, format!("tls=true certificate={known}")),
            // The connection may close before the alert arrives, which leaves the outcome unknown.
            (Err(HttpError::Tls { .. } | HttpError::NoAnswer { .. }), Err(())) => {}
            (answer, _) => panic!("{client_verification:?}: {answer:?}"),
        }
    }
}

#[tokio::test]
async fn certificates_are_exchanged_while_serving() {
    let (old, new) = (Authority::new(), Authority::new());
    old.sign("server", "IP:127.0.0.1");
    new.sign("server", "IP:127.0.0.1");
    let server = TlsServer::new(&options(&old, "server")).unwrap();
    let address = start(server.clone()).await;
    let trusting = |authority: &Authority| TlsClientOptions {
        roots: Roots::File(authority.path("ca.pem")),
        ..TlsClientOptions::default()
    };
    ask(trusting(&old), address).await.unwrap();
    server.replace(&options(&new, "nothing")).unwrap_err();
    ask(trusting(&old), address).await.unwrap();
    server.replace(&options(&new, "server")).unwrap();
    ask(trusting(&new), address).await.unwrap();
    ask(trusting(&old), address).await.unwrap_err();
}

/// Agents live for months, short-lived certificates for hours.
#[tokio::test]
async fn renewed_files_are_used_by_new_connections() {
    let (old, new) = (Authority::new(), Authority::new());
    for authority in [&old, &new] {
        authority.sign("server", "IP:127.0.0.1");
        authority.sign("client", "IP:127.0.0.1");
    }
    let server = |authority: &Authority| {
        let required = TlsServerOptions {
            client_verification: ClientVerification::Required,
            ..options(authority, "server")
        };
        start(TlsServer::new(&required).unwrap())
    };
    let (old_server, new_server) = (server(&old).await, server(&new).await);
    let files = tempfile::tempdir().unwrap();
    let file = |name: &str| files.path().join(name);
    // Renewals either overwrite a file or rename a new one over it.
    let copy = |authority: &Authority, name: &str| {
        std::fs::copy(authority.path(name), file(name)).unwrap();
    };
    let exchange = |authority: &Authority, name: &str| {
        std::fs::copy(authority.path(name), file("new")).unwrap();
        std::fs::rename(file("new"), file(name)).unwrap();
    };
    for name in ["ca.pem", "client.pem", "client-key.pem"] {
        copy(&old, name);
    }
    let client = client(TlsClientOptions {
        roots: Roots::File(file("ca.pem")),
        certificate: Some(ClientCertificate {
            cert: file("client.pem"),
            key: file("client-key.pem"),
            passphrase: None,
        }),
        verify: Verify::Full,
    });
    ask_by(&client, old_server).await.unwrap();
    ask_by(&client, new_server).await.unwrap_err();

    // After a partial renewal the previous certificates remain. Use a new server, because connections are pooled.
    exchange(&new, "client.pem");
    let another_old = server(&old).await;
    ask_by(&client, another_old).await.unwrap();
    std::fs::remove_file(file("ca.pem")).unwrap();
    let another_old = server(&old).await;
    ask_by(&client, another_old).await.unwrap();

    exchange(&new, "client-key.pem");
    copy(&new, "ca.pem");
    // On a busy machine, a slow reload takes effect only for a later connection.
    let deadline = Instant::now() + Duration::from_secs(60);
    while let Err(error) = ask_by(&client, new_server).await {
        assert!(Instant::now() < deadline, "{error}");
    }
    let another_old = server(&old).await;
    ask_by(&client, another_old).await.unwrap_err();
}

/// What `openssl` makes by the usual recipes: of version 1, or the certificate of an authority.
fn usual_certificates() -> Authority {
    let authority = Authority::new();
    let here = "subjectAltName=IP:127.0.0.1";
    for (name, extension) in [
        ("self", &["-addext", here][..]),
        (
            "self-elsewhere",
            &["-addext", "subjectAltName=DNS:elsewhere"],
        ),
        ("self-nameless", &[]),
        (
            "limited",
            &["-addext", "nameConstraints=permitted;DNS:elsewhere"],
        ),
        (
            "authority-by-ca",
            &["-CA", "ca.pem", "-CAkey", "ca-key.pem", "-addext", here],
        ),
    ] {
        authority.make(name, extension);
    }
    let ca_true = format!("basicConstraints=CA:TRUE\n{here}");
    for (name, issuer, days, extensions) in [
        ("self-expired", "self-expired", -1, &*ca_true),
        ("old", "ca", 2, ""),
        ("old-expired", "ca", -1, ""),
        ("old-by-limited", "limited", 2, ""),
        ("old-self", "old-self", 2, ""),
        ("old-self-expired", "old-self-expired", -1, ""),
        ("new", "ca", 2, here),
    ] {
        authority.answer(name, issuer, days, extensions);
    }
    authority
}

/// The presented certificate, the trusted one, and the expected result without and with the host name check.
type Usual = (
    &'static str,
    &'static str,
    Result<(), &'static str>,
    Result<(), &'static str>,
);

const EXPIRED: Result<(), &str> = Err("Expired");
const UNKNOWN: Result<(), &str> = Err("UnknownIssuer");
const NOT_TRUSTED: Result<(), &str> = Err("or trust this very certificate");
const NO_NAME: Result<(), &str> = Err("name");

const USUAL: [Usual; 18] = [
    ("new", "ca", Ok(()), Ok(())),
    ("self", "self", Ok(()), Ok(())),
    ("self-elsewhere", "self-elsewhere", Ok(()), NO_NAME),
    ("self-nameless", "self-nameless", Ok(()), NO_NAME),
    ("self-expired", "self-expired", EXPIRED, EXPIRED),
    ("self", "ca", NOT_TRUSTED, NOT_TRUSTED),
    // Another one of the same name, as an impostor has it.
    ("self", "other/self", NOT_TRUSTED, NOT_TRUSTED),
    ("authority-by-ca", "ca", NOT_TRUSTED, NOT_TRUSTED),
    ("authority-by-ca", "authority-by-ca", Ok(()), Ok(())),
    ("old", "ca", Ok(()), NO_NAME),
    ("old", "old", UNKNOWN, UNKNOWN),
    ("old", "self", UNKNOWN, UNKNOWN),
    // Another authority of the same name.
    ("old", "other/ca", UNKNOWN, UNKNOWN),
    ("old-expired", "ca", EXPIRED, EXPIRED),
    // Name constraints cannot be checked against a certificate without names.
    ("old-by-limited", "limited", UNKNOWN, UNKNOWN),
    ("old-self", "old-self", Ok(()), NO_NAME),
    ("old-self", "ca", UNKNOWN, UNKNOWN),
    ("old-self-expired", "old-self-expired", EXPIRED, EXPIRED),
];

fn trusted_file(ours: &Authority, other: &Authority, name: &str) -> PathBuf {
    match name.strip_prefix("other/") {
        Some(name) => other.path(&format!("{name}.pem")),
        None => ours.path(&format!("{name}.pem")),
    }
}

#[tokio::test]
async fn servers_with_what_openssl_makes() {
    let (ours, other) = (usual_certificates(), usual_certificates());
    for (shown, trusted, chain, full) in USUAL {
        let server = start(TlsServer::new(&options(&ours, shown)).unwrap()).await;
        let roots = Roots::File(trusted_file(&ours, &other, trusted));
        for (verify, expected) in [
            (Verify::None, Ok(())),
            (Verify::Chain, chain),
            (Verify::Full, full),
        ] {
            let tls = TlsClientOptions {
                roots: roots.clone(),
                verify,
                certificate: None,
            };
            let case = format!("{shown} by who trusts {trusted}, {verify:?}");
            match (ask(tls, server).await, expected) {
                (Ok(_), Ok(())) => {}
                (Err(error @ HttpError::Tls { .. }), Err(reason)) => {
                    let text = error.to_string().to_lowercase();
                    assert!(text.contains(&reason.to_lowercase()), "{case}: {error}");
                }
                (answer, _) => panic!("{case}: {answer:?}"),
            }
        }
    }
}

#[tokio::test]
async fn clients_with_what_openssl_makes() {
    let (ours, other) = (usual_certificates(), usual_certificates());
    for (shown, trusted, chain, _) in USUAL {
        let server = TlsServerOptions {
            client_ca: Some(trusted_file(&ours, &other, trusted)),
            client_verification: ClientVerification::Required,
            ..options(&ours, "new")
        };
        let server = start(TlsServer::new(&server).unwrap()).await;
        let tls = TlsClientOptions {
            roots: Roots::File(ours.path("ca.pem")),
            verify: Verify::Full,
            certificate: Some(ClientCertificate {
                cert: ours.path(&format!("{shown}.pem")),
                key: ours.path(&format!("{shown}-key.pem")),
                passphrase: None,
            }),
        };
        match (ask(tls, server).await, chain) {
            (Ok(answer), Ok(())) => assert_eq!(answer, "tls=true certificate=true"),
            // The connection may close before the alert arrives, which leaves the outcome unknown.
            (Err(HttpError::Tls { .. } | HttpError::NoAnswer { .. }), Err(_)) => {}
            (answer, _) => panic!("{shown} to who trusts {trusted}: {answer:?}"),
        }
    }
}

#[test]
fn bad_files_are_named() {
    let authority = Authority::new();
    authority.sign("server", "IP:127.0.0.1");
    authority.answer("old", "ca", 2, "");
    let good = options(&authority, "server");
    let cert = || good.cert.clone();
    let encrypted = authority.path("encrypted.pem");
    std::fs::write(
        &encrypted,
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAA==\n-----END ENCRYPTED PRIVATE KEY-----\n",
    )
    .unwrap();
    for (options, says) in [
        (
            TlsServerOptions {
                cert: authority.path("missing"),
                ..good.clone()
            },
            "missing",
        ),
        (
            TlsServerOptions {
                key: Some(cert()),
                ..good.clone()
            },
            "PRIVATE KEY section",
        ),
        (
            TlsServerOptions {
                cert: authority.path("server-key.pem"),
                ..good.clone()
            },
            "CERTIFICATE section",
        ),
        (
            TlsServerOptions {
                key: Some(encrypted),
                ..good.clone()
            },
            "openssl pkey",
        ),
        (
            TlsServerOptions {
                key: Some(authority.path("ca-key.pem")),
                ..good.clone()
            },
            "server.pem",
        ),
        (
            TlsServerOptions {
                cert: authority.path("old.pem"),
                ..good.clone()
            },
            "KeyMismatch",
        ),
        (
            TlsServerOptions {
                client_ca: None,
                client_verification: ClientVerification::Required,
                ..good.clone()
            },
            "CA file",
        ),
    ] {
        let error: TlsError = TlsServer::new(&options).unwrap_err();
        assert!(error.to_string().contains(says), "{says}: {error}");
    }
}
