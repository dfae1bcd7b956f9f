//! A client of one node's etcd API.

use std::{
    future::{poll_fn, ready},
    sync::Arc,
    time::Duration,
};

use coracle::level::history::LEASE_EXISTS;
use coracle_etcd::{
    internal::Client,
    pb::{self, watch_request::RequestUnion},
};
use futures_util::{FutureExt, StreamExt, stream};
use http_body_util::BodyExt;
use prost::Message;
use serde_json::{Value, json};
use tokio::{
    task::AbortHandle,
    time::{sleep, timeout},
};
use tonic::{
    Code, Status, Streaming,
    body::Body,
    codegen::{
        Service,
        http::{Request, header::AUTHORIZATION},
    },
    transport::{Channel, Endpoint},
};

use super::{Clients, Failure, Outcome, User};
use crate::{node::grpc_address, os::Host, trace::violation};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(700);

pub(crate) struct Etcd {
    clients: Clients,
    client: Client,
    channel: Channel,
    user: User,
    /// Ends the watches' progress requests when dropped, which would otherwise keep their streams open.
    alive: Arc<()>,
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        let text = status.message().to_owned();
        let is_refusal = ["no leader", "too many requests", "space exceeded"].iter().any(|end| text.ends_with(end));
        match status.code() {
            Code::Unauthenticated | Code::PermissionDenied => Failure::Denied(text),
            Code::NotFound | Code::OutOfRange => Failure::Rejected(text),
            Code::FailedPrecondition if text.ends_with(LEASE_EXISTS) => Failure::Rejected(text),
            Code::InvalidArgument if text.contains("authentication failed") || text.contains("user name") => {
                Failure::Denied(text)
            }
            Code::InvalidArgument | Code::FailedPrecondition | Code::Unimplemented => {
                violation(format_args!("no fault explains this error: {status}"))
            }
            _ if is_refusal => Failure::Rejected(text),
            _ => Failure::Unknown(text),
        }
    }
}

/// Returns the end of the range of keys that start with `prefix`, which must end with a slash.
pub(crate) fn prefix_end(prefix: &str) -> String {
    format!("{}0", prefix.trim_end_matches('/'))
}

impl Etcd {
    pub(crate) fn connect(clients: &Clients, user: User, host: Host) -> Outcome<Etcd> {
        let endpoint = Endpoint::from_shared(format!("http://{}", grpc_address(host))).expect("a valid address");
        let client = clients.block_on(async {
            let channel = endpoint.timeout(clients.shape.client_timeout).connect_lazy();
            let mut client = Client::new(channel.clone());
            if let Some(secret) = clients.secret(user) {
                client.authenticate(user.0.to_owned(), secret).await?;
            }
            Ok::<_, Status>((client, channel))
        });
        let (client, channel) = client.map_err(|status| Failure::from(status).before_request())?;
        Ok(Etcd { clients: clients.clone(), client, channel, user, alive: Arc::default() })
    }

    /// Calls a method over gRPC. `path` is its name in etcd's JSON gateway, such as `kv/put`.
    pub(crate) fn call<R: Message + Default + 'static>(
        &self,
        path: &str,
        request: impl Message + 'static,
    ) -> Outcome<R> {
        self.clients.block_on(self.send(path, request))
    }

    /// Like [`Etcd::call`], for concurrent requests.
    pub(crate) async fn send<R: Message + Default + 'static>(
        &self,
        path: &str,
        request: impl Message + 'static,
    ) -> Outcome<R> {
        Ok(self.client.call(path, request).await?)
    }

    /// Starts a call whose response nobody reads. Aborting the task cancels the call.
    pub(crate) fn start(&self, path: &'static str, request: impl Message + 'static) -> AbortHandle {
        let client = self.client.clone();
        self.clients.runtime.spawn(async move { client.call::<()>(path, request).await }).abort_handle()
    }

    /// Authenticates at the JSON gateway, and calls a method there.
    pub(crate) fn post(&self, path: &str, request: &Value) -> Outcome<Value> {
        let login = self.clients.secret(self.user).map(|password| json!({ "name": self.user.0, "password": password }));
        let session = login.map(|login| self.post_with("", "auth/authenticate", &login)).transpose()?;
        self.post_with(session.unwrap_or_default()["token"].as_str().unwrap_or_default(), path, request)
    }

    fn post_with(&self, token: &str, path: &str, request: &Value) -> Outcome<Value> {
        let mut channel = self.channel.clone();
        let body = Body::new(request.to_string());
        let post = async {
            let request = Request::post(format!("/v3/{path}")).header(AUTHORIZATION, token).body(body)?;
            poll_fn(|context| channel.poll_ready(context)).await?;
            let body = channel.call(request).await?.into_body().collect().await?;
            anyhow::Ok(serde_json::from_slice::<Value>(&body.to_bytes())?)
        };
        let response = self.clients.block_on(async { timeout(self.clients.shape.client_timeout, post).await? });
        let response = response.map_err(|error| Failure::Unknown(error.to_string()))?;
        match (response["code"].as_i64(), response["message"].as_str()) {
            (Some(code), Some(message)) => Err(Status::new(Code::from(code as i32), message).into()),
            _ => Ok(response),
        }
    }

    pub(crate) fn range(&self, request: pb::RangeRequest) -> Outcome<pb::RangeResponse> {
        self.call("kv/range", request)
    }

    /// Returns the write's revision.
    pub(crate) fn put(&self, key: &str, value: &str, lease: i64) -> Outcome<i64> {
        let key = key.to_owned().into();
        let value = value.to_owned().into();
        let pb::PutResponse { header, .. } =
            self.call("kv/put", pb::PutRequest { key, value, lease, ..Default::default() })?;
        Ok(header.unwrap_or_default().revision)
    }

    pub(crate) fn txn(&self, request: pb::TxnRequest) -> Outcome<pb::TxnResponse> {
        self.call("kv/txn", request)
    }

    /// Returns the new lease's ID.
    pub(crate) fn grant(&self, seconds: i64) -> Outcome<i64> {
        self.call("lease/grant", pb::LeaseGrantRequest { ttl: seconds, id: 0 })
            .map(|pb::LeaseGrantResponse { id, .. }| id)
    }

    pub(crate) fn renew(&self, id: i64) -> Outcome<bool> {
        let renew = self.client.stream("lease/keepalive", stream::iter([pb::LeaseKeepAliveRequest { id }]));
        let response = self.receive(&mut self.clients.block_on(renew)?, self.clients.shape.client_timeout)?;
        Ok(response.is_some_and(|pb::LeaseKeepAliveResponse { ttl, .. }| ttl > 0))
    }

    pub(crate) fn compact(&self, revision: i64) -> Outcome<pb::CompactionResponse> {
        self.call("kv/compaction", pb::CompactionRequest { revision, physical: false })
    }

    /// Starts a watch, and asks for its progress at intervals.
    pub(crate) fn watch(&self, request: pb::WatchCreateRequest) -> Outcome<Streaming<pb::WatchResponse>> {
        let alive = Arc::downgrade(&self.alive);
        let progress = stream::repeat(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
            .take_while(move |_| ready(alive.strong_count() > 0))
            .then(|request| sleep(PROGRESS_INTERVAL).map(|()| request));
        let requests = stream::iter([RequestUnion::CreateRequest(request)]).chain(progress);
        let requests = requests.map(|request| pb::WatchRequest { request_union: Some(request) });
        Ok(self.clients.block_on(self.client.stream("watch", requests))?)
    }

    /// Returns the leader that an observer of an election sees first.
    pub(crate) fn observe(&self, request: pb::LeaderRequest) -> Outcome<Option<pb::LeaderResponse>> {
        let mut leaders = self.clients.block_on(self.client.stream("election/observe", stream::iter([request])))?;
        self.receive(&mut leaders, Duration::from_secs(1))
    }

    /// Returns a stream's next message, or `None` if it does not arrive in time.
    pub(crate) fn receive<T>(&self, stream: &mut Streaming<T>, patience: Duration) -> Outcome<Option<T>> {
        let Ok(message) = self.clients.runtime.block_on(async { timeout(patience, stream.message()).await }) else {
            return Ok(None);
        };
        message?.map(Some).ok_or_else(|| Failure::Unknown("the stream has ended".to_owned()))
    }
}
