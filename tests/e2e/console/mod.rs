//! `primacy console` on real clusters and stores.

mod agreement;
mod browser;
mod fleet;
mod requests;
mod stop;
mod webdriver;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::http::{self, Response};
use primacy_testkit::{Scratch, TestCluster, wait_until};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A running console. It is killed on drop.
struct Console {
    process: Child,
    log: PathBuf,
    /// The address that it has printed.
    url: String,
    port: u16,
    /// The header with which requests are admitted.
    login: String,
}

impl Console {
    async fn of(cluster: &TestCluster, arguments: &[&str]) -> Result<Self> {
        let config = &cluster.agents[0].config;
        let mut command = cluster.scratch().command(&cluster.executable);
        command.envs(cluster.store.environment());
        Self::start(command, config, arguments).await
    }

    /// Starts a console, and opens its address if that has a token.
    async fn start(mut command: Command, config: &Path, arguments: &[&str]) -> Result<Self> {
        let port = primacy_testkit::ports::free()?;
        let log = config.with_file_name(format!("console-{port}.log"));
        let file = File::create(&log)?;
        command
            .args(["console", &format!("--listen=127.0.0.1:{port}"), "-c"])
            .arg(config)
            .args(arguments);
        let process = command.stdout(file.try_clone()?).stderr(file).spawn()?;
        let mut console = Console {
            process,
            log,
            url: String::new(),
            port,
            login: String::new(),
        };
        console.url = wait_until("the console's address", TIMEOUT, async || {
            url_in(&console.log())
        })
        .await?;
        if let Some((_, token)) = console.url.split_once('?') {
            let response = console.get(&format!("/?{token}")).await?;
            let cookie = response
                .header("set-cookie")
                .and_then(|it| it.split(';').next());
            console.login = format!("Cookie: {}\r\n", cookie.context("no cookie")?);
        }
        Ok(console)
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    fn origin(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Sends exactly these headers, each with its line end.
    async fn send(&self, line: &str, headers: &str, form: &[(&str, &str)]) -> Result<Response> {
        let encoded = |text: &str| String::from_iter(text.bytes().map(|it| format!("%{it:02X}")));
        let body = Vec::from_iter(
            form.iter()
                .map(|(name, value)| format!("{name}={}", encoded(value))),
        )
        .join("&");
        let text = format!(
            "{line} HTTP/1.0\r\n{headers}Content-Type: application/x-www-form-urlencoded\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        http::parse(&http::exchange(self.port, &text, TIMEOUT).await?)
    }

    fn headers(&self) -> String {
        format!("Host: 127.0.0.1:{}\r\n{}", self.port, self.login)
    }

    async fn get(&self, path: &str) -> Result<Response> {
        self.send(&format!("GET {path}"), &self.headers(), &[])
            .await
    }

    async fn post(&self, path: &str, form: &[(&str, &str)]) -> Result<Response> {
        let headers = format!("{}Origin: {}\r\n", self.headers(), self.origin());
        self.send(&format!("POST {path}"), &headers, form).await
    }

    /// Waits until the text of a page contains `expected`, and returns its HTML.
    async fn wait_for(&self, path: &str, expected: &str) -> Result<String> {
        wait_until(&format!("{expected:?} on {path}"), TIMEOUT, async || {
            let page = self.get(path).await?.body;
            ensure!(text_of(&page).contains(expected), "{}", text_of(&page));
            Ok(page)
        })
        .await
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        eprintln!("--- console\n{}", self.log());
    }
}

/// Puts the executable where the unprivileged account can run it.
pub(crate) fn install(scratch: &Scratch) -> Result<PathBuf> {
    let executable = scratch.path().join("primacy");
    scratch
        .account()
        .install(crate::EXECUTABLE.as_ref(), &executable)?;
    Ok(executable)
}

fn url_in(output: &str) -> Result<String> {
    let rest = output.split_once("The console is at ").map(|it| it.1);
    let url = rest.and_then(|it| it.split_once(char::is_whitespace));
    Ok(url.with_context(|| output.to_owned())?.0.to_owned())
}

/// Returns the words of a page without its tags.
fn text_of(page: &str) -> String {
    let pieces = page.split('<').filter_map(|it| Some(it.split_once('>')?.1));
    Vec::from_iter(pieces.flat_map(str::split_whitespace)).join(" ")
}

/// Returns the value of a hidden field, or the content of the text area.
fn between<'a>(page: &'a str, start: &str, end: &str) -> Result<&'a str> {
    let found = page.split_once(start).and_then(|it| it.1.split_once(end));
    Ok(found.with_context(|| format!("no {start} in {page}"))?.0)
}
