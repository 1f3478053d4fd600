//! The section `postgresql.salvage`. Patroni ignores it.

use std::time::Duration;

use primacy_model::SalvageLimits;
use serde_json::Value;

use crate::ConfigError;
use crate::scalar::parse_int_in;
use crate::section::Section;

pub(super) fn parse(postgresql: Section<'_>) -> Result<SalvageLimits, ConfigError> {
    let section = Section::or_empty("postgresql.salvage", postgresql.map(), "salvage")?;
    let keep = section.or_default("keep", |section, key| {
        section.parsed(key, "a time, such as 30d", |it| amount(it, "s"))
    })?;
    let max_size = section.or_default("max_size", |section, key| {
        section.parsed(key, "a size, such as 1GB", |it| amount(it, "B"))
    })?;
    let timeout = section.or_default("timeout", |section, key| {
        section.parsed(key, "a time from 1s to 1d", |it| {
            amount(it, "s").filter(|it| (1..=86_400).contains(it))
        })
    })?;
    Ok(SalvageLimits {
        keep: Duration::from_secs(keep),
        max_size,
        timeout: Duration::from_secs(timeout),
    })
}

fn amount(value: &Value, unit: &str) -> Option<u64> {
    u64::try_from(parse_int_in(value, Some(unit))?).ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn limits(section: Value) -> Result<SalvageLimits, ConfigError> {
        let map = crate::Map::from_iter([("salvage".to_owned(), section)]);
        parse(Section::new("postgresql", &map))
    }

    #[test]
    fn limits_have_units_and_defaults() {
        assert_eq!(limits(Value::Null).unwrap(), SalvageLimits::default());
        let expected = SalvageLimits {
            keep: Duration::from_secs(7200),
            max_size: 0,
            timeout: Duration::from_secs(5),
        };
        let given = json!({"keep": "2h", "max_size": 0, "timeout": 5});
        assert_eq!(limits(given).unwrap(), expected);
        for wrong in [json!({"keep": "long"}), json!({"timeout": 0}), json!("x")] {
            let error = limits(wrong).unwrap_err().to_string();
            assert!(error.contains("postgresql.salvage"), "{error}");
        }
    }
}
