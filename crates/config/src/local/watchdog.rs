use crate::scalar::python_str;
use crate::section::Section;
use crate::tree::empty;
use crate::{ConfigError, Map, Warning};

/// The `watchdog` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Watchdog {
    pub mode: WatchdogMode,
    /// Device file.
    pub device: String,
    /// Seconds between the watchdog's timeout and the expiry of the leader lease. -1 means half of `ttl`.
    pub safety_margin: i64,
    /// `default`, or `testing`.
    pub driver: String,
}

/// `watchdog.mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum WatchdogMode {
    Off,
    /// Use the watchdog if it is available.
    #[default]
    Automatic,
    /// A member without a working watchdog does not lead.
    Required,
}

impl Default for Watchdog {
    fn default() -> Self {
        Watchdog::parse(empty(), &mut Vec::new()).expect("the default settings are valid")
    }
}

impl Watchdog {
    pub(crate) fn parse(root: &Map, warnings: &mut Vec<Warning>) -> Result<Watchdog, ConfigError> {
        let section = Section::or_empty("watchdog", root, "watchdog")?;
        let mode = match section.get("mode") {
            None => WatchdogMode::Automatic,
            Some(value) => match python_str(value).to_lowercase().as_str() {
                "false" | "off" | "disable" | "disabled" => WatchdogMode::Off,
                "auto" | "automatic" => WatchdogMode::Automatic,
                "require" | "required" => WatchdogMode::Required,
                other => {
                    warnings.push(Warning(format!(
                        "watchdog.mode {other} is unknown, watchdog is off; set it to off, \
                         automatic or required"
                    )));
                    WatchdogMode::Off
                }
            },
        };
        Ok(Watchdog {
            mode,
            device: section.or_default("device", Section::text)?,
            safety_margin: section.or_default("safety_margin", Section::int)?,
            driver: section.or_default("driver", Section::text)?,
        })
    }
}
