//! The addresses of pages. All are relative and have no directory, so that a proxy may serve the console below any path.

use std::fmt::{Display, Write as _};

use primacy_client::Target;
use primacy_client::operations::Operation;
use primacy_model::CitusGroup;
use serde::Deserialize;

/// The query of a page.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Address {
    pub(super) store: usize,
    pub(super) name: String,
    pub(super) filter: String,
    /// The length of the timeline, in minutes.
    pub(super) range: Option<u32>,
    /// The time of the selected change of leader, in milliseconds. Zero selects the newest journal entries.
    pub(super) change: Option<i64>,
    pub(super) operation: Option<Operation>,
    pub(super) member: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ClusterId {
    /// The index of its store.
    pub(super) store: usize,
    /// Its path in the namespace: the scope, and the group for Citus.
    pub(super) name: String,
}

impl Address {
    pub(super) fn cluster(&self) -> ClusterId {
        ClusterId {
            store: self.store,
            name: self.name.clone(),
        }
    }
}

impl ClusterId {
    pub(super) fn url(&self, page: &str) -> String {
        self.url_with(page, &[])
    }

    pub(super) fn url_with(&self, page: &str, more: &[(&str, &dyn Display)]) -> String {
        let mut url = format!("{page}?name={}", encoded(&self.name));
        if self.store > 0 {
            let _ = write!(url, "&store={}", self.store);
        }
        for (key, value) in more {
            let _ = write!(url, "&{key}={}", encoded(&value.to_string()));
        }
        url
    }
}

pub(super) fn target_of(name: &str) -> Target {
    let parts = name.rsplit_once('/');
    let citus = parts.and_then(|(scope, group)| Some((scope, CitusGroup::parse(group)?.0)));
    Target {
        scope: citus.map_or(name, |it| it.0).to_owned(),
        group: citus.map(|it| it.1),
    }
}

pub(super) fn name_of(target: &Target) -> String {
    let scope = target.scope.trim_matches('/');
    target
        .group
        .map_or(scope.to_owned(), |group| format!("{scope}/{group}"))
}

fn encoded(text: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._/".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}
