//! The command line of `drill`.

use std::path::PathBuf;
use std::time::Duration;

use primacy_model::{ConnUrl, MemberName};

use super::window::Window;
use crate::Failure;
use crate::cli::Options;

/// Maximum time for each wait, unless `--timeout` is given. It covers crash recovery and pg_rewind on a busy server.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct DrillOptions {
    pub(super) candidate: Option<MemberName>,
    pub(super) kill: bool,
    pub(super) allow_data_loss: bool,
    /// The original leader leads again at the end.
    pub(super) returns: bool,
    /// The address that applications use.
    pub(super) via: Option<ConnUrl>,
    /// The limit for the forecast. `max_outage` is that for the measurement.
    pub(super) max_downtime: Option<Duration>,
    pub(super) max_outage: Option<Duration>,
    pub(super) timeout: Duration,
    pub(super) window: Option<Window>,
    pub(super) wait: bool,
    pub(super) report_directory: Option<PathBuf>,
    pub(super) json: bool,
}

impl DrillOptions {
    pub(super) fn read(options: &Options) -> Result<Self, Failure> {
        let address = |text: &str| {
            ConnUrl::parse(&format!("postgres://{text}"))
                .filter(|_| !text.contains(['/', '@', '=']))
        };
        let window_example = "a window such as 'Sat,Sun 02:00-04:00'";
        let drill = DrillOptions {
            candidate: options.text("candidate").map(MemberName::new),
            kill: options.is_set("kill"),
            allow_data_loss: options.is_set("allow-data-loss"),
            returns: !options.is_set("no-return"),
            via: options.parsed("via", "HOST:PORT", address)?,
            max_downtime: options.seconds("max-downtime")?,
            max_outage: options.seconds("max-outage")?,
            timeout: options.seconds("timeout")?.unwrap_or(DEFAULT_TIMEOUT),
            window: options.parsed("window", window_example, Window::parse)?,
            wait: options.is_set("wait"),
            report_directory: options.text("report").map(PathBuf::from),
            json: options.is_json()?,
        };
        if drill.kill && drill.candidate.is_some() {
            return Err(options.invalid(
                "--candidate cannot be used with --kill: after a crash, the members choose the leader.",
            ));
        }
        if drill.allow_data_loss && !drill.kill {
            return Err(options.invalid("--allow-data-loss needs --kill."));
        }
        if drill.wait && drill.window.is_none() {
            return Err(options.invalid("--wait needs --window."));
        }
        Ok(drill)
    }

    /// Fails if no outage may begin now.
    pub(super) fn require_window(&self) -> Result<(), String> {
        match &self.window {
            Some(window) if !window.is_open() => Err(format!("the window {window} is closed")),
            _ => Ok(()),
        }
    }
}
