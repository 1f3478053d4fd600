//! Headless Chromium, driven by WebDriver.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use primacy_net::{ClientOptions, HeaderMap, HttpClient, Method};
use primacy_testkit::{Scratch, account, ports, processes, wait_until};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::TIMEOUT;

const FLAGS: &str = "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking --disable-component-update \
    --disable-sync --hide-scrollbars --disable-dev-shm-usage";
/// The viewports of a desk and of a phone.
const WIDE: (u32, u32) = (1280, 720);
const NARROW: (u32, u32) = (390, 780);

pub(super) struct Browser {
    client: HttpClient,
    session: String,
    driver: Child,
    /// Its removal ends Chromium.
    _scratch: Scratch,
}

impl Browser {
    pub(super) async fn start() -> Result<Self> {
        let (scratch, port) = (Scratch::new()?, ports::free()?);
        let mut command = Command::new("chromedriver");
        processes::mark(&mut command, scratch.path());
        command
            .arg(format!("--port={port}"))
            .current_dir(scratch.path())
            .stdout(Stdio::null());
        command
            .env("HOME", scratch.path())
            .env("TMPDIR", scratch.path());
        let mut browser = Browser {
            client: HttpClient::new(ClientOptions::default()),
            session: format!("http://127.0.0.1:{port}/session"),
            driver: command
                .spawn()
                .context("cannot run chromedriver: `make test-full` installs it")?,
            _scratch: scratch,
        };
        let status = format!("http://127.0.0.1:{port}/status");
        wait_until("chromedriver", TIMEOUT, async || {
            Ok(browser
                .client
                .get(&status, Instant::now() + TIMEOUT)
                .await?)
        })
        .await?;
        // Chromium does not start as root with its sandbox.
        let flags = Vec::from_iter(
            FLAGS
                .split(' ')
                .chain(account::is_root().then_some("--no-sandbox")),
        );
        let capabilities = json!({"goog:chromeOptions": {"args": flags}, "goog:loggingPrefs": {"browser": "SEVERE"}});
        let session = browser
            .post("", json!({"capabilities": {"alwaysMatch": capabilities}}))
            .await?;
        browser.session += &format!("/{}", session["sessionId"].as_str().context("no session")?);
        browser.resize(WIDE).await?;
        Ok(browser)
    }

    async fn post(&self, path: &str, body: Value) -> Result<Value> {
        let (url, body) = (format!("{}{path}", self.session), body.to_string().into());
        let request = self.client.request(
            Method::POST,
            &url,
            HeaderMap::new(),
            body,
            Instant::now() + TIMEOUT,
        );
        let response = request.await?;
        let value = response.json()["value"].take();
        ensure!(response.status.is_success(), "{path}: {}", value["message"]);
        Ok(value)
    }

    async fn devtools(&self, command: &str, parameters: Value) -> Result<Value> {
        self.post(
            "/goog/cdp/execute",
            json!({"cmd": command, "params": parameters}),
        )
        .await
    }

    async fn resize(&self, (width, height): (u32, u32)) -> Result<()> {
        let metrics =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.devtools("Emulation.setDeviceMetricsOverride", metrics)
            .await
            .map(drop)
    }

    pub(super) async fn open(&self, url: &str) -> Result<()> {
        self.post("/url", json!({"url": url})).await.map(drop)
    }

    pub(super) async fn run(&self, script: &str) -> Result<Value> {
        self.post("/execute/sync", json!({"script": script, "args": []}))
            .await
    }

    async fn act(&self, selector: &str, action: &str, body: Value) -> Result<()> {
        wait_until(selector, TIMEOUT, async || {
            let found = self
                .post(
                    "/element",
                    json!({"using": "css selector", "value": selector}),
                )
                .await?;
            let id = found
                .as_object()
                .and_then(|it| it.values().next()?.as_str())
                .context("no element")?;
            self.post(&format!("/element/{id}/{action}"), body.clone())
                .await
                .map(drop)
        })
        .await
    }

    pub(super) async fn click(&self, selector: &str) -> Result<()> {
        self.act(selector, "click", json!({})).await
    }

    pub(super) async fn press(&self, selector: &str, keys: &str) -> Result<()> {
        self.act(selector, "value", json!({"text": keys})).await
    }

    /// Waits until a visible element with this selector contains the text. It does not reload the page.
    pub(super) async fn wait_for(&self, selector: &str, expected: &str) -> Result<()> {
        let script = format!(
            "return [...document.querySelectorAll({})].filter(it => it.checkVisibility()).map(it => it.textContent).join('|')",
            json!(selector)
        );
        wait_until(
            &format!("{expected:?} in {selector}"),
            TIMEOUT,
            async || {
                let text = self.run(&script).await?;
                if !text.as_str().is_some_and(|it| it.contains(expected)) {
                    bail!(
                        "{text} in {}",
                        self.run("return document.body.innerText").await?
                    );
                }
                Ok(())
            },
        )
        .await
    }

    /// Fails if a script has failed since the last call, or the security policy has blocked something.
    pub(super) async fn require_no_errors(&self) -> Result<()> {
        let log = self.post("/se/log", json!({"type": "browser"})).await?;
        let mut entries = log.as_array().into_iter().flatten();
        ensure!(entries.all(|it| it["source"] == "network"), "{log}");
        Ok(())
    }

    /// Saves the page in both widths and both color schemes. Fails if it is wider than the window.
    pub(super) async fn screenshots(&self, name: &str) -> Result<()> {
        let directory =
            Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("console-screenshots");
        std::fs::create_dir_all(&directory)?;
        let html = self
            .run("return '<!DOCTYPE html>' + document.documentElement.outerHTML")
            .await?;
        std::fs::write(
            directory.join(format!("{name}.html")),
            html.as_str().unwrap_or_default(),
        )?;
        for (layout, (width, height)) in [("narrow", NARROW), ("wide", WIDE)] {
            self.resize((width, height)).await?;
            let size = self
                .run(
                    "const it = document.documentElement; return [it.scrollWidth, it.scrollHeight]",
                )
                .await?;
            ensure!(size[0] == width, "{name} is {} pixels wide", size[0]);
            for scheme in ["dark", "light"] {
                let features = [
                    ("prefers-color-scheme", scheme),
                    ("prefers-reduced-motion", "reduce"),
                ];
                let features = features.map(|(name, value)| json!({"name": name, "value": value}));
                self.devtools("Emulation.setEmulatedMedia", json!({"features": features}))
                    .await?;
                let clip = json!({"x": 0, "y": 0, "width": width, "height": size[1].as_u64().min(Some(2400)), "scale": 1});
                let image = self
                    .devtools(
                        "Page.captureScreenshot",
                        json!({"clip": clip, "captureBeyondViewport": true}),
                    )
                    .await?;
                let file = File::create(directory.join(format!("{name}-{layout}-{scheme}.png")))?;
                let mut decoder = Command::new("base64")
                    .arg("-d")
                    .stdin(Stdio::piped())
                    .stdout(file)
                    .spawn()?;
                let data = image["data"].as_str().unwrap_or_default().as_bytes();
                let written = decoder.stdin.take().map(|mut it| it.write_all(data));
                ensure!(decoder.wait()?.success() && written.transpose().is_ok());
            }
        }
        self.require_no_errors().await
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let driver = primacy_testkit::Pid::from_raw(self.driver.id() as i32);
        for pid in processes::descendants(driver).into_iter().chain([driver]) {
            processes::signal(pid, primacy_testkit::Signal::SIGKILL);
        }
        let _ = self.driver.wait();
    }
}
