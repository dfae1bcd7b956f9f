//! Client authentication.

use std::{future::poll_fn, io, sync::Arc, time::Duration};

use bytes::Bytes;
use coracle_level::{Error, auth::UserId};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, timeout_at},
};

use super::{Connection, FIRST_REQUEST, REQUEST};
use crate::{access::Credentials, command::Arguments, error, resp::Reply};

/// The user name that applies if a client sends only a password.
pub(super) const DEFAULT_USER: &str = "default";
/// Authentication timeout, so that idle clients cannot occupy all connections.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum interval between checks of credentials that a client sent before any users existed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Logs the client out. The next request reauthenticates it if it needs no credentials.
    pub(super) fn log_out(&mut self) {
        if self.login.is_some() {
            self.denied = Some(Error::Unauthenticated("no credentials provided".to_owned()));
            self.client.details.lock().user = None;
            self.unchecked = None;
            self.login_end = Instant::now() + LOGIN_TIMEOUT;
            self.decoder.set_limits(FIRST_REQUEST);
        }
    }

    /// Waits for the next event on an unauthenticated connection.
    ///
    /// # Errors
    /// If the connection is lost, or the client needs credentials and the authentication timeout expires.
    pub(super) async fn wait_for_login(&mut self) -> io::Result<()> {
        let end = self.login_end;
        if let Ok(event) = timeout_at(end, poll_fn(|cx| self.poll_event(cx))).await {
            return event;
        }
        // A client without credentials may have sent nothing yet.
        self.log_in_without_credentials().await;
        if self.denied.is_none() { Ok(()) } else { Err(io::ErrorKind::TimedOut.into()) }
    }

    /// Tries to authenticate the client by its connection, such as a client certificate.
    pub(super) async fn log_in_without_credentials(&mut self) {
        if let Err(error) = self.log_in(None).await {
            self.denied = Some(error);
        }
    }

    /// Returns whether users have been created since the client sent its credentials, and a check is due.
    pub(super) fn has_credentials_to_check(&self) -> bool {
        self.unchecked.is_some() && self.node.caller.access.user().is_err() && self.next_check <= Instant::now()
    }

    /// Authenticates the client with its earlier credentials, because clients send them only when they connect.
    /// Commands fail with `NOAUTH` while the credentials are invalid. They are kept for later checks, since their user
    /// may not be the first to be created.
    pub(super) async fn check_credentials(&mut self) {
        let credentials = self.unchecked.clone();
        if self.log_in(credentials.as_ref()).await.is_err() {
            self.next_check = Instant::now() + CHECK_INTERVAL;
        }
    }

    /// Authenticates the client, and applies its permissions to later commands. No command may be in flight.
    async fn log_in(&mut self, credentials: Option<&Credentials>) -> Result<(), Error> {
        let Some(login) = &self.login else { return Ok(()) };
        let rights = login.log_in(credentials).await?;
        let user = rights.user()?.id;
        self.node = Arc::new(self.node.with_rights(rights).await?);
        self.client.details.lock().user = Some(user);
        self.flow.set_node(self.node.clone());
        self.decoder.set_limits(REQUEST);
        self.denied = None;
        self.unchecked = credentials.filter(|_| user == UserId::ANYONE).cloned();
        Ok(())
    }

    /// Notifies the gate if the next reply denies access. The text is not passed on, because scripts can forge it.
    pub(super) fn report_denial(&self, reply: &Reply) {
        let (Some(error), Some(login)) = (reply.error_text(), &self.login) else { return };
        if error.starts_with(b"NOPERM ") {
            login.denied(self.calls.next_name().unwrap_or("unknown"));
        } else if error.starts_with(b"NOAUTH ")
            && let Some(error) = self.denied.clone().or_else(|| self.node.caller.access.user().err())
        {
            login.unauthenticated(&error);
        }
    }

    pub(super) async fn auth(&mut self, mut args: Arguments<'_>) -> Result<(), Reply> {
        match (args.next().cloned(), args.next().cloned(), args.len()) {
            (Some(password), None, _) => self.authenticate(None, password).await,
            (Some(user), Some(password), 0) => self.authenticate(Some(user), password).await,
            _ => Err(error::syntax()),
        }
    }

    /// Authenticates the client with credentials from `AUTH` or `HELLO`. On failure, it keeps its previous identity.
    pub(super) async fn authenticate(&mut self, user: Option<Bytes>, password: Bytes) -> Result<(), Reply> {
        let wrong = || Reply::error("WRONGPASS invalid username-password pair or user is disabled.");
        if self.login.is_none() {
            // The only user has no password, as in a Redis server without users.
            return match user {
                Some(user) if user == DEFAULT_USER => Ok(()),
                Some(_) => Err(wrong()),
                None => Err(Reply::error(
                    "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?",
                )),
            };
        }
        let user = user.unwrap_or(Bytes::from_static(DEFAULT_USER.as_bytes()));
        let (Ok(user), Ok(password)) = (String::from_utf8(user.into()), String::from_utf8(password.into())) else {
            if let Some(login) = &self.login {
                login.unauthenticated(&Error::Unauthenticated("the credentials are not valid UTF-8".to_owned()));
            }
            return Err(wrong());
        };
        self.log_in(Some(&Credentials { user, password })).await.map_err(|error| match error {
            Error::Unauthenticated(reason) => Reply::error(format!("WRONGPASS {reason}")),
            error => error::from_store(&error),
        })
    }
}
