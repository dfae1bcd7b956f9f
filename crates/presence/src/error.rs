//! The crate's error type.

/// A presence error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The options are invalid or inconsistent.
    #[error("invalid options: {0}")]
    InvalidOptions(String),
    /// Another live process is using the node ID.
    #[error("node ID \"{0}\" is already in use by another process")]
    Duplicate(String),
    /// The store did not respond, or is temporarily unable to serve requests.
    #[error("the store is unavailable: {0}")]
    Unavailable(String),
    /// The store rejected the request, for example because of a wrong password.
    #[error("the store rejected the request: {0}")]
    Refused(String),
    /// The process has left, or another process has taken its node ID.
    #[error("this process is no longer reporting its presence")]
    Closed,
}

/// A result with a presence [`Error`].
pub type Result<T> = std::result::Result<T, Error>;
