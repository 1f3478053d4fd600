//! The documents of the REST API that our own programs exchange. The agent writes them with these types, and all others read them so.
//!
//! The other side may be Patroni or another release. Each field is therefore optional, and a field of the wrong type counts as absent.

mod check;
pub mod replies;
mod status;

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

pub use check::*;
pub use status::*;

/// A text that usually names a value of `T`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Word<T> {
    Known(T),
    Other(String),
}

impl<T: Copy> Word<T> {
    pub fn known(&self) -> Option<T> {
        match self {
            Word::Known(value) => Some(*value),
            Word::Other(_) => None,
        }
    }
}

impl<T: fmt::Display> fmt::Display for Word<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Word::Known(value) => value.fmt(f),
            Word::Other(text) => f.pad(text),
        }
    }
}

/// Reads an object whose fields have defaults, and omits each field that has a wrong type.
pub fn lenient<T: DeserializeOwned + Default>(value: &Value) -> T {
    if let (true, Ok(whole)) = (value.is_object(), T::deserialize(value)) {
        return whole;
    }
    let fields = value.as_object().into_iter().flatten();
    let fits = |(key, value): &(&String, &Value)| T::deserialize(json!({*key: value})).is_ok();
    let usable = fields.filter(fits).map(|(key, it)| (key, it.clone()));
    T::deserialize(Value::from_iter(usable)).unwrap_or_default()
}

/// Reads a nested object with [`lenient`].
fn object<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(
    from: D,
) -> Result<T, D::Error> {
    Ok(lenient(&Value::deserialize(from)?))
}

/// Reads a list, and omits each item that has a wrong type.
fn items<'de, D: Deserializer<'de>, T: DeserializeOwned>(from: D) -> Result<Vec<T>, D::Error> {
    let items = Vec::<Value>::deserialize(from)?.into_iter();
    Ok(items.filter_map(|it| T::deserialize(it).ok()).collect())
}

/// Reads any value as Python's truth value, as Patroni does.
fn flag<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    Ok(crate::truthy(&Value::deserialize(from)?))
}
