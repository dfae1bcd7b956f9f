//! Hooks for TLS, authentication and authorization.

use std::{fmt, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{Error, KeyRange, Result, auth::User, store::Kv};
use coracle_listener::Account;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

/// A connection's byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Provides TLS and authentication for client connections.
pub trait Gate: Send + Sync {
    /// Wraps an accepted connection, for example in TLS, and returns it with the [`Login`] that authenticates its
    /// client.
    ///
    /// This must not block. Perform any handshake on first use of the stream, with a timeout.
    fn accept(&self, stream: TcpStream) -> (Box<dyn Stream>, Box<dyn Login>);
}

/// Authenticates one connection's client.
#[async_trait]
pub trait Login: Send + Sync {
    /// Authenticates the client by its credentials or, without them, by its connection, such as a client certificate.
    ///
    /// # Errors
    /// [`Error::Unauthenticated`] with a reason to show to the client.
    async fn log_in(&self, credentials: Option<&Credentials>) -> Result<Arc<dyn Rights>>;

    /// Returns the connection's account in the server's budget, if the gate has opened one.
    fn account(&self) -> Option<Account> {
        None
    }

    /// Reports malformed credentials, or a command that failed with `NOAUTH`, for an audit log.
    fn unauthenticated(&self, _error: &Error) {}

    /// Reports the name of a command that failed with `NOPERM`, for an audit log.
    fn denied(&self, _command: &str) {}
}

/// An authenticated client's permissions.
pub trait Rights: Send + Sync {
    /// Returns a store that checks the client's permissions on every call.
    fn kv(&self) -> Arc<dyn Kv>;

    /// Returns the user with its current roles. This must be fast: it is called for every read and pub/sub message.
    ///
    /// # Errors
    /// [`Error::Unauthenticated`] if the client's access has been revoked.
    fn user(&self) -> Result<Arc<User>>;
}

/// Credentials sent with `AUTH` or `HELLO`.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// The user name, or `default` if the client sent only a password.
    pub user: String,
    /// The password.
    pub password: String,
}

impl fmt::Debug for Credentials {
    /// Omits the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
}

/// A connection's permissions. Without [`Rights`], access is unrestricted.
#[derive(Clone, Default)]
pub(crate) struct Access(pub(crate) Option<Arc<dyn Rights>>);

impl Access {
    /// Returns the client's user with its current roles.
    pub(crate) fn user(&self) -> Result<Arc<User>> {
        self.0.as_ref().map_or_else(|| Ok(Arc::new(User::anyone())), |rights| rights.user())
    }

    /// Returns the client's user, or `None` if it may read and write all keys.
    pub(crate) fn limited_user(&self) -> Result<Option<Arc<User>>> {
        Ok(self.0.as_ref().map(|rights| rights.user()).transpose()?.filter(|user| !user.writes_everything()))
    }

    /// Checks that the client may read keys.
    pub(crate) fn check_keys(&self, keys: &[Bytes]) -> Result<()> {
        self.0.as_ref().map_or(Ok(()), |rights| rights.user()?.check_keys(keys))
    }

    /// Checks that the client may read all keys in a range.
    pub(crate) fn check_range(&self, range: &KeyRange) -> Result<()> {
        self.0.as_ref().map_or(Ok(()), |rights| rights.user()?.check_range(range))
    }

    pub(crate) fn may_write(&self, key: &[u8]) -> bool {
        self.0.as_ref().is_none_or(|rights| rights.user().is_ok_and(|user| user.check_key(key, true).is_ok()))
    }

    /// Returns whether the client may write at least one key, which opening a session requires.
    pub(crate) fn is_writer(&self) -> bool {
        self.0.as_ref().is_none_or(|rights| rights.user().is_ok_and(|user| user.check_writer().is_ok()))
    }
}
