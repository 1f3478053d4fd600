//! A panic ends the process, unless it happens in a REST handler. The test runs itself in a second process, which panics.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use primacy_agent::logging::Logging;
use primacy_config::local::Log;
use primacy_net::{
    Bytes, ClientOptions, Full, HttpClient, Peer, Request, RequestBody, Response, ServerLimits,
    serve,
};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// The environment variable that selects where the second process panics.
const PLACE: &str = "PRIMACY_TEST_PANIC_IN";
const TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn a_panic_outside_a_request_ends_the_process() {
    if let Ok(place) = std::env::var(PLACE) {
        return panic_in(&place);
    }
    for place in ["task", "blocking task", "thread"] {
        let directory = tempfile::tempdir().unwrap();
        let output = Command::new(std::env::current_exe().unwrap())
            .env(PLACE, place)
            .current_dir(&directory)
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(101), "{place}: {output:?}");
        let log = std::fs::read_to_string(directory.path().join("patroni.log")).unwrap();
        let lines: Vec<&str> = log.lines().collect();
        assert!(
            matches!(lines[..], [request, last]
                if request.contains("ERROR") && request.ends_with("in a handler")
                    && last.contains("CRITICAL") && last.ends_with(&format!("in a {place}"))),
            "{log}"
        );
        assert!(!directory.path().join("dropped").exists(), "{place}");
    }
}

/// Stands for a destructor that would stop a child process or disarm the watchdog.
struct Guard;

impl Drop for Guard {
    fn drop(&mut self) {
        std::fs::write(Path::new("dropped"), "").unwrap();
    }
}

async fn handle(request: Request<RequestBody>, _: Peer) -> Response<Full<Bytes>> {
    assert!(request.uri().path() != "/panic", "in a handler");
    Response::default()
}

#[tokio::main]
async fn panic_in(place: &str) {
    let section = Log {
        dir: Some(".".into()),
        ..Log::default()
    };
    let _logging = Logging::install(&section, 0o022).unwrap();

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let (limits, stop) = (ServerLimits::default(), CancellationToken::new());
    tokio::spawn(serve(listener, None, limits, handle, stop));
    let client = HttpClient::new(ClientOptions::default());
    let deadline = Instant::now() + TIMEOUT;
    let failed = client.get(&format!("{url}panic"), deadline).await;
    assert!(failed.is_err());
    client.get(&url, deadline).await.unwrap();

    let text = format!("in a {place}");
    let fail = move || {
        let _guard = Guard;
        panic!("{text}");
    };
    match place {
        "task" => drop(tokio::spawn(async move { fail() })),
        "blocking task" => drop(tokio::task::spawn_blocking(fail)),
        _ => drop(std::thread::spawn(fail)),
    }
    sleep(TIMEOUT).await;
}
