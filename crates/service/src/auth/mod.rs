//! Access control for the client ports.
//!
//! A port authenticates its client once per connection, with [`AccessControl::log_in`]. [`Caller::kv`] then returns a
//! store that checks the user's current roles on every call.

mod audit;
mod caller;
mod claims;
mod passwords;
pub(crate) mod recovery;
mod removal;
pub(crate) mod secret;
mod store;
#[cfg(test)]
mod tests;
pub(crate) mod ticket;

use std::{io, path::Path, sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use coracle::{
    Node,
    client::Credentials,
    internal::StoreState,
    level::{
        Error, ReadAt, Result,
        auth::{UserTable, Users},
        store::{Kv, KvExt},
    },
    storage::SnapshotSource,
};
use tokio::{task::JoinSet, time::timeout};
use tonic::codegen::http::HeaderValue;

#[cfg(feature = "etcd")]
pub(crate) use self::ticket::Tickets;
pub(crate) use self::{
    audit::{Action, Audit},
    caller::Caller,
    ticket::SigningKey,
};
use self::{
    caller::{Login, Proof},
    passwords::PasswordChecks,
    removal::Removal,
    secret::hash_token,
};
use crate::{
    admin::Completeness,
    internal::probes,
    listener::{Peer, SharedHistory},
};

/// The user name that clients send if they only have a password, as in Redis.
const NAMELESS: &str = "default";
const NO_USERS: &str = "users are stored in the key-value store, which a node with a custom state machine lacks; enable it with Builder::key_value_store, or restrict access with client certificates";
/// Timeout for fetching the latest users, which only the leader knows.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// The same timeout for a node without users, whose cluster may still be electing its first leader.
const NEW_STATE_TIMEOUT: Duration = Duration::from_secs(5);

/// A node's access control. Clones are cheap.
#[derive(Clone)]
pub(crate) struct AccessControl {
    kv: Arc<dyn Kv>,
    history: SharedHistory,
    /// `None` if the store does not support users.
    users: Option<Arc<dyn Users>>,
    /// `None` until [`AccessControl::follow`] is called.
    node: Option<Node>,
    pub(crate) completeness: Completeness,
    removal: Removal,
    passwords: Arc<PasswordChecks>,
    /// The node's data directory.
    directory: Option<Arc<Path>>,
    pub(crate) audit: Audit,
}

impl AccessControl {
    /// Creates the access control for a store. An operator with access to `directory` can recover the users.
    pub(crate) fn new(kv: Arc<dyn Kv>, directory: Option<&Path>) -> io::Result<AccessControl> {
        let users = kv.users();
        Ok(AccessControl {
            history: SharedHistory::new(kv.clone()),
            kv,
            users,
            node: None,
            completeness: Completeness::default(),
            removal: Removal::default(),
            passwords: Arc::new(PasswordChecks::new()?),
            directory: directory.map(Arc::from),
            audit: Audit::new(),
        })
    }

    /// Rejects authentication until the node's user table is complete, and data requests once the node has been
    /// removed. Spawns tasks on `tasks`.
    pub(crate) async fn follow(self, node: &Node, tasks: &mut JoinSet<()>) -> AccessControl {
        let completeness = Completeness::follow(node, tasks).await;
        AccessControl { node: Some(node.clone()), completeness, removal: Removal::follow(node, tasks), ..self }
    }

    /// Authenticates a client by its credentials, or otherwise by its certificate. Until the first user exists, every
    /// trusted client has full access.
    ///
    /// # Errors
    /// [`Error::Unauthenticated`] without valid credentials, [`Error::Unavailable`] while the user table is incomplete,
    /// and [`Error::Busy`] if too many password checks are queued.
    pub(crate) async fn log_in(&self, peer: &Peer, credentials: Option<&Credentials>) -> Result<Caller> {
        self.try_log_in(peer, credentials).await.inspect_err(|error| {
            let name = match credentials {
                // An unknown name may be a password that was typed into the wrong field.
                Some(Credentials::Password { user, .. }) => self.table().contains_key(user).then_some(user.as_str()),
                Some(_) => None,
                None => peer.certified_user().ok(),
            };
            self.audit.of(peer, name).check_login(error);
        })
    }

    /// Like [`AccessControl::log_in`], with the credentials in an HTTP `authorization` header.
    pub(crate) async fn log_in_with_header(&self, peer: &Peer, header: Option<&HeaderValue>) -> Result<Caller> {
        let credentials = header.map(|header| from_authorization(header.as_bytes())).transpose();
        let credentials = credentials.inspect_err(|error| self.audit.of(peer, None).check_login(error))?;
        self.log_in(peer, credentials.as_ref()).await
    }

    /// Like [`AccessControl::log_in`], but does not record a failure in the audit log.
    pub(crate) async fn try_log_in(&self, peer: &Peer, credentials: Option<&Credentials>) -> Result<Caller> {
        peer.check_tls()?;
        if let Err(error) = peer.check_certificate() {
            // Access to the data directory proves more than a certificate, which may be what the operator has lost.
            return match credentials {
                Some(Credentials::Token(token)) if self.is_recovery_token(token) => {
                    self.completeness.check().await.map(|()| self.caller(peer, Login::Operator))
                }
                _ => Err(error),
            };
        }
        self.completeness.check().await?;
        let version = self.version();
        let mut login = self.authenticate(peer, credentials).await;
        // This node may not have applied the new user yet.
        let names_user = credentials.is_some() || peer.certified_user().is_ok();
        let has_leader = || self.node.as_ref().is_some_and(|node| node.group().raft_status().leader.is_some());
        let is_unchecked = credentials.is_some() && matches!(login, Ok(Login::Anyone)) && has_leader();
        if is_unchecked || names_user && matches!(login, Err(Error::Unauthenticated(_))) {
            self.refresh(REFRESH_TIMEOUT).await;
            if self.version() != version {
                login = self.authenticate(peer, credentials).await;
            }
        }
        login.map(|login| self.caller(peer, login))
    }

    /// Checks the preconditions for authentication: a connection that the port accepts, and a complete user table.
    pub(crate) async fn admit(&self, peer: &Peer) -> Result<()> {
        peer.check_certificate().inspect_err(|error| self.audit.of(peer, None).check_login(error))?;
        self.completeness.check().await
    }

    fn caller(&self, peer: &Peer, login: Login) -> Caller {
        if let Login::User { name, id, .. } = &login {
            peer.account.set_user(id.0, name);
        }
        Caller::new(self.clone(), self.audit.of(peer, login.audit_name()), login, Some(peer.account.clone()))
    }

    fn is_recovery_token(&self, token: &str) -> bool {
        self.directory.as_ref().is_some_and(|directory| recovery::is_valid(directory, token))
    }

    /// Returns a client without credentials.
    pub(crate) fn anyone(&self) -> Caller {
        Caller::new(self.clone(), self.audit.clone(), Login::Anyone, None)
    }

    /// Returns a snapshot of all data, for an admin.
    pub(crate) async fn backup(&self) -> Result<Box<dyn SnapshotSource>> {
        self.kv.backup().await
    }

    /// Returns the store's user management interface.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if the store does not support users.
    pub(crate) fn users(&self) -> Result<&dyn Users> {
        self.users.as_deref().ok_or_else(|| Error::Unsupported(NO_USERS.to_owned()))
    }

    /// Hashes a new password, within the same CPU limit as password checks.
    pub(crate) async fn hash_password(&self, password: String) -> Result<String> {
        self.passwords.hash(password).await
    }

    fn table(&self) -> Arc<UserTable> {
        self.users.as_ref().map(|users| users.table()).unwrap_or_default()
    }

    fn version(&self) -> u64 {
        self.users.as_ref().map_or(0, |users| users.version())
    }

    /// Waits until this node has applied all earlier user changes. Returns `false` if that fails or times out.
    async fn refresh(&self, time_max: Duration) -> bool {
        if self.users.is_none() {
            return true;
        }
        let read = async {
            // A store that does not exist has no users.
            if let Some(node) = self.node.as_ref().filter(|node| matches!(StoreState::of(node), StoreState::NotCreated))
                && matches!(StoreState::confirmed(node).await, Ok(StoreState::NotCreated))
            {
                return true;
            }
            self.kv.get_many(ReadAt::Linearizable, Vec::new()).await.is_ok()
        };
        timeout(time_max, read).await.unwrap_or(false)
    }

    async fn authenticate(&self, peer: &Peer, credentials: Option<&Credentials>) -> Result<Login> {
        let table = self.table();
        if table.is_empty() {
            return match (peer.check_trusted(), credentials) {
                (Err(_), Some(Credentials::Token(token))) if self.is_recovery_token(token) => Ok(Login::Operator),
                (trusted, _) => trusted.map(|()| Login::Anyone),
            };
        }
        match credentials {
            None => {
                let name = peer.certified_user()?;
                let user = table.get(name).filter(|user| user.has_certificate);
                let unknown =
                    || denied("the client certificate does not match a user with certificate authentication enabled");
                Ok(Login::new(name, user.ok_or_else(unknown)?, Proof::Certificate))
            }
            Some(Credentials::Password { user, password }) => self.check_password(&table, user, password).await,
            Some(Credentials::Token(token)) => self.check_token(&table, token),
            Some(_) => Err(denied("unsupported credential type")),
        }
    }

    fn check_token(&self, table: &UserTable, token: &str) -> Result<Login> {
        let hash = hash_token(token);
        if let Some((name, user)) = table.iter().find(|(_, user)| user.token.as_ref() == Some(&hash)) {
            return Ok(Login::new(name, user, Proof::Token(hash)));
        }
        if self.is_recovery_token(token) {
            return Ok(Login::Operator);
        }
        Err(denied("invalid token"))
    }

    /// Checks a password. A token is accepted in its place, for protocols that only have passwords, and needs no name.
    async fn check_password(&self, table: &UserTable, name: &str, password: &str) -> Result<Login> {
        let user = table.get(name);
        if user.is_none() && name == NAMELESS {
            return self.check_token(table, password);
        }
        let token = user.and_then(|user| user.token.clone());
        if let (Some(user), Some(token)) = (user, token.filter(|token| *token == hash_token(password))) {
            return Ok(Login::new(name, user, Proof::Token(token)));
        }
        // An unknown user takes as long and returns the same error as a wrong password, which prevents user
        // enumeration.
        let stored = user.and_then(|user| user.password.clone()).unwrap_or_else(secret::unknown_password);
        let is_valid = self.passwords.is_valid(name, password, &stored).await?;
        probes::PASSWORD_CHECKED.widen();
        match user.filter(|_| is_valid) {
            Some(user) => Ok(Login::new(name, user, Proof::Password(stored))),
            None => Err(denied("invalid user name or password")),
        }
    }
}

fn denied(reason: &str) -> Error {
    Error::Unauthenticated(reason.to_owned())
}

/// Parses an HTTP `authorization` header: `Bearer TOKEN`, or `Basic` followed by Base64-encoded `USER:PASSWORD`.
///
/// # Errors
/// [`Error::Unauthenticated`] if the header has another form.
fn from_authorization(header: &[u8]) -> Result<Credentials> {
    let parse = || {
        let (scheme, value) = std::str::from_utf8(header).ok()?.split_once(' ')?;
        if scheme.eq_ignore_ascii_case("Bearer") {
            return Some(Credentials::Token(value.trim().to_owned()));
        }
        let value = scheme.eq_ignore_ascii_case("Basic").then_some(value.trim())?;
        let text = String::from_utf8(BASE64_STANDARD.decode(value).ok()?).ok()?;
        let (user, password) = text.split_once(':')?;
        Some(Credentials::Password { user: user.to_owned(), password: password.to_owned() })
    };
    parse().ok_or_else(|| denied("invalid authorization header; expected \"Bearer TOKEN\" or Basic credentials"))
}
