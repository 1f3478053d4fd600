//! Access to the untyped tree of a configuration.

use std::sync::LazyLock;

use serde_json::Value;

use crate::Map;

/// A mapping without keys.
pub(crate) fn empty() -> &'static Map {
    static EMPTY: LazyLock<Map> = LazyLock::new(Map::new);
    &EMPTY
}

/// Returns the mapping at `key`, or an empty one if the value is missing or has another type.
pub(crate) fn object<'m>(map: &'m Map, key: &str) -> &'m Map {
    map.get(key).and_then(Value::as_object).unwrap_or(empty())
}
