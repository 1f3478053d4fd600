//! Checks the values of single parameters.

use itertools::Itertools;
use serde_json::Value;

use super::rules::{Table, Validation};
use crate::Warning;
use crate::scalar::python_str;

/// Validates a recovery setting for the newest server version. An invalid value yields `None` and a warning.
pub(crate) fn recovery_parameter(
    name: &str,
    value: &Value,
    warnings: &mut Vec<Warning>,
) -> Option<String> {
    validated(
        Table::recovery(),
        name,
        value,
        u32::MAX,
        |_| false,
        warnings,
    )
}

/// Returns the names of PostgreSQL's own parameters in all versions, sorted.
pub(crate) fn parameter_names() -> Vec<&'static str> {
    let names = Table::ordinary().names().chain(Table::recovery().names());
    names.sorted_unstable().collect()
}

/// Returns whether this is a recovery parameter. Those are never written among the ordinary parameters.
pub fn is_recovery_parameter(name: &str) -> bool {
    Table::recovery().contains(name)
}

/// Validates a value and returns the text to write, if any. `known` decides whether a parameter without a rule is kept.
pub(super) fn validated(
    table: &Table,
    name: &str,
    value: &Value,
    server_version: u32,
    known: impl Fn(&str) -> bool,
    warnings: &mut Vec<Warning>,
) -> Option<String> {
    // Null unsets the parameter, so the server's default applies.
    if value.is_null() {
        return None;
    }
    match table.validate(name, value, server_version) {
        Validation::Kept(text) => Some(text),
        Validation::Clamped(text, warning) => {
            warnings.push(warning);
            Some(text)
        }
        Validation::Removed(warning) => {
            warnings.push(warning);
            None
        }
        Validation::Unknown if known(name) => Some(python_str(value)),
        Validation::Unknown => {
            warnings.push(Warning(format!(
                "Removing unexpected parameter={name} value={} from the config",
                python_str(value)
            )));
            None
        }
    }
}
