//! Parses, prints, compares, and merges values as Patroni does.
//!
//! Patroni prints and compares Python's string form of a value, so `true` becomes `True` in files and on command lines.

mod merge;
mod number;
mod text;
mod unit;

pub use merge::{difference, patch, same};
pub(crate) use number::BOOLEAN_WORDS;
pub use number::{parse_bool, parse_int, parse_int_in, parse_real, parse_real_in, same_setting};
pub use primacy_model::truthy;
pub use text::{python_float, python_repr, python_str};
pub use unit::{format_integer, format_real};
