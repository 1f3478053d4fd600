use primacy_config::ConfigError;
use primacy_dcs::StoreError;
use primacy_model::chain;

/// The reason why a command failed. Scripts match the text that follows `Error: ` on standard error.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The command line cannot be understood: exit code 2, in the form that option parsers of Python use.
    #[error("{text}")]
    Usage {
        /// The command that was being read, `None` before one was recognised.
        command: Option<String>,
        text: String,
    },
    /// An option without its argument, or with one that it does not take: exit code 2, without the usage.
    #[error("{0}")]
    Option(String),
    /// The operation was refused or has failed: exit code 1.
    #[error("{0}")]
    Refused(String),
    /// Too few members of the store respond: exit code 1.
    #[error("{0}")]
    NoMajority(Box<primacy_model::Problem>),
    /// The command could not run its tests: exit code 3.
    #[error("{0}")]
    Untested(String),
    /// The command has reported problems: this exit code, and no more text.
    #[error("exit status {0}")]
    Reported(u8),
    /// The input ended at a prompt, or the operator pressed Ctrl-C: exit code 1.
    #[error("Aborted!")]
    Aborted,
    /// The output was closed: exit code 1, without a message.
    #[error("cannot write the output: {0}")]
    Output(#[from] std::io::Error),
}

impl Failure {
    /// Returns a function that describes the error of a file.
    pub(crate) fn file<E: std::fmt::Display>(
        verb: &str,
        path: &std::path::Path,
    ) -> impl FnOnce(E) -> Self {
        move |error| Failure::Refused(format!("cannot {verb} {}: {error}", path.display()))
    }

    pub fn refused(text: impl Into<String>) -> Self {
        Failure::Refused(text.into())
    }
}

/// Returns [`Failure::Refused`] from the function. The arguments are those of `format!`.
macro_rules! refuse {
    ($($text:tt)*) => { return Err($crate::Failure::Refused(format!($($text)*))) };
}
pub(crate) use refuse;

impl From<primacy_client::Error> for Failure {
    fn from(error: primacy_client::Error) -> Self {
        match error {
            primacy_client::Error::Refused(text) => Failure::Refused(text),
            primacy_client::Error::NoMajority(problem) => Failure::NoMajority(problem),
        }
    }
}

impl From<ConfigError> for Failure {
    fn from(error: ConfigError) -> Self {
        Failure::Refused(chain(&error))
    }
}

impl From<primacy_postgres::Error> for Failure {
    fn from(error: primacy_postgres::Error) -> Self {
        Failure::Refused(chain(&error))
    }
}

impl From<primacy_net::TlsError> for Failure {
    fn from(error: primacy_net::TlsError) -> Self {
        Failure::Refused(chain(&error))
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Failure::Refused(chain(&error))
    }
}
