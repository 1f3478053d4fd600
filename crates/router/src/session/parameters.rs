//! The settings that a server reports to its client.

use std::sync::Arc;

use crate::wire::{self, response};

/// The settings by which `Parse` converts literals.
pub(super) const CONTEXT_NAMES: [&str; 3] = ["TimeZone", "DateStyle", "IntervalStyle"];

/// The values of [`CONTEXT_NAMES`].
pub(super) type Context = Arc<[Vec<u8>; 3]>;

/// The values of `ParameterStatus` messages.
#[derive(Clone, Debug, Default)]
pub(super) struct Parameters {
    bodies: Vec<Box<[u8]>>,
    pub(super) context: Context,
}

impl Parameters {
    pub(super) fn get(&self, name: &[u8]) -> Option<&[u8]> {
        self.bodies.iter().find_map(|body| {
            body.strip_prefix(name)?
                .strip_prefix(b"\0")?
                .strip_suffix(b"\0")
        })
    }

    pub(super) fn is_psql(&self) -> bool {
        self.get(b"application_name") == Some(b"psql")
    }

    pub(super) fn record(&mut self, body: &[u8]) {
        match self
            .bodies
            .iter()
            .position(|known| name(known) == name(body))
        {
            Some(at) => self.bodies[at] = body.into(),
            None => self.bodies.push(body.into()),
        }
        if CONTEXT_NAMES.iter().any(|it| it.as_bytes() == name(body)) {
            self.context = Arc::new(
                CONTEXT_NAMES.map(|name| self.get(name.as_bytes()).unwrap_or_default().to_vec()),
            );
        }
    }

    /// Takes the values of `actual`, and appends a message for each one that differs.
    pub(super) fn update(&mut self, actual: Self, out: &mut Vec<u8>) {
        for body in actual
            .bodies
            .iter()
            .filter(|body| !self.bodies.contains(body))
        {
            wire::put(out, response::PARAMETER_STATUS, &[body]);
        }
        *self = actual;
    }
}

fn name(body: &[u8]) -> &[u8] {
    wire::string(body).unwrap_or_default().0
}
