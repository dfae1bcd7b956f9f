//! Authenticated clients.

use std::sync::Arc;

use coracle::level::{
    Error, Result,
    auth::{User, UserId, UserRole, UserTable},
    store::Kv,
};
use coracle_listener::Account;
use parking_lot::Mutex;

use super::{AccessControl, Audit, NEW_STATE_TIMEOUT, REFRESH_TIMEOUT, denied, store::CheckedKv};
use crate::{internal::probes, listener::MeteredKv};

/// An authenticated client. Clones are cheap, and share the cached roles.
#[derive(Clone)]
pub(crate) struct Caller(Arc<State>);

struct State {
    access: AccessControl,
    audit: Audit,
    login: Login,
    /// The account of the client's connection, if it has one.
    account: Option<Account>,
    /// The cached user, with the user table version that it came from.
    latest: Mutex<Option<(u64, Result<Arc<User>>)>>,
}

/// The way in which a client authenticated.
pub(super) enum Login {
    /// Without credentials, before any users existed.
    Anyone,
    /// With a recovery token, which requires access to the node's data directory.
    Operator,
    User {
        name: String,
        id: UserId,
        proof: Proof,
    },
}

/// A client's stored credential at the time it authenticated. Changing the credential revokes the client's access.
pub(super) enum Proof {
    Password(String),
    Token(String),
    Certificate,
}

impl Login {
    pub(super) fn new(name: &str, user: &User, proof: Proof) -> Login {
        Login::User { name: name.to_owned(), id: user.id, proof }
    }

    pub(super) fn audit_name(&self) -> Option<&str> {
        match self {
            Login::Anyone => None,
            // User names cannot contain a colon.
            Login::Operator => Some(":recovery"),
            Login::User { name, .. } => Some(name),
        }
    }

    /// Returns the user with its current roles.
    fn user(&self, table: &UserTable) -> Result<Arc<User>> {
        match self {
            Login::Anyone if table.is_empty() => Ok(Arc::new(User::anyone())),
            Login::Anyone => Err(denied("no credentials provided, and authentication is now required")),
            Login::Operator => Err(Error::PermissionDenied("a recovery token can only manage users".to_owned())),
            Login::User { name, id, proof } => {
                let user = table.get(name).filter(|user| user.id == *id);
                let user = user.filter(|user| !probes::CREDENTIALS_CHANGED.finds(!proof.holds(user))).cloned();
                user.ok_or_else(|| denied("credentials revoked: the user was removed or its credentials changed"))
            }
        }
    }
}

impl Proof {
    fn holds(&self, user: &User) -> bool {
        match self {
            Proof::Password(hash) => user.password.as_ref() == Some(hash),
            Proof::Token(hash) => user.token.as_ref() == Some(hash),
            Proof::Certificate => user.has_certificate,
        }
    }
}

impl Caller {
    pub(super) fn new(access: AccessControl, audit: Audit, login: Login, account: Option<Account>) -> Caller {
        Caller(Arc::new(State { access, audit, login, account, latest: Mutex::default() }))
    }

    /// Returns the user with its roles from this node's local state. This takes nanoseconds unless a user has changed.
    ///
    /// # Errors
    /// [`Error::Unauthenticated`] if the client has had its access revoked.
    pub(crate) fn user(&self) -> Result<Arc<User>> {
        let State { access, login, latest, .. } = &*self.0;
        let version = access.version();
        let mut latest = latest.lock();
        if let Some((known, user)) = &*latest
            && *known == version
        {
            return user.clone();
        }
        let user = login.user(&access.table());
        *latest = Some((version, user.clone()));
        user
    }

    /// Like [`Caller::user`], for a request that reads or writes data.
    ///
    /// # Errors
    /// Also those of [`Caller::check_not_removed`].
    pub(crate) fn data_user(&self) -> Result<Arc<User>> {
        self.check_not_removed()?;
        self.user()
    }

    /// Checks that this node may serve data.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if it has been removed from its cluster.
    pub(crate) fn check_not_removed(&self) -> Result<()> {
        self.0.access.removal.check()
    }

    /// Checks that this node knows its cluster's users.
    ///
    /// # Errors
    /// [`Error::Unavailable`] while the user table is incomplete.
    pub(crate) async fn check_users_known(&self) -> Result<()> {
        self.0.access.completeness.check().await
    }

    /// Returns a store that checks the user's current roles on every call.
    pub(crate) fn kv(&self) -> Arc<dyn Kv> {
        self.kv_with(Some(self.audit().clone()))
    }

    /// Like [`Caller::kv`], but records denied calls only if there is an `audit`.
    pub(crate) fn kv_with(&self, audit: Option<Audit>) -> Arc<dyn Kv> {
        let State { access, account, .. } = &*self.0;
        let Some(mut kv) = access.users.as_ref().map(|users| users.store_of(self.id())) else {
            return access.kv.clone();
        };
        if let Some(account) = account {
            kv = Arc::new(MeteredKv::new(kv, access.history.clone(), account.clone()));
        }
        Arc::new(CheckedKv::new(self.clone(), kv, audit))
    }

    pub(crate) fn audit(&self) -> &Audit {
        &self.0.audit
    }

    /// Returns the user's name, and the stored password hash that the client authenticated against.
    ///
    /// # Errors
    /// [`Error::PermissionDenied`] for other credentials. A stolen token must not yield a password that outlives it.
    pub(crate) fn password(&self) -> Result<(&str, &str)> {
        match &self.0.login {
            Login::User { name, proof: Proof::Password(hash), .. } => Ok((name, hash)),
            _ => Err(Error::PermissionDenied("authenticate with your current password to change it".to_owned())),
        }
    }

    pub(super) fn login(&self) -> &Login {
        &self.0.login
    }

    pub(crate) fn name(&self) -> Option<&str> {
        if let Login::User { name, .. } = &self.0.login { Some(name) } else { None }
    }

    fn id(&self) -> UserId {
        if let Login::User { id, .. } = &self.0.login { *id } else { UserId::ANYONE }
    }

    /// Checks that the user may change the cluster. The check reflects all user changes that completed earlier.
    ///
    /// # Errors
    /// [`Error::PermissionDenied`] without the role. [`Error::Unavailable`] if the node cannot fetch the latest users.
    pub(crate) async fn check_admin(&self) -> Result<()> {
        self.check_latest(&UserRole::Admin).await
    }

    /// Like [`Caller::check_admin`], but `role` is sufficient.
    pub(crate) async fn check_latest(&self, role: &UserRole) -> Result<()> {
        let access = &self.0.access;
        let time_max = if access.table().is_empty() { NEW_STATE_TIMEOUT } else { REFRESH_TIMEOUT };
        let is_latest = access.refresh(time_max).await;
        self.check_role(role)?;
        if is_latest {
            return Ok(());
        }
        let why = "cannot check permissions: no leader is reachable";
        Err(Error::Unavailable(why.to_owned()))
    }

    /// Checks that the user may control this node. This uses the node's local user table, so it works without a leader.
    ///
    /// # Errors
    /// [`Error::PermissionDenied`] without the role.
    pub(crate) async fn check_admin_of_node(&self) -> Result<()> {
        if self.check_role(&UserRole::Admin).is_err() {
            // This node may not have applied the role grant yet.
            self.0.access.refresh(REFRESH_TIMEOUT).await;
        }
        self.check_role(&UserRole::Admin)
    }

    pub(crate) fn check_role(&self, role: &UserRole) -> Result<()> {
        let user = self.user()?;
        if user.is_admin() || user.roles.contains(role) {
            return Ok(());
        }
        let roles = if *role == UserRole::Backup { "backup or admin" } else { "admin" };
        Err(Error::PermissionDenied(format!("this operation requires the {roles} role")))
    }

    /// Checks that the user may change users.
    ///
    /// # Errors
    /// Same as [`Caller::check_admin`].
    pub(crate) async fn check_admin_of_users(&self) -> Result<()> {
        if matches!(self.0.login, Login::Operator) { Ok(()) } else { self.check_admin().await }
    }

    /// Returns the local user table's version.
    pub(super) fn version(&self) -> u64 {
        self.0.access.version()
    }

    /// Waits until the client loses its access, and returns the reason.
    pub(crate) async fn revoked(self) -> Error {
        loop {
            let version = self.version();
            match (self.user(), &self.0.access.users) {
                (Err(error), _) => return error,
                (Ok(_), Some(users)) => users.changed(version).await,
                (Ok(_), None) => std::future::pending().await,
            }
        }
    }

    /// Waits until the user table changes from this version.
    pub(super) async fn changed(self, version: u64) {
        if let Some(users) = &self.0.access.users {
            users.changed(version).await;
        }
    }
}
