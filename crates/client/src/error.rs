use primacy_dcs::StoreError;
use primacy_model::{Problem, chain};

/// The reason why a read or an operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The operation was refused or has failed.
    #[error("{0}")]
    Refused(String),
    /// Too few members of the store respond.
    #[error("{0}")]
    NoMajority(Box<Problem>),
}

impl Error {
    pub fn refused(text: impl Into<String>) -> Self {
        Error::Refused(text.into())
    }
}

impl From<StoreError> for Error {
    fn from(error: StoreError) -> Self {
        Error::Refused(chain(&error))
    }
}
