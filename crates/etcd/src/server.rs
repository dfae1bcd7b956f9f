//! Authenticates each request, and dispatches it to its handler.

use std::{collections::HashMap, fmt, future::ready, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use coracle_level::{
    Error, HandleOptions, ReadAt,
    auth::UserId,
    handle::Sessions,
    history::{HistoryCommand, HistoryStatus, Retention},
    internal::retry,
    store::{Kv, KvExt, ReadRequest, WriteRequest},
};
use coracle_listener::{Account, Budget, Purpose, Reservation, cpu};
use coracle_proto::framing;
use futures_util::{
    FutureExt, Stream, StreamExt, TryStreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use prost::Message;
use serde_json::json;
use tokio::{
    sync::{OnceCell, watch},
    time::sleep,
};
use tonic::{
    Code, Status,
    body::Body,
    codegen::http::{
        self, HeaderMap, Request, Response, StatusCode,
        header::{AUTHORIZATION, ORIGIN},
    },
};

use crate::{
    Cluster, LeaderStatus, cluster,
    error::{self, Result, status},
    grpc::{self, Messages},
    health, json, kv, lease, lock,
    method::{self, Method},
    origin::Origin,
    pb,
    range::{self, Listing, Pages},
    store::Store,
    txn,
    watch::{Hub, Output},
};

/// Maximum size of a request. The store's limits apply too.
const REQUEST_BYTES_MAX: usize = 8 << 20;
/// Maximum size of each streamed request. Two maximum-length keys fit.
const STREAM_REQUEST_BYTES_MAX: usize = 132 << 10;
/// Maximum size of a request that needs no authentication.
const OPEN_REQUEST_BYTES_MAX: usize = 64 << 10;
/// Maximum number of in-flight lease renewals per stream.
const RENEWALS_MAX: usize = 256;
/// Pause between checks that history is enabled.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The headers with which gRPC and JSON clients ask for an error if the node has no leader.
const LEADER_HEADERS: [&str; 2] = ["hasleader", "grpc-metadata-hasleader"];

/// A call that only administrators may make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    /// [`Cluster::defragment`].
    Defragment,
    /// [`Cluster::move_leader`].
    MoveLeader,
}

/// Authenticates a connection's client.
#[async_trait]
pub trait Login: Send + Sync {
    /// Returns a request's user, and a store that enforces the user's permissions. Without a token, the connection
    /// itself may identify the user.
    async fn log_in(&self, token: Option<&str>) -> coracle_level::Result<(UserId, Arc<dyn Kv>)>;

    /// Returns the connection's account in the server's budget. The stores from `log_in` must then be the server's own,
    /// with nothing but Coracle's permission checks and reservations in between.
    fn account(&self) -> Option<Account> {
        None
    }

    /// Checks a password. Returns a token that all nodes accept, or `None` if the store has no users.
    async fn authenticate(&self, name: &str, password: &str) -> coracle_level::Result<Option<String>>;

    /// Checks that a request's user may perform an operation. The default denies all of them.
    async fn authorize(&self, _token: Option<&str>, _operation: Operation) -> coracle_level::Result<()> {
        Err(Error::PermissionDenied("this server has no administrators".to_owned()))
    }
}

/// Serves etcd requests. Enables the store's [history](coracle_level::history) if necessary.
pub struct Server {
    /// The store, without permission checks.
    pub(crate) root: Store,
    sessions: Mutex<HashMap<UserId, Sessions>>,
    has_history: OnceCell<()>,
    hub: Arc<Hub>,
    leader: watch::Receiver<LeaderStatus>,
    is_stopped: watch::Sender<bool>,
}

enum Reply {
    Messages(Messages),
    /// A range that is sent in pieces, which gRPC and JSON frame differently.
    Pages(Box<Pages>),
    /// A watch stream, whose messages are in chunks.
    Watch(BoxStream<'static, Result<Output>>),
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").finish_non_exhaustive()
    }
}

/// Returns the response for a request that cannot be served, as gRPC or JSON depending on its path.
pub fn refuse(path: &str, status: Status) -> Response<Body> {
    if method::is_grpc(path) { status.into_http() } else { json::failure(&status) }
}

/// Returns a body's requests. For a stream, whose body the port does not count, it charges for the incomplete one.
fn charged(method: Method, body: Body, account: Account, parse: impl FnOnce(Body) -> Messages) -> Messages {
    if !method.is_stream() {
        return parse(body);
    }
    let memory = Arc::new(Mutex::new(account.reservation(Purpose::Write)));
    let received = memory.clone();
    let body = body.map_frame(move |frame| {
        let memory = &mut *received.lock();
        memory.resize(memory.bytes() + frame.data_ref().map_or(0, Bytes::len));
        frame
    });
    parse(Body::new(body)).inspect(move |_| memory.lock().resize(0)).boxed()
}

impl Server {
    /// Creates a server for a store that runs in this process.
    pub fn new(kv: Arc<dyn Kv>, cluster: Arc<dyn Cluster>) -> Server {
        Server::create(kv, cluster, &Budget::default(), false)
    }

    /// Like [`Server::new`], but for a node's own store, and with a memory budget that other ports share.
    pub fn with_budget(kv: Arc<dyn Kv>, cluster: Arc<dyn Cluster>, budget: &Budget) -> Server {
        Server::create(kv, cluster, budget, true)
    }

    fn create(kv: Arc<dyn Kv>, cluster: Arc<dyn Cluster>, budget: &Budget, is_local: bool) -> Server {
        let leader = cluster.leader_status();
        let sessions = Sessions::new(kv.clone());
        let account = budget.account("etcd", None);
        let origin = Arc::new(Origin::new(kv.clone()));
        let root = Store { root: Some(kv.clone()), kv, account, sessions, cluster, origin };
        Server {
            leader,
            hub: Hub::new(root.kv.clone(), root.account.clone(), is_local),
            root,
            sessions: Mutex::default(),
            has_history: OnceCell::new(),
            is_stopped: watch::Sender::new(false),
        }
    }

    /// Enables history, which needs a leader, and re-enables it whenever it is disabled. Never returns.
    /// Without this, the first request enables history.
    pub async fn maintain(&self) {
        loop {
            // A failed attempt is repeated like any other.
            let _ = self.enable_history().await;
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Closes all streams, so that their clients fail over to another node.
    pub fn stop(&self) {
        self.is_stopped.send_replace(true);
    }

    async fn enable_history(&self) -> coracle_level::Result<()> {
        let status = |at| self.root.read::<Option<HistoryStatus>>(at, ReadRequest::History);
        if status(ReadAt::Stale).await?.is_none() && status(ReadAt::Linearizable).await?.is_none() {
            let enable = WriteRequest::History(HistoryCommand::Enable(Retention::default()));
            retry(&HandleOptions::default(), || self.root.kv.update(enable.clone(), None)).await?;
            tracing::info!("enabled history, which the etcd API requires");
        }
        Ok(())
    }

    pub(crate) async fn require_history(&self) -> coracle_level::Result<()> {
        self.has_history.get_or_try_init(|| self.enable_history()).await.copied()
    }

    /// Responds to a request whose path satisfies [`is_etcd_path`](crate::is_etcd_path). Without `login`, the client
    /// has full access.
    pub async fn respond(&self, request: Request<Body>, login: Option<&dyn Login>) -> Response<Body> {
        let (http::request::Parts { method: verb, uri, headers, .. }, body) = request.into_parts();
        let respond = async {
            // Any web page could otherwise write to a node on localhost.
            if headers.contains_key(ORIGIN) {
                return Err(Status::permission_denied("requests with an Origin header are not allowed"));
            }
            let bytes_max = |method: Method| match method {
                _ if method.is_stream() => STREAM_REQUEST_BYTES_MAX,
                _ if method.is_open() => OPEN_REQUEST_BYTES_MAX,
                _ => REQUEST_BYTES_MAX,
            };
            let account = || login.and_then(Login::account).unwrap_or_else(|| self.root.account.clone());
            if method::is_grpc(uri.path()) {
                let method = Method::find(uri.path())?;
                let requests =
                    charged(method, body, account(), |body| grpc::requests(body, &headers, bytes_max(method)));
                return Ok(grpc::respond(match self.call(method, &headers, requests, login).await? {
                    Reply::Messages(messages) => Ok(messages),
                    Reply::Pages(pages) => pages.into_message().await,
                    Reply::Watch(outputs) => {
                        Ok(outputs.map_ok(|output| stream::iter(output.map(Ok))).try_flatten().boxed())
                    }
                }));
            }
            let method = match uri.path() {
                path if health::is_probe(path) => return Ok(health::respond(self, &verb, &uri).await),
                "/version" => {
                    let versions = json!({ "etcdserver": cluster::VERSION, "etcdcluster": cluster::VERSION });
                    return Ok(json::response(StatusCode::OK, versions.to_string()));
                }
                _ if verb != http::Method::POST => return Err(Status::unimplemented("the JSON gateway requires POST")),
                path => Method::find(path)?,
            };
            // The body is parsed only once the client is authenticated.
            let parse = |body| stream::once(json::requests(method, body, bytes_max(method))).try_flatten().boxed();
            let requests = charged(method, body, account(), parse);
            match self.call(method, &headers, requests, login).await? {
                Reply::Messages(messages) => json::respond(method, messages, account()).await,
                Reply::Pages(pages) => json::respond_in_pages(*pages),
                Reply::Watch(outputs) => json::respond(method, outputs.map_ok(Output::concat).boxed(), account()).await,
            }
        };
        respond.await.unwrap_or_else(|status| refuse(uri.path(), status))
    }

    /// Returns a store that enforces the requesting user's permissions.
    async fn store(&self, headers: &HeaderMap, login: Option<&dyn Login>) -> Result<Store> {
        let Some(login) = login else { return Ok(self.root.clone()) };
        let token = token(headers);
        let (user, kv) = login.log_in(token).await.map_err(|error| match error {
            Error::Unauthenticated(_) if token.is_none() => error::invalid("user name is empty"),
            error => status(error),
        })?;
        let mut pools = self.sessions.lock();
        if !pools.contains_key(&user)
            && let Some(table) = self.root.kv.users().map(|users| users.table())
        {
            pools.retain(|id, _| table.values().any(|user| user.id == *id));
        }
        let sessions = pools.entry(user).or_insert_with(|| Sessions::new(self.root.kv.clone())).clone();
        let account = login.account();
        let root = account.as_ref().map(|_| self.root.kv.clone());
        let account = account.unwrap_or_else(|| self.root.account.clone());
        Ok(Store { kv, root, account, sessions, cluster: self.root.cluster.clone(), origin: self.root.origin.clone() })
    }

    async fn call(
        &self,
        method: Method,
        headers: &HeaderMap,
        mut requests: Messages,
        login: Option<&dyn Login>,
    ) -> Result<Reply> {
        let requires_leader = self.check_leader(headers).await?;
        self.require_history().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let store = self.store(headers, login.filter(|_| !method.is_open())).await?;
        authorize(method, headers, login).await?;
        match method {
            Method::Watch => return Ok(self.watch(store, requests, requires_leader)),
            Method::KeepAlive => {
                let renew = move |request: Result<_>| {
                    let store = store.clone();
                    async move { framing::encode(&lease::keep_alive(&store, grpc::decode(request?)?).await?) }
                };
                return Ok(Reply::Messages(self.stream(requests.map(renew).buffered(RENEWALS_MAX), requires_leader)));
            }
            _ => {}
        }
        let request = requests.next().await.ok_or_else(|| Status::internal("missing request message"))??;
        // Boxing each method's future keeps the enclosing future small.
        macro_rules! unary {
            ($handler:expr) => {
                framing::encode(&Box::pin($handler(&store, grpc::decode(request)?)).await?)
            };
        }
        let response = match method {
            Method::Range => match Box::pin(range::range(&store, grpc::decode(request)?)).await? {
                Listing::Whole(response, memory) => encode_large(&response, memory).await,
                Listing::Paged(pages) => return Ok(Reply::Pages(pages)),
            },
            Method::Put => unary!(kv::put),
            Method::DeleteRange => unary!(kv::delete_range),
            Method::Txn => {
                txn::check_size(&request)?;
                let (response, memory) = Box::pin(txn::txn(&store, grpc::decode(request)?)).await?;
                encode_large(&response, memory).await
            }
            Method::Compact => unary!(kv::compact),
            Method::Grant => unary!(lease::grant),
            Method::Revoke => unary!(lease::revoke),
            Method::TimeToLive => unary!(lease::time_to_live),
            Method::Leases => unary!(lease::leases),
            Method::MemberList => unary!(cluster::member_list),
            Method::Alarm => unary!(cluster::alarm),
            Method::Status => unary!(cluster::status),
            Method::Defragment => unary!(cluster::defragment),
            Method::MoveLeader => unary!(cluster::move_leader),
            Method::Authenticate => unary!(|store, request| authenticate(store, request, login)),
            Method::AuthStatus => unary!(auth_status),
            Method::Lock => self.until_stopped(async { unary!(lock::lock) }).await,
            Method::Unlock => unary!(lock::unlock),
            Method::Campaign => self.until_stopped(async { unary!(lock::campaign) }).await,
            Method::Proclaim => unary!(lock::proclaim),
            Method::Leader => unary!(lock::leader),
            Method::Resign => unary!(lock::resign),
            Method::Observe => {
                let leaders = lock::observe(store, grpc::decode(request)?).map(|leader| framing::encode(&leader?));
                return Ok(Reply::Messages(self.stream(leaders, requires_leader)));
            }
            Method::Watch | Method::KeepAlive => Err(error::unexpected()),
        };
        Ok(Reply::Messages(stream::once(ready(response)).boxed()))
    }

    fn watch(&self, store: Store, requests: Messages, requires_leader: bool) -> Reply {
        let requests = requests.map(|request| request.and_then(grpc::decode)).boxed();
        // An application's own store may filter or change what its users see.
        let hub = match store.root {
            Some(_) => self.hub.clone(),
            None => Hub::new(store.kv.clone(), store.account.clone(), false),
        };
        Reply::Watch(self.stream(crate::watch::watch(store, hub, requests, requires_leader), requires_leader))
    }

    /// Aborts a potentially unbounded call when the server stops.
    async fn until_stopped<T>(&self, call: impl Future<Output = Result<T>>) -> Result<T> {
        let mut is_stopped = self.is_stopped.subscribe();
        tokio::select! {
            response = call => response,
            _ = is_stopped.wait_for(|is_stopped| *is_stopped) => Err(status(Error::Closed)),
        }
    }

    /// Returns whether the client requires a leader. If so, waits out a short election, so that leadership transfers do
    /// not fail calls, and fails if there is still no leader.
    async fn check_leader(&self, headers: &HeaderMap) -> Result<bool> {
        if !LEADER_HEADERS.iter().any(|name| headers.get(*name).is_some_and(|value| value == "true")) {
            return Ok(false);
        }
        let mut leader = self.leader.clone();
        let status = leader.wait_for(|status| *status != LeaderStatus::Electing).await.map(|status| *status);
        if matches!(status, Ok(LeaderStatus::Known)) { Ok(true) } else { Err(error::no_leader()) }
    }

    /// Closes a stream when the server stops, or when the node loses its leader and the client requires one.
    fn stream<T: Send + 'static>(
        &self,
        responses: impl Stream<Item = Result<T>> + Send + 'static,
        requires_leader: bool,
    ) -> BoxStream<'static, Result<T>> {
        let mut is_stopped = self.is_stopped.subscribe();
        let mut leader = self.leader.clone();
        let interrupted = async move {
            let is_lost = async { leader.wait_for(|status| *status == LeaderStatus::Lost).await.is_ok() };
            tokio::select! {
                _ = is_stopped.wait_for(|is_stopped| *is_stopped) => status(Error::Closed),
                true = is_lost, if requires_leader => error::no_leader(),
            }
        };
        let next = async |open: Option<(BoxStream<'static, Result<T>>, BoxFuture<'static, Status>)>| {
            let (mut responses, mut interrupted) = open?;
            let response = tokio::select! {
                biased;
                status = &mut interrupted => return Some((Err(status), None)),
                response = responses.next() => response?,
            };
            Some((response, Some((responses, interrupted))))
        };
        stream::unfold(Some((responses.boxed(), interrupted.boxed())), next).boxed()
    }
}

fn token(headers: &HeaderMap) -> Option<&str> {
    let token = headers.get("token").or_else(|| headers.get(AUTHORIZATION))?.to_str().ok()?;
    Some(token.strip_prefix("Bearer ").unwrap_or(token)).filter(|token| !token.is_empty())
}

/// Checks the permission for a method that administers the cluster. The store checks all others.
async fn authorize(method: Method, headers: &HeaderMap, login: Option<&dyn Login>) -> Result<()> {
    let (login, operation) = match (login, method) {
        (Some(login), Method::Defragment) => (login, Operation::Defragment),
        (Some(login), Method::MoveLeader) => (login, Operation::MoveLeader),
        _ => return Ok(()),
    };
    login.authorize(token(headers), operation).await.map_err(status)
}

/// Encodes a response, and keeps any memory that was reserved for it until the result is dropped.
async fn encode_large(response: &impl Message, memory: Option<Reservation>) -> Result<Bytes> {
    let Some(memory) = memory.filter(|memory| memory.bytes() > 0) else { return framing::encode(response) };
    cpu::spend(memory.bytes()).await;
    framing::encode(response).map(|message| memory.attach(message))
}

async fn authenticate(
    store: &Store,
    request: pb::AuthenticateRequest,
    login: Option<&dyn Login>,
) -> Result<pb::AuthenticateResponse> {
    let token =
        if let Some(login) = login { login.authenticate(&request.name, &request.password).await } else { Ok(None) };
    match token {
        Ok(Some(token)) => Ok(pb::AuthenticateResponse { header: store.current_header().await?, token }),
        Ok(None) => Err(error::etcd(Code::FailedPrecondition, "authentication is not enabled")),
        Err(Error::Unauthenticated(_)) => Err(error::invalid("authentication failed, invalid user ID or password")),
        Err(error) => Err(status(error)),
    }
}

async fn auth_status(store: &Store, _: pb::AuthStatusRequest) -> Result<pb::AuthStatusResponse> {
    let enabled = store.kv.users().is_some_and(|users| !users.table().is_empty());
    Ok(pb::AuthStatusResponse { header: store.current_header().await?, enabled })
}
