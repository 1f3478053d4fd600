//! Reads and writes YAML 1.1 as Python's PyYAML does.
//!
//! In YAML 1.1, unlike 1.2, `on` is true, `0640` is octal, and `10:30` is 630. Reading an existing file as YAML 1.2 would silently change a
//! cluster's configuration. Therefore a library parses only the syntax, and this module resolves plain scalars.

mod emitter;
mod encoding;
mod reader;
mod resolver;
mod syntax;

use std::fmt;

pub use emitter::{KeyOrder, to_block, to_file, to_flow};
pub use reader::{MAX_BYTES, MAX_DEPTH, parse, parse_bytes};

/// A parse error with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct YamlError {
    /// The file name, or a description of another source.
    pub source_name: String,
    /// One-based.
    pub line: usize,
    /// One-based.
    pub column: usize,
    pub message: String,
}

impl fmt::Display for YamlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let YamlError {
            source_name,
            line,
            column,
            message,
        } = self;
        write!(
            f,
            "{source_name}, line {line}, column {column}: invalid YAML: {message}"
        )
    }
}

impl std::error::Error for YamlError {}
