//! Blocking clients for the three APIs, built from the libraries that applications use.

mod etcd;
mod redis;

use std::{fmt, sync::Arc, thread::sleep, time::Duration};

use coracle::{
    client::{Client, ClientOptions, Credentials, pb},
    level::{Error, Level},
};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

pub(crate) use self::{
    etcd::{Etcd, prefix_end},
    redis::{Redis, Reply},
};
use crate::{
    network::Network,
    node::grpc_address,
    os::{self, Host},
    shape::{Shape, millis},
    trace::{count, violation},
};

/// Time within which everything must work again once the faults have stopped.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct User(pub(crate) &'static str);

pub(crate) const ADMIN: User = User("admin");
/// May read and write all keys.
pub(crate) const APPLICATION: User = User("application");
pub(crate) const READER: User = User("reader");
/// May use only keys that no workload uses.
pub(crate) const STRANGER: User = User("stranger");
/// Has credentials that the cluster does not know.
pub(crate) const IMPOSTOR: User = User("impostor");
/// Sends no credentials.
pub(crate) const ANONYMOUS: User = User("");

impl User {
    /// Returns the token or password.
    pub(crate) fn secret(self) -> String {
        format!("{:-<40}", self.0)
    }
}

/// The reason why a request has no result.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(crate) enum Failure {
    /// It has had no effect.
    Rejected(String),
    /// It has had no effect, because the credentials were refused or do not allow it.
    Denied(String),
    /// It may have had an effect, or may still have one.
    Unknown(String),
}

pub(crate) type Outcome<T> = Result<T, Failure>;

impl Failure {
    /// Converts the failure of a login to that of the request that was not sent because of it.
    fn before_request(self) -> Failure {
        if let Failure::Unknown(why) = self { Failure::Rejected(why) } else { self }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl std::error::Error for Failure {}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error {
            Error::Unauthenticated(_) | Error::PermissionDenied(_) => Failure::Denied(error.to_string()),
            _ if error.has_unknown_outcome() => Failure::Unknown(error.to_string()),
            Error::QuotaExceeded { .. }
            | Error::LowSpace
            | Error::SnapshotGone(_)
            | Error::LeaseExpired(_)
            | Error::Compacted { .. }
            | Error::Closed => Failure::Rejected(error.to_string()),
            _ if error.is_retryable() => Failure::Rejected(error.to_string()),
            _ => violation(format_args!("no fault explains this error: {error}")),
        }
    }
}

#[derive(Clone)]
pub(crate) struct Clients {
    pub(crate) runtime: Handle,
    pub(crate) network: Arc<Network>,
    pub(crate) shape: Shape,
}

impl Clients {
    pub(crate) fn block_on<T>(&self, request: impl Future<Output = T>) -> T {
        count("requests");
        self.runtime.block_on(request)
    }

    /// Returns a client of the native API that starts at `host`, or at any node. It moves on to the leader.
    pub(crate) fn native(&self, user: User, host: Option<Host>) -> Client {
        self.native_with(user, host, ClientOptions::default())
    }

    pub(crate) fn native_with(&self, user: User, host: Option<Host>, mut options: ClientOptions) -> Client {
        options.credentials = self.secret(user).map(|secret| match self.shape.has_passwords {
            true => Credentials::Password { user: user.0.to_owned(), password: secret },
            false => Credentials::Token(secret),
        });
        self.adapt(&mut options, host);
        let hosts = host.map_or(1..=self.shape.nodes, |host| host..=host);
        let _runtime = self.runtime.enter();
        Client::connect_lazy(hosts.map(|host| grpc_address(host).to_string()), options).expect("valid endpoints")
    }

    /// Keeps a client with its `host`, if it has one, and lets its first status request finish on slow links.
    pub(crate) fn adapt(&self, options: &mut ClientOptions, host: Option<Host>) {
        options.member_refresh = options.member_refresh.filter(|_| host.is_none());
        options.status = options.status.max(self.shape.link_delay_max * 10);
    }

    pub(crate) fn level(&self, user: User, host: Option<Host>) -> Level {
        let _runtime = self.runtime.enter();
        Level::new(Arc::new(self.native(user, host)))
    }

    /// Adds or replaces a user with one role, which is a right and a key prefix.
    pub(crate) fn set_user(&self, user: User, (right, prefix): (&str, &str), secret: String) -> anyhow::Result<()> {
        let role = pb::UserRole { right: right.to_owned(), prefix: prefix.to_owned().into() };
        let roles = Some(pb::UserRoles { roles: vec![role] });
        let mut request = pb::SetUserRequest { name: user.0.to_owned(), roles, ..Default::default() };
        *(if self.shape.has_passwords { &mut request.password } else { &mut request.token }) = Some(secret);
        Ok(self.block_on(self.native(ADMIN, None).set_user(request))?)
    }

    fn secret(&self, user: User) -> Option<String> {
        (self.shape.has_users && user != ANONYMOUS).then(|| user.secret())
    }

    /// Returns the first command on a connection to a Redis port.
    pub(crate) fn greeting(&self, user: User) -> String {
        match self.secret(user) {
            None => "PING".to_owned(),
            Some(password) if self.shape.has_passwords => format!("AUTH {} {password}", user.0),
            Some(token) => format!("AUTH {token}"),
        }
    }
}

/// Retries something that must succeed within the recovery timeout.
pub(crate) fn eventually<T>(what: &str, mut attempt: impl FnMut() -> anyhow::Result<T>) -> T {
    let deadline = os::now() + RECOVERY_TIMEOUT;
    let mut pause = millis(100);
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) if os::now() > deadline => {
                violation(format_args!("timed out after {RECOVERY_TIMEOUT:?} waiting until {what}: {error:#}"))
            }
            Err(_) => sleep(pause),
        }
        pause = (pause * 2).min(millis(1000));
    }
}
