//! Why a login ends without a session.

use crate::wire;

/// The label under which the metrics count a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    /// The client sent something invalid.
    Protocol,
    /// The client was too slow.
    Timeout,
    /// Too many logins were open.
    Overload,
    /// `pg_hba.conf` refuses the client.
    Hba,
    /// The router cannot evaluate `pg_hba.conf`, or cannot use the method.
    Unsupported,
    Password,
    /// The server refused the login.
    Server,
    NoServer,
}

impl Reason {
    /// The labels, in the order of the variants.
    pub(super) const LABELS: [&str; 8] = [
        "protocol",
        "timeout",
        "overload",
        "hba",
        "unsupported",
        "password",
        "server",
        "no_server",
    ];
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) reason: Reason,
    pub(super) message: String,
    /// The `ErrorResponse` for the client.
    pub(super) response: Vec<u8>,
}

impl Refusal {
    pub(super) fn new(reason: Reason, code: &str, message: impl Into<String>) -> Self {
        let (message, mut response) = (message.into(), Vec::new());
        wire::put_error(&mut response, "FATAL", code, &message);
        Refusal {
            reason,
            message,
            response,
        }
    }

    pub(super) fn protocol(message: impl Into<String>) -> Self {
        Self::new(Reason::Protocol, "08P01", message)
    }

    pub(super) fn unsupported(message: impl Into<String>) -> Self {
        Self::new(Reason::Unsupported, "28000", message)
    }

    /// The same text for a wrong password, an expired one, and an unknown role.
    pub(super) fn password(user: &[u8]) -> Self {
        let message = format!(
            "password authentication failed for user \"{}\"",
            shown(user)
        );
        Self::new(Reason::Password, "28P01", message)
    }

    /// Passes on the body of a server's `ErrorResponse`.
    pub(super) fn of_server(body: &[u8]) -> Self {
        let mut response = Vec::new();
        wire::put(&mut response, b'E', &[body]);
        Refusal {
            reason: Reason::Server,
            message: shown(wire::field(body, b'M')),
            response,
        }
    }

    /// Adds a fact for the log, which an unauthenticated client must not learn.
    pub(super) fn noting(mut self, fact: &str) -> Self {
        self.message = format!("{} ({fact})", self.message);
        self
    }
}

/// Returns a client's text without characters that could forge a log line.
pub(super) fn shown(text: &[u8]) -> String {
    String::from_utf8_lossy(text).replace(char::is_control, "?")
}
