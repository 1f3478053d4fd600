//! What the clients of stores with an HTTP API have in common.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC};
use primacy_net::HttpError;

/// The characters to encode in a key that is part of a URL. The slashes between its elements stay.
pub(crate) const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// Whether a request may be sent again if its outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// A retry is harmless.
    Freely,
    /// A retry could apply the request twice.
    Never,
}

/// Why one attempt got no definite response.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Nothing was done, and another attempt may do better.
    NotDone(String),
    /// The outcome is unknown.
    MaybeDone(String),
    /// Nothing was done: the token is missing or no longer valid.
    NotAuthenticated(String),
    /// Nothing was done: permission was denied. A new token may change that.
    NotPermitted(String),
    /// The response came from another store than before: a member that has missed an election, another cluster, or one
    /// that was restored.
    OtherStore(String),
    /// Nothing was done, and other attempts would be refused too.
    Refused(String),
    /// Nothing was done: the lease is gone.
    LeaseExpired(String),
}

impl Failure {
    pub(crate) fn reason(self) -> String {
        match self {
            Failure::NotDone(reason)
            | Failure::MaybeDone(reason)
            | Failure::NotAuthenticated(reason)
            | Failure::NotPermitted(reason)
            | Failure::OtherStore(reason)
            | Failure::Refused(reason)
            | Failure::LeaseExpired(reason) => reason,
        }
    }
}

impl From<HttpError> for Failure {
    fn from(error: HttpError) -> Self {
        match error.was_sent() {
            true => Failure::MaybeDone(error.to_string()),
            false => Failure::NotDone(error.to_string()),
        }
    }
}
