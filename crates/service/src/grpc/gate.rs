//! Authenticates gRPC clients, and checks whether they may administer the cluster.
//!
//! A connection caches its last authentication, so further requests with the same credentials cost nothing. Health
//! checks and reflection are open to everyone, because probes often support neither credentials nor TLS.

use std::sync::Arc;

use coracle::level::{Error, Result, auth::UserRole};
use parking_lot::Mutex;
use tonic::codegen::http::{HeaderValue, Request, header::AUTHORIZATION};

use super::{
    kv::{after_login, to_status},
    routes::Route,
    service::Api,
};
use crate::{auth::Caller, listener::Peer};

/// Path prefix for all calls that require authentication.
const OWN_SERVICES: &str = "/coracle.";

/// Calls that describe only the node, and that trusted clients may make while its user table is incomplete.
const STATUS_CALLS: [&str; 8] = [
    "/coracle.v1.Cluster/Status",
    "/coracle.v1.Cluster/Members",
    "/coracle.v1.Inspection/Inspect",
    "/coracle.v1.Diagnostics/Diagnose",
    "/coracle.v1.Monitoring/Measure",
    "/coracle.v1.Problems/ListProblems",
    "/coracle.v1.Upgrades/GetUpgradeStatus",
    "/coracle.v1.Maintenance/LogEnd",
];

/// The permission that a call requires. Key permissions are checked by the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Right {
    /// Any client may make the call, even without authenticating.
    Anyone,
    /// Any authenticated client may make the call.
    User,
    /// The call changes the password that the client has authenticated with.
    Password,
    /// The call returns all data.
    Backup,
    /// The call returns all data on one node, which may have no leader.
    StaleBackup,
    /// The call controls one node.
    Node,
    /// The call changes the cluster.
    Cluster,
    /// The call shows or changes users.
    Users,
}

impl Right {
    pub(super) fn of(path: &str) -> Right {
        match Route::find(path) {
            Some((route, method)) => route.right(method),
            None if path.starts_with(OWN_SERVICES) => Right::User,
            None => Right::Anyone,
        }
    }

    /// Checks that a client has the permission, and otherwise records `request` in the audit log.
    pub(super) async fn check(self, caller: &Caller, request: &str) -> Result<()> {
        if matches!(self, Right::Backup | Right::StaleBackup) {
            caller.check_not_removed()?;
        }
        let checked = match self {
            Right::Anyone | Right::User => Ok(()),
            Right::Password => caller.password().map(drop),
            Right::Backup => caller.check_latest(&UserRole::Backup).await,
            Right::StaleBackup => caller.check_role(&UserRole::Backup),
            Right::Node => caller.check_admin_of_node().await,
            Right::Cluster => caller.check_admin().await,
            Right::Users => caller.check_admin_of_users().await,
        };
        caller.audit().check(request, &checked);
        checked
    }
}

/// A request's required permission, and its credentials.
pub(super) struct Claim {
    right: Right,
    authorization: Option<HeaderValue>,
}

impl Claim {
    /// Takes the credentials out of a request.
    pub(super) fn take_from<B>(request: &mut Request<B>) -> Claim {
        let right = Right::of(request.uri().path());
        let authorization = if right == Right::Anyone { None } else { request.headers_mut().remove(AUTHORIZATION) };
        Claim { right, authorization }
    }
}

/// One connection's authentication state.
pub(super) struct Gate {
    /// The API for requests that need no authentication.
    pub(super) open: Arc<Api>,
    peer: Peer,
    latest: Mutex<Option<Arc<LoggedIn>>>,
    /// Held while authenticating, because a client may open a connection with many concurrent requests.
    login: tokio::sync::Mutex<()>,
}

/// An authenticated client.
struct LoggedIn {
    /// The header with which it authenticated.
    authorization: Option<HeaderValue>,
    caller: Caller,
    /// The API, with a store that checks the client's roles.
    api: Arc<Api>,
}

impl Gate {
    pub(super) fn new(open: Arc<Api>, peer: Peer) -> Gate {
        Gate { open, peer, latest: Mutex::default(), login: tokio::sync::Mutex::default() }
    }

    /// Returns the API for a request, unless [`Gate::admit`] has to check the client first.
    pub(super) fn known(&self, claim: &Claim) -> Option<Arc<Api>> {
        match claim.right {
            Right::Anyone => Some(Arc::clone(&self.open)),
            Right::User => self.latest(claim.authorization.as_ref()).map(|client| Arc::clone(&client.api)),
            _ => None,
        }
    }

    /// Returns the cached client if it authenticated with the same header and still has access.
    fn latest(&self, authorization: Option<&HeaderValue>) -> Option<Arc<LoggedIn>> {
        let latest = self.latest.lock().clone()?;
        Some(latest).filter(|client| client.authorization.as_ref() == authorization && client.caller.user().is_ok())
    }

    /// Authenticates the client if necessary, and checks its permission. Attaches the [`caller`] to the request, and
    /// returns the API to serve it with.
    pub(super) async fn admit<B>(&self, claim: Claim, request: &mut Request<B>) -> Result<Arc<Api>> {
        let is_status = STATUS_CALLS.contains(&request.uri().path());
        if is_status && !self.open.access.completeness.is_complete() && self.peer.check_trusted().is_ok() {
            return Ok(Arc::clone(&self.open));
        }
        let client = self.log_in(claim.authorization).await?;
        claim.right.check(&client.caller, request.uri().path()).await.map_err(after_login)?;
        request.extensions_mut().insert(client.caller.clone());
        Ok(Arc::clone(&client.api))
    }

    async fn log_in(&self, authorization: Option<HeaderValue>) -> Result<Arc<LoggedIn>> {
        let _login = self.login.lock().await;
        if let Some(client) = self.latest(authorization.as_ref()) {
            return Ok(client);
        }
        let caller = self.open.access.log_in_with_header(&self.peer, authorization.as_ref()).await?;
        let api = Arc::new(self.open.for_client(&caller, &self.peer));
        let client = Arc::new(LoggedIn { authorization, caller, api });
        *self.latest.lock() = Some(Arc::clone(&client));
        Ok(client)
    }
}

/// Returns the client behind a request that needs more than [`Right::User`].
pub(super) fn caller<T>(request: &tonic::Request<T>) -> std::result::Result<Caller, tonic::Status> {
    let missing = || to_status(Error::PermissionDenied("the request was not authorized".to_owned()));
    request.extensions().get().cloned().ok_or_else(missing)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coracle::{
        client::{Client, ClientOptions, ClusterError, Credentials, pb},
        level::{
            Level, MemoryKv, Prefix,
            machine::wire::{Op, Txn},
            store::KvExt,
        },
    };
    use tokio::time::timeout;

    use super::{
        super::{ApiLimits, tests::start_with},
        *,
    };

    const TOKEN: &str = "0123456789abcdef0123456789abcdef";

    fn request(name: &str, right: &str, prefix: &'static str) -> pb::SetUserRequest {
        let role = pb::UserRole { right: right.to_owned(), prefix: prefix.into() };
        let roles = Some(pb::UserRoles { roles: vec![role] });
        pb::SetUserRequest { name: name.to_owned(), roles, ..pb::SetUserRequest::default() }
    }

    async fn put(client: &Client, key: &'static str) -> Result<()> {
        client.commit(Txn { ops: vec![Op::Put { key: key.into(), value: "v".into() }] }, None).await.map(drop)
    }

    /// Returns the request to add an admin with this token.
    fn ada(token: &str) -> pb::SetUserRequest {
        pb::SetUserRequest { token: Some(token.to_owned()), ..request("ada", "admin", "") }
    }

    #[tokio::test]
    async fn open_streams_of_a_client_with_credentials_survive_the_first_user() {
        let served = start_with(Arc::new(MemoryKv::new()), ApiLimits::default()).await;
        let options = ClientOptions::default().with_credentials(Credentials::Token(TOKEN.to_owned()));
        let client = Client::connect_lazy([&served.address], options).unwrap();
        let level = Level::new(Arc::new(client.clone()));
        let mut watch = level.watch(Prefix("a/")).await.unwrap();
        put(&client, "a/1").await.unwrap();
        client.set_user(ada(TOKEN)).await.unwrap();
        put(&client, "a/2").await.unwrap();
        for key in ["a/1", "a/2"] {
            let next = timeout(Duration::from_secs(30), watch.next()).await.expect("the watch continues");
            assert_eq!(next.unwrap().unwrap().changes[0].key(), key);
        }
    }

    #[tokio::test]
    async fn clients_have_to_log_in_once_there_are_users() {
        let served = start_with(Arc::new(MemoryKv::new()), ApiLimits::default()).await;
        // Hashing a password can take seconds on a busy machine.
        let connect = |options: ClientOptions| {
            Client::connect_lazy([&served.address], options.with_deadline(Duration::from_secs(60))).unwrap()
        };
        let anyone = connect(ClientOptions::default());
        put(&anyone, "a/1").await.unwrap();
        for (invalid, part) in [
            (ada("short"), "32"),
            (request("ada", "all", ""), "unknown role \"all\""),
            (pb::SetUserRequest { password: Some("short".to_owned()), ..ada(TOKEN) }, "8 characters"),
            (pb::SetUserRequest { name: String::new(), ..ada(TOKEN) }, "name"),
        ] {
            let error = anyone.set_user(invalid).await.unwrap_err();
            assert!(matches!(&error, ClusterError::Refused(refusal) if refusal.reason.contains(part)), "{error}");
        }
        anyone.set_user(ada(TOKEN)).await.unwrap();
        assert!(matches!(put(&anyone, "a/1").await, Err(Error::Unauthenticated(_))));
        assert!(matches!(anyone.users().await, Err(ClusterError::Call(Error::Unauthenticated(_)))));

        let admin = connect(ClientOptions::default().with_credentials(Credentials::Token(TOKEN.to_owned())));
        let password = "long password".to_owned();
        let web = pb::SetUserRequest { password: Some(password.clone()), ..request("web", "write", "a/") };
        admin.set_user(web).await.unwrap();
        let users = admin.users().await.unwrap();
        let users: Vec<_> = users.iter().map(|user| (&user.name[..], user.has_password, user.has_token)).collect();
        assert_eq!(users, [("ada", false, true), ("web", true, false)]);

        let web = Credentials::Password { user: "web".to_owned(), password };
        let web = connect(ClientOptions::default().with_credentials(web));
        put(&web, "a/2").await.unwrap();
        assert!(matches!(put(&web, "b/2").await, Err(Error::PermissionDenied(_))));
        assert!(matches!(web.users().await, Err(ClusterError::Call(Error::PermissionDenied(_)))));
        assert!(matches!(web.leave(1).await, Err(ClusterError::Call(Error::PermissionDenied(_)))));
        assert!(matches!(web.verify(false).await, Err(ClusterError::Call(Error::PermissionDenied(_)))));
        web.members().await.unwrap();
        admin.remove_user("web").await.unwrap();
        assert!(matches!(put(&web, "a/3").await, Err(Error::Unauthenticated(_))));
    }

    #[test]
    fn changes_of_the_cluster_and_of_users_need_an_admin() {
        for (path, expected) in [
            ("/grpc.health.v1.Health/Check", Right::Anyone),
            ("/coracle.v1.KeyValueStore/Put", Right::User),
            ("/coracle.v1.KeyValueStore/Transact", Right::User),
            ("/coracle.v1.New/Call", Right::User),
            ("/coracle.v1.Metadata/List", Right::User),
            ("/coracle.v1.Monitoring/Measure", Right::User),
            ("/coracle.v1.Diagnostics/ListClients", Right::Node),
            ("/coracle.v1.Cluster/Status", Right::User),
            ("/coracle.v1.Cluster/Members", Right::User),
            ("/coracle.v1.Cluster/Join", Right::Cluster),
            ("/coracle.v1.Cluster/New", Right::Cluster),
            ("/coracle.v1.Cluster/Snapshot", Right::Node),
            ("/coracle.v1.Maintenance/LogEnd", Right::Node),
            ("/coracle.v1.Maintenance/Backup", Right::Backup),
            ("/coracle.v1.Maintenance/ReadState", Right::Cluster),
            ("/coracle.v1.Maintenance/ReadLog", Right::Cluster),
            ("/coracle.v1.Authentication/ChangePassword", Right::Password),
            ("/coracle.v1.Authentication/Disable", Right::Cluster),
            ("/coracle.v1.Space/Usage", Right::User),
            ("/coracle.v1.Space/SetQuota", Right::Cluster),
            ("/coracle.v1.Space/Defragment", Right::Node),
            ("/coracle.v1.Verification/Start", Right::Cluster),
            ("/coracle.v1.Verification/Latest", Right::User),
            ("/coracle.v1.Users/List", Right::Users),
        ] {
            assert_eq!(Right::of(path), expected, "{path}");
        }
    }
}
